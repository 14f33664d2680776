//! Finds the connections whose streams keep the budget short, because their clients do not read.
//!
//! A long-lived stream never waits for the budget, and its unwritten output cannot be taken back. So thousands of
//! stalled streams can fill the budget. They count as one transfer for each connection: a client that reads serves its
//! streams in turn, so a single stream may see no progress for a long time.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::time::sleep;
use trilith_rpc::pool::{Pool, Stall};

use crate::overload::{self, CHECK_INTERVAL, STALL_CHECKS};

/// A client is stalled if it would need this many further periods for the output that has already waited for one.
const DRAIN_PERIODS_MAX: usize = 16;

/// The output of all long-lived streams of a connection.
#[derive(Debug, Default)]
pub(crate) struct StreamOutput {
    unwritten_bytes: AtomicUsize,
    /// A running total, which may wrap.
    written_bytes: AtomicUsize,
}

impl StreamOutput {
    pub(crate) fn add(&self, bytes: usize) {
        self.unwritten_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Records that h2 has written or discarded bytes.
    pub(crate) fn remove(&self, bytes: usize) {
        self.unwritten_bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    fn unwritten_bytes(&self) -> usize {
        self.unwritten_bytes.load(Ordering::Relaxed)
    }

    /// Completes when the connection must close, so that others get the memory. Clients resume their streams then.
    /// A client does not count as stalled while its window updates wait for the connection's turn.
    pub(crate) async fn eviction(&self, budget: &Pool, awaits_turn: impl Fn() -> bool) {
        loop {
            overload::shortage(budget).await;
            if Box::pin(self.must_end(budget, &awaits_turn)).await {
                return;
            }
        }
    }

    /// Observes the client for as long as it holds a part of a short budget.
    async fn must_end(&self, budget: &Pool, awaits_turn: impl Fn() -> bool) -> bool {
        let mut stall: Option<Stall<'_>> = None;
        while budget.is_short() && self.unwritten_bytes() > 0 {
            let unwritten_before = self.unwritten_bytes();
            let written_before = self.written_bytes.load(Ordering::Relaxed);
            for _ in 0..STALL_CHECKS {
                sleep(CHECK_INTERVAL).await;
                if awaits_turn() {
                    return false;
                }
                if stall.as_ref().is_some_and(|stall| stall.must_end(self.unwritten_bytes())) {
                    return true;
                }
            }

            let written = self.written_bytes.load(Ordering::Relaxed).wrapping_sub(written_before);
            let overdue = unwritten_before.saturating_sub(written);
            stall = (overdue / DRAIN_PERIODS_MAX > written).then(|| budget.stall(overdue));
        }
        false
    }
}

/// Logs that a connection is closed because it does not read its events or responses.
pub(crate) fn log_eviction(remote: Option<SocketAddr>, unread: &str) {
    let remote = remote.map_or_else(|| "local".to_owned(), |address| address.to_string());
    log::warn!(remote = remote.as_str();
        "closed a connection that reads no {unread}, because others need the memory; \
         check that client for leaks, or raise the memory limit");
}
