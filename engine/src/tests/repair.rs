//! Repair of each kind of damage, from a second store.

use std::path::Path;

use trilith_disk::sim::{SimDisk, Survivors};
use trilith_testkit::{Rng, mutate};

use super::durable::checkpoint;
use super::model::sim_options;
use super::usage::{ALL, assert_usage};
use crate::page::{Link, PAGE};
use crate::tree::node::NodeRef;
use crate::tree::search::TreeRoot;
use crate::{
    Damage, KeyRange, Options, Repair, Root, Scrub, Store, StoreError, TreeId, Unresolved, answer_repair,
    verify,
};

const BYTES_MAX: usize = 64 << 20;

pub(super) fn open_uncached(disk: &SimDisk) -> Store {
    Store::open(Options { cache_bytes: 0, ..sim_options(disk) }).unwrap()
}

pub(super) fn flip(disk: &SimDisk, offset: u64) {
    disk.corrupt(Path::new("d/db"), offset, 4).unwrap();
}

pub(super) fn scrub(store: &Store) -> Vec<Damage> {
    assert!(Scrub::default().run(&store.reader().root(), u64::MAX).ended_pass);
    store.take_damage()
}

fn ask(repair: &mut Repair, root: &Root, peer: &Store) {
    while let Some(request) = repair.request() {
        repair.accept(root, &answer_repair(&peer.reader().root(), &request).unwrap()).unwrap();
    }
    repair.next_peer();
}

pub(super) fn fetch(store: &Store, damage: Vec<Damage>, peer: &Store) -> Repair {
    let mut repair = Repair::locate(&store.reader().root(), damage, BYTES_MAX);
    ask(&mut repair, &store.reader().root(), peer);
    repair
}

pub(super) fn install(store: &mut Store, repair: &mut Repair) {
    let patches = repair.take_patches();
    assert!(!patches.is_empty(), "{:?}", repair.unresolved());
    patches.into_iter().for_each(|patch| assert!(store.install_patch(patch).unwrap()));
}

fn reasons(repair: &Repair) -> Vec<Unresolved> {
    repair.unresolved().into_iter().map(|(_, reason)| reason).collect()
}

/// Finishes checkpoints and sweeps, and asserts that the file is sound and leaks no page.
pub(super) fn settle(store: &mut Store, disk: &SimDisk) {
    while !store.repair_is_settled() {
        if store.repair_wants_checkpoint() {
            checkpoint(store);
            continue;
        }
        let mut sweep = store.begin_sweep().unwrap();
        while !sweep.run(20_000) {}
        store.finish_sweep(sweep);
    }
    store.check().unwrap();
    assert_verifies(disk);
}

fn assert_verifies(disk: &SimDisk) {
    let result = verify(&sim_options(disk), &mut |_| {}).unwrap();
    assert!(result.opens && result.faults.is_empty(), "{result:?}");
}

pub(super) fn assert_same(store: &Store, peer: &Store) {
    for tree in TreeId::ALL {
        let [mut own, mut other] = [store, peer].map(|store| store.view().seek(tree, b"").unwrap());
        while own.key().or(other.key()).is_some() {
            assert_eq!(own.key(), other.key(), "{tree:?}");
            let values = [&own, &other].map(|cursor| cursor.value().unwrap().unwrap().to_vec());
            assert_eq!(values[0], values[1]);
            own.next().unwrap();
            other.next().unwrap();
        }
    }
}

fn key(n: usize) -> Vec<u8> {
    format!("key/{:04}", n % 400).into_bytes()
}

/// Writes three versions of 400 keys. The first key is deleted instead of its second version.
fn filled(disk: &SimDisk, seed: u64) -> Store {
    let mut rng = Rng::new(seed);
    let mut store = open_uncached(disk);
    for n in 0..1200 {
        match n {
            400 => _ = store.txn().delete_range(KeyRange { start: &key(0), end: None }).unwrap(),
            _ => store.txn().put(&key(n), &rng.bytes(if n % 4 == 1 { 700 } else { 400 }), 7).unwrap(),
        }
    }
    checkpoint(&mut store);
    store
}

/// The node of a level on the path to a key, which must be in the file.
pub(super) fn node_at<'s>(store: &'s Store, id: TreeId, level: u8, key: &[u8]) -> (Link, NodeRef<'s>) {
    let (tree, &TreeRoot::Disk(mut link)) = store.state.tree(id) else { panic!("the root is in the file") };
    let mut node = tree.root_page(&link).unwrap();
    while node.page().level() > level {
        let i = tree.covering(&node, key).unwrap();
        link = node.page().links().nth(i).unwrap().1;
        node = tree.child(&node, i).unwrap();
    }
    (link, node)
}

struct Pair {
    disk: SimDisk,
    store: Store,
    peer: Store,
}

impl Pair {
    fn new() -> Pair {
        let disk = SimDisk::new();
        Pair { store: filled(&disk, 1), peer: open_uncached(&disk.fork()), disk }
    }

    fn damage(&self, tree: TreeId, level: u8, key: &[u8]) -> u64 {
        // The peer has the same pages, and reading them there leaves no copy here.
        let (link, _) = node_at(&self.peer, tree, level, key);
        flip(&self.disk, link.offset() + 20);
        link.page
    }

    fn damage_extent(&self, revision: u64) {
        let extent = node_at(&self.peer, TreeId::Key, 0, &revision.to_be_bytes()).1.page().usages()[0].extent;
        flip(&self.disk, extent.page * PAGE as u64);
    }

    fn repair(&mut self, damage: Vec<Damage>) {
        let mut repair = fetch(&self.store, damage, &self.peer);
        assert_eq!(repair.unresolved(), []);
        install(&mut self.store, &mut repair);
    }

    fn compact_peer(&mut self, revision: i64) {
        self.peer.compact(revision).unwrap();
        while !self.peer.compact_step(1000).unwrap() {}
        self.peer.publish();
    }

    fn assert_healed(&mut self) {
        settle(&mut self.store, &self.disk);
        assert_same(&self.store, &self.peer);
        assert_usage(self.store.view(), ALL);
    }
}

#[test]
fn leaves_branches_and_roots_are_repaired_and_old_findings_are_stale() {
    for (tree, level) in [(TreeId::Key, 0), (TreeId::Key, 1), (TreeId::Key, 2), (TreeId::Index, 1)] {
        let mut pair = Pair::new();
        pair.damage(tree, level, b"");
        assert!(pair.store.view().seek(tree, b"").is_err());
        let damage = pair.store.take_damage();
        let mut twice = fetch(&pair.store, damage.clone(), &pair.peer);
        pair.repair(damage.clone());
        assert!(!pair.store.install_patch(twice.take_patches().remove(0)).unwrap());
        pair.assert_healed();
        let mut stale = Repair::locate(&pair.store.reader().root(), damage, BYTES_MAX);
        assert!(stale.is_complete() && stale.take_patches().is_empty() && stale.unresolved().is_empty());
    }
}

#[test]
fn locating_reads_one_path() {
    let pair = Pair::new();
    pair.damage_extent(900);
    let damage = scrub(&pair.store);
    let reads = || pair.store.state.source.pages_read.load(std::sync::atomic::Ordering::Relaxed);
    let before = reads();
    assert!(!Repair::locate(&pair.store.reader().root(), damage, BYTES_MAX).is_complete());
    assert_eq!(reads() - before, 3);
}

#[test]
fn the_scrub_reports_a_page_that_a_reader_has_found_first() {
    let pair = Pair::new();
    let page = pair.damage(TreeId::Index, 0, b"");
    let (root, mut scrub) = (pair.store.reader().root(), Scrub::default());
    scrub.run(&root, 1);
    assert!(root.view().seek(TreeId::Index, b"").is_err());
    assert_eq!(pair.store.take_damage()[0].page, page);
    scrub.run(&root, u64::MAX);
    assert_eq!(pair.store.take_damage()[0].page, page);
}

#[test]
fn cached_copies_need_no_peer() {
    let mut pair = Pair::new();
    pair.disk = pair.disk.fork();
    pair.store = Store::open(sim_options(&pair.disk)).unwrap();
    assert_same(&pair.store, &pair.peer);
    pair.damage(TreeId::Index, 1, b"");
    pair.damage_extent(900);
    let mut repair = Repair::locate(&pair.store.reader().root(), scrub(&pair.store), BYTES_MAX);
    assert_eq!(repair.request(), None);
    install(&mut pair.store, &mut repair);
    pair.assert_healed();
}

#[test]
fn a_put_that_meets_damage_is_rolled_back_and_repeated() {
    for (tree, at) in [(TreeId::Key, &[0xff][..]), (TreeId::Index, b""), (TreeId::LeaseKey, b"")] {
        let mut pair = Pair::new();
        let page = pair.damage(tree, 0, at);
        let apply = |store: &mut Store| {
            store.set_applied(9, 1);
            let mut txn = store.txn();
            txn.put(&key(399), b"new", 7)?;
            txn.put(&key(1), b"new", 0).inspect(|()| store.publish())
        };
        apply(&mut pair.peer).unwrap();
        assert_eq!(apply(&mut pair.store).unwrap_err().damaged_page(), Some(page));
        pair.store.rollback().unwrap();
        assert_eq!(
            (pair.store.view().revision(), pair.store.applied(), pair.store.dirty_bytes()),
            (1201, (0, 0), 0)
        );
        pair.repair(pair.store.take_damage());
        apply(&mut pair.store).unwrap();
        pair.assert_healed();
    }
}

#[test]
fn the_end_of_a_checkpoint_cannot_be_rolled_back() {
    let mut store = open_uncached(&SimDisk::new());
    let done = store.begin_checkpoint().unwrap().run().unwrap();
    store.set_applied(1, 1);
    store.finish_checkpoint(done).unwrap();
    assert!(matches!(store.rollback(), Err(StoreError::Stopped { .. })));
}

#[test]
fn a_compaction_that_the_peer_has_finished_continues() {
    // Each damage, and whether the compaction reads it. It scans the index, and so needs no values.
    let cases: [(fn(&Pair), _); 6] = [
        (|pair| _ = pair.damage(TreeId::Key, 0, b""), true),
        (|pair| _ = pair.damage(TreeId::Key, 0, &402u64.to_be_bytes()), true),
        (|pair| _ = pair.damage(TreeId::Key, 1, b""), true),
        (|pair| _ = pair.damage(TreeId::Index, 0, b"\x01key/0200____________"), true),
        (|pair| _ = pair.damage(TreeId::Index, 1, b""), true),
        (|pair| pair.damage_extent(100), false),
    ];
    for (n, (damage, is_read)) in cases.into_iter().enumerate() {
        let mut pair = Pair::new();
        damage(&pair);
        pair.compact_peer(700);
        pair.store.compact(700).unwrap();
        pair.store.publish();
        assert_eq!(pair.store.begin_compaction().unwrap().unwrap().run().is_err(), is_read, "case {n}");
        pair.repair(if is_read { pair.store.take_damage() } else { scrub(&pair.store) });
        assert_eq!(pair.store.view().hash_kv(0).unwrap(), pair.peer.view().hash_kv(0).unwrap());
        let tombstone = pair.store.view().seek(TreeId::Key, &402u64.to_be_bytes()).unwrap();
        assert!(tombstone.key().unwrap().ends_with(b"t"), "it must outlast the put before it");
        while !pair.store.compact_step(1000).unwrap() {}
        pair.assert_healed();
    }
}

#[test]
fn revisions_that_reads_can_still_ask_for_are_never_dropped() {
    let mut pair = Pair::new();
    pair.damage(TreeId::Key, 1, b"");
    pair.compact_peer(701);
    pair.store.compact(700).unwrap();
    pair.store.publish();
    assert_eq!(reasons(&fetch(&pair.store, scrub(&pair.store), &pair.peer)), [Unresolved::Mismatch]);
}

#[test]
fn a_removal_that_was_rolled_back_starts_again() {
    let mut pair = Pair::new();
    pair.compact_peer(700);
    pair.store.compact(700).unwrap();
    pair.store.publish();
    let mut piece = pair.store.begin_compaction().unwrap().unwrap().run().unwrap();
    pair.store.remove_obsolete(&mut piece, 100).unwrap();
    pair.store.rollback().unwrap();
    assert_eq!(pair.store.remove_obsolete(&mut piece, 100_000).unwrap(), 0);
    while !pair.store.compact_step(1000).unwrap() {}
    pair.assert_healed();
}

#[test]
fn a_removal_that_was_rolled_back_makes_no_patch_stale() {
    let mut pair = Pair::new();
    pair.store.compact(700).unwrap();
    pair.store.publish();
    let mut piece = pair.store.begin_compaction().unwrap().unwrap().run().unwrap();
    pair.damage(TreeId::Key, 0, b"");
    pair.compact_peer(700);
    assert!(pair.store.remove_obsolete(&mut piece, 100).is_err());
    pair.store.rollback().unwrap();
    pair.repair(pair.store.take_damage());
    while !pair.store.compact_step(1000).unwrap() {}
    pair.assert_healed();
}

#[test]
fn a_peer_that_compacts_later_brings_back_no_put_of_a_deleted_key() {
    let mut pair = Pair::new();
    let entry = |store: &Store, main: u64| {
        store.view().seek(TreeId::Key, &main.to_be_bytes()).unwrap().key().unwrap().to_vec()
    };
    // The first piece has removed a put and its tombstone from the history, but not yet from the index.
    pair.store.compact(700).unwrap();
    let (put, tombstone) = (entry(&pair.store, 2), entry(&pair.store, 402));
    for removed in [&put, &tombstone] {
        assert!(pair.store.remove(TreeId::Key, removed).unwrap());
    }
    checkpoint(&mut pair.store);
    let slow_peer = std::mem::replace(&mut pair.peer, open_uncached(&pair.disk.fork()));
    pair.damage(TreeId::Key, 0, b"");
    pair.peer = slow_peer;
    pair.repair(scrub(&pair.store));
    assert_ne!(entry(&pair.store, 2), put);
    pair.compact_peer(700);
    while !pair.store.compact_step(1000).unwrap() {}
    pair.assert_healed();
}

#[test]
fn an_idle_store_repeats_a_sweep_that_failed() {
    let mut pair = Pair::new();
    pair.damage(TreeId::Key, 1, b"");
    pair.repair(scrub(&pair.store));
    (0..2).for_each(|_| _ = checkpoint(&mut pair.store));
    let mut sweep = pair.store.begin_sweep().unwrap();
    pair.damage(TreeId::Index, 0, b"");
    assert!(sweep.run(u64::MAX));
    pair.store.finish_sweep(sweep);
    assert!(!pair.store.repair_is_settled());
    // Flips the bit back: the fault was transient.
    pair.damage(TreeId::Index, 0, b"");
    pair.assert_healed();
}

#[test]
fn peers_with_damage_or_other_content_are_passed_over_and_the_loss_is_named() {
    let mut pair = Pair::new();
    pair.damage_extent(900);
    let (root, damage) = (pair.store.reader().root(), scrub(&pair.store));
    let mut repair = fetch(&pair.store, damage.clone(), &open_uncached(&pair.disk.fork()));
    assert_eq!(reasons(&repair), [Unresolved::Unavailable]);
    ask(&mut repair, &root, &filled(&SimDisk::new(), 2));
    assert_eq!(reasons(&repair), [Unresolved::Mismatch]);
    let lost = "1 entry in revisions 903 to 903; keys that lose their current value: 1 (\"key/0101\")";
    assert_eq!(repair.losses(&root)[0].to_string(), format!("page {} of tree key: {lost}", damage[0].page));
    ask(&mut repair, &root, &pair.peer);
    install(&mut pair.store, &mut repair);
    pair.assert_healed();
}

#[test]
fn memory_is_bounded() {
    let pair = Pair::new();
    pair.damage(TreeId::Key, 1, b"");
    pair.damage(TreeId::Key, 0, &1100u64.to_be_bytes());
    pair.damage(TreeId::Key, 0, &1150u64.to_be_bytes());
    let repair = Repair::locate(&pair.store.reader().root(), scrub(&pair.store), 10_000);
    assert_eq!(
        reasons(&repair),
        [Unresolved::NeedsWholeStore, Unresolved::Unavailable, Unresolved::Deferred]
    );
}

#[test]
fn a_power_cut_at_any_point_leaks_no_page() {
    let mut pair = Pair::new();
    pair.damage(TreeId::Key, 1, &[0xff]);
    pair.disk = pair.disk.fork();
    pair.store = open_uncached(&pair.disk);
    let (disk, first) = (pair.disk.clone(), pair.disk.op_count());
    pair.repair(scrub(&pair.store));
    pair.assert_healed();
    for op in first..=disk.op_count() {
        pair.disk = disk.crash(op, Survivors::Random(op as u64));
        pair.store = open_uncached(&pair.disk);
        let damage = scrub(&pair.store);
        if !damage.is_empty() {
            pair.repair(damage);
        }
        // Also replaces a torn meta page.
        checkpoint(&mut pair.store);
        assert_verifies(&pair.disk);
        pair.assert_healed();
    }
}

/// Mutated messages get a valid checksum again, so that they reach the parser.
#[test]
fn fuzz_messages() {
    let pair = Pair::new();
    pair.damage(TreeId::Key, 0, b"");
    pair.damage(TreeId::LeaseKey, 0, b"");
    let (root, peer, damage) = (pair.store.reader().root(), pair.peer.reader().root(), scrub(&pair.store));
    trilith_testkit::fuzz("repair messages", 1500, u64::MAX, |rng| {
        let mut mutated = |message: &[u8], start: u32| {
            let mut body = message[..message.len() - 4].to_vec();
            mutate(&mut body, 16, rng);
            [&body[..], &crc32c::crc32c_append(start, &body).to_le_bytes()].concat()
        };
        let mut repair = Repair::locate(&root, damage.clone(), BYTES_MAX);
        let request = repair.request().unwrap();
        let other = mutated(&request, 0);
        if let Ok(response) = answer_repair(&peer, &other) {
            assert!(response.len() < 34 << 10);
            assert!(other == request || repair.accept(&root, &response).is_err());
        }
        let start = u32::from_le_bytes(*request.last_chunk().unwrap());
        let _ = repair.accept(&root, &mutated(&answer_repair(&peer, &request).unwrap(), start));
        repair.next_peer();
        ask(&mut repair, &root, &pair.peer);
        assert_eq!((repair.take_patches().len(), reasons(&repair)), (2, vec![]));
    });
}
