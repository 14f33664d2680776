//! This member's proposals, from their arrival in the core until they are applied or time out.
//!
//! Each proposal has a waiter, found by request id: a request handler, or the core itself. It stays in a backlog until
//! raft accepts it, for example while there is no leader.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};
use std::time::Duration;

use bytes::Bytes;
use trilith_proto::etcdserverpb::AlarmType;
use trilith_proto::raftpb;
use trilith_raft::{Node, RaftError, Status as RaftStatus};
use trilith_rpc::pool::Reservation;
use trilith_telemetry::metrics::Stopwatch;

use super::in_flight::InFlight;
use super::write_limits::WriteLimits;
use crate::responses::Responder;

/// A write of this age no longer waits for watch streams, so that they never make it time out.
const WRITE_LIMIT_WAIT_MAX: Duration = Duration::from_secs(2);

/// A client's encoded request.
#[derive(Debug)]
pub(super) struct Proposal {
    pub(super) id: u64,
    pub(super) data: Bytes,
    pub(super) started: Duration,
    pub(super) stopwatch: Stopwatch,
    /// The share of a large write in the bytes that may be in flight.
    pub(super) turn: Option<Reservation>,
    pub(super) responder: Responder,
}

/// The content of a proposal.
#[derive(Debug, Clone)]
pub(super) enum Payload {
    Request(Bytes),
    ConfChange(raftpb::ConfChange),
}

/// The recipient of a proposal's result.
#[derive(Debug)]
pub(super) enum Waiter {
    Client(Responder),
    /// The core itself. The command's kind and the stopwatch are for the metrics.
    Internal {
        purpose: Purpose,
        kind: usize,
        stopwatch: Stopwatch,
    },
}

/// The reason for an internal proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Alarm(AlarmType),
    /// Disarms CORRUPT after a repair.
    Disarm,
    /// Compacts up to this revision.
    AutoCompaction(i64),
    /// Publishes the member's name and client URLs.
    Attributes,
    /// Sets the cluster version, or ends a downgrade.
    ClusterVersion,
    /// Revokes this expired lease.
    Revoke(i64),
    /// Stores the remaining TTL of leases.
    LeaseCheckpoint,
}

impl Purpose {
    /// Whether the proposal is void once this member stops leading: its successor may have renewed the leases.
    fn needs_leadership(self) -> bool {
        matches!(self, Purpose::Revoke(_) | Purpose::LeaseCheckpoint)
    }
}

impl Waiter {
    /// Whether a client will read the response.
    pub(super) fn wants_response(&self) -> bool {
        matches!(self, Waiter::Client(responder) if !responder.is_closed())
    }

    fn is_abandoned(&self) -> bool {
        matches!(self, Waiter::Client(responder) if responder.is_closed())
    }

    /// Whether the proposal stays in the backlog if raft drops it, as raft does during a leadership transfer. If it
    /// failed instead, the core would propose it again at once, and the step would never end.
    fn is_retried(&self) -> bool {
        matches!(self, Waiter::Internal { purpose, .. } if !purpose.needs_leadership())
    }

    /// Whether the proposal must no longer enter the log.
    fn is_obsolete(&self, is_leader: bool) -> bool {
        match self {
            Waiter::Client(responder) => responder.is_closed(),
            Waiter::Internal { purpose, .. } => purpose.needs_leadership() && !is_leader,
        }
    }
}

/// The progress of a proposal, in the core's time.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timing {
    pub(super) started: Duration,
    /// When raft accepted the proposal. From then on it may be in the log.
    pub(super) proposed: Option<Duration>,
    /// Raft's term at that time.
    term: u64,
    /// Real time since the request arrived. None for proposals that are not traced.
    pub(super) stopwatch: Option<Stopwatch>,
    data_bytes: usize,
}

/// Hashes a request id with one multiplication. The keys are this member's own consecutive ids, so no client can make
/// them collide.
#[derive(Default)]
struct IdHasher(u64);

impl Hasher for IdHasher {
    fn write(&mut self, _: &[u8]) {
        unreachable!("a request id is one number");
    }

    fn write_u64(&mut self, id: u64) {
        self.0 = id.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

#[derive(Debug, Default)]
pub(super) struct Proposals {
    waiters: HashMap<u64, (Waiter, Timing), BuildHasherDefault<IdHasher>>,
    backlog: VecDeque<(u64, Payload)>,
    in_flight: InFlight,
    /// The request id and the member id of each proposed removal. Some may have ended.
    removals: Vec<(u64, u64)>,
}

impl Proposals {
    pub(super) fn add(
        &mut self,
        id: u64,
        payload: Payload,
        waiter: Waiter,
        started: Duration,
        stopwatch: Option<Stopwatch>,
    ) {
        if let Payload::ConfChange(change) = &payload
            && change.r#type() == raftpb::ConfChangeType::ConfChangeRemoveNode
        {
            self.removals.retain(|(request, _)| self.waiters.contains_key(request));
            self.removals.push((id, change.node_id()));
        }

        let data_bytes = if let Payload::Request(data) = &payload { data.len() } else { 0 };
        let previous = self
            .waiters
            .insert(id, (waiter, Timing { started, proposed: None, term: 0, stopwatch, data_bytes }));
        debug_assert!(previous.is_none(), "request ids are unique");
        self.backlog.push_back((id, payload));
    }

    pub(super) fn add_from_client(&mut self, proposal: Proposal) {
        let Proposal { id, data, started, stopwatch, turn, responder } = proposal;
        if let Some(turn) = turn {
            self.in_flight.add_turn(id, turn);
        }
        self.add(id, Payload::Request(data), Waiter::Client(responder), started, Some(stopwatch));
    }

    /// Frees the turns of the writes that raft has accepted. A new leader may never apply them, and later writes must
    /// not wait for their timeout.
    pub(super) fn leader_changed(&mut self) {
        self.in_flight.expire(Duration::MAX);
        let proposed = self.waiters.iter().filter(|(_, (_, timing))| timing.proposed.is_some());
        proposed.for_each(|(id, _)| self.in_flight.finish(*id));
    }

    pub(super) fn len(&self) -> usize {
        self.waiters.len()
    }

    pub(super) fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// Passes the backlog to raft, and returns the waiters of dropped proposals. A conf change stays in the backlog
    /// until the previous one is applied.
    pub(super) fn submit_backlog(
        &mut self,
        now: Duration,
        node: &mut Node,
        limits: &mut WriteLimits,
    ) -> Result<Vec<Waiter>, RaftError> {
        let RaftStatus { is_leader, term, .. } = node.status();
        let mut dropped = Vec::new();
        for _ in 0..self.backlog.len() {
            let Some((id, payload)) = self.backlog.pop_front() else { break };
            let Some((waiter, timing)) = self.waiters.get_mut(&id) else { continue };
            let must_wait = match payload {
                Payload::ConfChange(_) => node.has_pending_conf_change(),
                Payload::Request(_) => {
                    let is_limited =
                        limits.holds(timing.data_bytes) && now < timing.started + WRITE_LIMIT_WAIT_MAX;
                    (is_limited || self.in_flight.is_full()) && waiter.wants_response()
                }
            };
            if must_wait {
                self.backlog.push_back((id, payload));
                continue;
            }

            limits.count(timing.data_bytes);
            let retry = waiter.is_retried().then(|| payload.clone());
            let result = match payload {
                _ if waiter.is_obsolete(is_leader) => Err(RaftError::Dropped),
                Payload::Request(data) => node.propose(data),
                Payload::ConfChange(change) => node.propose_conf_change(change),
            };
            match (result, retry) {
                (Ok(()), _) => (timing.proposed, timing.term) = (Some(now), term),
                (Err(RaftError::Dropped), Some(payload)) => self.backlog.push_back((id, payload)),
                (Err(RaftError::Dropped), None) => dropped.extend(self.take(id).map(|(waiter, _)| waiter)),
                (Err(error), _) => return Err(error),
            }
        }
        Ok(dropped)
    }

    /// Whether a client waits for a proposal that raft has accepted.
    pub(super) fn has_writes_in_flight(&self) -> bool {
        self.waiters.values().any(|(waiter, timing)| timing.proposed.is_some() && waiter.wants_response())
    }

    /// Whether the request with this id came from a client of this member.
    pub(super) fn is_from_client(&self, id: u64) -> bool {
        matches!(self.waiters.get(&id), Some((Waiter::Client(_), _)))
    }

    /// Undoes [`Proposals::take`] for an entry that will be applied again.
    pub(super) fn put_back(&mut self, id: u64, taken: Option<(Waiter, Timing)>) {
        self.waiters.extend(taken.map(|taken| (id, taken)));
    }

    /// Removes a proposal whose entry is being applied or was dropped, and frees its memory budget.
    pub(super) fn take(&mut self, id: u64) -> Option<(Waiter, Timing)> {
        self.in_flight.finish(id);
        self.waiters.remove(&id)
    }

    /// Removes the proposals that ask for the removal of this member.
    pub(super) fn take_removals_of(&mut self, member_id: u64) -> Vec<Waiter> {
        let removals: Vec<_> = self.removals.extract_if(.., |(_, member)| *member == member_id).collect();
        removals.into_iter().filter_map(|(request, _)| Some(self.take(request)?.0)).collect()
    }

    /// Removes the internal proposals that raft has accepted, if `is_wanted` selects their purpose.
    pub(super) fn take_internal_in_flight(&mut self, is_wanted: impl Fn(Purpose) -> bool) -> Vec<Waiter> {
        self.waiters
            .extract_if(|_, (waiter, timing)| {
                timing.proposed.is_some()
                    && matches!(waiter, Waiter::Internal { purpose, .. } if is_wanted(*purpose))
            })
            .map(|(_, (waiter, _))| waiter)
            .collect()
    }

    /// Removes the proposals that raft has accepted before `term`, oldest first.
    pub(super) fn take_proposed_before(&mut self, term: u64) -> Vec<Waiter> {
        let earlier =
            self.waiters.iter().filter(|(_, (_, timing))| timing.proposed.is_some() && timing.term < term);
        let mut ids: Vec<u64> = earlier.map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids.into_iter().filter_map(|id| Some(self.take(id)?.0)).collect()
    }

    /// Removes proposals that started at or before `cutoff`, or whose client is gone. Those still in the backlog never
    /// reach raft.
    pub(super) fn take_expired(&mut self, cutoff: Duration) -> Vec<(Waiter, Timing)> {
        self.in_flight.expire(cutoff);
        let expired =
            self.waiters.extract_if(|_, (waiter, timing)| timing.started <= cutoff || waiter.is_abandoned());

        // A write that raft has accepted holds its memory until it is applied or times out, even without a client.
        let expired = expired.map(|(id, (waiter, timing))| {
            match timing.proposed.is_some() && timing.started > cutoff {
                true => self.in_flight.abandon(id, timing.started, timing.data_bytes),
                false => self.in_flight.finish(id),
            }
            (waiter, timing)
        });
        let expired: Vec<_> = expired.collect();

        if !expired.is_empty() {
            self.backlog.retain(|(id, _)| self.waiters.contains_key(id));
        }
        expired
    }
}

/// The state of an internal proposal that is repeated until it succeeds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Announcement {
    Needed,
    InFlight,
    #[default]
    Done,
}

impl Announcement {
    /// Asks for a proposal, unless one is in flight.
    pub(super) fn request(&mut self) {
        if *self == Announcement::Done {
            *self = Announcement::Needed;
        }
    }

    /// Returns whether the caller must propose now, and if so counts the proposal as in flight.
    pub(super) fn begin(&mut self) -> bool {
        let is_needed = *self == Announcement::Needed;
        if is_needed {
            *self = Announcement::InFlight;
        }
        is_needed
    }

    pub(super) fn finish(&mut self, succeeded: bool) {
        assert_eq!(*self, Announcement::InFlight, "only a proposal in flight finishes");
        *self = if succeeded { Announcement::Done } else { Announcement::Needed };
    }
}
