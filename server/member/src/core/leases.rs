//! The core's part in leases: the primary revokes and checkpoints them, and followers forward calls to the leader.
//!
//! Renewals do not go through the log, so only the leader knows a lease's remaining TTL. A follower hands such calls
//! to its driver, which sends them to the leader's peer port.

use std::collections::HashMap;
use std::time::Duration;

use tokio::sync::oneshot;
use trilith_proto::etcdserverpb::{LeaseCheckpoint, LeaseCheckpointRequest, LeaseTimeToLiveResponse};
use trilith_raft::Node;
use trilith_rpc::status::Status;
use trilith_state::apply::command::{self, Command, Request};
use trilith_state::lease::{self, Lessor};

use super::timer::Timer;

/// Enough to revoke hundreds of thousands of leases in seconds, while delaying other writes by only milliseconds.
const MAX_REVOKES_IN_FLIGHT: usize = 512;
pub(super) const MAX_CHECKPOINT_ENTRIES_PER_SCAN: usize = 8;

/// The leader's response to a time-to-live call, without a header.
pub type LeaseTtl = LeaseTimeToLiveResponse;

/// A lease call that a follower forwards to the leader. Dropping it unanswered makes the caller retry.
#[derive(Debug)]
pub enum LeaseCall {
    /// Renews a lease.
    Renew {
        /// The id that the lease was granted under.
        id: i64,
        /// Receives the TTL in seconds, or 0 if the lease does not exist.
        answer: oneshot::Sender<Result<i64, Status>>,
    },
    /// Asks for a lease's remaining TTL.
    TimeToLive {
        /// The id that the lease was granted under.
        id: i64,
        /// Also list the attached keys.
        keys: bool,
        /// Receives None if the lease does not exist.
        answer: oneshot::Sender<Result<Option<LeaseTtl>, Status>>,
    },
}

/// A follower's term at some time after a renewal began. With three voters, it confirms the leader of that term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Witness {
    /// The follower's id.
    pub member: u64,
    /// Its term. It had not voted in a later one.
    pub term: u64,
}

/// Finds the revocations among the unapplied entries. It decodes each entry only once, however many renewals ask.
#[derive(Debug, Default)]
pub(super) struct Revocations {
    /// The leases that the searched entries revoke, each with its last such entry.
    last_entries: HashMap<i64, u64>,
    /// The index and the term of the last searched entry.
    searched: (u64, Option<u64>),
}

impl Revocations {
    /// Whether an entry up to `index` that is not applied yet may revoke a lease.
    pub(super) fn may_revoke(&mut self, node: &Node, lease: i64, index: u64) -> bool {
        let (applied, (mut searched, term)) = (node.status().applied, self.searched);
        // Another leader may have replaced uncommitted entries.
        if searched <= applied || node.term_of(searched) != term {
            *self = Revocations::default();
            searched = applied;
        }

        for at in searched + 1..=index {
            let Some(data) = node.command_at(at) else { return true };
            if let Ok(Request { command: Some(Command::LeaseRevoke(revoke)), .. }) =
                command::decode(data.clone())
            {
                // Under steady load, the search stays ahead of the applied index and never starts afresh.
                if self.last_entries.len() == self.last_entries.capacity() {
                    self.last_entries.retain(|_, at| *at > applied);
                    self.last_entries.reserve(self.last_entries.len());
                }
                self.last_entries.insert(revoke.id, at);
            }
            self.searched = (at, node.term_of(at));
        }
        self.last_entries.get(&lease).is_some_and(|at| *at > applied)
    }
}

/// Calls that wait for a leader to be forwarded to.
#[derive(Debug, Default)]
pub(super) struct LeaseCalls(Vec<LeaseCall>);

impl LeaseCalls {
    pub(super) fn enqueue(&mut self, calls: &mut Vec<LeaseCall>) {
        self.0.append(calls);
    }

    /// Moves the calls to `outgoing` if another member leads.
    pub(super) fn forward(&mut self, leader: u64, own_id: u64, outgoing: &mut Vec<LeaseCall>) {
        if leader != 0 && leader != own_id {
            outgoing.append(&mut self.0);
        }
    }

    /// Makes the callers check again whether this member leads or their time is up.
    pub(super) fn retry_all(&mut self) {
        self.0.clear();
    }
}

/// Paces the primary's search for expired leases, and their revocation.
#[derive(Debug, Default)]
pub(super) struct LeaseExpiry {
    scan: Timer,
    revokes_in_flight: usize,
}

impl LeaseExpiry {
    /// Returns whether the lessor should scan now.
    pub(super) fn begin_scan(&mut self, now: Duration) -> bool {
        self.scan.fire(now, lease::SCAN_INTERVAL)
    }

    /// Takes a lease from `next_expired`, unless too many revocations are in flight.
    pub(super) fn begin_revoke(&mut self, next_expired: impl FnOnce() -> Option<i64>) -> Option<i64> {
        if self.revokes_in_flight >= MAX_REVOKES_IN_FLIGHT {
            return None;
        }
        let lease = next_expired()?;
        self.revokes_in_flight += 1;
        Some(lease)
    }

    pub(super) fn revoke_finished(&mut self) {
        assert!(self.revokes_in_flight > 0, "each revocation finishes once");
        self.revokes_in_flight -= 1;
    }
}

/// The next batch of remaining TTLs to replicate, so that a new leader does not restart long leases.
pub(super) fn next_checkpoint(now: Duration, lessor: &mut Lessor) -> Option<Command> {
    let due = lessor.due_checkpoints(now);
    if due.is_empty() {
        return None;
    }
    let checkpoints =
        due.into_iter().map(|(id, remaining_ttl)| LeaseCheckpoint { id, remaining_ttl }).collect();
    Some(Command::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints }))
}
