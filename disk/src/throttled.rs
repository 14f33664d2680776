//! A disk for much work that nobody waits for, as others want it who do wait for the same device.
//!
//! What the page cache is given without a sync it hands to the device all at once, sooner or later, and then everybody's
//! syncs stand behind it. So files of this disk are synced after every few hundred kilobytes: so many that a step takes
//! [`STEP_TIME`], and never more than [`STEP_MAX`]. After a step the device is left alone for [`REST`] times as long as it
//! took. Whoever else keeps the device busy makes steps longer, and with them the pauses, so this work gives way.
//!
//! Promises: those of the disk below; besides, all but the last [`STEP_MAX`] bytes written to a file are durable. Only for
//! threads that may block.

use std::io;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::{Disk, File, Layer, Open};

/// What others may have to wait for a step of this work.
const STEP_TIME: Duration = Duration::from_millis(2);
/// Bytes of a step, at least: below that a disk gains nothing.
const STEP_MIN: u64 = 128 << 10;
/// Bytes of a step, at most. Others begin to feel more than that, however fast the disk is.
pub const STEP_MAX: u64 = 512 << 10;
/// How much longer than a step the pause after it is.
const REST: u32 = 3;
/// Bytes that a file loses at a time. When a large one goes at once, the journal of the file system is busy with its blocks, and
/// everybody's syncs wait for the journal.
const CUT: u64 = 16 << 20;

/// Writes to the files of the disk below with regard for others. See the module.
#[derive(Debug, Clone, Copy)]
pub struct Throttled;

/// How a file is written to.
#[derive(Debug)]
pub struct Paced(Mutex<Pace>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Pace {
    /// Bytes of a step now.
    step: u64,
    /// Bytes written since the last sync: always less than a step.
    waiting: u64,
}

impl Pace {
    const BEGIN: Pace = Pace { step: STEP_MIN, waiting: 0 };

    /// What was waiting is synced, and that took so long. One that took too long makes the next shorter.
    fn synced(&mut self, took: Duration) {
        if took > STEP_TIME {
            self.step = (self.step / 2).max(STEP_MIN);
        } else if took < STEP_TIME / 2 && self.waiting >= self.step {
            self.step = (self.step * 2).min(STEP_MAX);
        }
        self.waiting = 0;
    }
}

impl Paced {
    fn pace(&self) -> MutexGuard<'_, Pace> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Ends a step that began then, and leaves the disk alone for a while.
fn sync(file: &dyn File, pace: &mut Pace, began: Instant) -> io::Result<()> {
    file.sync_data()?;
    let took = began.elapsed();
    if pace.waiting > 0 {
        sleep(took * REST);
    }
    pace.synced(took);
    Ok(())
}

impl Layer for Throttled {
    type Kept = Paced;

    fn opened(&self, _: &Path) -> Paced {
        Paced(Mutex::new(Pace::BEGIN))
    }

    fn remove(&self, disk: &dyn Disk, path: &Path) -> io::Result<()> {
        let file = disk.open(path, Open::Existing)?;
        let mut len = file.len()?;
        while len > CUT {
            let began = Instant::now();
            len -= CUT;
            file.set_len(len)?;
            file.sync_data()?;
            sleep(began.elapsed() * REST);
        }
        disk.remove(path)
    }

    fn write_all_at(kept: &Paced, file: &dyn File, buf: &[u8], offset: u64) -> io::Result<()> {
        let (mut rest, mut offset) = (buf, offset);
        let mut pace = kept.pace();
        while !rest.is_empty() {
            let began = Instant::now();
            let room = (pace.step - pace.waiting).min(rest.len() as u64);
            let (part, later) = rest.split_at(room as usize);
            file.write_all_at(part, offset)?;
            pace.waiting += room;
            if pace.waiting == pace.step {
                sync(file, &mut pace, began)?;
            }
            (rest, offset) = (later, offset + room);
        }
        Ok(())
    }

    fn sync_data(kept: &Paced, file: &dyn File) -> io::Result<()> {
        sync(file, &mut kept.pace(), Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::Layered;
    use crate::sim::{SimDisk, Survivors};

    #[test]
    fn what_is_written_is_there_and_all_but_the_last_step_durable() {
        let below = SimDisk::new();
        let disk = Layered(Arc::new(below.clone()), Throttled);
        let path = Path::new("d/file");
        disk.create_dir_all(Path::new("d")).unwrap();
        let file = disk.open(path, Open::CreateNew).unwrap();
        disk.sync_dir(Path::new("d")).unwrap();
        let bytes: Vec<u8> = (0..5 * STEP_MAX + 77).map(|at| (at % 251) as u8).collect();
        let (mut at, lengths) = (0, [1, 4096, 300_000, STEP_MAX as usize + 5, 70_000]);
        for len in lengths.iter().cycle() {
            let end = bytes.len().min(at + len);
            file.write_all_at(&bytes[at..end], at as u64).unwrap();
            let left = below.crash(below.op_count(), Survivors::None);
            let durable = left.open(path, Open::Existing).unwrap().len().unwrap();
            assert!(durable + STEP_MAX >= end as u64, "{durable} of {end} bytes are durable");
            at = end;
            if at == bytes.len() {
                break;
            }
        }
        file.sync_data().unwrap();
        let left = below.crash(below.op_count(), Survivors::None).open(path, Open::Existing).unwrap();
        let mut found = vec![0; bytes.len()];
        left.read_exact_at(&mut found, 0).unwrap();
        assert!(found == bytes && left.len().unwrap() == bytes.len() as u64);
        file.set_len(3 * CUT + 1).unwrap();
        disk.remove(path).unwrap();
        assert!(!below.exists(path));
    }

    #[test]
    fn steps_follow_the_disk() {
        let mut pace = Pace::BEGIN;
        let step = |pace: &mut Pace, took: Duration| {
            pace.waiting = pace.step;
            pace.synced(took);
            pace.step
        };
        for _ in 0..10 {
            step(&mut pace, STEP_TIME / 4);
        }
        assert_eq!(pace, Pace { step: STEP_MAX, waiting: 0 });
        assert_eq!(step(&mut pace, STEP_TIME * 3 / 4), STEP_MAX, "just right");
        assert_eq!(step(&mut pace, STEP_TIME * 2), STEP_MAX / 2);
        for _ in 0..10 {
            step(&mut pace, STEP_TIME * 9);
        }
        assert_eq!(pace.step, STEP_MIN);
        pace.waiting = 1;
        pace.synced(Duration::ZERO);
        assert_eq!(pace.step, STEP_MIN, "a sync of little says nothing of large ones");
    }
}
