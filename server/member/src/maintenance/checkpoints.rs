//! Tracks unwritten changes and the checkpoint in progress.
//!
//! One checkpoint runs at a time, concurrently with the core. It bounds both the age of unwritten changes and the
//! amount of log that a restart has to replay. Once it is durable, the log may release older entries.
//!
//! A member that has been quiet for two seconds has all its entries in the file, because backup scripts copy it.
//!
//! A start without the log learns from the file whether the member has run, and who its peers are. So a change of the
//! members is written at once, but the founding entries only with the first entry of a leader.
//!
//! The store may have applied entries that the local log is still writing, and a restart refuses a store that is ahead
//! of its log. So a checkpoint first freezes the store, and its job is held until the log has caught up with that
//! state. Waiting before the freeze would starve a busy member whose disk always lags.

use std::time::Duration;

use trilith_engine::{CheckpointJob, Store};
use trilith_proto::raftpb::ConfState;
use trilith_raft::{FOUNDING_TERM, Node};

use crate::config::Config;

/// Warn when old readers pin at least this much of the file.
const PINNED_WARNING_BYTES: u64 = 64 << 20;

/// The memory of a replayed entry beside its data. A restart with a million short puts took 255 bytes for each.
const ENTRY_OVERHEAD_BYTES: usize = 256;
/// The applied entries that a restart replays may take the memory limit divided by this. It also holds their changes,
/// and the entries that were not applied. A checkpoint begins at half of that.
const REPLAY_MEMORY_DIVISOR: usize = 3;

/// A checkpoint begins after this long without an entry. With timers of 0.1 s, that leaves it 0.6 s of the promised
/// two seconds. A client that writes once a second causes none.
const QUIET_TIME: Duration = Duration::from_millis(1300);
/// With more unwritten bytes than this, that checkpoint is a light one: a full one might not finish in time.
const QUIET_FULL_BYTES_MAX: usize = 8 << 20;

/// Optional checkpoints take at most the time divided by this. Faster writers get a larger file instead.
const OPTIONAL_TIME_DIVISOR: u32 = 10;
/// A burst of writes may use the share of this much earlier time.
const OPTIONAL_CREDIT_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CheckpointKind {
    Full,
    /// A full one that only saves space.
    Optional,
    /// May write an index delta, and leave the index pages to a later checkpoint.
    Light,
}

#[derive(Debug, Default)]
pub(crate) struct Checkpoints {
    interval: Duration,
    max_replay_bytes: u64,
    max_replay_memory_bytes: usize,
    /// The conf state as of the running checkpoint.
    running: Option<ConfState>,
    /// The applied index and the job of the running checkpoint, while it waits for the log.
    held: Option<(u64, Box<CheckpointJob>)>,
    /// When the latest checkpoint began, and how many bytes the log had written by then.
    began_at: Duration,
    log_bytes_at_begin: u64,
    is_optional: bool,
    /// Optional checkpoints have used their share of the time up to here.
    optional_paid_until: Duration,
    /// Bytes of entries applied since then.
    applied_bytes: u64,
    /// The memory of the entries applied since the last durable checkpoint, and the part that the running one covers.
    replay_memory_bytes: usize,
    covered_memory_bytes: usize,
    /// How much the log grew while the last completed checkpoint ran.
    overlap_bytes: u64,
    /// The store has changes that no full checkpoint covers.
    dirty: bool,
    /// The members have changed since the latest checkpoint began.
    has_changed_members: bool,
    /// When the last entry was applied, unless a checkpoint has it.
    unwritten_entry_at: Option<Duration>,
    /// The amount named in the last warning about old readers.
    reported_pinned_bytes: u64,
}

impl Checkpoints {
    pub(super) fn new(config: &Config) -> Checkpoints {
        let mut checkpoints = Checkpoints { interval: config.checkpoint_interval, ..Checkpoints::default() };
        checkpoints.set_replay_limits(config.checkpoint_log_bytes, config.pools.memory_limit());
        checkpoints
    }

    pub(crate) fn set_replay_limits(&mut self, log_bytes: u64, memory_limit: usize) {
        self.max_replay_bytes = log_bytes;
        self.max_replay_memory_bytes = memory_limit / REPLAY_MEMORY_DIVISOR;
    }

    pub(crate) fn entry_applied(&mut self, bytes: usize) {
        self.applied_bytes += bytes as u64;
        self.replay_memory_bytes += bytes + ENTRY_OVERHEAD_BYTES;
    }

    /// Whether writes must wait for the running checkpoint, so that committed entries, and reads with them, need not.
    pub(crate) fn lags_behind_log(&self) -> bool {
        self.is_running() && self.replay_memory_bytes >= self.max_replay_memory_bytes / 4 * 3
    }

    /// Whether a restart could hold no further entries that no durable checkpoint has. Compactions can keep the
    /// store's unwritten changes small however many there are.
    pub(crate) fn fills_memory_of_restart(&self) -> bool {
        self.replay_memory_bytes >= self.max_replay_memory_bytes
    }

    /// `term` is that of the last entry.
    pub(crate) fn entries_published(&mut self, now: Duration, term: u64) {
        if term > FOUNDING_TERM {
            (self.dirty, self.unwritten_entry_at) = (true, Some(now));
        }
    }

    pub(crate) fn members_changed(&mut self) {
        self.has_changed_members = true;
    }

    /// Whether the file lacks a change of the members that a start without the log would need.
    pub(super) fn lacks_members(&self) -> bool {
        self.has_changed_members && self.unwritten_entry_at.is_some()
    }

    pub(crate) fn mark_dirty(&mut self) {
        self.dirty = true;
    }

    pub(crate) fn is_dirty(&self) -> bool {
        self.dirty
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// The time since the latest checkpoint began.
    pub(super) fn age(&self, now: Duration) -> Duration {
        now.saturating_sub(self.began_at)
    }

    /// Whether the periodic checkpoint is due.
    pub(super) fn is_stale(&self, now: Duration) -> bool {
        self.dirty && self.age(now) >= self.interval
    }

    /// The checkpoint that is due because the member has become quiet, if any.
    pub(super) fn due_when_quiet(&self, now: Duration, store: &Store) -> Option<CheckpointKind> {
        self.unwritten_entry_at.filter(|at| now >= *at + QUIET_TIME)?;
        let is_small = store.dirty_bytes() <= QUIET_FULL_BYTES_MAX;
        Some(if is_small { CheckpointKind::Full } else { CheckpointKind::Light })
    }

    /// The checkpoint that keeps the file from growing, if one is due.
    pub(super) fn due_for_space(&self, now: Duration, store: &Store) -> Option<CheckpointKind> {
        if store.compaction_awaits_checkpoint() {
            return Some(CheckpointKind::Light);
        }
        (now >= self.optional_paid_until && store.space_wants_checkpoint())
            .then_some(CheckpointKind::Optional)
    }

    /// Whether a checkpoint must begin now to be durable before the replay limit is reached. Assumes that the log will
    /// grow as much during this checkpoint as during the last one.
    pub(super) fn nears_replay_limit(&self, log_bytes: u64) -> bool {
        let expected_bytes = self.replay_bytes(log_bytes) + self.overlap_bytes.min(self.max_replay_bytes / 2);
        // Short entries take several times as much memory as log.
        expected_bytes >= self.max_replay_bytes
            || self.replay_memory_bytes >= self.max_replay_memory_bytes / 2
    }

    /// How much a restart would replay on top of the latest checkpoint. `log_bytes` alone misses the entries that this
    /// process has replayed, since it did not write them.
    fn replay_bytes(&self, log_bytes: u64) -> u64 {
        self.applied_bytes.max(log_bytes - self.log_bytes_at_begin)
    }

    /// Freezes the store for a checkpoint, if it allows one. [`Checkpoints::release`] returns the job.
    pub(crate) fn begin(
        &mut self,
        now: Duration,
        kind: CheckpointKind,
        store: &mut Store,
        conf_state: &ConfState,
        log_bytes: u64,
    ) {
        let job = match kind {
            CheckpointKind::Full => store.begin_checkpoint(),
            CheckpointKind::Optional => store.begin_busy_checkpoint(),
            CheckpointKind::Light => store.begin_light_checkpoint(),
        };
        let Some(job) = job else { return };
        assert!(self.running.is_none(), "one checkpoint runs at a time");

        self.held = Some((store.applied().0, Box::new(job)));
        self.running = Some(conf_state.clone());

        (self.began_at, self.is_optional) = (now, kind == CheckpointKind::Optional);
        self.log_bytes_at_begin = log_bytes;
        self.applied_bytes = 0;
        self.covered_memory_bytes = self.replay_memory_bytes;
        self.has_changed_members = false;
        self.unwritten_entry_at = None;
        // Only a full one is sure to write the index, and lets the file give up its room for copies.
        self.dirty = kind != CheckpointKind::Full;
    }

    /// Returns the job of the running checkpoint, once all its entries are durable in the log.
    pub(crate) fn release(&mut self, node: &Node) -> Option<Box<CheckpointJob>> {
        trilith_failpoint::plant!("bugCheckpointAheadOfLog", self.held.take().map(|(_, job)| job));
        self.held.take_if(|(index, _)| node.is_durable(*index)).map(|(_, job)| job)
    }

    /// Records that the running checkpoint is durable. Returns its conf state.
    pub(crate) fn completed(&mut self, now: Duration, store: &Store, log_bytes: u64) -> Option<ConfState> {
        assert!(self.held.is_none(), "a checkpoint is written only after its release");
        self.warn_of_old_readers(store.pinned_bytes());
        self.overlap_bytes = self.replay_bytes(log_bytes);
        self.replay_memory_bytes -= std::mem::take(&mut self.covered_memory_bytes);
        if self.is_optional {
            let from = self.optional_paid_until.max(self.began_at.saturating_sub(OPTIONAL_CREDIT_MAX));
            self.optional_paid_until = from + self.age(now) * OPTIONAL_TIME_DIVISOR;
        }
        self.running.take()
    }

    /// Records that the running checkpoint had no effect.
    pub(crate) fn abandoned(&mut self) {
        (self.running, self.dirty) = (None, true);
    }

    /// Forgets all unwritten changes: a store built from a snapshot is already durable.
    pub(super) fn store_replaced(&mut self) {
        (self.running, self.applied_bytes, self.dirty) = (None, 0, false);
        self.replay_memory_bytes = 0;
        self.covered_memory_bytes = 0;
        self.unwritten_entry_at = None;
    }

    /// Warns once the pinned space is large, and again each time it doubles.
    fn warn_of_old_readers(&mut self, pinned_bytes: u64) {
        if pinned_bytes < PINNED_WARNING_BYTES {
            self.reported_pinned_bytes = 0;
        } else if pinned_bytes >= self.reported_pinned_bytes * 2 {
            self.reported_pinned_bytes = pinned_bytes;
            log::warn!(bytes = pinned_bytes;
                "slow readers, such as a slow client of a snapshot, keep old data from being removed from the \
                 database file");
        }
    }
}
