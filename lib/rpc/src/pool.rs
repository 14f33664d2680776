//! Bounds the memory that clients can make a member hold.
//!
//! A holder reserves bytes before it allocates them, and waits while the pool is exhausted. The waiters of one
//! connection are served in order, and connections take turns by size. Each kind of memory has its own pool, so that
//! clients that stall one kind cannot block the others.
//!
//! A pool's used bytes are the sum of its reservations, so they return to zero with the last one.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use crate::scope;
use crate::turns::{Ticket, Turns};

/// Large requests enter the log a few at a time. Receiving more ahead would only lengthen their queue.
const REQUEST_BYTES_MAX: usize = 64 << 20;
/// The memory of a lease on the leader, with its place in the queue of expiries.
const LEASE_BYTES: usize = 256;

/// The pools of a process.
#[derive(Debug, Clone)]
pub struct Pools {
    /// Open connections.
    pub connections: Arc<Pool>,
    /// Open gRPC calls, with their small requests and responses.
    pub calls: Arc<Pool>,
    /// Large requests, from their admission until their response.
    pub requests: Arc<Pool>,
    /// Large responses, until they are sent.
    pub responses: Arc<Pool>,
    /// The queues of watch streams, and rounds of catching up.
    pub watches: Arc<Pool>,
    /// The buffers of the JSON gateway and of the gRPC proxy.
    pub gateway: Arc<Pool>,
}

impl Pools {
    /// Creates the pools of a process that may use `memory` bytes.
    pub fn new(memory: usize) -> Pools {
        let [connections, calls, requests, responses, watches, gateway] = [0; 6].map(Pool::new);
        let pools = Pools { connections, calls, requests, responses, watches, gateway };
        pools.fit(memory, memory);
        pools
    }

    /// Resizes the pools for a process with this `limit`. The elastic ones, which are all but that of connections, are
    /// sized for `usable` bytes.
    pub fn fit(&self, limit: usize, usable: usize) {
        self.connections.set_limit(limit / 2);
        for (pool, bytes) in self.elastic().into_iter().zip(Pools::elastic_limits(usable)) {
            pool.set_limit(bytes);
        }
    }

    fn elastic(&self) -> [&Pool; 5] {
        [&self.calls, &self.requests, &self.responses, &self.watches, &self.gateway]
    }

    fn elastic_limits(usable: usize) -> [usize; 5] {
        let share = usable / 32;
        [4 * share, (2 * share).min(REQUEST_BYTES_MAX), 3 * share, 3 * share, 2 * share]
    }

    /// The total size of the elastic pools for `usable` bytes.
    pub fn elastic_limit(usable: usize) -> usize {
        Pools::elastic_limits(usable).into_iter().sum()
    }

    /// The reserved bytes of all elastic pools.
    pub fn elastic_used(&self) -> usize {
        self.elastic().into_iter().map(Pool::used).sum()
    }

    /// The number of leases from which grants are refused. They may take as much memory as connections.
    pub fn leases_max(&self) -> usize {
        self.connections.limit() / LEASE_BYTES
    }
}

/// A number of bytes that holders share.
#[derive(Debug)]
pub struct Pool {
    state: Mutex<State>,
    is_short: AtomicBool,
}

#[derive(Debug)]
struct State {
    limit: usize,
    used: usize,
    /// The part of `used` whose holders wait for a client that has stopped.
    stalled: usize,
    /// Only the first waiter may take memory.
    waiting: Turns<Waker>,
}

impl State {
    /// An empty pool grants any size, since waiting could not help.
    fn has_room(&self, bytes: usize) -> bool {
        self.used == 0 || self.used.saturating_add(bytes) <= self.limit
    }

    fn wake_first(&mut self) {
        if let Some(waker) = self.waiting.first().and_then(|first| self.waiting.get_mut(first)) {
            waker.wake_by_ref();
        }
    }
}

impl Pool {
    /// Creates a pool of `limit` bytes.
    pub fn new(limit: usize) -> Arc<Pool> {
        let state = Mutex::new(State { limit, used: 0, stalled: 0, waiting: Turns::new() });
        Arc::new(Pool { state, is_short: AtomicBool::new(false) })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set_used(&self, state: &mut State, used: usize) {
        state.used = used;
        self.is_short.store(used > state.limit / 4 * 3, Ordering::Relaxed);
    }

    fn grant(self: &Arc<Pool>, state: &mut State, bytes: usize) -> Reservation {
        self.set_used(state, state.used + bytes);
        Reservation { pool: self.clone(), bytes }
    }

    /// The size of the pool in bytes. Reservations can exceed it: see [`Pool::charge`].
    pub fn limit(&self) -> usize {
        self.lock().limit
    }

    /// Resizes the pool. Existing reservations stay.
    pub fn set_limit(&self, limit: usize) {
        let state = &mut *self.lock();
        state.limit = limit;
        self.set_used(state, state.used);
        state.wake_first();
    }

    /// The sum of all reservations, in bytes.
    pub fn used(&self) -> usize {
        self.lock().used
    }

    /// Whether more than three quarters of the pool are reserved. Takes no lock.
    pub fn is_short(&self) -> bool {
        self.is_short.load(Ordering::Relaxed)
    }

    /// Reserves bytes if they are free and no holder waits.
    pub fn try_reserve(self: &Arc<Pool>, bytes: usize) -> Option<Reservation> {
        let mut state = self.lock();
        (state.waiting.is_empty() && state.has_room(bytes)).then(|| self.grant(&mut state, bytes))
    }

    /// Waits until the bytes are free, and reserves them. The caller must keep polling the future or drop it, since
    /// later waiters queue behind it.
    pub fn reserve(self: &Arc<Pool>, bytes: usize) -> Reserve {
        Reserve { pool: self.clone(), bytes, ticket: None }
    }

    /// Accounts for memory that is already allocated. This may overdraw the pool.
    pub fn charge(self: &Arc<Pool>, bytes: usize) -> Reservation {
        self.grant(&mut self.lock(), bytes)
    }

    /// Declares that reserved bytes wait for a client that has stopped sending or reading.
    pub fn stall(&self, bytes: usize) -> Stall<'_> {
        self.lock().stalled += bytes;
        Stall { pool: self, bytes }
    }

    /// Whether memory is missing while stalled holders have more than half of the pool. They must then release it.
    pub fn is_clogged(&self) -> bool {
        let state = self.lock();
        state.stalled > state.limit / 2 && (!state.waiting.is_empty() || state.used > state.limit)
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        // Each reservation keeps its pool alive, so none is left.
        let state = self.lock();
        assert_eq!((state.used, state.stalled), (0, 0), "a pool returns to zero with its last holder");
    }
}

/// The declaration of [`Pool::stall`]. Dropping it ends the stall.
#[derive(Debug)]
pub struct Stall<'a> {
    pool: &'a Pool,
    bytes: usize,
}

impl Drop for Stall<'_> {
    fn drop(&mut self) {
        self.pool.lock().stalled -= self.bytes;
    }
}

/// Reserved bytes. Dropping it returns them.
#[derive(Debug)]
pub struct Reservation {
    pool: Arc<Pool>,
    bytes: usize,
}

impl Reservation {
    /// The bytes that dropping the reservation returns to the pool.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Corrects the size once it is known. Never waits, so growing may overdraw the pool.
    pub fn resize(&mut self, bytes: usize) {
        if bytes == self.bytes {
            return;
        }

        let state = &mut *self.pool.lock();
        assert!(state.used >= self.bytes, "a pool counts each of its reservations");
        self.pool.set_used(state, state.used - self.bytes + bytes);
        if bytes < self.bytes {
            state.wake_first();
        }
        self.bytes = bytes;
    }

    /// Moves up to `bytes` to a new reservation.
    pub fn split(&mut self, bytes: usize) -> Reservation {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Reservation { pool: self.pool.clone(), bytes }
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
    ticket: Option<Ticket>,
}

impl Future for Reserve {
    type Output = Reservation;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Reservation> {
        let Reserve { pool, bytes, ticket } = &mut *self;
        let mut state = pool.lock();
        if state.waiting.is_empty() && state.has_room(*bytes) {
            assert!(ticket.is_none(), "a waiter stays in the queue until it is served");
            return Poll::Ready(pool.grant(&mut state, *bytes));
        }

        let own = *ticket
            .get_or_insert_with(|| state.waiting.push(scope::note_queued(), *bytes, cx.waker().clone()));
        if state.waiting.first() == Some(own) && state.has_room(*bytes) {
            *ticket = None;
            state.waiting.pop();
            // The next waiter may fit too.
            state.wake_first();
            return Poll::Ready(pool.grant(&mut state, *bytes));
        }

        if let Some(waker) = state.waiting.get_mut(own) {
            waker.clone_from(cx.waker());
        }
        Poll::Pending
    }
}

impl Drop for Reserve {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket {
            let mut state = self.pool.lock();
            state.waiting.cancel(ticket);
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
    fn a_connection_does_not_wait_for_the_backlog_of_another() {
        let pool = Pool::new(10);
        let mut held = pool.try_reserve(10);
        let mut waiters: Vec<_> = [1, 1, 1, 1, 2].map(|connection| (connection, pool.reserve(10))).into();
        for (connection, reserve) in &mut waiters {
            assert!(scope::Scope::new(*connection).enter(|| poll(reserve)).is_none());
        }

        let mut served = Vec::new();
        while held.take().is_some() && !waiters.is_empty() {
            let next = waiters.iter_mut().position(|(_, reserve)| {
                held = poll(reserve);
                held.is_some()
            });
            served.push(waiters.remove(next.unwrap()).0);
        }
        assert_eq!(served, [1, 2, 1, 1, 1]);
    }

    #[test]
    fn only_a_majority_of_stalled_bytes_in_the_way_of_a_waiter_clogs_the_pool() {
        let pool = Pool::new(10);
        let (_held, _half) = (pool.try_reserve(10), pool.stall(5));
        let (more, mut waiter) = (pool.stall(1), pool.reserve(1));
        assert!(!pool.is_clogged());
        assert!(poll(&mut waiter).is_none() && pool.is_clogged());
        drop(more);
        assert!(!pool.is_clogged());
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
