//! The interface between a node and its write-ahead log.
//!
//! A running member uses [`Wal`]. Tests substitute a log that delays completions, to explore interleavings of disk and
//! network.

use std::os::fd::BorrowedFd;

use trilith_proto::{raftpb, walpb};
use trilith_wal::{EntryRef, Stats, Ticket, Wal, WalError};

/// A log that batches records and acknowledges them in order. [`Wal`] documents the contract.
pub trait Log {
    /// See [`Wal::append`].
    fn append<'a>(
        &mut self,
        entries: impl IntoIterator<Item = EntryRef<'a>>,
        hard_state: Option<&raftpb::HardState>,
        must_sync: bool,
    ) -> Ticket;
    /// See [`Wal::append_snapshot`].
    fn append_snapshot(&mut self, snapshot: &walpb::Snapshot) -> Ticket;
    /// See [`Wal::poll`].
    fn poll(&mut self) -> Result<Ticket, WalError>;
    /// See [`Wal::flush`].
    fn flush(&mut self) -> Result<Ticket, WalError>;
    /// See [`Wal::event_fd`].
    fn event_fd(&self) -> Option<BorrowedFd<'_>>;
    /// See [`Wal::release_to`].
    fn release_to(&mut self, index: u64) -> Result<(), WalError>;
    /// See [`Wal::purge_released`].
    fn purge_released(&mut self) -> Result<(), WalError> {
        Ok(())
    }
    /// See [`Wal::is_full`].
    fn is_full(&self) -> bool {
        false
    }
    /// See [`Wal::has_room`].
    fn has_room(&self) -> bool {
        !self.is_full()
    }
    /// See [`Wal::retry`].
    fn retry(&mut self) -> Result<(), WalError> {
        Ok(())
    }
    /// See [`Wal::stats`]. None for a log without files.
    fn stats(&self) -> Option<&Stats> {
        None
    }
}

impl Log for Wal {
    fn append<'a>(
        &mut self,
        entries: impl IntoIterator<Item = EntryRef<'a>>,
        hard_state: Option<&raftpb::HardState>,
        must_sync: bool,
    ) -> Ticket {
        Wal::append(self, entries, hard_state, must_sync)
    }

    fn append_snapshot(&mut self, snapshot: &walpb::Snapshot) -> Ticket {
        Wal::append_snapshot(self, snapshot)
    }

    fn poll(&mut self) -> Result<Ticket, WalError> {
        Wal::poll(self)
    }

    fn flush(&mut self) -> Result<Ticket, WalError> {
        Wal::flush(self)
    }

    fn event_fd(&self) -> Option<BorrowedFd<'_>> {
        Wal::event_fd(self)
    }

    fn release_to(&mut self, index: u64) -> Result<(), WalError> {
        Wal::release_to(self, index)
    }

    fn purge_released(&mut self) -> Result<(), WalError> {
        Wal::purge_released(self)
    }

    fn is_full(&self) -> bool {
        Wal::is_full(self)
    }

    fn has_room(&self) -> bool {
        Wal::has_room(self)
    }

    fn retry(&mut self) -> Result<(), WalError> {
        Wal::retry(self)
    }

    fn stats(&self) -> Option<&Stats> {
        Some(Wal::stats(self))
    }
}
