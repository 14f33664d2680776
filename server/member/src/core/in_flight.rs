//! The memory of this member's writes between their submission and their application.
//!
//! A write that raft has accepted holds memory even after its client has gone. So a client that cancels each write at
//! once must be held back like one that waits.

use std::collections::HashMap;
use std::time::Duration;

use trilith_rpc::pool::Reservation;

/// While abandoned writes hold more than this, no further write of a client enters the log.
const ABANDONED_BYTES_MAX: usize = 16 << 20;
/// The memory of an entry beside its data.
const ENTRY_OVERHEAD_BYTES: usize = 128;

#[derive(Debug, Default)]
pub(super) struct InFlight {
    /// The reservation of each large write in the bytes that may be in flight, by request id.
    turns: HashMap<u64, Reservation>,
    /// The start and the size of each write in the log whose client has gone, by request id.
    abandoned: HashMap<u64, (Duration, usize)>,
    abandoned_bytes: usize,
}

impl InFlight {
    pub(super) fn add_turn(&mut self, id: u64, turn: Reservation) {
        self.turns.insert(id, turn);
    }

    pub(super) fn abandon(&mut self, id: u64, started: Duration, data_bytes: usize) {
        self.abandoned.insert(id, (started, data_bytes + ENTRY_OVERHEAD_BYTES));
        self.abandoned_bytes += data_bytes + ENTRY_OVERHEAD_BYTES;
    }

    pub(super) fn is_full(&self) -> bool {
        self.abandoned_bytes > ABANDONED_BYTES_MAX
    }

    /// Ends a write that was applied or has failed.
    pub(super) fn finish(&mut self, id: u64) {
        // The checks spare small writes the hashing.
        if !self.turns.is_empty() {
            self.turns.remove(&id);
        }
        if !self.abandoned.is_empty() {
            self.abandoned_bytes -= self.abandoned.remove(&id).map_or(0, |(_, bytes)| bytes);
            self.assert_balanced();
        }
    }

    /// Gives up on the abandoned writes that started at or before `cutoff`.
    pub(super) fn expire(&mut self, cutoff: Duration) {
        for (id, (_, bytes)) in self.abandoned.extract_if(|_, (started, _)| *started <= cutoff) {
            self.turns.remove(&id);
            self.abandoned_bytes -= bytes;
        }
        self.assert_balanced();
    }

    fn assert_balanced(&self) {
        assert_eq!(self.abandoned.is_empty(), self.abandoned_bytes == 0, "each write returns its bytes");
    }
}
