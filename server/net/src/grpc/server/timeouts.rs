//! How long a call waits for memory, and how long the server waits for a client that holds memory.

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use trilith_rpc::pool::Pool;
use trilith_rpc::status::{self, Status};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A call that has waited this long for memory is refused.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// The limit while the connection's calls arrive faster than they are served. It keeps the queue so short that it is
/// gone soon after the overload.
const OVERLOAD_WAIT_MAX: Duration = Duration::from_secs(1);
/// A client is stalled after this many checks in which it has moved less than [`PROGRESS_BYTES_MIN`]. Counting checks
/// instead of time keeps a server that is itself too busy to send from counting its clients as stalled.
const STALL_CHECKS: u32 = 4;
const PROGRESS_BYTES_MIN: usize = 32 << 10;

/// The calls of one connection that wait for memory.
#[derive(Debug, Default)]
pub(super) struct MemoryQueue {
    waiters: Cell<usize>,
    /// A call has waited for [`OVERLOAD_WAIT_MAX`] without getting its memory, and the queue has not been empty since.
    is_overloaded: Cell<bool>,
}

struct Waiter<'a> {
    memory_queue: &'a MemoryQueue,
    /// None once the wait has succeeded.
    since: Option<Instant>,
}

impl Waiter<'_> {
    fn waited(&self) -> Duration {
        self.since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let MemoryQueue { waiters, is_overloaded } = self.memory_queue;
        waiters.update(|waiters| waiters - 1);
        is_overloaded.set(waiters.get() > 0 && (is_overloaded.get() || self.waited() >= OVERLOAD_WAIT_MAX));
    }
}

impl MemoryQueue {
    /// Whether the connection's calls arrive faster than they are served.
    pub(super) fn is_overloaded(&self) -> bool {
        self.is_overloaded.get()
    }

    /// Waits for memory on behalf of a call that has had no effect yet. Fails if waiting does not help.
    pub(super) async fn wait<F: Future>(&self, memory: F) -> Result<F::Output, Status> {
        self.waiters.update(|waiters| waiters + 1);
        let mut waiter = Waiter { memory_queue: self, since: Some(Instant::now()) };
        let mut memory = pin!(memory);
        loop {
            if let Ok(granted) = timeout(CHECK_INTERVAL, &mut memory).await {
                waiter.since = None;
                return Ok(granted);
            }
            if waiter.waited() >= if self.is_overloaded.get() { OVERLOAD_WAIT_MAX } else { WAIT_MAX } {
                return Err(status::TOO_MANY_REQUESTS);
            }
        }
    }
}

/// The state of a transfer that holds memory of a pool.
#[derive(Debug, Clone, Copy)]
pub(super) struct Progress {
    /// The total that the client has sent or read.
    pub(super) moved_bytes: usize,
    pub(super) held_bytes: usize,
}

/// Completes when the client has stalled and must give its memory to others.
pub(super) async fn eviction(pool: &Pool, progress: impl Fn() -> Progress) {
    let (mut moved_before, mut idle_checks, mut stall) = (progress().moved_bytes, 0, None);
    loop {
        sleep(CHECK_INTERVAL).await;
        let Progress { moved_bytes, held_bytes } = progress();
        if held_bytes == 0 || moved_bytes - moved_before >= PROGRESS_BYTES_MIN {
            (moved_before, idle_checks, stall) = (moved_bytes, 0, None);
        } else if idle_checks + 1 < STALL_CHECKS {
            idle_checks += 1;
        } else {
            stall.get_or_insert_with(|| pool.stall(held_bytes));
            if pool.is_clogged() {
                return;
            }
        }
    }
}
