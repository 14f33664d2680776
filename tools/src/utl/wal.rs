//! Opens the write-ahead log of a stopped member.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use trilith_disk::Disk;
use trilith_member::history;
use trilith_wal::{IoChoice, Replay, Wal, WalError};

use super::files::{disk, last_checkpoint_index};
use crate::exit::Failure;

/// The size of a log segment, as in etcd.
pub(super) const SEGMENT_BYTES: u64 = 64_000_000;

/// The options for logs. Synchronous I/O is sufficient, because the tools write little.
pub(super) fn log_options(dir: PathBuf) -> trilith_wal::Options {
    trilith_wal::Options {
        dir,
        disk: disk(),
        io: IoChoice::Sync,
        segment_bytes: SEGMENT_BYTES,
        fsync: true,
        max_segments: 0,
    }
}

impl From<WalError> for Failure {
    fn from(error: WalError) -> Failure {
        Failure::error(error)
    }
}

/// Opens the log that continues the store of a data directory, on the disk `to`. Refuses a log of another history, and
/// one that lacks the store's last entry.
pub(super) fn open_log(
    to: Arc<dyn Disk>,
    data_dir: &Path,
    dir: &Path,
    (applied, applied_term): (u64, u64),
) -> Result<(Wal, Replay), Failure> {
    if history::check(&*disk(), data_dir, dir).map_err(Failure::error)? == history::Pairing::AdoptsRestoredLog
    {
        return Err(Failure::error(format_args!(
            "{} was restored without --wal-dir, and still holds its log; omit --wal-dir",
            data_dir.display()
        )));
    }
    let db = data_dir.join("member/snap/db");
    super::owner::pair_log(dir, &db);

    let checkpointed = last_checkpoint_index(&db);
    let options = trilith_wal::Options { disk: to, ..log_options(dir.to_owned()) };
    let (log, replay) =
        at_applied(applied, |after| Wal::open_durable_to(options.clone(), after, 0, checkpointed))?;
    if checkpointed > replay.last_index {
        return Err(Failure::error(format_args!(
            "the log ends before entry {checkpointed}, which {} has applied; start the member to repair the log from \
             its peers, or run 'etcdutl salvage'",
            db.display()
        )));
    }
    if let Some(term) = replay.term_of(applied).filter(|term| *term != applied_term) {
        return Err(Failure::error(format_args!(
            "entry {applied} has term {term} in the log, but term {applied_term} in {}; start the member to repair \
             the log from its peers, or run 'etcdutl salvage'",
            db.display()
        )));
    }
    Ok((log, replay))
}

/// Replays from the last entry that the store contains, or after it if the log no longer has this entry.
pub(super) fn at_applied<T>(
    applied: u64,
    replay_after: impl Fn(u64) -> Result<T, WalError>,
) -> Result<T, WalError> {
    match replay_after(applied.saturating_sub(1)) {
        Err(WalError::Missing { .. }) if applied > 0 => replay_after(applied),
        replayed => replayed,
    }
}
