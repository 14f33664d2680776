//! Small batches that share a block: the bytes they cost, the order of their writes, and faults during a rewrite.
#![allow(clippy::unwrap_used)]

mod common;

use std::time::Duration;

use common::*;
use trilith_disk::sim::{SECTOR_BYTES, SimDisk, Survivors};
use trilith_disk::{Disk, Open};
use trilith_wal::{Options, Wal, WalError};

const SEGMENT_BYTES: u64 = 1 << 20;

fn append(wal: &mut Wal, index: u64, len: usize) {
    wal.append([entry(1, index, &data_of(index, len))], Some(&hard_state(1, 1, index - 1)), true);
    wal.poll().unwrap();
}

/// Appends an entry and waits for it, as a single client does.
fn put(wal: &mut Wal, index: u64, len: usize) {
    append(wal, index, len);
    wal.flush().unwrap();
}

/// Opens a log, verifies its entries and returns their number.
fn open(options: Options) -> (Wal, u64) {
    let (wal, replay) = Wal::open(options, 0).unwrap();
    for (index, entry) in (1..).zip(&replay.entries) {
        let data = entry.data.as_deref().unwrap();
        assert!(entry.index == Some(index) && data == data_of(index, data.len()), "entry {index}");
    }
    (wal, replay.entries.len() as u64)
}

#[test]
fn a_small_batch_costs_one_block_and_its_share_of_zeros() {
    const BATCHES: u64 = 4000;
    for (len, log_bytes) in [(350, 512), (800, 1024), (1100, 2048), (3000, 4096)] {
        let disk = SimDisk::new();
        let mut wal = Wal::create(sim_options(&disk, SEGMENT_BYTES), OWNER).unwrap();
        let before = disk.bytes_written();
        (1..=BATCHES).for_each(|index| put(&mut wal, index, len));
        let written = (disk.bytes_written() - before) / BATCHES;
        assert!(written <= 4096 + log_bytes * 11 / 10, "{written} bytes for an entry of {len}");
        assert!((wal.stats().bytes_written / BATCHES).abs_diff(log_bytes) <= 2, "entries of {len} bytes");
    }
}

#[test]
fn overlapping_batches_wait_once_and_then_take_their_own_blocks() {
    let disk = SimDisk::new();
    let mut wal = Wal::create(sim_options(&disk, SEGMENT_BYTES), OWNER).unwrap();
    disk.set_sync_time(Duration::from_secs(1));
    let before = disk.bytes_written();
    let blocks_written = || (disk.bytes_written() - before) / 4096;
    (1..=2).for_each(|index| append(&mut wal, index, 100));
    assert_eq!(blocks_written(), 1, "the second batch waits for the block");
    disk.set_now(Duration::from_secs(1));
    assert_eq!(wal.poll().unwrap().0, 1);
    (3..=5).for_each(|index| append(&mut wal, index, 100));
    assert_eq!((blocks_written(), wal.poll().unwrap().0), (5, 1), "four batches are in flight");
    wal.flush().unwrap();
    (6..=68).for_each(|index| put(&mut wal, index, 100));
    assert_eq!(wal.stats().bytes_written, 67 * 4096);
    put(&mut wal, 69, 100);
    assert_eq!(wal.stats().bytes_written, 67 * 4096 + 512, "blocks are shared again");
}

#[test]
fn every_subset_of_a_rewrites_sectors_keeps_the_earlier_batches() {
    let options = |disk: &SimDisk| sim_options(disk, 32 << 10);
    for (earlier, len) in (1..8).flat_map(|earlier| [100, 440, 900, 2200].map(|len| (earlier, len))) {
        let disk = SimDisk::new();
        let mut wal = Wal::create(options(&disk), OWNER).unwrap();
        (1..=earlier).for_each(|index| put(&mut wal, index, 100));
        let (before, path) = (disk.fork(), segments(&disk, &options(&disk).dir).remove(0));
        put(&mut wal, earlier + 1, len);
        let (old, new) = (read_file(&before, &path), read_file(&disk, &path));
        let differs = |at: &usize| old[*at..][..SECTOR_BYTES] != new[*at..][..SECTOR_BYTES];
        let changed: Vec<usize> = (0..old.len()).step_by(SECTOR_BYTES).filter(differs).collect();
        assert_eq!(changed[0], 4096 + earlier as usize * SECTOR_BYTES, "acknowledged sectors are unchanged");
        for subset in 0..1 << changed.len() {
            let torn = before.fork();
            let file = torn.open(&path, Open::Existing).unwrap();
            for (_, at) in changed.iter().enumerate().filter(|(bit, _)| subset >> bit & 1 == 1) {
                file.write_all_at(&new[*at..][..SECTOR_BYTES], *at as u64).unwrap();
            }
            let (mut wal, count) = open(options(&torn));
            assert!(count >= earlier, "{earlier} batches, then sectors {subset:b} of {len} bytes");
            put(&mut wal, count + 1, 100);
            assert_eq!(open(options(&torn.fork())).1, count + 1);
            parse_dir(&torn, &options(&torn).dir);
        }
    }
}

#[test]
fn a_reopened_log_continues_in_its_last_block() {
    on_every_path(64 << 10, |options| {
        drop(Wal::create(options.clone(), OWNER).unwrap());
        for index in 1..=10 {
            let (mut wal, count) = open(options.clone());
            assert_eq!(count, index - 1);
            put(&mut wal, index, 100);
        }
        let records = parse_dir(&*options.disk, &options.dir).concat();
        assert_eq!(records.last().unwrap().end, 4096 + 10 * SECTOR_BYTES);
    });
}

#[test]
fn entries_are_read_back_while_their_block_is_rewritten() {
    on_every_path(64 << 10, |options| {
        let mut wal = Wal::create(options, OWNER).unwrap();
        put(&mut wal, 1, 100);
        for index in 1..200 {
            append(&mut wal, index + 1, 100);
            let found = wal.entry_reader(index, index + 1, vec![(1, 1)], 1).unwrap().run().unwrap();
            assert_eq!(found[0].data.as_deref().unwrap(), data_of(index, 100));
            wal.flush().unwrap();
        }
    });
}

#[test]
fn a_partial_block_opens_on_a_full_copy_on_write_disk_and_its_rewrite_is_retried() {
    let disk = SimDisk::new();
    let options = sim_options(&disk, SEGMENT_BYTES);
    let mut wal = Wal::create(options.clone(), OWNER).unwrap();
    (1..=3).for_each(|index| put(&mut wal, index, 100));
    drop(wal);
    disk.set_copy_on_write(true);
    disk.set_limit(Some(0));
    let (mut wal, _) = open(options);
    (4..=5).for_each(|index| append(&mut wal, index, 100));
    assert!(matches!(wal.flush(), Err(WalError::Full { .. })));
    let after_crash = |survivors| open(sim_options(&disk.crash(disk.op_count(), survivors), SEGMENT_BYTES)).1;
    assert_eq!(after_crash(Survivors::All), 3);
    disk.set_limit(None);
    wal.flush().unwrap();
    assert_eq!(after_crash(Survivors::None), 5);
}
