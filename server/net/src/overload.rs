//! How long a call waits for memory, and how long the server waits for a client that holds memory.
//!
//! None of these timeouts ends a call unless memory is short, or the disk is full.

use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use trilith_rpc::holder::Holder;
use trilith_rpc::pool::{Pool, Reservation};
use trilith_rpc::status::{self, Code, Status};

/// A call that has waited this long for memory is refused.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// The same for an upload, which may queue behind many times the budget.
pub(crate) const UPLOAD_WAIT_MAX: Duration = Duration::from_secs(30);
/// A share changes with each charge of any holder, so a holder that waits for its share polls.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A client is stalled after this many checks in which it has moved less than [`PROGRESS_BYTES_MIN`]. Counting checks
/// instead of time keeps a server that is itself too busy to send from counting its clients as stalled.
pub(crate) const STALL_CHECKS: u32 = 6;
const PROGRESS_BYTES_MIN: usize = 48 << 10;
/// A grant expires unless its upload uses another of this many parts in each interval.
const GRANT_PARTS: usize = 8;
const GRANT_INTERVAL: Duration = Duration::from_millis(1500);
/// A response may always take this long. Puts wait longer than that before they are refused.
const READER_GRACE: Duration = Duration::from_secs(2);
/// A response that begins while writes are blocked is not the cause. It gets this much more, while they stay blocked.
const LATE_READER_GRACE: Duration = Duration::from_secs(30);
/// How often idle connections and stalled streams learn that the budget is short.
const SHORTAGE_INTERVAL: Duration = Duration::from_secs(1);

/// Spares each of thousands of waiting tasks a timer of its own.
static SHORTAGE: Notify = Notify::const_new();

/// Wakes the callers of [`shortage`] for as long as the budget is short. Never returns.
pub(crate) async fn announce_shortages(budget: &Pool) {
    loop {
        sleep(SHORTAGE_INTERVAL).await;
        if budget.is_short() {
            SHORTAGE.notify_waiters();
        }
    }
}

/// Waits for the next announcement that the budget is short.
pub(crate) async fn shortage(budget: &Pool) {
    loop {
        SHORTAGE.notified().await;
        if budget.is_short() {
            return;
        }
    }
}

/// Runs a wait for a client. While the budget is short, calls `shed` to give back the memory that the wait keeps.
pub async fn shedding<T>(budget: &Pool, wait: impl Future<Output = T>, mut shed: impl FnMut()) -> T {
    let mut wait = pin!(wait);
    loop {
        tokio::select! {
            biased;
            output = &mut wait => return output,
            () = shortage(budget) => shed(),
        }
    }
}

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

/// Whether an upload needs a [`Grant`] to grow. Uploads that all grew side by side could fill the budget before any
/// has ended, so they get only its first third in that way. A grant takes no time while the budget has room.
pub(crate) fn needs_grant(budget: &Pool) -> bool {
    budget.used() > budget.limit() / 3
}

/// Like [`wait`], for uploads. What they hold counts as stalled, or a few clients that have stopped could block many
/// uploads without ever holding enough to be evicted.
pub(crate) async fn wait_holding(
    budget: &Pool,
    held_bytes: impl Fn() -> usize,
    memory: impl Future<Output = Option<Reservation>>,
) -> Result<Reservation, Status> {
    let mut memory = pin!(timeout(UPLOAD_WAIT_MAX, memory));
    loop {
        let stall = budget.stall(held_bytes());
        match timeout(POLL_INTERVAL, &mut memory).await {
            Ok(memory) => return memory.ok().flatten().ok_or(status::TOO_MANY_REQUESTS),
            Err(_) if stall.is_deadlocked() => return Err(status::TOO_MANY_REQUESTS),
            Err(_) => {}
        }
    }
}

/// Memory that is kept free for the rest of an upload. It expires, so a slow client holds only what it has sent.
#[derive(Debug, Default)]
pub(crate) struct Grant {
    memory: Weak<Mutex<Reservation>>,
    /// Owns the memory. It is a task, because a handler may stop polling its upload.
    _expiry: Option<JoinSet<()>>,
}

impl Grant {
    pub(crate) fn new(memory: Reservation) -> Grant {
        let (mut bytes, part) = (memory.bytes(), memory.bytes() / GRANT_PARTS);
        let (owner, mut expiry) = (Arc::new(Mutex::new(memory)), JoinSet::new());
        let memory = Arc::downgrade(&owner);
        expiry.spawn(async move {
            loop {
                sleep(GRANT_INTERVAL).await;
                let left = owner.lock().unwrap_or_else(PoisonError::into_inner).bytes();
                if std::mem::replace(&mut bytes, left) - left <= part {
                    return;
                }
            }
        });
        Grant { memory, _expiry: Some(expiry) }
    }

    pub(crate) fn is_valid(&self) -> bool {
        self.memory.strong_count() > 0
    }

    /// Returns the memory beyond the `bytes` that the upload still needs.
    pub(crate) fn shrink_to(&self, bytes: usize) {
        if let Some(memory) = self.memory.upgrade() {
            let memory = &mut *memory.lock().unwrap_or_else(PoisonError::into_inner);
            memory.resize(memory.bytes().min(bytes));
        }
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        // The aborted task ends only later.
        self.shrink_to(0);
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

/// Runs the sending of a response that pins old pages. Fails if writes need their space, however fast the client
/// reads: etcd copies such a response to memory, so its readers never stop a write.
pub(crate) async fn unless_blocking_writes<T>(
    budget: &Pool,
    sending: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let blockage = budget.write_blockages();
    let is_late = budget.readers_block_writes();
    let blocks_writes = async {
        sleep(READER_GRACE).await;
        if is_late {
            // Once writes have resumed, this response may be the cause of their next stop.
            let _ = timeout(LATE_READER_GRACE, until(|| budget.write_blockages() != blockage)).await;
        }
        while !budget.readers_block_writes() {
            sleep(CHECK_INTERVAL).await;
        }
    };

    tokio::select! {
        biased;
        outcome = unless_evicted(budget, sending) => outcome,
        () = blocks_writes => Err(end_pinning_response()),
    }
}

/// Runs the sending of a response that has a root of its own, as a list does. Fails if writes need the disk space that
/// it pins, or if old roots take too much memory and this is one of the oldest.
pub async fn unless_root_is_costly<T>(
    budget: &Pool,
    sending: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    budget.slow_readers().unless_evicted(pin!(unless_blocking_writes(budget, sending))).await
}

/// Runs work that pins old pages while it waits for a client. Fails if committed entries need their space. Unlike a
/// request, such an entry cannot be refused, so the client gets no grace.
pub async fn unless_evicted<T>(
    budget: &Pool,
    work: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let evictions_before = budget.reader_evictions();
    let eviction = async {
        while budget.reader_evictions() == evictions_before {
            sleep(CHECK_INTERVAL).await;
        }
    };

    tokio::select! {
        biased;
        outcome = work => outcome,
        () = eviction => Err(end_pinning_response()),
    }
}

fn end_pinning_response() -> Status {
    log::warn!("ended a slow response, because writes need the disk space that it pins");
    Status::new(Code::Unavailable, "trilith: the disk is full, and this response has taken too long")
}
