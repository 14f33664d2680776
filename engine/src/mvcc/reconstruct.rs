//! Reconstructs lost spans of one tree from another, when peers no longer have the same entries.
//!
//! The index follows from the history, and the lease attachments from the index. These results must have the lost
//! sums.
//!
//! A span of the history cannot have them once the peers have compacted it. Instead, the index proves that each
//! revision which the peer lacks is obsolete, and that each one it has sent belongs there. Obsolete tombstones are
//! put back: older puts of their keys may remain, and a snapshot without the tombstone would revive the key.
//! Obsolete puts are left out even if the peer has them, since their tombstones may be gone here.

use std::collections::HashMap;

use super::codec::{self, RevisionKey, inconsistent};
use super::index::{Indexed, malformed_list, scan_lists, scan_live};
use super::rebuild::version_of;
use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::file::source::Source;
use crate::mvcc_state::{Chunks, Revision};
use crate::page::Sums;
use crate::page::order::Order;
use crate::root::View;
use crate::scrub::KeySpan;
use crate::tree::search::{Tree, TreeRoot};
use crate::tree::versions::{self, ListKey, Version};
use crate::tree_id::TreeId;

/// A key and a value of a tree.
pub(crate) type Entry = (Vec<u8>, Vec<u8>);

/// The main revision that wrote an entry of the history, or closed a list of the index.
pub(crate) fn main_revision(tree: TreeId, key: &[u8]) -> Option<i64> {
    match tree {
        TreeId::Key => RevisionKey::parse(key).map(|(revision, _)| revision.main),
        TreeId::Index => ListKey::parse(key)?.closed_by.map(|revision| revision.main),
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
            self.failed |= !describes(entry, &pair);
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

    let compacted = view.compact_revision();
    let index = view.tree(TreeId::Index);
    match tree {
        TreeId::Key if view.finished_compaction()? < compacted => {
            scan_lists(index, Default::default(), |list| {
                for version in list.iter() {
                    if let Some(part) = covering(parts, |part| &part.span, order, &version.history_key()) {
                        part.add_revision(&version.history_key(), &version, compacted);
                    }
                }
                true
            })?
        }
        TreeId::LeaseKey => {
            let mut entry = Vec::new();
            scan_live(index, |key, _, live| {
                codec::lease_key(&mut entry, live.lease, key);
                if let Some(part) =
                    covering(parts, |part| &part.span, order, &entry).filter(|_| live.lease != 0)
                {
                    part.add(&entry, Vec::new());
                }
            })?;
        }
        TreeId::Index => LostLists { view, parts, open: HashMap::new(), entry: Vec::new() }.scan()?,
        _ => return Ok(false),
    }
    Ok(true)
}

/// Replays the history of the keys that have lost lists.
struct LostLists<'a> {
    view: View<'a>,
    parts: &'a mut [Reconstruction],
    /// The open lists of those keys so far.
    open: HashMap<Vec<u8>, Vec<u8>>,
    entry: Vec<u8>,
}

impl LostLists<'_> {
    fn scan(mut self) -> Result<(), StoreError> {
        let mut cursor = self.view.seek(TreeId::Key, b"")?;
        while let (Some(entry), Some(pair)) = (cursor.key(), cursor.value()?) {
            let (key, version) =
                version_of(entry, &pair).map_err(|what| inconsistent(TreeId::Key, what, entry))?;
            if self.open.contains_key(key) || self.has_lost_lists(key, version.0)? {
                self.push(key, version);
            }
            cursor.next()?;
        }

        for (key, list) in std::mem::take(&mut self.open) {
            self.add_if_lost(ListKey::open(&key), list);
        }
        Ok(())
    }

    /// Whether a lost span can hold a list of a key that has a version at this revision.
    fn has_lost_lists(&mut self, key: &[u8], revision: Revision) -> Result<bool, StoreError> {
        let order = Order::KeyThenRevision;
        if covering(self.parts, |part| &part.span, order, ListKey::open(key).write(&mut self.entry)).is_some()
        {
            return Ok(true);
        }

        let stem = order.stem(ListKey::before_closed(key).write(&mut self.entry));
        let after = self.parts.partition_point(|part| order.stem(part.span.start()) <= stem);
        let reaches_key =
            |part: &Reconstruction| part.span.to.as_ref().is_none_or(|to| stem <= order.stem(to));
        if !self.parts[..after].last().is_some_and(reaches_key) {
            return Ok(false);
        }

        // A span of closed lists may cover any number of keys that have none, and these must take no memory.
        let open = match self.view.scanning().open_list(key, &mut self.entry) {
            Err(error) if error.damaged_page().is_some() => return Ok(true),
            open => open?.unwrap_or_default(),
        };
        let after_revision = Revision { sub: revision.sub + 1, ..revision };
        Ok(versions::before(&open, after_revision).ok_or_else(|| malformed_list(key))?.is_none())
    }

    fn push(&mut self, key: &[u8], version: Version) {
        let list = self.open.entry(key.to_vec()).or_default();
        let before = std::mem::take(list);
        if versions::push(&before, version, list) {
            self.add_if_lost(ListKey::closed(key, version.0), before);
        }
    }

    fn add_if_lost(&mut self, name: ListKey<'_>, list: Vec<u8>) {
        let entry = name.write(&mut self.entry);
        if let Some(part) = covering(self.parts, |part| &part.span, Order::KeyThenRevision, entry) {
            part.add(entry, list);
        }
    }
}

/// Whether a stored pair has the key and the numbers of a version.
fn describes(version: &Indexed<'_>, pair: &[u8]) -> bool {
    codec::parse_pair(pair).is_some_and(|(key, live, modified)| {
        key == version.key
            && version.live.is_none_or(|own| own.numbers(version.revision.main) == live.numbers(modified))
    })
}

/// Calls `each` with every live user key, and the key in tree `Key` of its current value. Reads only the index.
pub(crate) fn current_revisions(
    source: &Source,
    index: &TreeRoot,
    each: &mut impl FnMut(&[u8], &[u8]),
) -> Result<(), StoreError> {
    let tree = Tree::new(source, TreeId::Index).with_mode(ReadMode::SinglePass);
    scan_live((tree, index), |key, revision, _| each(key, &RevisionKey::new(revision, false)))
}
