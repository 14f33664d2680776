//! Who waits for which entry, on this member.
//!
//! A request waits by its id from the moment it enters the core until its entry is applied or its time is up.
//! The core itself waits in the same way for what it proposes.

use std::collections::HashMap;
use std::time::Duration;

use tokio::sync::oneshot;
use trilith_proto::etcdserverpb::AlarmType;

use super::latency::Times;
use crate::apply::Answer;
use crate::metrics::Stopwatch;

/// Who waits for an entry.
#[derive(Debug)]
pub(crate) enum Waiter {
    /// A handler.
    Call(oneshot::Sender<Answer>),
    /// The core itself.
    Core(OwnProposal),
}

/// A proposal of the core's own.
#[derive(Debug)]
pub(crate) struct OwnProposal {
    pub(super) purpose: Purpose,
    /// The kind of its command, and how long it has taken: for the metrics.
    pub(crate) kind: usize,
    pub(super) watch: Stopwatch,
}

/// Why the core proposes something.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// To raise this alarm.
    Alarm(AlarmType),
    /// To compact to this revision, as `--auto-compaction-*` ask for.
    AutoCompaction(i64),
    /// To publish the member's own attributes.
    Publish,
    /// To set the cluster version, or to end a downgrade.
    ClusterVersion,
    /// To revoke this expired lease.
    Revoke(i64),
    /// To store what is left of leases.
    LeaseCheckpoint,
}

impl Purpose {
    /// Whether only the leader may propose it, since another leader may have renewed the leases by then.
    pub(super) fn is_for_leader(self) -> bool {
        matches!(self, Purpose::Revoke(_) | Purpose::LeaseCheckpoint)
    }
}

impl Waiter {
    /// Whether a proposal that is refused for now is to be made again later, unchanged.
    pub(super) fn can_wait(&self) -> bool {
        matches!(self, Waiter::Core(own) if !own.purpose.is_for_leader())
    }

    /// Whether the caller reads the answer (T15).
    pub(super) fn is_wanted(&self) -> bool {
        matches!(self, Waiter::Call(answer) if !answer.is_closed())
    }

    /// Whether the caller has stopped waiting.
    pub(super) fn is_abandoned(&self) -> bool {
        matches!(self, Waiter::Call(answer) if answer.is_closed())
    }

    /// Whether a proposal that is not in the log yet must not get there any more: its caller has stopped waiting, or
    /// this member has stopped leading.
    pub(super) fn is_obsolete(&self, leads: bool) -> bool {
        self.is_abandoned() || matches!(self, Waiter::Core(own) if own.purpose.is_for_leader() && !leads)
    }
}

/// A waiter and how far its proposal is.
#[derive(Debug)]
pub(crate) struct Waiting {
    pub(super) started: Duration,
    /// When raft took the proposal: since then it may be in the log.
    pub(super) proposed: Option<Duration>,
    /// Runs since a caller came; None for what gets no trace.
    watch: Option<Stopwatch>,
    pub(super) waiter: Waiter,
}

/// All waiters, by request id.
#[derive(Debug, Default)]
pub(crate) struct Waiters(HashMap<u64, Waiting>);

impl Waiters {
    pub(crate) fn add(&mut self, id: u64, started: Duration, waiter: Waiter) {
        self.insert(id, Waiting { started, proposed: None, watch: None, waiter });
    }

    /// The same for a caller whose time is taken.
    pub(super) fn add_timed(
        &mut self,
        id: u64,
        started: Duration,
        watch: Stopwatch,
        answer: oneshot::Sender<Answer>,
    ) {
        let waiter = Waiter::Call(answer);
        self.insert(id, Waiting { started, proposed: None, watch: Some(watch), waiter });
    }

    fn insert(&mut self, id: u64, waiting: Waiting) {
        let before = self.0.insert(id, waiting);
        debug_assert!(before.is_none(), "request ids are unique");
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// The waiter of a request, if there is one.
    pub(crate) fn get_mut(&mut self, id: u64) -> Option<&mut Waiting> {
        self.0.get_mut(&id)
    }

    pub(crate) fn take(&mut self, id: u64) -> Option<Waiter> {
        self.0.remove(&id).map(|waiting| waiting.waiter)
    }

    /// The same, and since when a caller has waited.
    pub(super) fn take_timed(&mut self, id: u64) -> (Option<Waiter>, Option<Times>) {
        let Some(waiting) = self.0.remove(&id) else { return (None, None) };
        let Waiting { started, proposed, watch, waiter } = waiting;
        let proposed = proposed.unwrap_or(started);
        (Some(waiter), watch.map(|watch| Times { started, proposed, watch }))
    }

    /// Whether anybody waits for that request.
    pub(crate) fn contains(&self, id: u64) -> bool {
        self.0.contains_key(&id)
    }

    /// Takes out the core's own proposals that raft has taken.
    pub(super) fn take_own_proposed(&mut self) -> Vec<Waiter> {
        let taken =
            |waiting: &Waiting| waiting.proposed.is_some() && matches!(waiting.waiter, Waiter::Core(_));
        self.0.extract_if(|_, waiting| taken(waiting)).map(|(_, waiting)| waiting.waiter).collect()
    }

    /// Takes out those that began at or before `until`, and those whose caller has gone away.
    pub(super) fn take_ended(&mut self, until: Duration) -> Vec<Waiting> {
        let ended = |waiting: &Waiting| waiting.started <= until || waiting.waiter.is_abandoned();
        self.0.extract_if(|_, waiting| ended(waiting)).map(|(_, waiting)| waiting).collect()
    }
}
