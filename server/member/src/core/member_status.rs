//! The member's raft position and store size, published by the core and readable without a lock.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};

/// The member's published status. Each field is read separately, so they may come from different steps.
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
    /// The size of the store's file up to its last page, plus what the next checkpoint will add, in bytes.
    pub db_size: u64,
    /// `db_size` without free pages.
    pub db_size_in_use: u64,
    /// This member has raised NOSPACE.
    pub no_space: bool,
    /// This member has no vote.
    pub is_learner: bool,
}

/// The fields of [`MemberStatus`] that change.
#[derive(Debug, Default)]
pub(super) struct AtomicStatus {
    leader: AtomicU64,
    term: AtomicU64,
    last_index: AtomicU64,
    commit: AtomicU64,
    applied: AtomicU64,
    applied_term: AtomicU64,
    db_size: AtomicU64,
    db_size_in_use: AtomicU64,
    no_space: AtomicBool,
    is_learner: AtomicBool,
}

impl AtomicStatus {
    pub(super) fn store(&self, status: &MemberStatus) {
        self.leader.store(status.leader, Release);
        self.term.store(status.term, Relaxed);
        self.last_index.store(status.last_index, Relaxed);
        self.commit.store(status.commit, Relaxed);
        self.applied.store(status.applied, Relaxed);
        self.applied_term.store(status.applied_term, Relaxed);
        self.db_size.store(status.db_size, Relaxed);
        self.db_size_in_use.store(status.db_size_in_use, Relaxed);
        self.no_space.store(status.no_space, Relaxed);
        self.is_learner.store(status.is_learner, Relaxed);
    }

    pub(super) fn load(&self, cluster_id: u64, member_id: u64) -> MemberStatus {
        MemberStatus {
            cluster_id,
            member_id,
            leader: self.leader.load(Acquire),
            term: self.term.load(Relaxed),
            last_index: self.last_index.load(Relaxed),
            commit: self.commit.load(Relaxed),
            applied: self.applied.load(Relaxed),
            applied_term: self.applied_term.load(Relaxed),
            db_size: self.db_size(),
            db_size_in_use: self.db_size_in_use.load(Relaxed),
            no_space: self.no_space.load(Relaxed),
            is_learner: self.is_learner(),
        }
    }

    /// The number of committed entries that are not applied yet.
    pub(super) fn unapplied_entries(&self) -> u64 {
        self.commit.load(Relaxed).saturating_sub(self.applied.load(Relaxed))
    }

    pub(super) fn db_size(&self) -> u64 {
        self.db_size.load(Relaxed)
    }

    pub(super) fn is_learner(&self) -> bool {
        self.is_learner.load(Relaxed)
    }
}
