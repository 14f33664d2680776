//! Shared test support: an independent parser of log files, and options and data for test logs.
//!
//! The parser shares no code with the crate, not even the checksum. It follows the format's description and is
//! validated against a log from a real etcd.
#![allow(dead_code, clippy::unwrap_used, unreachable_pub)]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use trilith_disk::sim::SimDisk;
use trilith_disk::{Disk, Open, RealDisk};
use trilith_proto::raftpb;
use trilith_testkit::{Rng, TempDir};
use trilith_wal::{EntryRef, IoChoice, Metadata, Options, Wal};

pub const OWNER: Metadata = Metadata { node_id: 0x1234_5678_9abc_def0, cluster_id: 77 };

/// A record and its position in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    pub kind: u64,
    pub crc: u32,
    pub data: Vec<u8>,
    pub at: usize,
    pub end: usize,
}

impl Record {
    /// The fields of the record's message as (number, value): `Ok` for a varint, `Err` for bytes.
    pub fn fields(&self) -> Vec<(u64, Result<u64, Vec<u8>>)> {
        let mut at = 0;
        let mut out = Vec::new();
        while at < self.data.len() {
            let tag = number(&self.data, &mut at);
            let value = match tag & 7 {
                0 => Ok(number(&self.data, &mut at)),
                2 => {
                    let n = number(&self.data, &mut at) as usize;
                    at += n;
                    Err(self.data[at - n..at].to_vec())
                }
                other => panic!("wire type {other}"),
            };
            out.push((tag >> 3, value));
        }
        out
    }

    /// Index of an entry.
    pub fn index(&self) -> u64 {
        let fields = self.fields();
        *fields.iter().find(|(n, _)| *n == 3).unwrap().1.as_ref().unwrap()
    }
}

fn number(bytes: &[u8], at: &mut usize) -> u64 {
    let (mut value, mut shift) = (0, 0);
    loop {
        let byte = bytes[*at];
        *at += 1;
        value |= u64::from(byte & 127) << shift;
        shift += 7;
        if byte < 128 {
            return value;
        }
    }
}

/// A bitwise reference implementation of CRC-32C.
pub fn crc32c(start: u32, bytes: &[u8]) -> u32 {
    let mut crc = !start;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = if crc & 1 == 1 { crc >> 1 ^ 0x82f6_3b78 } else { crc >> 1 };
        }
    }
    !crc
}

/// The checksum of the record types since the last crc record.
pub fn types_checksum(records: &[Record]) -> [u8; 4] {
    let begin = records.iter().rposition(|r| r.kind == 4).map_or(0, |before| before + 1);
    let types: Vec<u8> = records[begin..].iter().map(|r| r.kind as u8).collect();
    crc32c(0, &types).to_le_bytes()
}

/// Parses a segment as etcd does and advances the rolling checksum. Panics on invalid input.
pub fn parse_segment(file: &[u8], rolling: &mut u32) -> Vec<Record> {
    let mut at = 0;
    let mut records: Vec<Record> = Vec::new();
    while at + 8 <= file.len() {
        let field = u64::from_le_bytes(file[at..at + 8].try_into().unwrap());
        if field == 0 {
            break;
        }
        let len = (field & 0x00ff_ffff_ffff_ffff) as usize;
        let pad = if field >> 63 == 1 { (field >> 56 & 7) as usize } else { 0 };
        assert_eq!((len + pad) % 8, 0, "frames are aligned");
        let body = &file[at + 8..at + 8 + len];
        assert!(file[at + 8 + len..at + 8 + len + pad].iter().all(|b| *b == 0));
        let whole = Record { kind: 0, crc: 0, data: body.to_vec(), at, end: at + 8 + len + pad };
        let mut record = Record { data: Vec::new(), ..whole.clone() };
        for (number, value) in whole.fields() {
            match (number, value) {
                (1, Ok(n)) => record.kind = n,
                (2, Ok(n)) => record.crc = u32::try_from(n).unwrap(),
                (3, Err(data)) => record.data = data,
                other => panic!("field {other:?}"),
            }
        }
        if record.kind == 4 {
            assert!(*rolling == 0 || *rolling == record.crc, "crc record at {at}");
            if !record.data.is_empty() {
                let (types, zeros) = record.data.split_at(4);
                assert_eq!(types, types_checksum(&records), "types of the batch that ends at {at}");
                assert!(zeros.iter().all(|b| *b == 0), "padding is zeros");
            }
            *rolling = record.crc;
        } else {
            *rolling = crc32c(*rolling, &record.data);
            assert_eq!(*rolling, record.crc, "checksum at {at}");
        }
        at = record.end;
        records.push(record);
    }
    assert!(file[at..].iter().all(|b| *b == 0), "after the last record there are zeros only");
    records
}

fn put_number(out: &mut Vec<u8>, mut value: u64) {
    while value >= 128 {
        out.push(value as u8 | 128);
        value >>= 7;
    }
    out.push(value as u8);
}

/// A protobuf message without its zero fields.
fn put_fields(out: &mut Vec<u8>, fields: &[(u64, Result<u64, Vec<u8>>)]) {
    for (number, value) in fields {
        match value {
            Ok(0) => {}
            Ok(value) => {
                put_number(out, number << 3);
                put_number(out, *value);
            }
            Err(bytes) => {
                put_number(out, number << 3 | 2);
                put_number(out, bytes.len() as u64);
                out.extend(bytes);
            }
        }
    }
}

/// Encodes the records as a segment with all zero fields omitted. etcd 3.7 omits the type of normal entries.
pub fn without_zeros(records: &[Record], rolling: &mut u32) -> Vec<u8> {
    let mut file = Vec::new();
    // etcd's crc records have no data: they do not close batches.
    for record in records.iter().filter(|r| r.kind != 4 || r.data.is_empty()) {
        let mut data = Vec::new();
        put_fields(&mut data, &record.fields());
        *rolling = crc32c(*rolling, &data);
        let mut body = Vec::new();
        put_fields(&mut body, &[(1, Ok(record.kind)), (2, Ok(u64::from(*rolling)))]);
        if !data.is_empty() {
            put_fields(&mut body, &[(3, Err(data))]);
        }
        let pad = (8 - body.len() % 8) % 8;
        let top = if pad == 0 { 0 } else { 0x80 | pad as u64 };
        file.extend((body.len() as u64 | top << 56).to_le_bytes());
        file.extend(body);
        file.resize(file.len() + pad, 0);
    }
    file
}

pub fn read_file(disk: &dyn Disk, path: &Path) -> Vec<u8> {
    let file = disk.open(path, Open::Existing).unwrap();
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}

/// The paths of the segments in a directory.
pub fn segments(disk: &dyn Disk, dir: &Path) -> Vec<PathBuf> {
    let paths = disk.list(dir).unwrap();
    paths.into_iter().filter(|p| p.extension().is_some_and(|e| e == "wal")).collect()
}

/// All records of a log, by segment.
pub fn parse_dir(disk: &dyn Disk, dir: &Path) -> Vec<Vec<Record>> {
    let mut rolling = 0;
    segments(disk, dir).iter().map(|p| parse_segment(&read_file(disk, p), &mut rolling)).collect()
}

/// Options for a log on a simulated disk.
pub fn sim_options(disk: &SimDisk, segment_bytes: u64) -> Options {
    Options {
        dir: "member/wal".into(),
        disk: Arc::new(disk.clone()),
        io: IoChoice::Auto,
        segment_bytes,
        fsync: true,
        max_segments: 0,
    }
}

/// Runs a test on each available I/O path.
pub fn on_every_path(segment_bytes: u64, test: impl Fn(Options)) {
    test(sim_options(&SimDisk::new(), segment_bytes));
    for io in [IoChoice::Sync, IoChoice::Uring] {
        let temp = TempDir::new("wal");
        let options = Options {
            dir: temp.join("member").join("wal"),
            disk: Arc::new(RealDisk),
            io,
            segment_bytes,
            fsync: true,
            max_segments: 0,
        };
        if io == IoChoice::Uring {
            let trial = Options { dir: temp.join("trial"), ..options.clone() };
            if let Err(e) = Wal::create(trial, OWNER) {
                trilith_testkit::skip(format!("no io_uring: {e}"));
                continue;
            }
        }
        test(options);
    }
}

/// Random bytes without zeros, which cannot be mistaken for a lost sector.
pub fn nonzero_bytes(rng: &mut Rng, len: usize) -> Vec<u8> {
    (0..len).map(|_| rng.next() as u8 | 1).collect()
}

/// Reproducible data for the entry at `index`.
pub fn data_of(index: u64, len: usize) -> Vec<u8> {
    nonzero_bytes(&mut Rng::new(index), len)
}

pub fn entry(term: u64, index: u64, data: &[u8]) -> EntryRef<'_> {
    EntryRef { kind: raftpb::EntryType::EntryNormal, term, index, data }
}

pub fn hard_state(term: u64, vote: u64, commit: u64) -> raftpb::HardState {
    raftpb::HardState { term: Some(term), vote: Some(vote), commit: Some(commit) }
}
