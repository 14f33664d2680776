//! When checkpoints are written, and what follows from one that is durable.
//!
//! One runs at a time, beside the core. It begins when the last one is old, when the store or the log asks for it, or when a
//! start would have to replay more than it should. What it makes durable the log need not keep.

use std::time::Duration;

use trilith_engine::{CheckpointDone, CheckpointJob, StoreError};
use trilith_proto::raftpb;

use crate::core::Core;
use crate::error::Fatal;

/// From so many bytes on that are kept for readers of old states it is told.
const KEPT_NOTABLE: u64 = 64 << 20;

/// The state of the running checkpoint, and of what the next one will hold.
#[derive(Debug, Default)]
pub(crate) struct Checkpoints {
    /// The conf state as of the running one.
    running: Option<raftpb::ConfState>,
    pub(crate) began: Duration,
    /// Bytes of entries applied since the last one began; and what the log had written by then.
    entry_bytes: u64,
    log_began: u64,
    /// Bytes of the log that came while the last one was written.
    joined: u64,
    changed: bool,
    /// What was told last of the file's bytes that are kept for readers.
    kept: u64,
}

impl Checkpoints {
    /// Another store has taken the place of the one that was written, and is durable.
    pub(crate) fn restart(&mut self) {
        (self.running, self.entry_bytes, self.changed) = (None, 0, false);
    }

    /// An entry of so many bytes was applied.
    pub(crate) fn add_entry(&mut self, bytes: usize) {
        self.entry_bytes += bytes as u64;
    }

    /// What a start would read of the log if this one were durable: of one that was replayed nothing was written.
    fn log_bytes(&self, written: u64) -> u64 {
        self.entry_bytes.max(written - self.log_began)
    }

    /// Whether a start would have to replay more than it should, if the next one were not begun now: until that is durable,
    /// as much is likely to come as last time.
    fn log_is_long(&self, written: u64, most: u64) -> bool {
        self.log_bytes(written) + self.joined.min(most / 2) >= most
    }
}

impl Core {
    /// Something changed in the store that is in no checkpoint yet.
    pub(crate) fn note_store_changed(&mut self) {
        self.checkpoints.changed = true;
    }

    /// Whether a job is under way that works on the store's file.
    pub(crate) fn works_on_store(&self) -> bool {
        self.checkpoints.running.is_some() || self.shrinking.scanning || self.compaction.is_searching()
    }

    /// A checkpoint to run on a thread that may block, if one is due and none is running. Its outcome comes back
    /// by `checkpoint_finished`.
    pub fn begin_checkpoint(&mut self) -> Option<CheckpointJob> {
        let state = &self.checkpoints;
        if state.running.is_some() || self.awaits_install() {
            return None;
        }
        let aged = self.now >= state.began + self.config.checkpoint_interval;
        let due = aged && state.changed || self.shrink_wants_checkpoint(state.began);
        let due = due || self.store.checkpoint_due() || self.log_needs_room();
        if self.retries_checkpoint().unwrap_or(due) {
            return self.begin_checkpoint_now(false);
        }
        let long = state.log_is_long(self.node.log_bytes(), self.config.checkpoint_log_bytes);
        if long && self.retries_checkpoint().is_none() { self.begin_checkpoint_now(true) } else { None }
    }

    /// A checkpoint of whatever is not in one yet.
    pub fn begin_last_checkpoint(&mut self) -> Option<CheckpointJob> {
        if self.checkpoints.changed && !self.is_replacing() { self.begin_checkpoint_now(false) } else { None }
    }

    /// A light one leaves in memory what a later one writes, when there is time.
    fn begin_checkpoint_now(&mut self, light: bool) -> Option<CheckpointJob> {
        let job = if light { self.store.begin_light_checkpoint() } else { self.store.begin_checkpoint() }?;
        self.checkpoints = Checkpoints {
            running: Some(self.conf_state.clone()),
            began: self.now,
            entry_bytes: 0,
            log_began: self.node.log_bytes(),
            joined: self.checkpoints.joined,
            changed: light,
            kept: self.checkpoints.kept,
        };
        Some(job)
    }

    /// Takes note of a durable checkpoint, or of one that found no room. The log keeps what the checkpoint before it needs, and the entry before
    /// that: a start looks for the last applied entry.
    pub fn checkpoint_finished(&mut self, outcome: Result<CheckpointDone, StoreError>) -> Result<(), Fatal> {
        let running = self.checkpoints.running.take();
        let info = match self.store.finish_checkpoint(outcome?) {
            Err(error) if error.is_no_space() => {
                self.checkpoints.changed = true;
                self.store_is_full(&error);
                return Ok(());
            }
            outcome => outcome?,
        };
        self.store_has_room();
        self.watch_readers();
        self.checkpoints.joined = self.checkpoints.log_bytes(self.node.log_bytes());
        if let Some(conf_state) = running
            && info.applied_index > 0
        {
            let release = self.log_needed(info.previous_applied_index.saturating_sub(1));
            self.node.checkpointed(info.applied_index, info.applied_term, conf_state, release)?;
        }
        Ok(())
    }

    /// Tells when readers of old states (a client that hardly takes its snapshot) keep much of the file, and again when that
    /// has doubled.
    fn watch_readers(&mut self) {
        let (kept, told) = (self.store.kept_for_readers_bytes(), &mut self.checkpoints.kept);
        if kept < KEPT_NOTABLE {
            *told = 0;
        } else if kept >= *told * 2 {
            *told = kept;
            log::warn!(bytes = kept;
                "slow readers, such as a slow client of a snapshot, keep old data from being removed from the \
                 database file");
        }
    }
}
