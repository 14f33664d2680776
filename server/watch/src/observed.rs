//! Holds the large values that the observers of elections are sending. Each is in memory, and charged, only once.
//!
//! An observer keeps its value until its client has read it. So the values together must fit into the budget, and
//! observers wait before they read further ones from the store.

use std::sync::Arc;

use bytes::Bytes;
use trilith_engine::Revision;
use trilith_rpc::pool::{Pool, Reservation, Reserve};

use super::shared::SharedPairs;

/// The observers that may read at a time. Each has its own copy of a value until it shares that.
const READERS_MAX: usize = 8;

/// The values of all observers of a hub.
#[derive(Debug)]
pub struct ObservedValues {
    values: SharedPairs,
    budget: Arc<Pool>,
    /// Counts the values, and room for those being read. The budget itself may stay overdrawn for any time.
    room: Arc<Pool>,
}

/// One observer's reference to a value.
#[derive(Debug)]
pub struct ObservedValue(Arc<Bytes>);

struct Charged {
    value: Bytes,
    _memory: [Reservation; 2],
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.value
    }
}

impl ObservedValues {
    pub(super) fn new(budget: &Arc<Pool>) -> ObservedValues {
        ObservedValues { values: SharedPairs::default(), budget: Arc::clone(budget), room: Pool::new(0) }
    }

    /// Waits until an observer may read a value. It must share that before it waits for anything else.
    pub fn reserve_read(&self) -> Reserve {
        self.room.set_limit(self.budget.limit());
        self.room.reserve(self.budget.limit() / READERS_MAX)
    }

    /// Finds another observer's copy of a value that was written at this revision, or else offers this copy.
    pub fn share(&self, revision: i64, value: Bytes) -> ObservedValue {
        let change = Revision { main: revision, sub: 0 };
        if let Some(shared) = self.values.find(change).filter(|shared| **shared == value) {
            return ObservedValue(shared);
        }
        let _memory = [&self.budget, &self.room].map(|pool| pool.charge(value.len()));
        ObservedValue(self.values.insert(change, Bytes::from_owner(Charged { value, _memory })))
    }
}

impl ObservedValue {
    /// The value, which stays charged for as long as any slice of it lives.
    pub fn bytes(&self) -> Bytes {
        Bytes::clone(&self.0)
    }

    /// This observer's part of the value's memory, in bytes.
    pub fn held_bytes(&self) -> usize {
        self.0.len().div_ceil(Arc::strong_count(&self.0))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn a_value_is_charged_once_and_its_observers_hold_equal_parts() {
        let budget = Pool::new(1000);
        let values = ObservedValues::new(&budget);
        let [first, second] = [(); 2].map(|()| values.share(7, vec![1; 300].into()));
        assert_eq!((budget.used(), first.held_bytes()), (300, 150));

        let other = values.share(7, vec![2; 300].into());
        assert_eq!((budget.used(), other.bytes()[0]), (600, 2));

        drop((second, other));
        assert_eq!((budget.used(), first.held_bytes()), (300, 300));
    }

    #[test]
    fn reads_wait_for_other_values_but_not_for_the_rest_of_the_budget() {
        let budget = Pool::new(1000);
        let values = ObservedValues::new(&budget);
        let mut cx = Context::from_waker(Waker::noop());
        let _overdraft = budget.charge(2000);
        let held = values.share(7, vec![1; 900].into());

        let mut read = pin!(values.reserve_read());
        assert!(read.as_mut().poll(&mut cx).is_pending());
        drop(held);
        assert!(read.poll(&mut cx).is_ready());
    }
}
