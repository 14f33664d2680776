//! What the proxy's clients may know about the cluster. Cached results must be at least as new.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicI64, AtomicU64};

/// The newest revision and the changes to authentication that passed through the proxy. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Seen(Arc<Counters>);

#[derive(Debug, Default)]
struct Counters {
    revision: AtomicI64,
    auth_epoch: AtomicU64,
}

impl Seen {
    /// Records a revision. Call this before a client receives it.
    pub fn observe(&self, revision: i64) {
        self.0.revision.fetch_max(revision, SeqCst);
    }

    /// The highest revision shown to any client.
    pub fn revision(&self) -> i64 {
        self.0.revision.load(SeqCst)
    }

    /// Records that users, roles or permissions may have changed.
    pub fn auth_changed(&self) {
        self.0.auth_epoch.fetch_add(1, SeqCst);
    }

    /// A number that grows with each [`Seen::auth_changed`].
    pub fn auth_epoch(&self) -> u64 {
        self.0.auth_epoch.load(SeqCst)
    }
}
