//! Collects the entries of one lost subtree from one peer.
//!
//! The entries ascend, are within the subtree's span, and never exceed its sums.

use super::lost_subtree::{LostSubtree, Unresolved};
use super::wire::{Decoder, MalformedMessage, Record};
use crate::mvcc::reconstruct::Entry;
use crate::page::order::Order;

/// A lost subtree, and the entries that the current peer has sent for it.
#[derive(Debug)]
pub(super) struct Fetch {
    pub(super) lost: LostSubtree,
    pub(super) entries: Vec<Entry>,
    bytes: u64,
    pub(super) progress: Progress,
    /// Why the peers that were asked so far could not supply the entries.
    pub(super) reason: Unresolved,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// The entries from this key on are to be requested.
    From(Vec<u8>),
    /// The entries have the sums of the lost subtree.
    Matches,
    /// The peer has other entries, although it is not behind.
    Differs,
    /// This peer cannot help.
    Failed,
}

impl Fetch {
    pub(super) fn new(lost: LostSubtree, reason: Unresolved) -> Fetch {
        let progress = Progress::From(lost.span.start().to_vec());
        Fetch { lost, entries: Vec::new(), bytes: 0, progress, reason }
    }

    /// The span that is still to be requested.
    pub(super) fn rest(&self) -> Option<Record<'_>> {
        let Progress::From(from) = &self.progress else { return None };
        Some(Record::Span(self.lost.damage.tree, from, self.lost.span.to.as_deref().unwrap_or_default()))
    }

    /// Takes the records that answer [`Fetch::rest`].
    pub(super) fn receive(
        &mut self,
        response: &mut Decoder<'_>,
        is_behind: bool,
    ) -> Result<(), MalformedMessage> {
        let Progress::From(from) = &self.progress else { return Ok(()) };
        let (order, sums) = (Order::of(self.lost.damage.tree), self.lost.sums);
        let mut overflows = false;

        let is_readable = loop {
            let follows = |key| {
                self.lost.span.contains(order, key)
                    && self.entries.last().is_none_or(|(last, _)| order.compare(last, key).is_lt())
            };
            match response.record()? {
                Record::Entry(key, value) if follows(key) => {
                    // Surplus entries are dropped but still parsed, since the records of the next span follow them.
                    self.bytes += (key.len() + value.len()) as u64;
                    overflows |= self.bytes > sums.bytes || self.entries.len() as u64 == sums.count;
                    if !overflows {
                        self.entries.push((key.to_vec(), value.to_vec()));
                    }
                }
                Record::Resume(_) if overflows => break true,
                Record::Resume(key) if follows(key) && order.compare(from, key).is_lt() => {
                    self.progress = Progress::From(key.to_vec());
                    return Ok(());
                }
                Record::End => break true,
                Record::Unreadable => break false,
                _ => return Err(MalformedMessage("its records are out of order")),
            }
        };

        assert!(self.entries.len() as u64 <= sums.count, "a fetch keeps no more entries than were lost");

        // Only the sums decide. The peer's own damage may come after the last entry that is needed.
        self.progress = match self.lost.matches(&self.entries) {
            true => Progress::Matches,
            false if is_readable && !is_behind => Progress::Differs,
            false => Progress::Failed,
        };
        if is_readable {
            self.reason = Unresolved::Mismatch;
        }
        Ok(())
    }
}
