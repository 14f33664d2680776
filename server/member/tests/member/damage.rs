//! A member without peers raises CORRUPT for damage in its store, whether the scrub or a reader finds it, and no wrong
//! data is returned.

use std::path::Path;
use std::time::Duration;

use trilith_disk::sim::SimDisk;
use trilith_disk::{Disk, Open};
use trilith_member::config::Config;
use trilith_member::maintenance::JobKind;
use trilith_member::service;
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::status;
use trilith_testkit::store_file;

use crate::harness::{TestNode, config};
use crate::messages::{bytes, decode, get, put};

fn alarms(node: &mut TestNode) -> Vec<i32> {
    let handle = node.handle.clone();
    let call = async move { service::maintenance::alarm(&handle, pb::AlarmRequest::default()).await };
    decode::<pb::AlarmResponse>(node.run(call).unwrap()).alarms.iter().map(|alarm| alarm.alarm).collect()
}

/// A restarted member whose data is in the store's file.
fn filled_node() -> TestNode {
    let mut node = TestNode::new();
    for n in 0..500 {
        node.put(&format!("k{n:03}"), &"v".repeat(300));
    }
    node.restart()
}

/// The offset of a key's pair in the store's file, or of its leaf.
fn offset_of(node: &TestNode, key: &str) -> u64 {
    let path = Path::new("data/member/snap/db");
    let file = trilith_disk::Disk::open(&node.disk, path, trilith_disk::Open::Existing).unwrap();
    let mut content = vec![0; file.len().unwrap() as usize];
    file.read_exact_at(&mut content, 0).unwrap();
    // A pair begins with the field of its key. The index stores the key without this prefix.
    let pair = [&[0x0a, key.len() as u8][..], key.as_bytes()].concat();
    store_file::find(&content, &pair)[0] as u64
}

fn scrub(node: &mut TestNode) {
    for _ in 0..20 {
        node.now += Duration::from_secs(1);
        if let Some(job) = node.core.begin_job(JobKind::Scrub).unwrap() {
            assert!(node.core.begin_job(JobKind::Scrub).unwrap().is_none(), "one scrub at a time");
            node.core.finish_job(job.run()).unwrap();
        }
        node.step().unwrap();
    }
}

#[test]
fn an_intact_store_raises_no_alarm() {
    let mut node = filled_node();
    for n in 0..10 {
        scrub(&mut node);
        node.put(&format!("k{n:03}"), "again");
    }
    assert_eq!(alarms(&mut node), [0; 0]);
}

#[test]
fn damage_that_the_scrub_finds_raises_corrupt() {
    let mut node = filled_node();
    let offset = offset_of(&node, "k250");
    node.disk.corrupt(Path::new("data/member/snap/db"), offset + 9, 4).unwrap();
    assert_eq!(alarms(&mut node), [0; 0], "the damage is not detected yet");
    scrub(&mut node);
    assert_eq!(alarms(&mut node), [pb::AlarmType::Corrupt as i32]);
    assert_eq!(node.try_put(put("a", "b")).unwrap_err(), status::CORRUPT);
    let mut node = node.kill();
    assert_eq!(alarms(&mut node), [pb::AlarmType::Corrupt as i32], "the alarm is replayed from the log");
}

#[test]
fn damage_that_a_reader_finds_raises_corrupt() {
    let mut node = filled_node();
    let offset = offset_of(&node, "k250");
    node.disk.corrupt(Path::new("data/member/snap/db"), offset + 9, 4).unwrap();
    let refused = node.range(pb::RangeRequest { serializable: true, ..get("k250") }).unwrap_err();
    assert!(refused.message.contains("the file is corrupt"), "{refused}");
    node.advance(Duration::from_millis(200));
    assert_eq!(alarms(&mut node), [pb::AlarmType::Corrupt as i32]);
    let request = pb::PutRequest { key: bytes("k250"), ..put("", "x") };
    assert_eq!(node.try_put(request).unwrap_err(), status::CORRUPT);
}

const HOUR: Duration = Duration::from_secs(3600);

/// A member with the default interval of the scrub, and one log segment of 8 MiB.
fn start_with_daily_scrub(disk: SimDisk) -> TestNode {
    let base = config(&disk);
    let scrub_interval = Config::new("data".into(), base.disk.clone(), base.runtime).scrub_interval;
    let config = Config { scrub_interval, compress_values: false, wal_segment_bytes: 8 << 20, ..base };
    TestNode::with(config, disk).unwrap()
}

/// A member whose file has between three and four chunks of the scrub.
fn large_node() -> TestNode {
    let mut node = start_with_daily_scrub(SimDisk::new());
    for n in 0..400 {
        node.put(&format!("k{n:03}"), &"v".repeat(8000));
    }
    node.advance(Duration::from_secs(12));
    node
}

/// Runs the job of this kind if it is due, and returns whether it was.
fn run_job(node: &mut TestNode, kind: JobKind) -> bool {
    let job = node.core.begin_job(kind).unwrap();
    job.map(|job| node.core.finish_job(job.run()).unwrap()).is_some()
}

#[test]
fn the_scrubs_spread_one_pass_over_a_day() {
    let mut node = large_node();
    let mut hours = [Vec::new(), Vec::new()];
    for quarter in 0..96 {
        for (kind, hours) in [JobKind::Scrub, JobKind::LogScrub].into_iter().zip(&mut hours) {
            if run_job(&mut node, kind) {
                hours.push(f64::from(quarter) / 4.0);
            }
        }
        node.now += HOUR / 4;
        node.step().unwrap();
    }
    assert_eq!(hours[0], [0.0, 6.0, 12.0, 18.0]);
    assert_eq!(hours[1], Vec::from_iter((0..32).map(|step| f64::from(step) * 0.75)));
}

#[test]
fn a_member_that_restarts_often_still_scrubs_every_page() {
    let mut node = large_node();
    let offset = offset_of(&node, "k390");
    node.disk.corrupt(Path::new("data/member/snap/db"), offset + 9, 4).unwrap();
    let mut starts = 0;
    while alarms(&mut node).is_empty() {
        starts += 1;
        assert!(starts <= 4, "the scrub does not get beyond its first chunk");
        node = start_with_daily_scrub(node.disk.fork());
        assert!(run_job(&mut node, JobKind::Scrub) && node.step().is_ok());
        node.advance(Duration::from_millis(200));
    }
    assert!(starts > 1, "the damage must not be in the first chunk");
}

/// Runs the member with its scrub and its repair for 50 ms.
fn step_with_repair(node: &mut TestNode) {
    node.advance(Duration::from_millis(50));
    run_job(node, JobKind::Scrub);
}

fn compact_with_repair(node: &mut TestNode, revision: i64) -> Result<(), status::Status> {
    let handle = node.handle.clone();
    let mut call =
        std::pin::pin!(service::kv::compact(&handle, pb::CompactionRequest { revision, physical: true }));
    let response = (0..200).find_map(|_| {
        let response = node.poll(call.as_mut());
        step_with_repair(node);
        response
    });
    response.expect("the compaction responds").map(drop)
}

fn disarm(node: &mut TestNode) {
    let handle = node.handle.clone();
    let listed = node.run(service::maintenance::alarm(&handle, pb::AlarmRequest::default())).unwrap();
    for pb::AlarmMember { member_id, alarm } in decode::<pb::AlarmResponse>(listed).alarms {
        let action = pb::alarm_request::AlarmAction::Deactivate as i32;
        node.run(service::maintenance::alarm(&handle, pb::AlarmRequest { action, member_id, alarm }))
            .unwrap();
    }
}

#[test]
fn a_compaction_removes_damage_once_it_is_obsolete() {
    // A wholly obsolete leaf; one byte in a leaf with current values; an extent with current values.
    for (value_bytes, bad_bytes, rewritten) in [(300, 100, 0..60), (300, 1, 30..31), (700, 100, 30..31)] {
        for is_found_by_scrub in [false, true] {
            let (mut node, old) = (TestNode::new(), "v".repeat(value_bytes));
            (0..60).for_each(|n| _ = node.put(&format!("k{n:03}"), &old));
            let (mut node, early) = (node.restart(), 61);
            let offset = offset_of(&node, "k030") + 30;
            rewritten.clone().for_each(|n| _ = node.put(&format!("k{n:03}"), "new"));
            let mut node = node.restart();
            (0..bad_bytes)
                .for_each(|n| node.disk.corrupt(Path::new("data/member/snap/db"), offset + n, 5).unwrap());

            if is_found_by_scrub {
                compact_with_repair(&mut node, early).unwrap();
                (0..400).for_each(|_| step_with_repair(&mut node));
                assert_eq!(alarms(&mut node), [pb::AlarmType::Corrupt as i32], "the value is still needed");
                disarm(&mut node);
            }
            let revision = node.revision();
            compact_with_repair(&mut node, revision).unwrap();
            let mut export = trilith_engine::bolt::Export::new(node.handle.root()).unwrap();
            while export.next_chunk().unwrap().is_some() {}

            (0..800).for_each(|_| step_with_repair(&mut node));
            assert_eq!(alarms(&mut node), [0; 0]);
            for n in 0..60 {
                let expected = if rewritten.contains(&n) { "new" } else { &old };
                assert_eq!(node.get(&format!("k{n:03}")).as_deref(), Some(expected));
            }
            node.put("after", "v");
        }
    }
}

#[test]
fn a_compaction_fails_instead_of_dropping_a_current_value() {
    let mut node = filled_node();
    let offset = offset_of(&node, "k250") + 30;
    // A single byte would be corrected.
    (offset..offset + 2).for_each(|at| node.disk.corrupt(Path::new("data/member/snap/db"), at, 5).unwrap());
    node.put("k249", "new");
    node.put("k251", "new");
    let revision = node.revision();
    assert!(compact_with_repair(&mut node, revision).unwrap_err().message.contains("the file is corrupt"));
    assert!(node.range(pb::RangeRequest { serializable: true, ..get("k250") }).is_err());
}

#[test]
fn a_refused_start_keeps_the_entries_after_a_hole_at_the_last_checkpoint() {
    let mut node = TestNode::new();
    node.put("first", "the first value");
    node.advance(Duration::from_secs(2));
    node.put("second", "the second value");

    let disk = node.disk.fork();
    let segment = Path::new("data/member/wal/0000000000000000-0000000000000000.wal");
    let segment = disk.open(segment, Open::Existing).unwrap();
    let read_log = || {
        let mut log = vec![0; segment.len().unwrap() as usize];
        segment.read_exact_at(&mut log, 0).unwrap();
        log
    };
    let batch = read_log().windows(11).position(|bytes| bytes == b"first value").unwrap() / 512 * 512;
    segment.write_all_at(&[0; 512], batch as u64).unwrap();

    let damaged = read_log();
    assert!(TestNode::try_on(disk.clone()).is_err());
    assert!(read_log() == damaged, "a salvage needs the later entries");
}

#[test]
fn a_member_does_not_start_if_its_log_ends_before_a_damaged_last_checkpoint() {
    /// The offsets of the checkpoint's number and of the index's root page in a meta page.
    const CHECKPOINT_AT: u64 = 16;
    const INDEX_ROOT_AT: u64 = 240;

    let mut node = TestNode::new();
    for key in ["first", "second"] {
        node.put(key, &format!("the {key} value"));
        node.advance(Duration::from_secs(2));
    }
    let disk = node.disk.fork();
    let store = config(&disk).store_path();
    let file = disk.open(&store, Open::ReadOnly).unwrap();
    let number_at = |offset| {
        let mut bytes = [0; 8];
        file.read_exact_at(&mut bytes, offset).unwrap();
        u64::from_le_bytes(bytes)
    };
    let newest = [0, 4096].into_iter().max_by_key(|meta| number_at(meta + CHECKPOINT_AT)).unwrap();
    disk.corrupt(&store, number_at(newest + INDEX_ROOT_AT) * 4096 + 30, 1).unwrap();
    assert_eq!(TestNode::on(disk.fork()).get("second").unwrap(), "the second value");

    let segment = Path::new("data/member/wal/0000000000000000-0000000000000000.wal");
    let segment = disk.open(segment, Open::Existing).unwrap();
    let mut log = vec![0; segment.len().unwrap() as usize];
    segment.read_exact_at(&mut log, 0).unwrap();
    let batch = log.windows(12).position(|bytes| bytes == b"second value").unwrap() / 512 * 512;
    log[batch..].fill(0);
    segment.write_all_at(&log, 0).unwrap();

    let error = TestNode::try_on(disk.fork()).err().expect("an acknowledged write is missing");
    assert!(error.with_advice().contains("etcdutl salvage"), "{error}");
}
