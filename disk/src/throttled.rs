//! Throttles background I/O to keep foreground syncs fast.
//!
//! The kernel writes dirty pages back in large bursts, and all syncs on the device queue behind them. This layer
//! instead syncs after each step of a few hundred kilobytes. Steps are sized to take [`TARGET_STEP_TIME`], and each is
//! followed by a pause of [`PAUSE_FACTOR`] times its duration. Foreground load lengthens the steps and thus the
//! pauses, so background work yields to it.
//!
//! All but the last [`MAX_STEP_BYTES`] bytes written to a file are durable. Use this layer only on threads that may
//! block.

use std::io;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::file::{Disk, File, Open};
use crate::layer::Layer;

/// How long a step may delay foreground I/O.
const TARGET_STEP_TIME: Duration = Duration::from_millis(2);
/// The smallest step. Disks do not sync smaller ones any faster.
const MIN_STEP_BYTES: u64 = 128 << 10;
/// The largest step, in bytes. Larger ones delay foreground I/O noticeably, however fast the disk is.
pub const MAX_STEP_BYTES: u64 = 512 << 10;
/// The length of a pause as a multiple of the step before it.
const PAUSE_FACTOR: u32 = 3;
/// Files are truncated in steps of this size before removal. Freeing a large file at once occupies the file system's
/// journal, which blocks all syncs.
const TRUNCATE_STEP_BYTES: u64 = 16 << 20;

/// A [`Layer`] that throttles writes and removals.
#[derive(Debug, Clone, Copy)]
pub struct Throttled;

/// The throttling state of one open file.
#[derive(Debug)]
pub struct FileThrottle(Mutex<Pace>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Pace {
    /// The current step size in bytes.
    step: u64,
    /// Bytes written since the last sync: always less than a step.
    unsynced: u64,
    /// The time that the current step has taken so far.
    elapsed: Duration,
}

impl Pace {
    const INITIAL: Pace = Pace { step: MIN_STEP_BYTES, unsynced: 0, elapsed: Duration::ZERO };

    fn wrote(&mut self, bytes: u64, took: Duration) {
        self.unsynced += bytes;
        self.elapsed += took;
    }

    /// Ends a step, and adapts the step size to its duration. Returns the pause.
    fn synced(&mut self, took: Duration) -> Duration {
        let took = std::mem::take(&mut self.elapsed) + took;
        if took > TARGET_STEP_TIME {
            self.step = (self.step / 2).max(MIN_STEP_BYTES);
        } else if took < TARGET_STEP_TIME / 2 && self.unsynced >= self.step {
            self.step = (self.step * 2).min(MAX_STEP_BYTES);
        }
        if std::mem::take(&mut self.unsynced) > 0 { took * PAUSE_FACTOR } else { Duration::ZERO }
    }
}

impl FileThrottle {
    fn pace(&self) -> MutexGuard<'_, Pace> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Ends a step with a sync, then pauses.
fn sync(file: &dyn File, pace: &mut Pace) -> io::Result<()> {
    let started = Instant::now();
    file.sync_data()?;
    sleep(pace.synced(started.elapsed()));
    Ok(())
}

impl Layer for Throttled {
    type FileState = FileThrottle;

    fn opened(&self, _: &Path) -> FileThrottle {
        FileThrottle(Mutex::new(Pace::INITIAL))
    }

    fn remove(&self, disk: &dyn Disk, path: &Path) -> io::Result<()> {
        let file = disk.open(path, Open::Existing)?;
        let mut len = file.len()?;
        while len > TRUNCATE_STEP_BYTES {
            let started = Instant::now();
            len -= TRUNCATE_STEP_BYTES;
            file.set_len(len)?;
            file.sync_data()?;
            sleep(started.elapsed() * PAUSE_FACTOR);
        }
        disk.remove(path)
    }

    fn write_all_at(throttle: &FileThrottle, file: &dyn File, buf: &[u8], offset: u64) -> io::Result<()> {
        let (mut rest, mut offset) = (buf, offset);
        let mut pace = throttle.pace();
        while !rest.is_empty() {
            let started = Instant::now();
            let room = (pace.step - pace.unsynced).min(rest.len() as u64);
            let (chunk, later) = rest.split_at(room as usize);
            file.write_all_at(chunk, offset)?;
            pace.wrote(room, started.elapsed());
            if pace.unsynced == pace.step {
                sync(file, &mut pace)?;
            }
            (rest, offset) = (later, offset + room);
        }
        Ok(())
    }

    fn sync_data(throttle: &FileThrottle, file: &dyn File) -> io::Result<()> {
        sync(file, &mut throttle.pace())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::layer::Layered;
    use crate::sim::{SimDisk, Survivors};

    #[test]
    fn all_but_the_last_step_is_durable() {
        let inner = SimDisk::new();
        let disk = Layered(Arc::new(inner.clone()), Throttled);
        let path = Path::new("d/file");
        disk.create_dir_all(Path::new("d")).unwrap();
        let file = disk.open(path, Open::CreateNew).unwrap();
        disk.sync_dir(Path::new("d")).unwrap();
        let bytes: Vec<u8> = (0..5 * MAX_STEP_BYTES + 77).map(|at| (at % 251) as u8).collect();
        let (mut at, lengths) = (0, [1, 4096, 300_000, MAX_STEP_BYTES as usize + 5, 70_000]);
        for len in lengths.iter().cycle() {
            let end = bytes.len().min(at + len);
            file.write_all_at(&bytes[at..end], at as u64).unwrap();
            let crashed = inner.crash(inner.op_count(), Survivors::None);
            let durable = crashed.open(path, Open::Existing).unwrap().len().unwrap();
            assert!(durable + MAX_STEP_BYTES >= end as u64, "{durable} of {end} bytes are durable");
            at = end;
            if at == bytes.len() {
                break;
            }
        }
        file.sync_data().unwrap();
        let crashed = inner.crash(inner.op_count(), Survivors::None).open(path, Open::Existing).unwrap();
        let mut found = vec![0; bytes.len()];
        crashed.read_exact_at(&mut found, 0).unwrap();
        assert!(found == bytes && crashed.len().unwrap() == bytes.len() as u64);
        file.set_len(3 * TRUNCATE_STEP_BYTES + 1).unwrap();
        disk.remove(path).unwrap();
        assert!(!inner.exists(path));
    }

    #[test]
    fn the_pause_covers_every_write_of_its_step() {
        let (mut pace, millisecond) = (Pace::INITIAL, Duration::from_millis(1));
        for _ in 0..2 {
            (0..4).for_each(|_| pace.wrote(MIN_STEP_BYTES / 4, millisecond));
            assert_eq!(pace.synced(millisecond), 5 * millisecond * PAUSE_FACTOR);
        }
        assert_eq!(pace.synced(millisecond), Duration::ZERO, "nothing was written");
    }

    #[test]
    fn the_step_size_adapts_to_sync_latency() {
        let mut pace = Pace::INITIAL;
        let step = |pace: &mut Pace, took: Duration| {
            pace.unsynced = pace.step;
            pace.synced(took);
            pace.step
        };
        for _ in 0..10 {
            step(&mut pace, TARGET_STEP_TIME / 4);
        }
        assert_eq!(pace, Pace { step: MAX_STEP_BYTES, ..Pace::INITIAL });
        assert_eq!(step(&mut pace, TARGET_STEP_TIME * 3 / 4), MAX_STEP_BYTES, "on target");
        assert_eq!(step(&mut pace, TARGET_STEP_TIME * 2), MAX_STEP_BYTES / 2);
        for _ in 0..10 {
            step(&mut pace, TARGET_STEP_TIME * 9);
        }
        assert_eq!(pace.step, MIN_STEP_BYTES);
        pace.unsynced = 1;
        pace.synced(Duration::ZERO);
        assert_eq!(pace.step, MIN_STEP_BYTES, "a fast partial step does not increase the step size");
    }
}
