//! Dictionaries: when they are trained and freed, and how they survive damage, crashes and transfers.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use trilith_disk::sim::{SimDisk, Survivors};
use trilith_disk::{Disk, Open};
use trilith_testkit::Rng;

use super::crash::{Point, verify as verify_cut};
use super::durable::{checkpoint, shrink_a_little};
use super::image::{chunks, install};
use super::model::{Model, change, model_key, seed, sim_options};
use super::repair::{assert_same, fetch, flip, open_uncached, scrub, settle};
use super::shrink::shrink_fully;
use crate::bolt::{BoltFile, Export, Import, import};
use crate::checkpoint::open::read_meta;
use crate::file::dictionaries::{DictionaryChange, StoredDictionary};
use crate::file::meta::DictionaryRef;
use crate::file::spare_meta;
use crate::page::dictionary::Dictionary;
use crate::page::{Location, PAGE};
use crate::shrink::job::Task;
use crate::{DefragmentProgress, FilePart, KeyRange, Options, Store, StoreError, TreeId, View, verify};

const OBJECT_BYTES: usize = 6000;

/// Text that compresses to about half by itself.
fn template(kind: u64) -> Vec<u8> {
    Rng::new(kind).bytes(OBJECT_BYTES).iter().map(|byte| b'a' + byte % 16).collect()
}

/// Objects of one kind differ in a few fields.
fn object(template: &[u8], n: u64) -> Vec<u8> {
    let (mut object, mut rng) = (template.to_vec(), Rng::new(n));
    object.chunks_mut(1000).for_each(|part| part[..20].copy_from_slice(&rng.bytes(20)));
    object
}

pub(super) fn put_objects(store: &mut Store, kind: u64, numbers: Range<u64>) {
    let template = template(kind);
    for n in numbers {
        store.txn().put(format!("{kind}/{n:05}").as_bytes(), &object(&template, n), 0).unwrap();
        if store.checkpoint_due() {
            checkpoint(store);
        }
    }
    checkpoint(store);
}

fn assert_objects(view: View<'_>, kind: u64, numbers: Range<u64>) {
    let (template, start, end) = (template(kind), format!("{kind}/"), format!("{kind}0"));
    let range = KeyRange { start: start.as_bytes(), end: Some(end.as_bytes()) };
    let pairs: Vec<_> =
        view.keys(range, 0).unwrap().map(|key| view.kv(key.unwrap().modified).unwrap()).collect();
    assert_eq!(pairs.len(), numbers.clone().count());
    assert!(pairs.iter().zip(numbers).all(|(pair, n)| pair.ends_with(&object(&template, n))));
}

fn delete_objects(store: &mut Store, kind: u64) {
    let (start, end) = (format!("{kind}/"), format!("{kind}0"));
    store.txn().delete_range(KeyRange { start: start.as_bytes(), end: Some(end.as_bytes()) }).unwrap();
    store.compact(store.view().revision()).unwrap();
    while !store.compact_step(1000).unwrap() {}
    checkpoint(store);
}

fn stored(store: &Store) -> Vec<DictionaryRef> {
    store.state.dictionaries.references()
}

fn numbers(store: &Store) -> Vec<u8> {
    stored(store).iter().map(|dictionary| dictionary.number).collect()
}

/// Makes the next checkpoint store these bytes as a dictionary, if it can take one. That saves a training.
fn add_content(store: &mut Store, content: Vec<u8>) {
    let source = &store.state.source;
    if let Some(number) = source.unused_dictionary_number().filter(|_| !store.shrinker.dictionaries.is_busy())
    {
        let dictionary = Arc::new(Dictionary::new(number, content, 1000).unwrap());
        source.register_dictionary(&dictionary);
        store.shrinker.dictionaries.add(DictionaryChange::Add(dictionary));
    }
}

/// Adds a dictionary that matches the compressible values of the model. Each `variant` has it at other offsets.
pub(super) fn add_dictionary(store: &mut Store, variant: usize) {
    add_content(store, (0..5000).map(|i| (i + variant) as u8).collect());
}

/// A store with 100 objects of kind 1 and their dictionary.
fn small_store(disk: &SimDisk) -> Store {
    let mut store = open_uncached(disk);
    add_content(&mut store, template(1));
    put_objects(&mut store, 1, 0..100);
    store
}

#[test]
fn a_store_trains_by_itself_and_again_when_the_data_changes() {
    let disk = SimDisk::new();
    let mut store = Store::open(sim_options(&disk)).unwrap();
    put_objects(&mut store, 1, 0..900);
    let (before, hash) = (store.size_in_use_bytes(), store.view().hash_kv(0).unwrap());
    shrink_fully(&mut store);
    assert_eq!(numbers(&store), [1]);
    assert!(store.file_bytes() < before / 3, "{} of {before} bytes", store.file_bytes());
    assert_eq!(store.view().hash_kv(0).unwrap(), hash);

    // More of the same data causes no work.
    put_objects(&mut store, 1, 900..3900);
    assert!(store.begin_shrink_scan().is_none());

    drop(store);
    let mut store = Store::open(sim_options(&disk)).unwrap();
    assert!(store.begin_shrink_scan().is_none(), "a restart is no reason to train");
    put_objects(&mut store, 2, 0..3000);
    let before = store.size_in_use_bytes();
    shrink_fully(&mut store);
    assert_eq!(numbers(&store), [2], "all values have moved to the new dictionary");
    assert!(store.file_bytes() < before / 3, "{} of {before} bytes", store.file_bytes());
    assert_objects(store.view(), 1, 0..3900);
    assert_objects(store.view(), 2, 0..3000);
    settle(&mut store, &disk);
}

#[test]
fn a_defragmentation_trains_only_once_and_changed_data_gets_its_dictionary_later() {
    let mut store = Store::open(sim_options(&SimDisk::new())).unwrap();
    put_objects(&mut store, 1, 0..900);
    shrink_fully(&mut store);
    store.compact(store.view().revision()).unwrap();
    while !store.compact_step(1000).unwrap() {}

    assert!(store.begin_defragment());
    let mut has_other_objects = false;
    while !matches!(store.poll_defragment().unwrap(), DefragmentProgress::Done(Ok(()))) {
        // Without other data, it would take a GiB of rewritten values to make a training due.
        if numbers(&store) == [1, 2] && !std::mem::replace(&mut has_other_objects, true) {
            put_objects(&mut store, 2, 0..3000);
        }
        store.publish();
        if let Some(scan) = store.begin_shrink_scan() {
            assert!(!matches!(scan.0, Task::Training(_)));
            store.finish_shrink_scan(scan.run());
        }
        store.shrink_step(10_000).unwrap();
        checkpoint(&mut store);
    }
    assert!(has_other_objects && numbers(&store) == [2]);

    put_objects(&mut store, 2, 3000..6000);
    assert!(matches!(store.begin_shrink_scan().unwrap().0, Task::Training(_)));
}

#[test]
fn a_recompression_resumes_after_a_restart() {
    let disk = SimDisk::new();
    let mut store = Store::open(sim_options(&disk)).unwrap();
    add_content(&mut store, template(1));
    put_objects(&mut store, 1, 0..1);
    put_objects(&mut store, 2, 0..900);
    add_content(&mut store, template(2));
    checkpoint(&mut store);
    drop(store);

    let mut store = Store::open(sim_options(&disk)).unwrap();
    let before = store.quota_bytes();
    store.resume_compression();
    shrink_fully(&mut store);
    assert!(store.quota_bytes() < before / 3, "{} of {before} bytes", store.quota_bytes());
    assert_objects(store.view(), 2, 0..900);
}

#[test]
fn random_values_get_no_dictionary_and_only_one_attempt() {
    let (mut store, mut rng) = (Store::open(sim_options(&SimDisk::new())).unwrap(), Rng::new(1));
    let mut jobs = 0;
    for n in 0..4000u32 {
        store.txn().put(&n.to_be_bytes(), &rng.bytes(OBJECT_BYTES), 0).unwrap();
        if store.checkpoint_due() {
            checkpoint(&mut store);
            jobs += usize::from(shrink_a_little(&mut store, 16));
        }
    }
    assert_eq!((jobs, numbers(&store)), (1, vec![]));
}

#[test]
fn a_store_that_does_not_compress_reads_dictionaries_but_trains_none() {
    let disk = SimDisk::new();
    drop(small_store(&disk));
    let mut store = Store::open(Options { compress: false, ..sim_options(&disk) }).unwrap();
    put_objects(&mut store, 2, 0..900);
    store.shrinker.dictionaries.request_usage_scan();
    shrink_fully(&mut store);
    assert_eq!(numbers(&store), [1]);
    assert!(store.size_in_use_bytes() > 900 * OBJECT_BYTES as u64);
    assert_objects(store.view(), 1, 0..100);

    delete_objects(&mut store, 1);
    store.shrink_now();
    shrink_fully(&mut store);
    assert_eq!(numbers(&store), []);
    settle(&mut store, &disk);
}

#[test]
fn a_dictionary_is_freed_after_its_last_value_and_outlives_its_readers() {
    let disk = SimDisk::new();
    let mut store = open_uncached(&disk);
    // The values of dictionary 2 are beyond the first pieces of a usage scan.
    for (kind, count) in [(1, 600), (2, 1), (3, 100)] {
        add_content(&mut store, template(kind));
        put_objects(&mut store, kind, 0..count);
        // These fill the last leaf. Otherwise the next objects would be packed together with its values.
        (0..20).for_each(|_| store.txn().put(b"short", &[0; 400], 0).unwrap());
        checkpoint(&mut store);
    }
    let after_usage_scan = |store: &mut Store| {
        store.shrinker.dictionaries.request_usage_scan();
        shrink_fully(store);
        numbers(store)
    };
    assert_eq!(after_usage_scan(&mut store), [1, 2, 3]);

    let old_root = store.reader().root();
    delete_objects(&mut store, 2);
    assert_eq!(after_usage_scan(&mut store), [1, 3]);
    add_content(&mut store, template(4));
    put_objects(&mut store, 4, 0..300);
    assert_eq!(numbers(&store), [1, 3, 4], "the old root still has number 2");
    assert_objects(old_root.view(), 2, 0..1);
    assert_objects(install(&chunks(old_root).unwrap().concat()).unwrap().view(), 2, 0..1);

    add_content(&mut store, template(5));
    put_objects(&mut store, 5, 0..10);
    assert_eq!(numbers(&store), [1, 3, 4, 2]);
    assert_objects(store.view(), 5, 0..10);
    settle(&mut store, &disk);
}

#[test]
fn shrinking_moves_a_dictionary_from_the_end_of_the_file() {
    let disk = SimDisk::new();
    let mut store = open_uncached(&disk);
    put_objects(&mut store, 1, 0..600);
    // Too long for the gaps that these checkpoints have left.
    add_content(&mut store, template(2).repeat(10));
    put_objects(&mut store, 2, 0..10);
    assert!(stored(&store)[0].pages[1] > 400, "{:?}", stored(&store));

    delete_objects(&mut store, 1);
    store.shrink_now();
    shrink_fully(&mut store);
    assert!(store.size_bytes() < 200 * PAGE as u64, "{} bytes", store.size_bytes());
    assert_objects(store.view(), 2, 0..10);
    settle(&mut store, &disk);
}

#[test]
fn the_scrub_finds_damaged_copies_and_a_checkpoint_replaces_them() {
    for copies in [0..1, 1..2, 0..2] {
        let disk = SimDisk::new();
        let mut store = small_store(&disk);
        let pages = stored(&store)[0].pages[copies].to_vec();
        pages.iter().for_each(|page| flip(&disk, page * PAGE as u64 + 5000));

        let found: Vec<_> = scrub(&store).iter().map(|damage| (damage.tree, damage.page)).collect();
        assert_eq!(found, pages.iter().map(|page| (TreeId::Dictionaries, *page)).collect::<Vec<_>>());
        assert_objects(store.view(), 1, 0..100);
        assert!(store.shrink_wants_checkpoint());
        checkpoint(&mut store);
        assert_eq!(scrub(&store), []);
        settle(&mut store, &disk);
        assert_objects(open_uncached(&disk.fork()).view(), 1, 0..100);
    }
}

#[test]
fn a_store_opens_with_one_intact_copy_and_never_without() {
    for copy in [0, 1] {
        let disk = SimDisk::new();
        let mut store = small_store(&disk);
        checkpoint(&mut store);
        let pages = stored(&store)[0].pages;
        drop(store);

        flip(&disk, pages[copy] * PAGE as u64);
        let result = verify(&sim_options(&disk), &mut |_| {}).unwrap();
        let faults: Vec<_> = result.faults.iter().map(|fault| (fault.part.clone(), fault.page)).collect();
        assert_eq!((result.opens, faults), (true, vec![(FilePart::Dictionary, Some(pages[copy]))]));

        let lost = disk.fork();
        flip(&lost, pages[1 - copy] * PAGE as u64);
        let error = Store::open(sim_options(&lost)).unwrap_err();
        assert!(matches!(error, StoreError::Corrupt { field: "checksum of a dictionary", .. }), "{error}");

        // A lost bitmap is rebuilt with the pages of the dictionary.
        [2, 4].into_iter().for_each(|page| flip(&disk, page * PAGE as u64 + 100));
        let mut store = open_uncached(&disk);
        assert_objects(store.view(), 1, 0..100);
        assert!(store.lost_bitmaps() && store.shrink_wants_checkpoint());
        checkpoint(&mut store);
        settle(&mut store, &disk);
    }
}

fn pages_between_copies(store: &Store) -> u64 {
    let [first, second] = stored(store)[0].extents();
    first.page.abs_diff(second.page) - u64::from(first.pages)
}

#[test]
fn copies_lie_apart_after_each_move_and_after_an_image() {
    let disk = SimDisk::new();
    let mut store = open_uncached(&disk);
    add_content(&mut store, template(1).repeat(10));
    for n in 0..10 {
        store.state.dictionaries.request_moves(0);
        put_objects(&mut store, 1, n..n + 1);
        assert!(pages_between_copies(&store) >= 32, "{:?}", stored(&store));
    }
    settle(&mut store, &disk);
    assert!(!open_uncached(&disk.fork()).state.dictionaries.must_move());

    let mut received = install(&chunks(store.reader().root()).unwrap().concat()).unwrap();
    assert!(pages_between_copies(&received) < 32 && received.shrink_wants_checkpoint());
    checkpoint(&mut received);
    assert!(pages_between_copies(&received) >= 32);
    received.check().unwrap();
}

#[test]
fn two_damaged_copies_are_combined_and_written_again() {
    let disk = SimDisk::new();
    let mut store = small_store(&disk);
    checkpoint(&mut store);
    let [first, second] = stored(&store)[0].pages;
    drop(store);
    [first + 1, second].into_iter().for_each(|page| flip(&disk, page * PAGE as u64 + 7));

    let mut store = open_uncached(&disk);
    assert_objects(store.view(), 1, 0..100);
    assert!(store.shrink_wants_checkpoint());
    checkpoint(&mut store);
    settle(&mut store, &disk);
}

#[test]
fn an_unreadable_page_comes_from_the_other_copy() {
    let disk = SimDisk::new();
    let store = small_store(&disk);
    let reference = stored(&store)[0];
    let [first, second] = reference.pages;
    flip(&disk, first * PAGE as u64);
    disk.open(Path::new("d/db"), Open::Existing).unwrap().set_len((second + 1) * PAGE as u64).unwrap();
    assert!(StoredDictionary::load(&store.state.source, &reference).unwrap().dictionary.bytes == template(1));
}

#[test]
fn the_spare_meta_page_follows_a_file_that_grows_and_shrinks() {
    let disk = SimDisk::new();
    let mut store = small_store(&disk);
    let assert_is_current = |store: &Store| {
        let source = &store.state.source;
        assert_eq!(spare_meta::find(source), Some(read_meta(source, store.meta_slot()).unwrap()));
    };
    for n in 0..30 {
        put_objects(&mut store, 2, n * 10..n * 10 + 10);
        assert_is_current(&store);
    }
    delete_objects(&mut store, 2);
    store.shrink_now();
    shrink_fully(&mut store);
    assert_is_current(&store);
    settle(&mut store, &disk);
}

#[test]
fn a_peer_with_another_dictionary_repairs_a_leaf() {
    let disk = SimDisk::new();
    let (mut store, mut peer) = (small_store(&disk), open_uncached(&SimDisk::new()));
    add_content(&mut peer, [template(2), template(1)].concat());
    put_objects(&mut peer, 1, 0..100);
    let (tree, root) = store.state.tree(TreeId::Key);
    let Location::Disk(leaf) = tree.top(root).unwrap().unwrap().page().child(0) else {
        panic!("a clean leaf")
    };
    flip(&disk, leaf.page * PAGE as u64);

    let mut repair = fetch(&store, scrub(&store), &peer);
    super::repair::install(&mut store, &mut repair);
    // The sweep for the leaf's extents must not free the dictionary.
    settle(&mut store, &disk);
    assert_same(&open_uncached(&disk.fork()), &peer);
}

#[test]
fn an_image_carries_the_dictionaries_and_uses_them_for_dirty_values() {
    let mut store = small_store(&SimDisk::new());
    add_content(&mut store, template(2));
    checkpoint(&mut store);
    for n in 0..100 {
        store.txn().put(format!("2/{n:05}").as_bytes(), &object(&template(2), n), 0).unwrap();
    }
    store.publish();

    let image = chunks(store.reader().root()).unwrap().concat();
    assert!(image.len() < 200 * OBJECT_BYTES / 4, "{} bytes", image.len());
    let copy = install(&image).unwrap();
    assert_eq!(numbers(&copy), [1, 2]);
    copy.check().unwrap();
    assert_same(&copy, &store);
}

fn snapshot(store: &Store) -> Vec<u8> {
    let mut export = Export::new(store.reader().root()).unwrap();
    std::iter::from_fn(|| export.next_chunk().unwrap()).collect::<Vec<_>>().concat()
}

#[test]
fn a_snapshot_is_unchanged_and_an_import_trains() {
    let mut stores = [true, false].map(|compress| {
        let options = Options { compress, dirty_bytes_max: 16 << 20, ..sim_options(&SimDisk::new()) };
        Store::open(options).unwrap()
    });
    add_content(&mut stores[0], template(1));
    stores.iter_mut().for_each(|store| put_objects(store, 1, 0..1000));
    let bytes = snapshot(&stores[0]);
    assert!(bytes == snapshot(&stores[1]));

    let (disk, from) = (SimDisk::new(), Path::new("d/snapshot"));
    disk.open(from, Open::CreateNew).unwrap().write_all_at(&bytes, 0).unwrap();
    let options = Import { cores: 2, ..Import::new(Arc::new(disk.clone()), "d/db".into()) };
    import(&BoltFile::open(&disk, from).unwrap(), &options, &mut |_, _| {}).unwrap();
    let store = open_uncached(&disk);
    assert_eq!(numbers(&store), [1]);
    assert!(store.size_in_use_bytes() < 1000 * OBJECT_BYTES as u64 / 3, "{}", store.size_in_use_bytes());
    assert_objects(store.view(), 1, 0..1000);
}

#[test]
fn threads_write_the_same_file_also_after_a_full_disk() {
    let files = [0, 1, 3].map(|threads| {
        let disk = SimDisk::new();
        let mut store = open_uncached(&disk);
        add_content(&mut store, template(1));
        let (template, mut rng) = (template(1), Rng::new(1));
        for n in 0..1000 {
            store.txn().put(format!("1/{n:05}").as_bytes(), &object(&template, n), 0).unwrap();
            store.txn().put(&vec![b'k'; 500 + n as usize], &rng.bytes(600 + n as usize), 0).unwrap();
        }
        store.publish();

        for limit in [Some(disk.used() + 500_000), None] {
            disk.set_limit(limit);
            let done = store.begin_checkpoint().unwrap().with_threads(threads).run().unwrap();
            assert_eq!(store.finish_checkpoint(done).is_ok(), limit.is_none());
            assert_eq!(numbers(&store).len(), usize::from(limit.is_none()));
            assert_objects(store.view(), 1, 0..1000);
        }
        store.check().unwrap();
        store.state.source.read(0, store.size_bytes() as usize).unwrap()
    });
    assert!(files[0] == files[1] && files[0] == files[2]);
}

#[test]
fn a_fork_spills_with_the_dictionary() {
    let disk = SimDisk::new();
    let mut store = small_store(&disk);
    let (before, mut fork) = (store.size_in_use_bytes(), store.fork(200_000).unwrap());
    let mut txn = fork.store().txn();
    (100..300).for_each(|n| txn.put(format!("1/{n:05}").as_bytes(), &object(&template(1), n), 0).unwrap());
    drop(txn);
    add_content(&mut store, template(2));
    store.merge(fork);
    assert!(store.checkpoints.has_spilled);

    checkpoint(&mut store);
    assert!(store.size_in_use_bytes() < before + 200 * OBJECT_BYTES as u64 / 4);
    assert_objects(store.view(), 1, 0..300);
    settle(&mut store, &disk);
}

/// Dictionaries are added, replace each other in the values, move, and are freed.
#[test]
fn every_power_cut_finds_the_dictionaries_of_its_values() {
    let (disk, mut rng, mut model) = (SimDisk::new(), Rng::new(seed(7)), Model::new());
    let mut store = Store::open(sim_options(&disk)).unwrap();
    let mut points = vec![Point { acknowledged_at: disk.op_count(), model: model.clone(), applied: 0 }];
    for round in 1..=2 {
        add_dictionary(&mut store, round);
        (0..20).for_each(|_| change(&mut rng, &mut store, &mut model, 300, true));
        let (key, value) = ([round as u8; 17], (0..3000).map(|i| i as u8).collect::<Vec<_>>());
        store.insert(TreeId::Key, &key, &value).unwrap();
        model.insert(model_key(TreeId::Key, &key), value);
        store.set_applied(round as u64, 1);
        checkpoint(&mut store);
        points.push(Point { acknowledged_at: disk.op_count(), model: model.clone(), applied: round as u64 });
    }
    store.shrink_now();
    shrink_fully(&mut store);
    assert_eq!(numbers(&store), [2]);

    for ops in 0..=disk.op_count() {
        for survivors in [Survivors::None, Survivors::Random(ops as u64)] {
            verify_cut(&disk.crash(ops, survivors), &points, ops, ops as u64);
        }
    }
}

#[test]
fn values_below_a_kibibyte_get_a_dictionary() {
    let mut store = Store::open(sim_options(&SimDisk::new())).unwrap();
    let template = Rng::new(1).bytes(700);
    (0..8000u32).for_each(|n| store.txn().put(&n.to_be_bytes(), &template, 0).unwrap());
    store.maintain(crate::Maintenance::Routine).unwrap();
    assert_eq!(numbers(&store), [1]);
    assert!(store.size_in_use_bytes() < 8000 * 200, "{}", store.size_in_use_bytes());
}
