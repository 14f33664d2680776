//! Committed entries that are not applied yet, and the look-ahead that loads their pages.
//!
//! Entries are applied in order, so the writer alone would read cold pages one at a time, with its thread blocked.
//! Instead the queue has the pages for a window of entries loaded concurrently, and holds the entries back meanwhile.
//! Entries are *released* from the front once they may be applied. The window follows the released entries.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use trilith_disk::APPLY_CONNECTION;
use trilith_engine::View;
use trilith_raft::{Body, Committed};
use trilith_rpc::runtime::Task;
use trilith_rpc::scope::{self, Scope};
use trilith_state::apply::command::{self, Request};
use trilith_state::apply::prefetch::Prefetch;

use super::proposals::Proposals;
use super::shared::Shared;

/// The most commands in a window. Their pages fit into the smallest cache.
const MAX_WINDOW_COMMANDS: usize = 256;

#[derive(Debug, Default)]
pub(super) struct ApplyQueue {
    entries: VecDeque<Committed>,
    bytes: usize,
    /// The number of entries at the front that may be applied.
    released: usize,
    loading: Option<Window>,
}

/// The entries after the released ones, while their pages are being loaded.
struct Window {
    entries: usize,
    loaded: Task,
    /// When the entries are released even without their pages. If the disk hangs, the member then stops responding,
    /// and so cannot remain the leader.
    deadline: Duration,
}

impl fmt::Debug for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Window").field("entries", &self.entries).finish_non_exhaustive()
    }
}

impl ApplyQueue {
    /// Takes all entries from `committed`.
    pub(super) fn append(&mut self, committed: &mut Vec<Committed>) {
        self.bytes += committed.iter().map(memory_bytes).sum::<usize>();
        if self.entries.is_empty() {
            // Exchanging the buffers avoids a copy of the whole log after a restart.
            *committed = std::mem::replace(&mut self.entries, std::mem::take(committed).into()).into();
        } else {
            self.entries.extend(committed.drain(..));
        }
    }

    /// Returns entries to the front: after a rollback, or for a long entry.
    pub(super) fn put_back(&mut self, entries: Vec<Committed>) {
        self.hold_all();
        for entry in entries.into_iter().rev() {
            self.bytes += memory_bytes(&entry);
            self.entries.push_front(entry);
        }
    }

    /// Takes the first entry, released or not.
    pub(super) fn take_first(&mut self) -> Option<Committed> {
        (self.released, self.loading) = (1, None);
        self.pop()
    }

    pub(super) fn last_index(&self) -> Option<u64> {
        self.entries.back().map(|entry| entry.index)
    }

    /// The memory that the entries hold.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether entries wait for the disk. The core is woken when that ends.
    pub(super) fn is_loading(&self) -> bool {
        self.loading.is_some()
    }

    /// Whether there are entries that do not wait for the disk.
    pub(super) fn has_work(&self) -> bool {
        self.has_released() || !(self.entries.is_empty() || self.is_loading())
    }

    pub(super) fn has_released(&self) -> bool {
        self.released > 0
    }

    /// Takes the next entry if it is released.
    pub(super) fn pop(&mut self) -> Option<Committed> {
        self.released = self.released.checked_sub(1)?;
        let entry = self.entries.pop_front()?;
        self.bytes -= memory_bytes(&entry);
        assert_eq!(self.entries.is_empty(), self.bytes == 0, "each entry returns its bytes");
        Some(entry)
    }

    /// Releases all entries, whether or not their pages are cached.
    pub(super) fn release_all(&mut self) {
        (self.released, self.loading) = (self.entries.len(), None);
    }

    /// Takes back all releases, so that the look-ahead sees the remaining entries.
    pub(super) fn hold_all(&mut self) {
        (self.released, self.loading) = (0, None);
    }

    /// Releases the next entries whose pages are cached, and has the pages of those after them loaded.
    pub(super) fn release_cached(&mut self, view: View<'_>, proposals: &Proposals, shared: &Arc<Shared>) {
        if !self.has_released() && !self.is_loading() {
            self.look_ahead(view, proposals, shared);
        }

        let Some(window) = &mut self.loading else { return };
        let waker = Waker::from(Arc::clone(shared));
        if window.loaded.as_mut().poll(&mut Context::from_waker(&waker)).is_ready()
            || shared.now() >= window.deadline
        {
            self.released += window.entries;
            assert!(self.released <= self.entries.len(), "a window covers only queued entries");
            self.loading = None;
        }
    }

    /// Releases entries up to the first one that misses a page, and starts to load a window from there on.
    fn look_ahead(&mut self, view: View<'_>, proposals: &Proposals, shared: &Shared) {
        let mut prefetch = Prefetch::without_responses();
        let (mut commands, mut held_back) = (0, 0);
        for entry in &self.entries {
            if let Body::Normal(data) = &entry.body
                && let Ok(Request { id, command: Some(command), .. }) = command::decode(data.clone())
                // The handler of a client's request has loaded its pages before proposing it.
                && !proposals.is_from_client(id)
            {
                prefetch.add(view, &command);
                commands += 1;
            }
            match prefetch.misses().is_empty() {
                true => self.released += 1,
                false => held_back += 1,
            }
            if commands == MAX_WINDOW_COMMANDS || prefetch.misses().is_full() {
                break;
            }
        }

        if held_back > 0 {
            let loaded = prefetch.load(shared.runtime, shared.reader.clone());
            let loaded = Scope::new(APPLY_CONNECTION).enter(|| scope::for_current_connection(loaded));
            // The store records damage, and the writer meets it again if the page matters.
            let loaded = Box::pin(async move { drop(loaded.await) });
            let deadline = shared.now() + shared.limits.request_timeout;
            self.loading = Some(Window { entries: held_back, loaded, deadline });
        }
    }
}

fn memory_bytes(entry: &Committed) -> usize {
    size_of::<Committed>() + if let Body::Normal(data) = &entry.body { data.len() } else { 0 }
}

/// Asks for a step of the core.
impl Wake for Shared {
    fn wake(self: Arc<Self>) {
        // A closed core waits for no page.
        let _ = self.inbox.push(|_| ());
    }
}
