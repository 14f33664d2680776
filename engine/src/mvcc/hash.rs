//! etcd's two consistency hashes, Hash and HashKV: CRC-32C over the entries that etcd's backend would hold.
//!
//! For the same requests they equal etcd's. They read a view, as a scan. The checksum of a whole subtree is
//! stored in its parent, so the cost does not grow with the store (see `hash_kv`).

use super::KeyRange;
use super::codec::{self, RevisionKey, inconsistent};
use super::index::{Indexed, scan_lists};
use super::keys::Keys;
use crate::error::StoreError;
use crate::mvcc_state::Revision;
use crate::mvcc_state::compaction::CompactionHash;
use crate::page::{Sums, crc};
use crate::root::View;
use crate::tree::cursor::Cursor;
use crate::tree_id::TreeId;

/// etcd's buckets, sorted by name as in its file.
pub const BUCKETS: [(&str, TreeId); 10] = [
    ("alarm", TreeId::Alarm),
    ("auth", TreeId::Auth),
    ("authRoles", TreeId::AuthRoles),
    ("authUsers", TreeId::AuthUsers),
    ("cluster", TreeId::Cluster),
    ("key", TreeId::Key),
    ("lease", TreeId::Lease),
    ("members", TreeId::Members),
    ("members_removed", TreeId::MembersRemoved),
    ("meta", TreeId::Meta),
];

/// A lookup in the index costs as much as scanning this many of its entries.
const SCANNED_ENTRIES_PER_LOOKUP: u64 = 20;
/// Reading this many bytes of pairs for their keys costs as much as scanning one more entry.
const PAIR_BYTES_PER_SCANNED_ENTRY: u64 = 128;
/// Fewer lookups than this are done without first asking for the length of the index, which has a cost, too.
const SCAN_LOOKUPS_MIN: u64 = if cfg!(test) { 5 } else { 1000 };
/// [`View::hash_of_kept`] reads at most this many changes, which takes a few milliseconds.
const KEPT_CHANGES_MAX: u64 = if cfg!(test) { 100 } else { 64 << 10 };

/// Keys of bucket `meta` that differ between members of a cluster, and are not hashed.
const META_SKIPPED: [&[u8]; 3] = [b"consistent_index", b"term", b"storageVersion"];

impl<'a> View<'a> {
    /// etcd's Hash: over each bucket's name, and the keys and values of its entries.
    pub fn hash(&self) -> Result<u32, StoreError> {
        let mut hash = 0;
        for (name, tree) in BUCKETS {
            hash = crc32c::crc32c_append(hash, name.as_bytes());
            if tree != TreeId::Meta {
                let sums = self.sums(tree, None, None)?;
                hash = crc::combine(hash, sums.crc, sums.bytes);
                continue;
            }
            let mut cursor = self.seek(tree, b"")?;
            while let Some(key) = cursor.key() {
                if !META_SKIPPED.contains(&key) {
                    hash = append(hash, key, &cursor)?;
                }
                cursor.next()?;
            }
        }
        Ok(hash)
    }

    /// etcd's HashKV at a revision (0 means the current one). Returns the hash, the compacted revision and the hashed
    /// revision. Errors: Compacted, Future.
    ///
    /// All entries above the compacted revision count, up to `revision`. Of the entries at or below it, only the
    /// *keep set* counts: the newest entry of each key at `revision`, unless it is a tombstone or `revision` deleted
    /// the key before it put it. If the keep set is empty, etcd hashes everything that its backend holds, which is
    /// what the compaction has kept. Tombstones at the compacted revision never count, since some versions of etcd
    /// keep them and others do not. The keep set is computed from the index, so the hash does not depend on how much
    /// a running compaction has removed.
    ///
    /// The part above the compacted revision is one stored sum. Below it, once a compaction has finished, all entries
    /// count except those that were superseded since. So the work grows with the smaller of two numbers, the entries
    /// below and the changes since, and is a few pages when one of them is 0. If both are large, one scan of the
    /// index is cheaper than looking up each entry.
    ///
    /// At the revision of one of the last compactions, this returns the hash that the compaction computed, together
    /// with the previous compacted revision.
    pub fn hash_kv(&self, revision: i64) -> Result<(u32, i64, i64), StoreError> {
        // 0 means the current revision, even after a compaction to revision 0.
        let mut kept = self.state.hashes.iter().filter(|kept| kept.revision > 0);
        if let Some(kept) = kept.find(|kept| kept.revision == revision) {
            return Ok((kept.hash, kept.before, revision));
        }

        let compacted = self.compact_revision();
        let revision = if revision == 0 { self.revision() } else { revision };
        if revision > 0 && revision < compacted {
            return Err(StoreError::Compacted);
        }
        if revision > self.revision() {
            return Err(StoreError::Future);
        }
        if revision < 0 {
            return Ok((crc32c::crc32c(b"key"), compacted, revision));
        }

        Ok((self.scanning().hash_between(compacted, revision, false)?, compacted, revision))
    }

    /// CRC-32C of the history above the compacted revision. Unlike [`View::hash_kv`], it always takes one descent.
    pub fn hash_uncompacted(&self) -> Result<u32, StoreError> {
        Ok(self.sums(TreeId::Key, Some(&first_of(self.compact_revision() + 1)), None)?.crc)
    }

    /// CRC-32C of the history above `after`, up to `last`. It takes two descents.
    pub fn hash_of_revisions(&self, after: i64, last: i64) -> Result<u32, StoreError> {
        if after >= last {
            return Ok(0);
        }
        Ok(self.sums(TreeId::Key, Some(&first_of(after + 1)), Some(&first_of(last + 1)))?.crc)
    }

    /// CRC-32C of the entries that the latest compaction has kept, without tombstones. None until it has finished.
    /// It reads only the changes of the compacted revision, and is None if these are too many to read often.
    pub fn hash_of_kept(&self) -> Result<Option<u32>, StoreError> {
        let compacted = self.compact_revision();
        if self.finished_compaction()? < compacted || self.changes_at(compacted)? > KEPT_CHANGES_MAX {
            return Ok(None);
        }
        let tombstones = self.tombstones_at(compacted)?;
        Ok(Some(self.sums_without(TreeId::Key, None, Some(&first_of(compacted + 1)), &tombstones)?.crc))
    }

    fn changes_at(&self, revision: i64) -> Result<u64, StoreError> {
        Ok(self.sums(TreeId::Key, Some(&first_of(revision.max(0))), Some(&first_of(revision + 1)))?.count)
    }

    fn tombstones_at(&self, revision: i64) -> Result<Vec<RevisionKey>, StoreError> {
        let mut tombstones = Vec::new();
        self.each(revision, revision, |at, tombstone, _| {
            tombstones.extend(tombstone.then(|| RevisionKey::new(at, true)));
            Ok(())
        })?;
        Ok(tombstones)
    }

    /// The revisions of the compactions whose hashes [`View::hash_kv`] returns, newest first.
    pub fn hashed_compactions(&self) -> Vec<i64> {
        let kept = self.state.hashes.iter().rev().map(|kept| kept.revision);
        kept.filter(|revision| *revision > 0).collect()
    }

    /// The hash that a compaction to `revision` keeps for [`View::hash_kv`]. In this view the compaction to `before`
    /// must be finished, and nothing removed for the one to `revision`.
    pub(crate) fn hash_of_compaction(
        &self,
        before: i64,
        revision: i64,
    ) -> Result<CompactionHash, StoreError> {
        Ok(CompactionHash { revision, before, hash: self.scanning().hash_between(before, revision, true)? })
    }

    /// Whether a scan of the index is cheaper than looking up the key of each of these entries of the history.
    pub(super) fn prefers_index_scan(&self, entries: Sums) -> Result<bool, StoreError> {
        let cost = entries.count.saturating_mul(SCANNED_ENTRIES_PER_LOOKUP);
        let cost = cost.saturating_add(entries.bytes / PAIR_BYTES_PER_SCANNED_ENTRY);
        Ok(entries.count >= SCAN_LOOKUPS_MIN && self.sums(TreeId::Index, None, None)?.count < cost)
    }

    /// `compacts` says that the hash is for a compaction to `revision`. A tombstone at `revision` is then in the keep
    /// set.
    fn hash_between(&self, compacted: i64, revision: i64, compacts: bool) -> Result<u32, StoreError> {
        let name = crc32c::crc32c(b"key");
        let (middle, end) = (first_of(compacted + 1), first_of(revision + 1));
        let above = self.sums(TreeId::Key, Some(&middle), Some(&end))?;
        let below = self.sums(TreeId::Key, None, Some(&middle))?;

        let settled = self.finished_compaction()? >= compacted;
        let fewer_above = settled && above.count < below.count;
        let scans = self.prefers_index_scan(if fewer_above { above } else { below })?;
        // Beyond this many entries, a list takes too much memory, and each kept entry is looked up instead.
        let listed_max = 2 * self.scratch_bytes() / size_of::<RevisionKey>();
        let superseded = if scans {
            self.superseded_by_scan(compacted, revision, compacts, listed_max)?
        } else if fewer_above && above.count + self.changes_at(compacted)? <= listed_max as u64 {
            Some(self.superseded(compacted, revision, compacts)?)
        } else {
            None
        };

        let hash = match superseded {
            _ if below.count == 0 => name,
            None => self.kept(name, compacted, revision, compacts)?,
            Some(superseded) => {
                let kept = self.sums_without(TreeId::Key, None, Some(&middle), &superseded)?;
                crc::combine(name, kept.crc, kept.bytes)
            }
        };

        Ok(crc::combine(hash, above.crc, above.bytes))
    }

    /// The keys of the entries at or below the compacted revision that do not count, in ascending order. Some of them
    /// may have been removed already. None if there are more than `len_max`.
    fn superseded_by_scan(
        &self,
        compacted: i64,
        revision: i64,
        compacts: bool,
        len_max: usize,
    ) -> Result<Option<Vec<RevisionKey>>, StoreError> {
        let kept_at = self.kept_at(compacted, revision, compacts)?;
        let mut superseded = Vec::new();
        let counts = |version: &Indexed<'_>| {
            version.live.is_some() && version.next.is_none_or(|next| next.main > kept_at)
        };

        scan_lists(self.tree(TreeId::Index), Default::default(), |list| {
            let below = list.iter().take_while(|version| version.revision.main <= compacted);
            superseded.extend(below.filter(|version| !counts(version)).map(|version| version.history_key()));
            superseded.len() <= len_max
        })?;
        if superseded.len() > len_max {
            return Ok(None);
        }

        superseded.sort_unstable_by(|a, b| a[..].cmp(&b[..]));
        Ok(Some(superseded))
    }

    /// The keys of the entries at or below the compacted revision that do not count, in ascending order. The
    /// compaction must be finished.
    fn superseded(
        &self,
        compacted: i64,
        revision: i64,
        compacts: bool,
    ) -> Result<Vec<RevisionKey>, StoreError> {
        let mut superseded = self.tombstones_at(compacted)?;
        if self.kept_at(compacted, revision, compacts)? != revision {
            return Ok(superseded);
        }

        let mut probe = Vec::new();
        self.each(compacted + 1, revision, |at, _, cursor| {
            let pair = cursor.value()?;
            let key = user_key(pair.as_deref().unwrap_or_default(), cursor)?;
            match self.version_before(key, at, &mut probe)? {
                Some((before, Some(_))) if before.main <= compacted => {
                    superseded.push(RevisionKey::new(before, false));
                }
                _ => {}
            }
            Ok(())
        })?;

        superseded.sort_unstable_by(|a, b| a[..].cmp(&b[..]));
        Ok(superseded)
    }

    /// Extends the hash with the entries at or below the compacted revision that count, looking up each one.
    fn kept(&self, name: u32, compacted: i64, revision: i64, compacts: bool) -> Result<u32, StoreError> {
        let kept_at = self.kept_at(compacted, revision, compacts)?;
        let (mut hash, mut probe) = (name, Vec::new());
        self.each(0, compacted, |at, tombstone, cursor| {
            if tombstone {
                return Ok(());
            }
            let pair = cursor.value()?;
            let key = user_key(pair.as_deref().unwrap_or_default(), cursor)?;
            if self.newest_at(key, kept_at, &mut probe)?.is_some_and(|(newest, _)| newest == at) {
                hash = append(hash, cursor.key().unwrap_or_default(), cursor)?;
            }
            Ok(())
        })?;
        Ok(hash)
    }

    /// Calls `visit` for every entry of tree `Key` with from <= main <= to, with its revision and whether it is a
    /// tombstone.
    fn each(
        &self,
        from: i64,
        to: i64,
        mut visit: impl FnMut(Revision, bool, &Cursor<'a>) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut cursor = self.seek(TreeId::Key, &first_of(from.max(0)))?;
        while let Some(key) = cursor.key() {
            // An index key has only 32 bits for the sub revision.
            let (at, tombstone) = RevisionKey::parse(key)
                .filter(|(at, _)| u32::try_from(at.sub).is_ok())
                .ok_or_else(|| inconsistent(TreeId::Key, "malformed key", key))?;
            if at.main > to {
                break;
            }
            visit(at, tombstone, &cursor)?;
            cursor.next()?;
        }
        Ok(())
    }

    /// The revision at which the keep set is taken: `revision`, or the compacted revision if the keep set at
    /// `revision` is empty. For a compaction, a tombstone at `revision` is in the keep set.
    fn kept_at(&self, compacted: i64, revision: i64, compacts: bool) -> Result<i64, StoreError> {
        let live = || self.keys_at(KeyRange { start: b"", end: Some(b"") }, revision);
        let mut any = match live()?.next().transpose()? {
            None => false,
            Some(first) if first.create_revision != revision => true,
            // The revision cannot have created more keys than it has changes.
            Some(_) if revision == self.revision() && live()?.remaining()? > self.changes_at(revision)? => {
                true
            }
            Some(_) => self.any_not_recreated(live()?, revision)?,
        };
        if compacts && !any {
            self.each(revision, revision, |_, tombstone, _| {
                any |= tombstone;
                Ok(())
            })?;
        }
        Ok(if any { revision } else { compacted })
    }

    /// Whether one of the keys is live at `revision` without having been deleted in it. For a key that one
    /// transaction deleted and put again, etcd's search for the entry to keep ends at the tombstone.
    fn any_not_recreated(&self, live: Keys<'a>, revision: i64) -> Result<bool, StoreError> {
        let mut probe = Vec::new();
        for key in live {
            let key = key?;
            if key.create_revision != revision {
                return Ok(true);
            }

            // A transaction can put a key several times, so the tombstone may be further back.
            let mut before = key.modified;
            loop {
                match self.version_before(&key.key, before, &mut probe)?.filter(|(at, _)| at.main == revision)
                {
                    None => return Ok(true),
                    Some((_, None)) => break,
                    Some((at, Some(_))) => before = at,
                }
            }
        }
        Ok(false)
    }
}

/// The key of tree `Key` that sorts after all smaller main revisions.
fn first_of(main: i64) -> RevisionKey {
    RevisionKey::new(Revision { main, sub: 0 }, false)
}

fn user_key<'p>(pair: &'p [u8], cursor: &Cursor<'_>) -> Result<&'p [u8], StoreError> {
    codec::key_of_pair(pair)
        .map(|range| &pair[range])
        .ok_or_else(|| inconsistent(TreeId::Key, "malformed pair", cursor.key().unwrap_or_default()))
}

/// Extends the hash with the entry at the cursor.
fn append(hash: u32, key: &[u8], cursor: &Cursor<'_>) -> Result<u32, StoreError> {
    let value = cursor.value()?;
    Ok(crc32c::crc32c_append(crc32c::crc32c_append(hash, key), value.as_deref().unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use trilith_disk::sim::SimDisk;
    use trilith_testkit::Rng;

    use super::*;
    use crate::tests::model_options;
    use crate::{Options, Store};

    /// Compares the three ways to find the compacted entries that count. Returns whether the scan could list them.
    fn assert_methods_agree(store: &Store, revision: i64, compacts: bool) -> bool {
        let (view, compacted) = (store.view(), store.view().compact_revision());
        let middle = first_of(compacted + 1);
        let without = |superseded: &[RevisionKey]| {
            view.sums_without(TreeId::Key, None, Some(&middle), superseded).unwrap().crc
        };
        let kept = view.kept(0, compacted, revision, compacts).unwrap();
        let scanned = view.superseded_by_scan(compacted, revision, compacts, 100).unwrap();
        if let Some(scanned) = &scanned {
            assert!(scanned.windows(2).all(|pair| pair[0][..] < pair[1][..]));
            assert_eq!(without(scanned), kept, "by a scan, of {compacted} at {revision}");
        }
        if view.finished_compaction().unwrap() >= compacted {
            let looked_up = view.superseded(compacted, revision, compacts).unwrap();
            assert_eq!(without(&looked_up), kept, "by lookups, of {compacted} at {revision}");
        }
        scanned.is_some()
    }

    #[test]
    fn a_compaction_at_a_large_delete_hashes_alike_with_little_memory() {
        let hashes = [64 << 10, 1 << 30].map(|cache_bytes| {
            let mut store = Store::open(Options { cache_bytes, ..model_options(&SimDisk::new()) }).unwrap();
            (0..3000u32).for_each(|n| store.txn().put(&n.to_be_bytes(), b"v", 0).unwrap());
            store.txn().delete_range(KeyRange { start: &1000u32.to_be_bytes(), end: Some(b"") }).unwrap();
            store.compact(store.view().revision()).unwrap();
            while !store.compact_step(1000).unwrap() {}
            store.txn().put(&[0; 4], b"w", 0).unwrap();
            assert_eq!(store.view().hash_of_kept().unwrap(), None);
            store.view().hash_kv(0).unwrap()
        });
        assert_eq!(hashes[0], hashes[1]);
    }

    #[test]
    fn a_scan_and_lookups_find_the_same_keep_set() {
        let mut rng = Rng::new(crate::tests::seed(51));
        let (mut by_scan, mut too_many) = (0, 0);
        for _ in 0..30 {
            let mut store = Store::open(model_options(&SimDisk::new())).unwrap();
            let keys = 1 + rng.below(60);
            for _ in 0..200 {
                let mut txn = store.txn();
                for _ in 0..=rng.below(4) {
                    let key = format!("key/{}", rng.below(keys));
                    match rng.below(4) {
                        0 => drop(txn.delete_range(KeyRange { start: key.as_bytes(), end: None }).unwrap()),
                        _ => txn.put(key.as_bytes(), &vec![7; rng.below(700)], 0).unwrap(),
                    }
                }
                txn.end();
                let (compacted, current) = (store.view().compact_revision(), store.view().revision());
                if rng.one_in(25) && compacted < current {
                    let span = (current - compacted) as usize;
                    store.compact(compacted + 1 + rng.below(span) as i64).unwrap();
                    // Finishes the compaction or stops part way.
                    let steps = if rng.one_in(2) { usize::MAX } else { rng.below(4) };
                    (0..steps).any(|_| store.compact_step(1 + rng.below(20)).unwrap());
                }
                if rng.one_in(4) && compacted >= 0 {
                    let compacted = store.view().compact_revision();
                    let span = (store.view().revision() - compacted) as usize + 1;
                    let revision = compacted + rng.below(span) as i64;
                    let has_remaining = assert_methods_agree(&store, revision, rng.one_in(2));
                    *if has_remaining { &mut by_scan } else { &mut too_many } += 1;
                }
            }
        }
        assert!(by_scan > 500 && too_many > 10, "{by_scan} by a scan, {too_many} were too many");
    }
}
