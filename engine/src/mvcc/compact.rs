//! Compaction: records the compacted revision at once, and removes obsolete revisions in small steps afterwards.
//!
//! The rule is etcd's. A compaction to revision R keeps all entries above R. Of the entries at or below R it keeps
//! the newest one of each user key. If that one is a tombstone, it is kept only at R itself. All other entries at or
//! below R are obsolete.
//!
//! Obsolete revisions are found in pieces: a [`CompactionJob`] scans a published root on any thread (`obsolete`). The
//! writer then removes them from its own, newer state, as many at a time as the caller has time for. An obsolete
//! revision stays obsolete, whatever is written or compacted later. So a result cannot become wrong while it waits,
//! and entries that are gone already are skipped.
//!
//! After a crash, the index still names everything that remains to be removed, because an entry is removed from tree
//! `Key` first and from `Index` later. So after a restart the scan begins again and reads the whole index. Only when
//! this process has seen the previous compaction finish do both trees agree; then it may be enough to look up the
//! keys written since.
//!
//! If a later compaction is requested meanwhile, the running one still continues to its own target, and the next one
//! covers the rest. So each one finishes, however fast new ones arrive.

use std::ops::Range;
use std::sync::Arc;

use super::codec::{RevisionKey, inconsistent};
use super::index::{ClosedLists, parse_list_key};
use super::obsolete::{CompactionJob, Limit, compacted_len};
use crate::error::StoreError;
use crate::mvcc_state::compaction::{ObsoleteRevisions, Position, RunningCompaction};
use crate::mvcc_state::{COMPACT_REVISION, Revision};
use crate::root::{State, View};
use crate::store::Store;
use crate::tree::edit::bulk::{SortedKeys, remove_all};
use crate::tree_id::TreeId;

/// The lists of a piece may use the budget for dirty nodes divided by this.
const PIECE_MEMORY_DIVISOR: usize = 4;
/// The most work in one step on a full disk, where the copied leaves must fit into the free pages: about 32 leaves.
const FULL_DISK_WORK_MAX: usize = 512;

pub(super) const SCHEDULED: &[u8] = b"scheduledCompactRev";
pub(super) const FINISHED: &[u8] = b"finishedCompactRev";

impl View<'_> {
    /// The revision of the last finished compaction; -1 if there was none.
    pub fn finished_compaction(&self) -> Result<i64, StoreError> {
        let Some(marker) = self.get(TreeId::Meta, FINISHED)? else { return Ok(-1) };
        let (revision, _) = RevisionKey::parse(&marker)
            .ok_or_else(|| inconsistent(TreeId::Meta, "malformed revision", FINISHED))?;
        Ok(revision.main)
    }
}

impl Store {
    /// Compacts the store to a revision: from now on, reads below it are refused. [`Store::begin_compaction`] starts
    /// the removal of the obsolete revisions. Errors: Compacted, Future.
    pub fn compact(&mut self, revision: i64) -> Result<(), StoreError> {
        let (compacted, current) = (self.view().compact_revision(), self.view().revision());
        if revision <= compacted {
            return Err(StoreError::Compacted);
        }
        if revision > current {
            return Err(StoreError::Future);
        }

        let finished = self.view().finished_compaction()? >= compacted;
        if self.mvcc.removal.running.is_none() && finished {
            self.mvcc.removal.settled = true;
        }
        if finished {
            self.mvcc.removal.hash = Some((compacted, revision));
        }

        let marker = RevisionKey::new(Revision { main: revision, sub: 0 }, false);
        self.insert(TreeId::Meta, SCHEDULED, &marker)?;
        self.set_counter(COMPACT_REVISION, (revision + 1) as u64);
        self.sizes.request_compaction(revision);
        Ok(())
    }

    /// Starts the next piece of a compaction. The job may run on any thread, one at a time. Its result goes to
    /// [`Store::remove_obsolete`]. None if no published compaction has anything left to remove. After a restart this
    /// continues an unfinished compaction.
    pub fn begin_compaction(&mut self) -> Result<Option<CompactionJob>, StoreError> {
        let published = self.reader().root().0;
        // A large piece is cheaper: most leaves of `Key` that it touches lose all their entries, and are freed
        // without being copied.
        self.compaction_in(published, Limit::within(self.dirty.limit / PIECE_MEMORY_DIVISOR))
    }

    fn compaction_in(
        &mut self,
        state: Arc<State>,
        limit: Limit,
    ) -> Result<Option<CompactionJob>, StoreError> {
        let finished = self.view().finished_compaction()?;
        let removal = &mut self.mvcc.removal;
        let mut hash = None;
        let target = state.view().compact_revision();

        let running = match &mut removal.running {
            // A root older than the target lacks the revisions that make others obsolete.
            Some(running) if running.target > target => return Ok(None),
            Some(running) => {
                // The piece was started before. Some of its revisions may be gone from `Key` already, so only the
                // index names the rest.
                if running.rest.is_none()
                    && let Position::Since(_) = running.position
                {
                    running.position = Position::WHOLE_INDEX;
                }
                running
            }
            None => {
                if finished >= target {
                    return Ok(None);
                }
                let settled = std::mem::replace(&mut removal.settled, false);
                let position = if settled { Position::Since(finished.max(0)) } else { Position::WHOLE_INDEX };
                hash = removal.hash.take();
                removal.running.insert(RunningCompaction { target, position, hash: None, rest: None })
            }
        };

        let (target, position, rest) = (running.target, running.position.clone(), running.rest.take());
        let (restarts, spent) = (removal.restarts, removal.take_spent());
        Ok(Some(CompactionJob { state, target, restarts, position, limit, hash, rest, spent }))
    }

    /// Removes the revisions that a job has found, up to `work` units: an entry counts as 1, and a touched leaf as
    /// 16. Returns the work done; `ObsoleteRevisions::is_done` says whether anything is left. After the last piece of
    /// a compaction this writes meta/finishedCompactRev. Errors: Io, Corrupt, Stopped; the caller must then call
    /// [`Store::rollback`], or stop writing.
    pub fn remove_obsolete(
        &mut self,
        obsolete: &mut ObsoleteRevisions,
        work: usize,
    ) -> Result<usize, StoreError> {
        if obsolete.restarts != self.mvcc.removal.restarts {
            obsolete.take();
        }
        if obsolete.is_done() {
            return Ok(0);
        }

        self.mvcc.removal.batch = self.state.batch;
        let work =
            if self.state.source.allocation.fell_short() { work.min(FULL_DISK_WORK_MAX) } else { work };
        let mut left = work.max(1);
        for (tree, list) in [(TreeId::Key, &mut obsolete.history), (TreeId::Index, &mut obsolete.index)] {
            while list.removed < list.loaded.end {
                if left == 0 {
                    return Ok(work.max(1));
                }
                let run = list.removed..list.loaded.end;
                list.removed = match tree {
                    TreeId::Index => self.truncate_lists(&list.keys, obsolete.target, run, &mut left)?,
                    _ => self.remove_sorted(tree, &list.keys, &mut remove_all, run, &mut left)?,
                };
            }
        }

        let mut obsolete = obsolete.take();
        // A piece of another compaction than the running one was only done twice.
        if let Some(running) = &mut self.mvcc.removal.running
            && running.target == obsolete.target
            && running.position == obsolete.from
        {
            running.hash = running.hash.or(obsolete.hash);
            if obsolete.has_remaining() {
                running.rest = Some(Box::new(obsolete));
                return Ok(work.max(1) - left);
            }
            running.rest = None;
            match obsolete.next.take() {
                Some(next) => running.position = next,
                None => self.finish_compaction(obsolete.target)?,
            }
        }

        self.mvcc.removal.spent.extend([obsolete.history.keys, obsolete.index.keys]);
        Ok(work.max(1) - left)
    }

    /// Removes the obsolete versions from the listed entries of the index, like [`Store::remove_sorted`].
    fn truncate_lists(
        &mut self,
        keys: &SortedKeys,
        target: i64,
        run: Range<usize>,
        work: &mut usize,
    ) -> Result<usize, StoreError> {
        // An open list without obsolete versions has replaced the one that the scan saw, which is closed now.
        let mut replaced = Vec::new();
        let truncation = &mut |entry: &[u8], list: &[u8]| {
            let len = compacted_len(entry, list, target)?;
            if len == list.len() {
                replaced.push(parse_list_key(entry)?.key.to_vec());
            }
            Ok(len)
        };
        let stopped = self.remove_sorted(TreeId::Index, keys, truncation, run, work)?;

        for key in replaced {
            let mut closed = SortedKeys::default();
            match ClosedLists::default().find(self.view(), &key, self.view().end_of(target))? {
                Some((name, _)) => closed.push(&name.to_vec()),
                None => continue,
            }
            self.remove_sorted(
                TreeId::Index,
                &closed,
                &mut |entry, list| compacted_len(entry, list, target),
                0..1,
                work,
            )?;
        }
        Ok(stopped)
    }

    fn finish_compaction(&mut self, target: i64) -> Result<(), StoreError> {
        let marker = RevisionKey::new(Revision { main: target, sub: 0 }, false);
        trilith_failpoint::hit("compactBeforeSetFinishedCompact");
        self.insert(TreeId::Meta, FINISHED, &marker)?;
        trilith_failpoint::hit("compactAfterSetFinishedCompact");
        if let Some(hash) = self.mvcc.removal.running.take().and_then(|running| running.hash) {
            self.keep_hash(hash);
        }
        self.mvcc.removal.settled = true;
        self.sizes.finish_compaction(target, self.state.batch);
        Ok(())
    }

    /// Finds obsolete revisions in the writer's own state, or removes some of those found: for callers without
    /// another thread. `budget` sets the approximate number of entries in a step. Returns true when nothing is left
    /// to remove.
    pub fn compact_step(&mut self, budget: usize) -> Result<bool, StoreError> {
        let mut obsolete = match self.mvcc.removal.piece.take() {
            Some(obsolete) => obsolete,
            None => {
                let state = Arc::new(self.state.clone());
                match self.compaction_in(state, Limit::of(budget))? {
                    None => return Ok(true),
                    Some(job) => job.run()?,
                }
            }
        };

        self.remove_obsolete(&mut obsolete, budget)?;
        if !obsolete.is_done() {
            self.mvcc.removal.piece = Some(obsolete);
        }
        Ok(self.view().finished_compaction()? >= self.view().compact_revision())
    }
}

#[cfg(test)]
mod tests {
    use trilith_disk::sim::SimDisk;

    use super::*;
    use crate::tests::model_options;

    /// Lists must be freed by the next piece, since the next checkpoint may be far away.
    #[test]
    fn no_more_lists_are_kept_than_those_of_one_piece() {
        let mut store = Store::open(model_options(&SimDisk::new())).unwrap();
        for n in 0..2000 {
            store.txn().put(format!("{}", n % 500).as_bytes(), b"", 0).unwrap();
        }
        store.compact(store.view().revision()).unwrap();
        let mut pieces = 0;
        while !store.compact_step(100).unwrap() {
            pieces += usize::from(store.mvcc.removal.piece.is_none());
            assert!(store.mvcc.removal.spent.len() <= 2, "after {pieces} pieces");
        }
        assert!(pieces > 5, "{pieces}");
    }
}
