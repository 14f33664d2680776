//! The reads that wait for the disk.
//!
//! A client can ask for more than the disk delivers in minutes. So connections take turns by bytes, and a read whose
//! caller has left is never begun.

use super::request::{APPLY_CONNECTION, ReadRequest};
use crate::turns::Turns;

#[derive(Debug)]
pub(super) struct Backlog<R> {
    reads: Turns<R>,
    len: usize,
}

impl<R> Backlog<R> {
    pub(super) const fn new() -> Self {
        Backlog { reads: Turns::new(), len: 0 }
    }

    /// The number of reads, including abandoned ones that have not had their turn.
    pub(super) fn len(&self) -> usize {
        self.len
    }
}

impl<R: ReadRequest> Backlog<R> {
    pub(super) fn push(&mut self, request: R) {
        let (_, bytes) = request.range();
        let connection = request.connection();
        let cost = if connection == APPLY_CONNECTION { 1 } else { bytes };
        self.reads.push(connection, cost, request);
        self.len += 1;
    }

    /// The next read that is still awaited.
    pub(super) fn pop(&mut self) -> Option<R> {
        loop {
            let request = self.reads.pop()?;
            self.len -= 1;
            if request.is_awaited() {
                return Some(request);
            }
        }
    }
}
