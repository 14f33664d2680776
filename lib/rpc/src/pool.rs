//! Counts the memory that clients make a process hold.
//!
//! All requests, responses and events count against one pool, the budget. Charging it never waits, and nothing is
//! delayed until it is short. [`crate::holder`] decides who pays then. Work that can wait reserves its bytes first:
//! the waiters of one connection are served in order, and connections take turns by size.
//!
//! A pool's used bytes are the sum of its reservations, so they return to zero with the last one.

use std::pin::Pin;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll, Waker};

use trilith_disk::turns::{Ticket, Turns};

use crate::gate::Gate;
use crate::ledger::{LEASE_BYTES, Ledger};
use crate::scope;
use crate::slow_readers::SlowReaders;

/// The part of a process's limit that is lasting memory. With its overdraft, this leaves room for the program, and for
/// the smallest budget and cache.
const LASTING_SIXTEENTHS: usize = 11;
/// A minimum step takes up to 32 KiB with its buffers, so all turns together take a quarter of a pool's size.
const BYTES_PER_STREAM_TURN: usize = 128 << 10;
/// The beginning of a request takes up to 80 KiB with the buffers of TLS and HTTP/2, before it can be made to wait.
const BYTES_PER_INPUT_TURN: usize = 160 << 10;
/// A small call takes 4 KiB, so these fill four fifths of a pool. One connection is paused before it has that many.
const BYTES_PER_FURTHER_CALL: usize = 5 << 10;

/// The memory of a process for its clients.
#[derive(Debug, Clone)]
pub struct Pools {
    /// Lasting memory: connections, streams, watchers, leases and tokens. They stay for any time, so the budget and
    /// the store's cache shrink to make room.
    pub connections: Arc<Pool>,
    /// The same as [`Pools::budget`].
    pub calls: Arc<Pool>,
    /// The same as [`Pools::budget`].
    pub requests: Arc<Pool>,
    /// The same as [`Pools::budget`].
    pub responses: Arc<Pool>,
    /// The same as [`Pools::budget`].
    pub watches: Arc<Pool>,
    /// The same as [`Pools::budget`].
    pub gateway: Arc<Pool>,
}

impl Pools {
    /// Creates the pools of a process that may use `memory` bytes.
    pub fn new(memory: usize) -> Pools {
        let budget = Pool::new(0);
        let [calls, requests, responses, watches, gateway] = [&budget; 5].map(Arc::clone);
        let pools = Pools { connections: Pool::new(0), calls, requests, responses, watches, gateway };
        pools.fit(memory, memory);
        pools
    }

    /// The memory for all calls, requests, responses and events.
    pub fn budget(&self) -> &Arc<Pool> {
        &self.calls
    }

    /// Resizes the pools for a process with this `limit`. The budget is sized for `usable` bytes.
    pub fn fit(&self, limit: usize, usable: usize) {
        self.connections.set_limit(limit / 16 * LASTING_SIXTEENTHS);
        self.budget().set_limit(Pools::budget_limit(usable));
    }

    /// The limit of the process for which the pools are sized.
    pub fn memory_limit(&self) -> usize {
        self.connections.limit() / LASTING_SIXTEENTHS * 16
    }

    /// The size of the budget for `usable` bytes.
    pub fn budget_limit(usable: usize) -> usize {
        usable / 16 * 5
    }

    /// The memory to leave to the budget for `usable` bytes, including its overdraft and the allocator's waste.
    pub fn elastic_limit(usable: usize) -> usize {
        usable / 16 * 7
    }

    /// The used bytes of the budget.
    pub fn elastic_used(&self) -> usize {
        self.budget().used()
    }

    /// The number of leases that fit while no client is connected. They always leave room for some connections,
    /// also if the process holds more than it has charged.
    pub fn leases_max(&self) -> usize {
        leases_bytes_max(&self.connections).div_ceil(LEASE_BYTES)
    }

    /// Sets `memory`, a charge to [`Pools::connections`], to that of `count` leases. Returns whether another fits.
    pub fn charge_leases(&self, memory: &mut Reservation, count: usize) -> bool {
        // A larger member may have granted more. That must not lock out the client that could revoke them.
        memory.resize(count.min(self.leases_max()) * LEASE_BYTES);
        self.connections.ledger.lease_bytes.store(memory.bytes(), SeqCst);
        self.connections.used() < self.leases_max() * LEASE_BYTES
    }

    /// The lasting memory that leases leave to connections.
    pub fn bytes_beside_leases(&self) -> usize {
        self.connections.limit().saturating_sub(self.connections.ledger.lease_bytes.load(SeqCst))
    }
}

/// The part of the lasting pool that leases may take.
pub(crate) fn leases_bytes_max(pool: &Pool) -> usize {
    pool.limit() / 4 * 3
}

/// A number of bytes that holders share. It takes a lock only for waiters and stalls.
#[derive(Debug)]
pub struct Pool {
    limit: AtomicUsize,
    used: AtomicUsize,
    /// See [`Pool::allow_growth`].
    safe_bytes: AtomicUsize,
    /// A waiter sets this before it reads `used`, and a release reads it after it has lowered `used`.
    may_have_waiters: AtomicBool,
    readers_block_writes: AtomicBool,
    write_blockages: AtomicUsize,
    reader_evictions: AtomicUsize,
    slow_readers: SlowReaders,
    state: Mutex<State>,
    uploads: Gate,
    /// Pools whose sizes follow this one's. Most count turns instead of bytes.
    stream_turns: OnceLock<Arc<Pool>>,
    input_turns: OnceLock<Arc<Pool>>,
    refusal_turns: OnceLock<Arc<Pool>>,
    further_calls: OnceLock<Arc<Pool>>,
    further_renewals: OnceLock<Arc<Pool>>,
    small_responses: OnceLock<Arc<Pool>>,
    unsent_responses: OnceLock<Arc<Pool>>,
    overdraft: OnceLock<Arc<Pool>>,
    claims: OnceLock<Arc<Pool>>,
    pub(crate) ledger: Ledger,
    /// See [`crate::lasting::become_reviewer`].
    pub(crate) reviewer: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct State {
    /// The used bytes that wait for a client that has stopped, and the number of such transfers.
    stalled: usize,
    stalls: usize,
    /// Only the first waiter may take memory.
    waiting: Turns<Waker>,
}

impl Pool {
    /// Creates a pool of `limit` bytes.
    pub fn new(limit: usize) -> Arc<Pool> {
        let state = Mutex::new(State { stalled: 0, stalls: 0, waiting: Turns::new() });
        Arc::new(Pool {
            limit: limit.into(),
            used: AtomicUsize::new(0),
            safe_bytes: AtomicUsize::new(usize::MAX),
            may_have_waiters: AtomicBool::new(false),
            readers_block_writes: AtomicBool::new(false),
            write_blockages: AtomicUsize::new(0),
            reader_evictions: AtomicUsize::new(0),
            slow_readers: SlowReaders::default(),
            state,
            uploads: Gate::default(),
            stream_turns: OnceLock::new(),
            input_turns: OnceLock::new(),
            refusal_turns: OnceLock::new(),
            further_calls: OnceLock::new(),
            further_renewals: OnceLock::new(),
            small_responses: OnceLock::new(),
            unsent_responses: OnceLock::new(),
            overdraft: OnceLock::new(),
            claims: OnceLock::new(),
            ledger: Ledger::default(),
            reviewer: tokio::sync::Mutex::new(()),
        })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// An empty pool grants any size, since waiting could not help.
    fn has_room(&self, bytes: usize) -> bool {
        self.used() == 0 || self.used().saturating_add(bytes) <= self.limit()
    }

    fn wake_first(&self, state: &mut State) {
        match state.waiting.first().and_then(|first| state.waiting.get_mut(first)) {
            Some(waker) => waker.wake_by_ref(),
            None => self.may_have_waiters.store(false, SeqCst),
        }
    }

    /// The size of the pool in bytes. Reservations can exceed it: see [`Pool::charge`].
    pub fn limit(&self) -> usize {
        self.limit.load(SeqCst)
    }

    /// Resizes the pool. Existing reservations stay.
    pub fn set_limit(&self, limit: usize) {
        self.limit.store(limit, SeqCst);
        self.wake_first(&mut self.lock());
    }

    /// The sum of all reservations, in bytes.
    pub fn used(&self) -> usize {
        self.used.load(SeqCst)
    }

    /// Whether more than three quarters of the pool are used.
    pub fn is_short(&self) -> bool {
        self.is_short_with(0)
    }

    pub(crate) fn is_short_with(&self, bytes: usize) -> bool {
        self.used().saturating_add(bytes) > self.limit() / 4 * 3
    }

    /// Records a measurement of the process, which has found that the pool can safely grow by `bytes`.
    pub fn allow_growth(&self, bytes: usize) {
        self.safe_bytes.store(self.used().saturating_add(bytes), SeqCst);
    }

    /// Whether the pool has grown by more than the last measurement has allowed. A burst on many cores can exhaust
    /// any memory before the next one.
    pub fn has_outrun_measurement(&self) -> bool {
        self.used() > self.safe_bytes.load(SeqCst)
    }

    /// The free bytes, including an overdraft of an eighth. Waiters never get that, so it is left to small holders.
    pub fn headroom(&self) -> usize {
        self.limit().saturating_add(self.limit() / 8).saturating_sub(self.used())
    }

    /// Reserves bytes if they are free and no holder waits.
    pub fn try_reserve(self: &Arc<Pool>, bytes: usize) -> Option<Reservation> {
        let state = self.lock();
        (state.waiting.is_empty() && self.has_room(bytes)).then(|| self.charge(bytes))
    }

    /// Waits until the bytes are free, and reserves them. The caller must keep polling the future or drop it, since
    /// later waiters queue behind it.
    pub fn reserve(self: &Arc<Pool>, bytes: usize) -> Reserve {
        Reserve { pool: self.clone(), bytes, ticket: None }
    }

    /// Like [`Pool::reserve`], for the rest of uploads, whose size is asked for when it is their turn. None if it is
    /// far beyond the free memory.
    pub async fn reserve_uploads(self: &Arc<Pool>, bytes: impl FnOnce() -> usize) -> Option<Reservation> {
        let _permit = self.uploads.enter().await;
        let bytes = bytes();
        let mut memory = self.reserve(bytes.min(self.turn_bytes_max())).await;
        (bytes / 2 <= self.headroom().saturating_add(memory.bytes())).then(|| {
            memory.resize(bytes);
            memory
        })
    }

    /// Waits for one of the turns that streams take with their minimum steps. See [`crate::allowance`].
    pub fn reserve_stream_turn(&self) -> Reserve {
        self.reserve_stream_turns(1)
    }

    /// Like [`Pool::reserve_stream_turn`], for a step that is as large as `steps` minimum ones.
    pub fn reserve_stream_turns(&self, steps: usize) -> Reserve {
        self.turns(&self.stream_turns, BYTES_PER_STREAM_TURN).reserve(steps)
    }

    /// The turns that connections take with their requests while there are thousands.
    pub fn input_turns(&self) -> &Arc<Pool> {
        self.turns(&self.input_turns, BYTES_PER_INPUT_TURN)
    }

    /// Like [`Pool::input_turns`], for requests that are read only to be refused.
    pub fn refusal_turns(&self) -> &Arc<Pool> {
        self.turns(&self.refusal_turns, 2 * BYTES_PER_INPUT_TURN)
    }

    /// Counts the calls that connections have beside their first, while there are thousands of connections.
    pub fn further_calls(&self) -> &Arc<Pool> {
        self.turns(&self.further_calls, BYTES_PER_FURTHER_CALL)
    }

    /// Counts the lease renewals that streams have beside their first. It is a quarter of this pool.
    pub fn further_renewals(&self) -> &Arc<Pool> {
        self.turns(&self.further_renewals, 4)
    }

    /// Counts the bytes of unsent responses that were built without waiting for memory. It is as large as this pool.
    pub fn small_responses(&self) -> &Arc<Pool> {
        self.turns(&self.small_responses, 1)
    }

    /// Counts the part of this pool that responses of any size hold until they are written.
    pub fn unsent_responses(&self) -> &Arc<Pool> {
        self.turns(&self.unsent_responses, 1)
    }

    /// The bytes that waiters may take beyond this pool, if the waiters themselves may have filled it.
    pub fn overdraft(&self) -> &Arc<Pool> {
        self.turns(&self.overdraft, 8)
    }

    /// Counts the writes with which locks and elections begin, and the reads of their very large values. They may take
    /// an eighth of this pool.
    pub fn claims(&self) -> &Arc<Pool> {
        self.turns(&self.claims, 8)
    }

    /// Fits a pool of turns to the current size of this one.
    fn turns<'p>(&self, turns: &'p OnceLock<Arc<Pool>>, bytes_per_turn: usize) -> &'p Arc<Pool> {
        let turns = turns.get_or_init(|| Pool::new(0));
        let count = self.limit() / bytes_per_turn;
        if turns.limit() != count {
            turns.set_limit(count);
        }
        turns
    }

    /// The most that a waiter should wait for. More might never become free, and would block the queue.
    pub fn turn_bytes_max(&self) -> usize {
        self.limit() / 8
    }

    /// Accounts for memory that is already allocated. This may overdraw the pool.
    pub fn charge(self: &Arc<Pool>, bytes: usize) -> Reservation {
        self.used.fetch_add(bytes, SeqCst);
        Reservation { pool: Arc::clone(self), bytes, holder: None }
    }

    /// Declares that reserved bytes wait for a client that has stopped sending or reading.
    pub fn stall(&self, bytes: usize) -> Stall<'_> {
        let mut state = self.lock();
        state.stalled += bytes;
        state.stalls += 1;
        Stall { pool: self, bytes }
    }

    /// Whether writes lack disk space while readers pin old pages. Slow readers must then end, however much memory
    /// is free.
    pub fn readers_block_writes(&self) -> bool {
        self.readers_block_writes.load(SeqCst)
    }

    /// How often [`Pool::readers_block_writes`] has become true.
    pub fn write_blockages(&self) -> usize {
        self.write_blockages.load(SeqCst)
    }

    /// Sets [`Pool::readers_block_writes`].
    pub fn set_readers_block_writes(&self, are_blocked: bool) {
        // A needless store would take the cache line from every thread that charges the pool.
        if self.readers_block_writes() != are_blocked {
            self.write_blockages.fetch_add(usize::from(are_blocked), SeqCst);
            self.readers_block_writes.store(are_blocked, SeqCst);
        }
    }

    /// Asks all responses and backups that pin pages now to end, because committed entries need that space.
    pub fn evict_readers(&self) {
        self.reader_evictions.fetch_add(1, SeqCst);
    }

    /// How often [`Pool::evict_readers`] has been called.
    pub fn reader_evictions(&self) -> usize {
        self.reader_evictions.load(SeqCst)
    }

    /// The responses that give way if old roots take too much memory.
    pub fn slow_readers(&self) -> &SlowReaders {
        &self.slow_readers
    }

    /// Whether memory is missing while stalled holders have more than half of the pool.
    #[deprecated(note = "use `Stall::must_end`")]
    pub fn is_clogged(&self) -> bool {
        let state = self.lock();
        state.stalled > self.limit() / 2 && (!state.waiting.is_empty() || self.used() > self.limit())
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        // Each reservation keeps its pool alive, so none is left.
        let state = self.lock();
        assert_eq!((self.used(), state.stalled), (0, 0), "a pool returns to zero with its last holder");
    }
}

/// The declaration of [`Pool::stall`]. Dropping it ends the stall.
#[derive(Debug)]
pub struct Stall<'a> {
    pool: &'a Pool,
    bytes: usize,
}

impl Stall<'_> {
    /// Whether the transfer must give up its memory: the pool is short, stalled transfers have a quarter of it, and
    /// the `held` bytes of this transfer's holder are at least their average.
    pub fn must_end(&self, held: usize) -> bool {
        let State { stalled, stalls, .. } = *self.pool.lock();
        self.pool.is_short() && stalled > self.pool.limit() / 4 && held >= stalled / stalls
    }

    /// Whether a transfer that waits for memory must give up its own: so much is stalled that the rest of the pool
    /// cannot complete them, and this one has at least the average.
    pub fn is_deadlocked(&self) -> bool {
        let State { stalled, stalls, .. } = *self.pool.lock();
        stalled > self.pool.limit() / 4 * 3 && self.bytes >= stalled / stalls
    }
}

impl Drop for Stall<'_> {
    fn drop(&mut self) {
        let mut state = self.pool.lock();
        state.stalled -= self.bytes;
        state.stalls -= 1;
    }
}

/// Reserved bytes. Dropping it returns them.
#[derive(Debug)]
pub struct Reservation {
    pool: Arc<Pool>,
    bytes: usize,
    /// The total of the holder, if the bytes have one.
    holder: Option<Arc<AtomicUsize>>,
}

impl Reservation {
    /// Counts a new reservation in a holder's total too.
    pub(crate) fn held_by(mut self, total: &Arc<AtomicUsize>) -> Reservation {
        total.fetch_add(self.bytes, SeqCst);
        self.holder = Some(Arc::clone(total));
        self
    }

    /// The bytes that dropping the reservation returns to the pool.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Corrects the size once it is known. Never waits, so growing may overdraw the pool.
    pub fn resize(&mut self, bytes: usize) {
        if bytes == self.bytes {
            return;
        }

        for total in self.holder.as_deref().into_iter().chain([&self.pool.used]) {
            let before = total.fetch_add(bytes.wrapping_sub(self.bytes), SeqCst);
            assert!(before >= self.bytes, "a total counts each of its reservations");
        }
        if bytes < self.bytes && self.pool.may_have_waiters.load(SeqCst) {
            self.pool.wake_first(&mut self.pool.lock());
        }
        self.bytes = bytes;
    }

    /// Moves up to `bytes` to a new reservation.
    pub fn split(&mut self, bytes: usize) -> Reservation {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Reservation { pool: self.pool.clone(), bytes, holder: self.holder.clone() }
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
        if state.waiting.is_empty() && pool.has_room(*bytes) {
            assert!(ticket.is_none(), "a waiter stays in the queue until it is served");
            return Poll::Ready(pool.charge(*bytes));
        }

        pool.may_have_waiters.store(true, SeqCst);
        let own = *ticket
            .get_or_insert_with(|| state.waiting.push(scope::note_queued(), *bytes, cx.waker().clone()));
        if state.waiting.first() == Some(own) && pool.has_room(*bytes) {
            *ticket = None;
            state.waiting.pop();
            // The next waiter may fit too.
            pool.wake_first(&mut state);
            return Poll::Ready(pool.charge(*bytes));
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
            self.pool.wake_first(&mut state);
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
    fn the_largest_stall_ends_first_and_only_in_a_short_pool() {
        let pool = Pool::new(100);
        let (mut used, small, large) = (pool.charge(75), pool.stall(10), pool.stall(20));
        assert!(!large.must_end(20));
        used.resize(76);
        assert!(large.must_end(20) && !small.must_end(10));
        drop(large);
        assert!(!small.must_end(10));
    }

    #[test]
    fn connections_and_leases_share_one_pool() {
        let pools = Pools::new(256 << 20);
        let mut leases = pools.connections.charge(0);
        assert!(pools.charge_leases(&mut leases, 400_000));
        assert!(pools.connections.try_reserve(80 << 20).is_none());
        let connections = pools.connections.try_reserve(72 << 20).unwrap();
        assert!(!pools.charge_leases(&mut leases, 400_000));

        drop(connections);
        assert!(!pools.charge_leases(&mut leases, 9_000_000));
        assert!(pools.connections.try_reserve(8 << 20).is_some());
    }

    #[test]
    #[expect(deprecated)]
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
