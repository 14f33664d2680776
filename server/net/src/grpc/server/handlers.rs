//! Runs the unary calls of a connection on the connection's own task.
//!
//! A request is then handled right after it is read, and its response written right after it is built, while both are
//! in the CPU cache. With a task for each call, the calls of all other connections ran in between.
//!
//! A call outlives its connection, so that it notices the end and records it.

use std::cell::{Cell, RefCell};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::task::{spawn_local, unconstrained, yield_now};

/// After this many calls have ended, the other tasks of the thread get their turn.
pub(super) const CALLS_PER_TURN_MAX: usize = 128;

type Handler = Pin<Box<dyn Future<Output = ()>>>;

/// The calls that have begun, and that the connection's task has not polled yet.
#[derive(Default)]
pub(super) struct NewHandlers {
    handlers: RefCell<Vec<Handler>>,
    /// Set while the connection's task routes requests.
    is_open: Cell<bool>,
}

impl std::fmt::Debug for NewHandlers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NewHandlers").finish_non_exhaustive()
    }
}

impl NewHandlers {
    /// Starts a handler. One that another task starts gets a task of its own.
    pub(super) fn start(&self, handler: Handler) {
        match self.is_open.get() {
            true => self.handlers.borrow_mut().push(handler),
            false => drop(spawn_local(handler)),
        }
    }
}

/// The running calls of a connection.
#[derive(Default)]
pub(super) struct Handlers(FuturesUnordered<Handler>);

impl Handlers {
    /// Polls the calls that are ready, then the connection, and then the calls that it has started.
    pub(super) fn poll_with(
        &mut self,
        new: &NewHandlers,
        mut connection: Pin<&mut impl Future<Output = ()>>,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        let mut calls_left = CALLS_PER_TURN_MAX;
        self.poll_ready(&mut calls_left, cx);
        loop {
            new.is_open.set(true);
            let polled = connection.as_mut().poll(cx);
            new.is_open.set(false);
            self.0.extend(new.handlers.borrow_mut().drain(..));

            if polled.is_ready() || !self.poll_ready(&mut calls_left, cx) {
                return polled;
            }
        }
    }

    /// Returns whether a call has ended, so that the connection has a response to write.
    fn poll_ready(&mut self, calls_left: &mut usize, cx: &mut Context<'_>) -> bool {
        let before = *calls_left;
        // Tokio's budget is per task: with it, most calls that are ready would be polled in vain.
        while *calls_left > 0 && pin!(unconstrained(self.0.next())).poll(cx) == Poll::Ready(Some(())) {
            *calls_left -= 1;
        }
        if *calls_left == 0 {
            let _ = pin!(yield_now()).poll(cx);
        }
        *calls_left < before
    }

    /// Runs the calls to their ends, once the connection is closed.
    pub(super) async fn finish(self) {
        self.0.collect().await
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::rc::Rc;

    use super::*;

    #[tokio::test]
    async fn many_ready_calls_take_several_turns() {
        let (new, mut handlers, ended) = (NewHandlers::default(), Handlers::default(), Rc::new(Cell::new(0)));
        let mut connection = pin!(async {
            for ended in vec![Rc::clone(&ended); 300] {
                new.start(Box::pin(async move { ended.update(|count| count + 1) }));
            }
            poll_fn(|_| if ended.get() == 300 { Poll::Ready(()) } else { Poll::Pending }).await;
        });

        let mut after_turns = Vec::new();
        poll_fn(|cx| {
            let polled = handlers.poll_with(&new, connection.as_mut(), cx);
            after_turns.push(ended.get());
            polled
        })
        .await;
        assert_eq!(after_turns, [128, 256, 300]);
    }

    #[tokio::test]
    async fn a_call_outlives_its_connection() {
        let (new, mut handlers) = (NewHandlers::default(), Handlers::default());
        let (end, mut ended) = tokio::sync::oneshot::channel();
        let mut connection = pin!(async {
            new.start(Box::pin(async {
                yield_now().await;
                end.send(()).unwrap();
            }));
        });
        poll_fn(|cx| handlers.poll_with(&new, connection.as_mut(), cx)).await;
        assert!(ended.try_recv().is_err());
        handlers.finish().await;
        assert_eq!(ended.try_recv(), Ok(()));
    }
}
