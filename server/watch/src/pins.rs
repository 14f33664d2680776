//! Keeps history readable for responses that are sent from the store at a client's pace.
//!
//! A root pins the nodes that were dirty when it was published, so one root for each slow client would be unbounded.
//! But only a compaction changes history. All pins between two compactions therefore share one root, which follows
//! the writer until the second compaction.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use trilith_engine::{Reader, Root};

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
    root: Mutex<Root>,
}

impl std::fmt::Debug for HistoryPin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("HistoryPin").field(&self.0.compact_revision).finish()
    }
}

impl HistoryPin {
    /// The newest root that has the pinned history.
    pub(super) fn root(&self) -> Root {
        self.advance();
        lock(&self.0.root).clone()
    }

    pub(super) fn compact_revision(&self) -> i64 {
        self.0.compact_revision
    }

    /// Moves to the newest root. Returns false if a compaction prevents that.
    fn advance(&self) -> bool {
        let mut root = lock(&self.0.root);
        let newest = self.0.reader.root();
        let has_history = newest.view().compact_revision() == self.0.compact_revision;
        if has_history {
            *root = newest;
        }
        has_history
    }
}

/// Hands out pins. It holds no root itself.
#[derive(Debug, Default)]
pub(super) struct Pins(Mutex<Weak<Shared>>);

impl Pins {
    /// Pins the current history.
    pub(super) fn pin(&self, reader: &Reader) -> HistoryPin {
        let mut latest = lock(&self.0);
        if let Some(pin) = latest.upgrade().map(HistoryPin).filter(HistoryPin::advance) {
            return pin;
        }

        let root = reader.root();
        let compact_revision = root.view().compact_revision();
        let shared = Arc::new(Shared { reader: reader.clone(), compact_revision, root: Mutex::new(root) });
        *latest = Arc::downgrade(&shared);
        HistoryPin(shared)
    }

    /// Moves the latest pins to the newest root, which releases the one that they held.
    pub(super) fn advance(&self) {
        if let Some(shared) = lock(&self.0).upgrade() {
            HistoryPin(shared).advance();
        }
    }
}
