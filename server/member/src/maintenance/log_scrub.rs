//! Verifies the log of a running member in the background, and gets rid of damaged segments.
//!
//! A start verifies the records that it needs, so the position is not kept across restarts.
//!
//! A running member has every entry in its store or in memory, so it needs no peer. The log moves on to a new segment.
//! Once both checkpoints of the store are past the damaged one, it is dropped with all earlier segments. An idle
//! cluster does not get there by itself, so the member proposes entries that change nothing.

use std::time::Duration;

use trilith_raft::{Node, RaftError};
use trilith_telemetry::metrics::Metrics;
use trilith_wal::{ScrubPosition, ScrubStep};

use super::scrub_schedule::ScrubSchedule;
use crate::pace::Urgency;

/// The time between two steps after damage. Each reads 256 KiB.
const HURRIED_PAUSE: Duration = Duration::from_millis(25);
/// The interval between the proposals and checkpoints that move the store past a damaged segment.
const ADVANCE_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct LogScrubber {
    position: ScrubPosition,
    schedule: ScrubSchedule,
    /// The number of passes that must still end before the scrub slows down again.
    hurried_passes: u8,
    damaged: Option<DamagedSegment>,
    next_proposal_at: Duration,
}

/// The newest damaged segment.
#[derive(Debug, Clone, Copy)]
struct DamagedSegment {
    seq: u64,
    /// Replay for a checkpoint after this index no longer reads the segment.
    needed_until: u64,
}

impl LogScrubber {
    pub(super) fn new(interval: Duration) -> LogScrubber {
        LogScrubber {
            position: ScrubPosition::default(),
            schedule: ScrubSchedule::new(interval),
            hurried_passes: 0,
            damaged: None,
            next_proposal_at: Duration::ZERO,
        }
    }

    /// Speeds up this pass and the next. A disk that has damaged one place has often damaged others.
    pub(crate) fn hurry(&mut self) {
        self.hurried_passes = 2;
    }

    /// When the next step is due.
    pub(super) fn deadline(&self, node: &Node) -> Option<Duration> {
        self.schedule.deadline(node.log().scrub_steps(), (self.hurried_passes > 0).then_some(HURRIED_PAUSE))
    }

    /// Returns the next step if it is due.
    pub(crate) fn begin(&mut self, now: Duration, node: &Node) -> Option<ScrubStep> {
        if now < self.deadline(node)? {
            return None;
        }

        self.schedule.begin(now);
        let step = node.log().begin_scrub(std::mem::take(&mut self.position));
        if step.is_none() {
            self.hurried_passes = self.hurried_passes.saturating_sub(1);
            self.pause(now, node);
        }
        step
    }

    /// Takes the result of a step. After damage, the log moves on to a new segment.
    pub(crate) fn finish(&mut self, now: Duration, step: ScrubStep, node: &mut Node, metrics: &Metrics) {
        let (position, damage) = node.log().finish_scrub(step);
        self.position = position;
        if let Some(damage) = damage.filter(|damage| self.damaged.is_none_or(|known| known.seq < damage.seq))
        {
            log::warn!(path:% = damage.path.display(), offset = damage.offset, error = damage.what;
                "found damage in the write-ahead log; the segment is dropped when the database file covers it");
            self.damaged =
                Some(DamagedSegment { seq: damage.seq, needed_until: node.leave_segment(damage.seq) });
            metrics.damaged_files.inc();
            self.hurry();
        }
        self.pause(now, node);
    }

    fn pause(&mut self, now: Duration, node: &Node) {
        self.schedule.end(now, node.status().applied, Urgency::Background);
    }

    /// Whether the caller should propose an entry now.
    pub(crate) fn take_due_proposal(&mut self, now: Duration, node: &Node) -> bool {
        let lacks_entries = self.damaged.is_some_and(|damaged| node.status().last <= damaged.needed_until);
        let is_due = lacks_entries && now >= self.next_proposal_at;
        if is_due {
            self.next_proposal_at = now + ADVANCE_INTERVAL;
        }
        is_due
    }

    /// Whether a checkpoint should begin, given the applied index and the age of the latest one.
    pub(super) fn wants_checkpoint(&self, applied: u64, age: Duration) -> bool {
        age >= ADVANCE_INTERVAL && self.damaged.is_some_and(|damaged| applied > damaged.needed_until)
    }

    /// Drops the damaged segments if the older of the store's two checkpoints, at `previous`, is past them.
    pub(crate) fn checkpointed(&mut self, previous: u64, node: &mut Node) -> Result<(), RaftError> {
        if let Some(damaged) = self.damaged.take_if(|damaged| previous > damaged.needed_until) {
            node.drop_segments_up_to(damaged.seq, damaged.needed_until)?;
            log::info!("dropped the damaged part of the write-ahead log");
        }
        Ok(())
    }
}
