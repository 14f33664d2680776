//! Lets the streams of a hub share a large pair. It is then in memory only once, and the previous pair of an event
//! is also read and decompressed only once.
//!
//! The table owns no pair. One lives for as long as a stream has it in its output.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use bytes::Bytes;
use trilith_engine::Revision;

/// The number of large pairs that a stream can have in its output.
const SLOTS: usize = 1024;

/// Consecutive transactions never collide, nor do the changes of one.
fn slot(change: Revision) -> usize {
    change.main.wrapping_add(change.sub) as usize % SLOTS
}

type Slot = (Revision, Weak<Bytes>);

/// Recently read pairs, each under the revision of a change. Empty until the first one is added.
#[derive(Debug, Default)]
pub(super) struct SharedPairs(Mutex<Vec<Slot>>);

struct Owner(Arc<Bytes>);

impl AsRef<[u8]> for Owner {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl SharedPairs {
    pub(super) fn get(&self, change: Revision) -> Option<Bytes> {
        Some(Bytes::from_owner(Owner(self.find(change)?)))
    }

    pub(super) fn add(&self, change: Revision, pair: Bytes) -> Bytes {
        Bytes::from_owner(Owner(self.insert(change, pair)))
    }

    pub(super) fn find(&self, change: Revision) -> Option<Arc<Bytes>> {
        self.slots().get(slot(change)).filter(|(found, _)| *found == change)?.1.upgrade()
    }

    pub(super) fn insert(&self, change: Revision, pair: Bytes) -> Arc<Bytes> {
        let (pair, mut slots) = (Arc::new(pair), self.slots());
        slots.resize_with(SLOTS, Slot::default);
        slots[slot(change)] = (change, Arc::downgrade(&pair));
        pair
    }

    fn slots(&self) -> MutexGuard<'_, Vec<Slot>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pair_is_found_by_its_own_change_while_a_stream_holds_it() {
        let change = |main, sub| Revision { main, sub };
        let pairs = SharedPairs::default();
        let held = pairs.add(change(7, 1), "pair".into());
        assert_eq!(pairs.get(change(7, 1)).unwrap().as_ptr(), held.as_ptr());
        for other in [change(8, 0), change(7 + SLOTS as i64, 1)] {
            assert_eq!(pairs.get(other), None, "{other:?}");
        }

        drop(held);
        assert_eq!(pairs.get(change(7, 1)), None);
    }
}
