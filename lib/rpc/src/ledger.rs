//! Lists the clients that keep lasting memory, and evicts the largest when it runs out.

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use tokio::sync::Notify;

/// A client that keeps no more than this is no large holder. It is enough for a watch stream with a few watchers, and
/// a stream of renewals.
pub(crate) const SMALL_BYTES_MAX: usize = 24 << 10;
/// What a burst of twenty calls leaves. That much does not make a client with streams or leases a large holder, or it
/// would pay for a leak of connections that are each a little smaller.
const ORDINARY_BURST_BYTES: usize = 32 << 10;

/// The memory of a lease on the leader, with its place in the queue of expiries.
pub(crate) const LEASE_BYTES: usize = 256;

/// One client's line in the ledger.
#[derive(Debug, Default)]
pub(crate) struct Entry {
    pub(crate) address: Option<SocketAddr>,
    pub(crate) held: Arc<AtomicUsize>,
    /// What only the end of the connection frees.
    pub(crate) overhead: Arc<AtomicUsize>,
    /// Each of the client's leases has a clone.
    pub(crate) leases: Arc<()>,
    /// Whether a call is in progress, and whether one has ever been.
    pub(crate) has_calls: AtomicBool,
    pub(crate) has_called: AtomicBool,
    pub(crate) is_evicted: AtomicBool,
    pub(crate) eviction: Notify,
}

#[derive(Debug, Default)]
pub(crate) struct Ledger {
    entries: Mutex<Vec<Weak<Entry>>>,
    /// What the largest client kept at the last review. 0 if no client would be evicted.
    largest_bytes: AtomicUsize,
    /// The charge for the leases of all clients.
    pub(crate) lease_bytes: AtomicUsize,
    /// See [`crate::lasting::is_critical`].
    pub(crate) is_critical: AtomicBool,
    /// See [`crate::lasting::awaits_closing`].
    pub(crate) awaits_closing: AtomicBool,
    /// See [`crate::lasting::is_nearly_exhausted`].
    pub(crate) is_nearly_exhausted: AtomicBool,
    /// See [`crate::lasting::set_uncharged`].
    pub(crate) uncharged_bytes: AtomicUsize,
}

impl Ledger {
    fn entries(&self) -> MutexGuard<'_, Vec<Weak<Entry>>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lists a client for as long as its entry lives.
    pub(crate) fn add(&self, entry: &Arc<Entry>) {
        let entries = &mut *self.entries();
        if entries.len() == entries.capacity() {
            entries.retain(|entry| entry.strong_count() > 0);
            // With room to spare, the passes take constant time for each client.
            entries.reserve(entries.len());
        }
        entries.push(Arc::downgrade(entry));
    }

    /// What the client keeps that would be evicted first.
    pub(crate) fn largest_bytes(&self) -> Option<usize> {
        Some(self.largest_bytes.load(Relaxed)).filter(|bytes| *bytes > 0)
    }

    /// Evicts the largest clients until they free `excess_bytes`, or until the large ones together keep at most
    /// `tolerated_bytes`. Returns the memory that evicted large clients have yet to free.
    pub(crate) fn review(&self, excess_bytes: usize, tolerated_bytes: usize) -> usize {
        let mut leaving_bytes = 0;
        let mut most_lease_bytes = 0;
        let mut large = Vec::new();
        for entry in self.entries().iter().filter_map(Weak::upgrade) {
            let ignored_bytes = if entry.has_state() { ORDINARY_BURST_BYTES } else { 0 };
            let held = entry.held.load(Relaxed) + entry.overhead.load(Relaxed).saturating_sub(ignored_bytes);
            most_lease_bytes = most_lease_bytes.max(entry.lease_bytes());
            if held <= SMALL_BYTES_MAX {
                continue;
            }
            if entry.is_evicted.load(Relaxed) {
                leaving_bytes += held;
            } else {
                large.push((held, entry));
            }
        }
        large.sort_unstable_by_key(|(held, _)| Reverse(*held));

        let mut large_bytes: usize = large.iter().map(|(held, _)| held).sum();
        // No eviction frees a lease, and other clients do not pay for one that has filled the pool with them.
        if most_lease_bytes > large_bytes {
            large.clear();
        }
        let largest = large.first().filter(|_| large_bytes > tolerated_bytes);
        // Until an evicted client is gone, the others keep the share that it was evicted for.
        if leaving_bytes == 0 {
            self.largest_bytes.store(largest.map_or(0, |(held, _)| *held), Relaxed);
        }

        for (held, entry) in large {
            if leaving_bytes >= excess_bytes || large_bytes <= tolerated_bytes {
                break;
            }
            entry.evict();
            leaving_bytes += held;
            large_bytes -= held;
        }
        leaving_bytes
    }

    /// Evicts idle clients whose connections have grown with their calls, until they free `excess_bytes`, or until the
    /// growth of the others is at most `tolerated_bytes`. That memory does not return with the client.
    pub(crate) fn evict_grown(&self, excess_bytes: usize, tolerated_bytes: usize) {
        let entries = Vec::from_iter(self.entries().iter().filter_map(Weak::upgrade));
        // Calls also leave grown buffers and gaps in the allocator's pages. Only their total is known.
        let uncharged_share = self.uncharged_bytes.load(Relaxed) / entries.len().max(1);

        let mut grown = Vec::new();
        for entry in entries {
            if entry.has_called.load(Relaxed) && !entry.has_calls.load(Relaxed) && !entry.has_state() {
                grown.push((entry.overhead.load(Relaxed) + uncharged_share, entry));
            }
        }
        // Those that are already leaving count first.
        grown.sort_by_cached_key(|(growth, entry)| (!entry.is_evicted.load(Relaxed), Reverse(*growth)));

        let grown_bytes: usize = grown.iter().map(|(growth, _)| growth).sum();
        let wanted_bytes = excess_bytes.min(grown_bytes.saturating_sub(tolerated_bytes));
        let mut freed_bytes = 0;
        for (growth, entry) in grown {
            if freed_bytes >= wanted_bytes {
                break;
            }
            entry.evict_with(
                "closing an idle connection that has grown with its calls, because new clients need its memory; \
                 raise the memory limit",
            );
            freed_bytes += growth;
        }
    }

    /// Evicts the largest client if it keeps more than `bytes_min`. Returns whether it does.
    pub(crate) fn evict_largest(&self, bytes_min: usize) -> bool {
        let held = |entry: &Arc<Entry>| entry.held.load(Relaxed);
        let largest = self.entries().iter().filter_map(Weak::upgrade).max_by_key(held);
        let Some(largest) = largest.filter(|entry| held(entry) > bytes_min) else { return false };
        largest.evict();
        true
    }
}

impl Entry {
    pub(crate) fn lease_bytes(&self) -> usize {
        (Arc::strong_count(&self.leases) - 1) * LEASE_BYTES
    }

    /// Whether the client has streams or leases. A lost connection can end a quiet watcher for good, and a client that
    /// cannot come back in time loses its leases.
    pub(crate) fn has_state(&self) -> bool {
        self.held.load(Relaxed) > 0 || self.lease_bytes() > 0
    }

    pub(crate) fn evict(&self) {
        self.evict_with(
            "closing the connection that holds the most memory, because other clients need it; \
             check that client for leaked watchers and streams, or raise the memory limit",
        );
    }

    fn evict_with(&self, warning: &str) {
        if !self.is_evicted.swap(true, Relaxed) {
            let held = self.held.load(Relaxed) + self.overhead.load(Relaxed);
            log::warn!(remote = self.remote().as_str(), "held-bytes" = held; "{warning}");
            self.eviction.notify_one();
        }
    }

    /// The client's address for the log.
    pub(crate) fn remote(&self) -> String {
        self.address.map_or_else(|| "local".to_owned(), |address| address.to_string())
    }
}
