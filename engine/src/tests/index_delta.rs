//! Light checkpoints: they leave the index in the file as it is, and write an index delta instead.

use trilith_disk::sim::SimDisk;
use trilith_testkit::Rng;

use super::durable::{begin_any, checkpoint};
use super::model::*;
use crate::checkpoint::index_delta::PendingDelta;
use crate::page::PAGE;
use crate::page::extent::Extent;
use crate::tree::search::Tree;
use crate::{Store, StoreError, TreeId};

/// Writes a checkpoint, which must be a light one. Returns the extents of the index delta.
pub(super) fn light_checkpoint(store: &mut Store) -> Vec<Extent> {
    may_be_light(store).expect("the index was left as it was")
}

fn may_be_light(store: &mut Store) -> Option<Vec<Extent>> {
    store.publish();
    let done = store.begin_light_checkpoint().unwrap().run().unwrap();
    let delta = done.durable.as_ref().unwrap().delta.as_ref();
    let extents = delta.map(|delta| delta.extents.clone()).unwrap_or_default();
    let light = done.light;
    store.finish_checkpoint(done).unwrap();
    store.check().unwrap();
    light.then_some(extents)
}

fn key(n: u64, revision: u64) -> Vec<u8> {
    [format!("key/{:06}", n * 7919 % 20_000).as_bytes(), &revision.to_be_bytes(), &[0; 4]].concat()
}

/// A store with an index of about 300 leaves, all on disk.
fn filled(disk: &SimDisk) -> (Store, Model) {
    let options = crate::Options { dirty_bytes_max: 64 << 20, compress: false, ..sim_options(disk) };
    let (mut store, mut model) = (Store::open(options).unwrap(), Model::new());
    (0..20_000).for_each(|n| put(&mut store, &mut model, &key(n, 1), b"1234"));
    checkpoint(&mut store);
    (store, model)
}

fn put(store: &mut Store, model: &mut Model, key: &[u8], value: &[u8]) {
    store.insert(TreeId::Index, key, value).unwrap();
    model.insert(model_key(TreeId::Index, key), value.to_vec());
}

fn remove(store: &mut Store, model: &mut Model, key: &[u8]) {
    assert!(store.remove(TreeId::Index, key).unwrap());
    model.remove(&model_key(TreeId::Index, key));
}

/// Opens the store again, and compares it with the model.
fn reopened(disk: &SimDisk, model: &Model) -> Store {
    let options = crate::Options { dirty_bytes_max: 64 << 20, ..sim_options(disk) };
    let store = Store::open(options).unwrap();
    store.check().unwrap();
    assert_equal(store.view(), model);
    store
}

#[test]
fn puts_all_over_the_index_take_few_pages() {
    let disk = SimDisk::new();
    let (mut store, mut model) = filled(&disk);
    let (mut pages, mut before) = (Vec::new(), Vec::new());
    for round in 2..8 {
        (0..500).for_each(|n| put(&mut store, &mut model, &key(n * 37 + round, round), b"1234"));
        let extents = light_checkpoint(&mut store);
        let new = extents.iter().filter(|extent| !before.contains(*extent)).count();
        pages.push((extents.len(), new));
        before = extents;
        reopened(&disk.fork(), &model);
    }
    // A run takes about two pages. New are also a branch, and the last leaf of the previous delta, which is written
    // again.
    let (all, new) = *pages.last().unwrap();
    assert!(matches!(all, 9..=13) && matches!(new, 2..=4), "{pages:?}");
    checkpoint(&mut store);
    assert_eq!(store.dirty_bytes(), 0, "the index was written");
    store.set_applied(store.applied().0 + 1, 1);
    assert_eq!(light_checkpoint(&mut store), [], "nothing is new");
    reopened(&disk.fork(), &model);
}

#[test]
fn verify_checks_the_delta() {
    let disk = SimDisk::new();
    let (mut store, mut model) = filled(&disk);
    (0..500).for_each(|n| put(&mut store, &mut model, &key(n * 37, 2), b"1234"));
    let page = light_checkpoint(&mut store)[0].page;
    let options = sim_options(&disk);
    let faults = || {
        let faults = crate::verify(&options, &mut |_| {}).unwrap().faults;
        faults.into_iter().map(|fault| (fault.part, fault.page)).collect::<Vec<_>>()
    };
    assert_eq!(faults(), []);
    let file = options.disk.open(&options.path, trilith_disk::Open::Existing).unwrap();
    file.write_all_at(b"damage", page * PAGE as u64).unwrap();
    assert_eq!(faults(), [(crate::FilePart::Checkpoint(store.checkpoint_number()), Some(page))]);
}

#[test]
fn the_limits_of_a_delta_grow_with_the_index() {
    let pays_off = |pages: usize, entries| PendingDelta::default().pays_off(None, pages * PAGE, entries);
    assert!(pays_off(30_000, 0) && !pays_off(40_000, 1_000_000));
    assert!(pays_off(250_000, 10_000_000) && !pays_off(300_000, u64::MAX));
}

#[test]
fn a_dirty_index_may_use_memory_of_the_cache() {
    let disk = SimDisk::new();
    let (_store, mut model) = filled(&disk);
    let options =
        crate::Options { dirty_bytes_max: 256 << 10, cache_bytes: 16 << 20, ..sim_options(&disk.fork()) };
    let mut store = Store::open(options).unwrap();
    (0..500).for_each(|n| put(&mut store, &mut model, &key(n * 37, 2), b"1234"));
    assert!(store.dirty_bytes() > 512 << 10 && !store.checkpoint_due());
    light_checkpoint(&mut store);
    store.insert(TreeId::Key, b"history", &vec![1; 256 << 10]).unwrap();
    assert!(store.checkpoint_due(), "the other trees keep their limit");
}

#[test]
fn a_light_checkpoint_is_due_when_it_frees_4_mib() {
    let (mut store, _) = filled(&SimDisk::new());
    for n in 1..=4 {
        store.insert(TreeId::Key, &[n], &vec![n; 1 << 20]).unwrap();
        assert_eq!((store.light_checkpoint_due(), store.checkpoint_due()), (n == 4, false));
    }
    light_checkpoint(&mut store);
    assert!(!store.light_checkpoint_due());
}

#[test]
fn a_larger_store_waits_until_a_light_checkpoint_frees_half_its_size() {
    let options = crate::Options { compress: false, ..sim_options(&SimDisk::new()) };
    let mut store = Store::open(options).unwrap();
    store.insert(TreeId::Key, &[0], &vec![0; 13 << 20]).unwrap();
    checkpoint(&mut store);
    for n in 1..=7 {
        store.insert(TreeId::Key, &[n], &vec![n; 1 << 20]).unwrap();
        assert_eq!(store.light_checkpoint_due(), n == 7);
    }
}

#[test]
fn the_last_value_of_an_entry_wins() {
    let disk = SimDisk::new();
    let (mut store, mut model) = filled(&disk);
    for value in [&b"a"[..], b"bb", b"ccc"] {
        put(&mut store, &mut model, &key(5, 1), value);
        put(&mut store, &mut model, &key(5, 2), &value[1..]);
        put(&mut store, &mut model, &key(5, 2), value);
        light_checkpoint(&mut store);
        reopened(&disk.fork(), &model);
    }
}

#[test]
fn after_a_removal_the_index_is_written() {
    let disk = SimDisk::new();
    let (mut store, mut model) = filled(&disk);
    put(&mut store, &mut model, &key(5, 2), b"");
    remove(&mut store, &mut model, &key(6, 1));
    assert_eq!(may_be_light(&mut store), None);
    put(&mut store, &mut model, &key(5, 3), b"");
    light_checkpoint(&mut store);
    // The frozen root includes the removal, even though another batch follows.
    remove(&mut store, &mut model, &key(7, 1));
    store.publish();
    put(&mut store, &mut model, &key(7, 1), b"");
    assert_eq!(may_be_light(&mut store), None);
    reopened(&disk.fork(), &model);
}

#[test]
fn an_index_that_changes_as_a_whole_is_written() {
    let disk = SimDisk::new();
    let (mut store, mut model) = filled(&disk);
    // New keys fill whole leaves, so a delta would save nothing.
    for n in 0..3000u64 {
        put(&mut store, &mut model, &[format!("new/{n:06}").as_bytes(), &[0; 12]].concat(), b"1234");
    }
    assert_eq!(may_be_light(&mut store), None);
    assert_eq!(store.dirty_bytes(), 0);
    // The index may keep only a part of the memory for dirty nodes.
    let mut store = Store::open(sim_options(&disk.fork())).unwrap();
    (0..500).for_each(|n| put(&mut store, &mut model, &key(n * 37, 2), b"1234"));
    assert!(store.dirty_bytes() > 512 << 10);
    assert_eq!(may_be_light(&mut store), None);
}

#[test]
fn the_next_checkpoint_writes_an_abandoned_delta() {
    let disk = SimDisk::new();
    let (mut store, mut model) = filled(&disk);
    (0..500).for_each(|n| put(&mut store, &mut model, &key(n * 37, 2), b"1234"));
    light_checkpoint(&mut store);
    (0..500).for_each(|n| put(&mut store, &mut model, &key(n * 31, 3), b"1234"));
    store.insert(TreeId::Meta, b"large", &vec![1; 8 << 20]).unwrap();
    store.publish();
    disk.set_limit(Some(0));
    let job = store.begin_light_checkpoint().unwrap();
    (0..500).for_each(|n| put(&mut store, &mut model, &key(n * 29, 4), b"1234"));
    assert!(store.finish_checkpoint(job.run().unwrap()).unwrap_err().is_no_space());
    store.check().unwrap();
    disk.set_limit(None);
    light_checkpoint(&mut store);
    store.remove(TreeId::Meta, b"large").unwrap();
    light_checkpoint(&mut store);
    reopened(&disk.fork(), &model);
}

/// Mixes both kinds of checkpoints, removals, large keys, and restarts.
#[test]
fn delta_runs_equal_the_model() {
    let seed = seed(31);
    let mut rng = Rng::new(seed);
    let mut disk = SimDisk::new();
    let (mut store, mut model) = filled(&disk);
    let mut light = 0;
    for round in 2..80 {
        for _ in 0..rng.below(400) {
            let mut key = key(rng.next() % 30_000, round);
            if rng.one_in(50) {
                key.splice(3..3, vec![b'x'; rng.below(3000)]);
            }
            put(&mut store, &mut model, &key, &vec![7; rng.below(9)]);
        }
        if rng.one_in(8) {
            let (key, revision) = &model.keys().nth(rng.below(model.len())).unwrap().1;
            let any = [&key[..], revision].concat();
            remove(&mut store, &mut model, &any);
        }
        store.publish();
        let frozen = model.clone();
        let job = begin_any(&mut rng, &mut store).unwrap();
        put(&mut store, &mut model, &key(round, round), b"");
        let done = job.run().unwrap();
        light += usize::from(done.light);
        store.finish_checkpoint(done).unwrap();
        store.check().unwrap();
        if rng.one_in(3) {
            disk = disk.fork();
            (store, model) = (reopened(&disk, &frozen), frozen);
        }
    }
    assert!(light > 20, "{light} were light");
}

/// If pages are damaged that only the newest checkpoint has, the previous one is opened, with its delta. Pages that
/// both checkpoints use are lost to both.
#[test]
fn a_damaged_delta_falls_back_to_the_previous_checkpoint() {
    let disk = SimDisk::new();
    let (mut store, mut model) = filled(&disk);
    let mut rng = Rng::new(7);
    let mut links = Vec::new();
    let mut counts = Vec::new();
    for applied in 1..=2 {
        (0..400).for_each(|n| put(&mut store, &mut model, &key(n * 47 + applied, applied + 1), b"1234"));
        store.set_applied(applied, 1);
        light_checkpoint(&mut store);
        let root = store.checkpoints.durable.delta.as_ref().unwrap().root;
        let top = Tree::new(&store.state.source, TreeId::IndexDelta).root_page(&root).unwrap();
        links.push(Vec::from_iter(top.page().links().map(|(_, link)| link).chain([root])));
        counts.push(model.len());
    }
    assert_eq!(reopened(&disk.fork(), &model).applied().0, 2);
    let mut shared = 0;
    for link in &links[1] {
        let cut = disk.fork();
        let at = link.offset() + rng.below(link.bytes().len()) as u64;
        cut.corrupt(std::path::Path::new("d/db"), at, 1 << rng.below(8)).unwrap();
        if links[0].contains(link) {
            shared += 1;
            assert!(matches!(Store::open(sim_options(&cut)), Err(StoreError::Corrupt { .. })));
            continue;
        }
        let store = Store::open(sim_options(&cut)).unwrap();
        store.check().unwrap();
        assert_eq!(store.applied().0, 1);
        let sums = store.view().sums(TreeId::Index, None, None).unwrap();
        assert_eq!(sums.count as usize, counts[0]);
    }
    assert!(shared > 0 && shared < links[1].len());
}
