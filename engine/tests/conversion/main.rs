//! A store of format 3 is converted completely or not at all, and can be verified and salvaged as it is.

#![allow(clippy::unwrap_used)]

mod workload;

use std::path::Path;
use std::sync::Arc;

use trilith_disk::sim::{SimDisk, Survivors, WriteFault};
use trilith_disk::{Disk, File, Layer, Layered, Open};
use trilith_engine::salvage::DamagedFile;
use trilith_engine::{COUNTERS, Options, Store, TreeId, convert, needs_conversion, verify};

const PATH: &str = "d/db";
const PAGE: usize = 4096;

fn options(disk: &SimDisk) -> Options {
    Options {
        path: PATH.into(),
        disk: Arc::new(disk.clone()),
        cache_bytes: 64 << 20,
        os_cache_bytes: u64::MAX,
        dirty_bytes_max: 512 << 10,
        compress: true,
    }
}

fn old_file() -> Vec<u8> {
    zstd::decode_all(&include_bytes!("../../../tests/stores/engine-format-3.zst")[..]).unwrap()
}

fn disk_with(file: &[u8]) -> SimDisk {
    let disk = SimDisk::new();
    disk.open(Path::new(PATH), Open::CreateNew).unwrap().write_all_at(file, 0).unwrap();
    disk.fork()
}

fn is_old(disk: &SimDisk) -> bool {
    needs_conversion(disk, Path::new(PATH)).unwrap()
}

fn empty() -> Store {
    Store::open(options(&SimDisk::new())).unwrap()
}

/// The same content, written in the current format.
fn native() -> Store {
    let mut store = empty();
    workload::fill(&mut store);
    store
}

fn assert_same_trees(store: &Store, expected: &Store) {
    for tree in TreeId::ALL {
        let [mut own, mut other] = [store, expected].map(|store| store.view().seek(tree, b"").unwrap());
        while own.key().or(other.key()).is_some() {
            assert_eq!(own.key(), other.key(), "{tree:?}");
            assert_eq!(own.value().unwrap().as_deref(), other.value().unwrap().as_deref());
            own.next().unwrap();
            other.next().unwrap();
        }
    }
    assert_eq!(store.applied(), expected.applied());
}

#[test]
fn the_result_equals_a_store_that_always_had_the_current_format() {
    let disk = disk_with(&old_file());
    let expected = native();
    assert!(is_old(&disk));

    let store = Store::open(options(&disk)).unwrap();
    assert_same_trees(&store, &expected);
    assert!((0..COUNTERS).all(|slot| store.view().counter(slot) == expected.view().counter(slot)));
    assert!(store.size_in_use_bytes() < expected.size_in_use_bytes() * 11 / 10, "the values stay compressed");
    assert!(!is_old(&disk));
    assert_eq!(disk.list(Path::new("d")).unwrap(), [Path::new(PATH)]);

    for meta_page in [0, 1] {
        let damaged = disk.fork();
        damaged.corrupt(Path::new(PATH), meta_page * PAGE as u64, 1).unwrap();
        assert_same_trees(&Store::open(options(&damaged)).unwrap(), &expected);
    }
}

#[test]
fn a_power_cut_at_any_point_loses_nothing() {
    let disk = disk_with(&old_file());
    let expected = Store::open(options(&disk)).unwrap();
    for op in 0..=disk.op_count() {
        let cut = disk.crash(op, Survivors::Random(op as u64));
        assert_same_trees(&Store::open(options(&cut)).unwrap(), &expected);
        assert_eq!(cut.list(Path::new("d")).unwrap(), [Path::new(PATH)]);
    }
}

#[test]
fn a_copy_that_lacks_a_write_replaces_nothing() {
    let original = disk_with(&old_file());
    let expected = native();
    let mut refused = 0;
    for write in 0.. {
        let disk = original.fork();
        disk.spoil_write(write, WriteFault::Lost);
        match Store::open(options(&disk)) {
            _ if disk.will_spoil_write() => break,
            Ok(store) => assert_same_trees(&store, &expected),
            Err(error) => {
                assert!(is_old(&disk), "write {write}");
                assert_eq!(error.damaged_page(), None, "{error}");
                refused += 1;
            }
        }
    }
    assert!(refused > 0);
}

/// Loses every write to the meta pages of the new file.
#[derive(Debug)]
struct LostMetaPages;

impl Layer for LostMetaPages {
    type FileState = bool;

    fn opened(&self, path: &Path) -> bool {
        path.to_string_lossy().contains(".converting")
    }

    fn write_all_at(is_new: &bool, file: &dyn File, buf: &[u8], offset: u64) -> std::io::Result<()> {
        if *is_new && offset < 2 * PAGE as u64 { Ok(()) } else { file.write_all_at(buf, offset) }
    }
}

#[test]
fn a_damaged_copy_does_not_count_as_damage_of_the_store() {
    let disk = disk_with(&old_file());
    let losing = Arc::new(Layered(Arc::new(disk.clone()), LostMetaPages));
    let error = Store::open(Options { disk: losing, ..options(&disk) }).unwrap_err();
    assert_eq!(error.damaged_page(), None, "{error}");
    assert!(error.to_string().ends_with("check it, and try again"), "{error}");
    assert_same_trees(&Store::open(options(&disk)).unwrap(), &native());
}

#[test]
fn without_space_the_old_file_stays() {
    let disk = disk_with(&old_file());
    for free in [0, 200 << 10] {
        disk.set_limit(Some(disk.used() + free));
        let error = Store::open(options(&disk)).unwrap_err();
        assert!(error.is_no_space() && error.to_string().contains("start the previous release"), "{error}");
        assert!(is_old(&disk));
        assert_eq!(disk.list(Path::new("d")).unwrap(), [Path::new(PATH)]);
    }
}

#[test]
fn the_reserve_of_the_old_file_makes_room_for_the_new_one() {
    let disk = disk_with(&[old_file(), vec![0; 4 << 20]].concat());
    disk.set_limit(Some(disk.used()));
    assert_same_trees(&Store::open(options(&disk)).unwrap(), &native());
}

#[test]
fn a_copy_leaves_the_old_file_as_it_is() {
    let disk = disk_with(&old_file());
    assert_same_trees(&convert(&options(&disk), &options(&SimDisk::new())).unwrap(), &native());
    assert!(is_old(&disk));
}

#[test]
fn verify_and_salvage_name_the_same_lost_keys_in_an_old_file() {
    let mut file = old_file();
    assert_eq!(verify(&options(&disk_with(&file)), &mut |_| {}).unwrap().faults.len(), 0);

    // Every leaf of the history that has revision 100.
    let revision = [&100u64.to_be_bytes()[..], b"_\0"].concat();
    let is_lost =
        |page: &[u8]| page[16..19] == [1, 0, 0] && page.windows(revision.len()).any(|key| key == revision);
    file.chunks_mut(PAGE).filter(|page| is_lost(page)).for_each(|page| page.fill(0));
    let disk = disk_with(&file);
    assert!(Store::open(options(&disk)).unwrap_err().damaged_page().is_some());
    assert_eq!(trilith_engine::read_buckets(&options(&disk)).unwrap().0, native().applied());
    assert!(is_old(&disk));

    let named = verify(&options(&disk), &mut |_| {}).unwrap().faults.remove(0).lost_keys;
    assert!(named.contains(&b"/similar/98".to_vec()));

    let mut reported = Vec::new();
    let report = &mut |key: &[u8], _| {
        reported.push(key.to_vec());
        Ok(())
    };
    DamagedFile::open(&options(&disk))
        .unwrap()
        .copy(0, (&mut empty(), empty()), &|_, _| Ok(()), report)
        .unwrap();
    assert_eq!(reported, named);
}

#[test]
fn a_conversion_that_does_not_fit_gives_the_reserve_back() {
    let disk = disk_with(&old_file());
    let file = disk.open(Path::new(PATH), Open::Existing).unwrap();
    file.reserve(file.len().unwrap(), 256 << 10).unwrap();
    let allocated = file.usage().allocated;
    disk.set_limit(Some(disk.used()));

    assert!(Store::open(options(&disk)).unwrap_err().is_no_space());
    assert_eq!(file.usage().allocated, allocated);
}
