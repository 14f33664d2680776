//! The newest state of the cluster that the proxy has shown to any client. Cached results must be at least as new.
//!
//! All counters only grow.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicI64, AtomicU64};

/// The newest revision and the changes to authentication that passed through the proxy. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Watermark(Arc<Counters>);

#[derive(Debug, Default)]
struct Counters {
    revision: AtomicI64,
    auth_epoch: AtomicU64,
    errors: AtomicU64,
}

impl Watermark {
    /// Records a revision. Call this before a client receives it.
    pub(crate) fn observe(&self, revision: i64) {
        self.0.revision.fetch_max(revision, SeqCst);
    }

    /// The highest revision shown to any client.
    pub(crate) fn revision(&self) -> i64 {
        self.0.revision.load(SeqCst)
    }

    /// Records an error response. It has no revision, but may still reveal a write, as "lease not found" does.
    pub(crate) fn observe_error(&self) {
        self.0.errors.fetch_add(1, SeqCst);
    }

    /// A number that grows whenever clients may have learnt of a change without its revision.
    pub(crate) fn epoch(&self) -> u64 {
        self.0.errors.load(SeqCst) + self.auth_epoch()
    }

    /// Records that users, roles or permissions may have changed.
    pub(crate) fn auth_changed(&self) {
        self.0.auth_epoch.fetch_add(1, SeqCst);
    }

    /// A number that grows with each [`Watermark::auth_changed`].
    pub(crate) fn auth_epoch(&self) -> u64 {
        self.0.auth_epoch.load(SeqCst)
    }
}
