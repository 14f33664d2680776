//! Compatibility with logs written by etcd.
//!
//! The log in `data/` comes from etcd 3.4.23 and has its trailing zeros truncated. It holds puts, a delete, a lease
//! and an added learner. Other tests cover records that omit zero fields, as etcd 3.7 writes them.
#![allow(clippy::unwrap_used)]

mod common;

use common::*;
use prost::Message;
use trilith_disk::sim::SimDisk;
use trilith_disk::{Disk, Open};
use trilith_proto::raftpb::EntryType;
use trilith_proto::{etcdserverpb, raftpb, walpb};
use trilith_wal::{EntryRef, Metadata, Options, Replay, Wal};

const NAME: &str = "0000000000000000-0000000000000000.wal";
const BYTES: &[u8] = include_bytes!("data/0000000000000000-0000000000000000.wal");

fn etcds_log() -> (SimDisk, Options) {
    let disk = SimDisk::new();
    let options = sim_options(&disk, 1 << 20);
    let file = disk.open(&options.dir.join(NAME), Open::CreateNew).unwrap();
    file.write_all_at(BYTES, 0).unwrap();
    (disk.fork(), Options { disk: std::sync::Arc::new(disk), ..options })
}

#[test]
fn the_reference_parser_and_recovery_agree() {
    let records = parse_segment(BYTES, &mut 0);
    let (_, options) = etcds_log();
    let (_, replay) = Wal::open(options, 0).unwrap();
    let entries: Vec<_> = records.iter().filter(|r| r.kind == 2).collect();
    assert!(entries.len() >= 20);
    assert_eq!(replay.entries.len(), entries.len());
    for (ours, theirs) in replay.entries.iter().zip(&entries) {
        let mut fields = theirs.fields();
        let data = if fields.len() == 4 { fields.remove(3).1.unwrap_err() } else { Vec::new() };
        assert_eq!(fields[0].1, Ok(ours.r#type.unwrap() as u64));
        assert_eq!(
            (fields[1].1.clone(), fields[2].1.clone()),
            (Ok(ours.term.unwrap()), Ok(ours.index.unwrap()))
        );
        assert_eq!(ours.data.as_deref().unwrap_or(&[]), data);
    }
    let metadata: Vec<_> = records.iter().filter(|r| r.kind == 1).collect();
    let Metadata { node_id, cluster_id } = replay.metadata;
    assert_eq!(metadata[0].fields(), [(1, Ok(node_id)), (2, Ok(cluster_id))]);
    let markers = records.iter().filter(|r| r.kind == 5).count();
    assert!(markers >= 2 && markers == replay.snapshots.len());
    let state = records.iter().rfind(|r| r.kind == 3).unwrap().fields();
    assert_eq!(state[2].1, Ok(replay.hard_state.commit.unwrap()));
}

#[test]
fn the_entries_contain_the_client_requests() {
    let (_, options) = etcds_log();
    let (_, replay) = Wal::open(options, 0).unwrap();
    let mut puts = Vec::new();
    for entry in replay.entries.iter().filter(|e| e.r#type == Some(0)) {
        let bytes = entry.data.clone().unwrap_or_default();
        // etcd 3.4 publishes its member and the cluster's version as requests of the v2 API.
        let Ok(request) = etcdserverpb::InternalRaftRequest::decode(bytes) else { continue };
        puts.extend(request.put.map(|p| String::from_utf8(p.key.to_vec()).unwrap()));
    }
    let expected: Vec<_> =
        (1..=14).map(|i| format!("key{i}")).chain(["big", "after", "fin1"].map(String::from)).collect();
    assert_eq!(puts, expected);
    let changes = replay.entries.iter().filter(|e| e.r#type == Some(1)).count();
    assert_eq!(changes, 2, "the member itself and the learner");
}

#[test]
fn we_write_the_same_bytes_for_the_same_records() {
    let theirs = parse_segment(BYTES, &mut 0);
    let (_, source) = etcds_log();
    let (_, replay) = Wal::open(source, 0).unwrap();
    let disk = SimDisk::new();
    let options = sim_options(&disk, 1 << 20);
    let mut wal = Wal::create(options.clone(), replay.metadata).unwrap();
    let mut entries = replay.entries.iter();
    for record in theirs.iter().skip(3) {
        match record.kind {
            2 => {
                let e: &raftpb::Entry = entries.next().unwrap();
                let data = e.data.as_deref().unwrap_or(&[]);
                let (term, index) = (e.term.unwrap(), e.index.unwrap());
                wal.append([EntryRef { kind: e.r#type(), term, index, data }], None, true);
            }
            3 => {
                let state = raftpb::HardState::decode(&record.data[..]).unwrap();
                wal.append([], Some(&state), true);
            }
            5 => {
                wal.append_snapshot(&trilith_proto::walpb::Snapshot::decode(&record.data[..]).unwrap());
            }
            other => panic!("record type {other}"),
        }
        // Within a batch only the newest hard state is written.
        wal.flush().unwrap();
    }
    wal.flush().unwrap();
    let ours = parse_dir(&disk, &options.dir).concat();
    let strip = |r: &Record, bytes: &[u8]| bytes[r.at..r.end].to_vec();
    let file = read_file(&disk, &options.dir.join(NAME));
    let ours: Vec<_> = ours.iter().filter(|r| r.kind != 4).map(|r| strip(r, &file)).collect();
    let theirs: Vec<_> = theirs.iter().filter(|r| r.kind != 4).map(|r| strip(r, BYTES)).collect();
    assert_eq!(ours, theirs, "frame by frame, checksums included");
}

#[test]
fn a_log_written_by_etcd_can_be_appended_to() {
    let (_, options) = etcds_log();
    let (mut wal, replay) = Wal::open(options.clone(), 0).unwrap();
    let last = replay.entries.last().unwrap().index.unwrap();
    for index in last + 1..=last + 50 {
        wal.append([entry(9, index, &data_of(index, 700))], Some(&hard_state(9, 1, index - 1)), true);
        wal.poll().unwrap();
    }
    wal.flush().unwrap();
    drop(wal);
    let records = parse_dir(&*options.disk, &options.dir).concat();
    let before = parse_segment(BYTES, &mut 0);
    assert_eq!(records[..before.len()], before, "what etcd wrote is untouched");
    assert_eq!(records[before.len()].kind, 4);
    assert_eq!(records[before.len()].end % 4096, 0, "our batches begin at a block of their own");
    let (_, again) = Wal::open(options, last).unwrap();
    assert_eq!(again.entries.len(), 50);
}

#[test]
fn etcds_log_opens_on_a_full_disk_that_copies_on_write() {
    let (disk, options) = etcds_log();
    let options = Options { disk: std::sync::Arc::new(disk.clone()), ..options };
    disk.open(&options.dir.join(NAME), Open::Existing).unwrap().allocate(0, 1 << 20).unwrap();
    disk.set_copy_on_write(true);
    disk.set_limit(Some(disk.used()));
    let (mut wal, replay) = Wal::open(options.clone(), 0).unwrap();
    wal.append([entry(9, replay.last_index + 1, b"ours")], None, true);
    wal.flush().unwrap();
    drop(wal);
    let (_, again) = Wal::open(options, 0).unwrap();
    assert_eq!(again.entries[..replay.entries.len()], replay.entries);
    assert_eq!(again.last_index, replay.last_index + 1);
}

/// The same log, each record without the fields that are zero.
fn rewritten(options: &Options) -> Options {
    let disk = SimDisk::new();
    let mut rolling = 0;
    for (path, records) in
        segments(&*options.disk, &options.dir).iter().zip(parse_dir(&*options.disk, &options.dir))
    {
        let bytes = without_zeros(&records, &mut rolling);
        disk.open(path, Open::CreateNew).unwrap().write_all_at(&bytes, 0).unwrap();
    }
    Options { disk: std::sync::Arc::new(disk), ..options.clone() }
}

fn assert_same(found: &Replay, expected: &Replay) {
    assert_eq!(found.metadata, expected.metadata);
    assert_eq!(found.hard_state, expected.hard_state);
    assert_eq!((found.after, found.last_index), (expected.after, expected.last_index));
    assert_eq!(found.earlier, expected.earlier);
    assert_eq!(found.entries, expected.entries);
    assert_eq!(found.snapshots, expected.snapshots);
}

/// The log of a real etcd 3.7.4, which was killed.
fn log_of_etcd_3_7() -> Options {
    let disk = SimDisk::new();
    let options = sim_options(&disk, 64_000_000);
    let files = trilith_testkit::unpack(include_bytes!("../../tests/stores/etcd-3.7.4-killed.tar.zst"));
    let (_, bytes) = files.iter().find(|(name, _)| name.ends_with(NAME)).unwrap();
    let used = (bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1).next_multiple_of(4096);
    disk.open(&options.dir.join(NAME), Open::CreateNew).unwrap().write_all_at(&bytes[..used], 0).unwrap();
    options
}

#[test]
fn a_log_of_etcd_3_7_opens_and_is_read_back() {
    let options = log_of_etcd_3_7();
    let records = parse_dir(&*options.disk, &options.dir).concat();
    let normal = records.iter().filter(|r| r.kind == 2 && r.data[0] == 0x10).count();
    assert!(normal > 200, "{normal} entries begin with their term");
    let (_, replay) = Wal::open(options.clone(), 0).unwrap();
    let entries = records.iter().filter(|r| r.kind == 2);
    let indexes: Vec<u64> = replay.entries.iter().map(|entry| entry.index.unwrap()).collect();
    assert_eq!(indexes, entries.map(Record::index).collect::<Vec<_>>());
    let last = replay.last_index;
    assert_eq!(indexes, (1..=last).collect::<Vec<_>>());
    let requests = replay.entries.iter().filter(|entry| entry.r#type == Some(0) && entry.data.is_some());
    let puts = requests.filter(|entry| {
        let data = entry.data.clone().unwrap();
        etcdserverpb::InternalRaftRequest::decode(data).unwrap().put.is_some()
    });
    assert_eq!(puts.count(), 175, "the puts of tests/stores/make");

    let (mut wal, later) = Wal::open_with_history(options.clone(), last - 5, last).unwrap();
    assert_eq!(later.entries, replay.entries[last as usize - 5..]);
    let terms = later.earlier.clone();
    let found = wal.entry_reader(1, last - 4, later.earlier, usize::MAX).unwrap().run().unwrap();
    assert_eq!(found, replay.entries[..last as usize - 5]);
    wal.append([entry(9, last + 1, b"ours")], Some(&hard_state(9, 1, last)), true);
    wal.flush().unwrap();
    drop(wal);
    let (wal, again) = Wal::open_with_history(options, last, last).unwrap();
    assert_eq!(again.entries.len(), 1);
    let found = wal.entry_reader(1, last - 4, terms, usize::MAX).unwrap().run().unwrap();
    assert_eq!(found, replay.entries[..last as usize - 5]);
}

/// A log of several segments with entries of all types, three terms, an overwritten tail and a snapshot marker.
fn mixed_log() -> Options {
    let options = sim_options(&SimDisk::new(), 32 << 10);
    let mut wal = Wal::create(options.clone(), OWNER).unwrap();
    let kinds = [EntryType::EntryNormal, EntryType::EntryConfChange, EntryType::EntryConfChangeV2];
    let kind_of = |index: u64| {
        if index.is_multiple_of(7) { kinds[index as usize % 3] } else { EntryType::EntryNormal }
    };
    // A term begins with an empty entry and, here, replaces the last two of the term before.
    for (term, first, last) in [(1, 1, 40), (2, 39, 90), (3, 89, 120)] {
        wal.append([EntryRef { kind: EntryType::EntryNormal, term, index: first, data: &[] }], None, true);
        for index in first + 1..=last {
            let vote = if term == 2 { 0 } else { 5 };
            let state = hard_state(term, vote, index.saturating_sub(3));
            let entry = EntryRef { kind: kind_of(index), term, index, data: &data_of(index, 900) };
            wal.append([entry], Some(&state), true);
        }
        // The end of a joint configuration is an empty change.
        wal.append([EntryRef { kind: kinds[2], term, index: last, data: &[] }], None, true);
        wal.flush().unwrap();
    }
    let conf_state = Some(raftpb::ConfState { voters: vec![3, 4], ..Default::default() });
    wal.append_snapshot(&walpb::Snapshot { index: Some(80), term: Some(2), conf_state });
    wal.flush().unwrap();
    assert!(segments(&*options.disk, &options.dir).len() > 3);
    options
}

#[test]
fn records_without_their_zero_fields_mean_the_same() {
    for (options, after) in [(etcds_log().1, 7), (mixed_log(), 85)] {
        let copy = rewritten(&options);
        for after in [0, after] {
            let open = |options: &Options| {
                let fork = options.disk.clone();
                Wal::open(Options { disk: fork, ..options.clone() }, after).unwrap().1
            };
            assert_same(&open(&copy), &open(&options));
        }
    }
}

#[test]
fn entries_without_their_zero_fields_are_read_back() {
    let options = mixed_log();
    let (_, expected) = Wal::open(options.clone(), 0).unwrap();
    let (wal, replay) = Wal::open_with_history(rewritten(&options), 110, 110).unwrap();
    assert_eq!(replay.earlier, [(1, 1), (39, 2), (89, 3)]);
    let found = wal.entry_reader(1, 111, replay.earlier, usize::MAX).unwrap().run().unwrap();
    assert_eq!(found, expected.entries[..110]);
}

#[test]
fn a_torn_entry_without_its_type_is_repaired() {
    let options = mixed_log();
    let copy = rewritten(&options);
    let path = segments(&*copy.disk, &copy.dir).pop().unwrap();
    let mut bytes = read_file(&*copy.disk, &path);
    // The file ends with the last entry that has data, and only that entry's last sector is lost.
    let records = parse_dir(&*copy.disk, &copy.dir).pop().unwrap();
    let last = records.iter().rfind(|r| r.data.len() > 900).unwrap();
    assert_eq!(last.data[0], 0x10, "it begins with its term");
    bytes.truncate(last.end / 512 * 512);
    assert!(bytes.len() > last.at + 20);
    bytes.resize(32 << 10, 0);
    let disk = SimDisk::new();
    for segment in segments(&*copy.disk, &copy.dir) {
        let bytes = if segment == path { bytes.clone() } else { read_file(&*copy.disk, &segment) };
        disk.open(&segment, Open::CreateNew).unwrap().write_all_at(&bytes, 0).unwrap();
    }
    let torn = Options { disk: std::sync::Arc::new(disk), ..copy };
    let (_, replay) = Wal::open(torn, 0).unwrap();
    assert_eq!(replay.entries.last().unwrap().index, Some(last.index() - 1));
}
