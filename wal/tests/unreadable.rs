//! A bad sector costs only the records in its block.
#![allow(clippy::unwrap_used)]

mod common;

use std::io;
use std::path::Path;
use std::sync::Arc;

use common::*;
use rustix::io::Errno;
use trilith_disk::sim::SimDisk;
use trilith_disk::{AlignedBuf, File, Layer, Layered};
use trilith_wal::inspect::{self, Item};
use trilith_wal::{Options, Wal, WalError};

const BLOCK_BYTES: u64 = 4096;
const ENTRIES: u64 = 10;

/// Fails each read that includes this offset, in every file.
#[derive(Debug)]
struct BadSector(u64);

impl Layer for BadSector {
    type FileState = u64;

    fn opened(&self, _: &Path) -> u64 {
        self.0
    }

    fn read_exact_at(bad: &u64, file: &dyn File, buf: &mut [u8], offset: u64) -> io::Result<()> {
        if (offset..offset + buf.len() as u64).contains(bad) {
            return Err(Errno::IO.into());
        }
        file.read_exact_at(buf, offset)
    }

    fn read_direct_at(bad: &u64, file: &dyn File, offset: u64, len: usize) -> io::Result<AlignedBuf> {
        if (offset..offset + len as u64).contains(bad) {
            return Err(Errno::NODATA.into());
        }
        file.read_direct_at(offset, len)
    }
}

/// A log with entry N in block N, and options under which one block is unreadable.
fn log_with_bad_block(block: u64) -> (SimDisk, Options) {
    let disk = SimDisk::new();
    let options = sim_options(&disk, 1 << 20);
    let mut wal = Wal::create(options.clone(), OWNER).unwrap();
    for index in 1..=ENTRIES {
        wal.append([entry(1, index, &data_of(index, 3000))], Some(&hard_state(1, 1, index)), true);
        wal.flush().unwrap();
    }

    let failing = Layered(options.disk.clone(), BadSector(block * BLOCK_BYTES));
    (disk, Options { disk: Arc::new(failing), ..options })
}

#[test]
fn a_bad_sector_after_the_records_is_overwritten() {
    // The first is read together with the records, and the second is not.
    for block in [ENTRIES + 2, 200] {
        for is_torn in [false, true] {
            let (disk, options) = log_with_bad_block(block);
            let path = segments(&disk, &options.dir).remove(0);
            disk.corrupt(&path, block * BLOCK_BYTES, 1).unwrap();
            if is_torn {
                disk.corrupt(&path, (block + 1) * BLOCK_BYTES, 1).unwrap();
            }

            let (_, replay) = Wal::open(options, 0).unwrap();
            assert_eq!(replay.last_index, ENTRIES);
            assert_eq!(read_file(&disk, &path)[(block * BLOCK_BYTES) as usize], 0);
        }
    }
}

#[test]
fn a_bad_sector_that_may_hold_a_record_is_damage() {
    for block in 1..=ENTRIES + 1 {
        match Wal::open(log_with_bad_block(block).1, 0) {
            Err(WalError::Corrupt { case, offset, .. }) => {
                assert_eq!((case, offset), ('D', block * BLOCK_BYTES))
            }
            other => panic!("block {block}: {:?}", other.map(|(_, replay)| replay.last_index)),
        }
    }
}

#[test]
fn an_inspection_reads_the_entries_on_both_sides_of_a_bad_sector() {
    let (_, options) = log_with_bad_block(4);
    let mut entries = Vec::new();
    let mut damage = Vec::new();
    let collect = |_: &Path, offset, item| {
        match item {
            Item::Entry(entry) => entries.push(entry.index()),
            Item::Damage(_) => damage.push(offset),
            _ => {}
        }
        Ok::<(), WalError>(())
    };
    inspect::items(&*options.disk, &options.dir, 0, collect).unwrap();

    // Entry 5 cannot be verified without the checksum of entry 4.
    assert_eq!(entries, [1, 2, 3, 6, 7, 8, 9, 10]);
    assert_eq!(damage, [4 * BLOCK_BYTES]);
}

#[test]
fn the_scrub_reports_a_medium_error() {
    let (wal, _) = Wal::open(log_with_bad_block(200).1, 0).unwrap();
    let mut position = Default::default();
    let mut found = Vec::new();
    while let Some(step) = wal.begin_scrub(position) {
        let (next, damage) = wal.finish_scrub(step.run());
        found.extend(damage.map(|damage| damage.what));
        position = next;
    }
    assert_eq!(found, ["the disk cannot read it"]);
}
