//! Logs the start and the end of each compaction, with etcd's messages and fields.

use std::time::Duration;

use trilith_engine::{Store, StoreError};
use trilith_gocompat::format_duration;
use trilith_state::apply::quota;
use trilith_telemetry::log_value::human_bytes;

/// A compaction that has begun, and whose end is not logged yet.
#[derive(Debug)]
pub(super) struct CompactionLog {
    revision: i64,
    began_at: Duration,
    /// The number of revisions that it has removed so far.
    pub(super) removed: usize,
}

impl CompactionLog {
    /// Logs the start of the published compaction.
    pub(super) fn begin(now: Duration, store: &Store, is_resumed: bool) -> CompactionLog {
        let revision = store.reader().root().view().compact_revision();
        if is_resumed {
            log::info!("scheduled-compact-revision" = revision; "resume scheduled compaction");
        }
        log::info!(revision; "compact tree index");
        CompactionLog { revision, began_at: now, removed: 0 }
    }

    /// Logs the end if the compaction has finished. Returns whether it has.
    pub(super) fn end_if_finished(&self, now: Duration, store: &Store) -> Result<bool, StoreError> {
        let (view, took) = (store.view(), format_duration(now - self.began_at));
        let revision = view.finished_compaction()?;
        if revision < self.revision {
            return Ok(false);
        }

        // Only a kept hash is free. Any other may need a scan, which must not run on the core's thread.
        let kept =
            view.hashed_compactions().contains(&revision).then(|| view.hash_kv(revision)).transpose()?;
        let (size, in_use) = (quota::db_size(store), quota::db_size_in_use(store));
        log::info!("compact-revision" = revision, took:%, "number-of-keys-compacted" = self.removed,
            hash = kept.map_or(0, |(hash, ..)| hash),
            "current-db-size-bytes" = size, "current-db-size":% = human_bytes(size),
            "current-db-size-in-use-bytes" = in_use, "current-db-size-in-use":% = human_bytes(in_use);
            "finished scheduled compaction");

        match kept {
            Some((hash, previous, _)) => {
                log::info!(hash, revision, "compact-revision" = previous; "storing new hash")
            }
            None => log::info!("previous compaction was interrupted, skip storing compaction hash value"),
        }
        Ok(true)
    }
}
