//! Limits how many streams send at the same time while memory is scarce.
//!
//! A stream's smallest step may overdraw the budget, and one write can wake thousands of streams. So once half of the
//! budget is used, a step needs a *turn*, for which connections queue fairly. A client that does not read must not
//! keep a turn: its step soon counts as its lasting memory instead, and the largest holders pay for that.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};
use trilith_rpc::allowance;
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::pool::{Pool, Reservation, Reserve};

/// Stalled steps must not pile up faster than their holders are reviewed, which happens at this interval.
const TURN_TIME: Duration = Duration::from_millis(100);
/// A client that reads may be slow or far away. It gets this long before a charge that could close its connection.
const GRACE: Duration = Duration::from_secs(2);
/// What a stalled step keeps: its unwritten output, and the position of its transfer.
const STALLED_STEP_BYTES: usize = 12 << 10;

/// One stream's turn, if it has or awaits one.
#[derive(Debug)]
pub struct StreamTurn {
    budget: Arc<Pool>,
    holder: LastingHolder,
    stage: RefCell<Stage>,
    /// What the current step keeps besides a minimum step's memory.
    extra_bytes: Cell<usize>,
}

#[derive(Debug)]
enum Stage {
    None,
    Waiting(Reserve),
    Running { _turn: Reservation, began: Instant, expiry: Pin<Box<Sleep>> },
    Stalled { _memory: Reservation },
}

impl StreamTurn {
    /// `holder` pays for the stream's stalled steps.
    pub fn new(budget: &Arc<Pool>, holder: LastingHolder) -> StreamTurn {
        StreamTurn {
            budget: Arc::clone(budget),
            holder,
            stage: RefCell::new(Stage::None),
            extra_bytes: Cell::new(0),
        }
    }

    /// Runs the stream's task, and passes each turn on in time, whatever the task waits for.
    pub async fn run<T>(&self, mut task: Pin<&mut impl Future<Output = T>>) -> T {
        poll_fn(|cx| {
            self.advance(cx);
            task.as_mut().poll(cx)
        })
        .await
    }

    /// Waits until the stream may take a step. Only a costly step needs a turn.
    pub fn poll_begin(&self, cx: &mut Context<'_>, is_costly: impl FnOnce() -> bool) -> Poll<()> {
        if !self.is_needed() && allowance::needs_turns(&self.budget) && is_costly() {
            self.enqueue(cx, 0);
        }
        self.poll_turn()
    }

    /// Like [`StreamTurn::poll_begin`], for a step that keeps `extra_bytes` outside the budget. It always takes turns,
    /// in proportion to its size. They cover that memory, and so does the charge if the step stalls.
    pub fn poll_begin_large(&self, cx: &mut Context<'_>, extra_bytes: usize) -> Poll<()> {
        if !self.is_needed() {
            self.enqueue(cx, extra_bytes);
        }
        self.poll_turn()
    }

    fn enqueue(&self, cx: &mut Context<'_>, extra_bytes: usize) {
        self.extra_bytes.set(extra_bytes);
        let turns = 1 + extra_bytes / STALLED_STEP_BYTES;
        self.stage.replace(Stage::Waiting(self.budget.reserve_stream_turns(turns)));
        self.advance(cx);
    }

    fn poll_turn(&self) -> Poll<()> {
        if matches!(*self.stage.borrow(), Stage::Waiting(_)) { Poll::Pending } else { Poll::Ready(()) }
    }

    /// Whether the current step has needed a turn. It must then not end before all its output is written.
    pub fn is_needed(&self) -> bool {
        !matches!(*self.stage.borrow(), Stage::None)
    }

    /// Ends the step.
    pub fn end(&self) {
        self.stage.replace(Stage::None);
    }

    fn advance(&self, cx: &mut Context<'_>) {
        let stage = &mut *self.stage.borrow_mut();
        if let Stage::Waiting(reserve) = stage
            && let Poll::Ready(_turn) = Pin::new(reserve).poll(cx)
        {
            *stage = Stage::Running { _turn, began: Instant::now(), expiry: Box::pin(sleep(TURN_TIME)) };
        }

        while let Stage::Running { began, expiry, .. } = stage
            && expiry.as_mut().poll(cx).is_ready()
        {
            let lasting = self.holder.pool();
            // Without headroom, the server is closing connections, and further steps must wait for their memory.
            if !lasting.is_short() || (began.elapsed() >= GRACE && lasting.headroom() > 0) {
                let bytes = STALLED_STEP_BYTES + self.extra_bytes.get();
                *stage = Stage::Stalled { _memory: self.holder.charge_overhead(bytes) };
            } else {
                expiry.as_mut().reset(Instant::now() + TURN_TIME);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;

    use super::*;

    #[tokio::test]
    async fn a_stalled_step_passes_its_turn_on_and_is_charged_to_its_client() {
        // This budget has a single turn.
        let budget = Pool::new(1000);
        let lasting = Pool::new(1 << 20);
        let [stalled, next] = [(); 2].map(|()| StreamTurn::new(&budget, LastingHolder::new(&lasting, None)));
        let begin = async |turn: &StreamTurn| poll_fn(|cx| turn.poll_begin(cx, || true)).await;
        begin(&stalled).await;
        assert!(!stalled.is_needed());

        let _used = budget.charge(600);
        begin(&stalled).await;
        let endless_step = pin!(pending());
        let next_step = pin!(begin(&next));
        tokio::select! {
            () = stalled.run(endless_step) => {}
            () = next.run(next_step) => {}
        }
        assert_eq!(lasting.used(), STALLED_STEP_BYTES);

        stalled.end();
        assert_eq!(lasting.used(), 0);
    }

    #[tokio::test]
    async fn a_step_gets_more_time_if_its_charge_could_close_the_connection() {
        let budget = Pool::new(1000);
        let lasting = Pool::new(1 << 20);
        let _used = [budget.charge(600), lasting.charge(900 << 10)];
        let turn = StreamTurn::new(&budget, LastingHolder::new(&lasting, None));
        let began = Instant::now();
        poll_fn(|cx| turn.poll_begin(cx, || true)).await;

        turn.run(pin!(crate::overload::until(|| lasting.used() > 900 << 10))).await;
        assert!(began.elapsed() >= GRACE);
    }
}
