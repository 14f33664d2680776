//! Maintenance of the store and the log: checkpoints, compaction, shrinking, scrubbing, log truncation, snapshot
//! installation, repair, and backpressure when disk or memory runs out.
//!
//! Each task is a small state machine that is given the time and the parts it works on. None knows the core or reads a
//! clock. Work that blocks is handed out as a [`Job`]. This file has the few decisions that involve several tasks.

mod auto_compaction;
pub(crate) mod checkpoints;
mod compaction;
mod compaction_log;
pub(crate) mod install;
mod job;
mod log_scrub;
pub(crate) mod log_truncation;
mod long_entry;
pub(crate) mod pressure;
mod quota_grace;
pub(crate) mod repair;
mod reserve;
mod scrub;
mod scrub_schedule;
mod shrink;
pub(crate) mod staged_store;

use std::time::Duration;

use trilith_engine::{DefragmentProgress, Store, StoreError};
use trilith_raft::{Node, RaftError};
use trilith_rpc::status::Status;
use trilith_state::apply::quota::Quota;

use self::auto_compaction::AutoCompaction;
use self::checkpoints::{CheckpointKind, Checkpoints};
use self::compaction::Compactor;
use self::install::Installer;
pub use self::install::{InstallJob, InstallResult};
pub use self::job::{Job, JobKind, JobResult};
use self::log_scrub::LogScrubber;
use self::log_truncation::LogTruncation;
pub use self::long_entry::{LongEntryJob, LongEntryResult};
use self::pressure::{DiskPressure, MemoryPressure};
use self::quota_grace::QuotaGrace;
use self::repair::Repairer;
pub use self::repair::{RepairCall, RepairJob, RepairResult};
use self::reserve::Reserve;
pub(crate) use self::reserve::readers_pin_space;
use self::scrub::Scrubber;
pub use self::scrub::{ScrubJob, ScrubProgress};
use self::shrink::Shrinker;
use crate::config::Config;

/// The interval between the checkpoints that make a repair durable.
const REPAIR_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

/// All maintenance tasks of a member.
#[derive(Debug)]
pub(crate) struct Maintenance {
    pub(crate) checkpoints: Checkpoints,
    pub(crate) compactor: Compactor,
    pub(crate) auto_compaction: AutoCompaction,
    pub(crate) shrinker: Shrinker,
    pub(crate) scrubber: Scrubber,
    pub(crate) repairer: Repairer,
    pub(crate) truncation: LogTruncation,
    pub(crate) log_scrubber: LogScrubber,
    pub(crate) installer: Installer,
    pub(crate) disk: DiskPressure,
    pub(crate) reserve: Reserve,
    pub(crate) memory: MemoryPressure,
    /// Whether a long entry has lacked room, and waits for [`Store::large_delete_awaits_shrinking`] to end.
    pub(crate) long_entry_awaits_shrinking: bool,
    /// Counts the slices of compaction and shrinking that have changed the store.
    pub(crate) changing_slices: u64,
    quota: Quota,
    pub(crate) quota_grace: QuotaGrace,
}

impl Maintenance {
    pub(crate) fn new(config: &Config) -> Maintenance {
        Maintenance {
            checkpoints: Checkpoints::new(config),
            compactor: Compactor::new(
                config.compaction_batch,
                config.compaction_pause,
                config.metrics.clone(),
            ),
            auto_compaction: AutoCompaction::new(config.retention),
            shrinker: Shrinker::default(),
            scrubber: Scrubber::new(config),
            repairer: Repairer::new(config),
            truncation: LogTruncation::new(config.snapshot_count, config.catchup_entries),
            log_scrubber: LogScrubber::new(config.scrub_interval),
            installer: Installer::default(),
            disk: DiskPressure::default(),
            reserve: Reserve::default(),
            memory: MemoryPressure::new(config.memory_budget),
            long_entry_awaits_shrinking: false,
            changing_slices: 0,
            quota: config.quota,
            quota_grace: QuotaGrace::default(),
        }
    }

    /// When the next slice of work on the writer's thread is due, if there is any.
    pub(crate) fn deadline(&self, store: &Store, node: &Node) -> Option<Duration> {
        self.shrinker
            .deadline(store)
            .into_iter()
            .chain(self.compactor.deadline(store))
            .chain(self.log_scrubber.deadline(node))
            .chain(self.repairer.deadline())
            .chain(self.scrubber.deadline(store).filter(|_| !self.repairer.pages.has_backlog()))
            .min()
    }

    /// The kind of checkpoint that should begin now, if any.
    pub(crate) fn due_checkpoint(&self, now: Duration, store: &Store, node: &Node) -> Option<CheckpointKind> {
        if self.checkpoints.is_running() || store.is_forked() {
            return None;
        }

        // On a full disk, only the backoff decides.
        if let Some(retry_at) = self.disk.retry_at() {
            return (now >= retry_at).then_some(CheckpointKind::Full);
        }

        let age = self.checkpoints.age(now);
        if self.checkpoints.lacks_members()
            || self.checkpoints.is_stale(now)
            || self.shrinker.wants_checkpoint(store, age)
            || self.log_scrubber.wants_checkpoint(store.applied().0, age)
            || (store.repair_wants_checkpoint() && age >= REPAIR_CHECKPOINT_INTERVAL)
            || self.reserve.wants_checkpoint(store, age)
            || store.changes_await_checkpoint()
            || (store.has_unwritten_compaction() && store.reserve_fell_short())
            || (self.is_shrinking_urgent(store) && store.shrink_wants_checkpoint())
        {
            return Some(CheckpointKind::Full);
        }

        let frees_memory = store.checkpoint_due() || store.light_checkpoint_due();
        if frees_memory
            || self.quota.awaits_checkpoint(store)
            || self.truncation.wants_checkpoint(store)
            || self.checkpoints.nears_replay_limit(node.log_bytes())
        {
            return Some(CheckpointKind::Light);
        }
        self.checkpoints.due_when_quiet(now, store).or_else(|| self.checkpoints.due_for_space(now, store))
    }

    /// Releases the segments that exceed --max-wals, or whose space the log, the store or a snapshot needs.
    pub(crate) fn bound_log(
        &mut self,
        now: Duration,
        store: &Store,
        node: &mut Node,
        max_wals: usize,
        lacks_room_for_snapshot: bool,
    ) -> Result<(), RaftError> {
        if self.installer.is_replacing() {
            return Ok(());
        }

        // A log on another disk has nothing to give to the store, and normally has room there.
        let yields_to_store = self.reserve.take_request_for_space() && node.log().is_disk_short();
        // The snapshot makes the whole log obsolete.
        let yields = yields_to_store || lacks_room_for_snapshot;
        let lacks_space = yields || node.log().needs_segment();
        self.truncation.release_surplus(now, store, node, max_wals, lacks_space)?;
        if yields { node.yield_log_space() } else { Ok(()) }
    }

    /// Whether all committed entries must wait for shrinking. Scattered deletes on a full disk could otherwise outrun
    /// it, until it has no room left for its copies.
    pub(crate) fn entries_await_shrinking(&self, store: &Store) -> bool {
        !self.reserve.accepts_puts() && store.is_repacking() && store.is_filling_with_replaced_leaves()
    }

    /// Whether shrinking must not pause, because it holds up committed entries.
    pub(crate) fn is_shrinking_urgent(&self, store: &Store) -> bool {
        self.long_entry_awaits_shrinking || self.entries_await_shrinking(store)
    }

    /// Whether a committed put of this size must wait for a compaction or shrinking. A follower that catches up would
    /// otherwise fill its file faster than these free it.
    pub(crate) fn is_making_room(&self, store: &Store, put_bytes: usize) -> bool {
        let is_compacting = self.compactor.is_progressing() || store.has_unwritten_compaction();
        (is_compacting || store.is_repacking())
            && store.lacks_room_for_put(put_bytes as u64)
            && !self.installer.blocks_store_jobs()
    }

    /// Whether the history of a damaged store is about to fill the disk: since its compaction began, it has grown by a
    /// quarter of the space that is left. The repair may need that space for a whole store.
    pub(crate) fn lacks_room_for_repair(&self, store: &Store) -> bool {
        // The store doubles the size of a put for its padding, so this asks for four times the growth.
        let is_too_much = |growth_bytes| store.lacks_room_for_put(2 * growth_bytes);
        self.repairer.is_damaged() && self.compactor.growth_bytes(store).is_some_and(is_too_much)
    }

    /// Schedules the retry of a checkpoint that has found the disk full. Returns whether the current readers are in
    /// its way.
    pub(crate) fn abandon_checkpoint(&mut self, now: Duration, store: &Store, error: &StoreError) -> bool {
        self.checkpoints.abandoned();
        if !store.no_space() {
            self.disk.retry_now(now);
            return false;
        }

        // Readers that begin after the first failure have the current pages, so ending them would free nothing.
        let is_first_failure = !self.disk.is_backing_off();
        self.disk.store_is_full(now, error);
        is_first_failure && readers_pin_space(store)
    }

    /// Whether a job is running whose result belongs to the current store. The store cannot be replaced meanwhile.
    pub(crate) fn has_store_job(&self) -> bool {
        self.checkpoints.is_running() || self.shrinker.is_scanning() || self.compactor.is_scanning()
    }

    /// Advances the defragmentation, and fails it if the task that it waits for cannot finish.
    pub(crate) fn poll_defragment(
        &mut self,
        now: Duration,
        unix_seconds: impl Fn() -> u64,
        store: &mut Store,
    ) {
        let obstacle = |progress: &DefragmentProgress| match progress {
            DefragmentProgress::AwaitsCompaction => self.compactor.obstacle(),
            DefragmentProgress::AwaitsSweep if self.repairer.is_failing() => {
                Some(Status::internal("the database file is corrupt; defragment again after its repair"))
            }
            _ => None,
        };
        // The result would say nothing about the file that is replacing this one.
        if !self.installer.blocks_store_jobs() && self.shrinker.poll(now, unix_seconds, store, obstacle) {
            self.checkpoints.mark_dirty();
        }
    }

    /// Counts the store as damaged until the scrub proves otherwise.
    pub(crate) fn suspect_damage(&mut self) {
        self.repairer.suspect_loss(&mut self.scrubber);
    }

    /// Undoes the step of a compaction that met damage, and lets it wait for the repair. Returns any other error.
    pub(crate) fn block_compaction(
        &mut self,
        error: StoreError,
        store: &mut Store,
    ) -> Result<(), StoreError> {
        let Some(page) = error.damaged_page() else { return Err(error) };

        store.rollback()?;
        self.compactor.block(page, error);
        self.repairer.pages.block_compaction(page);
        self.suspect_damage();
        Ok(())
    }

    /// Resets the tasks after a snapshot has replaced the store.
    pub(crate) fn store_replaced(&mut self, now: Duration) {
        assert!(!self.has_store_job(), "no job of the old store outlives it");

        self.compactor.store_replaced();
        self.repairer.store_replaced();
        self.checkpoints.store_replaced();
        self.disk.store_has_space();
        self.reserve = Reserve::after_snapshot(now);
    }
}
