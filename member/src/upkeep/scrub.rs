//! Paces the scrub, which verifies the whole store in the background, over and over.
//!
//! Each job reads one chunk; the core's thread reads nothing. The pace is a chunk per second, or faster if a pass
//! would otherwise take more than a day. The store collects any damage. Damage rarely comes alone, so the repair
//! asks for fast passes.

use std::time::Duration;

use trilith_engine::{Root, Scrub, Store};

/// How much one job reads. It pins a root for that long.
const CHUNK_BYTES: u64 = 1 << 20;
const MAX_PAUSE: Duration = Duration::from_secs(1);
const MAX_PASS_TIME: Duration = Duration::from_secs(24 * 60 * 60);
/// A fast pass reads at most 10 MiB per second. With chunks of 128 KiB, the p99 of requests doubled.
const FAST_CHUNK_BYTES: u64 = 32 << 10;
const FAST_PAUSE: Duration = Duration::from_millis(3);

#[derive(Debug, PartialEq, Eq)]
enum Pace {
    Slow,
    /// The next job begins a fast pass.
    Restart,
    Fast,
}

#[derive(Debug)]
pub(crate) struct Scrubber {
    /// None while a job has it.
    position: Option<Scrub>,
    next_at: Duration,
    pace: Pace,
}

/// Verifies the next chunk of the store.
#[derive(Debug)]
pub struct ScrubJob {
    position: Scrub,
    root: Root,
    bytes: u64,
}

/// The result of a [`ScrubJob`].
#[derive(Debug)]
pub struct ScrubProgress {
    job: ScrubJob,
    ended_pass: bool,
}

impl ScrubJob {
    pub(super) fn run(mut self) -> ScrubProgress {
        let ended_pass = self.position.run(&self.root, self.bytes).ended_pass;
        ScrubProgress { job: self, ended_pass }
    }
}

impl Scrubber {
    pub(super) fn new() -> Scrubber {
        Scrubber { position: Some(Scrub::default()), next_at: Duration::ZERO, pace: Pace::Slow }
    }

    /// Starts over, and keeps a high pace for one whole pass.
    pub(super) fn begin_fast_pass(&mut self) {
        (self.pace, self.next_at) = (Pace::Restart, Duration::ZERO);
    }

    pub(super) fn is_fast(&self) -> bool {
        self.pace != Pace::Slow
    }

    /// When the next job of a fast pass is due. The core's other timers suffice for the slow pace.
    pub(super) fn deadline(&self) -> Option<Duration> {
        (self.is_fast() && self.position.is_some()).then_some(self.next_at)
    }

    /// Returns the next job if it is due and none is running.
    pub(crate) fn begin(&mut self, now: Duration, store: &Store) -> Option<ScrubJob> {
        if now < self.next_at {
            return None;
        }
        let mut position = self.position.take()?;
        if self.pace == Pace::Restart {
            (self.pace, position) = (Pace::Fast, Scrub::default());
        }
        let bytes = if self.is_fast() { FAST_CHUNK_BYTES } else { CHUNK_BYTES };
        Some(ScrubJob { position, root: store.reader().root(), bytes })
    }

    pub(crate) fn finish(&mut self, now: Duration, progress: ScrubProgress, store_bytes: u64) {
        if progress.ended_pass {
            log::debug!(bytes = store_bytes; "completed a scrub of the whole store");
            if self.pace == Pace::Fast {
                self.pace = Pace::Slow;
            }
        }
        self.position = Some(progress.job.position);
        self.next_at = now + if self.is_fast() { FAST_PAUSE } else { pause(store_bytes) };
    }
}

fn pause(store_bytes: u64) -> Duration {
    let chunks = u32::try_from(store_bytes / CHUNK_BYTES + 1).unwrap_or(u32::MAX);
    MAX_PAUSE.min(MAX_PASS_TIME / chunks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pace_is_a_chunk_per_second_or_a_pass_per_day() {
        assert_eq!(pause(0), MAX_PAUSE);
        assert_eq!(pause(80 << 30), MAX_PAUSE);
        let chunks = 1 << 20;
        let pass = pause(chunks * CHUNK_BYTES) * chunks as u32;
        assert!(pass <= MAX_PASS_TIME && pass > MAX_PASS_TIME / 100 * 99, "{pass:?}");
    }
}
