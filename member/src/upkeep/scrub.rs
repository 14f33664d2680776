//! Paces the scrub, which verifies the whole store in the background, over and over.
//!
//! Each job reads one chunk; the core's thread reads nothing. The pace is a chunk per second, or faster if a pass
//! would otherwise take more than a day. The store collects any damage, and the core raises the CORRUPT alarm for it.

use std::time::Duration;

use trilith_engine::{Root, Scrub, Store};

/// How much one job reads. It pins a root for that long.
const CHUNK_BYTES: u64 = 1 << 20;
const MAX_PAUSE: Duration = Duration::from_secs(1);
const MAX_PASS_TIME: Duration = Duration::from_secs(24 * 60 * 60);

#[derive(Debug)]
pub(crate) struct Scrubber {
    /// None while a job has it.
    position: Option<Scrub>,
    next_at: Duration,
}

/// Verifies the next chunk of the store.
#[derive(Debug)]
pub struct ScrubJob {
    position: Scrub,
    root: Root,
}

/// The result of a [`ScrubJob`].
#[derive(Debug)]
pub struct ScrubProgress {
    job: ScrubJob,
    ended_pass: bool,
}

impl ScrubJob {
    pub(super) fn run(mut self) -> ScrubProgress {
        let ended_pass = self.position.run(&self.root, CHUNK_BYTES).ended_pass;
        ScrubProgress { job: self, ended_pass }
    }
}

impl Scrubber {
    pub(super) fn new() -> Scrubber {
        Scrubber { position: Some(Scrub::default()), next_at: Duration::ZERO }
    }

    /// Returns the next job if it is due and none is running.
    pub(crate) fn begin(&mut self, now: Duration, store: &Store) -> Option<ScrubJob> {
        if now < self.next_at {
            return None;
        }
        Some(ScrubJob { position: self.position.take()?, root: store.reader().root() })
    }

    pub(crate) fn finish(&mut self, now: Duration, progress: ScrubProgress, store_bytes: u64) {
        if progress.ended_pass {
            log::debug!(bytes = store_bytes; "completed a scrub of the whole store");
        }
        self.position = Some(progress.job.position);
        self.next_at = now + pause(store_bytes);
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
