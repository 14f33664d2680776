//! The member's raft position and store size, as the core publishes them.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Mutex, PoisonError};

/// The member's published status. All fields are from the same moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MemberStatus {
    /// The id that response headers carry for the cluster. It never changes.
    pub cluster_id: u64,
    /// The id of this member in the raft group. It never changes.
    pub member_id: u64,
    /// The leader's id; 0 if none is known.
    pub leader: u64,
    /// Raft's current term.
    pub term: u64,
    /// The index of the last entry in the log.
    pub last_index: u64,
    /// The index of the last committed entry.
    pub commit: u64,
    /// The index of the last applied entry.
    pub applied: u64,
    /// The term of the last applied entry, which response headers carry.
    pub applied_term: u64,
    /// `db_size_in_use`, and the space that removed data has left in the file.
    pub db_size: u64,
    /// The size of the store's content in bytes, which the quota limits.
    pub db_size_in_use: u64,
    /// This member has raised NOSPACE.
    pub no_space: bool,
    /// This member has no vote.
    pub is_learner: bool,
}

/// The latest [`MemberStatus`]. What every request checks is also readable without the lock.
#[derive(Debug, Default)]
pub(super) struct AtomicStatus {
    whole: Mutex<MemberStatus>,
    unapplied_entries: AtomicU64,
    counted_size: AtomicU64,
    earlier_size: AtomicU64,
    last_term: AtomicU64,
    is_learner: AtomicBool,
    is_refilled: AtomicBool,
}

impl AtomicStatus {
    pub(super) fn store(&self, status: &MemberStatus) {
        *self.whole.lock().unwrap_or_else(PoisonError::into_inner) = *status;
        self.unapplied_entries.store(status.commit.saturating_sub(status.applied), Relaxed);
        self.is_learner.store(status.is_learner, Relaxed);
    }

    pub(super) fn load(&self, cluster_id: u64, member_id: u64) -> MemberStatus {
        MemberStatus { cluster_id, member_id, ..*self.whole.lock().unwrap_or_else(PoisonError::into_inner) }
    }

    /// The number of committed entries that are not applied yet.
    pub(super) fn unapplied_entries(&self) -> u64 {
        self.unapplied_entries.load(Relaxed)
    }

    /// The store's size as the quota counts it.
    pub(super) fn counted_size(&self) -> u64 {
        self.counted_size.load(Relaxed)
    }

    /// That size a moment ago.
    pub(super) fn earlier_size(&self) -> u64 {
        self.earlier_size.load(Relaxed)
    }

    pub(super) fn set_counted_sizes(&self, now: u64, earlier: u64) {
        self.counted_size.store(now, Relaxed);
        self.earlier_size.store(earlier, Relaxed);
    }

    pub(super) fn last_term(&self) -> u64 {
        self.last_term.load(Relaxed)
    }

    pub(super) fn set_last_term(&self, term: u64) {
        self.last_term.store(term, Relaxed);
    }

    pub(super) fn is_refilled(&self) -> bool {
        self.is_refilled.load(Relaxed)
    }

    pub(super) fn set_refilled(&self) {
        self.is_refilled.store(true, Relaxed);
    }

    pub(super) fn is_learner(&self) -> bool {
        self.is_learner.load(Relaxed)
    }
}
