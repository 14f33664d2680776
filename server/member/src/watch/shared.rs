//! Lets the streams of a hub share a large event once it is encoded. Its previous pair is then read and decompressed
//! only once.
//!
//! The table owns no event. One lives for as long as a stream has it in its output, and so is charged to that stream.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use bytes::Bytes;
use trilith_engine::Revision;

/// Twice the number of large events that a stream can have in its output.
const SLOTS: usize = 2048;

/// Names the bytes of an event.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct EventId {
    pub(super) revision: Revision,
    pub(super) has_previous: bool,
}

impl EventId {
    /// Consecutive transactions never collide, nor do the changes of one.
    fn slot(self) -> usize {
        let position = self.revision.main.wrapping_add(self.revision.sub) as usize;
        (position % (SLOTS / 2)) * 2 + usize::from(self.has_previous)
    }
}

type Slot = (EventId, Weak<Vec<u8>>);

/// Recently encoded events. Empty until the first one is added.
#[derive(Debug, Default)]
pub(super) struct SharedEvents(Mutex<Vec<Slot>>);

struct Owner(Arc<Vec<u8>>);

impl AsRef<[u8]> for Owner {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl SharedEvents {
    pub(super) fn get(&self, id: EventId) -> Option<Bytes> {
        let event = self.slots().get(id.slot()).filter(|(found, _)| *found == id)?.1.upgrade()?;
        Some(Bytes::from_owner(Owner(event)))
    }

    pub(super) fn add(&self, id: EventId, event: Vec<u8>) -> Bytes {
        let (event, mut slots) = (Arc::new(event), self.slots());
        slots.resize_with(SLOTS, Slot::default);
        slots[id.slot()] = (id, Arc::downgrade(&event));
        Bytes::from_owner(Owner(event))
    }

    fn slots(&self) -> MutexGuard<'_, Vec<Slot>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_found_by_its_own_id_while_a_stream_holds_it() {
        let id = |main, sub, has_previous| EventId { revision: Revision { main, sub }, has_previous };
        let events = SharedEvents::default();
        let held = events.add(id(7, 1, true), b"event".to_vec());
        assert_eq!(events.get(id(7, 1, true)).unwrap().as_ptr(), held.as_ptr());
        for other in [id(7, 1, false), id(8, 0, true), id(7 + SLOTS as i64, 1, true)] {
            assert_eq!(events.get(other), None, "{other:?}");
        }

        drop(held);
        assert_eq!(events.get(id(7, 1, true)), None);
    }
}
