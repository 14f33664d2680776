//! Keeps the data of a quarantined member from being handed on unnoticed. Neither etcd nor a snapshot has the marker.

use std::path::Path;

use trilith_member::quarantine::{Cause, Quarantine};

use super::files::disk;
use crate::exit::Failure;
use crate::terminal::print_err;

fn find(store: &Path) -> Option<Quarantine> {
    Quarantine::find(&*disk(), store.parent().filter(|_| store.ends_with("db"))?)
}

/// For commands that copy a member's store. They continue, since it may be the only copy of acknowledged writes.
pub(super) fn warn(store: &Path) {
    if let Some(quarantine) = find(store) {
        print_err(format_args!(
            "Warning: the result may differ from the cluster's data, because {quarantine}"
        ));
    }
}

/// Fails if etcd must not continue as the member of this store.
pub(super) fn refuse_for_etcd(store: &Path) -> Result<(), Failure> {
    let Some(quarantine) = find(store) else { return Ok(()) };
    let advice = match quarantine.cause {
        Cause::Diverged => "'etcdutl salvage' saves its data as a snapshot",
        Cause::LostEntries => {
            "Start it with Trilith until it is repaired, or replace it with a new etcd member"
        }
    };
    Err(Failure::error(format_args!(
        "cannot hand this directory to etcd, which would ignore that {quarantine}. {advice}"
    )))
}
