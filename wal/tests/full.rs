//! A full disk: the log reports it early, loses nothing, and recovers when space is freed.
#![allow(clippy::unwrap_used)]

mod common;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use common::*;
use trilith_disk::sim::{SimDisk, Survivors};
use trilith_disk::{Disk, File, Layer, Layered, Open, RealDisk};
use trilith_testkit::TempDir;
use trilith_wal::{IoChoice, Options, Ticket, Wal, WalError, segment_limit};

const SEGMENT_BYTES: u64 = 1 << 20;

/// Appends and polls one entry.
fn append(wal: &mut Wal, index: u64, len: usize) -> Ticket {
    let data = data_of(index, len);
    let ticket = wal.append([entry(1, index, &data)], Some(&hard_state(1, 1, index - 1)), true);
    wal.poll().unwrap();
    ticket
}

fn assert_entries(options: &Options, after: u64, last: u64) {
    let (_, replay) = Wal::open(options.clone(), after).unwrap();
    let indexes: Vec<u64> = replay.entries.iter().map(|e| e.index.unwrap()).collect();
    assert_eq!(indexes, (after + 1..=last).collect::<Vec<_>>());
    for e in &replay.entries {
        let data = e.data.as_deref().unwrap();
        assert!(data == data_of(e.index.unwrap(), data.len()));
    }
    parse_dir(&*options.disk, &options.dir);
}

#[test]
fn records_that_wait_for_a_new_segment_have_no_room_yet() {
    let mut wal = Wal::create(sim_options(&SimDisk::new(), SEGMENT_BYTES), OWNER).unwrap();
    for (index, fits) in [(1, true), (2, false)] {
        let data = vec![1; SEGMENT_BYTES as usize * 2 / 3];
        wal.append([entry(1, index, &data)], None, true);
        assert_eq!((wal.has_room(), wal.is_full()), (fits, false));
    }
    wal.flush().unwrap();
    assert!(wal.has_room());
}

#[test]
fn a_full_disk_is_reported_early_and_loses_nothing() {
    let disk = SimDisk::new();
    let options = sim_options(&disk, SEGMENT_BYTES);
    let mut wal = Wal::create(options.clone(), OWNER).unwrap();
    assert_eq!(disk.used(), SEGMENT_BYTES, "a segment is preallocated");
    disk.set_limit(Some(disk.used() + SEGMENT_BYTES - 1));
    let mut last = 0;
    while !wal.is_full() {
        last += 1;
        append(&mut wal, last, 3000);
    }
    let used = last * 4096;
    assert!(
        (SEGMENT_BYTES / 4..SEGMENT_BYTES / 3).contains(&used),
        "room remains for proposals in flight: {used}"
    );
    assert_eq!(disk.used(), SEGMENT_BYTES, "a failed attempt leaks no space");
    // Further entries fill the segment and then wait.
    let mut newest = wal.flush().unwrap();
    while wal.poll().unwrap() == newest {
        last += 1;
        newest = append(&mut wal, last, 3000);
    }
    for _ in 0..100 {
        last += 1;
        newest = append(&mut wal, last, 3000);
        wal.retry().unwrap();
    }
    let durable = wal.poll().unwrap();
    assert!(durable < newest && wal.is_full());
    assert!(matches!(wal.flush(), Err(WalError::Full { .. })));
    // After a power failure, the log opens on the full disk with all acknowledged entries.
    let crashed = disk.crash(disk.op_count(), Survivors::None);
    crashed.set_limit(Some(crashed.used()));
    let after_crash = Options { disk: std::sync::Arc::new(crashed.clone()), ..options.clone() };
    let (again, replay) = Wal::open(after_crash, 0).unwrap();
    assert_eq!(replay.entries.len() as u64, last - 100 - 1);
    drop(again);
    // Recovery needs space for a whole segment.
    disk.set_limit(Some(disk.used() + SEGMENT_BYTES - 1));
    wal.retry().unwrap();
    assert!(wal.poll().unwrap() == durable && wal.is_full());
    disk.set_limit(Some(disk.used() + SEGMENT_BYTES));
    assert_eq!(wal.poll().unwrap(), durable, "poll alone does not retry");
    wal.retry().unwrap();
    assert_eq!(wal.flush().unwrap(), newest);
    disk.set_limit(None);
    wal.retry().unwrap();
    assert!(!wal.is_full());
    drop(wal);
    assert_entries(&options, 0, last);
}

#[test]
fn recycling_released_segments_ends_the_shortage() {
    let disk = SimDisk::new();
    let options = Options { max_segments: 50, ..sim_options(&disk, SEGMENT_BYTES) };
    let mut wal = Wal::create(options.clone(), OWNER).unwrap();
    let mut last = 0;
    while segments(&disk, &options.dir).len() < 4 {
        last += 1;
        append(&mut wal, last, 3000);
    }
    disk.set_limit(Some(disk.used()));
    while !wal.is_full() {
        last += 1;
        append(&mut wal, last, 3000);
    }
    let used = disk.used();
    // With regular checkpoints, the log continues within the space it has.
    for _ in 0..3000 {
        wal.release_to(last - 5).unwrap();
        last += 1;
        append(&mut wal, last, 3000);
        assert!(!wal.is_full() && disk.used() <= used);
    }
    wal.flush().unwrap();
    drop(wal);
    assert_entries(&options, last - 5, last);
}

#[test]
fn a_record_longer_than_a_segment_waits_for_its_space_too() {
    let disk = SimDisk::new();
    let options = sim_options(&disk, 64 << 10);
    let mut wal = Wal::create(options.clone(), OWNER).unwrap();
    disk.set_limit(Some(disk.used() + (128 << 10)));
    append(&mut wal, 1, 300_000);
    append(&mut wal, 2, 10);
    assert!(wal.is_full() && matches!(wal.flush(), Err(WalError::Full { .. })));
    disk.set_limit(Some(disk.used() + (512 << 10)));
    wal.retry().unwrap();
    wal.flush().unwrap();
    drop(wal);
    assert_entries(&options, 0, 2);
}

#[test]
fn a_torn_log_opens_on_a_full_disk() {
    let disk = SimDisk::new();
    let options = sim_options(&disk, SEGMENT_BYTES);
    let mut wal = Wal::create(options.clone(), OWNER).unwrap();
    for index in 1..=20 {
        append(&mut wal, index, 3000);
    }
    wal.flush().unwrap();
    drop(wal);
    let path = segments(&disk, &options.dir).remove(0);
    let file = disk.open(&path, Open::Existing).unwrap();
    file.write_all_at(&[0; 512], 20 * 4096 + 512).unwrap();
    disk.set_limit(Some(disk.used()));
    let (mut wal, replay) = Wal::open(options.clone(), 0).unwrap();
    assert_eq!(replay.entries.len(), 19);
    assert!(disk.list(&options.dir).unwrap().iter().all(|p| p.extension().unwrap() == "wal"), "no copy");
    append(&mut wal, 20, 3000);
    wal.flush().unwrap();
    drop(wal);
    assert_entries(&options, 0, 20);
}

/// The disk after a power failure, full and copy-on-write.
fn crashed_and_full(disk: &SimDisk, options: &Options) -> (SimDisk, Options) {
    let crashed = disk.crash(disk.op_count(), Survivors::None);
    crashed.set_copy_on_write(true);
    crashed.set_limit(Some(crashed.used()));
    (crashed.clone(), Options { disk: std::sync::Arc::new(crashed), ..options.clone() })
}

/// A log of ten entries whose segment fills a copy-on-write disk.
fn full_copy_on_write_log() -> (SimDisk, Options, Wal) {
    let disk = SimDisk::new();
    disk.set_copy_on_write(true);
    let options = sim_options(&disk, SEGMENT_BYTES);
    let mut wal = Wal::create(options.clone(), OWNER).unwrap();
    for index in 1..=10 {
        append(&mut wal, index, 3000);
    }
    wal.flush().unwrap();
    disk.set_limit(Some(disk.used()));
    (disk, options, wal)
}

#[test]
fn copy_on_write_batches_use_the_space_freed_by_truncation() {
    let (disk, options, mut wal) = full_copy_on_write_log();
    for index in 11..=40 {
        let ticket = append(&mut wal, index, 3000);
        assert_eq!(wal.poll().unwrap(), ticket, "entry {index}");
        assert!(!wal.is_full());
    }
    assert!(disk.used() < SEGMENT_BYTES / 2);
    drop(wal);
    // Another process may take the freed space before the next start.
    let (crashed, options) = crashed_and_full(&disk, &options);
    let (mut wal, replay) = Wal::open(options.clone(), 0).unwrap();
    assert_eq!(replay.entries.len(), 40);
    append(&mut wal, 41, 3000);
    assert!(wal.is_full() && matches!(wal.flush(), Err(WalError::Full { .. })));
    crashed.set_limit(None);
    wal.flush().unwrap();
    assert!(!wal.is_full());
    drop(wal);
    assert_entries(&options, 0, 41);
}

#[test]
fn a_write_that_fails_for_lack_of_space_is_retried() {
    let (disk, options, mut wal) = full_copy_on_write_log();
    append(&mut wal, 11, 3000);
    wal.flush().unwrap();
    // There is room for two short batches, but not for the long one between them.
    disk.set_limit(Some(disk.used() + 2 * 4096));
    let (first, long) = (append(&mut wal, 12, 3000), append(&mut wal, 13, 9000));
    let newest = (14..=40).map(|index| append(&mut wal, index, 3000)).last().unwrap();
    assert_eq!(wal.poll().unwrap(), first, "no batch after an unwritten one is acknowledged");
    assert!(wal.is_full() && long < newest);
    for _ in 0..3 {
        wal.retry().unwrap();
        assert_eq!(wal.poll().unwrap(), first);
        assert!(wal.is_full());
    }
    assert!(matches!(wal.flush(), Err(WalError::Full { .. })));
    // After a power failure, the log opens on the full disk with the acknowledged entries.
    let (_, after_crash) = crashed_and_full(&disk, &options);
    let (_, replay) = Wal::open(after_crash, 0).unwrap();
    assert_eq!(replay.entries.len(), 12);
    disk.set_limit(None);
    assert_eq!(wal.poll().unwrap(), first, "poll alone does not retry");
    wal.retry().unwrap();
    assert_eq!(wal.flush().unwrap(), newest);
    assert!(!wal.is_full());
    drop(wal);
    assert_entries(&options, 0, 40);
}

#[test]
fn a_header_write_that_fails_for_lack_of_space_is_retried() {
    let disk = SimDisk::new();
    disk.set_copy_on_write(true);
    let options = sim_options(&disk, SEGMENT_BYTES);
    let mut wal = Wal::create(options.clone(), OWNER).unwrap();
    // All but the last entry fit the first segment. Each takes a block, and header and padding reserve one each.
    let last = SEGMENT_BYTES / 4096 - 1;
    for index in 1..last {
        append(&mut wal, index, 3000);
    }
    disk.set_limit(Some(disk.used()));
    append(&mut wal, last, 3000);
    assert!(wal.is_full() && segments(&disk, &options.dir).len() == 1);
    // There is room for the header, but not for another copy of the segment.
    disk.set_limit(Some(disk.used() + 4096));
    wal.retry().unwrap();
    wal.flush().unwrap();
    assert_eq!(segments(&disk, &options.dir).len(), 2);
    drop(wal);
    assert_entries(&options, 0, last);
}

#[test]
fn a_log_opened_with_less_than_a_segment_free_uses_the_remaining_space() {
    let (disk, options, mut wal) = full_copy_on_write_log();
    append(&mut wal, 11, 3000);
    wal.flush().unwrap();
    drop(wal);
    assert!(disk.used() < SEGMENT_BYTES / 4, "the segment freed its preallocated blocks");
    let (crashed, options) = crashed_and_full(&disk, &options);
    crashed.set_limit(Some(crashed.used() + 5 * 4096));
    let (mut wal, _) = Wal::open(options.clone(), 0).unwrap();
    for index in 12..=16 {
        append(&mut wal, index, 3000);
        wal.flush().unwrap();
        assert!(wal.is_full(), "there is no space for many more");
    }
    append(&mut wal, 17, 3000);
    assert!(matches!(wal.flush(), Err(WalError::Full { .. })));
    crashed.set_limit(None);
    wal.flush().unwrap();
    assert!(!wal.is_full());
    drop(wal);
    assert_entries(&options, 0, 17);
}

#[test]
fn a_torn_log_opens_on_a_full_copy_on_write_disk() {
    let disk = SimDisk::new();
    let options = sim_options(&disk, SEGMENT_BYTES);
    let mut wal = Wal::create(options.clone(), OWNER).unwrap();
    for index in 1..=20 {
        append(&mut wal, index, 3000);
    }
    // Two entries in a batch, of which the second is torn.
    let (a, b) = (data_of(21, 300), data_of(22, 3000));
    wal.append([entry(1, 21, &a), entry(1, 22, &b)], None, true);
    wal.flush().unwrap();
    drop(wal);
    let path = segments(&disk, &options.dir).remove(0);
    let file = disk.open(&path, Open::Existing).unwrap();
    file.write_all_at(&[0; 512], 21 * 4096 + 1024).unwrap();
    file.sync_data().unwrap();
    let (crashed, options) = crashed_and_full(&disk, &options);
    let (mut wal, replay) = Wal::open(options.clone(), 0).unwrap();
    assert_eq!(replay.entries.len(), 21);
    crashed.set_limit(None);
    append(&mut wal, 22, 3000);
    wal.flush().unwrap();
    drop(wal);
    assert_entries(&options, 0, 22);
}

/// While the flag is set, writes to temporary segments fail with ENOSPC.
#[derive(Debug)]
struct Full(Arc<AtomicBool>);

impl Layer for Full {
    type FileState = Option<Arc<AtomicBool>>;

    fn opened(&self, path: &Path) -> Self::FileState {
        path.extension().is_some_and(|kind| kind == "tmp").then(|| self.0.clone())
    }

    fn write_all_at(full: &Self::FileState, file: &dyn File, buf: &[u8], offset: u64) -> io::Result<()> {
        match full {
            Some(full) if full.load(Ordering::Relaxed) => Err(io::ErrorKind::StorageFull.into()),
            _ => file.write_all_at(buf, offset),
        }
    }
}

#[test]
fn an_idle_log_recovers_from_a_full_disk() {
    let (temp, full) = (TempDir::new("wal"), Arc::new(AtomicBool::new(true)));
    let options = Options {
        dir: temp.join("wal"),
        disk: Arc::new(Layered(Arc::new(RealDisk), Full(full.clone()))),
        io: IoChoice::Sync,
        segment_bytes: 64_000_000,
        fsync: false,
        max_segments: 0,
    };
    let mut wal = Wal::create(options, OWNER).unwrap();
    // Batches that are small enough for zeros to be written ahead of them.
    for index in 1..1500 {
        append(&mut wal, index, 40_000);
        if wal.is_full() {
            break;
        }
        wal.flush().unwrap();
    }
    assert!(wal.is_full());
    full.store(false, Ordering::Relaxed);
    wal.retry().unwrap();
    let started = Instant::now();
    while wal.is_full() {
        assert!(started.elapsed() < Duration::from_secs(30), "the worker and the writer wait for each other");
        std::thread::yield_now();
    }
}

#[test]
fn creating_a_log_fails_on_a_full_disk() {
    let disk = SimDisk::new();
    let options = sim_options(&disk, SEGMENT_BYTES);
    disk.set_limit(Some(SEGMENT_BYTES - 1));
    let error = Wal::create(options.clone(), OWNER).unwrap_err();
    assert!(matches!(error, WalError::Io { .. }) && !Wal::exists(&disk, &options.dir), "{error}");
    disk.set_limit(None);
    Wal::create(options, OWNER).unwrap();
}

/// Bytes written to disk per byte of log, for batches of the given size.
fn write_amplification(batch: usize) -> f64 {
    let disk = SimDisk::new();
    let options = sim_options(&disk, 8 << 20);
    let mut wal = Wal::create(options.clone(), OWNER).unwrap();
    let (mut index, before) = (0, disk.bytes_written());
    while wal.stats().bytes_written < 64 << 20 {
        index += 1;
        append(&mut wal, index, batch);
        wal.release_to(index - 1).unwrap();
    }
    let ratio = (disk.bytes_written() - before) as f64 / wal.stats().bytes_written as f64;
    drop(wal);
    assert_entries(&options, index - 1, index);
    ratio
}

#[test]
fn only_small_batches_pay_for_zeroing() {
    let (small, large) = (write_amplification(3000), write_amplification(100_000));
    assert!((1.9..2.2).contains(&small) && (1.0..1.1).contains(&large), "{small} and {large}");
}

#[test]
fn batches_grow_and_shrink_on_every_path() {
    on_every_path(12 << 20, |options| {
        let options = Options { max_segments: 3, ..options };
        let mut wal = Wal::create(options.clone(), OWNER).unwrap();
        let mut last = 0;
        for round in 0..6 {
            let (count, len) = if round % 2 == 0 { (120, 150_000) } else { (600, 1000) };
            for _ in 0..count {
                last += 1;
                append(&mut wal, last, len);
                if len < 10_000 && last % 8 == 0 {
                    wal.flush().unwrap();
                }
            }
            wal.flush().unwrap();
            if round == 3 {
                drop(wal);
                assert_entries(&options, last - 700, last);
                wal = Wal::open(options.clone(), last - 700).unwrap().0;
            }
            wal.release_to(last.saturating_sub(700)).unwrap();
        }
        drop(wal);
        assert_entries(&options, last - 700, last);
    });
}

#[test]
fn the_current_segment_of_a_sparse_copy_gets_its_space_back() {
    let temp = TempDir::new("sparse-wal");
    let options = Options {
        dir: temp.join("wal"),
        disk: Arc::new(RealDisk),
        ..sim_options(&SimDisk::new(), SEGMENT_BYTES)
    };
    let mut wal = Wal::create(options.clone(), OWNER).unwrap();
    append(&mut wal, 1, 100);
    wal.flush().unwrap();
    drop(wal);
    let file = RealDisk.open(&segments(&RealDisk, &options.dir)[0], Open::Existing).unwrap();
    file.set_len(32 << 10).unwrap();
    file.set_len(SEGMENT_BYTES).unwrap();

    assert_entries(&options, 0, 1);
    assert!(file.usage().allocated >= SEGMENT_BYTES);
}

#[test]
fn every_opening_keeps_to_the_limit_of_a_log() {
    let disk = SimDisk::new();
    let options = sim_options(&disk, SEGMENT_BYTES);
    disk.create_dir_all(&options.dir).unwrap();
    segment_limit::set(&disk, &options.dir, Some(SEGMENT_BYTES / 4)).unwrap();

    Wal::create(options.clone(), OWNER).unwrap().reserve_second_segment();
    Wal::open(options.clone(), 0).unwrap().0.reserve_second_segment();
    assert_eq!(disk.used(), 2 * (SEGMENT_BYTES / 4));
}

#[test]
fn a_log_without_a_second_segment_uses_all_but_8_mb_of_its_first() {
    let disk = SimDisk::new();
    let mut wal = Wal::create(sim_options(&disk, 32_000_000), OWNER).unwrap();
    disk.set_limit(Some(disk.used()));

    let megabyte = vec![1; 1_000_000];
    let mut written = 0;
    while !wal.is_in_reserve(false) {
        assert_eq!(wal.is_in_reserve_for(6_000_000, false), written >= 20);
        written += 1;
        wal.append([entry(1, written, &megabyte)], None, true);
        wal.flush().unwrap();
    }
    assert_eq!(written, 24);
}

#[test]
fn a_log_with_smaller_segments_fills_the_long_one_that_it_finds() {
    let disk = SimDisk::new();
    let mut wal = Wal::create(sim_options(&disk, SEGMENT_BYTES), OWNER).unwrap();
    disk.set_limit(Some(disk.used()));
    append(&mut wal, 1, SEGMENT_BYTES as usize / 2);
    wal.flush().unwrap();
    drop(wal);

    let options = sim_options(&disk, SEGMENT_BYTES / 4);
    let (mut wal, _) = Wal::open(options.clone(), 0).unwrap();
    for index in 2..=20 {
        let ticket = append(&mut wal, index, 3000);
        assert!(!wal.is_in_reserve(false));
        assert_eq!(wal.flush().unwrap(), ticket);
    }

    disk.set_limit(None);
    wal.retry().unwrap();
    append(&mut wal, 21, 3000);
    wal.flush().unwrap();
    assert_eq!(wal.retained_segments(), 2);
    drop(wal);
    assert_entries(&options, 0, 21);

    let (mut wal, _) = Wal::open(options, 21).unwrap();
    wal.purge_released().unwrap();
    assert_eq!(disk.used(), 2 * (SEGMENT_BYTES / 4));
}
