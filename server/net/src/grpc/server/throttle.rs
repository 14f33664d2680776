//! Decides when a connection's socket is read.
//!
//! Connections take turns by the bytes that they send. A connection is not read while it is over its share of memory
//! (`account.rs`), or while its client sends without reading.

use std::cell::Cell;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use super::account::{Account, Intake};

/// The input after which a connection lets the others of its thread run.
const TURN_BYTES: usize = 32 << 10;
/// The same limit while memory is short. It is small, because all calls that one read brings are charged before the
/// connection can pause.
const SHORT_TURN_BYTES: usize = 1 << 10;
/// A pause ends after this many checks without a finished call. It delays the connection's lease renewals too.
const PAUSE_CHECKS_MAX: u32 = 5;
const PAUSE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The input that is read while no output can be written. Each call in it leaves a response in h2's queue.
const UNANSWERED_BYTES_MAX: usize = 256 << 10;

/// The bytes that a connection has read in the current poll of its task. The task resets it.
pub(super) type Turn = Rc<Cell<usize>>;

#[derive(Debug)]
pub(super) struct Throttled<S> {
    socket: S,
    account: Rc<Account>,
    turn: Turn,
    /// The timer of a pause, and the account's size when it was set.
    pause: Option<(Pin<Box<Sleep>>, usize)>,
    idle_checks: u32,
    /// The input since a write has blocked. None after a successful write.
    unanswered_bytes: Option<usize>,
}

impl<S> Throttled<S> {
    pub(super) fn new(socket: S, account: Rc<Account>, turn: Turn) -> Throttled<S> {
        Throttled { socket, account, turn, pause: None, idle_checks: 0, unanswered_bytes: None }
    }

    /// Ready when the connection is not paused. Each response wakes the connection's task, and so this check.
    fn poll_pause(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let account = &self.account;
        while account.intake.get() == Intake::Paused {
            if !account.is_over() || !account.can_pause() {
                account.intake.set(Intake::Open);
                break;
            }

            let (timer, bytes) =
                self.pause.get_or_insert_with(|| (Box::pin(sleep(PAUSE_CHECK_INTERVAL)), account.bytes()));
            ready!(timer.as_mut().poll(cx));
            self.idle_checks = if account.bytes() < *bytes { 0 } else { self.idle_checks + 1 };
            if self.idle_checks >= PAUSE_CHECKS_MAX {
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

        let is_short = this.account.pools.calls.is_short() && this.account.can_pause();
        if this.turn.get() >= if is_short { SHORT_TURN_BYTES } else { TURN_BYTES } {
            // Unlike a plain wake-up, this lets the runtime look for input on other connections first.
            let _ = pin!(tokio::task::yield_now()).poll(cx);
            return Poll::Pending;
        }

        let before = buffer.filled().len();
        if is_short {
            let mut short =
                ReadBuf::new(buffer.initialize_unfilled_to(buffer.remaining().min(SHORT_TURN_BYTES)));
            ready!(Pin::new(&mut this.socket).poll_read(cx, &mut short))?;
            let read = short.filled().len();
            buffer.advance(read);
        } else {
            ready!(Pin::new(&mut this.socket).poll_read(cx, buffer))?;
        }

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
