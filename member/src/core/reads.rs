//! Batches linearizable reads into read-index rounds.
//!
//! All reads that arrive between two steps share one request to the leader. They proceed once the index in its
//! response is applied. A change of leader fails the rounds in flight.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::answers::respond;
use crate::status::{self, Status};
use crate::trace;

/// An unanswered request is repeated after this time.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A linearizable read that waits for its read point.
#[derive(Debug)]
pub(super) struct ReadRequest {
    pub(super) started: Duration,
    pub(super) responder: oneshot::Sender<Result<(), Status>>,
}

#[derive(Debug)]
struct Round {
    context: u64,
    began: Duration,
    requested: Duration,
    /// The index to wait for, and when the leader's response arrived.
    index: Option<(u64, Duration)>,
    readers: Vec<ReadRequest>,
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
        self.rounds.push_back(Round { context, began: now, requested: now, index: None, readers });
        Some(context)
    }

    /// Calls `request` with the context of each round whose response is overdue.
    pub(super) fn retry(&mut self, now: Duration, mut request: impl FnMut(u64)) {
        for round in &mut self.rounds {
            if round.index.is_none() && round.requested + RETRY_INTERVAL <= now {
                round.requested = now;
                request(round.context);
                if self.warned < Warning::Late {
                    self.warned = Warning::Late;
                    log::warn!("sent-request-id" = round.context, "retry-timeout" = "500ms";
                        "waiting for ReadIndex response took too long, retrying");
                }
            }
        }
    }

    /// Records a round's read index. It is valid for all earlier rounds too, since it was requested after them.
    pub(super) fn confirm(&mut self, context: u64, index: u64, now: Duration) {
        let Some(at) = self.rounds.iter().position(|round| round.context == context) else { return };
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
            self.answer_first(&Ok(()));
        }
    }

    /// Fails all rounds in flight, and returns their number.
    pub(super) fn leader_changed(&mut self) -> u64 {
        let rounds = self.rounds.len() as u64;
        while !self.rounds.is_empty() {
            self.answer_first(&Err(status::LEADER_CHANGED));
        }
        rounds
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

    fn answer_first(&mut self, answer: &Result<(), Status>) {
        for reader in self.rounds.pop_front().into_iter().flat_map(|round| round.readers) {
            respond(reader.responder, answer.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Response = oneshot::Receiver<Result<(), Status>>;

    fn reader(reads: &mut Reads, at_ms: u64) -> Response {
        let (responder, response) = oneshot::channel();
        reads.enqueue(&mut vec![ReadRequest { started: Duration::from_millis(at_ms), responder }]);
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
    fn g1_g3_rounds_are_retried_and_end() {
        let mut reads = Reads::default();
        let mut one = reader(&mut reads, 0);
        reads.begin(ms(0), || 1);
        let mut requested = Vec::new();
        reads.retry(ms(499), |context| requested.push(context));
        assert_eq!(requested, [0_u64; 0]);
        reads.retry(ms(500), |context| requested.push(context));
        reads.retry(ms(501), |context| requested.push(context));
        assert_eq!(requested, [1]);
        let mut two = reader(&mut reads, 600);
        reads.leader_changed();
        assert_eq!(one.try_recv(), Ok(Err(status::LEADER_CHANGED)));
        assert!(two.try_recv().is_err(), "its round has not begun");
        reads.expire(ms(599));
        assert!(two.try_recv().is_err());
        reads.expire(ms(600));
        assert_eq!(two.try_recv(), Ok(Err(status::TIMEOUT)));
    }
}
