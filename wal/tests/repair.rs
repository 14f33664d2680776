//! The scrub of a live log, and the repair and replacement of a damaged one.
#![allow(clippy::unwrap_used)]

mod common;

use common::*;
use trilith_disk::sim::{SimDisk, Survivors};
use trilith_disk::{Disk, Open};
use trilith_proto::walpb;
use trilith_wal::inspect::Item;
use trilith_wal::repair::{self, NewLog};
use trilith_wal::{ScrubPosition, SegmentDamage, Wal, WalError};

const SEGMENT_BYTES: u64 = 32 << 10;

fn append(wal: &mut Wal, index: u64, len: usize) {
    wal.append([entry(1, index, &data_of(index, len))], Some(&hard_state(1, 9, index - 1)), true);
    wal.poll().unwrap();
}

fn log_of(disk: &SimDisk, entries: u64) -> Wal {
    let mut wal = Wal::create(sim_options(disk, SEGMENT_BYTES), OWNER).unwrap();
    (1..=entries).for_each(|index| append(&mut wal, index, 3000));
    wal.flush().unwrap();
    wal
}

/// Runs one pass, with `meanwhile` between the start of each step and its reads.
fn scrub(wal: &mut Wal, mut meanwhile: impl FnMut(&mut Wal)) -> Vec<SegmentDamage> {
    let (mut position, mut found) = (ScrubPosition::default(), Vec::new());
    while let Some(step) = wal.begin_scrub(position) {
        meanwhile(wal);
        let damage;
        (position, damage) = wal.finish_scrub(step.run());
        found.extend(damage);
    }
    found
}

#[test]
fn the_scrub_finds_every_flip_that_prevents_a_start() {
    let disk = SimDisk::new();
    let (mut wal, dir) = (log_of(&disk, 8), sim_options(&disk, SEGMENT_BYTES).dir);
    let mut count = 0;
    for path in segments(&disk, &dir) {
        for offset in (0..80).chain((80..SEGMENT_BYTES).step_by(37)) {
            disk.corrupt(&path, offset, 1 << (offset % 8)).unwrap();
            let found = scrub(&mut wal, |_| {});
            assert!(found.iter().all(|damage| damage.path == path), "{found:?}");
            if trilith_wal::inspect::dry_run(&disk, &dir, 0, 0).is_err() {
                assert_eq!(found.len(), 1, "{path:?} at {offset}");
                assert!(repair::survey(&disk, &dir, drop).unwrap(), "{path:?} at {offset}");
                count += 1;
            }
            disk.corrupt(&path, offset, 1 << (offset % 8)).unwrap();
        }
    }
    assert!(count > 500, "{count}");
}

#[test]
fn writing_and_recycling_cause_no_findings() {
    on_every_path(2 << 20, |options| {
        let mut wal = Wal::create(options, OWNER).unwrap();
        let mut indexes = 1..150;
        while !indexes.is_empty() {
            let found = scrub(&mut wal, |wal| {
                let Some(index) = indexes.next() else { return };
                append(wal, index, if index % 30 == 0 { 1_200_000 } else { index as usize * 37 % 9000 });
                if index % 50 == 0 {
                    wal.flush().unwrap();
                    wal.release_to(index).unwrap();
                    wal.purge_released().unwrap();
                }
            });
            assert_eq!(found, []);
        }
    });
}

#[test]
fn a_crash_leaves_the_damaged_log_or_its_replacement() {
    let disk = SimDisk::new();
    drop(log_of(&disk, 150));
    let dir = sim_options(&disk, SEGMENT_BYTES).dir;
    let (paths, records) = (segments(&disk, &dir), parse_dir(&disk, &dir));
    let record = records[20].iter().rfind(|record| record.kind == 2).unwrap();
    disk.settle();
    disk.corrupt(&paths[20], record.at as u64 + 100, 1).unwrap();
    // The entry before the damaged one is intact, but not known to be committed.
    let last = record.index() - 2;
    let entries = repair::committed_entries(&disk, &dir, 3).unwrap();
    assert!(entries.iter().map(|entry| entry.index()).eq(4..=last));

    let marker = walpb::Snapshot { index: Some(3), term: Some(1), conf_state: None };
    let log = NewLog { metadata: OWNER, marker, entries, hard_state: hard_state(2, 7, last) };
    let first_op = disk.op_count();
    log.replace(&disk, &dir, true).unwrap();
    for ops in first_op..=disk.op_count() {
        for after in [disk.crash(ops, Survivors::None), disk.killed(ops)] {
            let Ok((mut wal, replay)) = Wal::open(sim_options(&after, SEGMENT_BYTES), 2) else {
                assert!(ops < disk.op_count());
                assert_eq!(segments(&after, &dir), paths);
                continue;
            };
            assert_eq!((replay.after, replay.hard_state), (3, log.hard_state));
            assert!(replay.entries == log.entries);
            append(&mut wal, last + 1, 10);
            wal.flush().unwrap();
            drop(wal);
            assert_eq!(Wal::open(sim_options(&after, SEGMENT_BYTES), 2).unwrap().1.last_index, last + 1);
        }
    }
}

#[test]
fn an_inspection_finds_the_lost_last_write_of_a_segment() {
    let disk = SimDisk::new();
    drop(log_of(&disk, 12));
    let dir = sim_options(&disk, SEGMENT_BYTES).dir;
    let first = segments(&disk, &dir).remove(0);
    let offsets_of = |is_wanted: fn(&Item) -> bool| {
        let mut offsets = Vec::new();
        let collect = |path: &std::path::Path, offset, item| {
            offsets.extend((path == first && is_wanted(&item)).then_some(offset));
            Ok::<_, WalError>(())
        };
        trilith_wal::inspect::items(&disk, &dir, 0, collect).unwrap();
        offsets
    };

    let lost = offsets_of(|item| matches!(item, Item::Entry(_))).pop().unwrap();
    let file = disk.open(&first, Open::Existing).unwrap();
    file.write_all_at(&vec![0; (SEGMENT_BYTES - lost) as usize], lost).unwrap();
    assert_eq!(offsets_of(|item| matches!(item, Item::Damage(_))), [lost]);
}
