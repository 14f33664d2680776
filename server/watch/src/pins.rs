//! Keeps history readable for responses that are sent from the store at a client's pace.
//!
//! A root pins the nodes that were dirty when it was published, so one root for each slow client would be unbounded.
//! But only a compaction changes history. All pins between two compactions therefore share one root, which follows
//! the writer until the second compaction.
//!
//! From then on, the root counts among the process's slow readers. If memory or disk space runs short, it is taken
//! from its pins, wherever they are: in a transfer or a queue.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use trilith_engine::{Reader, Root};
use trilith_rpc::slow_readers::{SlowReader, SlowReaders};

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The history as it was when the pin was taken.
#[derive(Clone)]
pub(super) struct HistoryPin(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    reader: Reader,
    compact_revision: i64,
    /// None after an eviction.
    root: Mutex<Option<Root>>,
    slow_readers: SlowReaders,
    /// Set once the root has stopped following the writer.
    slow_reader: OnceLock<SlowReader>,
    /// When writes first lacked disk space after that.
    blocks_writes_since: OnceLock<Duration>,
}

impl std::fmt::Debug for HistoryPin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("HistoryPin").field(&self.0.compact_revision).finish()
    }
}

impl HistoryPin {
    /// The newest root that has the pinned history. None if the pin was evicted.
    pub(super) fn root(&self) -> Option<Root> {
        self.advance();
        lock(&self.0.root).clone()
    }

    pub(super) fn is_evicted(&self) -> bool {
        lock(&self.0.root).is_none()
    }

    pub(super) fn compact_revision(&self) -> i64 {
        self.0.compact_revision
    }

    /// Moves to the newest root. Returns false if a compaction prevents that.
    fn advance(&self) -> bool {
        let mut root = lock(&self.0.root);
        let newest = self.0.reader.root();
        if root.is_some() && newest.view().compact_revision() == self.0.compact_revision {
            *root = Some(newest);
            return true;
        }

        self.0.slow_reader.get_or_init(|| {
            let shared = Arc::downgrade(&self.0);
            self.0.slow_readers.add(move || {
                if let Some(pin) = HistoryPin::upgrade(&shared) {
                    pin.evict();
                }
            })
        });
        false
    }

    fn upgrade(shared: &Weak<Shared>) -> Option<HistoryPin> {
        shared.upgrade().map(HistoryPin)
    }

    fn evict(&self) {
        // The writer takes this lock too, so the nodes are freed after it is released.
        let root = lock(&self.0.root).take();
        drop(root);
    }
}

/// Hands out pins. It holds no root itself.
#[derive(Debug)]
pub(super) struct Pins {
    /// The oldest comes first. Only the last can still follow the writer.
    generations: Mutex<Vec<Weak<Shared>>>,
    slow_readers: SlowReaders,
}

impl Pins {
    pub(super) fn new(slow_readers: SlowReaders) -> Pins {
        Pins { generations: Mutex::default(), slow_readers }
    }

    /// Pins the current history.
    pub(super) fn pin(&self, reader: &Reader) -> HistoryPin {
        let mut generations = lock(&self.generations);
        if let Some(pin) = generations.last().and_then(HistoryPin::upgrade).filter(HistoryPin::advance) {
            return pin;
        }

        let root = reader.root();
        let shared = Arc::new(Shared {
            reader: reader.clone(),
            compact_revision: root.view().compact_revision(),
            root: Mutex::new(Some(root)),
            slow_readers: self.slow_readers.clone(),
            slow_reader: OnceLock::new(),
            blocks_writes_since: OnceLock::new(),
        });
        generations.retain(|generation| generation.strong_count() > 0);
        generations.push(Arc::downgrade(&shared));
        HistoryPin(shared)
    }

    /// Moves the latest pins to the newest root, which releases the one that they held.
    pub(super) fn advance(&self) {
        if let Some(pin) = lock(&self.generations).last().and_then(HistoryPin::upgrade) {
            pin.advance();
        }
    }

    /// See [`Hub::release_old_pages`](crate::Hub::release_old_pages).
    pub(super) fn release_old_pages(&self, now: Duration, grace: Duration) -> bool {
        let pins = Vec::from_iter(lock(&self.generations).iter().filter_map(HistoryPin::upgrade));
        let mut has_evicted = false;
        for pin in pins {
            if pin.is_evicted() || pin.advance() {
                continue;
            }

            let since = *pin.0.blocks_writes_since.get_or_init(|| now);
            if now >= since + grace {
                pin.evict();
                has_evicted = true;
            }
        }
        has_evicted
    }
}
