//! The memory that one connection's calls hold, and the decision to admit a call, pause the connection or refuse.
//!
//! A call exists before the server can decide on it, so it is charged and never waits. A connection that holds more
//! than its share of a short pool is not read until its calls have ended. That cannot help if those calls need more
//! input from the client. New calls are then refused.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;
use trilith_rpc::pool::{Pool, Pools, Reservation};

use super::timeouts::MemoryQueue;

/// The memory of a call beside its messages: its task, its stream in h2, and its proposal or read request.
const CALL_BYTES: usize = 4 << 10;
/// Calls may hold this much without the pool, so that a quiet connection is always served.
const FREE_BYTES: usize = 16 << 10;
/// The pool is charged in steps of this size, which keeps its lock off the path of most calls.
const STEP_BYTES: usize = 16 << 10;
/// The last quarter of the pool is for connections that hold less than the pool divided by this.
const MODEST_DIVISOR: usize = 64;
/// Urgent calls that a connection may have beyond its share.
const URGENT_CALLS_MAX: usize = 32;

/// The memory that h2 needs for a queued response, beside the message.
const RESPONSE_OVERHEAD_BYTES: usize = 1 << 10;
/// Tracking a response until it is sent has a cost. So only one small response per this many bytes is tracked, and
/// it is charged for the untracked ones before it.
const SAMPLE_BYTES: usize = 32 << 10;
/// Reads pause while a connection's unsent responses exceed the pool of calls divided by this.
const UNSENT_DIVISOR: usize = 16;
/// Bounds the large responses that a connection has in progress.
const OWN_RESPONSE_BYTES_MAX: usize = 64 << 20;
/// The bound under overload. A response that has begun cannot be refused, so it outlasts the overload.
const OVERLOAD_RESPONSE_BYTES_MAX: usize = 4 << 20;

/// Whether the server takes new calls from a connection that is over its share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Intake {
    Open,
    /// The socket is not read.
    Paused,
    /// A pause has not helped.
    Refusing,
}

#[derive(Debug)]
pub(super) struct Account {
    /// Names the connection in queues.
    pub(super) id: u64,
    pub(super) pools: &'static Pools,
    pub(super) intake: Cell<Intake>,
    pub(super) memory_queue: MemoryQueue,
    bytes: Cell<usize>,
    /// Covers the part of `bytes` that is not free.
    reserved: RefCell<Reservation>,
    urgent_calls: Cell<usize>,
    /// Large messages in progress. They end only if the socket is read.
    transfers: Cell<usize>,
    /// The connection's shares of two pools. A stalled connection therefore leaves half of each to the others.
    own_requests: OnceCell<Arc<Pool>>,
    own_responses: OnceCell<Arc<Pool>>,
    unsent_bytes: Cell<usize>,
    unsampled_bytes: Cell<usize>,
    sent: Notify,
}

impl Account {
    pub(super) fn new(pools: &'static Pools) -> Rc<Account> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        Rc::new(Account {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            pools,
            intake: Cell::new(Intake::Open),
            memory_queue: MemoryQueue::default(),
            bytes: Cell::new(0),
            reserved: RefCell::new(pools.calls.charge(0)),
            urgent_calls: Cell::new(0),
            transfers: Cell::new(0),
            own_requests: OnceCell::new(),
            own_responses: OnceCell::new(),
            unsent_bytes: Cell::new(0),
            unsampled_bytes: Cell::new(0),
            sent: Notify::new(),
        })
    }

    /// The memory that the connection's calls hold.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.get()
    }

    fn set_bytes(&self, bytes: usize) {
        self.bytes.set(bytes);

        let (needed, mut reserved) = (bytes.saturating_sub(FREE_BYTES), self.reserved.borrow_mut());
        // The reservation grows at once, but shrinks only after two steps, or when the connection is nearly idle.
        if needed > reserved.bytes() || needed + 2 * STEP_BYTES < reserved.bytes() || bytes < FREE_BYTES / 2 {
            reserved.resize(needed.next_multiple_of(STEP_BYTES));
        }
    }

    /// Whether the connection holds more than its share.
    pub(super) fn is_over(&self) -> bool {
        let pool = &self.pools.calls;
        self.bytes() > FREE_BYTES && pool.is_short() && {
            let limit = pool.limit();
            self.bytes() > limit / MODEST_DIVISOR || pool.used() > limit
        }
    }

    /// Whether the calls are likely to end while the socket is not read.
    pub(super) fn can_pause(&self) -> bool {
        self.transfers.get() == 0
    }

    /// Charges a new call. None if it must be refused.
    pub(super) fn admit(self: &Rc<Account>, header_bytes: usize, is_urgent: bool) -> Option<Charge> {
        let mut charge = self.charge(CALL_BYTES + header_bytes);
        if !self.is_over() {
            self.intake.set(Intake::Open);
        } else if is_urgent && self.urgent_calls.get() < URGENT_CALLS_MAX {
            self.urgent_calls.update(|calls| calls + 1);
            charge.is_exempt = true;
        } else if self.intake.get() != Intake::Refusing && self.can_pause() {
            self.intake.set(Intake::Paused);
        } else {
            return None;
        }
        Some(charge)
    }

    pub(super) fn charge(self: &Rc<Account>, bytes: usize) -> Charge {
        self.set_bytes(self.bytes() + bytes);
        Charge { account: Rc::clone(self), bytes, is_exempt: false }
    }

    pub(super) fn begin_transfer(self: &Rc<Account>) -> Transfer {
        self.transfers.update(|transfers| transfers + 1);
        Transfer(Rc::clone(self))
    }

    /// The connection's share of the pool of requests.
    pub(super) fn own_requests(&self) -> &Arc<Pool> {
        resized(&self.own_requests, self.pools.requests.limit() / 2)
    }

    /// The connection's share of the pool of responses.
    pub(super) fn own_responses(&self) -> &Arc<Pool> {
        let most = if self.memory_queue.is_overloaded() {
            OVERLOAD_RESPONSE_BYTES_MAX
        } else {
            OWN_RESPONSE_BYTES_MAX
        };
        resized(&self.own_responses, (self.pools.responses.limit() / 2).min(most))
    }

    /// Counts a small response. If it is to be tracked until it is sent, returns the bytes to charge for it.
    pub(super) fn sample(&self, response_bytes: usize) -> Option<usize> {
        self.unsampled_bytes.update(|bytes| bytes + response_bytes + RESPONSE_OVERHEAD_BYTES);
        (self.unsampled_bytes.get() >= SAMPLE_BYTES).then(|| self.unsampled_bytes.take())
    }

    /// Counts a response that was built without a reservation, until the result is dropped.
    pub(super) fn begin_unsent(self: &Rc<Account>, bytes: usize) -> Unsent {
        self.unsent_bytes.update(|unsent| unsent + bytes);
        Unsent { account: Rc::clone(self), bytes }
    }

    /// Whether the client has too many responses left to read.
    pub(super) fn is_backed_up(&self) -> bool {
        let (unsent, pool) = (self.unsent_bytes.get(), &self.pools.calls);
        unsent > 0 && (pool.is_short() || unsent > pool.limit() / UNSENT_DIVISOR)
    }

    /// Waits until the connection is no longer backed up.
    pub(super) async fn drained(&self) {
        while self.is_backed_up() {
            self.sent.notified().await;
        }
        // Waiters wake one by one, so that each sees the response of the one before.
        self.sent.notify_one();
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        // Each charge, transfer and unsent response keeps the account alive, so all of them have ended.
        assert_eq!(self.bytes.get(), 0, "a closed connection holds no memory");
        assert_eq!(self.urgent_calls.get(), 0, "a closed connection has no urgent calls");
        assert_eq!(self.transfers.get(), 0, "a closed connection has no transfers");
        assert_eq!(self.unsent_bytes.get(), 0, "a closed connection has no unsent responses");
    }
}

/// Creates the pool on first use, and sets its limit.
fn resized(pool: &OnceCell<Arc<Pool>>, limit: usize) -> &Arc<Pool> {
    let pool = pool.get_or_init(|| Pool::new(limit));
    pool.set_limit(limit);
    pool
}

/// Memory on a connection's account. Dropping it returns the memory.
#[derive(Debug)]
pub(super) struct Charge {
    account: Rc<Account>,
    bytes: usize,
    /// The charge is that of an urgent call beyond the connection's share.
    is_exempt: bool,
}

impl Charge {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn resize(&mut self, bytes: usize) {
        self.account.set_bytes(self.account.bytes() - self.bytes + bytes);
        self.bytes = bytes;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
        self.account.urgent_calls.update(|calls| calls - usize::from(self.is_exempt));
    }
}

/// A large message in progress.
#[derive(Debug)]
pub(super) struct Transfer(Rc<Account>);

impl Drop for Transfer {
    fn drop(&mut self) {
        self.0.transfers.update(|transfers| transfers - 1);
    }
}

/// A response that the client has yet to read.
#[derive(Debug)]
pub(super) struct Unsent {
    account: Rc<Account>,
    bytes: usize,
}

impl Drop for Unsent {
    fn drop(&mut self) {
        self.account.unsent_bytes.update(|unsent| unsent - self.bytes);
        self.account.sent.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn few_responses_begin_while_calls_wait_in_vain() {
        let account = Account::new(Box::leak(Box::new(Pools::new(4 << 30))));
        let wait = || Box::pin(account.memory_queue.wait(pending::<()>()));
        let mut queued = wait();
        timeout(Duration::ZERO, &mut queued).await.unwrap_err();
        assert_eq!(account.own_responses().limit(), 64 << 20);

        timeout(Duration::from_millis(1100), wait()).await.unwrap_err();
        assert_eq!(account.own_responses().limit(), 4 << 20);
        drop(queued);
        assert_eq!(account.own_responses().limit(), 64 << 20);
    }
}
