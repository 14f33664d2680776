//! Shrinking a file whose gaps are shorter than the values that it should move.

use trilith_disk::sim::SimDisk;

use super::model::sim_options;
use crate::{Maintenance, Options, RESERVE_BASE_BYTES, ReserveLevel, Store, TreeId};

const MIB: usize = 1 << 20;

/// Writes values of these lengths in turn, and removes those that are not marked to stay.
fn store_with_gaps(disk: &SimDisk, values: &[(usize, bool)]) -> Store {
    let mut store = Store::open(Options { compress: false, ..sim_options(disk) }).unwrap();
    for (key, (len, _)) in values.iter().enumerate() {
        store.insert(TreeId::Meta, &key.to_be_bytes(), &vec![key as u8; *len]).unwrap();
        store.checkpoint().unwrap();
    }
    for (key, _) in values.iter().enumerate().filter(|(_, (_, stays))| !stays) {
        store.remove(TreeId::Meta, &key.to_be_bytes()).unwrap();
    }
    store.checkpoint().unwrap();
    store
}

#[test]
fn short_gaps_before_long_values_neither_fill_the_disk_nor_stay() {
    // The shorter values could share an extent, which would fit into no gap either.
    for (short, long) in [(100_000, 1_000_000), (20_000, 60_000), (8_000, 8_000), (20_000, 33_000)] {
        let mut values = [(short, true), (short, false)].repeat(18 * MIB / short);
        values.extend(vec![(long, true); 16 * MIB / long]);
        let disk = SimDisk::new();
        let mut store = store_with_gaps(&disk, &values);
        disk.set_limit(Some(disk.used() + 6 * MIB as u64));
        store.plan_reserve(RESERVE_BASE_BYTES);
        store.reserve_job().run();

        store.maintain(Maintenance::Routine).unwrap();
        assert!(store.size_bytes() < 40 * MIB as u64, "{short}, {long}: {} bytes", store.size_bytes());
        assert_eq!(store.plan_reserve(RESERVE_BASE_BYTES), ReserveLevel::Ample);
        store.check().unwrap();
    }
}

#[test]
fn a_defragmentation_closes_gaps_that_no_value_fits() {
    let mut store = store_with_gaps(&SimDisk::new(), &[(200_000, true), (180_000, false)].repeat(100));
    store.maintain(Maintenance::Defragment).unwrap();
    assert!(store.size_bytes() < 23_000_000, "{} bytes", store.size_bytes());
}

#[test]
fn a_small_disk_gets_back_gaps_that_no_value_fits() {
    let disk = SimDisk::new();
    disk.set_limit(Some(32 * MIB as u64));
    let mut store = store_with_gaps(&disk, &[(70_000, true), (60_000, false)].repeat(160));
    store.maintain(Maintenance::Routine).unwrap();
    assert!(store.size_bytes() < 15_000_000, "{} bytes", store.size_bytes());
}

#[test]
fn on_a_small_disk_the_rest_of_an_extent_fits_into_the_gap_of_another() {
    let disk = SimDisk::new();
    disk.set_limit(Some(32 * MIB as u64));
    let mut store = store_with_gaps(&disk, &[]);
    // The first two of every three values share an extent.
    for (key, len) in [20_000, 21_000, 46_000].repeat(300).into_iter().enumerate() {
        store.insert(TreeId::Meta, &key.to_be_bytes(), &vec![1; len]).unwrap();
    }
    store.checkpoint().unwrap();
    disk.set_limit(Some(disk.used() + MIB as u64));

    for key in (1..900usize).step_by(3) {
        store.remove(TreeId::Meta, &key.to_be_bytes()).unwrap();
        if key % 27 == 1 {
            store.checkpoint().unwrap();
        }
    }
    store.check().unwrap();
}

/// Has 20 MiB of gaps that none of its values fits, and room for 5 MiB more.
fn nearly_full_store_with_short_gaps(disk: &SimDisk) -> Store {
    let store = store_with_gaps(disk, &[(70_000, true), (60_000, false)].repeat(350));
    disk.set_limit(Some(disk.used() + 5 * MIB as u64));
    store.plan_reserve(RESERVE_BASE_BYTES);
    store.reserve_job().run();
    store
}

#[test]
fn the_values_of_one_leaf_move_in_several_steps() {
    let values = [vec![(MIB, false); 32], vec![(MIB, true); 30]].concat();
    let mut store = store_with_gaps(&SimDisk::new(), &values);
    while !store.shrink_is_idle() {
        store.publish();
        if let Some(scan) = store.begin_shrink_scan() {
            store.finish_shrink_scan(scan.run());
        }
        store.shrink_step(usize::MAX).unwrap();
        assert!(store.dirty_bytes() < 6 * MIB, "{} bytes", store.dirty_bytes());
        store.checkpoint().unwrap();
    }
    assert!(store.size_bytes() < 37 * MIB as u64, "{} bytes", store.size_bytes());
}

#[test]
fn a_nearly_full_disk_takes_as_many_long_values_as_its_short_gaps_hold() {
    let disk = SimDisk::new();
    let mut store = nearly_full_store_with_short_gaps(&disk);
    for key in 0..14 {
        store.insert(TreeId::Lease, &[key], &vec![key; 3 * MIB / 2]).unwrap();
    }
    store.checkpoint().unwrap();
    store.check().unwrap();
}

#[test]
fn a_compaction_copies_no_more_than_the_free_pages_take() {
    let disk = SimDisk::new();
    let mut store = nearly_full_store_with_short_gaps(&disk);
    store.insert(TreeId::Meta, b"last", &vec![1; 24 * MIB]).unwrap();
    store.checkpoint().unwrap();

    store.sizes.compaction_dirty_bytes = 700 << 10;
    assert!(store.compaction_awaits_checkpoint());
}
