//! Makes thousands of connections take turns with their requests.
//!
//! Each connection may hold a little however short memory is: a small request, or the beginning of an upload, with the
//! buffers of TLS and HTTP/2 that it passes through. Thousands of those exceed any budget. So a connection needs a
//! turn before it reads more than a few KiB for which it has sent no response. Until then, its input stays in the
//! kernel.
//!
//! A turn ends with the responses. It is passed on earlier if the client is slow, or after a time limit. The
//! connection then reads on without one, and the budget's usual rules apply to it.
//!
//! Lease renewals wait behind the input of their connection. So such a connection waits only briefly. It then moves to
//! a second queue, whose turns are short because its requests are refused.
//!
//! A turn can enlarge a connection's buffers for good, even if its requests are refused. So while connections are
//! about to get the process killed, turns stand still until the server has closed some. Each read checks that: on a
//! thread that is short of CPU, seconds can pass between the beginning of a turn and its reads.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Sleep, sleep, timeout};
use trilith_rpc::lasting;
use trilith_rpc::pool::{Pool, Pools, Reservation};

use crate::overload;

/// The input that needs no turn. It has room for gets, lease renewals and small puts, with their tokens.
pub(crate) const FREE_INPUT_BYTES: usize = 4 << 10;
/// The time for a fast client's request to arrive and be charged.
const TURN_TIME_MIN: Duration = Duration::from_millis(50);
const TURN_TIME_MAX: Duration = Duration::from_secs(3);
/// A lease of two seconds, which is the usual minimum, is renewed a little over a second before it would expire.
const RENEWAL_DELAY_MAX: Duration = Duration::from_millis(800);
/// The pause before a connection checks again whether memory is critical: one round of closing connections.
const CRITICAL_PAUSE: Duration = Duration::from_millis(200);
/// After this many pauses in a row, closing connections has not helped. The requests are then read and refused.
const CRITICAL_PAUSES_MAX: u32 = 50;

/// What a connection's socket and its calls tell each other.
#[derive(Debug, Default)]
pub(crate) struct CallState {
    /// While calls are in progress, output does not end a turn.
    pub(crate) has_calls: AtomicBool,
    /// A call waits for the rest of its request.
    pub(crate) awaits_input: AtomicBool,
    /// The socket is not read until the connection has its turn, so its client cannot make progress.
    pub(crate) awaits_turn: AtomicBool,
    /// The socket had no input when it was last read in a turn.
    is_drained: AtomicBool,
    /// The client has opened a stream of lease renewals.
    pub(crate) renews_leases: AtomicBool,
    /// The turn has begun so late that its request must be refused.
    pub(crate) is_late: AtomicBool,
}

impl CallState {
    fn awaits_client(&self) -> bool {
        self.awaits_input.load(Relaxed) && self.is_drained.load(Relaxed)
    }
}

/// Decides when one socket may be read.
#[derive(Debug)]
pub(crate) struct InputTurns {
    lasting: Arc<Pool>,
    budget: Arc<Pool>,
    calls: Arc<CallState>,
    unanswered_bytes: usize,
    turn: Option<Turn>,
}

#[derive(Debug)]
struct Turn {
    /// Completes when the turn begins. None once it has.
    start: Option<oneshot::Receiver<()>>,
    /// Whether the connection has sent output since then, and had no call left.
    is_answered: bool,
    /// The timer of the current pause for memory.
    pause: Option<Pin<Box<Sleep>>>,
    /// The number of pauses in a row.
    pauses: u32,
    /// Waits for the turn and holds it. It is a task, so that a connection which stops reading blocks no other.
    _holding: JoinSet<()>,
}

impl Turn {
    fn new(connections: Arc<Pool>, budget: Arc<Pool>, calls: Arc<CallState>) -> Turn {
        let (begin, start) = oneshot::channel();
        let free_turn = budget.input_turns().try_reserve(1);
        let start = free_turn.is_none().then_some(start);

        let mut holding = JoinSet::new();
        holding.spawn(async move {
            let _turn = match free_turn {
                Some(turn) => turn,
                None => wait_for_turn(&budget, &calls).await,
            };
            let _ = begin.send(());
            sleep(TURN_TIME_MIN).await;
            // Without a call, the request is in JSON, or has not passed TLS yet.
            let is_unhurried = || !calls.has_calls.load(Relaxed) && !overload::needs_grant(&budget);
            let may_pass_on =
                || !lasting::awaits_closing(&connections) && (calls.awaits_client() || is_unhurried());
            let _ = timeout(TURN_TIME_MAX - TURN_TIME_MIN, overload::until(may_pass_on)).await;
        });
        Turn { start, is_answered: false, pause: None, pauses: 0, _holding: holding }
    }

    fn poll_start(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.start.as_mut().is_some_and(|start| Pin::new(start).poll(cx).is_pending()) {
            return Poll::Pending;
        }
        self.start = None;
        Poll::Ready(())
    }

    /// Ready unless the server must first close connections to stay alive.
    fn poll_memory(&mut self, connections: &Pool, cx: &mut Context<'_>) -> Poll<()> {
        while lasting::awaits_closing(connections) {
            if self.pauses == CRITICAL_PAUSES_MAX {
                return Poll::Ready(());
            }
            let pause = self.pause.get_or_insert_with(|| Box::pin(sleep(CRITICAL_PAUSE)));
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
            self.pauses += 1;
        }

        self.pause = None;
        self.pauses = 0;
        Poll::Ready(())
    }
}

async fn wait_for_turn(budget: &Pool, calls: &CallState) -> Reservation {
    let next_turn = budget.input_turns().reserve(1);
    if !calls.renews_leases.load(Relaxed) {
        return next_turn.await;
    }

    match timeout(RENEWAL_DELAY_MAX, next_turn).await {
        Ok(turn) => turn,
        Err(_) => {
            calls.is_late.store(true, Relaxed);
            budget.refusal_turns().reserve(1).await
        }
    }
}

impl InputTurns {
    pub(crate) fn new(pools: &Pools, calls: Arc<CallState>) -> InputTurns {
        InputTurns {
            lasting: Arc::clone(&pools.connections),
            budget: Arc::clone(pools.budget()),
            calls,
            unanswered_bytes: 0,
            turn: None,
        }
    }

    /// Ready when the socket may be read. `queued_bytes` returns the input that waits in the kernel.
    pub(crate) fn poll_read(&mut self, queued_bytes: impl Fn() -> usize, cx: &mut Context<'_>) -> Poll<()> {
        self.end_finished_turn(&queued_bytes);
        if self.turn.is_none() && lasting::is_scarce(&self.lasting) {
            // While a turn is free, it can be taken after the first read. That saves a system call.
            let is_turn_free =
                !lasting::is_critical(&self.budget) && self.budget.input_turns().try_reserve(1).is_some();
            let next_bytes = if is_turn_free { 0 } else { queued_bytes() };
            if self.unanswered_bytes + next_bytes > FREE_INPUT_BYTES {
                self.turn = Some(Turn::new(
                    Arc::clone(&self.lasting),
                    Arc::clone(&self.budget),
                    Arc::clone(&self.calls),
                ));
            }
        }

        let Some(turn) = &mut self.turn else { return Poll::Ready(()) };
        let next_bytes = queued_bytes();
        self.calls.is_drained.store(next_bytes == 0, Relaxed);
        // Renewals and pings must not wait for memory because an earlier request still has the turn.
        let is_small = next_bytes <= FREE_INPUT_BYTES;
        let may_read =
            turn.poll_start(cx).is_ready() && (is_small || turn.poll_memory(&self.lasting, cx).is_ready());
        self.calls.awaits_turn.store(!may_read, Relaxed);
        if may_read { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Whether the last attempt to read had to wait.
    pub(crate) fn is_waiting(&self) -> bool {
        self.calls.awaits_turn.load(Relaxed)
    }

    pub(crate) fn record_read(&mut self, bytes: usize) {
        self.unanswered_bytes = self.unanswered_bytes.saturating_add(bytes);
    }

    pub(crate) fn record_write(&mut self, queued_bytes: impl Fn() -> usize) {
        if self.calls.has_calls.load(Relaxed) {
            return;
        }

        match &mut self.turn {
            // A connection that waits keeps its place in the queue.
            Some(turn) => turn.is_answered = turn.start.is_none(),
            None => self.unanswered_bytes = 0,
        }
        self.end_finished_turn(queued_bytes);
    }

    /// The rest of a refused request is still read in its turn.
    fn end_finished_turn(&mut self, queued_bytes: impl Fn() -> usize) {
        let is_answered = self.turn.as_ref().is_some_and(|turn| turn.is_answered);
        if is_answered && !self.calls.has_calls.load(Relaxed) && queued_bytes() == 0 {
            self.turn = None;
            self.unanswered_bytes = 0;
            self.calls.is_late.store(false, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures_util::FutureExt;
    use tokio::time::Instant;

    use super::*;

    /// Pools with one turn, and the charges that make lasting memory scarce and the budget short.
    fn crowded_pools() -> (Pools, [Reservation; 2]) {
        let pools = Pools::new(512 << 10);
        assert_eq!(pools.budget().input_turns().limit(), 1);
        let charges = [pools.connections.charge(256 << 10), pools.budget().charge(150 << 10)];
        (pools, charges)
    }

    /// Reads the queued input, and then looks for more.
    async fn read(turns: &mut InputTurns, bytes: usize) {
        poll_fn(|cx| turns.poll_read(|| bytes, cx)).await;
        turns.record_read(bytes);
        poll_fn(|cx| turns.poll_read(|| 0, cx)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn large_input_waits_for_the_responses_to_another_connection() {
        let (pools, _charges) = crowded_pools();
        let calls = Arc::new(CallState { has_calls: true.into(), ..CallState::default() });
        let mut first = InputTurns::new(&pools, Arc::clone(&calls));
        let [mut small, mut large] = [(); 2].map(|()| InputTurns::new(&pools, Arc::default()));

        assert!(read(&mut first, 15_000).now_or_never().is_some());
        assert!(read(&mut small, 4000).now_or_never().is_some());
        assert!(read(&mut large, 15_000).now_or_never().is_none());

        // An event is no response.
        first.record_write(|| 0);
        sleep(TURN_TIME_MAX / 2).await;
        assert!(read(&mut large, 15_000).now_or_never().is_none());

        calls.has_calls.store(false, Relaxed);
        first.record_write(|| 0);
        let answered = Instant::now();
        read(&mut large, 15_000).await;
        assert_eq!(answered.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_turn_that_is_being_passed_on_lets_no_newcomer_read() {
        let (pools, _charges) = crowded_pools();
        let turns = pools.budget().input_turns();
        let ending = turns.charge(1);
        let mut next = std::pin::pin!(turns.reserve(1));
        assert!(next.as_mut().now_or_never().is_none());
        drop(ending);

        let calls = Arc::new(CallState::default());
        let mut newcomer = InputTurns::new(&pools, Arc::clone(&calls));
        assert!(poll_fn(|cx| newcomer.poll_read(|| 15_000, cx)).now_or_never().is_none());
        assert!(calls.awaits_turn.load(Relaxed));

        drop(next.await);
        read(&mut newcomer, 15_000).await;
        assert!(!calls.awaits_turn.load(Relaxed));
    }

    #[tokio::test(start_paused = true)]
    async fn a_turn_expires_even_if_its_connection_stops_reading() {
        let (pools, _charges) = crowded_pools();
        let [mut slow, mut stopped, mut last] = [(); 3].map(|()| InputTurns::new(&pools, Arc::default()));
        let began = Instant::now();

        read(&mut slow, 15_000).await;
        assert!(read(&mut stopped, 15_000).now_or_never().is_none());
        read(&mut last, 15_000).await;
        assert_eq!(began.elapsed(), 2 * TURN_TIME_MAX);
        assert!(read(&mut slow, 15_000).now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_with_leases_waits_only_briefly_and_is_then_refused() {
        let (pools, _charges) = crowded_pools();
        let mut others = [(); 9].map(|()| InputTurns::new(&pools, Arc::default()));
        others.iter_mut().for_each(|turns| _ = read(turns, 15_000).now_or_never());
        let calls = Arc::new(CallState { renews_leases: true.into(), ..CallState::default() });
        let began = Instant::now();

        read(&mut InputTurns::new(&pools, Arc::clone(&calls)), 15_000).await;
        assert_eq!(began.elapsed(), RENEWAL_DELAY_MAX);
        assert!(calls.is_late.load(Relaxed));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_passes_its_turn_on_at_once() {
        let (pools, _charges) = crowded_pools();
        let calls = Arc::new(CallState { awaits_input: true.into(), ..CallState::default() });
        let mut slow = InputTurns::new(&pools, calls);
        let began = Instant::now();

        read(&mut slow, 5000).await;
        read(&mut InputTurns::new(&pools, Arc::default()), 5000).await;
        assert_eq!(began.elapsed(), TURN_TIME_MIN);
    }

    #[tokio::test(start_paused = true)]
    async fn a_turn_stands_still_while_the_process_is_about_to_be_killed() {
        let (pools, _charges) = crowded_pools();
        let [mut large, mut small] = [(); 2].map(|()| InputTurns::new(&pools, Arc::default()));
        read(&mut large, 15_000).await;

        lasting::set_awaits_closing(&pools.connections, true);
        assert!(read(&mut small, 4000).now_or_never().is_some());
        assert!(read(&mut large, 100).now_or_never().is_some());
        assert!(timeout(Duration::from_secs(1), read(&mut large, 15_000)).await.is_err());

        lasting::set_awaits_closing(&pools.connections, false);
        assert!(read(&mut large, 15_000).now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn input_is_read_in_the_end_if_memory_stays_critical() {
        let (pools, _charges) = crowded_pools();
        lasting::set_critical(pools.budget(), true);
        lasting::set_awaits_closing(&pools.connections, true);
        let mut turns = InputTurns::new(&pools, Arc::default());
        let began = Instant::now();

        poll_fn(|cx| turns.poll_read(|| 15_000, cx)).await;
        assert_eq!(began.elapsed(), Duration::from_secs(10));
    }

    #[tokio::test(start_paused = true)]
    async fn input_does_not_wait_for_memory_that_closing_connections_cannot_free() {
        let (pools, _charges) = crowded_pools();
        lasting::set_critical(&pools.connections, true);
        lasting::set_critical(pools.budget(), true);

        let mut turns = InputTurns::new(&pools, Arc::default());
        assert!(read(&mut turns, 15_000).now_or_never().is_some());
        assert!(turns.turn.is_some());
    }

    #[tokio::test]
    async fn few_connections_need_no_turns() {
        let (pools, [connections, _calls]) = crowded_pools();
        drop(connections);
        let mut all = [(); 3].map(|()| InputTurns::new(&pools, Arc::default()));
        assert!(all.iter_mut().all(|turns| read(turns, 15_000).now_or_never().is_some()));
    }
}
