//! How long a call waits for memory, and how long the server waits for a client that holds memory.
//!
//! None of these timeouts ends a call unless the budget is short.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use trilith_rpc::holder::Holder;
use trilith_rpc::status::{self, Status};

/// A call that has waited this long for memory is refused.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(10);
/// A share changes with each charge of any holder, so a holder that waits for its share polls.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A client is stalled after this many checks in which it has moved less than [`PROGRESS_BYTES_MIN`]. Counting checks
/// instead of time keeps a server that is itself too busy to send from counting its clients as stalled.
const STALL_CHECKS: u32 = 6;
const PROGRESS_BYTES_MIN: usize = 48 << 10;

/// Waits for memory on behalf of a call that has had no effect yet. Fails if waiting does not help.
pub async fn wait<F: Future>(memory: F) -> Result<F::Output, Status> {
    timeout(WAIT_MAX, memory).await.map_err(|_| status::TOO_MANY_REQUESTS)
}

/// Waits until a condition on the budget holds.
pub async fn until(is_ready: impl Fn() -> bool) {
    while !is_ready() {
        sleep(POLL_INTERVAL).await;
    }
}

/// The state of a transfer that holds memory.
#[derive(Debug, Clone, Copy)]
pub struct Progress {
    /// The total that the client has sent or read.
    pub moved_bytes: usize,
    /// The memory that waits for the client. Zero while the client waits for the server.
    pub held_bytes: usize,
}

/// Completes when the client has stalled and must give its memory to others.
pub async fn eviction(holder: &Holder, progress: impl Fn() -> Progress) {
    let (mut moved_before, mut idle_checks, mut stall) = (progress().moved_bytes, 0, None);
    loop {
        sleep(CHECK_INTERVAL).await;
        let Progress { moved_bytes, held_bytes } = progress();
        if held_bytes == 0 || moved_bytes.abs_diff(moved_before) >= PROGRESS_BYTES_MIN {
            (moved_before, idle_checks, stall) = (moved_bytes, 0, None);
        } else if idle_checks + 1 < STALL_CHECKS {
            idle_checks += 1;
        } else if stall.insert(holder.budget().stall(held_bytes)).must_end(holder.held().max(held_bytes)) {
            return;
        }
    }
}
