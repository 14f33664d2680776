//! Batches linearizable reads into read-index rounds.
//!
//! All reads that arrive between two steps share one request to the leader. They proceed once the index in its
//! response is applied. After a change of leader, the reads without a response begin a new round.
//!
//! No two requests have the same context, not even a request and its retry. An older leader confirms its leadership
//! with the requester's context, and would take a late acknowledgement of the first request for one of the second.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::sync::oneshot;
use trilith_rpc::status::{self, Status};

use super::leases::Witness;
use crate::request_log::trace;
use crate::responses::respond;

/// A request without a response is repeated after this time.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// What a read needs of the entries up to its read index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// All are applied.
    AllEntries,
    /// Those that revoke this lease are applied. A witness may make the round unnecessary.
    Revocations(i64, Option<Witness>),
    /// All are applied, or a long entry is being applied.
    Progress,
}

/// A linearizable read that waits for its read point.
#[derive(Debug)]
pub(super) struct ReadRequest {
    pub(super) started: Duration,
    pub(super) need: Need,
    pub(super) responder: oneshot::Sender<Result<(), Status>>,
}

/// The reads that share one read index.
#[derive(Debug)]
struct Round {
    /// The context of the round's first request.
    context: u64,
    /// The contexts of its retries. The response to any of them serves the round.
    retries: Vec<u64>,
    began: Duration,
    /// When the round's first request was sent, or the last retry that serves it.
    requested: Duration,
    /// The index to wait for, and when the leader's response arrived.
    index: Option<(u64, Duration)>,
    readers: Vec<ReadRequest>,
    /// Whether any reader may proceed before the index is applied.
    may_end_early: bool,
}

impl Round {
    fn has_requested(&self, context: u64) -> bool {
        self.context == context || self.retries.contains(&context)
    }
}

/// Warnings about an unresponsive leader, by severity.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Warning {
    #[default]
    None,
    Late,
    TimedOut,
}

/// The rounds of this member, oldest first.
#[derive(Debug, Default)]
pub(super) struct Reads {
    queued: Vec<ReadRequest>,
    rounds: VecDeque<Round>,
    /// The most severe warning since the leader's last response. Each is logged only once.
    warned: Warning,
}

impl Reads {
    pub(super) fn enqueue(&mut self, readers: &mut Vec<ReadRequest>) {
        self.queued.append(readers);
    }

    /// Begins a round if reads are queued. Returns the context for raft's read-index request.
    pub(super) fn begin(&mut self, now: Duration, context: impl FnOnce() -> u64) -> Option<u64> {
        self.queued.retain(|reader| !reader.responder.is_closed());
        if self.queued.is_empty() {
            return None;
        }

        let context = context();
        let readers = std::mem::take(&mut self.queued);
        let may_end_early = readers.iter().any(|reader| reader.need != Need::AllEntries);
        let (retries, began) = (Vec::new(), now);
        self.rounds.push_back(Round {
            context,
            retries,
            began,
            requested: now,
            index: None,
            readers,
            may_end_early,
        });
        Some(context)
    }

    /// Retries if a response is overdue, and returns the new context for raft's read-index request. One retry serves
    /// all rounds, since it counts as a request of the newest.
    pub(super) fn retry(&mut self, now: Duration, context: impl FnOnce() -> u64) -> Option<u64> {
        let &Round { context: overdue, requested, .. } = self.oldest_unconfirmed()?;
        if now < requested + RETRY_INTERVAL {
            return None;
        }

        if self.warned < Warning::Late {
            self.warned = Warning::Late;
            log::warn!("sent-request-id" = overdue, "retry-timeout" = "500ms";
                "waiting for ReadIndex response took too long, retrying");
        }
        self.rounds.iter_mut().for_each(|round| round.requested = now);
        self.add_retry(context())
    }

    /// Records a retry, and returns the context to send.
    fn add_retry(&mut self, context: u64) -> Option<u64> {
        trilith_failpoint::plant!(
            "bugRepeatReadContext",
            self.oldest_unconfirmed().map(|round| round.context)
        );
        self.rounds.back_mut()?.retries.push(context);
        Some(context)
    }

    fn oldest_unconfirmed(&self) -> Option<&Round> {
        self.rounds.iter().find(|round| round.index.is_none())
    }

    /// Records a round's read index. It is valid for all earlier rounds too, since it was requested after them.
    pub(super) fn confirm(&mut self, context: u64, index: u64, now: Duration) {
        let Some(at) = self.rounds.iter().position(|round| round.has_requested(context)) else { return };
        self.warned = Warning::None;
        for round in self.rounds.iter_mut().take(at + 1) {
            round.index.get_or_insert((index, now));
        }
    }

    /// Releases the reads whose index is applied.
    pub(super) fn release(&mut self, applied: u64, now: Duration) {
        while let Some(&Round { began, index: Some((index, confirmed)), .. }) = self.rounds.front()
            && index <= applied
        {
            let steps = [
                ("read index received", confirmed.saturating_sub(began)),
                ("applied index is now lower than readState.Index", now.saturating_sub(confirmed)),
            ];
            trace::read_index(&steps, index, applied);
            for reader in self.rounds.pop_front().into_iter().flat_map(|round| round.readers) {
                respond(reader.responder, Ok(()));
            }
        }
    }

    /// Releases the reads whose need is met, although their index is not applied yet.
    pub(super) fn release_early(&mut self, mut is_met: impl FnMut(Need, u64) -> bool) {
        for round in self.rounds.iter_mut().filter(|round| round.may_end_early) {
            let Some((index, _)) = round.index else { break };
            for reader in round.readers.extract_if(.., |reader| is_met(reader.need, index)) {
                assert_ne!(reader.need, Need::AllEntries, "a linearizable read waits for its read index");
                respond(reader.responder, Ok(()));
            }
            round.may_end_early = round.readers.iter().any(|reader| reader.need != Need::AllEntries);
        }
    }

    /// Queues the reads again whose request the previous leader has not answered. An index that it has confirmed stays
    /// valid. Lease renewals fail, since they ask whether this member leads. Returns the number of rounds given up.
    pub(super) fn leader_changed(&mut self) -> u64 {
        let all = self.rounds.iter_mut().map(|round| &mut round.readers);
        for readers in all {
            for reader in readers.extract_if(.., |reader| matches!(reader.need, Need::Revocations(..))) {
                respond(reader.responder, Err(status::LEADER_CHANGED));
            }
        }

        let confirmed = self.rounds.iter().take_while(|round| round.index.is_some()).count();
        let given_up = (self.rounds.len() - confirmed) as u64;
        self.queued.extend(self.rounds.drain(confirmed..).flat_map(|round| round.readers));
        given_up
    }

    /// Fails the reads that started at or before `cutoff`. Returns whether there were any.
    pub(super) fn expire(&mut self, cutoff: Duration) -> bool {
        let mut any = false;
        let all = self.rounds.iter_mut().map(|round| &mut round.readers).chain([&mut self.queued]);
        for readers in all {
            for reader in readers.extract_if(.., |reader| reader.started <= cutoff) {
                respond(reader.responder, Err(status::TIMEOUT));
                any = true;
            }
        }

        if any && self.warned < Warning::TimedOut {
            self.warned = Warning::TimedOut;
            log::warn!("timed out waiting for read index response (local node might have slow network)");
        }
        self.rounds.retain(|round| !round.readers.is_empty());
        any
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Response = oneshot::Receiver<Result<(), Status>>;

    fn reader(reads: &mut Reads, at_ms: u64) -> Response {
        let (responder, response) = oneshot::channel();
        reads.enqueue(&mut vec![ReadRequest {
            started: Duration::from_millis(at_ms),
            need: Need::AllEntries,
            responder,
        }]);
        response
    }

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn g1_g2_one_round_serves_all_earlier_reads() {
        let mut reads = Reads::default();
        assert_eq!(reads.begin(ms(0), || 1), None, "no read is queued");
        let mut first = [reader(&mut reads, 0), reader(&mut reads, 0)];
        assert_eq!(reads.begin(ms(0), || 1), Some(1));
        let mut late = reader(&mut reads, 1);
        assert_eq!(reads.begin(ms(1), || 2), Some(2));
        reads.confirm(1, 10, ms(0));
        reads.release(9, ms(0));
        assert!(first[0].try_recv().is_err(), "not applied yet");
        reads.release(10, ms(0));
        assert!(first.iter_mut().all(|reader| reader.try_recv() == Ok(Ok(()))));
        assert!(late.try_recv().is_err(), "its round is not answered");
        reads.confirm(2, 10, ms(0));
        reads.release(10, ms(0));
        assert_eq!(late.try_recv(), Ok(Ok(())));
    }

    #[test]
    fn a_later_answer_serves_earlier_rounds() {
        let mut reads = Reads::default();
        let mut early = reader(&mut reads, 0);
        reads.begin(ms(0), || 1);
        let _late = reader(&mut reads, 0);
        reads.begin(ms(0), || 2);
        reads.confirm(2, 5, ms(0));
        reads.release(5, ms(0));
        assert_eq!(early.try_recv(), Ok(Ok(())));
    }

    #[test]
    fn g1_each_retry_has_a_new_context_and_any_response_serves_the_round() {
        for answered in 1..=3 {
            let mut reads = Reads::default();
            let mut read = reader(&mut reads, 0);
            let sent = [reads.begin(ms(0), || 1), reads.retry(ms(500), || 2), reads.retry(ms(1000), || 3)];
            assert_eq!(sent, [Some(1), Some(2), Some(3)]);
            let mut later = reader(&mut reads, 1001);
            reads.begin(ms(1001), || 4);
            reads.confirm(answered, 5, ms(1002));
            reads.release(5, ms(1002));
            assert_eq!(read.try_recv(), Ok(Ok(())));
            assert!(later.try_recv().is_err(), "it began after that request was sent");
        }
    }

    #[test]
    fn one_retry_serves_all_rounds() {
        let mut reads = Reads::default();
        let mut waiting = [0, 100].map(|at| {
            let read = reader(&mut reads, at);
            reads.begin(ms(at), || at);
            read
        });
        assert_eq!((reads.retry(ms(500), || 7), reads.retry(ms(999), || 8)), (Some(7), None));
        reads.confirm(7, 5, ms(999));
        assert_eq!(reads.retry(ms(1000), || 8), None, "the rounds wait only for the index to be applied");
        reads.release(5, ms(1000));
        assert!(waiting.iter_mut().all(|read| read.try_recv() == Ok(Ok(()))));
    }

    #[test]
    fn g1_g3_rounds_are_retried_and_end() {
        let mut reads = Reads::default();
        let mut one = reader(&mut reads, 0);
        reads.begin(ms(0), || 1);
        assert_eq!(reads.retry(ms(499), || 2), None);
        assert_eq!(reads.retry(ms(500), || 2), Some(2));
        assert_eq!(reads.retry(ms(501), || 3), None);
        let mut two = reader(&mut reads, 600);
        assert_eq!(reads.leader_changed(), 1);
        assert_eq!(reads.begin(ms(600), || 4), Some(4), "the new leader is asked at once");
        assert!(one.try_recv().is_err());
        reads.expire(ms(599));
        assert_eq!(one.try_recv(), Ok(Err(status::TIMEOUT)));
        assert!(two.try_recv().is_err());
        reads.expire(ms(600));
        assert_eq!(two.try_recv(), Ok(Err(status::TIMEOUT)));
    }
}
