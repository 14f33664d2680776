//! Decides which client pays when the budget is short.
//!
//! A holder is charged for the bytes that it holds. While the budget is short, each may hold a fraction of the memory
//! that is still free, as ports do in the shared buffer of a switch (dynamic thresholds). So the largest holder
//! reaches its share first, and no list of holders is needed.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::pool::{Pool, Reservation};

/// A holder may always have this much, so that a quiet client is always served.
pub const FREE_BYTES: usize = 16 << 10;
/// A holder's share of a short budget is the headroom divided by this.
const SHARE_DIVISOR: usize = 32;
/// The same for an upload. It gets more, because its memory returns only after its end has arrived.
const UPLOAD_DIVISOR: usize = 8;

/// The memory of one client. Clones share it.
#[derive(Debug, Clone)]
pub struct Holder {
    budget: Arc<Pool>,
    held: Arc<AtomicUsize>,
}

impl Holder {
    /// Creates a holder that holds nothing.
    pub fn new(budget: &Arc<Pool>) -> Holder {
        Holder { budget: Arc::clone(budget), held: Arc::default() }
    }

    /// The pool that all holders share.
    pub fn budget(&self) -> &Arc<Pool> {
        &self.budget
    }

    /// The sum of the holder's charges, in bytes.
    pub fn held(&self) -> usize {
        self.held.load(Ordering::Relaxed)
    }

    /// Counts bytes until the result is dropped. Never waits, so it may overdraw the budget.
    pub fn charge(&self, bytes: usize) -> Reservation {
        self.budget.charge(bytes).held_by(&self.held)
    }

    /// Charges bytes that the caller is about to allocate. Waits for its turn while the budget is full. The caller
    /// must keep polling the future or drop it.
    pub async fn reserve(&self, bytes: usize) -> Reservation {
        let mut memory = self.budget.reserve(bytes.min(self.budget.turn_bytes_max())).await;
        memory.resize(bytes);
        memory.held_by(&self.held)
    }

    /// Whether the holder may take further bytes that it returns soon, or gives up if its client stalls.
    pub fn has_room(&self, bytes: usize) -> bool {
        !self.budget.is_short_with(bytes) || self.held().saturating_add(bytes) <= self.share(SHARE_DIVISOR)
    }

    /// Whether the budget is short, and the holder has more than its share.
    pub fn is_over(&self) -> bool {
        !self.has_room(0)
    }

    /// Whether the holder may take further bytes that cannot be taken back. Alone, it never makes the budget short.
    pub fn may_keep(&self, bytes: usize) -> bool {
        self.held().saturating_add(bytes) <= self.share(2)
    }

    /// Whether an upload may go on, for which `received` bytes are charged. Those do not count against it: the uploads
    /// that are nearest their end go first, so that incomplete ones do not block each other.
    pub fn may_receive(&self, received: usize, missing: usize) -> bool {
        let others = self.held().saturating_sub(received);
        !self.budget.is_short() || others.saturating_add(missing) <= self.share(UPLOAD_DIVISOR)
    }

    fn share(&self, divisor: usize) -> usize {
        (self.budget.headroom() / divisor).max(FREE_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn holders_are_over_their_share_in_the_order_of_their_size() {
        let budget = Pool::new(80 * MIB);
        let holders = [(); 3].map(|()| Holder::new(&budget));
        let charges =
            [holders[0].charge(59 * MIB), holders[1].charge(MIB / 2), holders[2].charge(FREE_BYTES)];
        for (others, over) in [(0, 0), (1, 1), (20, 2), (900, 2)] {
            let _others = budget.charge(others * MIB);
            assert_eq!(holders.each_ref().map(Holder::is_over), [0, 1, 2].map(|rank| rank < over));
        }
        drop(charges);
        assert_eq!((holders[0].held(), budget.used()), (0, 0));
    }

    #[test]
    fn an_upload_near_its_end_goes_first() {
        let holder = Holder::new(&Pool::new(80 * MIB));
        assert!(holder.may_receive(0, usize::MAX));
        let _charges = (holder.charge(10 * MIB), holder.budget().charge(70 * MIB));
        assert!(holder.may_receive(10 * MIB, MIB));
        assert!(!holder.may_receive(10 * MIB, 2 * MIB) && !holder.may_receive(0, MIB));
    }
}
