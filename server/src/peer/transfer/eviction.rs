//! Tells a transfer that it must release its root, because committed changes need the space that the root pins.
//!
//! The member gives its readers only a second for that. So whatever a transfer does or awaits while it holds its root
//! must go through [`Eviction`].

use std::sync::Arc;

use trilith_disk::slice;
use trilith_net::overload;

use crate::peer::Sink;

/// The member's next eviction of its readers.
#[derive(Clone)]
pub(in crate::peer) struct Eviction {
    member: Arc<dyn Sink>,
    evictions_before: usize,
}

impl Eviction {
    pub(in crate::peer) fn next_of(member: &Arc<dyn Sink>) -> Eviction {
        Eviction { member: Arc::clone(member), evictions_before: member.reader_evictions() }
    }

    pub(in crate::peer) fn has_happened(&self) -> bool {
        self.member.reader_evictions() != self.evictions_before
    }

    /// Whether a root must go that is only kept in case its transfer resumes. Such a root also yields to refused puts.
    pub(in crate::peer) fn ends_retention(&self) -> bool {
        self.has_happened() || self.member.needs_pinned_space()
    }

    /// Awaits a step of the transfer. Returns `None` if the eviction comes first.
    pub(in crate::peer) async fn interrupting<T>(&self, step: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            output = step => Some(output),
            () = overload::until(|| self.has_happened()) => None,
        }
    }

    /// Wraps a long read of the store, so that it fails after the eviction.
    pub(in crate::peer) fn canceling<T, F: FnOnce() -> T>(&self, read: F) -> impl FnOnce() -> T + use<T, F> {
        let eviction = self.clone();
        move || slice::run(move || !eviction.has_happened(), read)
    }
}
