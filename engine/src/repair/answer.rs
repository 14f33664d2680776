//! The peer's side of a repair: reads the requested spans. It keeps no state, and each response is bounded work.

use super::wire::{Decoder, Encoder, MalformedMessage, PIECE_BYTES, Record};
use crate::error::StoreError;
use crate::mvcc::reconstruct::main_revision;
use crate::page::PAGE;
use crate::page::order::Order;
use crate::root::{Root, View};
use crate::tree::versions::{self, ListKey};
use crate::tree_id::TreeId;

/// Answers a request of [`Repair`](super::Repair). Blocks, so it must not run on the writer's thread.
pub fn answer_repair(root: &Root, request: &[u8]) -> Result<Vec<u8>, MalformedMessage> {
    let (revision, mut spans) = Decoder::new(request, b"")?;
    let view = root.view().scanning();
    let mut builder =
        ResponseBuilder { view, revision, response: Encoder::new(view.revision()), unsent_bytes: 0 };

    while !spans.is_empty() && !builder.is_full() {
        let Record::Span(tree, from, to) = spans.record()? else {
            return Err(MalformedMessage("it is not a request"));
        };
        // The read has recorded the damage, for this member's own repair.
        if builder.span(tree, from, to).is_err() {
            builder.response.push(Record::Unreadable);
        }
        builder.unsent_bytes += PAGE;
    }
    Ok(builder.response.finish(request))
}

struct ResponseBuilder<'a> {
    view: View<'a>,
    /// The revision of the damaged member. It lacks later entries.
    revision: i64,
    response: Encoder,
    /// Work that the size of the response does not show: descents and skipped entries.
    unsent_bytes: usize,
}

impl ResponseBuilder<'_> {
    fn is_full(&self) -> bool {
        self.response.is_full() || self.unsent_bytes >= PIECE_BYTES
    }

    /// Adds an entry. An open list of the index is sent as it was at the damaged member's revision.
    fn entry(&mut self, tree: TreeId, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        let is_newer = || versions::newest(value).is_some_and(|(newest, _)| newest.main > self.revision);
        let Some(name) = ListKey::parse(key).filter(|_| tree == TreeId::Index && is_newer()) else {
            self.response.push(Record::Entry(key, value));
            return Ok(());
        };

        self.unsent_bytes += key.len();
        let older = self.view.open_list_at(name.key, value, self.revision)?;
        if !older.is_empty() {
            self.response.push(Record::Entry(key, &older));
        }
        Ok(())
    }

    fn span(&mut self, tree: TreeId, from: &[u8], to: &[u8]) -> Result<(), StoreError> {
        let mut cursor = self.view.seek(tree, from)?;
        while let Some(key) =
            cursor.key().filter(|key| to.is_empty() || Order::of(tree).compare(key, to).is_lt())
        {
            if self.is_full() {
                self.response.push(Record::Resume(key));
                return Ok(());
            }

            match main_revision(tree, key).is_some_and(|main| main > self.revision) {
                // The history is sorted by revision, so all further entries are too new as well.
                true if tree == TreeId::Key => break,
                true => self.unsent_bytes += key.len(),
                false => self.entry(tree, key, &cursor.value()?.unwrap_or_default())?,
            }
            cursor.next()?;
        }

        self.response.push(Record::End);
        Ok(())
    }
}
