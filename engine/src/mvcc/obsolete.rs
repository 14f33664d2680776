//! Finds the revisions that a compaction makes obsolete. It reads a published root, one piece of bounded size at a
//! time.
//!
//! A list in tree `Index` shows for each version whether a newer one follows that the compaction covers. So a scan of
//! the index needs no lookups. If few revisions were written since the last compaction, only their keys are looked
//! up: the work is then proportional to what was written, not to the number of keys.
//!
//! Invariants:
//! - Every revision in a result is obsolete by the rule in `compact`, and stays so.
//! - A piece is bounded in memory and time.
//! - The pages from which the writer will remove entries are read and verified here, not on the writer's thread.
//!   If they do not all fit in the cache, the piece takes several jobs, of which only the first scans.
//! - Nothing is changed.

use std::fmt;
use std::sync::Arc;

use super::codec::{RevisionKey, inconsistent};
use super::index::{List, malformed_list, parse_list_key, scan_lists};
use crate::error::StoreError;
use crate::mvcc_state::Revision;
use crate::mvcc_state::compaction::{ObsoleteRevisions, Position, RemovalList};
use crate::root::{State, View};
use crate::tree::edit::bulk::{self, SortedKeys, Truncation};
use crate::tree::versions;
use crate::tree_id::TreeId;

/// Up to this many revisions since the last compaction, their keys may be looked up one by one.
const LOOKUP_REVISIONS_MAX: i64 = 16 << 10;
/// Memory that an obsolete revision takes beside the key of its list.
const BYTES_PER_LISTED_ENTRY: usize = 48;
/// A piece may scan one version per this many bytes of its memory limit. This bounds a search that finds nothing.
const BYTES_PER_SCANNED_ENTRY: usize = 12;
/// The pages that one job loads for the writer. They are about to be freed, so more would only swell the cache.
const PRELOAD_BYTES_MAX: usize = 8 << 20;

/// The size limits of a piece.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limit {
    /// Versions to scan; at least one, or a piece would end where it began.
    scanned: usize,
    /// Bytes of the lists, and of keys to look up. In a larger piece, more of the entries that a leaf of `Key` loses
    /// are removed at once.
    bytes: usize,
}

impl Limit {
    /// The limits for a piece that may use this much memory. Scanning it takes a thread up to a second.
    pub(super) fn within(bytes: usize) -> Limit {
        Limit { scanned: (bytes / BYTES_PER_SCANNED_ENTRY).max(1), bytes: bytes.max(1) }
    }

    /// The limits for a piece of about this many entries.
    pub(super) fn of(entries: usize) -> Limit {
        let entries = entries.clamp(1, 1 << 20);
        Limit { scanned: 4 * entries, bytes: BYTES_PER_LISTED_ENTRY * entries }
    }
}

/// Finds one piece of the obsolete revisions of a compaction.
pub struct CompactionJob {
    pub(super) state: Arc<State>,
    pub(super) target: i64,
    pub(super) restarts: u64,
    pub(super) position: Position,
    pub(super) limit: Limit,
    /// The compactions whose hash is computed first; see `Removal`.
    pub(super) hash: Option<(i64, i64)>,
    /// The rest of a piece that an earlier job has scanned.
    pub(super) rest: Option<Box<ObsoleteRevisions>>,
    /// Lists of the previous piece, to be freed on this thread.
    pub(super) spent: Vec<SortedKeys>,
}

impl fmt::Debug for CompactionJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CompactionJob")
            .field("target", &self.target)
            .field("position", &self.position)
            .finish_non_exhaustive()
    }
}

impl CompactionJob {
    /// Scans the piece. Blocks, so it must not run on the writer's thread. Errors: Io, Corrupt, Inconsistent.
    pub fn run(mut self) -> Result<ObsoleteRevisions, StoreError> {
        self.spent.clear();
        let mut obsolete = match self.rest.take() {
            Some(rest) => *rest,
            None => self.scan()?,
        };

        let mut budget = self.state.source.preload_bytes().min(PRELOAD_BYTES_MAX);
        let lists: [(_, _, Truncation<'_>); 2] = [
            (TreeId::Key, &mut obsolete.history, &mut bulk::remove_all),
            (TreeId::Index, &mut obsolete.index, &mut |entry, list| compacted_len(entry, list, self.target)),
        ];
        for (tree, list, truncation) in lists {
            list.loaded = list.removed..list.removed;
            // The index gets its turn only when all of the history is loaded, which keeps the order of removal.
            if budget > 0 && list.removed < list.keys.len() {
                let (tree, root) = self.state.tree(tree);
                list.loaded.end =
                    bulk::preload(&tree, root, &list.keys, truncation, list.removed, &mut budget)?;
            }
        }

        assert!(
            obsolete.index.loaded.is_empty() || obsolete.history.loaded.end == obsolete.history.keys.len(),
            "an entry leaves the history before it leaves the index"
        );
        Ok(obsolete)
    }

    fn scan(&self) -> Result<ObsoleteRevisions, StoreError> {
        let view = self.state.view().scanning();
        let hash = self.hash.map(|(before, revision)| view.hash_of_compaction(before, revision));
        let hash = unless_damaged(hash.transpose())?;

        let mut scan = Scan::new(view, self.target, self.limit);
        let next = match &self.position {
            Position::Index(key, revision) => scan.scan_index((key, *revision))?,
            Position::Since(finished) => match unless_damaged(scan.changed_since(*finished))? {
                Some(keys) => {
                    keys.iter().try_for_each(|key| scan.look_up(key))?;
                    None
                }
                None => scan.scan_index(Default::default())?,
            },
        };

        let Scan { closed: mut index, open, mut history, .. } = scan;
        (0..open.len()).for_each(|i| index.push(open.get(i)));
        history.sort_unstable();
        if let Some(pair) = history.windows(2).find(|pair| pair[0] == pair[1]) {
            let key = RevisionKey::new(pair[0].0, pair[0].1);
            return Err(inconsistent(TreeId::Index, "two entries for a revision", &key));
        }

        let mut keys = SortedKeys::default();
        history.iter().for_each(|(revision, tombstone)| keys.push(&RevisionKey::new(*revision, *tombstone)));
        Ok(ObsoleteRevisions {
            target: self.target,
            restarts: self.restarts,
            from: self.position.clone(),
            next,
            history: RemovalList::new(keys),
            index: RemovalList::new(index),
            hash,
            done: false,
        })
    }
}

/// The length to which a compaction truncates the value of an entry of the index.
pub(super) fn compacted_len(entry: &[u8], list: &[u8], target: i64) -> Result<usize, StoreError> {
    versions::compacted_len(list, parse_list_key(entry)?.closed_by, target)
        .ok_or_else(|| malformed_list(entry))
}

/// Does without an optional read of the history that meets damage. The compaction may be about to remove that.
fn unless_damaged<T>(read: Result<Option<T>, StoreError>) -> Result<Option<T>, StoreError> {
    read.or_else(|error| if error.damaged_page().is_some() { Ok(None) } else { Err(error) })
}

struct Scan<'a> {
    view: View<'a>,
    target: i64,
    limit: Limit,
    scanned: usize,
    /// A buffer for index keys.
    probe: Vec<u8>,
    /// The keys of the lists that have obsolete versions.
    closed: SortedKeys,
    open: SortedKeys,
    /// Those versions, each with whether it is a tombstone.
    history: Vec<(Revision, bool)>,
}

impl<'a> Scan<'a> {
    fn new(view: View<'a>, target: i64, limit: Limit) -> Scan<'a> {
        Scan {
            view,
            target,
            limit,
            scanned: 0,
            probe: Vec::new(),
            closed: SortedKeys::default(),
            open: SortedKeys::default(),
            history: Vec::new(),
        }
    }

    fn is_full(&self) -> bool {
        let bytes = self.closed.bytes() + self.open.bytes() + self.history.len() * BYTES_PER_LISTED_ENTRY;
        self.scanned >= self.limit.scanned || bytes >= self.limit.bytes
    }

    fn add(&mut self, list: &List<'_>) {
        let listed = self.history.len();
        let obsolete = list.iter().take_while(|version| version.is_obsolete(self.target));
        self.history.extend(obsolete.map(|version| (version.revision, version.live.is_none())));
        self.scanned += list.versions.len();

        if self.history.len() > listed {
            let keys = if list.name.closed_by.is_some() { &mut self.closed } else { &mut self.open };
            keys.push(list.name.write(&mut self.probe));
        }
    }

    /// Scans the index from the list of a version on. Returns where the next piece begins.
    fn scan_index(&mut self, from: (&[u8], Revision)) -> Result<Option<Position>, StoreError> {
        let mut next = None;
        // The position comes from the keys of the entries, so even damaged lists cannot lead back.
        let mut previous_closed_by = None;
        scan_lists(self.view.tree(TreeId::Index), from, |list| {
            if self.is_full() {
                next = Some(Position::Index(list.name.key.to_vec(), previous_closed_by.unwrap_or_default()));
                return false;
            }
            self.add(&list);
            previous_closed_by = list.name.closed_by;
            true
        })?;
        Ok(next)
    }

    /// The keys changed from a revision up to the target, in order. None if there are too many.
    fn changed_since(&self, finished: i64) -> Result<Option<Vec<Vec<u8>>>, StoreError> {
        if self.target - finished >= LOOKUP_REVISIONS_MAX {
            return Ok(None);
        }

        let [start, end] =
            [finished, self.target + 1].map(|main| RevisionKey::new(Revision { main, sub: 0 }, false));
        let changes = self.view.sums(TreeId::Key, Some(&start), Some(&end))?;
        if changes.count >= LOOKUP_REVISIONS_MAX as u64 || self.view.prefers_index_scan(changes)? {
            return Ok(None);
        }

        let (mut keys, mut bytes) = (Vec::new(), 0);
        let last = Revision { main: self.target, sub: i64::MAX };
        self.view.scan_changes(Revision { main: finished, sub: 0 }, last, &mut |change| {
            bytes += change.key.len();
            let fits = bytes <= self.limit.bytes;
            keys.extend(fits.then(|| change.key.to_vec()));
            Ok(fits)
        })?;
        if bytes > self.limit.bytes {
            return Ok(None);
        }

        keys.sort_unstable();
        keys.dedup();
        Ok(Some(keys))
    }

    /// Finds the obsolete revisions of one key.
    fn look_up(&mut self, key: &[u8]) -> Result<(), StoreError> {
        scan_lists(self.view.tree(TreeId::Index), (key, Revision::default()), |list| {
            if list.name.key != key {
                return false;
            }
            self.add(&list);
            list.name.closed_by.is_some_and(|by| by.main <= self.target)
        })
    }
}
