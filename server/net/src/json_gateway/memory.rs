//! Accounts for the gateway's buffers.
//!
//! A call may hold [`FREE_BYTES`] in each direction without a reservation, so small calls never wait. The request of a
//! unary call waits for the pool, and is refused if its client stalls while others wait. Responses and streams are
//! never ended for that reason. Instead they share only half of the pool, so that the other half always becomes free.

use std::sync::Arc;

use trilith_rpc::pool::{Pool, Reservation};

/// The size up to which a buffer needs no reservation.
pub const FREE_BYTES: usize = 16 << 10;

/// The pool of the gateway and the v2 API. Clones share it.
#[derive(Debug, Clone)]
pub struct Memory {
    pool: Arc<Pool>,
    /// Counts the reservations that a client may hold indefinitely.
    lasting: Arc<Pool>,
}

/// A reservation that a client may hold indefinitely.
#[derive(Debug)]
pub struct Lasting {
    share: Reservation,
    _total: Reservation,
}

impl Lasting {
    pub(super) fn bytes(&self) -> usize {
        self.share.bytes()
    }
}

impl Memory {
    pub(crate) fn new(pool: Arc<Pool>) -> Memory {
        Memory { pool, lasting: Pool::new(0) }
    }

    /// Waits for memory that the caller gives up if its client stalls while [`Memory::is_short`].
    pub(super) async fn reserve(&self, bytes: usize) -> Reservation {
        // Waiting for more than half could take forever.
        let mut reservation = self.pool.reserve(bytes.min(self.pool.limit() / 2)).await;
        reservation.resize(bytes);
        reservation
    }

    /// Like [`Memory::reserve`], without waiting.
    pub(super) fn try_reserve(&self, bytes: usize) -> Option<Reservation> {
        let mut reservation = self.pool.try_reserve(bytes.min(self.pool.limit() / 2))?;
        reservation.resize(bytes);
        Some(reservation)
    }

    /// Whether another call has to wait for memory.
    pub(super) fn is_short(&self) -> bool {
        self.pool.try_reserve(0).is_none()
    }

    /// Waits for memory that a client may hold indefinitely.
    pub(super) async fn reserve_lasting(&self, bytes: usize) -> Lasting {
        let share = self.lasting().reserve(bytes).await;
        Lasting { share, _total: self.reserve(bytes).await }
    }

    /// Reserves memory that a client may hold indefinitely, if it is free.
    pub fn try_reserve_lasting(&self, bytes: usize) -> Option<Lasting> {
        let lasting = self.lasting();
        let share = lasting.try_reserve(bytes).filter(|_| bytes <= lasting.limit())?;
        Some(Lasting { share, _total: self.pool.try_reserve(bytes)? })
    }

    /// The most that lasting reservations may take together, in bytes.
    pub fn lasting_limit(&self) -> usize {
        self.pool.limit() / 2
    }

    /// The pool's size may change at any time.
    fn lasting(&self) -> &Arc<Pool> {
        self.lasting.set_limit(self.lasting_limit());
        &self.lasting
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rope::guarded;

    #[tokio::test]
    async fn lasting_reservations_leave_room_for_any_request() {
        let pool = Pool::new(100);
        let memory = Memory::new(Arc::clone(&pool));
        assert!(memory.try_reserve_lasting(51).is_none());
        let held = guarded([0; 2], memory.try_reserve_lasting(50).unwrap()).slice(1..);
        assert!(memory.try_reserve_lasting(1).is_none());

        let request = memory.reserve(500).await;
        assert_eq!((pool.used(), memory.is_short()), (550, true));
        drop((held, request));
        assert_eq!((pool.used(), memory.is_short()), (0, false));
    }
}
