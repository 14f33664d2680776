//! Torn tails and corruption: each case of the recovery table, a bit flip in every byte, and random damage.
#![allow(clippy::unwrap_used)]

mod common;

use std::path::{Path, PathBuf};

use common::*;
use trilith_disk::sim::SimDisk;
use trilith_disk::{Disk, Open};
use trilith_proto::walpb;
use trilith_testkit::Rng;
use trilith_wal::{Options, Replay, Wal, WalError};

const BLOCK_BYTES: usize = 4096;
const SECTOR_BYTES: usize = 512;

/// Writes a log with one entry per batch. `lens` gives the entries' data sizes.
fn log_of(lens: &[usize], segment_bytes: u64) -> (SimDisk, Options) {
    let disk = SimDisk::new();
    let options = sim_options(&disk, segment_bytes);
    let mut wal = Wal::create(options.clone(), OWNER).unwrap();
    for (i, len) in lens.iter().enumerate() {
        let index = i as u64 + 1;
        wal.append([entry(1, index, &data_of(index, *len))], Some(&hard_state(1, 1, index)), true);
        wal.flush().unwrap();
    }
    drop(wal);
    (disk, options)
}

fn last_segment(options: &Options) -> PathBuf {
    segments(&*options.disk, &options.dir).pop().unwrap()
}

/// Replaces a file's contents.
fn replace(disk: &SimDisk, path: &Path, bytes: &[u8]) {
    let file = disk.open(path, Open::Existing).unwrap();
    file.set_len(0).unwrap();
    file.write_all_at(bytes, 0).unwrap();
}

/// Changes the newest segment and opens the log.
fn open_damaged(
    (disk, options): &(SimDisk, Options),
    after: u64,
    change: impl FnOnce(&mut Vec<u8>),
) -> (SimDisk, Result<Replay, WalError>) {
    let disk = disk.fork();
    let options = Options { disk: std::sync::Arc::new(disk.clone()), ..options.clone() };
    let path = last_segment(&options);
    let mut bytes = read_file(&disk, &path);
    change(&mut bytes);
    replace(&disk, &path, &bytes);
    let result = Wal::open(options, after).map(|(_, replay)| replay);
    (disk, result)
}

fn assert_refused(result: Result<Replay, WalError>, letter: char, at: usize) {
    match result {
        Err(WalError::Corrupt { case, offset, path, what }) => {
            assert_eq!((case, offset), (letter, at as u64), "{what}");
            let text = WalError::Corrupt { case, offset, path: path.clone(), what }.to_string();
            assert!(
                text.contains(path.to_str().unwrap()) && text.contains(&format!("offset {at}")),
                "{text}"
            );
            assert!(text.contains("remove this member"), "it says how to rejoin: {text}");
        }
        other => panic!("expected case {letter}, got {other:?}"),
    }
}

fn assert_repaired(disk: &SimDisk, result: Result<Replay, WalError>, entries: usize) {
    let replay = result.unwrap();
    assert_eq!(replay.entries.len(), entries);
    for e in &replay.entries {
        let data = e.data.as_deref().unwrap();
        assert_eq!(data, data_of(e.index.unwrap(), data.len()));
    }
    let dir = PathBuf::from("member/wal");
    let broken = disk.list(&dir).unwrap().into_iter().any(|p| p.to_str().unwrap().ends_with(".wal.broken"));
    assert!(broken, "a copy of the torn segment is kept");
    parse_dir(disk, &dir);
}

fn zero_sector(bytes: &mut [u8], sector_of: usize) {
    let start = sector_of / SECTOR_BYTES * SECTOR_BYTES;
    bytes[start..start + SECTOR_BYTES].fill(0);
}

/// The offset of an entry's batch: the header takes one block, and so does each entry of 3000 bytes.
fn batch(index: usize) -> usize {
    index * BLOCK_BYTES
}

#[test]
fn case_a_a_header_is_never_torn() {
    let log = log_of(&[100; 3], 64 << 10);
    assert_refused(open_damaged(&log, 0, |b| b[..BLOCK_BYTES].fill(0)).1, 'A', 0);
    assert_refused(open_damaged(&log, 0, |b| b.fill(0)).1, 'A', 0);
    assert_refused(open_damaged(&log, 0, Vec::clear).1, 'A', 0);
    assert_refused(open_damaged(&log, 0, |b| b[20] ^= 1).1, 'A', 16);
}

#[test]
fn case_b_a_clean_end() {
    let log = log_of(&[100; 3], 64 << 10);
    assert_eq!(open_damaged(&log, 0, |_| ()).1.unwrap().entries.len(), 3);
    let (_, truncated) = open_damaged(&log, 0, |b| b.truncate(4 * BLOCK_BYTES));
    assert_eq!(truncated.unwrap().entries.len(), 3);
    assert_eq!(open_damaged(&log, 0, |b| b.truncate(4 * BLOCK_BYTES + 3)).1.unwrap().entries.len(), 3);
}

#[test]
fn case_c_only_the_last_segment_can_be_torn() {
    let (disk, options) = log_of(&[3000; 20], 32 << 10);
    let first = segments(&disk, &options.dir).remove(0);
    let mut bytes = read_file(&disk, &first);
    zero_sector(&mut bytes, batch(3) + SECTOR_BYTES);
    replace(&disk, &first, &bytes);
    assert_refused(Wal::open(options, 0).map(|(_, r)| r), 'C', batch(3));
}

#[test]
fn case_d_a_changed_record_is_damage() {
    let log = log_of(&[3000; 3], 64 << 10);
    for at in [0, 7, 8, 12, 40, 1000, 3000] {
        for index in 1..=3 {
            let (_, result) = open_damaged(&log, 0, |b| b[batch(index) + at] ^= 0x10);
            assert_refused(result, 'D', batch(index));
        }
    }
    // A length that points beyond the file, and garbage directly after the last record.
    let (_, result) = open_damaged(&log, 0, |b| b[batch(3) + 5] ^= 1);
    assert_refused(result, 'D', batch(3));
    assert_refused(open_damaged(&log, 0, |b| b[batch(4) + 100] = 1).1, 'D', batch(4));
}

#[test]
fn case_e_five_batches_prove_that_the_bad_one_was_durable() {
    let log = log_of(&[3000; 10], 64 << 10);
    for at in [0, SECTOR_BYTES, 2500] {
        let (_, result) = open_damaged(&log, 0, |b| zero_sector(b, batch(5) + at));
        assert_refused(result, 'E', batch(5));
    }
    let (_, result) = open_damaged(&log, 0, |b| b[batch(5)..batch(6)].fill(0));
    assert_refused(result, 'E', batch(5));
}

#[test]
fn batches_that_share_a_block_are_counted_separately() {
    let log = log_of(&[300; 8], 64 << 10);
    for index in 1..=7 {
        let at = batch(1) + (index - 1) * SECTOR_BYTES;
        assert_refused(open_damaged(&log, 0, |b| b[at + 100] ^= 1).1, 'D', at);
        let (disk, result) = open_damaged(&log, 0, |b| zero_sector(b, at));
        match index {
            1..=3 => assert_refused(result, 'E', at),
            _ => assert_repaired(&disk, result, index - 1),
        }
    }
}

/// Recovery reads a segment in chunks of 64 blocks.
#[test]
fn verdicts_do_not_depend_on_where_reads_end() {
    for last in 126..=135 {
        let log = log_of(&vec![3000; last], 1 << 20);
        for at in [0, SECTOR_BYTES] {
            assert_refused(
                open_damaged(&log, 0, |b| zero_sector(b, batch(last - 5) + at)).1,
                'E',
                batch(last - 5),
            );
            let (disk, result) = open_damaged(&log, 0, |b| zero_sector(b, batch(last - 4) + at));
            assert_repaired(&disk, result, last - 5);
        }
        assert_refused(open_damaged(&log, 0, |b| b[batch(last) + 99] ^= 1).1, 'D', batch(last));
        let (disk, result) = open_damaged(&log, 0, |b| b[batch(250)] = 1);
        assert_repaired(&disk, result, last);
    }
}

#[test]
fn case_f_the_store_proves_that_the_record_was_durable() {
    let log = log_of(&[3000; 10], 64 << 10);
    for (after, refused) in [(0, false), (8, false), (9, true), (10, true)] {
        let (disk, result) = open_damaged(&log, after, |b| zero_sector(b, batch(9) + SECTOR_BYTES));
        if refused {
            assert_refused(result, 'F', batch(9));
        } else {
            assert_repaired(&disk, result, 8 - after as usize);
        }
    }
}

#[test]
fn case_g_a_torn_tail_is_repaired() {
    let log = log_of(&[3000; 10], 64 << 10);
    // Any sector of a batch with at most four batches in flight after it; later ones may have reached the disk.
    for index in 6..=10 {
        for at in (0..3000).step_by(SECTOR_BYTES) {
            let (disk, result) = open_damaged(&log, 0, |b| zero_sector(b, batch(index) + at));
            assert_repaired(&disk, result, index - 1);
        }
        let (disk, result) = open_damaged(&log, 0, |b| b[batch(index)..batch(index) + BLOCK_BYTES].fill(0));
        match index {
            10 => assert_eq!(result.unwrap().entries.len(), 9, "a missing last batch is a clean end"),
            _ => assert_repaired(&disk, result, index - 1),
        }
    }
    // Several lost sectors in several batches.
    let (disk, result) = open_damaged(&log, 0, |b| {
        zero_sector(b, batch(7) + 1000);
        zero_sector(b, batch(8));
        zero_sector(b, batch(10) + 2000);
    });
    assert_repaired(&disk, result, 6);
    // A file that ends inside a record: a log that grew as it was written.
    for len in [batch(10) + 4, batch(10) + 9, batch(10) + 700, batch(10) + 2999] {
        let (disk, result) = open_damaged(&log, 0, |b| b.truncate(len));
        assert_repaired(&disk, result, 9);
    }
}

#[test]
fn lost_padding_loses_no_record() {
    // The record ends exactly at a sector, so that the closing crc record has sectors of its own.
    for len in 400..480 {
        let log = log_of(&[len; 2], 64 << 10);
        let second = parse_dir(&log.0, &log.1.dir)[0].iter().rfind(|r| r.kind == 2).unwrap().at;
        let (_, result) = open_damaged(&log, 0, |b| b[second + SECTOR_BYTES..].fill(0));
        let found = result.map(|r| r.entries.len());
        assert!(matches!(found, Ok(2)), "{len}: {found:?}");
    }
}

#[test]
fn a_torn_tail_written_by_etcd_is_repaired() {
    // etcd's batches are not padded: one large write over many sectors, some of which were lost.
    let name = "0000000000000000-0000000000000000.wal";
    let golden = include_bytes!("data/0000000000000000-0000000000000000.wal");
    let records = parse_segment(golden, &mut 0);
    let big = records.iter().rfind(|r| r.data.len() > 3000).unwrap();
    let before = records.iter().filter(|r| r.kind == 2 && r.at < big.at).count();
    for at in (big.at + 2 * SECTOR_BYTES..big.at + 6 * SECTOR_BYTES).step_by(SECTOR_BYTES) {
        let disk = SimDisk::new();
        let options = sim_options(&disk, 64 << 10);
        let mut bytes = golden.to_vec();
        zero_sector(&mut bytes, at);
        disk.open(&options.dir.join(name), Open::CreateNew).unwrap().write_all_at(&bytes, 0).unwrap();
        let (_, replay) = Wal::open(options, 0).unwrap();
        assert_eq!(replay.entries.len(), before);
    }
}

#[test]
fn no_flipped_byte_gives_wrong_data_or_a_shorter_log() {
    let log = log_of(&[1, 200, 470, 3000, 64, 5000, 30], 64 << 10);
    let path = last_segment(&log.1);
    let bytes = read_file(&log.0, &path);
    let records = parse_segment(&bytes, &mut 0);
    assert_eq!(segments(&log.0, &log.1.dir).len(), 1);
    let original = open_damaged(&log, 0, |_| ()).1.unwrap();
    let (mut refused, mut intact) = (0, 0);
    let mut flip = |at: usize, mask: u8| {
        let disk = log.0.fork();
        let options = Options { disk: std::sync::Arc::new(disk.clone()), ..log.1.clone() };
        disk.corrupt(&path, at as u64, mask).unwrap();
        match Wal::open(options, 0) {
            Err(
                WalError::Corrupt { path: named, offset, .. }
                | WalError::MetadataConflict { path: named, offset },
            ) => {
                // A flip can shorten a crc record. The error then points just after it.
                assert!(named == path && offset <= at as u64 + 16, "byte {at}: {named:?} {offset}");
                refused += 1;
            }
            Err(e) => panic!("byte {at}, mask {mask:#x}: {e}"),
            Ok((_, replay)) => {
                assert_eq!(replay.entries, original.entries, "byte {at}, mask {mask:#x}");
                assert_eq!(replay.hard_state, original.hard_state, "byte {at}, mask {mask:#x}");
                intact += 1;
            }
        }
    };
    for record in &records {
        // Try every value in the length, the checksum, and the type, which the checksum does not cover.
        for at in record.at..record.at + 16 {
            (1..=255).for_each(|mask| flip(at, mask));
        }
        for at in record.at + 16..record.end {
            // Only sample the zeros of a padding record.
            let padding = record.kind == 4 && at >= record.at + 24;
            if !padding || at.is_multiple_of(5) {
                flip(at, 1 << (at % 8));
            }
        }
    }
    for at in (records.last().unwrap().end..bytes.len()).step_by(7) {
        flip(at, 1);
    }
    assert!(refused > 18_000 && intact > 5_000, "{refused} refused, {intact} intact");
}

/// The checksum does not cover a record's type, and a hard state of term 2 has the fields of an entry without data.
#[test]
fn a_hard_state_corrupted_into_an_entry_is_detected() {
    let (disk, options) = log_of(&[], 64 << 10);
    let (mut wal, _) = Wal::open(options.clone(), 0).unwrap();
    let data = data_of(1, 10);
    wal.append((1..=3).map(|index| entry(1, index, &data)), Some(&hard_state(2, 1, 1)), true);
    wal.flush().unwrap();
    drop(wal);
    let records = parse_segment(&read_file(&disk, &last_segment(&options)), &mut 0);
    let state = records.iter().find(|r| r.kind == 3).unwrap();
    let (_, result) = open_damaged(&(disk, options), 0, |b| b[state.at + 9] = 2);
    assert_refused(result, 'D', records.last().unwrap().at);
}

#[test]
fn overwriting_entries_that_a_snapshot_covers_is_an_error() {
    let marker = |index, term| walpb::Snapshot { index: Some(index), term: Some(term), conf_state: None };
    for by_entry in [true, false] {
        let (_, options) = log_of(&[10, 10], 64 << 10);
        let (mut wal, _) = Wal::open(options.clone(), 0).unwrap();
        wal.append_snapshot(&marker(2, 1));
        if by_entry {
            wal.append([entry(2, 2, b"another")], None, true);
        } else {
            wal.append_snapshot(&marker(1, 2));
        }
        wal.flush().unwrap();
        drop(wal);
        let error = Wal::open(options, 0).unwrap_err();
        assert!(matches!(error, WalError::Corrupt { case: 'X', .. }), "{error}");
    }
}

#[test]
fn a_sequence_number_near_overflow_is_refused() {
    for seq in [u64::MAX - 1, u64::MAX] {
        let (disk, options) = log_of(&[100], 40 << 10);
        let last = last_segment(&options);
        disk.rename(&last, &last.with_file_name(format!("{seq:016x}-{:016x}.wal", 0))).unwrap();
        let error = Wal::open(options, 0).unwrap_err();
        assert!(matches!(error, WalError::Missing { .. }), "{error}");
        assert!(error.to_string().contains("no segment can follow"), "{error}");
    }
}

#[test]
fn random_damage_never_panics_and_never_leaves_a_gap() {
    let seed = 5;
    eprintln!("seed {seed}");
    let mut rng = Rng::new(seed);
    let log = log_of(&[100, 2000, 40, 700, 5000], 40 << 10);
    for round in 0..3000 {
        let (_, result) = open_damaged(&log, rng.below(4) as u64, |bytes| mutate(bytes, &mut rng));
        if let Ok(replay) = result {
            let indexes: Vec<_> = replay.entries.iter().map(|e| e.index.unwrap()).collect();
            assert!(indexes.windows(2).all(|w| w[0] + 1 == w[1]), "round {round}: {indexes:?}");
            for e in &replay.entries {
                let data = e.data.as_deref().unwrap();
                assert!(data == data_of(e.index.unwrap(), data.len()), "round {round}: entry {:?}", e.index);
            }
        }
    }
}

fn mutate(bytes: &mut Vec<u8>, rng: &mut Rng) {
    for _ in 0..1 + rng.below(4) {
        let len = bytes.len().max(16);
        bytes.resize(len, 0);
        let at = rng.below(len - 8);
        match rng.below(7) {
            0 => bytes[at] ^= rng.next() as u8,
            1 => {
                let n = rng.below(600).min(len - at);
                let noise = nonzero_bytes(rng, n);
                bytes[at..at + n].copy_from_slice(&noise);
            }
            2 => bytes.truncate(at),
            3 => bytes[at / SECTOR_BYTES * SECTOR_BYTES..].iter_mut().take(SECTOR_BYTES).for_each(|b| *b = 0),
            4 => {
                let (from, to) = (
                    rng.below(len / BLOCK_BYTES + 1) * BLOCK_BYTES,
                    rng.below(len / BLOCK_BYTES + 1) * BLOCK_BYTES,
                );
                let block: Vec<u8> = bytes[from.min(len)..].iter().take(BLOCK_BYTES).copied().collect();
                let end = (to + block.len()).min(len);
                bytes[to.min(len)..end].copy_from_slice(&block[..end - to.min(len)]);
            }
            5 => bytes[at / 8 * 8..][..8].copy_from_slice(&(rng.next() >> rng.below(64)).to_le_bytes()),
            _ => {
                let n = rng.below(3 * BLOCK_BYTES);
                *bytes = nonzero_bytes(rng, n);
            }
        }
    }
}
