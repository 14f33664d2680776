//! Tells a transfer that it must release its root, because committed changes need the space that the root pins.

use std::sync::Arc;

use trilith_disk::slice;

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

    /// Wraps a long read of the store, so that it fails after the eviction.
    pub(in crate::peer) fn canceling<T, F: FnOnce() -> T>(&self, read: F) -> impl FnOnce() -> T + use<T, F> {
        let eviction = self.clone();
        move || slice::run(move || !eviction.has_happened(), read)
    }
}
