//! Connects the maintenance tasks of `maintenance` to the store and the log: hands out their jobs, and routes the results.

use std::time::Duration;

use trilith_engine::CheckpointDone;
use trilith_state::apply::command::{self, Command};

use super::Core;
use crate::error::Fatal;
use crate::maintenance::checkpoints::CheckpointKind;
use crate::maintenance::{Job, JobKind, JobResult};

/// How much of the log one job reads for a lagging follower.
const LOG_READ_BYTES: usize = 8 << 20;

impl Core {
    /// Returns a job of this kind if one is due. Its result must go to [`Core::finish_job`] before the next one
    /// begins.
    pub fn begin_job(&mut self, kind: JobKind) -> Result<Option<Job>, Fatal> {
        let Core { upkeep, store, node, shared, responses, config, .. } = self;
        let now = self.now;
        Ok(match kind {
            JobKind::Checkpoint => {
                if !upkeep.installer.blocks_store_jobs()
                    && let Some(kind) = upkeep.due_checkpoint(now, store, node)
                {
                    self.begin_checkpoint(kind);
                }
                // An installation waits for a checkpoint that has begun, so it must not block the release.
                self.release_checkpoint()
            }
            // These jobs may change the store, which takes no changes while it is forked.
            JobKind::CompactionScan | JobKind::Repair if store.is_forked() => None,
            JobKind::CompactionScan | JobKind::ShrinkScan if upkeep.installer.blocks_store_jobs() => None,
            JobKind::CompactionScan => {
                let scan = upkeep.compactor.begin_scan(now, || shared.unix_seconds(), store, responses);
                scan.or_else(|error| upkeep.block_compaction(error, store).map(|()| None))?
                    .map(Job::CompactionScan)
            }
            JobKind::Repair => {
                let urgent_page = self.damage.awaited_page();
                upkeep.repairer.begin_job(now, store, &upkeep.scrubber, urgent_page).map(Job::Repair)
            }
            JobKind::Scrub if upkeep.repairer.has_backlog() => None,
            JobKind::Scrub => upkeep.scrubber.begin(now, store).map(Job::Scrub),
            JobKind::ShrinkScan => upkeep.shrinker.begin_scan(store).map(Job::ShrinkScan),
            JobKind::MigrationScan => store.begin_migration_scan().map(Job::MigrationScan),
            JobKind::LogScrub => upkeep.log_scrubber.begin(now, node).map(Job::LogScrub),
            JobKind::LogRead => node.begin_fetch().map(|fetch| {
                Job::LogRead(node.log().entry_reader(fetch.from, fetch.to, fetch.terms, LOG_READ_BYTES))
            }),
            JobKind::LongEntry => self.begin_long_entry().map(Job::LongEntry),
            JobKind::Install => upkeep.installer.begin_job(config).map(Job::Install),
        })
    }

    /// Handles the result of a job. The core should be stepped afterwards.
    pub fn finish_job(&mut self, result: JobResult) -> Result<(), Fatal> {
        match result {
            JobResult::Checkpoint(done) => self.finish_checkpoint(*done?)?,
            JobResult::CompactionScan(Ok(obsolete)) => self.upkeep.compactor.scan_finished(obsolete),
            JobResult::Repair(result) => self.upkeep.repairer.finish_job(result, &mut self.store),
            JobResult::CompactionScan(Err(error)) => {
                if let Err(error) = self.upkeep.block_compaction(error, &mut self.store) {
                    self.upkeep.compactor.scan_failed(error, &mut self.responses);
                }
                self.report_damage();
            }
            JobResult::Scrub(progress) => {
                self.upkeep.scrubber.finish(self.now, progress, &self.store);
                self.report_damage();
            }
            JobResult::ShrinkScan(plan) => self.upkeep.shrinker.finish_scan(&mut self.store, plan),
            JobResult::MigrationScan(piece) => self.upkeep.migrator.finish_scan(&mut self.store, piece),
            JobResult::LogScrub(step) => {
                self.upkeep.log_scrubber.finish(self.now, step, &mut self.node, &self.shared.metrics)
            }
            JobResult::LogRead(Ok(entries)) => self.node.fetched(entries),
            JobResult::LogRead(Err(error)) => {
                log::warn!(error:%;
                    "failed to read old entries for a follower from the log; it gets a snapshot instead");
                self.node.fetched(None);
            }
            JobResult::LongEntry(result) => self.finish_long_entry(*result)?,
            JobResult::Install(result) => self.upkeep.installer.finish_job(result, &mut self.node),
        }
        Ok(())
    }

    /// For a shutdown: returns a checkpoint of all remaining changes, unless a full disk has kept some of them out of
    /// the log. No other checkpoint job may be running. Blocks to complete one that was still waiting for the log.
    pub fn begin_last_checkpoint(&mut self) -> Option<Job> {
        if let Some(held) = self.release_checkpoint()
            && let Err(error) = self.finish_job(held.run())
        {
            log::error!(error:%; "failed to write a checkpoint at shutdown; the next start replays the log");
            return None;
        }

        let is_dirty = self.upkeep.checkpoints.is_dirty() || self.store.repair_wants_checkpoint();
        if !is_dirty || self.upkeep.installer.is_replacing() {
            return None;
        }
        self.begin_checkpoint(CheckpointKind::Full);
        self.release_checkpoint()
    }

    /// Whether the store has applied entries that are durable only on other members so far.
    pub fn is_ahead_of_log(&self) -> bool {
        !self.node.is_durable(self.store.applied().0)
    }

    fn begin_checkpoint(&mut self, kind: CheckpointKind) {
        let (conf_state, log_bytes) = (&self.group.conf_state, self.node.log_bytes());
        self.upkeep.checkpoints.begin(self.now, kind, &mut self.store, conf_state, log_bytes);
    }

    fn release_checkpoint(&mut self) -> Option<Job> {
        self.upkeep.checkpoints.release(&self.node).map(Job::Checkpoint)
    }

    /// Completes a checkpoint, and lets the log release the entries that no restart needs any more.
    fn finish_checkpoint(&mut self, done: CheckpointDone) -> Result<(), Fatal> {
        let info = match self.store.finish_checkpoint(done) {
            Err(error) if error.is_no_space() => {
                self.upkeep.checkpoints.abandoned();
                match self.store.no_space() {
                    true => self.upkeep.disk.store_is_full(self.now, &error),
                    false => self.upkeep.disk.retry_now(self.now),
                }
                self.check_disk_space();
                return Ok(());
            }
            result => result?,
        };

        self.upkeep.disk.store_has_space();
        self.check_disk_space();

        if let Some(conf_state) =
            self.upkeep.checkpoints.completed(self.now, &self.store, self.node.log_bytes())
            && info.applied_index > 0
        {
            // A restart may fall back to the previous checkpoint, and then looks for its last applied entry.
            let mut release = info.previous_applied_index.saturating_sub(1);
            // Followers may still ask for the entries that raft has not truncated.
            if !self.group.is_sole_member() {
                release = release.min(self.upkeep.truncation.truncated_index());
            }

            self.node.checkpointed(info.applied_index, info.applied_term, conf_state, release)?;
            self.upkeep.truncation.log_checkpoint(info.applied_index);
            self.upkeep.log_scrubber.checkpointed(info.previous_applied_index, &mut self.node)?;
        }
        Ok(())
    }

    /// Proposes an entry if a damaged segment of the log cannot be dropped without one.
    pub(super) fn advance_past_damaged_log(&mut self) {
        if self.upkeep.log_scrubber.take_due_proposal(self.now, &self.node) {
            let (id, identity) = (self.shared.next_request_id(), self.state.internal_identity());
            // A dropped proposal is soon due again.
            let _ = self.node.propose(command::encode(id, identity, &Command::no_op()));
        }
    }

    /// Runs a slice of the compaction, the migration or shrinking, if one is due. If it returns true, the caller must
    /// report the duration of the call to [`Core::record_slice_time`].
    pub fn run_slice(&mut self) -> Result<bool, Fatal> {
        let Core { upkeep, store, responses, .. } = self;
        if store.is_forked() {
            return Ok(false);
        }

        let removed = upkeep.compactor.remove_slice(self.now, store, responses);
        let removed = removed.or_else(|error| upkeep.block_compaction(error, store).map(|()| false))?;

        // A slice does one kind of work, and the compaction goes first.
        let changed = if removed || upkeep.migrator.step(self.now, store)? {
            Some(true)
        } else {
            upkeep.shrinker.step(self.now, store)?
        };
        if changed == Some(true) {
            upkeep.checkpoints.mark_dirty();
        }

        upkeep.poll_defragment(self.now, || self.shared.unix_seconds(), store);
        Ok(changed.is_some())
    }

    /// Paces the next slice by the duration of the last one.
    pub fn record_slice_time(&mut self, took: Duration) {
        let (applied, _) = self.store.applied();
        self.upkeep.compactor.record_slice_time(self.now, took, applied, self.upkeep.shrinker.is_awaited());
        self.upkeep.migrator.end_slice(self.now + took, applied);
        self.upkeep.shrinker.end_slice(self.now + took, applied);
    }

    /// Whether the rest of the log's space is kept for requests that free space.
    pub(super) fn is_log_in_reserve(&self) -> bool {
        let log = self.node.log();
        let second_segment = log.index_to_retain(log.retained_segments() - 1);
        let can_release = second_segment.is_some_and(|index| index < self.store.applied().0);
        log.is_in_reserve(can_release && !self.store.no_space())
    }

    /// Tells the handles whether the disk is full.
    pub(super) fn check_disk_space(&mut self) {
        self.upkeep.reserve.update(self.now, &self.store, &self.config);
        let (log_is_full, is_in_reserve) = (self.is_log_in_reserve(), self.upkeep.reserve.is_reached());
        self.upkeep.disk.update(log_is_full, is_in_reserve, |is_full| self.shared.set_disk_full(is_full));
    }
}
