//! Overflow extents in a file whose runs of free pages are all too short for them.

use std::path::Path;
use std::sync::Arc;

use trilith_disk::sim::SimDisk;
use trilith_disk::{Disk, Open, RealDisk};
use trilith_testkit::{Rng, TempDir};

use super::dictionaries::put_objects;
use super::image::{chunks, install};
use super::model::sim_options;
use super::repair::{fetch, flip, open_uncached, scrub, settle};
use crate::file::dictionaries::DictionaryChange;
use crate::file::meta::UNSWEPT_REPAIRS;
use crate::page::dictionary::Dictionary;
use crate::page::extent::{Extent, LargeRef};
use crate::page::{PAGE, page_list};
use crate::salvage::DamagedFile;
use crate::{
    DefragmentProgress, Maintenance, Options, RESERVE_BASE_BYTES, ReserveLevel, Store, StoreError, TreeId,
};

/// Two such values do not share an extent.
const FILLER_BYTES: usize = 33_000;
const GAPS: usize = 300;
const TREE: TreeId = TreeId::Lease;

/// A store with [`GAPS`] runs of nine free pages, and no others.
fn store_with_gaps(disk: &SimDisk) -> Store {
    let mut store = open_uncached(disk);
    let mut rng = Rng::new(1);
    for n in 0..2 * GAPS {
        store.insert(TreeId::Meta, &n.to_be_bytes(), &rng.bytes(FILLER_BYTES)).unwrap();
    }
    store.checkpoint().unwrap();

    for n in (0..2 * GAPS).step_by(2) {
        store.remove(TreeId::Meta, &n.to_be_bytes()).unwrap();
    }
    for _ in 0..3 {
        store.checkpoint().unwrap();
    }

    // A restart ends the shrinking, which would scatter extents on any disk.
    drop(store);
    open_uncached(disk)
}

/// A store with gaps, whose file can neither grow nor has a long run at its end.
fn full_store(disk: &SimDisk) -> Store {
    let mut store = store_with_gaps(disk);

    let source = &store.state.source;
    source.release_reserve(store.size_bytes() / PAGE as u64).unwrap();
    let tail = (store.file_bytes() - store.size_bytes()) as usize;
    disk.set_limit(Some(disk.used()));
    store.insert(TreeId::Auth, b"tail", &Rng::new(2).bytes(tail.saturating_sub(PAGE))).unwrap();
    store.checkpoint().unwrap();
    store
}

fn value(key: u8, len: usize) -> Vec<u8> {
    Rng::new(key.into()).bytes(len)
}

/// Writes values of these lengths with the keys 0, 1 and so on.
fn write(store: &mut Store, lengths: &[usize]) {
    for (key, len) in (0..).zip(lengths) {
        store.insert(TREE, &[key], &value(key, *len)).unwrap();
    }
    store.checkpoint().unwrap();
}

fn assert_has(store: &Store, lengths: &[usize]) {
    for (key, len) in (0..).zip(lengths) {
        assert!(store.view().get(TREE, &[key]).unwrap().unwrap()[..] == value(key, *len), "value {key}");
    }
}

fn references(store: &Store, id: TreeId) -> Vec<LargeRef> {
    let (tree, root) = store.view().tree(id);
    tree.top(root).unwrap().unwrap().page().large_refs().map(|(.., large)| large).collect()
}

fn only_extent(store: &Store) -> Extent {
    let extent = references(store, TREE)[0].extent;
    assert!(extent.is_scattered());
    extent
}

fn list_offset(extent: Extent) -> u64 {
    (extent.page + 1) * PAGE as u64 - page_list::bytes(extent.pages) as u64
}

#[test]
fn any_free_pages_take_any_values() {
    // A shared extent; a list that just fits, and one that does not; a list of two pages.
    let fitting = 20 * PAGE - page_list::bytes(20);
    for lengths in [&[20_000, 700, 30_000, 9000][..], &[fitting, fitting + 1], &[5 << 20]] {
        let disk = SimDisk::new();
        let mut store = full_store(&disk);
        let used = store.size_in_use_bytes();
        assert_eq!(store.plan_reserve(RESERVE_BASE_BYTES), ReserveLevel::Ample);

        write(&mut store, lengths);
        assert!(references(&store, TREE).iter().all(|large| large.extent.is_scattered()), "{lengths:?}");
        assert_has(&store, lengths);
        assert_has(&open_uncached(&disk.fork()), lengths);
        assert!(scrub(&store).is_empty());
        settle(&mut store, &disk);

        let copy = install(&chunks(store.reader().root()).unwrap().concat()).unwrap();
        assert_has(&copy, lengths);
        copy.check().unwrap();

        store.clear(TREE).unwrap();
        store.checkpoint().unwrap();
        assert_eq!(store.size_in_use_bytes(), used);
        store.check().unwrap();
    }
}

#[test]
fn a_file_that_can_grow_keeps_its_extents_contiguous() {
    let mut store = store_with_gaps(&SimDisk::new());
    write(&mut store, &[100_000]);
    assert!(!references(&store, TREE)[0].extent.is_scattered());
}

#[test]
fn a_rebuilt_bitmap_has_all_pages_of_a_scattered_extent() {
    let disk = SimDisk::new();
    write(&mut full_store(&disk), &[200_000]);
    for bitmap in [2, 4] {
        flip(&disk, bitmap * PAGE as u64);
    }

    let store = open_uncached(&disk);
    only_extent(&store);
    store.check().unwrap();
}

#[test]
fn damage_to_a_list_or_a_value_is_found_and_repaired() {
    let disk = SimDisk::new();
    let mut peer = full_store(&disk);
    write(&mut peer, &[200_000]);
    let extent = only_extent(&peer);
    let first_page = peer.state.source.runs_of(extent).unwrap()[0].page;
    let list_end = (extent.page + 1) * PAGE as u64;

    for offset in [first_page * PAGE as u64, list_offset(extent), list_end - 5, list_end - 1] {
        let disk = disk.fork();
        flip(&disk, offset);
        let mut store = open_uncached(&disk);
        assert_eq!(store.view().get(TREE, &[0]).unwrap_err().damaged_page(), Some(extent.page));

        let mut repair = fetch(&store, scrub(&store), &peer);
        super::repair::install(&mut store, &mut repair);
        store.checkpoint().unwrap();
        settle(&mut store, &disk);
        assert_has(&store, &[200_000]);
        assert_eq!(store.size_in_use_bytes(), peer.size_in_use_bytes());
    }
}

#[test]
fn an_older_list_frees_no_pages() {
    let disk = SimDisk::new();
    let mut store = full_store(&disk);
    let used = store.size_in_use_bytes();
    write(&mut store, &[200_000]);

    let extent = only_extent(&store);
    store.remove(TREE, &[0]).unwrap();

    // It is intact, but names a page of another value.
    let runs = store.state.source.runs_of(extent).unwrap();
    let mut pages: Vec<u64> = runs.iter().flat_map(|run| run.range()).collect();
    let foreign = pages.windows(2).position(|pair| pair[0] + 1 != pair[1]).unwrap();
    pages[foreign] += 1;
    let file = disk.open(Path::new("d/db"), Open::Existing).unwrap();
    file.write_all_at(&page_list::encode(&pages).0, list_offset(extent)).unwrap();

    store.checkpoint().unwrap();
    assert!(store.size_in_use_bytes() > used);

    // The checkpoint itself has recorded the leak.
    let restarted_disk = disk.fork();
    for (mut store, disk) in [(open_uncached(&restarted_disk), &restarted_disk), (store, &disk)] {
        assert_eq!(store.view().counter(UNSWEPT_REPAIRS), 1);
        settle(&mut store, disk);
        assert_eq!(store.size_in_use_bytes(), used);
    }
}

#[test]
fn a_sweep_keeps_the_pages_of_a_scattered_extent() {
    let disk = SimDisk::new();
    let mut store = full_store(&disk);
    write(&mut store, &[200_000]);
    only_extent(&store);

    store.count_leak();
    store.checkpoint().unwrap();
    settle(&mut store, &disk);
    assert_has(&store, &[200_000]);
}

#[test]
fn a_salvage_reads_scattered_extents() {
    let disk = SimDisk::new();
    let mut store = full_store(&disk);
    write(&mut store, &[200_000]);
    only_extent(&store);

    let open = || Store::open(sim_options(&SimDisk::new())).unwrap();
    let mut out = open();
    let file = DamagedFile::open(&sim_options(&disk.fork())).unwrap();
    file.copy(0, (&mut out, open()), &|_, _| Ok(()), &mut |_, _| Ok(())).unwrap();
    assert_has(&out, &[200_000]);
}

#[test]
fn a_defragmentation_erases_the_last_value_of_a_scattered_extent() {
    let disk = SimDisk::new();
    let mut store = full_store(&disk);
    write(&mut store, &[60_000, 600]);
    only_extent(&store);
    disk.set_limit(None);

    store.remove(TREE, &[1]).unwrap();
    store.maintain(Maintenance::Defragment).unwrap();
    assert_has(&store, &[60_000]);

    let file = store.state.source.read(0, store.file_bytes() as usize).unwrap();
    let removed = value(1, 600);
    for part in [&removed[..32], &removed[568..]] {
        assert!(!file.windows(part.len()).any(|bytes| bytes == part));
    }
}

#[test]
fn a_dictionary_without_a_run_of_pages_stops_no_checkpoint() {
    let disk = SimDisk::new();
    let mut store = full_store(&disk);
    let dictionary = Arc::new(Dictionary::new(1, vec![7; 100_000], 0).unwrap());
    store.state.source.register_dictionary(&dictionary);
    store.shrinker.dictionaries.add(DictionaryChange::Add(dictionary));

    assert!(store.checkpoint().unwrap_err().is_no_space());
    write(&mut store, &[200_000]);
    store.check().unwrap();
}

#[test]
fn a_defragmentation_makes_room_for_its_new_dictionary() {
    let disk = SimDisk::new();
    let mut store = open_uncached(&disk);
    put_objects(&mut store, 1, 0..900);
    store.maintain(Maintenance::Defragment).unwrap();
    store.compact(store.view().revision()).unwrap();
    store.maintain(Maintenance::Routine).unwrap();
    drop(store);

    let mut store = full_store(&disk);
    assert!(store.has_stale_dictionary() && store.begin_defragment());
    let mut failed_checkpoints = 0;
    loop {
        store.publish();
        if let Some(scan) = store.begin_shrink_scan() {
            store.finish_shrink_scan(scan.run());
        }
        store.shrink_step(usize::MAX).unwrap();
        failed_checkpoints += usize::from(store.checkpoint().is_err());
        if let Some(DefragmentProgress::Done(result)) = store.poll_defragment() {
            break result.unwrap();
        }
    }
    assert!(failed_checkpoints > 0 && !store.has_stale_dictionary());
}

#[test]
fn a_defragmentation_and_a_sweep_report_a_damaged_list() {
    let disk = SimDisk::new();
    let mut store = full_store(&disk);
    write(&mut store, &[200_000]);
    disk.set_limit(None);
    flip(&disk, list_offset(only_extent(&store)));

    store.maintain(Maintenance::Defragment).unwrap_err();
    assert!(!store.take_damage().is_empty());
    store.state.source.damage_log().forget();

    store.count_leak();
    store.checkpoint().unwrap();
    assert!(store.begin_sweep().unwrap().run(u64::MAX));
    assert!(!store.take_damage().is_empty());
}

#[test]
fn a_reader_that_must_not_block_leaves_a_scattered_value_to_its_caller() {
    let dir = TempDir::new("scattered");
    let disk = SimDisk::new();
    let mut store = full_store(&disk);
    write(&mut store, &[200_000]);
    let path = dir.join("db");
    std::fs::write(&path, store.state.source.read(0, store.file_bytes() as usize).unwrap()).unwrap();

    for knows_of_scattering in [true, false] {
        let options = Options { path: path.clone(), disk: Arc::new(RealDisk), ..sim_options(&disk) };
        let store = Store::open(options).unwrap();
        only_extent(&store);
        let root = store.reader().root();
        let get = || root.view().nonblocking().get(TREE, &[0]).map(|value| value.unwrap().to_vec());

        let Err(StoreError::NotCached(miss)) = get() else { panic!("the value is not cached") };
        assert!(miss.is_scattered() && miss.offset() + miss.len() as u64 <= store.file_bytes());
        match knows_of_scattering {
            true => miss.read().unwrap(),
            false => miss.complete(Ok(&[])).unwrap(),
        }
        assert!(get().unwrap() == value(0, 200_000));
    }
}
