//! Divides the memory that the process may use.
//!
//! The store's budget and the budget for clients are elastic: they work at any size. Everything else is not, such as
//! connections, leases, socket buffers, roots that slow readers pin, and the allocator's waste. That part is measured,
//! and the elastic parts are sized so that both can fill up before `guard` refuses calls.

mod guard;
mod pinned;
mod system;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{LazyLock, Mutex, MutexGuard, OnceLock, PoisonError};

use tokio::sync::watch;
use trilith_rpc::lasting;
use trilith_rpc::pool::{Pool, Pools, Reservation};

use guard::{Guard, Measurement, Verdict, refusal_line};
pub use pinned::PinnedMemory;
pub(crate) use system::size_field;
pub use system::{limit, resident};

/// The memory that a burst of large requests can add to the resident set within a fraction of a second.
const BURST_BYTES: u64 = 256 << 20;
/// The largest limit that counts as tight. A larger process could exhaust `vm.max_map_count` if it mapped
/// each large block by itself.
const TIGHT_LIMIT_MAX: u64 = 1 << 30;
/// The memory to assume if the system does not tell.
const ASSUMED_BYTES: u64 = 1 << 30;
/// Room for the program's code. The kernel could evict it, but the process would then crawl.
const CODE_BYTES: usize = 16 << 20;
/// The elastic parts are sized for a multiple of the limit divided by this, so that small changes cause no resize.
const STEPS: usize = 32;
/// The elastic parts keep this many steps however little is left, because the member must go on serving.
const STEPS_MIN: usize = 8;
/// The limit divided by this is left for the inelastic memory that no client is charged for.
const UNCHARGED_DIVISOR: usize = 16;
/// The limit divided by this is what a burst can add between two measurements.
const EDGE_DIVISOR: usize = 32;
/// Until the next measurement, each of the two pools may take the free memory divided by this. The rest is for what
/// their charges miss.
const GROWTH_DIVISOR: usize = 3;
/// They may always take this much, or a single read would wait for a measurement because of its own charge.
const GROWTH_BYTES_MIN: usize = 256 << 10;

static LIMIT: LazyLock<AtomicUsize> = LazyLock::new(|| to_usize(limit().unwrap_or(ASSUMED_BYTES)).into());
static USABLE: LazyLock<watch::Sender<usize>> =
    LazyLock::new(|| watch::Sender::new(LIMIT.load(Ordering::Relaxed)));
static POOLS: LazyLock<Pools> = LazyLock::new(|| Pools::new(usable()));
/// The store's memory, and its budget as a function of the usable memory. A proxy has its open reads here.
static STORE: OnceLock<(UsedBytes, BudgetFor)> = OnceLock::new();

/// Returns the memory that the store holds.
type UsedBytes = Box<dyn Fn() -> usize + Send + Sync>;
/// Returns the store's budget for a usable memory.
pub type BudgetFor = Box<dyn Fn(usize) -> usize + Send + Sync>;

fn to_usize(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// The memory for which the elastic parts are sized: the limit, or less while other parts take much of it.
pub fn usable() -> usize {
    *USABLE.borrow()
}

/// Reports [`usable`] now, and after each change.
pub fn changes() -> watch::Receiver<usize> {
    USABLE.subscribe()
}

/// The pools of this process.
pub fn pools() -> &'static Pools {
    &POOLS
}

/// Counts a store as elastic. The caller must resize it after [`changes`].
pub fn add_store(reader: impl Into<UsedBytes>, budget: BudgetFor) {
    STORE.get_or_init(|| (reader.into(), budget));
}

/// Adapts the process to a limit that [`limit`] has returned, and to the memory that it uses now.
pub fn follow(limit: u64) {
    let (limit, before) = (to_usize(limit), usable());
    let previous = LIMIT.swap(limit, Ordering::Relaxed);
    if limit != previous {
        log::info!("previous-bytes" = previous, "bytes" = limit; "the memory limit has changed");
    }

    let budget = |memory| STORE.get().map_or(0, |(_, budget)| budget(memory));
    let store = STORE.get().map_or(0, |(used, _)| used());
    let used = to_usize(system::unreclaimable().unwrap_or(0));
    pinned::evict_after_measurement(limit, used);

    // What the store holds beyond its budget is pinned by readers. Likewise, each open stream may overdraw the budget
    // a little, and only its end returns that.
    let calls = POOLS.elastic_used().min(Pools::elastic_limit(before));
    let inelastic = used.saturating_sub(store.min(budget(before)) + calls);
    let has_many_clients = lasting_bytes() > POOLS.connections.limit() / 8 * 3;
    let room = refusal_line(limit, has_many_clients).saturating_sub(inelastic);
    let memory = fitting(limit, room, |memory| budget(memory) + Pools::elastic_limit(memory));
    if memory <= limit / 2 && before > previous / 2 {
        log::warn!(
            "limit-bytes" = limit, "used-bytes" = used;
            "memory is short, so the cache and the buffers for clients shrink; raise the memory limit"
        );
    }

    if memory != before || limit != previous {
        POOLS.fit(limit, memory);
        USABLE.send_replace(memory);
    }

    let uncharged = inelastic.saturating_sub(lasting_bytes());
    let correction_bytes = correction_bytes(limit, &POOLS, uncharged, used);
    correction().resize(correction_bytes);
    lasting::set_uncharged(&POOLS.connections, correction_bytes);
    lasting::set_nearly_exhausted(&POOLS.connections, is_nearly_exhausted(limit, used));

    let lease_bytes = POOLS.connections.limit().saturating_sub(POOLS.bytes_beside_leases());
    let connections = lasting_bytes().saturating_sub(lease_bytes);
    let charged = lasting_bytes() + POOLS.elastic_used();
    stay_alive(Measurement { limit, used, store, charged, connections, has_many_clients });
    let awaits_closing = lasting::is_critical(&POOLS.connections)
        && are_connections_the_cause(limit, connections, lease_bytes);
    lasting::set_awaits_closing(&POOLS.connections, awaits_closing);

    // Last, because the steps above resize the correction.
    let free_bytes = refusal_line(limit, has_many_clients).saturating_sub(used);
    for pool in [&POOLS.connections, POOLS.budget()] {
        pool.allow_growth((free_bytes / GROWTH_DIVISOR).max(GROWTH_BYTES_MIN));
    }
}

fn stay_alive(measurement: Measurement) {
    static GUARD: Mutex<Guard> = Mutex::new(Guard::new());
    let verdict = GUARD.lock().unwrap_or_else(PoisonError::into_inner).judge(measurement);

    for pool in [&POOLS.connections, POOLS.budget()] {
        lasting::set_critical(pool, verdict != Verdict::Serve);
    }
    if verdict == Verdict::RefuseAndClose {
        force_relief(measurement.limit, &POOLS.connections, &mut correction());
    }
}

/// If leases or the store have taken the memory, the shortage outlasts any closing: the clients just reconnect.
fn are_connections_the_cause(limit: usize, connection_bytes: usize, lease_bytes: usize) -> bool {
    connection_bytes > lease_bytes.max(limit / 4)
}

/// Overdraws the pool of connections just enough that the server closes some.
fn force_relief(limit: usize, pool: &Pool, correction: &mut Reservation) {
    // The surplus keeps the pool overdrawn until the server looks at it.
    if pool.headroom() > 0 {
        correction.resize(correction.bytes() + pool.headroom() + limit / EDGE_DIVISOR / 8);
    }
}

fn is_nearly_exhausted(limit: usize, used: usize) -> bool {
    used > refusal_line(limit, true)
}

/// What the store holds beyond its budget, because slow readers pin changes that have been written since.
pub fn pinned_bytes() -> usize {
    STORE.get().map_or(0, |(used, budget)| used().saturating_sub(budget(usable())))
}

/// The lasting memory that clients are charged for.
pub fn lasting_bytes() -> usize {
    let correction = correction();
    POOLS.connections.used().saturating_sub(correction.bytes())
}

/// The charges for lasting memory are estimates: buffers grow, and an evicted client may share its pages with others.
/// So the measured difference counts against that pool too.
fn correction() -> MutexGuard<'static, Reservation> {
    static CORRECTION: LazyLock<Mutex<Reservation>> = LazyLock::new(|| POOLS.connections.charge(0).into());
    CORRECTION.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Connections always keep a quarter of what the leases leave, since the uncharged memory may have another cause.
fn correction_bytes(limit: usize, pools: &Pools, uncharged: usize, used: usize) -> usize {
    let bytes = match is_nearly_exhausted(limit, used) {
        // The process is about to be killed, so the pool loses its overdraft too.
        true => uncharged + pools.connections.limit() / 8,
        false => uncharged.saturating_sub(limit / UNCHARGED_DIVISOR),
    };
    bytes.min(pools.bytes_beside_leases() / 4 * 3)
}

/// The largest memory for which the `elastic` parts fit into `room`.
fn fitting(limit: usize, room: usize, elastic: impl Fn(usize) -> usize) -> usize {
    let size = |steps| limit - limit / STEPS * (STEPS - steps);
    (STEPS_MIN..=STEPS).rev().map(size).find(|memory| elastic(*memory) <= room).unwrap_or(size(STEPS_MIN))
}

/// Always false.
#[deprecated(note = "the server does not use transparent huge pages")]
pub fn wants_huge_pages(_resident: u64, _limit: u64) -> bool {
    false
}

/// Whether a process of this size must not let the allocator trade memory for speed.
pub fn is_tight(resident: u64, limit: u64) -> bool {
    limit <= TIGHT_LIMIT_MAX && limit.saturating_sub(resident) < BURST_BYTES
}

/// The memory that the process can still take before it reaches this limit. None if /proc does not tell.
pub fn headroom(limit: u64) -> Option<u64> {
    Some(limit.saturating_sub(system::unreclaimable()?))
}

/// Whether a burst could use up this [`headroom`] so soon that the process must measure its memory very often.
pub fn is_near_limit(headroom: u64) -> bool {
    headroom < BURST_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_elastic_parts_get_what_the_others_leave() {
        // All sizes are in MiB.
        for (room, expected) in [(240, 256), (192, 256), (191, 248), (96, 128), (48, 64), (0, 64)] {
            assert_eq!(fitting(256 << 20, room << 20, |memory| memory / 4 * 3) >> 20, expected, "{room}");
        }
    }

    #[test]
    fn memory_is_tight_within_a_burst_of_a_small_limit() {
        let sizes = [(8, 256), (200, 512), (300, 512), (700, 1024), (1100, 1024), (4000, 4096)];
        let tight = sizes.map(|(resident, limit)| is_tight(resident << 20, limit << 20));
        assert_eq!(tight, [true, false, true, false, true, false]);
    }

    #[test]
    fn uncharged_memory_takes_up_to_three_quarters_of_what_leases_leave() {
        let pools = Pools::new(256 << 20);
        let corrections = || [10, 50, 200].map(|mib| correction_bytes(256 << 20, &pools, mib << 20, 0) >> 20);
        assert_eq!(corrections(), [0, 34, 132]);

        pools.charge_leases(&mut pools.connections.charge(0), pools.leases_max());
        assert_eq!(corrections(), [0, 33, 33]);
    }

    #[test]
    fn relief_overdraws_the_pool_of_connections() {
        let pool = Pools::new(256 << 20).connections;
        let _connections = pool.charge(40 << 20);
        let mut correction = pool.charge(117 << 20);

        force_relief(256 << 20, &pool, &mut correction);
        assert_eq!((pool.headroom(), correction.bytes() >> 20), (0, 159));
    }

    #[test]
    fn close_to_the_limit_connections_lose_their_margins() {
        let pools = Pools::new(256 << 20);
        let correction = |used: usize| correction_bytes(256 << 20, &pools, 70 << 20, used << 20) >> 20;
        assert_eq!([224, 225].map(correction), [54, 92]);
    }

    #[test]
    fn connections_are_not_blamed_for_the_memory_of_leases_or_the_store() {
        assert!(are_connections_the_cause(256 << 20, 170 << 20, 1 << 20));
        assert!(!are_connections_the_cause(64 << 20, 8 << 20, 0));
        assert!(!are_connections_the_cause(64 << 20, 18 << 20, 24 << 20));
    }
}
