//! The calls that wait until the leader has applied the entries that it had announced when they arrived.
//!
//! Each gets the revision at exactly that entry. A watcher that starts there misses no write that was sent after its
//! request, however long it has waited.

use std::collections::VecDeque;

use tokio::sync::oneshot;

/// Each waiter with its entry, oldest first.
#[derive(Debug, Default)]
pub(super) struct AnnouncedWaiters(VecDeque<(u64, oneshot::Sender<i64>)>);

impl AnnouncedWaiters {
    pub(super) fn add(&mut self, index: u64, responder: oneshot::Sender<i64>) {
        self.0.push_back((index, responder));
    }

    /// Whether a call needs the revision after this entry, which must therefore end its batch.
    pub(super) fn waits_for(&self, index: u64) -> bool {
        self.0.front().is_some_and(|(awaited, _)| *awaited <= index)
    }

    /// Responds to the calls whose entry is published, and forgets those that have given up.
    pub(super) fn release(&mut self, applied: u64, revision: i64) {
        while self.0.front().is_some_and(|(index, responder)| *index <= applied || responder.is_closed())
            && let Some((_, responder)) = self.0.pop_front()
        {
            // Fails only if the caller has stopped waiting.
            let _ = responder.send(revision);
        }
    }
}
