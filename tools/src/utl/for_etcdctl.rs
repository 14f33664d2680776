//! The commands that `etcdctl` had until etcd 3.5, and that only `etcdutl` has since. Scripts still use them.

use std::time::Duration;

use trilith_gocompat::pflag::{FlagSet, Positional};

use super::files::lock;
use super::{maintenance, restore_snapshot, snapshot_argument, status};
use crate::exit::Failure;
use crate::terminal::print_err;

pub(crate) use super::table::RESTORE_FLAGS;

/// How long `defrag` waits for a member to stop: the default of `etcdutl --timeout`.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn snapshot_status(flags: &FlagSet, rest: &Positional) -> Result<(), Failure> {
    name_successor("snapshot status");
    let file = snapshot_argument(rest, flags, "snapshot status requires exactly one argument")?;
    status::status_of_3_5(&file, flags.string("write-out"))
}

pub(crate) fn snapshot_restore(flags: &FlagSet, rest: &Positional) -> Result<(), Failure> {
    name_successor("snapshot restore");
    restore_snapshot(rest, flags)
}

pub(crate) fn defrag(data_dir: &str) -> Result<(), Failure> {
    name_successor("defrag");
    drop(lock(&maintenance::store_file(data_dir), LOCK_TIMEOUT)?);
    maintenance::defrag(data_dir)
}

fn name_successor(command: &str) {
    print_err(format_args!("Deprecated: Use `etcdutl {command}` instead.\n"));
}
