//! Paces the scrub, which verifies the whole store in the background, over and over.
//!
//! Each job reads one chunk; the core's thread reads nothing. The pace is a chunk per second, or faster if a pass
//! would otherwise take more than a day. The store collects any damage. Damage rarely comes alone, so the repair
//! asks for fast passes, which never pause.

use std::time::Duration;

use trilith_engine::{Root, Scrub, Store};

use crate::pace::{Pacer, Urgency};

/// How much one job reads. It pins a root for that long.
const CHUNK_BYTES: u64 = 1 << 20;
const MAX_PAUSE: Duration = Duration::from_secs(1);
const MAX_PASS_TIME: Duration = Duration::from_secs(24 * 60 * 60);

#[derive(Debug, PartialEq, Eq)]
enum Pass {
    Slow,
    /// The next job begins a fast pass.
    Restart,
    Fast,
}

#[derive(Debug)]
pub(crate) struct Scrubber {
    /// A running job has the real one.
    position: Scrub,
    pacer: Pacer,
    pass: Pass,
}

/// Verifies the next chunk of the store.
#[derive(Debug)]
pub struct ScrubJob {
    position: Scrub,
    root: Root,
    pub(super) is_fast: bool,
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
        Scrubber { position: Scrub::default(), pacer: Pacer::default(), pass: Pass::Slow }
    }

    /// Starts over, and keeps a high pace for one whole pass.
    pub(super) fn begin_fast_pass(&mut self) {
        self.pass = Pass::Restart;
        self.pacer.resume();
    }

    pub(super) fn is_fast(&self) -> bool {
        self.pass != Pass::Slow
    }

    /// When the next job of a fast pass is due. The core's other timers suffice for the slow pace.
    pub(super) fn deadline(&self) -> Option<Duration> {
        self.pacer.deadline().filter(|_| self.is_fast())
    }

    /// Returns the next job if it is due and none is running.
    pub(crate) fn begin(&mut self, now: Duration, store: &Store) -> Option<ScrubJob> {
        if !self.pacer.is_due(now) {
            return None;
        }
        self.pacer.begin(now);
        let mut position = std::mem::take(&mut self.position);
        if self.pass == Pass::Restart {
            (self.pass, position) = (Pass::Fast, Scrub::default());
        }
        Some(ScrubJob { position, root: store.reader().root(), is_fast: self.is_fast() })
    }

    pub(crate) fn finish(&mut self, now: Duration, progress: ScrubProgress, store: &Store) {
        let store_bytes = store.size_in_use_bytes();
        if progress.ended_pass {
            log::debug!(bytes = store_bytes; "completed a scrub of the whole store");
            if self.pass == Pass::Fast {
                self.pass = Pass::Slow;
            }
        }
        self.position = progress.job.position;
        let urgency = if self.is_fast() { Urgency::Recovery } else { Urgency::Spaced(pause(store_bytes)) };
        self.pacer.end(now, store.applied().0, urgency);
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
