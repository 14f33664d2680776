//! Bounds the memory that clients can make a member hold.
//!
//! A holder reserves bytes before it allocates them, and waits while the pool is exhausted. Waiters are served in
//! order. Each kind of memory has its own pool, so that clients that stall one kind cannot block the others.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

/// The pools of a process.
#[derive(Debug, Clone)]
pub struct Pools {
    /// Requests, from their first byte until they are applied.
    pub requests: Arc<Pool>,
    /// Responses, until the client has received them.
    pub responses: Arc<Pool>,
    /// The queues of watch streams, and rounds of catching up.
    pub watches: Arc<Pool>,
    /// The buffers of the JSON gateway and of the gRPC proxy.
    pub gateway: Arc<Pool>,
}

impl Pools {
    /// Creates the pools of a process that may use `memory` bytes.
    pub fn new(memory: usize) -> Pools {
        let empty = || Pool::new(0);
        let pools = Pools { requests: empty(), responses: empty(), watches: empty(), gateway: empty() };
        pools.fit(memory);
        pools
    }

    /// Resizes the pools for a process that may use `memory` bytes. Together they take about a third of it.
    pub fn fit(&self, memory: usize) {
        let share = memory / 32;
        self.requests.set_limit(3 * share);
        self.responses.set_limit(3 * share);
        self.watches.set_limit(3 * share);
        self.gateway.set_limit(2 * share);
    }
}

/// A number of bytes that holders share.
#[derive(Debug)]
pub struct Pool(Mutex<State>);

#[derive(Debug)]
struct State {
    limit: usize,
    used: usize,
    /// The waiters by ticket. Only the first may take memory.
    waiting: BTreeMap<u64, Waker>,
    next_ticket: u64,
}

impl State {
    /// An empty pool grants any size, since waiting could not help.
    fn has_room(&self, bytes: usize) -> bool {
        self.used == 0 || self.used.saturating_add(bytes) <= self.limit
    }

    fn wake_first(&self) {
        if let Some((_, waker)) = self.waiting.first_key_value() {
            waker.wake_by_ref();
        }
    }
}

impl Pool {
    /// Creates a pool of `limit` bytes.
    pub fn new(limit: usize) -> Arc<Pool> {
        Arc::new(Pool(Mutex::new(State { limit, used: 0, waiting: BTreeMap::new(), next_ticket: 0 })))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The size of the pool in bytes.
    pub fn limit(&self) -> usize {
        self.lock().limit
    }

    /// Resizes the pool. Existing reservations stay.
    pub fn set_limit(&self, limit: usize) {
        let mut state = self.lock();
        state.limit = limit;
        state.wake_first();
    }

    /// The reserved bytes.
    pub fn used(&self) -> usize {
        self.lock().used
    }

    /// Reserves bytes if they are free and no holder waits.
    pub fn try_reserve(self: &Arc<Pool>, bytes: usize) -> Option<Reservation> {
        let mut state = self.lock();
        if !state.waiting.is_empty() || !state.has_room(bytes) {
            return None;
        }
        state.used += bytes;
        Some(Reservation { pool: self.clone(), bytes })
    }

    /// Waits until the bytes are free, and reserves them. The caller must keep polling the future or drop it, since
    /// later waiters queue behind it.
    pub fn reserve(self: &Arc<Pool>, bytes: usize) -> Reserve {
        Reserve { pool: self.clone(), bytes, ticket: None }
    }
}

/// Reserved bytes. Dropping it returns them.
#[derive(Debug)]
pub struct Reservation {
    pool: Arc<Pool>,
    bytes: usize,
}

impl Reservation {
    /// The reserved bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Corrects the size once it is known. Never waits, so growing may overdraw the pool.
    pub fn resize(&mut self, bytes: usize) {
        let mut state = self.pool.lock();
        state.used = state.used - self.bytes + bytes;
        if bytes < self.bytes {
            state.wake_first();
        }
        self.bytes = bytes;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// The future of [`Pool::reserve`].
#[derive(Debug)]
pub struct Reserve {
    pool: Arc<Pool>,
    bytes: usize,
    ticket: Option<u64>,
}

impl Future for Reserve {
    type Output = Reservation;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Reservation> {
        let Reserve { pool, bytes, ticket } = &mut *self;
        let mut state = pool.lock();
        let is_next = state.waiting.first_key_value().is_none_or(|(first, _)| Some(*first) == *ticket);
        if is_next && state.has_room(*bytes) {
            state.used += *bytes;
            if ticket.take().is_some() {
                state.waiting.pop_first();
                state.wake_first();
            }
            return Poll::Ready(Reservation { pool: pool.clone(), bytes: *bytes });
        }

        let ticket = *ticket.get_or_insert(state.next_ticket);
        state.next_ticket += 1;
        state.waiting.insert(ticket, cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for Reserve {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket {
            let mut state = self.pool.lock();
            state.waiting.remove(&ticket);
            state.wake_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn poll(reserve: &mut Reserve) -> Option<Reservation> {
        match Pin::new(reserve).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(reservation) => Some(reservation),
            Poll::Pending => None,
        }
    }

    #[test]
    fn waiters_are_served_in_order() {
        let pool = Pool::new(10);
        let held = pool.try_reserve(8).unwrap();
        let (mut large, mut small) = (pool.reserve(5), pool.reserve(1));
        assert!(poll(&mut large).is_none());
        assert!(poll(&mut small).is_none(), "fits, but came later");
        assert!(pool.try_reserve(1).is_none());

        drop(held);
        assert!(poll(&mut small).is_none());
        let _granted = (poll(&mut large).unwrap(), poll(&mut small).unwrap());
        assert_eq!(pool.used(), 6);
    }

    #[test]
    fn a_waiter_that_gives_up_blocks_no_other() {
        let pool = Pool::new(10);
        let _held = pool.try_reserve(8).unwrap();
        let (mut large, mut small) = (pool.reserve(5), pool.reserve(1));
        assert!(poll(&mut large).is_none() && poll(&mut small).is_none());
        drop(large);
        assert_eq!(poll(&mut small).unwrap().bytes(), 1);
    }

    #[test]
    fn an_empty_pool_grants_more_than_its_limit() {
        let pool = Pool::new(10);
        let held = pool.try_reserve(50).unwrap();
        assert!(pool.try_reserve(1).is_none());
        pool.set_limit(51);
        assert!(pool.try_reserve(1).is_some());
        drop(held);
        assert_eq!(pool.used(), 0);
    }
}
