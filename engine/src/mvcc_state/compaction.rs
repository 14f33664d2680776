//! The progress of the running compaction, and the hashes of finished ones. `mvcc/compact.rs` has the algorithm.

use std::ops::Range;
use std::sync::Arc;

use crate::revision::Revision;
use crate::tree::edit::bulk::SortedKeys;

/// The number of compactions whose hashes are kept, as in etcd.
const HASHES_MAX: usize = 10;

/// The state of the removal of obsolete revisions.
#[derive(Debug, Default)]
pub(crate) struct Removal {
    /// The running compaction.
    pub(crate) running: Option<RunningCompaction>,
    /// Whether this process knows that no obsolete revision is left: `Key` and `Index` then have the same entries.
    pub(crate) settled: bool,
    /// What `compact_step` has found but not removed yet.
    pub(crate) piece: Option<ObsoleteRevisions>,
    /// The previous compacted revision and the new one, if the previous compaction had finished when the new one was
    /// requested. The job that scans for it first computes the hash that `View::hash_kv` keeps for a compaction.
    pub(crate) hash: Option<(i64, i64)>,
    /// The lists of finished pieces. Freeing them may take milliseconds, so the next job or checkpoint does it on its
    /// own thread.
    pub(crate) spent: Vec<SortedKeys>,
    /// The removal has made no progress after this batch.
    pub(crate) batch: u64,
    /// Counts the restarts. Pieces from before a restart are ignored.
    pub(crate) restarts: u64,
}

impl Removal {
    /// Forgets all progress, as after a crash. The next job scans the whole index.
    pub(crate) fn restart(&mut self) {
        (self.running, self.settled, self.piece, self.hash) = (None, false, None, None);
        self.restarts += 1;
    }

    pub(crate) fn take_spent(&mut self) -> Vec<SortedKeys> {
        std::mem::take(&mut self.spent)
    }
}

/// A compaction whose obsolete revisions are being removed.
#[derive(Debug)]
pub(crate) struct RunningCompaction {
    pub(crate) target: i64,
    pub(crate) position: Position,
    /// The hash to keep when it finishes.
    pub(crate) hash: Option<CompactionHash>,
    /// The rest of a piece whose pages did not all fit in the cache. The next job loads more of them.
    pub(crate) rest: Option<Box<ObsoleteRevisions>>,
}

/// The position where a piece begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Position {
    /// At the beginning, when `Key` and `Index` agree: everything obsolete up to this revision has been removed.
    Since(i64),
    /// At this user key, after its lists that were closed by this revision or earlier.
    Index(Vec<u8>, Revision),
}

impl Position {
    pub(crate) const WHOLE_INDEX: Position = Position::Index(Vec::new(), Revision { main: 0, sub: 0 });
}

/// Keys to remove from one tree, and how many are removed.
#[derive(Debug, Default)]
pub(crate) struct RemovalList {
    pub(crate) keys: SortedKeys,
    pub(crate) removed: usize,
    /// The keys whose pages the last job has loaded. The writer removes only these.
    pub(crate) loaded: Range<usize>,
}

impl RemovalList {
    pub(crate) fn new(keys: SortedKeys) -> RemovalList {
        RemovalList { keys, ..RemovalList::default() }
    }

    /// Moves the keys to a new list. This one keeps only its count of removed keys.
    fn take(&mut self) -> RemovalList {
        let removed = self.removed;
        std::mem::replace(self, RemovalList { removed, ..RemovalList::default() })
    }
}

/// The obsolete revisions that a job has found, for `Store::remove_obsolete`.
#[derive(Debug)]
pub struct ObsoleteRevisions {
    pub(crate) target: i64,
    pub(crate) restarts: u64,
    pub(crate) from: Position,
    /// The position where the next piece begins; None after the last piece.
    pub(crate) next: Option<Position>,
    /// Keys of tree `Key`.
    pub(crate) history: RemovalList,
    /// Keys of tree `Index`, whose lists lose some or all of their versions.
    pub(crate) index: RemovalList,
    pub(crate) hash: Option<CompactionHash>,
    pub(crate) done: bool,
}

impl ObsoleteRevisions {
    /// Whether the writer has finished with them, so that the next job is due.
    pub fn is_done(&self) -> bool {
        self.done
    }

    /// The number of revisions that this result removes from the history; 0 once it is done.
    pub fn entries(&self) -> usize {
        self.history.loaded.len()
    }

    /// How many of them have been removed.
    pub fn removed(&self) -> usize {
        self.history.removed
    }

    /// Marks this result as done, and moves its content to a new one.
    pub(crate) fn take(&mut self) -> ObsoleteRevisions {
        self.done = true;
        let (history, index) = (self.history.take(), self.index.take());
        ObsoleteRevisions {
            from: self.from.clone(),
            next: self.next.take(),
            history,
            index,
            done: false,
            ..*self
        }
    }

    /// Whether an entry remains to be removed.
    pub(crate) fn has_remaining(&self) -> bool {
        [&self.history, &self.index].iter().any(|list| list.removed < list.keys.len())
    }
}

/// The hash of the store at a compacted revision, computed before anything was removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CompactionHash {
    /// The compacted revision.
    pub(crate) revision: i64,
    /// The previous compacted revision; -1 if there was none.
    pub(crate) before: i64,
    pub(crate) hash: u32,
}

/// Adds a hash to the list, newest last, and drops the oldest if there are too many.
pub(crate) fn with_hash(hashes: &[CompactionHash], new: CompactionHash) -> Arc<[CompactionHash]> {
    let from = (hashes.len() + 1).saturating_sub(HASHES_MAX);
    hashes[from..].iter().copied().chain([new]).collect()
}
