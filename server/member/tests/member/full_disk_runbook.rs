//! The runbook for a full disk recovers from random fillings. `TRILITH_FILLINGS=FROM..TO` selects the seeds.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use trilith_disk::sim::{SimDisk, Survivors};
use trilith_disk::{Disk, Entry, File, Open};
use trilith_member::config::Config;
use trilith_member::service;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::request_op::Request;
use trilith_rpc::status;
use trilith_state::apply::command::Command;
use trilith_testkit::{Rng, length, seeds};

use crate::harness::{TestNode, config};
use crate::messages::{delete, get_range, op, put, text, txn};

/// The manual promises a complete reserve if another process takes up to this much at once.
const SUDDEN_LOSS_BYTES: u64 = 4 << 30;

/// The data disk, and perhaps a second one for the directory `log`.
#[derive(Debug, Clone)]
struct Disks(Vec<SimDisk>);

impl Disks {
    fn of(&self, path: &Path) -> &SimDisk {
        &self.0[usize::from(path.starts_with("log"))]
    }
}

impl Disk for Disks {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn File>> {
        self.of(path).open(path, how)
    }

    fn rename(&self, path: &Path, to: &Path) -> io::Result<()> {
        self.of(path).rename(path, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.of(path).remove(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.of(path).list(path)
    }

    fn entries(&self, path: &Path) -> io::Result<BTreeMap<OsString, Entry>> {
        self.of(path).entries(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.of(path).remove_dir(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.of(path).create_dir_all(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.of(path).sync_dir(path)
    }

    fn exists(&self, path: &Path) -> bool {
        self.of(path).exists(path)
    }
}

struct Filling {
    rng: Rng,
    disks: Disks,
    config: Config,
    node: TestNode,
    /// The acknowledged pairs.
    model: BTreeMap<String, Bytes>,
}

impl Filling {
    fn new(seed: u64) -> Filling {
        let mut rng = Rng::new(seed);
        let disks = Disks((0..=seed % 2).map(|_| SimDisk::new()).collect());
        let config = Config {
            disk: Arc::new(disks.clone()),
            wal_dir: (disks.0.len() > 1).then(|| "log".into()),
            wal_segment_bytes: 1 << 20,
            max_wals: rng.pick(&[0, 1, 2, 5]),
            checkpoint_log_bytes: rng.pick(&[256 << 10, 64 << 20]),
            memory_budget: rng.pick(&[16 << 20, 1 << 30]),
            spill_bytes: rng.pick(&[256 << 10, usize::MAX]),
            ..config(&disks.0[0])
        };
        let node = TestNode::with(config.clone(), disks.0[0].clone()).unwrap();
        Filling { rng, disks, config, node, model: BTreeMap::new() }
    }

    /// From now on, another process takes every byte that is or becomes free.
    fn take_all_space(&self) {
        self.disks.0.iter().for_each(|disk| disk.set_limit(Some(0)));
    }

    /// Writes until the member refuses. The keys to keep lie scattered among the others in the history.
    fn fill(&mut self, lease: i64) {
        let value_bytes: usize = self.rng.pick(&[10, 200, 1000, 5000, 100_000]);
        let (kept_percent, key_bytes) = (self.rng.pick(&[0, 10, 50]), self.rng.pick(&[8, 60, 300]));
        let (key_count, repeats) = (self.rng.pick(&[2000, 1 << 30]), self.rng.pick(&[1, 1, 3]));
        let mut is_sudden = self.rng.chance(50);
        let limit = self.disks.0[0].used() + (6 << 20) + self.rng.below_u64(20 << 20);
        self.disks.0[0].set_limit(Some(if is_sudden { SUDDEN_LOSS_BYTES } else { limit }));

        loop {
            let mut pairs = BTreeMap::new();
            for _ in 0..(100_000 / value_bytes).min(128) {
                let prefix = if self.rng.chance(kept_percent) { "keep" } else { "junk" };
                let key = format!("{prefix}/{:0key_bytes$x}", self.rng.below(key_count));
                let len = (value_bytes / 2 + self.rng.below(value_bytes)) / repeats;
                pairs.insert(key, Bytes::from(self.rng.bytes(len).repeat(repeats)));
            }
            let puts = pairs.iter().map(|(key, value)| {
                let lease = if key.starts_with("junk") { lease } else { 0 };
                op(Request::RequestPut(pb::PutRequest { value: value.clone(), lease, ..put(key, "") }))
            });
            match self.node.txn(txn(puts.collect(), vec![])) {
                Ok(_) => self.model.extend(pairs),
                Err(error) => return assert_eq!(error, status::NO_SPACE),
            }

            self.node.now += Duration::from_millis(20);
            self.disks.0.iter().for_each(SimDisk::settle);
            if is_sudden && self.disks.0[0].used() > limit {
                is_sudden = false;
                self.take_all_space();
            }
        }
    }

    /// Perhaps waits or cuts the power, and then reads.
    fn interrupt(&mut self) {
        self.node.advance(Duration::from_millis(self.rng.pick(&[0, 100, 3000])));
        if self.rng.chance(30) {
            let survivors = self.rng.pick(&[Survivors::All, Survivors::None]);
            self.disks.0.iter_mut().for_each(|disk| *disk = disk.crash(disk.op_count(), survivors));
            self.take_all_space();
            self.config.disk = Arc::new(self.disks.clone());
            self.node = TestNode::with(self.config.clone(), self.disks.0[0].clone()).unwrap();
        }
        let count = pb::RangeRequest { count_only: true, ..get_range("j", "l") };
        assert_eq!(self.node.range(count).unwrap().count, self.model.len() as i64);
    }

    fn wait_until(&mut self, what: &str, mut is_done: impl FnMut(&mut TestNode) -> bool) {
        let deadline = self.node.now + Duration::from_secs(120);
        while !is_done(&mut self.node) {
            assert!(self.node.now < deadline, "timed out: {what}");
            self.node.advance(Duration::from_millis(5));
        }
    }

    /// Returns the lease of the keys to delete: `lease_id`, or 0.
    fn fill_disk(&mut self, lease_id: i64) -> i64 {
        let lease = if self.rng.chance(25) { self.node.grant(lease_id, 100_000).unwrap().id } else { 0 };
        self.fill(lease);
        self.take_all_space();
        lease
    }

    fn follow_runbook(&mut self, lease: i64) {
        self.delete_and_compact(lease);
        self.defragment_and_write();
    }

    fn delete_and_compact(&mut self, lease: i64) {
        self.interrupt();
        match lease {
            0 => drop(self.node.delete(delete("junk/", "junk0")).unwrap()),
            _ => drop(self.node.revoke(lease).unwrap()),
        }
        self.model.retain(|key, _| key.starts_with("keep"));
        self.interrupt();
        self.node.compact(self.node.revision(), true).unwrap();
        self.interrupt();
    }

    fn defragment_and_write(&mut self) {
        let handle = self.node.handle.clone();
        let mut call = pin!(service::maintenance::defragment(&handle, pb::DefragmentRequest {}));
        self.wait_until("defragment", |node| node.poll(call.as_mut()).map(Result::unwrap).is_some());
        let action = pb::alarm_request::AlarmAction::Deactivate.into();
        let disarm = pb::AlarmRequest { action, alarm: pb::AlarmType::Nospace.into(), ..Default::default() };
        self.node.run(service::maintenance::alarm(&handle, disarm)).unwrap();
        self.wait_until("a put", |node| node.try_put(put("again", &"v".repeat(100))).is_ok());

        let found = self.node.range(get_range("j", "l")).unwrap().kvs;
        assert!(found.into_iter().map(|pair| (text(&pair.key), pair.value)).eq(self.model.clone()));
    }
}

fn recover_twice(seed: u64) {
    let mut filling = Filling::new(seed);
    for round in 1..=2 {
        let lease = filling.fill_disk(round);
        filling.follow_runbook(lease);
    }
}

#[test]
fn the_runbook_recovers_from_random_fillings() {
    let range = std::env::var("TRILITH_FILLINGS").unwrap_or_else(|_| length("0..2", "0..4").to_owned());
    let (from, to) = range.split_once("..").unwrap();
    let fails = |seed: &u64| std::panic::catch_unwind(|| recover_twice(*seed)).is_err();
    let failed: Vec<u64> = seeds(from.parse().unwrap()..to.parse().unwrap()).filter(fails).collect();
    assert!(failed.is_empty(), "seeds {failed:?}");
}

/// With this seed, replaced leaves take a third of the disk, and puts are accepted again just before the delete.
#[test]
fn a_large_delete_waits_for_the_room_of_replaced_leaves() {
    recover_twice(159_288_061);
}

/// With this seed, puts replace leaves behind a pass of shrinking, which ends just before the delete.
#[test]
fn shrinking_goes_on_for_the_leaves_that_its_pass_has_missed() {
    recover_twice(262_309_000);
}

/// With this seed, a restart interrupts shrinking, so the delete lacks the room of the replaced leaves.
#[test]
fn the_second_compaction_of_the_runbook_recovers_from_a_delete_before_shrinking() {
    let mut filling = Filling::new(253_744_102);
    let lease = filling.fill_disk(1);
    filling.follow_runbook(lease);

    let lease = filling.fill_disk(2);
    filling.delete_and_compact(lease);
    filling.node.advance(Duration::from_secs(30));
    filling.node.put("/trilith/free-space", "");
    filling.node.compact(filling.node.revision(), true).unwrap();
    filling.defragment_and_write();
}

/// A copy of a data directory lacks the reserve, and so does the directory of an older build.
#[test]
fn a_large_delete_without_a_reserve_blocks_neither_a_restart_nor_reads() {
    let disk = SimDisk::new();
    let small = Config { long_entry_bytes: 512, spill_bytes: 0, ..config(&disk) };
    let mut node = TestNode::with(small.clone(), disk.clone()).unwrap();
    for n in 0..2000 {
        node.put(&format!("k{n:0200}"), "v");
    }
    drop(node.restart());
    let store = disk.open(&small.store_path(), Open::Existing).unwrap();
    store.set_len(store.len().unwrap()).unwrap();
    disk.set_limit(Some(0));

    for deleted in [2000, 0] {
        let mut node = TestNode::with(small.clone(), disk.clone()).unwrap();
        assert_eq!(node.delete(delete("k", "l")).unwrap().deleted, deleted);
        assert_eq!(node.range(get_range("k", "l")).unwrap().count, 0);
    }
}

#[test]
fn a_second_compaction_frees_the_tombstones_that_did_not_fit() {
    let mut filling = Filling::new(0);
    for _ in 0..400 {
        let puts = (0..100).map(|_| {
            let key = [b"k", &filling.rng.bytes(100)[..]].concat().into();
            op(Request::RequestPut(pb::PutRequest { key, ..put("", "v") }))
        });
        filling.node.txn(txn(puts.collect(), vec![])).unwrap();
    }
    filling.node.advance(Duration::from_secs(60));
    filling.take_all_space();

    let node = &mut filling.node;
    node.delete(delete("k", "l")).unwrap();
    node.advance(Duration::from_secs(20));
    assert_eq!(node.try_put(put("x", "")).unwrap_err(), status::NO_SPACE);
    node.compact(node.revision(), true).unwrap();
    node.advance(Duration::from_secs(20));
    assert_eq!(node.try_put(put("x", &"v".repeat(100))).unwrap_err(), status::NO_SPACE);

    node.try_put(put("x", "")).unwrap();
    assert_eq!(node.try_put(put("x", "")).unwrap_err(), status::NO_SPACE);
    node.compact(node.revision(), true).unwrap();
    filling.wait_until("space", |node| !node.handle.is_disk_full());
}

#[test]
fn a_large_delete_evicts_readers_before_it_stays_in_memory() {
    let disk = SimDisk::new();
    let spilling = Config { wal_segment_bytes: 32 << 20, spill_bytes: 256 << 10, ..config(&disk) };
    let mut node = TestNode::with(spilling, disk.clone()).unwrap();
    let mut rng = Rng::new(1);
    for _ in 0..400 {
        let puts = (0..100).map(|_| {
            let key = [b"k", &rng.bytes(100)[..]].concat().into();
            op(Request::RequestPut(pb::PutRequest { key, ..put("", "v") }))
        });
        node.txn(txn(puts.collect(), vec![])).unwrap();
    }
    for _ in 0..3 {
        node.try_put(pb::PutRequest { value: rng.bytes(1 << 20).into(), ..put("large", "") }).unwrap();
    }
    node.advance(Duration::from_secs(60));

    let handle = node.handle.clone();
    let pinned = handle.root();
    node.compact(node.revision(), true).unwrap();
    for _ in 0..3 {
        node.put("checkpoint", "");
        node.advance(Duration::from_secs(20));
    }
    disk.set_limit(Some(0));

    let revision = node.revision();
    let mut call = pin!(service::kv::delete_range(&handle, delete("k", "l")));
    while handle.pools().budget().reader_evictions() == 0 {
        assert!(node.poll(call.as_mut()).is_none(), "the delete has not waited for the reader");
        node.advance(Duration::from_millis(5));
    }
    assert_eq!(node.revision(), revision);

    drop(pinned);
    node.advance(Duration::from_secs(2));
    node.run(call).unwrap();
    assert_eq!(node.range(get_range("k", "l")).unwrap().count, 0);
}

#[test]
fn a_snapshot_gets_the_reserve_until_the_store_changes_again() {
    for limit in [100 << 20, 1 << 30] {
        let mut filling = Filling::new(0);
        let disk = &filling.disks.0[0];
        disk.set_limit(Some(limit));
        let file = disk.open(&filling.config.store_path(), Open::ReadOnly).unwrap();

        filling.wait_until("the reserve", |_| file.usage().allocated > 5 << 20);
        filling.node.handle.expect_snapshot();
        filling.wait_until("room for the snapshot", |_| file.usage().allocated < 2 << 20);
        filling.node.put("k", "v");
        filling.wait_until("the reserve again", |_| file.usage().allocated > 5 << 20);
    }
}

#[test]
fn the_disk_is_full_until_the_member_has_reached_a_snapshot_that_did_not_fit() {
    let mut filling = Filling::new(0);
    filling.disks.0[0].set_limit(Some(1 << 30));
    let handle = filling.node.handle.clone();
    filling.node.run(Box::pin(handle.spare_space()));

    handle.snapshot_did_not_fit(handle.status().applied + 1);
    filling.wait_until("the report", |node| node.handle.is_disk_full());

    filling.node.run(Box::pin(handle.propose(&Command::Alarm(Default::default())))).unwrap();
    filling.wait_until("the recovery", |node| !node.handle.is_disk_full());
}

/// Overwrites ten keys with this many values of 100 kB, which do not compress.
fn update_slowly(node: &mut TestNode, puts: u64) {
    for number in 0..puts {
        let value = Rng::new(number).bytes(100_000).into();
        node.try_put(pb::PutRequest { value, ..put(&format!("keep/{}", number % 10), "") }).unwrap();
        node.advance(Duration::from_millis(20));
    }
}

#[test]
fn the_log_makes_room_for_a_snapshot_that_did_not_fit() {
    let disk = SimDisk::new();
    let config = Config { wal_segment_bytes: 1 << 20, max_wals: 5, ..config(&disk) };
    let log_dir = config.log_dir();
    let log_files = || disk.list(&log_dir).unwrap().into_iter().filter(|path| path.extension().is_some());
    let mut node = TestNode::with(config, disk.clone()).unwrap();
    update_slowly(&mut node, 70);
    node.advance(Duration::from_secs(10));
    assert!(log_files().count() >= 5);

    node.handle.snapshot_did_not_fit(node.handle.status().applied + 1000);
    node.advance(Duration::from_secs(10));
    assert!(log_files().count() <= 2, "{:?}", log_files().collect::<Vec<_>>());
}

#[test]
fn a_full_disk_gets_the_pages_of_a_compaction_only_from_a_defragmentation() {
    let mut filling = Filling::new(1);
    let file = filling.disks.0[0].open(&filling.config.store_path(), Open::ReadOnly).unwrap();
    filling.disks.0[0].set_limit(Some(100 << 20));
    update_slowly(&mut filling.node, 200);
    filling.node.advance(Duration::from_secs(10));
    let peak = file.usage().allocated;

    // Another process takes every byte of the data disk.
    filling.disks.0[0].set_limit(Some(0));
    for _ in 0..2 {
        filling.node.compact(filling.node.revision(), true).unwrap();
        filling.node.advance(Duration::from_secs(30));
        assert_eq!(file.usage().allocated, peak);
        assert!(filling.node.handle.status().db_size > 10 << 20);
        update_slowly(&mut filling.node, 150);
    }

    filling.node.compact(filling.node.revision(), true).unwrap();
    let handle = filling.node.handle.clone();
    let mut call = pin!(service::maintenance::defragment(&handle, pb::DefragmentRequest {}));
    filling.wait_until("defragment", |node| node.poll(call.as_mut()).map(Result::unwrap).is_some());
    assert!(file.usage().allocated < peak / 2);
}

#[test]
fn puts_wait_until_a_checkpoint_has_compressed_the_earlier_ones() {
    assert!(waits_before_its_proposal(1_400_000), "the first put has reached the reserve");
    assert!(!waits_before_its_proposal(100_000), "the applier pauses before the reserve is reached");
}

/// Sends puts to a full disk until one waits, and asserts that it succeeds.
fn waits_before_its_proposal(value_bytes: usize) -> bool {
    let disk = SimDisk::new();
    let large_log = Config { wal_segment_bytes: 32 << 20, checkpoint_log_bytes: 32 << 20, ..config(&disk) };
    let mut node = TestNode::with(large_log, disk.clone()).unwrap();
    disk.set_limit(Some(0));

    // The core's steps run no checkpoint, so one of the puts has to wait.
    let handle = node.handle.clone();
    let mut calls =
        (0..50).map(|_| Box::pin(handle.propose(&Command::Put(put("k", &"v".repeat(value_bytes))))));
    let waiting = loop {
        let mut call = calls.next().expect("the file has no room for all puts");
        let outcome = (0..100).find_map(|_| {
            node.core.step(node.now).unwrap();
            node.poll(call.as_mut())
        });
        match outcome {
            Some(outcome) => drop(outcome.unwrap()),
            None => break call,
        }
    };
    assert!(!handle.is_disk_full());
    let awaits_space = handle.awaits_space();
    node.run(waiting).unwrap();
    awaits_space
}

/// Sends a hundred puts at once. Returns how many are accepted.
fn put_burst(node: &mut TestNode, rng: &mut Rng, value_bytes: usize) -> u64 {
    let handle = node.handle.clone();
    let mut calls = Vec::new();
    for n in 0..100 {
        let request = pb::PutRequest { value: rng.bytes(value_bytes).into(), ..put(&n.to_string(), "") };
        calls.push(Box::pin(handle.propose(&Command::Put(request))));
    }

    let mut accepted = 0;
    while !calls.is_empty() {
        calls.retain_mut(|call| match node.poll(call.as_mut()) {
            None => true,
            Some(outcome) => {
                accepted += u64::from(outcome.is_ok());
                false
            }
        });
        node.now += Duration::from_millis(1);
        node.step().unwrap();
    }
    accepted
}

#[test]
fn accepted_puts_fit_into_a_file_whose_gaps_are_too_short_for_them() {
    assert!(refill_short_gaps(48, 1_000_000) > 10);
}

#[test]
fn puts_under_way_fit_into_the_last_free_space() {
    assert!(refill_short_gaps(42, 400_000) > 10);
}

/// Returns how many puts are accepted. All of them must reach the file.
fn refill_short_gaps(disk_mib: u64, value_bytes: usize) -> u64 {
    let Filling { mut node, mut rng, disks, config, .. } = Filling::new(1);
    disks.0[0].set_limit(Some(disk_mib << 20));
    for n in 0..240 {
        for (prefix, len) in [("a", 60_000), ("b", 70_000)] {
            let request = pb::PutRequest { value: rng.bytes(len).into(), ..put(&format!("{prefix}{n}"), "") };
            node.txn(txn(vec![op(Request::RequestPut(request))], vec![])).unwrap();
        }
    }
    node.delete(delete("a", "b")).unwrap();
    node.compact(node.revision(), true).unwrap();

    let accepted = put_burst(&mut node, &mut rng, value_bytes);
    node.advance(Duration::from_secs(60));
    let durable = trilith_engine::Header::read(&disks, &config.store_path()).unwrap().unwrap();
    assert_eq!(durable.applied, node.handle.root().applied());
    accepted
}

#[test]
fn large_puts_that_wait_for_their_turn_leave_the_reserve_alone() {
    let Filling { mut node, mut rng, disks, .. } = Filling::new(1);
    disks.0[0].set_limit(Some(16 << 20));
    let accepted = put_burst(&mut node, &mut rng, 400_000);
    assert!((20..40).contains(&accepted), "{accepted} puts were accepted");
}

#[test]
fn the_small_reserve_has_room_for_deleting_some_random_keys() {
    let mut filling = Filling::new(1);
    let mut rng = Rng::new(1);
    let mut random_puts = |count| {
        let request =
            |_| op(Request::RequestPut(pb::PutRequest { key: rng.bytes(300).into(), ..put("", "v") }));
        txn((0..count).map(request).collect(), vec![])
    };
    for _ in 0..200 {
        filling.node.txn(random_puts(100)).unwrap();
    }
    filling.node.advance(Duration::from_secs(60));
    filling.disks.0[0].set_limit(Some(filling.disks.0[0].used()));
    filling.node.advance(Duration::from_secs(20));

    let node = &mut filling.node;
    while node.txn(random_puts(100)).is_ok() {}
    assert!(node.delete(delete("a", "q")).unwrap().deleted > 1000);
    node.compact(node.revision(), true).unwrap();

    // A defragmentation ends only if checkpoints fit.
    let handle = node.handle.clone();
    let mut call = pin!(service::maintenance::defragment(&handle, pb::DefragmentRequest {}));
    filling.wait_until("defragment", |node| node.poll(call.as_mut()).map(Result::unwrap).is_some());
}

#[test]
fn revocations_fit_into_the_reserve_if_the_keys_of_each_lease_are_scattered() {
    const LEASES: i64 = 500;
    let mut filling = Filling::new(1);
    let Filling { node, rng, disks, config, .. } = &mut filling;
    disks.0[0].set_limit(Some(32 << 20));
    for id in 1..=LEASES {
        node.grant(id, 100_000).unwrap();
    }

    // The index stores each prefix once, but no lease has two keys that share one.
    let mut register_service = || {
        let prefix = rng.bytes(300);
        let puts = (0..100).map(|instance: u8| {
            let key = [&prefix[..], &[instance]].concat().into();
            let lease = 1 + rng.below(LEASES as usize) as i64;
            op(Request::RequestPut(pb::PutRequest { key, lease, ..put("", "v") }))
        });
        txn(puts.collect(), vec![])
    };
    while node.txn(register_service()).is_ok() {
        disks.0.iter().for_each(SimDisk::settle);
    }

    for id in 1..=LEASES {
        node.revoke(id).unwrap();
    }
    node.advance(Duration::from_secs(60));
    let durable = trilith_engine::Header::read(disks, &config.store_path()).unwrap().unwrap();
    assert_eq!(durable.applied, node.handle.root().applied());
}
