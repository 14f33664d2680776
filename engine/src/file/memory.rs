//! Accounts for the memory of dirty nodes and their large keys and values.
//!
//! Bytes are counted on allocation and on drop. So the total includes the writer's nodes, frozen nodes, nodes waiting
//! to be dropped, and nodes that only an old root holds.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The memory counter of one store, in bytes. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Memory(Arc<AtomicUsize>);

/// Bytes that count towards the total until this value is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    memory: Memory,
    bytes: usize,
}

impl Memory {
    pub(crate) fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn reserve(&self, bytes: usize) -> Reservation {
        self.0.fetch_add(bytes, Ordering::Relaxed);
        Reservation { memory: self.clone(), bytes }
    }
}

impl Reservation {
    pub(crate) fn memory(&self) -> &Memory {
        &self.memory
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let total = self.memory.0.fetch_sub(self.bytes, Ordering::Relaxed);
        assert!(total >= self.bytes, "the total includes every live reservation");
    }
}
