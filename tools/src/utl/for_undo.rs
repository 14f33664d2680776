//! Loads the state from which `etcdctl undo` copies keys. It lives in a temporary store, which ends with its root.
//!
//! Both functions block.

use trilith_engine::Root;
use trilith_gocompat::pflag::FlagSet;

pub(crate) use super::backup::Provenance;
use super::unnamed::ScratchDir;
use super::{backup, snapshot};
use crate::exit::Failure;

/// Restores the backup in `--backup`, with the flags of `etcdutl backup restore`.
pub(crate) fn load_backup(flags: &FlagSet) -> Result<(Root, Provenance), Failure> {
    backup::load(flags.string("backup"), flags, &ScratchDir::new()?.path("db"))
}

/// Checks and loads the file in `--snapshot`.
pub(crate) fn load_snapshot(flags: &FlagSet) -> Result<Root, Failure> {
    Ok(snapshot::load_from_flags(flags)?.reader().root())
}
