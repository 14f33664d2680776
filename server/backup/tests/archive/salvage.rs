//! Salvages random stores and logs with 64 KiB of random damage. `SALVAGE_SEEDS=0..1000` runs more of them.
//!
//! The expected state comes from direct changes to a store, not from applying entries.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use trilith_backup::{Salvage, Salvaged, UnprovenKeys};
use trilith_disk::sim::SimDisk;
use trilith_disk::{Disk, Open};
use trilith_engine::{KeyRange, Options, Store, TreeId, View};
use trilith_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use trilith_proto::etcdserverpb::{self as pb, request_op::Request as Op};
use trilith_proto::mvccpb::KeyValue;
use trilith_proto::raftpb::{EntryType, HardState};
use trilith_proto::{leasepb, walpb};
use trilith_state::apply::command::{self, Command};
use trilith_state::apply::range::key_range;
use trilith_testkit::{Rng, seeds, store_file};
use trilith_wal::{EntryRef, IoChoice, Metadata, Wal};

const DAMAGE_BYTES: usize = 64 << 10;
const PAGE: usize = 4096;

type Pairs = BTreeMap<Bytes, KeyValue>;

fn options(disk: &SimDisk) -> Options {
    let (path, disk) = ("db".into(), Arc::new(disk.clone()));
    Options {
        path,
        disk,
        cache_bytes: 4 << 20,
        os_cache_bytes: u64::MAX,
        dirty_bytes_max: 512 << 10,
        compress: true,
    }
}

fn pairs(view: View<'_>, range: KeyRange<'_>) -> Pairs {
    let all =
        view.keys(range, 0).unwrap().map(|key| KeyValue::decode(&*view.kv(key.unwrap().modified).unwrap()));
    all.map(Result::unwrap).map(|pair| (pair.key.clone(), pair)).collect()
}

fn all_pairs(view: View<'_>) -> Pairs {
    pairs(view, key_range(&[0], &[0]))
}

struct Member {
    rng: Rng,
    disk: SimDisk,
    /// The disk of `store`.
    intact_disk: SimDisk,
    store: Store,
    key_count: usize,
    large_percent: u64,
    /// Each entry, and the keys that it has changed, with their revision.
    log: Vec<(Bytes, Vec<(Bytes, i64)>)>,
    /// The index of each checkpoint.
    checkpoints: Vec<usize>,
    /// The state at the last one.
    checkpointed: Pairs,
    /// Each key with each value that it has had.
    written: BTreeSet<(Bytes, Bytes)>,
}

impl Member {
    fn new(seed: u64) -> Member {
        let (mut rng, disk) = (Rng::new(seed), SimDisk::new());
        let (key_count, large_percent) = (rng.pick(&[100, 600, 3000]), rng.pick(&[0, 10, 60]));
        let (store, (log, checkpoints, checkpointed)) =
            (Store::open(options(&disk)).unwrap(), Default::default());
        let mut member = Member {
            rng,
            intact_disk: disk.clone(),
            disk,
            store,
            key_count,
            large_percent,
            log,
            checkpoints,
            checkpointed,
            written: BTreeSet::new(),
        };

        for _ in 0..member.rng.between(3, 7) {
            (0..member.rng.pick(&[20, 200, 500])).for_each(|_| member.request());
            let store = &mut member.store;
            store.set_applied(member.log.len() as u64, 2);
            store.publish();
            let job =
                if member.rng.one_in(3) { store.begin_checkpoint() } else { store.begin_light_checkpoint() };
            store.finish_checkpoint(job.unwrap().run().unwrap()).unwrap();
            member.checkpoints.push(member.log.len());
        }
        member.checkpointed = all_pairs(member.store.view());
        (0..member.rng.pick(&[0, 30, 200])).for_each(|_| member.request());
        // The store keeps the undamaged original.
        member.disk = member.disk.fork();
        member
    }

    fn key(&mut self) -> Bytes {
        let n = self.rng.below(self.key_count);
        format!("/registry/{n:04}{}", "k".repeat(if n == 77 { 1000 } else { n % 30 })).into()
    }

    fn put(&mut self) -> pb::PutRequest {
        let len = if self.rng.chance(self.large_percent) {
            500 + self.rng.below(1500)
        } else {
            self.rng.pick(&[8, 300])
        };
        let value = if self.rng.one_in(2) { self.rng.bytes(len) } else { self.rng.bytes(8).repeat(len / 8) };
        let lease = if self.rng.one_in(10) { self.rng.between(1, 4) } else { 0 };
        pb::PutRequest { key: self.key(), value: value.into(), lease, ..Default::default() }
    }

    fn current(&self, key: &[u8]) -> Option<KeyValue> {
        pairs(self.store.view(), key_range(key, b"")).into_values().next()
    }

    fn execute(&mut self, put: &pb::PutRequest) {
        let value = if put.ignore_value {
            self.current(&put.key).map(|old| old.value)
        } else {
            Some(put.value.clone())
        };
        if let Some(value) = value
            && (put.lease == 0
                || self.store.view().get(TreeId::Lease, &put.lease.to_be_bytes()).unwrap().is_some())
        {
            self.store.txn().put(&put.key, &value, put.lease).unwrap();
            self.written.insert((put.key.clone(), value));
        }
    }

    fn txn(&mut self) -> Command {
        let (key, branches, holds) = (self.key(), [self.put(), self.put()], !self.rng.one_in(3));
        let (old, off) = (self.current(&key).unwrap_or_default(), i64::from(!holds));
        let (target, expected) = match self.rng.below(3) {
            0 if old.version > 0 => {
                (CompareTarget::Value, TargetUnion::Value(old.value.slice(off as usize..)))
            }
            1 => (CompareTarget::Version, TargetUnion::Version(old.version + off)),
            _ => (CompareTarget::Mod, TargetUnion::ModRevision(old.mod_revision + off)),
        };
        self.execute(&branches[off as usize]);
        let compare =
            pb::Compare { key, target: target as i32, target_union: Some(expected), ..Default::default() };
        let [success, failure] =
            branches.map(|put| vec![pb::RequestOp { request: Some(Op::RequestPut(put)) }]);
        Command::Txn(pb::TxnRequest { compare: vec![compare], success, failure })
    }

    fn request(&mut self) {
        let (before, id) = (self.store.view().revision(), self.rng.between(1, 4));
        let command = match self.rng.below(500) {
            0 => {
                let revision = before - self.rng.between(0, 50).min(before - 1);
                let steps = self.store.compact(revision).map_or(0, |()| self.rng.pick(&[2, 9999, 9999]));
                (0..steps).any(|_| self.store.compact_step(50).unwrap());
                Command::Compaction(pb::CompactionRequest { revision, physical: false })
            }
            1..10 => {
                let lease = leasepb::Lease { id, ttl: 60, remaining_ttl: 0 }.encode_to_vec();
                self.store.insert(TreeId::Lease, &id.to_be_bytes(), &lease).unwrap();
                Command::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 60 })
            }
            10..14 => {
                self.store.txn().delete_attached(id).unwrap();
                self.store.remove(TreeId::Lease, &id.to_be_bytes()).unwrap();
                Command::LeaseRevoke(pb::LeaseRevokeRequest { id })
            }
            n @ 14..60 => {
                let key = self.key();
                let range_end = if n < 20 { [&key[..13], b"~"].concat().into() } else { Bytes::new() };
                self.store.txn().delete_range(key_range(&key, &range_end)).unwrap();
                Command::DeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false })
            }
            60..140 => self.txn(),
            n => {
                let put = self.put();
                let put = if n < 150 {
                    pb::PutRequest { value: Bytes::new(), ignore_value: true, ..put }
                } else {
                    put
                };
                self.execute(&put);
                Command::Put(put)
            }
        };
        let changed = self
            .store
            .view()
            .changes(before + 1, i64::MAX)
            .unwrap()
            .map(|change| (change.unwrap().key, before + 1));
        self.log.push((command::encode(1, Default::default(), &command), changed.collect()));
    }

    /// Writes the entries after an index.
    fn write_log(&self, after: usize) {
        let (dir, disk, io) = ("wal".into(), Arc::new(self.disk.clone()), IoChoice::Sync);
        let options =
            trilith_wal::Options { dir, disk, io, segment_bytes: 256 << 10, fsync: true, max_segments: 0 };
        let mut wal = Wal::create(options, Metadata { node_id: 1, cluster_id: 2 }).unwrap();
        let conf_state = Some(Default::default());
        wal.append_snapshot(&walpb::Snapshot { index: Some(after as u64), term: Some(2), conf_state });
        for (index, (data, _)) in (1..).zip(&self.log).skip(after) {
            let state = HardState { term: Some(2), vote: Some(1), commit: Some(index) };
            wal.append([EntryRef { kind: EntryType::EntryNormal, term: 2, index, data }], Some(&state), true);
            if index.is_multiple_of(16) {
                wal.flush().unwrap();
            }
        }
        wal.flush().unwrap();
    }

    /// Overwrites `runs` places with zeros or noise. Returns the former content of the touched pages, by number.
    fn damage(&mut self, path: &Path, runs: usize, from_head: bool) -> BTreeMap<usize, Vec<u8>> {
        let file = self.disk.open(path, Open::Existing).unwrap();
        let mut old = vec![0; file.len().unwrap() as usize];
        file.read_exact_at(&mut old, 0).unwrap();
        let pages: Vec<_> = old.chunks(PAGE).collect();
        let written: Vec<_> = (0..pages.len()).filter(|n| pages[*n] != [0; PAGE]).collect();

        let mut touched = BTreeMap::new();
        for run in 0..runs {
            let at =
                if from_head && run == 0 { 0 } else { self.rng.pick(&written) * PAGE + self.rng.below(PAGE) };
            let len = (DAMAGE_BYTES / runs).min(old.len() - at);
            // Nothing can tell a log that ends with zeros from a shorter one.
            let bytes = if path == "db" && self.rng.one_in(3) { vec![0; len] } else { self.rng.bytes(len) };
            file.write_all_at(&bytes, at as u64).unwrap();
            touched.extend((at / PAGE..(at + len).div_ceil(PAGE)).map(|n| (n, pages[n].to_vec())));
        }
        touched
    }

    /// Loses the pages that a checkpoint writes for some requests. Both meta pages refer to them.
    fn lose_checkpoint_of(&mut self, requests: impl FnOnce(&mut Member)) {
        self.store.maintain(trilith_engine::Maintenance::Minimal).unwrap();
        let checkpoint = |member: &mut Member| {
            member.store.set_applied(member.log.len() as u64, 2);
            member.store.checkpoint().unwrap();
            member.disk = member.intact_disk.fork();
        };
        checkpoint(self);
        let old = self.disk.open("db".as_ref(), Open::Existing).unwrap();
        let mut bytes = vec![0; old.len().unwrap() as usize];
        old.read_exact_at(&mut bytes, 0).unwrap();

        requests(self);
        checkpoint(self);
        self.log.push(Default::default());
        checkpoint(self);

        // Meta pages and bitmaps stay.
        let new = self.disk.open("db".as_ref(), Open::Existing).unwrap();
        bytes.resize(new.len().unwrap() as usize, 0);
        new.write_all_at(&bytes[6 * PAGE..], 6 * PAGE as u64).unwrap();
    }

    /// Makes the file like that of a build without spare meta pages.
    fn drop_spares(&self) {
        let (file, mut magic) = (self.disk.open("db".as_ref(), Open::Existing).unwrap(), [0; 7]);
        for at in (0..file.len().unwrap()).step_by(PAGE).skip(2) {
            file.read_exact_at(&mut magic, at).unwrap();
            if magic == *b"TRILITH" {
                file.write_all_at(&[0; PAGE], at).unwrap();
            }
        }
    }

    fn salvage(&self) -> Salvaged {
        self.salvage_with(UnprovenKeys::Remove)
    }

    fn salvage_with(&self, unproven: UnprovenKeys) -> Salvaged {
        let (store, scratch, written) =
            (options(&self.disk), options(&SimDisk::new()), self.disk.bytes_written());
        let salvaged =
            Salvage { store, log_dir: "wal".into(), scratch, disables_auth: false }.run_with(unproven);
        assert_eq!(self.disk.bytes_written(), written, "the source is only read");
        salvaged.unwrap().unwrap()
    }

    /// Asserts that no value is wrong, and that every loss is reported. Returns the missing keys.
    fn check(&self, salvaged: &Salvaged) -> Vec<Bytes> {
        let (expected, found) = (all_pairs(self.store.view()), all_pairs(salvaged.root.view()));
        let (losses, listed) =
            (&salvaged.losses, BTreeSet::from_iter(salvaged.lost_keys().map(Result::unwrap)));
        if salvaged.is_complete() {
            assert!(found == expected);
            assert_eq!(salvaged.root.view().hash_kv(0).unwrap(), self.store.view().hash_kv(0).unwrap());
        }

        // The keys of lost entries cannot be named, so the report names the revision after which they have changed.
        let unnamed = losses.entries.iter().flat_map(|(first, last)| {
            self.log.iter().take(last.map_or(usize::MAX, |last| last as usize)).skip(*first as usize - 1)
        });
        // Without meta pages, the same goes for changes between the newest intact root and the log.
        let (index, revision) = losses.unproven_after.unwrap_or_default();
        let unnamed = unnamed.chain(&self.log[..index as usize]).flat_map(|(_, keys)| keys);
        let unnamed: BTreeSet<_> = unnamed.filter(|(_, at)| *at > revision).map(|(key, _)| key).collect();
        for (key, pair) in found.iter().filter(|(key, _)| !unnamed.contains(key)) {
            let right = expected.get(key).unwrap_or_else(|| panic!("{key:?} is revived: {losses:?}"));
            assert!(pair.value == right.value && pair.lease == right.lease, "{key:?} is wrong: {losses:?}");
            assert!(losses.renumbered_after.is_some() || pair.mod_revision == right.mod_revision, "{key:?}");
            assert!(!listed.contains(&key[..]), "{key:?} is both lost and present");
        }

        let missing: Vec<_> = expected.into_keys().filter(|key| !found.contains_key(key)).collect();
        for key in missing.iter().filter(|key| !unnamed.contains(key) && !listed.contains(&key[..])) {
            let mut ranges = losses.ranges.iter().filter(|span| span.from.as_deref() <= Some(key));
            assert!(
                ranges.any(|span| span.to.as_deref().is_none_or(|to| key[..] < *to)),
                "{key:?}: {losses:?}"
            );
        }
        missing
    }

    /// Asserts that keeping the unproven keys adds only listed keys, each with a value that it once had.
    fn check_unproven(&self, strict: &Salvaged) {
        let kept = self.salvage_with(UnprovenKeys::Keep);
        assert_eq!(kept.losses, strict.losses);
        assert_eq!(kept.key_count, strict.key_count + strict.unproven_key_count);

        let mut found = all_pairs(kept.root.view());
        for pair in kept.lost_keys().filter_map(|key| found.remove(&key.unwrap()[..])) {
            assert!(self.written.contains(&(pair.key, pair.value)));
            let lease = kept.root.view().get(TreeId::Lease, &pair.lease.to_be_bytes()).unwrap();
            assert_eq!(lease.is_some(), pair.lease != 0);
        }
        assert!(found == all_pairs(strict.root.view()));
    }

    /// The keys that are unreadable in the damaged store, or named by an unapplied entry. None if that store does not
    /// open at its newest checkpoint.
    fn touched_keys(&self) -> Option<Vec<Bytes>> {
        let applied = *self.checkpoints.last().unwrap();
        let store = Store::open(options(&self.disk.fork()))
            .ok()
            .filter(|store| store.applied().0 == applied as u64)?;
        let unapplied: String =
            self.log[applied..].iter().map(|(data, _)| String::from_utf8_lossy(data)).collect();
        let is_touched = |key: &Bytes| {
            let read = store.view().keys(key_range(key, b""), 0).and_then(|mut keys| keys.next().transpose());
            let read = read.and_then(|meta| meta.map(|meta| store.view().kv(meta.modified)).transpose());
            read.is_err() || unapplied.contains(&*String::from_utf8_lossy(key))
        };
        Some(all_pairs(self.store.view()).into_keys().filter(is_touched).collect())
    }
}

#[test]
fn random_damage_gives_no_wrong_value_and_no_unreported_loss() {
    let range = std::env::var("SALVAGE_SEEDS").unwrap_or("0..30".into());
    let (first, end) = range.split_once("..").unwrap();
    let mut totals = BTreeMap::<&str, usize>::new();
    for seed in seeds(first.parse().unwrap()..end.parse().unwrap()) {
        println!("seed {seed}");
        let mut member = Member::new(seed);
        let [.., previous, newest] = member.checkpoints[..] else { unreachable!() };
        let log_start = member.rng.pick(&[0, previous / 2, previous, previous, newest]);
        member.write_log(log_start);

        let (runs, damages_log) = (member.rng.pick(&[1, 1, 4, 16]), seed % 10 == 9);
        if seed % 10 == 0 {
            member.drop_spares();
        }
        let touched = member.damage("db".as_ref(), runs, seed % 5 == 0);
        if damages_log {
            let segments = member.disk.list("wal".as_ref()).unwrap().into_iter();
            let last = segments.filter(|path| path.extension().is_some_and(|end| end == "wal")).max();
            member.damage(&last.unwrap(), runs, false);
        }

        let salvaged = member.salvage();
        let (missing, is_proven) = (member.check(&salvaged), salvaged.losses.unproven_after.is_none());
        assert!(is_proven || damages_log || touched.contains_key(&0) || touched.contains_key(&1));
        assert!(salvaged.is_complete() || damages_log || log_start > 0, "the log has everything");
        if salvaged.unproven_key_count > 0 {
            member.check_unproven(&salvaged);
        }
        let touched_keys = member.touched_keys().filter(|_| is_proven);
        assert!(
            touched_keys.as_ref().is_none_or(|all| missing.len() <= all.len()),
            "{missing:?} {:?}",
            salvaged.losses
        );
        for (name, count) in [
            ("complete", usize::from(salvaged.is_complete())),
            ("unproven", usize::from(!is_proven)),
            ("with lost ranges", usize::from(!salvaged.losses.ranges.is_empty())),
            ("compared with reads", usize::from(touched_keys.is_some())),
            (
                "readable keys lost",
                touched_keys.map_or(0, |all| missing.iter().filter(|key| !all.contains(key)).count()),
            ),
            ("keys saved", salvaged.key_count as usize),
            ("keys lost", missing.len()),
        ] {
            *totals.entry(name).or_default() += count;
        }
    }
    println!("{totals:?}");
}

/// Destroys the pages that `wanted` selects by their tree and level. The log has no applied entry.
fn without_pages(seed: u64, wanted: impl Fn(u8, u8) -> bool) -> (Member, Salvaged) {
    let member = Member::new(seed);
    member.write_log(*member.checkpoints.last().unwrap());
    let (file, mut header) = (member.disk.open("db".as_ref(), Open::Existing).unwrap(), [0; 19]);
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    for leaf in store_file::leaves(&bytes).into_iter().filter(|leaf| wanted(leaf.tree, 0)) {
        file.write_all_at(&vec![0xff; leaf.body.len()], leaf.body.start as u64).unwrap();
    }
    for page in 6..file.len().unwrap() / PAGE as u64 {
        file.read_exact_at(&mut header, page * PAGE as u64).unwrap();
        if header[..8] == page.to_le_bytes() && wanted(header[18], header[17]) {
            file.write_all_at(&[0xff; PAGE], page * PAGE as u64).unwrap();
        }
    }
    let salvaged = member.salvage();
    member.check(&salvaged);
    (member, salvaged)
}

#[test]
fn records_of_a_deleted_log_after_the_end_are_not_applied() {
    let [mut member, mut deleted] = [1, 1].map(Member::new);
    let applied = *member.checkpoints.last().unwrap();
    (0..50).for_each(|_| member.request());
    (0..100).for_each(|_| deleted.request());
    let [own, old] = [&member, &deleted].map(|member| {
        member.write_log(applied);
        member.disk.open("wal/0000000000000000-0000000000000000.wal".as_ref(), Open::Existing).unwrap()
    });

    // The exposed blocks begin in the middle of the deleted log.
    let mut bytes = vec![0; old.len().unwrap() as usize];
    old.read_exact_at(&mut bytes, 0).unwrap();
    own.write_all_at(&bytes[PAGE..], own.len().unwrap()).unwrap();

    let salvaged = member.salvage();
    assert!(all_pairs(salvaged.root.view()) == all_pairs(member.store.view()));
}

#[test]
fn a_later_block_among_the_applied_entries_costs_nothing() {
    let mut member = Member::new(1);
    (0..50).for_each(|_| member.request());
    member.write_log(member.checkpoints.last().unwrap() - 150);
    let log = member.disk.open("wal/0000000000000000-0000000000000000.wal".as_ref(), Open::Existing).unwrap();
    let mut block = [0; PAGE];
    log.read_exact_at(&mut block, 5 * PAGE as u64).unwrap();
    log.write_all_at(&block, 2 * PAGE as u64).unwrap();

    let salvaged = member.salvage();
    member.check(&salvaged);
    assert!(salvaged.is_complete() && !salvaged.log_damage.is_empty());
}

#[test]
fn the_log_replaces_a_lost_checkpoint_that_both_meta_pages_depend_on() {
    for seed in 0..6 {
        let mut member = Member::new(seed);
        member.lose_checkpoint_of(|member| (0..10).for_each(|_| member.request()));
        member.write_log(member.checkpoints[1]);
        assert_eq!(member.check(&member.salvage()).len(), 0, "seed {seed}");
    }
}

#[test]
fn intact_keys_can_be_kept_although_a_lost_revision_may_have_changed_any() {
    let leaves = std::cell::Cell::new(0u32);
    let (member, salvaged) = without_pages(1, |tree, level| match tree == TreeId::Key as u8 {
        true => level == 0 && leaves.replace(leaves.get() + 1).is_multiple_of(3),
        false => [TreeId::Index as u8, TreeId::IndexDelta as u8].contains(&tree),
    });
    assert!(salvaged.unproven_key_count > 0);
    member.check_unproven(&salvaged);
}

#[test]
fn compacted_keys_below_lost_roots_can_be_kept() {
    let mut member = Member::new(1);
    member.store.compact(member.store.view().revision()).unwrap();
    member.store.maintain(trilith_engine::Maintenance::Minimal).unwrap();
    member.lose_checkpoint_of(|member| (0..10).for_each(|_| member.request()));
    member.write_log(member.log.len());

    let salvaged = member.salvage();
    let missing = member.check(&salvaged).len() as u64;
    assert!(missing > 50 && salvaged.unproven_key_count + 10 >= missing, "{}", salvaged.unproven_key_count);
    member.check_unproven(&salvaged);
}

#[test]
fn a_lost_checkpoint_is_not_made_again_from_values_that_its_sums_cannot_tell_apart() {
    for (value, is_proven) in [(&b"heartbeat"[..], true), (b"123456789\x83\x92\x06\xe3", false)] {
        let put = |member: &mut Member| {
            let put = pb::PutRequest { key: "k".into(), value: value.into(), ..Default::default() };
            member.execute(&put);
            member.log.push((command::encode(1, Default::default(), &Command::Put(put)), Vec::new()));
        };
        let mut member = Member::new(1);
        put(&mut member);
        member.lose_checkpoint_of(put);
        member.write_log(member.checkpoints[1]);
        assert_eq!(member.check(&member.salvage()).is_empty(), is_proven);
    }
}

#[test]
fn branches_and_the_index_cost_nothing() {
    for seed in 0..3 {
        assert!(without_pages(seed, |_, level| level > 0).1.is_complete(), "seed {seed}");
        assert!(without_pages(seed, |tree, _| [1, 2, 12].contains(&tree)).1.is_complete(), "seed {seed}");
    }
}

#[test]
fn the_index_names_every_key_of_a_lost_history() {
    let (member, salvaged) = without_pages(1, |tree, _| tree == TreeId::Key as u8);
    assert!(salvaged.losses.ranges.is_empty() && salvaged.losses.key_count > 0);
    let found = all_pairs(salvaged.root.view());
    assert!(found.iter().all(|(key, pair)| member.checkpointed.get(key) != Some(pair)));
}

#[test]
fn a_lost_checkpoint_is_made_again_with_a_lease_that_it_has_revoked() {
    let mut member = member_with_unused_lease();
    member.lose_checkpoint_of(|member| {
        put_with_lease(member, "lock", LEASE);
        member.store.txn().delete_attached(LEASE).unwrap();
        member.store.remove(TreeId::Lease, &LEASE.to_be_bytes()).unwrap();
        append(member, Command::LeaseRevoke(pb::LeaseRevokeRequest { id: LEASE }));
    });
    member.write_log(member.checkpoints[1]);
    assert_eq!(member.check(&member.salvage()).len(), 0);
}

#[test]
fn a_lost_checkpoint_is_made_again_with_the_first_key_of_a_lost_lease() {
    let mut member = member_with_unused_lease();
    member.lose_checkpoint_of(|member| {
        put_with_lease(member, "lock", LEASE);
        grant(member, LEASE + 1);
    });
    member.write_log(member.checkpoints[1]);
    assert_eq!(member.check(&member.salvage()).len(), 0);
}

#[test]
fn a_lost_checkpoint_is_made_again_without_a_put_whose_lease_was_unknown() {
    let mut member = member_with_unused_lease();
    put_with_lease(&mut member, "first", LEASE);
    member.lose_checkpoint_of(|member| {
        let refused = pb::PutRequest { key: "late".into(), lease: LEASE + 9, ..Default::default() };
        append(member, Command::Put(refused));
        put_with_lease(member, "lock", LEASE);
        grant(member, LEASE + 1);
    });
    member.write_log(member.checkpoints[1]);
    assert_eq!(member.check(&member.salvage()).len(), 0);
}

const LEASE: i64 = 77;

fn member_with_unused_lease() -> Member {
    let mut member = Member::new(1);
    grant(&mut member, LEASE);
    put_with_lease(&mut member, "before", 0);
    member
}

fn append(member: &mut Member, command: Command) {
    member.log.push((command::encode(1, Default::default(), &command), Vec::new()));
}

fn grant(member: &mut Member, id: i64) {
    let lease = leasepb::Lease { id, ttl: 60, remaining_ttl: 0 }.encode_to_vec();
    member.store.insert(TreeId::Lease, &id.to_be_bytes(), &lease).unwrap();
    append(member, Command::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 60 }));
}

fn put_with_lease(member: &mut Member, key: &'static str, lease: i64) {
    let put = pb::PutRequest { key: key.into(), value: "value".into(), lease, ..Default::default() };
    member.execute(&put);
    append(member, Command::Put(put));
}
