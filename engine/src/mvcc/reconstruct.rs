//! Reconstructs lost spans of one tree from another, when peers no longer have the same entries.
//!
//! The index follows from the history, and the lease attachments from the index. These results must have the lost
//! sums.
//!
//! A span of the history cannot have them once the peers have compacted it. Instead, the index proves that each
//! revision which the peer lacks is obsolete, and that each one it has sent belongs there. Obsolete tombstones are
//! put back: older puts of their keys may remain, and a snapshot without the tombstone would revive the key.
//! Obsolete puts are left out even if the peer has them, since their tombstones may be gone here.

use super::codec::{self, Live, RevisionKey, inconsistent};
use super::read::parse_index_key;
use super::rebuild::index_record;
use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::file::source::Source;
use crate::mvcc_state::{Chunks, Revision};
use crate::page::Sums;
use crate::page::order::Order;
use crate::root::View;
use crate::scrub::KeySpan;
use crate::tree::cursor::Cursor;
use crate::tree::lengths;
use crate::tree::search::{Tree, TreeRoot};
use crate::tree_id::TreeId;

/// A key and a value of a tree.
pub(crate) type Entry = (Vec<u8>, Vec<u8>);

/// The main revision that wrote an entry of the history or the index.
pub(crate) fn main_revision(tree: TreeId, key: &[u8]) -> Option<i64> {
    match tree {
        TreeId::Key => RevisionKey::parse(key).map(|(revision, _)| revision.main),
        TreeId::Index => codec::parse_index_key(key).map(|(_, revision)| revision.main),
        _ => None,
    }
}

/// Finds the item whose span contains a key. The spans ascend and do not overlap.
pub(crate) fn covering<'i, T>(
    items: &'i mut [T],
    span: fn(&T) -> &KeySpan,
    order: Order,
    key: &[u8],
) -> Option<&'i mut T> {
    let after = items.partition_point(|item| order.compare(span(item).start(), key).is_le());
    items[..after].last_mut().filter(|item| span(item).contains(order, key))
}

/// One lost span, and the entries found for it.
#[derive(Debug)]
pub(crate) struct Reconstruction {
    span: KeySpan,
    /// The bytes that the lost entries had beyond those found.
    room_bytes: u64,
    /// The peer's entries, in order.
    supplied: Vec<Entry>,
    entries: Vec<Entry>,
    /// Whether the peer lacks an obsolete revision. Otherwise compaction does not explain the difference.
    is_compacted: bool,
    failed: bool,
}

impl Reconstruction {
    pub(crate) fn new(span: KeySpan, sums: Sums, supplied: Vec<Entry>) -> Reconstruction {
        Reconstruction {
            span,
            room_bytes: sums.bytes,
            supplied,
            entries: Vec::new(),
            is_compacted: false,
            failed: false,
        }
    }

    fn add(&mut self, key: &[u8], value: Vec<u8>) {
        match self.room_bytes.checked_sub((key.len() + value.len()) as u64) {
            Some(room_bytes) => {
                self.room_bytes = room_bytes;
                self.entries.push((key.to_vec(), value));
            }
            None => self.failed = true,
        }
    }

    /// Adds a revision that the index lists.
    fn add_revision(&mut self, revision: &[u8], entry: &Indexed<'_>, compacted: i64) {
        if let Ok(i) = self.supplied.binary_search_by(|(key, _)| key[..].cmp(revision)) {
            let pair = std::mem::take(&mut self.supplied[i].1);
            self.failed |= !entry.describes(&pair);
            if !entry.is_obsolete(compacted) {
                return self.add(revision, pair);
            }
        } else {
            self.is_compacted = true;
            self.failed |= !entry.is_obsolete(compacted);
        }
        if entry.live.is_none() {
            self.add(revision, codec::encode_tombstone(&mut Chunks::default(), entry.key).0.to_vec());
        }
    }

    /// Returns the entries in order, if they are proven. `matches` compares entries with the lost sums.
    pub(crate) fn finish(self, tree: TreeId, matches: impl Fn(&[Entry]) -> bool) -> Option<Vec<Entry>> {
        let (order, mut entries) = (Order::of(tree), self.entries);
        entries.sort_unstable_by(|a, b| order.compare(&a.0, &b.0));

        if tree == TreeId::Index {
            for i in 1..entries.len() {
                let (key, value) = &entries[i - 1];
                if order.stem(key) == order.stem(&entries[i].0) && Live::parse(value).flatten().is_some() {
                    codec::after_a_put(&mut entries[i].1);
                }
            }
            // The predecessor of the first entry is outside the span. The sums tell whether it is a put.
            if !matches(&entries) {
                codec::after_a_put(&mut entries.first_mut()?.1);
            }
        }

        let is_proven = if tree == TreeId::Key { self.is_compacted } else { matches(&entries) };
        (is_proven && !self.failed).then_some(entries)
    }
}

/// Collects the entries of ascending spans of a tree. Returns false if they cannot be reconstructed.
pub(crate) fn scan(view: View<'_>, tree: TreeId, parts: &mut [Reconstruction]) -> Result<bool, StoreError> {
    let (view, order) = (view.with_mode(ReadMode::SinglePass), Order::of(tree));
    if parts.is_empty() || parts.windows(2).any(|pair| pair[0].span.contains(order, pair[1].span.start())) {
        return Ok(false);
    }

    let (compacted, mut key) = (view.compact_revision(), Vec::new());
    let index = || view.seek(TreeId::Index, b"");
    match tree {
        TreeId::Key if view.finished_compaction()? < compacted => scan_index(index()?, |entry| {
            let revision = RevisionKey::new(entry.revision, entry.live.is_none());
            if let Some(part) = covering(parts, |part| &part.span, order, &revision) {
                part.add_revision(&revision, &entry, compacted);
            }
        })?,
        TreeId::LeaseKey => scan_index(index()?, |entry| {
            let Some(live) = entry.live.filter(|live| live.lease != 0 && entry.next.is_none()) else {
                return;
            };
            codec::lease_key(&mut key, live.lease, entry.key);
            if let Some(part) = covering(parts, |part| &part.span, order, &key) {
                part.add(&key, Vec::new());
            }
        })?,
        TreeId::Index => {
            let (mut cursor, mut value) = (view.seek(TreeId::Key, b"")?, Vec::new());
            while let (Some(revision), Some(pair)) = (cursor.key(), cursor.value()?) {
                index_record(revision, &pair, &mut key, &mut value)
                    .map_err(|what| inconsistent(TreeId::Key, what, revision))?;
                if let Some(part) = covering(parts, |part| &part.span, order, &key) {
                    part.add(&key, lengths::split(&value).0.to_vec());
                }
                cursor.next()?;
            }
        }
        _ => return Ok(false),
    }
    Ok(true)
}

/// An entry of the index.
struct Indexed<'k> {
    key: &'k [u8],
    revision: Revision,
    /// None for a tombstone.
    live: Option<Live>,
    /// The next revision of the same key.
    next: Option<Revision>,
}

impl Indexed<'_> {
    fn is_obsolete(&self, compacted: i64) -> bool {
        self.next.is_some_and(|next| next.main <= compacted)
            || self.live.is_none() && self.revision.main < compacted
    }

    /// Whether a stored pair has this key and these numbers.
    fn describes(&self, pair: &[u8]) -> bool {
        codec::parse_pair(pair).is_some_and(|(key, live, modified)| {
            key == self.key
                && self.live.is_none_or(|own| own.numbers(self.revision.main) == live.numbers(modified))
        })
    }
}

/// Calls `each` with every live user key, and the key in tree `Key` of its current value. Reads only the index.
pub(crate) fn current_revisions(
    source: &Source,
    index: &TreeRoot,
    each: &mut impl FnMut(&[u8], &[u8]),
) -> Result<(), StoreError> {
    let tree = Tree::new(source, TreeId::Index).with_mode(ReadMode::SinglePass);
    scan_index(Cursor::at_or_after(tree, index, b"")?, |entry| {
        if entry.live.is_some() && entry.next.is_none() {
            each(entry.key, &RevisionKey::new(entry.revision, false));
        }
    })
}

fn scan_index(mut cursor: Cursor<'_>, mut each: impl FnMut(Indexed<'_>)) -> Result<(), StoreError> {
    while let Some(entry) = cursor.key_value()? {
        let ((key, revision), live) = (parse_index_key(&entry)?, codec::index_value(&cursor)?);
        cursor.next()?;
        let next = cursor.key().map(parse_index_key).transpose()?.filter(|(next, _)| *next == key);
        each(Indexed { key, revision, live, next: next.map(|(_, revision)| revision) });
    }
    Ok(())
}
