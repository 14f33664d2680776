//! Schedules the scrub, which verifies the whole store in the background, once in each interval.
//!
//! Each job reads one chunk; the core's thread reads nothing. A file keeps the position, so a member that restarts
//! more often still reaches every page. The store collects any damage. Damage rarely comes alone, so the repair asks
//! for fast passes, which never pause.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use trilith_disk::{Disk, Open};
use trilith_engine::{Root, Scrub, Store};

use super::scrub_schedule::ScrubSchedule;
use crate::config::Config;
use crate::pace::Urgency;

/// How much one job reads. It pins a root for that long.
const CHUNK_BYTES: u64 = 1 << 20;
/// At most this much of the position file is read. The position is a key, which is usually short.
const POSITION_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, PartialEq, Eq)]
enum Pass {
    /// The regular pass, spread over the interval.
    Slow,
    /// The next job begins a fast pass.
    Restart,
    /// A pass without pauses, for a repair.
    Fast,
}

#[derive(Debug)]
pub(crate) struct Scrubber {
    /// Where the next job continues. A running job owns the position, and leaves the default here.
    position: Scrub,
    file: PositionFile,
    schedule: ScrubSchedule,
    pass: Pass,
}

/// Verifies the next chunk of the store.
#[derive(Debug)]
pub struct ScrubJob {
    position: Scrub,
    file: PositionFile,
    root: Root,
    pub(super) is_fast: bool,
}

/// The result of a [`ScrubJob`].
#[derive(Debug)]
pub struct ScrubProgress {
    job: ScrubJob,
    ended_pass: bool,
}

/// Holds the position during a pass. It is never synced: without it, the pass only starts again.
#[derive(Debug, Clone)]
struct PositionFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
}

impl PositionFile {
    fn load(&self) -> Option<Scrub> {
        let file = self.disk.open(&self.path, Open::ReadOnly).ok()?;
        let mut bytes = vec![0; file.len().ok()?.min(POSITION_BYTES_MAX) as usize];
        file.read_exact_at(&mut bytes, 0).ok()?;
        Scrub::decode(&bytes)
    }

    fn save(&self, position: &Scrub) -> io::Result<()> {
        let (file, bytes) = (self.disk.open(&self.path, Open::OpenOrCreate)?, position.encode());
        file.write_all_at(&bytes, 0)?;
        file.set_len(bytes.len() as u64)
    }

    fn remove(&self) -> io::Result<()> {
        if self.disk.exists(&self.path) { self.disk.remove(&self.path) } else { Ok(()) }
    }
}

impl ScrubJob {
    pub(super) fn run(mut self) -> ScrubProgress {
        let ended_pass = self.position.run(&self.root, CHUNK_BYTES).ended_pass;

        // After a restart in a fast pass, the scrub must come across the unrepaired damage again.
        let saved =
            if ended_pass || self.is_fast { self.file.remove() } else { self.file.save(&self.position) };
        if let Err(error) = saved {
            log::debug!(error:%, path:% = self.file.path.display(); "cannot save the position of the scrub");
        }
        ScrubProgress { job: self, ended_pass }
    }
}

impl Scrubber {
    pub(super) fn new(config: &Config) -> Scrubber {
        let file = PositionFile { disk: config.disk.clone(), path: config.snap_dir().join("db.scrub") };
        let schedule = ScrubSchedule::new(config.scrub_interval);
        Scrubber { position: file.load().unwrap_or_default(), file, schedule, pass: Pass::Slow }
    }

    /// Starts over, and runs without pauses for one whole pass.
    pub(super) fn begin_fast_pass(&mut self) {
        self.pass = Pass::Restart;
    }

    pub(super) fn is_fast(&self) -> bool {
        self.pass != Pass::Slow
    }

    /// When the next job is due.
    pub(super) fn deadline(&self, store: &Store) -> Option<Duration> {
        let chunks = store.size_in_use_bytes().div_ceil(CHUNK_BYTES);
        self.schedule.deadline(chunks, self.is_fast().then_some(Duration::ZERO))
    }

    /// Returns the next job if it is due and none is running.
    pub(crate) fn begin(&mut self, now: Duration, store: &Store) -> Option<ScrubJob> {
        if now < self.deadline(store)? {
            return None;
        }

        self.schedule.begin(now);
        let mut position = std::mem::take(&mut self.position);
        if self.pass == Pass::Restart {
            (self.pass, position) = (Pass::Fast, Scrub::default());
        }
        Some(ScrubJob {
            position,
            file: self.file.clone(),
            root: store.reader().root(),
            is_fast: self.is_fast(),
        })
    }

    pub(crate) fn finish(&mut self, now: Duration, progress: ScrubProgress, store: &Store) {
        if progress.ended_pass {
            log::debug!(bytes = store.size_in_use_bytes(); "completed a scrub of the whole store");
            if self.pass == Pass::Fast {
                self.pass = Pass::Slow;
            }
        }

        self.position = progress.job.position;
        let urgency = if self.is_fast() { Urgency::Recovery } else { Urgency::Background };
        self.schedule.end(now, store.applied().0, urgency);
    }
}
