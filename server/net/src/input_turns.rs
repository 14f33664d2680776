//! Makes thousands of connections take turns with their requests.
//!
//! Each connection may hold a little however short memory is: a small request, or the beginning of an upload, with the
//! buffers of TLS and HTTP/2 that it passes through. Thousands of those exceed any budget. So a connection needs a turn
//! before it reads more than a few KiB for which it has sent no response. Until then, its input stays in the kernel.
//!
//! A turn ends with the responses, or after a time limit. A slow client or a busy connection then reads on without one,
//! and the budget's usual rules apply to it.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use trilith_rpc::lasting;
use trilith_rpc::pool::{Pool, Pools};

use crate::overload;

/// The input that needs no turn. It has room for gets, lease renewals and small puts, with their tokens.
const FREE_INPUT_BYTES: usize = 4 << 10;
const TURN_TIME_MAX: Duration = Duration::from_millis(1500);
/// The further time while the budget is short. The connection then probably waits for the server.
const OVERTIME_MAX: Duration = Duration::from_secs(8);

/// Whether a connection has calls in progress. Until they end, its output does not end its turn.
pub(crate) type HasCalls = Arc<AtomicBool>;

/// Decides when one socket may be read.
#[derive(Debug)]
pub(crate) struct InputTurns {
    lasting: Arc<Pool>,
    budget: Arc<Pool>,
    has_calls: HasCalls,
    unanswered_bytes: usize,
    turn: Option<Turn>,
}

#[derive(Debug)]
struct Turn {
    /// Completes when the turn begins. None once it has.
    start: Option<oneshot::Receiver<()>>,
    /// Waits for the turn and holds it. It is a task, so that a connection which stops reading blocks no other.
    _holding: JoinSet<()>,
}

impl Turn {
    fn new(budget: Arc<Pool>) -> Turn {
        let turns = budget.input_turns();
        let (begin, start) = oneshot::channel();
        let free_turn = turns.try_reserve(1);
        let start = free_turn.is_none().then_some(start);

        let next_turn = turns.reserve(1);
        let mut holding = JoinSet::new();
        holding.spawn(async move {
            let _turn = match free_turn {
                Some(turn) => turn,
                None => next_turn.await,
            };
            let _ = begin.send(());
            sleep(TURN_TIME_MAX).await;
            let _ = timeout(OVERTIME_MAX, overload::until(|| !budget.is_short())).await;
        });
        Turn { start, _holding: holding }
    }

    fn poll_start(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.start.as_mut().is_some_and(|start| Pin::new(start).poll(cx).is_pending()) {
            return Poll::Pending;
        }
        self.start = None;
        Poll::Ready(())
    }
}

impl InputTurns {
    pub(crate) fn new(pools: &Pools, has_calls: HasCalls) -> InputTurns {
        InputTurns {
            lasting: Arc::clone(&pools.connections),
            budget: Arc::clone(pools.budget()),
            has_calls,
            unanswered_bytes: 0,
            turn: None,
        }
    }

    /// Ready when the socket may be read. `queued_bytes` returns the input that waits in the kernel.
    pub(crate) fn poll_read(
        &mut self,
        queued_bytes: impl FnOnce() -> usize,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        if self.turn.is_none() && lasting::is_scarce(&self.lasting) {
            let turns = self.budget.input_turns();
            // While a turn is free, it can be taken after the first read. That saves a system call.
            let next_bytes = if turns.used() < turns.limit() { 0 } else { queued_bytes() };
            if self.unanswered_bytes + next_bytes > FREE_INPUT_BYTES {
                self.turn = Some(Turn::new(Arc::clone(&self.budget)));
            }
        }
        self.turn.as_mut().map_or(Poll::Ready(()), |turn| turn.poll_start(cx))
    }

    pub(crate) fn record_read(&mut self, bytes: usize) {
        self.unanswered_bytes = self.unanswered_bytes.saturating_add(bytes);
    }

    pub(crate) fn record_write(&mut self) {
        // A connection that waits keeps its place in the queue.
        let is_waiting = self.turn.as_ref().is_some_and(|turn| turn.start.is_some());
        if !is_waiting && !self.has_calls.load(Relaxed) {
            self.unanswered_bytes = 0;
            self.turn = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures_util::FutureExt;
    use tokio::time::Instant;
    use trilith_rpc::pool::Reservation;

    use super::*;

    /// Pools with one turn, and a charge that makes lasting memory scarce.
    fn crowded_pools() -> (Pools, Reservation) {
        let pools = Pools::new(512 << 10);
        assert_eq!(pools.budget().input_turns().limit(), 1);
        let connections = pools.connections.charge(256 << 10);
        (pools, connections)
    }

    /// Reads the queued input, and then looks for more.
    async fn read(turns: &mut InputTurns, bytes: usize) {
        poll_fn(|cx| turns.poll_read(|| bytes, cx)).await;
        turns.record_read(bytes);
        poll_fn(|cx| turns.poll_read(|| 0, cx)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn large_input_waits_for_the_responses_to_another_connection() {
        let (pools, _connections) = crowded_pools();
        let has_calls = HasCalls::new(true.into());
        let mut first = InputTurns::new(&pools, Arc::clone(&has_calls));
        let [mut small, mut large] = [(); 2].map(|()| InputTurns::new(&pools, HasCalls::default()));

        assert!(read(&mut first, 15_000).now_or_never().is_some());
        assert!(read(&mut small, 4000).now_or_never().is_some());
        assert!(read(&mut large, 15_000).now_or_never().is_none());

        // An event is no response.
        first.record_write();
        sleep(TURN_TIME_MAX / 2).await;
        assert!(read(&mut large, 15_000).now_or_never().is_none());

        has_calls.store(false, Relaxed);
        first.record_write();
        let answered = Instant::now();
        read(&mut large, 15_000).await;
        assert_eq!(answered.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_turn_expires_even_if_its_connection_stops_reading() {
        let (pools, _connections) = crowded_pools();
        let [mut slow, mut stopped, mut last] =
            [(); 3].map(|()| InputTurns::new(&pools, HasCalls::default()));
        let began = Instant::now();

        read(&mut slow, 15_000).await;
        assert!(read(&mut stopped, 15_000).now_or_never().is_none());
        read(&mut last, 15_000).await;
        assert_eq!(began.elapsed(), 2 * TURN_TIME_MAX);
        assert!(read(&mut slow, 15_000).now_or_never().is_some());
    }

    #[tokio::test]
    async fn few_connections_need_no_turns() {
        let (pools, _) = crowded_pools();
        let mut all = [(); 3].map(|()| InputTurns::new(&pools, HasCalls::default()));
        assert!(all.iter_mut().all(|turns| read(turns, 15_000).now_or_never().is_some()));
    }
}
