//! Decides which client pays when lasting memory is short.
//!
//! Connections, streams, watchers, leases and tokens stay for as long as their clients like. They have a pool of their
//! own, so they never take the memory of calls. Waiting for that pool would not help, so one rule covers whatever a
//! connection holds:
//!
//! 1. Until seven eighths of the pool are used, nothing is refused.
//! 2. Beyond that, the largest holders get nothing more. They keep what they have.
//! 3. If smaller holders then fill the pool, the connections of the largest are closed.
//! 4. If that is not enough, so are idle connections that have grown with their calls: they come back smaller.
//!
//! Closing helps only if such holders have a good part of the pool. If leases or plain connections have filled it,
//! no holder is evicted, and each may have a part of what is left.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use crate::ledger::{Entry, LEASE_BYTES, SMALL_BYTES_MAX};
use crate::pool::{Pool, Reservation, leases_bytes_max};

/// A smaller client of a proxy, with fewer than about a thousand ranges, has not made a member short of memory.
const DOMINANT_BYTES_MIN: usize = 8 << 20;

/// The lasting memory of one client. Clones share it.
#[derive(Debug, Clone)]
pub struct LastingHolder(Arc<Client>);

#[derive(Debug)]
struct Client {
    pool: Arc<Pool>,
    entry: Arc<Entry>,
    /// Only a client's first refusal is logged.
    was_refused: AtomicBool,
}

/// Counts a lease as its client's while it lives. The memory itself is charged for all leases together, because every
/// member has them, and because they outlive the connection.
#[derive(Debug, Clone)]
pub struct LeaseOwner {
    _count: Arc<()>,
}

impl LastingHolder {
    /// Creates a holder that holds nothing. `address` names it in the log.
    pub fn new(pool: &Arc<Pool>, address: Option<SocketAddr>) -> LastingHolder {
        LastingHolder(Arc::new(Client {
            pool: Arc::clone(pool),
            entry: Arc::new(Entry { address, ..Entry::default() }),
            was_refused: AtomicBool::new(false),
        }))
    }

    /// The pool that all holders share.
    pub fn pool(&self) -> &Arc<Pool> {
        &self.0.pool
    }

    /// Counts bytes until the result is dropped. It may overdraw the pool.
    pub fn charge(&self, bytes: usize) -> Reservation {
        self.0.pool.charge(bytes).held_by(&self.0.entry.held)
    }

    /// Like [`LastingHolder::charge`], for memory that the client cannot give back. It counts for an eviction, but
    /// gets no request refused.
    pub fn charge_overhead(&self, bytes: usize) -> Reservation {
        self.0.pool.charge(bytes).held_by(&self.0.entry.overhead)
    }

    /// The memory that the client is charged for, without its leases.
    pub fn bytes(&self) -> usize {
        self.0.entry.held.load(Relaxed) + self.0.entry.overhead.load(Relaxed)
    }

    /// Whether the client has streams or leases, which suffer from a lost connection.
    pub fn has_state(&self) -> bool {
        self.0.entry.has_state()
    }

    /// Records whether the client has calls in progress, apart from streams that stay open.
    pub fn set_has_calls(&self, has_calls: bool) {
        self.0.entry.has_calls.store(has_calls, Relaxed);
        if has_calls {
            self.0.entry.has_called.store(true, Relaxed);
        }
    }

    /// Whether the client may keep further bytes. If not, the caller must refuse its request.
    pub fn admits(&self, bytes: usize) -> bool {
        self.has_share(self.0.entry.held.load(Relaxed) + self.0.entry.lease_bytes(), bytes)
    }

    /// Like [`LastingHolder::admits`], but counts only `held_bytes` of what the client keeps.
    pub fn admits_beside(&self, held_bytes: usize, bytes: usize) -> bool {
        self.has_share(held_bytes, bytes)
    }

    fn has_share(&self, held: usize, bytes: usize) -> bool {
        let Client { pool, entry, was_refused } = &*self.0;
        if pool.used().saturating_add(bytes) <= pool.limit() / 8 * 7 && !is_critical(pool) {
            return true;
        }

        // The distance to the largest holder keeps equal clients from evicting each other in turn.
        let share = match pool.ledger.largest_bytes() {
            _ if is_critical(pool) => 0,
            Some(largest) => largest / 4 * 3,
            None => pool.headroom() / 4,
        };
        let is_admitted = bytes < pool.headroom() && held + bytes <= share.max(SMALL_BYTES_MAX);

        if !is_admitted && !was_refused.swap(true, Relaxed) {
            log::warn!(remote = entry.remote().as_str(), "held-bytes" = held;
                "memory is short, so a client gets no further streams, watchers or leases; \
                 check it for leaks, or raise the memory limit");
        }
        is_admitted
    }

    /// Like [`LastingHolder::admits`], for one more than `all_leases`. The result must live as long as the lease.
    pub fn admit_lease(&self, all_leases: usize) -> Option<LeaseOwner> {
        // No eviction frees a lease, so the last ones are kept for clients that have few.
        let are_scarce = all_leases * LEASE_BYTES >= leases_bytes_max(&self.0.pool) / 16 * 15;
        let lease_bytes = self.0.entry.lease_bytes();
        if are_scarce && lease_bytes >= SMALL_BYTES_MAX {
            return None;
        }
        // Only leases count here: refusing the few that a client with many watchers needs would save nothing.
        self.has_share(lease_bytes, LEASE_BYTES)
            .then(|| LeaseOwner { _count: Arc::clone(&self.0.entry.leases) })
    }

    /// Like [`evict_largest`], if that client keeps over four times as much as this one. Returns whether there is one,
    /// so that a request which the member has refused may soon succeed.
    pub fn evict_dominant_other(&self) -> bool {
        self.0.pool.ledger.evict_largest(DOMINANT_BYTES_MIN.max(4 * self.0.entry.held.load(Relaxed)))
    }

    /// Completes when the client's connection must close. A holder for which no task waits here is never evicted.
    /// Call it only once.
    pub async fn eviction(&self) {
        self.0.pool.ledger.add(&self.0.entry);
        self.0.entry.eviction.notified().await;
    }
}

/// For a proxy whose member is short of memory: evicts the largest client, unless all are small. The member cannot do
/// that, since to it the proxy is one holder.
pub fn evict_largest(pool: &Pool) {
    pool.ledger.evict_largest(DOMINANT_BYTES_MIN);
}

/// Whether there may be so many connections that the buffers of each must stay small.
pub fn is_scarce(pool: &Pool) -> bool {
    pool.used() > pool.limit() / 4
}

/// Whether clients hold so much that the process is about to be killed. It must then start no further work. Both
/// pools of a process tell.
///
/// All other limits rest on estimates, and leave each client a minimum. This one rests on the measured memory.
pub fn is_critical(pool: &Pool) -> bool {
    pool.ledger.is_critical.load(Relaxed)
}

/// Sets [`is_critical`].
pub fn set_critical(pool: &Pool, is_critical: bool) {
    pool.ledger.is_critical.store(is_critical, Relaxed);
}

/// Whether memory is critical because of connections. Closing some helps, unless their clients reconnect at once.
pub fn awaits_closing(pool: &Pool) -> bool {
    pool.ledger.awaits_closing.load(Relaxed)
}

/// Sets [`awaits_closing`].
pub fn set_awaits_closing(pool: &Pool, awaits_closing: bool) {
    pool.ledger.awaits_closing.store(awaits_closing, Relaxed);
}

/// Whether the process is close to its memory limit, whether or not clients are the cause.
pub fn is_nearly_exhausted(pool: &Pool) -> bool {
    pool.ledger.is_nearly_exhausted.load(Relaxed)
}

/// Sets [`is_nearly_exhausted`].
pub fn set_nearly_exhausted(pool: &Pool, is_nearly_exhausted: bool) {
    pool.ledger.is_nearly_exhausted.store(is_nearly_exhausted, Relaxed);
}

/// Records the part of the pool that the process was measured to use, but that no client is charged for.
pub fn set_uncharged(pool: &Pool, bytes: usize) {
    pool.ledger.uncharged_bytes.store(bytes, Relaxed);
}

/// Whether the pool is overdrawn, and closing its large holders cannot help.
pub fn is_exhausted_by_small_holders(pool: &Pool) -> bool {
    pool.headroom() == 0 && pool.ledger.largest_bytes().is_none()
}

/// Waits until no other server of the process reviews this pool. Two would both close connections for one shortage.
pub async fn become_reviewer(pool: &Pool) -> tokio::sync::MutexGuard<'_, ()> {
    pool.reviewer.lock().await
}

/// Finds the largest holders, and evicts them if the pool is full. Returns whether that is about to relieve it.
/// A server calls this several times a second.
pub fn review(pool: &Pool) -> bool {
    if !pool.is_short() {
        return false;
    }

    // The margin lets new clients connect between two reviews.
    let excess_bytes = pool.used().saturating_sub(pool.limit() / 32 * 31);
    // A trickle of evictions relieves nothing, and must not keep the server from closing other connections.
    if pool.ledger.review(excess_bytes, pool.limit() / 4) > excess_bytes / 2 {
        return true;
    }

    // Small clients come back, so closing them pays only once new ones are about to wait. Without headroom, the server
    // closes its newest connections instead, which also stops those that have yet to grow.
    if pool.used() > pool.limit() / 128 * 127 && pool.headroom() > 0 {
        pool.ledger.evict_grown(excess_bytes, pool.limit() / 16);
    }
    false
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    const MIB: usize = 1 << 20;

    fn client(pool: &Arc<Pool>) -> LastingHolder {
        let holder = LastingHolder::new(pool, None);
        assert!(pin!(holder.eviction()).poll(&mut Context::from_waker(Waker::noop())).is_pending());
        holder
    }

    /// A client that has made a call.
    fn caller(pool: &Arc<Pool>) -> LastingHolder {
        let holder = client(pool);
        holder.set_has_calls(true);
        holder.set_has_calls(false);
        holder
    }

    fn is_evicted(holder: &LastingHolder) -> bool {
        holder.0.entry.is_evicted.load(Relaxed)
    }

    /// Takes up to `count` MiB, one at a time.
    fn take(holder: &LastingHolder, count: usize) -> Vec<Reservation> {
        let take_one = |_| {
            review(holder.pool());
            holder.admits(MIB).then(|| holder.charge(MIB))
        };
        (0..count).map_while(take_one).collect()
    }

    #[test]
    fn the_largest_holder_is_refused_first_and_evicted_once_others_need_its_memory() {
        let pool = Pool::new(128 * MIB);
        let greedy = client(&pool);
        let leaked = take(&greedy, 200);
        assert_eq!(leaked.len(), 112);

        let modest = client(&pool);
        let first = take(&modest, 12);
        assert!(!review(&pool) && !is_evicted(&greedy));

        let second = take(&modest, 10);
        assert_eq!(first.len() + second.len(), 22);
        assert!(is_evicted(&greedy) && !is_evicted(&modest));
    }

    #[test]
    fn no_holder_is_evicted_for_a_flood_of_plain_connections() {
        let pool = Pool::new(128 * MIB);
        let established = client(&pool);
        let _watchers = take(&established, 1);
        let _connections = pool.charge(127 * MIB);

        assert_eq!(take(&established, 10).len(), 2);
        assert!(!is_evicted(&established));
    }

    #[test]
    fn small_clients_that_have_grown_make_room_while_new_ones_wait() {
        let pool = Pool::new(32 * MIB);
        let crowd = Vec::from_iter((0..300).map(|_| caller(&pool)));
        let _crowd_tables = Vec::from_iter(crowd.iter().map(|client| client.charge_overhead(16 << 10)));
        let others_bytes = pool.used();
        let mut connections = pool.charge(0);
        let evicted_at = |used_mib: f64| {
            connections.resize((used_mib * MIB as f64) as usize - others_bytes);
            review(&pool);
            crowd.iter().filter(|client| is_evicted(client)).count()
        };

        // The margin is 1 MiB. The sixteenth that is tolerated has room for 128.
        assert_eq!([31.5, 36.0, 32.0, 32.0, 35.5].map(evicted_at), [0, 0, 64, 64, 300 - 128]);
    }

    #[test]
    fn only_clients_with_nothing_to_lose_pay_for_uncharged_memory() {
        let pool = Pool::new(32 * MIB);
        let silent = Vec::from_iter((0..64).map(|_| client(&pool)));
        let [busy, watching, leasing] = [(); 3].map(|()| Vec::from_iter((0..64).map(|_| caller(&pool))));
        let idle = Vec::from_iter((0..256).map(|_| caller(&pool)));
        busy.iter().for_each(|client| client.set_has_calls(true));
        let _streams = Vec::from_iter(watching.iter().map(|client| client.charge(8 << 10)));
        let _leases = Vec::from_iter(leasing.iter().map(|client| client.admit_lease(0)));
        let _connections = pool.charge(32 * MIB - pool.used());
        review(&pool);
        assert!(!idle.iter().any(is_evicted));

        // Each has a share of 32 KiB, and a margin of 1 MiB must become free.
        set_uncharged(&pool, 16 * MIB);
        review(&pool);
        let groups = [silent, busy, watching, leasing, idle];
        assert_eq!(groups.map(|clients| clients.into_iter().filter(is_evicted).count()), [0, 0, 0, 0, 32]);
    }

    #[test]
    fn an_ordinary_burst_makes_no_client_with_streams_a_large_holder() {
        let evictions = [18, 50].map(|burst_kib| {
            let pool = Pool::new(32 * MIB);
            let working = Vec::from_iter((0..400).map(|_| client(&pool)));
            let _streams = Vec::from_iter(working.iter().map(|client| client.charge(14 << 10)));
            let _tables =
                Vec::from_iter(working.iter().map(|client| client.charge_overhead(burst_kib << 10)));
            let _connections = pool.charge(32 * MIB - pool.used());
            review(&pool);
            working.into_iter().filter(is_evicted).count()
        });
        assert_eq!(evictions, [0, 32]);
    }

    #[test]
    fn leases_count_for_the_client_that_has_asked_for_them() {
        let pool = Pool::new(MIB);
        let greedy = client(&pool);
        let grant =
            || greedy.admit_lease(pool.used() / LEASE_BYTES).map(|owner| (owner, pool.charge(LEASE_BYTES)));
        let leases: Vec<_> = std::iter::from_fn(grant).collect();

        assert_eq!(leases.len() * LEASE_BYTES, MIB / 4 * 3 / 16 * 15);
        assert!(client(&pool).admit_lease(leases.len()).is_some());
    }

    #[test]
    fn a_client_with_watchers_is_not_evicted_for_the_leases_of_another_and_gets_its_own() {
        let pool = Pool::new(16 * MIB);
        let watching = client(&pool);
        let _watchers = take(&watching, 5);
        let greedy = client(&pool);
        let grant = || greedy.admit_lease(0).map(|owner| (owner, pool.charge(LEASE_BYTES)));
        let leases: Vec<_> = std::iter::from_fn(grant).collect();
        let _connections = pool.charge(2 * MIB);

        assert!(!review(&pool));
        assert!(watching.admit_lease(leases.len()).is_some());
    }

    #[test]
    fn only_small_holders_grow_while_the_process_is_about_to_be_killed() {
        let pool = Pool::new(128 * MIB);
        let [small, large] = [(); 2].map(|()| client(&pool));
        let _watchers = large.charge(MIB);

        set_critical(&pool, true);
        assert_eq!([small, large].map(|holder| holder.admits(1000)), [true, false]);
    }

    #[test]
    fn a_refusal_by_the_member_evicts_only_another_client_that_dominates_a_proxy() {
        let pool = Pool::new(128 * MIB);
        let [first, second] = [(); 2].map(|()| client(&pool));
        let _equal = [first.charge(10 * MIB), second.charge(10 * MIB)];
        assert!(!second.evict_dominant_other());

        let _leaked = first.charge(50 * MIB);
        assert!(!first.evict_dominant_other() && !is_evicted(&first));
        assert!(second.evict_dominant_other() && is_evicted(&first));
    }
}
