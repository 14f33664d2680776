//! Decides whether this member's size counts against the quota.
//!
//! A follower that has caught up is larger than its peers until it has compacted and compressed. Meanwhile it must
//! raise no alarm, even if it restarts or becomes the leader.
//!
//! An operator compacts, and disarms NOSPACE right away. The size falls only with a later checkpoint, so a write in
//! between must not raise the alarm again.
//!
//! Tombstones can compress worse than their puts, and exceed the quota alone. The write that lets a compaction remove
//! them is therefore accepted.

use trilith_engine::Store;
use trilith_state::apply::quota::Quota;

/// A store is near the quota if it cannot grow by its size divided by this.
const NEAR_DIVISOR: u64 = 8;

#[derive(Debug, Default)]
pub(crate) struct QuotaGrace {
    /// Whether the store was near the quota at the last update.
    is_near: bool,
    has_resumed_compression: bool,
    /// Whether the store has exceeded the quota as a follower's, and may still become smaller.
    outlasts_election: bool,
    /// The revision of the newest compaction that was pending under NOSPACE, until it is written. Later ones do not
    /// count, or frequent compactions would suspend the quota.
    awaited_compaction: Option<i64>,
}

impl QuotaGrace {
    pub(crate) fn update(&mut self, store: &mut Store, quota: Quota, is_follower: bool) {
        let size = store.content_bytes();
        let is_near = !quota.has_room(size, size / NEAR_DIVISOR);
        // Otherwise the verdict would depend on which values this member had when it last trained.
        if is_near && !self.is_near {
            store.request_training();
        }
        self.is_near = is_near;

        if is_follower && is_near && !self.has_resumed_compression {
            self.has_resumed_compression = true;
            store.resume_compression();
        }
        self.outlasts_election |= is_follower && !quota.has_room(size, 1);
        self.outlasts_election &= store.is_size_provisional();
    }

    pub(crate) fn track_alarm(&mut self, store: &Store, has_no_space_alarm: bool) {
        if has_no_space_alarm {
            self.awaited_compaction = store.pending_compactions().last();
        }

        let oldest = store.pending_compactions().next();
        self.awaited_compaction.take_if(|awaited| oldest.is_none_or(|oldest| oldest > *awaited));
    }

    /// Whether the member ignores the quota for now.
    pub(crate) fn applies(&self, store: &Store, is_leader: bool) -> bool {
        let may_wait = !is_leader || self.outlasts_election || self.awaited_compaction.is_some();
        store.keeps_tombstones() || may_wait && store.is_size_provisional()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use trilith_disk::sim::SimDisk;
    use trilith_engine::Options;

    use super::*;

    fn new_store() -> Store {
        let options = Options {
            path: "d/db".into(),
            disk: Arc::new(SimDisk::new()),
            cache_bytes: 1 << 20,
            os_cache_bytes: 0,
            dirty_bytes_max: 1 << 20,
            compress: true,
        };
        Store::open(options).unwrap()
    }

    #[test]
    fn later_compactions_do_not_extend_the_grace_after_an_alarm() {
        let mut store = new_store();
        let mut grace = QuotaGrace::default();
        let compact = |store: &mut Store| {
            store.txn().put(b"k", b"v", 0).unwrap();
            store.compact(store.view().revision()).unwrap();
        };

        compact(&mut store);
        grace.track_alarm(&store, true);
        grace.track_alarm(&store, false);
        assert!(grace.applies(&store, true));

        // The store tracks a bounded number of compactions, so the first one ends, while others are always pending.
        let awaited = store.view().revision();
        while store.pending_compactions().next() == Some(awaited) {
            compact(&mut store);
            grace.track_alarm(&store, false);
        }
        assert!(!grace.applies(&store, true));
    }

    #[test]
    fn a_leader_has_grace_only_for_the_excess_that_it_had_as_a_follower() {
        for (quota_bytes, was_follower, has_grace) in
            [(1000, true, true), (1000, false, false), (1 << 20, true, false)]
        {
            let mut store = new_store();
            store.txn().put(b"k", b"v", 0).unwrap();
            let mut grace = QuotaGrace::default();
            assert!(!grace.applies(&store, false));

            store.compact(2).unwrap();
            grace.update(&mut store, Quota::new(quota_bytes), was_follower);
            grace.update(&mut store, Quota::new(quota_bytes), false);
            assert!(grace.applies(&store, false));
            assert_eq!(grace.applies(&store, true), has_grace);
        }
    }
}
