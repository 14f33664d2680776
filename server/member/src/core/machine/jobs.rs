//! The core's interface for background work: hands out the jobs of `maintenance`, and routes their results.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Core;
use super::repair::report_damage;
use super::replica::Replica;
use crate::error::Fatal;
use crate::maintenance::checkpoints::CheckpointKind;
use crate::maintenance::{Job, JobKind, JobResult, Maintenance};

/// How much of the log one job reads for a lagging follower.
const LOG_READ_BYTES: usize = 8 << 20;

impl Core {
    /// Returns a job of this kind if one is due. Its result must go to [`Core::finish_job`] before the next one
    /// begins.
    pub fn begin_job(&mut self, kind: JobKind) -> Result<Option<Job>, Fatal> {
        let (now, responses) = (self.replica.now, &mut self.proposer.responses);
        let Replica { maintenance, store, node, shared, config, .. } = &mut self.replica;
        let Maintenance { installer, repairer, scrubber, .. } = maintenance;

        Ok(match kind {
            JobKind::Checkpoint => {
                if !installer.blocks_store_jobs()
                    && let Some(kind) = maintenance.due_checkpoint(now, store, node)
                {
                    self.replica.begin_checkpoint(kind);
                }
                // An installation waits for a checkpoint that has begun, so it must not block the release.
                self.replica.release_checkpoint()
            }
            // These jobs may change the store, which takes no changes while it is forked.
            JobKind::CompactionScan | JobKind::Repair if store.is_forked() => None,
            JobKind::CompactionScan | JobKind::ShrinkScan if installer.blocks_store_jobs() => None,
            JobKind::CompactionScan => {
                let scan = maintenance.compactor.begin_scan(now, || shared.unix_seconds(), store, responses);
                scan.or_else(|error| maintenance.block_compaction(error, store).map(|()| None))?
                    .map(Job::CompactionScan)
            }
            JobKind::Repair => {
                let urgent_page = self.applier.stall.awaited_page();
                repairer.begin_job(now, store, scrubber, urgent_page).map(Job::Repair)
            }
            JobKind::Scrub if repairer.pages.has_backlog() => None,
            JobKind::Scrub => scrubber.begin(now, store).map(Job::Scrub),
            JobKind::ShrinkScan => maintenance.shrinker.begin_scan(store).map(Job::ShrinkScan),
            JobKind::MigrationScan => None,
            JobKind::LogScrub => maintenance.log_scrubber.begin(now, node).map(Job::LogScrub),
            JobKind::LogRead => node.begin_fetch().map(|fetch| {
                Job::LogRead(node.log().entry_reader(fetch.from, fetch.to, fetch.terms, LOG_READ_BYTES))
            }),
            JobKind::LongEntry => {
                self.applier.begin_long_entry(&mut self.replica, &mut self.proposer).map(Job::LongEntry)
            }
            JobKind::Install => installer.begin_job(config).map(Job::Install),
        })
    }

    /// Handles the result of a job. The core should be stepped afterwards.
    pub fn finish_job(&mut self, result: JobResult) -> Result<(), Fatal> {
        let now = self.replica.now;
        let Replica { maintenance, store, node, shared, .. } = &mut self.replica;

        match result {
            JobResult::Checkpoint(done) => self.replica.finish_checkpoint(*done?)?,
            JobResult::CompactionScan(Ok(obsolete)) => maintenance.compactor.scan_finished(obsolete),
            JobResult::Repair(result) => maintenance.repairer.finish_job(result, store),
            JobResult::CompactionScan(Err(error)) => {
                if let Err(error) = maintenance.block_compaction(error, store) {
                    maintenance.compactor.scan_failed(error, &mut self.proposer.responses);
                }
                report_damage(&mut self.replica, &mut self.proposer);
            }
            JobResult::Scrub(progress) => {
                maintenance.scrubber.finish(now, progress, store);
                report_damage(&mut self.replica, &mut self.proposer);
            }
            JobResult::ShrinkScan(plan) => maintenance.shrinker.finish_scan(store, plan),
            JobResult::MigrationScan(_) => {}
            JobResult::LogScrub(step) => maintenance.log_scrubber.finish(now, step, node, &shared.metrics),
            JobResult::LogRead(Ok(entries)) => node.fetched(entries),
            JobResult::LogRead(Err(error)) => {
                log::warn!(error:%;
                    "failed to read old entries for a follower from the log; it gets a snapshot instead");
                node.fetched(None);
            }
            JobResult::LongEntry(result) => {
                self.applier.finish_long_entry(&mut self.replica, &mut self.proposer, *result)?
            }
            JobResult::Install(result) => {
                if let Some(index) = maintenance.installer.unfit_snapshot(&result) {
                    shared.unfit_snapshot.store(index, Ordering::Relaxed);
                }
                maintenance.installer.finish_job(result, node);
            }
        }
        Ok(())
    }

    /// For a shutdown: returns a checkpoint of all remaining changes, unless a full disk has kept some of them out of
    /// the log. No other checkpoint job may be running. Blocks to complete one that was still waiting for the log.
    pub fn begin_last_checkpoint(&mut self) -> Option<Job> {
        if let Some(held) = self.replica.release_checkpoint()
            && let Err(error) = self.finish_job(held.run())
        {
            log::error!(error:%; "failed to write a checkpoint at shutdown; the next start replays the log");
            return None;
        }

        let Replica { maintenance, store, .. } = &self.replica;
        let is_dirty = maintenance.checkpoints.is_dirty() || store.repair_wants_checkpoint();
        if !is_dirty || maintenance.installer.is_replacing() {
            return None;
        }
        self.replica.begin_checkpoint(CheckpointKind::Full);
        self.replica.release_checkpoint()
    }

    /// Whether the store has applied entries that are durable only on other members so far.
    pub fn is_ahead_of_log(&self) -> bool {
        !self.replica.node.is_durable(self.replica.store.applied().0)
    }

    /// Runs a slice of the compaction or of shrinking, if one is due. If it returns true, the caller must
    /// report the duration of the call to [`Core::record_slice_time`].
    pub fn run_slice(&mut self) -> Result<bool, Fatal> {
        if self.replica.stalls_slices() {
            return Ok(false);
        }

        let now = self.replica.now;
        let Replica { maintenance, store, shared, .. } = &mut self.replica;
        let removed = maintenance.compactor.remove_slice(now, store, &mut self.proposer.responses);
        let removed = removed.or_else(|error| maintenance.block_compaction(error, store).map(|()| false))?;

        // A slice does one kind of work, and the compaction goes first.
        let is_urgent = maintenance.is_shrinking_urgent(store);
        let changed = if removed { Some(true) } else { maintenance.shrinker.step(now, store, is_urgent)? };
        if changed == Some(true) {
            maintenance.changing_slices += 1;
            maintenance.checkpoints.mark_dirty();
        }

        maintenance.poll_defragment(now, || shared.unix_seconds(), store);
        Ok(changed.is_some())
    }

    /// Paces the next slice by the duration of the last one.
    pub fn record_slice_time(&mut self, took: Duration) {
        let (now, (applied, _)) = (self.replica.now, self.replica.store.applied());
        let Maintenance { compactor, shrinker, .. } = &mut self.replica.maintenance;
        compactor.record_slice_time(now, took, applied, shrinker.is_awaited());
        shrinker.end_slice(now + took, applied);
    }
}
