//! Fuzzes recovery: a damaged log never causes a panic, an invented entry or unbounded memory use.
//!
//! See the crate trilith-testkit for how to run it longer.
#![allow(clippy::unwrap_used)]

mod common;

use std::path::Path;

use common::{
    OWNER, Record, crc32c, entry, hard_state, parse_segment, read_file, segments, sim_options, types_checksum,
};
use prost::encoding::encode_varint;
use trilith_disk::sim::{SECTOR_BYTES, SimDisk};
use trilith_disk::{Disk, Open};
use trilith_proto::{raftpb, walpb};
use trilith_testkit::Rng;
use trilith_wal::{Options, Wal, WalError};

const BLOCK_BYTES: usize = 4096;
const SEGMENT_BYTES: u64 = 32 << 10;
const MEMORY_BYTES: u64 = 512 << 20;

/// Entries as they were appended: term, index, data.
type Appended = Vec<(u64, u64, Vec<u8>)>;

/// Writes a random valid log. Committed entries are never overwritten.
fn random_log(rng: &mut Rng) -> (SimDisk, Options, Appended) {
    let disk = SimDisk::new();
    let options = sim_options(&disk, SEGMENT_BYTES);
    let mut wal = Wal::create(options.clone(), OWNER).unwrap();
    let mut appended = Appended::new();
    let (mut term, mut index, mut commit) = (1, 0u64, 0);
    for _ in 0..1 + rng.below(20) {
        if rng.one_in(10) {
            term += 1;
            index = commit.max(index.saturating_sub(2));
        }
        for _ in 0..rng.below(5) {
            index += 1;
            let len = rng.pick(&[0, 1, 30, 200, 470, 1500, 5000]) + rng.below(8);
            let mut data = rng.bytes(len);
            if rng.one_in(4) {
                data.iter_mut().skip(10).for_each(|b| *b = 0);
            }
            commit = commit.max(index - rng.below(3).min(index as usize) as u64);
            wal.append([entry(term, index, &data)], Some(&hard_state(term, 1, commit)), rng.one_in(2));
            appended.push((term, index, data));
        }
        match rng.below(6) {
            // A checkpoint's marker must match its entry, or it would count as an installed snapshot.
            0 => {
                let commit_term = appended.iter().rfind(|e| e.1 == commit).map_or(0, |e| e.0);
                wal.append_snapshot(&marker(commit, commit_term));
            }
            1..4 => drop(wal.flush().unwrap()),
            _ => {}
        }
    }
    wal.flush().unwrap();
    (disk, options, appended)
}

fn marker(index: u64, term: u64) -> walpb::Snapshot {
    walpb::Snapshot { index: Some(index), term: Some(term), conf_state: None }
}

/// The expected replay after index `after`, if the first `count` entries reached the log.
fn replayed(appended: &Appended, count: usize, after: u64) -> Vec<&(u64, u64, Vec<u8>)> {
    let mut log: Vec<&(u64, u64, Vec<u8>)> = Vec::new();
    for e in appended[..count].iter().filter(|e| e.1 > after) {
        log.retain(|before| before.1 < e.1);
        log.push(e);
    }
    log
}

fn flat(entries: &[raftpb::Entry]) -> Appended {
    let data = |e: &raftpb::Entry| e.data.as_deref().unwrap_or(&[]).to_vec();
    entries.iter().map(|e| (e.term.unwrap(), e.index.unwrap(), data(e))).collect()
}

fn write(disk: &SimDisk, path: &Path, bytes: &[u8]) {
    let file = disk.open(path, Open::OpenOrCreate).unwrap();
    file.set_len(0).unwrap();
    file.write_all_at(bytes, 0).unwrap();
}

/// Opens a damaged log. If that succeeds, checks that its indexes are consecutive, that its terms never decrease, and
/// that it survives an append and a reopen.
fn open(options: &Options, after: u64) -> Option<Appended> {
    let (mut wal, replay) = match Wal::open(options.clone(), after) {
        Ok(opened) => opened,
        Err(
            WalError::Corrupt { .. }
            | WalError::Gap { .. }
            | WalError::MetadataConflict { .. }
            | WalError::Missing { .. },
        ) => return None,
        Err(e) => panic!("damaged bytes must not cause this error: {e}"),
    };
    let mut found = flat(&replay.entries);
    // A marker that matches no entry records an installed snapshot, and the log continues after it.
    let base = replay.after;
    let marked = replay.snapshots.iter().any(|marker| marker.index == Some(base));
    assert!(base == after || base > after && marked);
    for (distance, e) in (1..).zip(&found) {
        assert_eq!(Some(e.1), base.checked_add(distance), "indexes are consecutive");
    }
    assert!(found.windows(2).all(|w| w[0].0 <= w[1].0), "terms never decrease");
    let last = found.last().map_or((1, base), |e| (e.0, e.1));
    // An index at the end of its range has no successor.
    if let Some(next) = last.1.checked_add(1) {
        wal.append([entry(last.0, next, b"more")], None, true);
        wal.flush().unwrap();
        drop(wal);
        found.push((last.0, next, b"more".to_vec()));
        let (_, again) = Wal::open(options.clone(), after).unwrap();
        assert!(flat(&again.entries) == found, "the second replay differs");
        found.pop();
    }
    Some(found)
}

#[test]
fn random_mutations_leave_a_prefix_or_an_error() {
    let mut opened = 0;
    let rounds = trilith_testkit::fuzz("wal, blind", 10_000, MEMORY_BYTES, |rng| {
        let (disk, options, appended) = random_log(rng);
        let paths = segments(&disk, &options.dir);
        for _ in 0..1 + rng.below(2) {
            let path = &paths[rng.below(paths.len())];
            let mut bytes = read_file(&disk, path);
            trilith_testkit::mutate(&mut bytes, BLOCK_BYTES, rng);
            write(&disk, path, &bytes);
        }
        let last = appended.last().map_or(0, |e| e.1);
        let after = if rng.one_in(2) { 0 } else { rng.below(last as usize + 1) as u64 };
        if let Some(found) = open(&options, after) {
            opened += 1;
            let is_prefix = |count: &usize| replayed(&appended, *count, after).into_iter().eq(found.iter());
            assert!(
                (0..=appended.len()).rev().any(|count| is_prefix(&count)),
                "{found:?} was never appended"
            );
        }
    });
    assert!(opened * 50 > rounds || rounds < 100, "{opened} of {rounds} logs opened");
}

/// Encodes a frame. With `malformed`, it may break a rule of the format.
fn frame(out: &mut Vec<u8>, record: &Record, malformed: bool, rng: &mut Rng) {
    let kind = if malformed && rng.one_in(6) { rng.number() } else { record.kind };
    let mut body = vec![8];
    encode_varint(kind, &mut body);
    if !(malformed && rng.one_in(8)) {
        body.push(16);
        encode_varint(if malformed && rng.one_in(8) { rng.number() } else { record.crc.into() }, &mut body);
    }
    if !record.data.is_empty() || rng.one_in(20) {
        body.push(26);
        encode_varint(
            if malformed && rng.one_in(4) { rng.number() } else { record.data.len() as u64 },
            &mut body,
        );
        body.extend(&record.data);
    }
    if malformed && rng.one_in(8) {
        body.extend([32, 1]);
    }
    let len = if malformed && rng.one_in(4) { rng.number() & ((1 << 56) - 1) } else { body.len() as u64 };
    let pad = (8 - body.len() % 8) % 8;
    let top = if pad == 0 { 0 } else { 0x80 | pad as u64 };
    let top = if malformed && rng.one_in(8) { rng.number() & 0xff } else { top };
    out.extend((len | top << 56).to_le_bytes());
    out.extend(body);
    out.resize(out.len() + pad, 0);
}

/// Encodes a message of varint fields, optionally followed by a bytes field.
fn message(numbers: &[u64], rest: Option<&[u8]>, rng: &mut Rng) -> Vec<u8> {
    let mut data = Vec::new();
    for (field, number) in (1u8..).zip(numbers) {
        data.push(field << 3);
        encode_varint(*number, &mut data);
    }
    if let Some(rest) = rest {
        data.push((numbers.len() as u8 + 1) << 3 | 2);
        encode_varint(if rng.one_in(10) { rng.number() } else { rest.len() as u64 }, &mut data);
        data.extend(rest);
    }
    data
}

/// Removes, duplicates or moves a record, or changes its type or message.
fn restructure(records: &mut Vec<Record>, rng: &mut Rng) {
    let at = rng.below(records.len());
    let other = rng.below(records.len());
    match rng.below(8) {
        0 => drop(records.remove(at)),
        1 => records.insert(other, records[at].clone()),
        2 => records.swap(at, other),
        3 => records[at].kind = rng.pick(&[0, 1, 2, 3, 4, 5, 6, u64::MAX]),
        4 => trilith_testkit::mutate(&mut records[at].data, 64, rng),
        kind => {
            let small = [rng.below(4) as u64, rng.below(4) as u64, rng.below(40) as u64];
            let numbers = small.map(|n| if rng.one_in(4) { rng.number() } else { n });
            let record = &mut records[at];
            let rest = (rng.below(2) == 0).then_some(&b"rest"[..]);
            record.kind = rng.pick(&[1, 2, 2, 3, 5]);
            record.data = message(&numbers[..2 + kind % 2], rest, rng);
        }
    }
    if records.is_empty() {
        records.push(Record { kind: 4, crc: 0, data: Vec::new(), at: 0, end: 0 });
    }
}

/// Encodes the records as a segment with valid checksums. At most one frame is malformed.
fn encode_segment(records: &[Record], start: u32, rng: &mut Rng) -> Vec<u8> {
    let mut file = Vec::new();
    let mut crc = start;
    let malformed = if rng.one_in(2) { rng.below(records.len()) } else { records.len() };
    for (i, record) in records.iter().enumerate() {
        if record.kind != 4 {
            crc = crc32c(crc, &record.data);
        }
        let mut record = Record { crc, ..record.clone() };
        if record.kind == 4 && record.data.len() >= 4 {
            record.data[..4].copy_from_slice(&types_checksum(&records[..i]));
        }
        frame(&mut file, &record, i == malformed, rng);
        if record.kind == 4 && !record.data.is_empty() {
            file.resize(file.len().next_multiple_of(SECTOR_BYTES), 0);
        }
    }
    file.resize(file.len().max(SEGMENT_BYTES as usize), 0);
    file
}

#[test]
fn mutations_with_valid_checksums_never_invent_data() {
    let golden = include_bytes!("data/0000000000000000-0000000000000000.wal");
    let mut opened = 0;
    let rounds = trilith_testkit::fuzz("wal, structure", 7000, MEMORY_BYTES, |rng| {
        let (disk, options, _) = random_log(rng);
        let paths = segments(&disk, &options.dir);
        let at = rng.below(paths.len());
        let mut start = 0;
        for path in &paths[..at] {
            parse_segment(&read_file(&disk, path), &mut start);
        }
        let mut records = match rng.one_in(5) {
            true => parse_segment(golden, &mut 0),
            false => parse_segment(&read_file(&disk, &paths[at]), &mut start.clone()),
        };
        for _ in 0..rng.below(4) {
            restructure(&mut records, rng);
        }
        let mut bytes = encode_segment(&records, start, rng);
        if rng.one_in(4) {
            trilith_testkit::mutate(&mut bytes, BLOCK_BYTES, rng);
        }
        write(&disk, &paths[at], &bytes);
        if rng.one_in(6) {
            let name = format!("{:016x}-{:016x}.wal", rng.number(), rng.number());
            disk.rename(&paths[at], &options.dir.join(name)).unwrap();
        }
        let files: Vec<Vec<u8>> = segments(&disk, &options.dir).iter().map(|p| read_file(&disk, p)).collect();
        let after = if rng.one_in(2) { 0 } else { rng.number() };
        let Some(found) = open(&options, after) else { return };
        opened += 1;
        for (_, index, data) in found.iter().filter(|e| !e.2.is_empty()) {
            let present = files.iter().any(|file| file.windows(data.len()).any(|w| w == data));
            assert!(present, "the data of entry {index} is in no segment");
        }
    });
    assert!(opened * 50 > rounds || rounds < 100, "{opened} of {rounds} logs opened");
}
