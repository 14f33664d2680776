//! Decides when a connection's socket is read.
//!
//! Connections take turns by the bytes and the calls that they send. A connection is not read while it is over its
//! share of memory (`account.rs`), or while its client sends without reading.

use std::cell::Cell;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use super::account::{Account, Input, Intake};
use crate::overload::{POLL_INTERVAL, UPLOAD_WAIT_MAX, needs_grant};

/// The input after which a connection lets the others of its thread run. It bounds the connection's share of a
/// batch of the log: with 32 KiB, an update of a pod took an eighth more CPU.
const TURN_BYTES: usize = 256 << 10;
/// A call counts as this much input besides its bytes.
pub(super) const CALL_COST_BYTES: usize = 1 << 10;
/// The limit of a turn while uploads need grants: they ask for one only after the turn.
const GRANT_TURN_BYTES: usize = 32 << 10;
/// The limit of a turn while memory is short. It is small, because all calls that one read brings are charged before
/// the connection can pause.
const SHORT_TURN_BYTES: usize = 1 << 10;
/// A pause ends after this time without a finished call, because it delays the connection's lease renewals too. It is
/// counted in polls, so it is longer on a busy thread.
const PAUSE_MAX: Duration = Duration::from_millis(800);
/// The input that is read while no output can be written. Each call in it leaves a response in h2's queue.
const UNANSWERED_BYTES_MAX: usize = 256 << 10;

/// The input that a connection has read in its current turn.
pub(super) type Turn = Rc<Cell<usize>>;

/// Begins a connection's next turn, and wakes its task.
#[derive(Debug)]
struct NextTurn {
    has_begun: AtomicBool,
    task: Waker,
}

impl Wake for NextTurn {
    fn wake(self: Arc<Self>) {
        self.has_begun.store(true, Ordering::Relaxed);
        self.task.wake_by_ref();
    }
}

#[derive(Debug)]
pub(super) struct Throttled<S> {
    socket: S,
    account: Rc<Account>,
    turn: Turn,
    /// Set between two turns.
    next_turn: Option<Arc<NextTurn>>,
    /// The timer of a pause, and the account's size when it was set.
    pause: Option<(Pin<Box<Sleep>>, usize)>,
    idle_checks: u32,
    /// The input since a write has blocked. None after a successful write.
    unanswered_bytes: Option<usize>,
}

impl<S> Throttled<S> {
    pub(super) fn new(socket: S, account: Rc<Account>, turn: Turn) -> Throttled<S> {
        Throttled {
            socket,
            account,
            turn,
            next_turn: None,
            pause: None,
            idle_checks: 0,
            unanswered_bytes: None,
        }
    }

    /// Ready once the runtime has looked for events on all other sockets. It does so only after many tasks, or when
    /// none is ready. So the responses that wake this task meanwhile must not begin a turn.
    fn poll_next_turn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let next = self.next_turn.get_or_insert_with(|| {
            let next = Arc::new(NextTurn { has_begun: AtomicBool::new(false), task: cx.waker().clone() });
            let _ = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&Arc::clone(&next).into()));
            next
        });
        if !next.has_begun.load(Ordering::Relaxed) {
            return Poll::Pending;
        }

        self.next_turn = None;
        self.turn.set(0);
        Poll::Ready(())
    }

    /// Ready when the connection is not paused. Each response wakes the connection's task, and so this check.
    fn poll_pause(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let account = &self.account;
        while let Intake::Paused(input) = account.intake.get() {
            if account.has_room(input) || !account.can_pause() {
                account.intake.set(Intake::Open);
                break;
            }

            let (timer, bytes) =
                self.pause.get_or_insert_with(|| (Box::pin(sleep(POLL_INTERVAL)), account.calls.held()));
            ready!(timer.as_mut().poll(cx));
            self.idle_checks = if account.calls.held() < *bytes { 0 } else { self.idle_checks + 1 };
            let limit = if account.may_pause_long(input) { UPLOAD_WAIT_MAX } else { PAUSE_MAX };
            if self.idle_checks * POLL_INTERVAL >= limit {
                account.intake.set(Intake::Refusing);
            }
            self.pause = None;
        }

        (self.pause, self.idle_checks) = (None, 0);
        Poll::Ready(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Throttled<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        ready!(this.poll_pause(cx));
        if this.unanswered_bytes > Some(UNANSWERED_BYTES_MAX) {
            // The blocked write wakes the task.
            return Poll::Pending;
        }

        let expects_calls = this.account.last_input.get() == Input::Call;
        let is_short = expects_calls && this.account.calls.budget().is_short() && this.account.can_pause();
        let turn_bytes = match is_short {
            true => SHORT_TURN_BYTES,
            false if needs_grant(this.account.calls.budget()) => GRANT_TURN_BYTES,
            false => TURN_BYTES,
        };
        if this.next_turn.is_some() || this.turn.get() >= turn_bytes {
            ready!(this.poll_next_turn(cx));
        }

        let before = buffer.filled().len();
        let limit = if is_short { SHORT_TURN_BYTES } else { buffer.remaining() };
        ready!(pin!((&mut this.socket).take(limit as u64)).poll_read(cx, buffer))?;

        let read = buffer.filled().len() - before;
        this.turn.update(|bytes| bytes + read);
        this.unanswered_bytes = this.unanswered_bytes.map(|bytes| bytes + read);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Throttled<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write_vectored(cx, parts);
        if written.is_pending() {
            self.unanswered_bytes.get_or_insert(0);
        } else if self.unanswered_bytes.take() > Some(UNANSWERED_BYTES_MAX) {
            cx.waker().wake_by_ref();
        }
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::{Repeat, repeat};
    use tokio::task::{unconstrained, yield_now};
    use trilith_rpc::pool::Pools;

    use super::*;

    fn endless_input() -> Throttled<Repeat> {
        Throttled::new(repeat(0), Account::new(&Pools::new(1 << 30), None), Turn::default())
    }

    /// Returns the number of bytes that can be read without a wait.
    fn read_turn(socket: &mut Throttled<Repeat>) -> usize {
        std::iter::from_fn(|| unconstrained(socket.read(&mut [0; 4096])).now_or_never()?.ok()).sum()
    }

    #[tokio::test]
    async fn a_turn_begins_only_after_the_runtime_has_polled_other_sockets() {
        let mut socket = endless_input();
        assert_eq!(read_turn(&mut socket), TURN_BYTES);
        assert_eq!(read_turn(&mut socket), 0);
        yield_now().await;
        assert_eq!(read_turn(&mut socket), TURN_BYTES);
    }

    #[tokio::test]
    async fn turns_are_shorter_while_memory_is_short() {
        let mut socket = endless_input();
        let others = socket.account.calls.budget().charge(1 << 30);
        assert_eq!(read_turn(&mut socket), SHORT_TURN_BYTES);
        drop(others);
        yield_now().await;
        assert_eq!(read_turn(&mut socket), TURN_BYTES);
    }
}
