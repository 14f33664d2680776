//! Charges the buffers of a plain HTTP connection to the budget of the process.

use std::sync::Arc;

use trilith_rpc::holder::Holder;
use trilith_rpc::pool::{Pool, Reservation};

/// The memory of one client of the gateway or the v2 API. Clones share it.
#[derive(Debug, Clone)]
pub struct Memory(Holder);

/// A reservation that a client may hold indefinitely.
#[derive(Debug)]
pub struct Lasting(pub(super) Reservation);

impl Memory {
    pub(crate) fn new(budget: &Arc<Pool>) -> Memory {
        Memory(Holder::new(budget))
    }

    /// The client's account in the budget.
    pub fn holder(&self) -> &Holder {
        &self.0
    }

    /// Reserves memory that a client may hold indefinitely, if the budget stays within [`Memory::lasting_limit`].
    pub fn try_reserve_lasting(&self, bytes: usize) -> Option<Lasting> {
        let used = self.0.budget().used().saturating_add(bytes);
        (used <= self.lasting_limit()).then(|| Lasting(self.0.charge(bytes)))
    }

    /// The first half of the budget, in bytes. Lasting reservations leave the other, so they never make memory short.
    pub fn lasting_limit(&self) -> usize {
        self.0.budget().limit() / 2
    }
}
