//! The call on whose behalf a request handler runs.
//!
//! The embedding enters a [`Scope`] for each poll of a handler. Queues learn from it which connection waits, and the
//! embedding learns what the handler is doing. Work outside of any scope counts as connection 0.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

thread_local! {
    static CURRENT: Cell<Scope> = const { Cell::new(Scope::new(0)) };
}

/// The state of a call that its handler and the embedding share.
#[derive(Debug, Clone, Copy)]
pub struct Scope {
    connection: u64,
    /// Set by the embedding: a long read must not start yet, because no memory is reserved for its response.
    pub defers_long_reads: bool,
    /// The last poll ended in a long read, which has started or is deferred.
    pub is_in_long_read: bool,
    /// The handler is about to read, and delays no other while it is not polled.
    pub may_pause: bool,
    /// The handler has submitted a proposal, so the call can no longer be refused.
    pub has_written: bool,
}

impl Scope {
    /// The scope of a new call on this connection.
    pub const fn new(connection: u64) -> Scope {
        Scope {
            connection,
            defers_long_reads: false,
            is_in_long_read: false,
            may_pause: false,
            has_written: false,
        }
    }

    /// Runs one poll of the handler.
    #[inline]
    pub fn enter<T>(&mut self, poll: impl FnOnce() -> T) -> T {
        let outer = CURRENT.replace(Scope { is_in_long_read: false, ..*self });
        let polled = poll();
        *self = CURRENT.replace(outer);
        polled
    }
}

/// Notes that the handler is about to read, so the embedding may pause it.
pub fn note_read() {
    CURRENT.set(Scope { may_pause: true, ..CURRENT.get() });
}

/// Notes that the handler has submitted a proposal, so the embedding must neither pause nor refuse it.
pub fn note_write() {
    CURRENT.set(Scope { may_pause: false, has_written: true, ..CURRENT.get() });
}

/// Makes the work of another task queue in the name of the current call's connection.
pub fn for_current_connection<F: Future>(work: F) -> impl Future<Output = F::Output> {
    let mut scope = Scope::new(connection());
    let mut work = Box::pin(work);
    poll_fn(move |cx| scope.enter(|| work.as_mut().poll(cx)))
}

/// The connection of the current call.
pub fn connection() -> u64 {
    CURRENT.get().connection
}

/// Notes that the handler waits in a queue, and returns its connection.
pub(crate) fn note_queued() -> u64 {
    CURRENT.replace(Scope { may_pause: false, ..CURRENT.get() }).connection
}

/// Runs a long read once the embedding allows it.
pub(crate) async fn long_read<F: Future>(read: F) -> F::Output {
    let mut read = pin!(read);
    poll_fn(|cx| {
        // An embedding that defers the read polls again when it has memory.
        let polled = if CURRENT.get().defers_long_reads { Poll::Pending } else { read.as_mut().poll(cx) };
        if polled.is_pending() {
            CURRENT.set(Scope { is_in_long_read: true, ..CURRENT.get() });
        }
        polled
    })
    .await
}
