//! Lets the incomplete large requests of a connection take turns for memory.
//!
//! A client interleaves its requests, so pausing its socket cannot make some end before the others grow. While uploads
//! wait, a SETTINGS frame therefore narrows the windows of all streams, and only those with a [`Grant`] get new
//! window. What the client has sent before must still be read. The connection's window bounds that, and a connection
//! gets the grants for several uploads at once, so that most of it belongs to uploads that end.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures_util::task::AtomicWaker;
use tokio::task::JoinSet;
use trilith_rpc::holder::Holder;
use trilith_rpc::pool::{Pool, Reservation};
use trilith_rpc::scope::Scope;
use trilith_rpc::status::{self, Status};

use crate::overload::{self, Grant};

/// The window of a stream while uploads of its connection wait. It is also the size of the largest frame.
pub(super) const NARROW_WINDOW_BYTES: usize = 16 << 10;

#[derive(Debug, Default)]
enum State {
    /// Has not needed a grant yet.
    #[default]
    New,
    Waiting(Waker),
    Granted(Grant),
    Refused,
}

#[derive(Debug, Default)]
struct Entry {
    /// The further memory that the request takes until it is complete.
    rest_bytes: usize,
    state: State,
}

/// The uploads of one connection.
#[derive(Debug)]
pub(super) struct Uploads {
    connection_id: u64,
    /// What has arrived of them. This memory returns only if the socket is read.
    pub(super) incomplete: Holder,
    /// The requests that they have become.
    pub(super) complete: Holder,
    /// By stream id, so the oldest call comes first.
    entries: RefCell<BTreeMap<u32, Entry>>,
    waiters: Cell<usize>,
    /// Runs while there are waiters. It is a task, so that a handler which stops polling blocks no queue.
    granting: RefCell<Option<JoinSet<()>>>,
    pub(super) is_narrow: Cell<bool>,
    /// Charged input for which its streams get no new window. It must not use up the connection's window.
    pub(super) withheld_bytes: Cell<usize>,
    /// The connection's task, which announces the windows.
    pub(super) connection: AtomicWaker,
}

impl Uploads {
    pub(super) fn new(connection_id: u64, budget: &Arc<Pool>) -> Rc<Uploads> {
        Rc::new(Uploads {
            connection_id,
            incomplete: Holder::new(budget),
            complete: Holder::new(budget),
            entries: RefCell::default(),
            waiters: Cell::new(0),
            granting: RefCell::default(),
            is_narrow: Cell::new(false),
            withheld_bytes: Cell::new(0),
            connection: AtomicWaker::new(),
        })
    }

    /// Whether uploads wait and none has a grant.
    pub(super) fn are_blocked(&self) -> bool {
        let has_grant = |entry: &Entry| matches!(&entry.state, State::Granted(grant) if grant.is_valid());
        self.waiters.get() > 0 && !self.entries.borrow().values().any(has_grant)
    }

    pub(super) fn is_waiting(&self, stream: u32) -> bool {
        self.entries.borrow().get(&stream).is_some_and(|entry| matches!(entry.state, State::Waiting(_)))
    }

    /// Records what the upload of a stream still needs. Ready if it may take another frame.
    pub(super) fn poll_continue(
        self: &Rc<Self>,
        stream: u32,
        rest_bytes: usize,
        must_grow: bool,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), Status>> {
        let mut entries = self.entries.borrow_mut();
        let entry = entries.entry(stream).or_default();
        entry.rest_bytes = rest_bytes;
        match &mut entry.state {
            State::Refused => return Poll::Ready(Err(status::TOO_MANY_REQUESTS)),
            State::Waiting(waker) => waker.clone_from(cx.waker()),
            State::Granted(grant) if grant.is_valid() => grant.shrink_to(rest_bytes),
            _ if must_grow && (self.waiters.get() > 0 || overload::needs_grant(self.incomplete.budget())) => {
                entry.state = State::Waiting(cx.waker().clone());
                if self.waiters.replace(self.waiters.get() + 1) == 0 {
                    self.granting
                        .borrow_mut()
                        .insert(JoinSet::new())
                        .spawn_local(Rc::clone(self).grant_all());
                }
            }
            _ => {}
        }
        if matches!(entry.state, State::Waiting(_)) { Poll::Pending } else { Poll::Ready(Ok(())) }
    }

    /// Forgets an upload that has ended.
    pub(super) fn remove(&self, stream: u32) {
        if let Some(entry) = self.entries.borrow_mut().remove(&stream) {
            self.leave(entry.state);
        }
    }

    /// Ends the wait of an upload, if that was its `previous` state.
    fn leave(&self, previous: State) {
        let State::Waiting(waker) = previous else { return };
        waker.wake();
        self.connection.wake();
        self.waiters.update(|waiters| waiters - 1);
        if self.waiters.get() == 0 {
            self.is_narrow.set(false);
            self.granting.take();
        }
    }

    async fn grant_all(self: Rc<Self>) {
        while self.waiters.get() > 0 {
            let Ok(mut memory) = self.reserve_batch().await else {
                let mut entries = self.entries.borrow_mut();
                let waiters = entries.values_mut().filter(|entry| matches!(entry.state, State::Waiting(_)));
                return waiters
                    .for_each(|entry| self.leave(std::mem::replace(&mut entry.state, State::Refused)));
            };
            self.batch(memory.bytes(), |entry| {
                let grant = Grant::new(memory.split(entry.rest_bytes));
                self.leave(std::mem::replace(&mut entry.state, State::Granted(grant)));
            });
        }
    }

    /// Waits for the memory of the next batch. While the budget is short, a connection has one batch at a time.
    async fn reserve_batch(&self) -> Result<Reservation, Status> {
        let budget = self.incomplete.budget();
        let bytes = || self.batch(budget.turn_bytes_max(), |_| {});
        let is_due = || self.complete.has_room(bytes()) || (self.are_blocked() && !self.complete.is_over());
        let mut memory = pin!(overload::wait_holding(budget, || self.incomplete.held(), async {
            overload::until(is_due).await;
            budget.reserve_uploads(bytes).await
        }));

        poll_fn(|cx| {
            let polled = Scope::new(self.connection_id).enter(|| memory.as_mut().poll(cx));
            if polled.is_pending() && !self.is_narrow.replace(true) {
                self.connection.wake();
            }
            polled
        })
        .await
    }

    /// Visits the oldest uploads without a grant that fit into `bytes_max`, and at least one. Returns what they need.
    fn batch(&self, bytes_max: usize, mut visit: impl FnMut(&mut Entry)) -> usize {
        let (mut entries, mut bytes) = (self.entries.borrow_mut(), 0);
        for entry in
            entries.values_mut().filter(|entry| matches!(entry.state, State::New | State::Waiting(_)))
        {
            if bytes > 0 && bytes + entry.rest_bytes > bytes_max {
                break;
            }
            bytes += entry.rest_bytes;
            visit(entry);
        }
        bytes
    }
}
