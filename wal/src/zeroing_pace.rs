//! Paces the background zeroing of segments, so that it stays just ahead of the writer.
//!
//! Zeroing at full speed would delay the syncs that clients wait for. The worker therefore follows the writer's
//! position, except when a segment is needed now or the log is closing.
//!
//! Syncing preallocated but unwritten blocks also writes about 12 KiB to the file system's journal. That is expensive
//! for a one-block batch and negligible for a large one, whereas zeroing writes every byte twice. So zeroing is
//! skipped while batches are large.

use std::sync::{Arc, Condvar, Mutex, PoisonError};

/// The worker's head start on the writer.
const LEAD_BYTES: u64 = 16 << 20;
/// The writer publishes its position at this interval.
const PUBLISH_INTERVAL_BYTES: u64 = 1 << 20;
/// A position that ends all waiting.
const UNTHROTTLED: u64 = u64::MAX;
/// The average batch size from which zeroing is skipped.
const LARGE_BATCH_BYTES: u64 = 64 << 10;
/// The amount of log over which the batch size is averaged.
const AVERAGE_WINDOW_BYTES: u64 = 1 << 20;

/// The writer's progress, as last published.
#[derive(Debug, Clone, Copy)]
struct Progress {
    /// How much of its segment the writer has used.
    used: u64,
    /// Whether batches are large enough to skip zeroing.
    large: bool,
}

/// The writer's progress, shared with the worker.
#[derive(Debug, Clone)]
pub(crate) struct SharedProgress(Arc<(Mutex<Progress>, Condvar)>);

impl SharedProgress {
    pub(crate) fn new() -> SharedProgress {
        SharedProgress(Arc::new((Mutex::new(Progress { used: 0, large: false }), Condvar::new())))
    }

    fn publish(&self, used: u64, large: bool) {
        let (progress, changed) = &*self.0;
        *progress.lock().unwrap_or_else(PoisonError::into_inner) = Progress { used, large };
        changed.notify_one();
    }

    /// Waits until the writer reaches `used`, hurries the worker, or writes large batches. Returns whether batches are
    /// large.
    pub(crate) fn wait_for(&self, used: u64) -> bool {
        let (progress, changed) = &*self.0;
        let guard = progress.lock().unwrap_or_else(PoisonError::into_inner);
        let guard = changed.wait_while(guard, |progress| !progress.large && progress.used < used);
        guard.unwrap_or_else(PoisonError::into_inner).large
    }
}

/// The writer's position at which the worker may zero the current segment up to `zeroed`. The worker advances twice as
/// fast as the writer.
pub(crate) fn current_segment_threshold(zeroed: u64) -> u64 {
    zeroed.saturating_sub(LEAD_BYTES) / 2
}

/// The writer's position at which the worker may zero the next segment up to `zeroed`. That work starts when a quarter
/// of the current segment is used.
pub(crate) fn next_segment_threshold(zeroed: u64, segment_bytes: u64) -> u64 {
    match zeroed.saturating_sub(LEAD_BYTES) {
        0 => 0,
        ahead => segment_bytes / 4 + ahead / 4 * 3,
    }
}

/// Tracks the writer's position and batch size, and publishes them to the worker.
#[derive(Debug)]
pub(crate) struct ZeroingPace {
    progress: SharedProgress,
    published: u64,
    large: bool,
    large_bytes: u64,
    average_bytes: u64,
    /// Totals of the current averaging window.
    bytes: u64,
    batches: u64,
}

impl ZeroingPace {
    /// The thresholds are scaled down for small segment and batch limits.
    pub(crate) fn new(progress: SharedProgress, segment_bytes: u64, batch_bytes: u64) -> ZeroingPace {
        ZeroingPace {
            progress,
            published: 0,
            large: false,
            large_bytes: LARGE_BATCH_BYTES.min(batch_bytes),
            average_bytes: AVERAGE_WINDOW_BYTES.min(segment_bytes / 4),
            bytes: 0,
            batches: 0,
        }
    }

    /// Adds a submitted batch to the average.
    pub(crate) fn record_batch(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.batches += 1;
        if self.bytes >= self.average_bytes {
            let large = self.bytes / self.batches >= self.large_bytes;
            (self.bytes, self.batches) = (0, 0);
            if large != self.large {
                self.large = large;
                self.progress.publish(self.published, large);
            }
        }
    }

    /// Whether batches are large enough to skip zeroing.
    pub(crate) fn skips_zeroing(&self) -> bool {
        self.large
    }

    /// Reports the offset that the writer has reached or is waiting to reach.
    pub(crate) fn report_position(&mut self, used: u64) {
        if used >= self.published.saturating_add(PUBLISH_INTERVAL_BYTES) {
            self.published = used;
            self.progress.publish(used, self.large);
        }
    }

    /// Lets the worker run at full speed.
    pub(crate) fn hurry(&mut self) {
        self.published = UNTHROTTLED;
        self.progress.publish(UNTHROTTLED, self.large);
    }

    /// Resets the position after a rotation.
    pub(crate) fn start_segment(&mut self) {
        self.published = 0;
        self.progress.publish(0, self.large);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: u64 = 64_000_000;

    #[test]
    fn the_worker_finishes_before_the_writer() {
        assert_eq!((current_segment_threshold(0), next_segment_threshold(0, SEGMENT)), (0, 0));
        assert_eq!(
            (current_segment_threshold(LEAD_BYTES), next_segment_threshold(LEAD_BYTES, SEGMENT)),
            (0, 0)
        );
        for zeroed in (0..SEGMENT).step_by(1 << 20) {
            assert!(
                current_segment_threshold(zeroed) + LEAD_BYTES <= zeroed.max(LEAD_BYTES),
                "the writer never waits for the worker"
            );
        }
        assert!(current_segment_threshold(SEGMENT) < SEGMENT / 2);
        assert!(next_segment_threshold(SEGMENT, SEGMENT) + LEAD_BYTES / 2 < SEGMENT);
    }

    #[test]
    fn a_waiting_worker_resumes_when_the_writer_advances_or_hurries() {
        let progress = SharedProgress::new();
        let mut pace = ZeroingPace::new(progress.clone(), SEGMENT, 1 << 20);
        let worker = std::thread::spawn(move || {
            assert!(!progress.wait_for(3 * PUBLISH_INTERVAL_BYTES) && !progress.wait_for(UNTHROTTLED));
        });
        pace.report_position(PUBLISH_INTERVAL_BYTES / 2);
        pace.report_position(4 * PUBLISH_INTERVAL_BYTES);
        pace.hurry();
        worker.join().unwrap();
    }

    #[test]
    fn large_batches_suspend_zeroing_and_small_ones_resume_it() {
        let progress = SharedProgress::new();
        let mut pace = ZeroingPace::new(progress.clone(), SEGMENT, 1 << 20);
        let waiting = progress.clone();
        let worker = std::thread::spawn(move || waiting.wait_for(SEGMENT));
        for _ in 0..AVERAGE_WINDOW_BYTES / LARGE_BATCH_BYTES {
            assert!(!pace.skips_zeroing());
            pace.record_batch(LARGE_BATCH_BYTES);
        }
        assert!(worker.join().unwrap() && pace.skips_zeroing());
        for _ in 0..AVERAGE_WINDOW_BYTES / 4096 {
            pace.record_batch(4096);
        }
        assert!(!pace.skips_zeroing() && !progress.wait_for(0));
    }
}
