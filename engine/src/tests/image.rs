//! Images: the receiver's store equals the sender's root, and damage is refused on both sides.

use std::path::Path;
use std::sync::Arc;

use trilith_disk::sim::SimDisk;
use trilith_disk::{Disk, Open, RealDisk};
use trilith_testkit::{Rng, TempDir};

use super::durable::checkpoint;
use super::model::{Model, assert_equal, change, seed, sim_options};
use crate::{
    HISTORY_ID, Image, Options, Root, Store, StoreError, TreeId, consume_image, install_image, is_image,
};

pub(super) fn chunks(root: Root) -> Result<Vec<Vec<u8>>, StoreError> {
    let (mut image, mut chunks) = (Image::new(root), Vec::new());
    while let Some(chunk) = image.next_chunk()? {
        chunks.push(chunk.to_vec());
    }
    Ok(chunks)
}

pub(super) fn install(image: &[u8]) -> Result<Store, StoreError> {
    install_on(&SimDisk::new(), image)
}

pub(super) fn install_on(disk: &SimDisk, image: &[u8]) -> Result<Store, StoreError> {
    let from = Path::new("d/image");
    disk.open(from, Open::CreateNew).unwrap().write_all_at(image, 0).unwrap();
    install_image(disk, from, Path::new("d/db"))?;
    disk.remove(from).unwrap();
    assert!(!is_image(disk, Path::new("d/db")).unwrap());
    Store::open(sim_options(disk))
}

#[test]
fn an_image_has_the_clean_and_the_dirty_pages_of_its_root() {
    let (mut rng, mut model) = (Rng::new(seed(1)), Model::new());
    let mut store = Store::open(sim_options(&SimDisk::new())).unwrap();
    store.set_counter(HISTORY_ID, 7);
    for round in 0..8 {
        store.set_applied(round + 10, 3);
        store.publish();
        let mut copy = install(&chunks(store.reader().root()).unwrap().concat()).unwrap();
        copy.check().unwrap();
        assert_equal(copy.view(), &model);
        assert_eq!((copy.applied(), copy.view().counter(HISTORY_ID)), ((round + 10, 3), 0));

        // The copy's free space is consistent, too.
        let mut changed = model.clone();
        (0..300).for_each(|_| change(&mut rng, &mut copy, &mut changed, 3000, false));
        checkpoint(&mut copy);
        copy.check().unwrap();
        assert_equal(copy.view(), &changed);

        (0..1500).for_each(|_| change(&mut rng, &mut store, &mut model, 3000, round < 5));
        if round % 2 == 0 {
            checkpoint(&mut store);
        }
    }
}

#[test]
fn values_travel_compressed_and_in_bounded_chunks() {
    for (compress, is_written) in [(true, true), (true, false), (false, true)] {
        let mut store = Store::open(Options { compress, ..sim_options(&SimDisk::new()) }).unwrap();
        for key in 0..40u8 {
            store.insert(TreeId::Key, &[key], &vec![key; 100_000]).unwrap();
        }
        store.publish();
        if is_written {
            checkpoint(&mut store);
        }
        let chunks = chunks(store.reader().root()).unwrap();
        assert!(chunks.iter().all(|chunk| chunk.len() < 400_000));
        assert_eq!(chunks.concat().len() < 40_000, compress);
    }
}

#[test]
fn a_damaged_or_truncated_image_is_refused() {
    let (mut rng, mut model) = (Rng::new(seed(2)), Model::new());
    let mut store = Store::open(sim_options(&SimDisk::new())).unwrap();
    (0..200).for_each(|_| change(&mut rng, &mut store, &mut model, 3000, true));
    store.publish();
    let image = chunks(store.reader().root()).unwrap().concat();
    // The magic is the caller's test. The loop covers every byte of the version and of the first record's head.
    for at in (8..28).chain((0..300).map(|_| 8 + rng.below(image.len() - 8))) {
        let mut damaged = image.clone();
        damaged[at] ^= 1 << (at % 8);
        assert!(install(&damaged).is_err(), "flipped byte {at}");
        assert!(install(&image[..at]).is_err(), "cut at {at}");
    }
}

#[test]
fn the_sender_never_passes_on_a_damaged_value() {
    let disk = SimDisk::new();
    let mut store = Store::open(sim_options(&disk)).unwrap();
    store.insert(TreeId::Key, b"k", &Rng::new(1).bytes(50_000)).unwrap();
    checkpoint(&mut store);
    disk.open(Path::new("d/db"), Open::Existing).unwrap().write_all_at(b"rot", 8 * 4096).unwrap();
    assert_eq!(chunks(store.reader().root()).unwrap_err().damaged_page(), Some(6));
    assert_eq!(store.take_damage().len(), 1);
}

#[test]
fn a_consumed_image_returns_its_space() {
    let mut store = Store::open(sim_options(&SimDisk::new())).unwrap();
    for key in 0..100u8 {
        store.insert(TreeId::Key, &[key], &Rng::new(key.into()).bytes(100_000)).unwrap();
    }
    store.publish();
    let dir = TempDir::new("consumed-image");
    let [image, copied, moved] = ["image", "copied", "moved"].map(|name| dir.join(name));
    std::fs::write(&image, chunks(store.reader().root()).unwrap().concat()).unwrap();

    install_image(&RealDisk, &image, &copied).unwrap();
    consume_image(&RealDisk, &image, &moved).unwrap();
    assert!(std::fs::read(copied).unwrap() == std::fs::read(moved).unwrap());
    let left = RealDisk.open(&image, Open::ReadOnly).unwrap().usage().allocated;
    assert!(left < 3 << 20, "{left} bytes");
}

#[test]
fn the_reserve_fills_the_holes_of_a_store() {
    let dir = TempDir::new("sparse-image");
    let [image, path] = ["image", "db"].map(|name| dir.join(name));
    let sender = Store::open(sim_options(&SimDisk::new())).unwrap();
    std::fs::write(&image, chunks(sender.reader().root()).unwrap().concat()).unwrap();
    install_image(&RealDisk, &image, &path).unwrap();
    // A sparse copy has a hole in place of its reserve.
    let file = RealDisk.open(&path, Open::Existing).unwrap();
    file.set_len(16 << 20).unwrap();

    let store =
        Store::open(Options { disk: Arc::new(RealDisk), path, ..sim_options(&SimDisk::new()) }).unwrap();
    store.plan_reserve(1 << 20);
    store.reserve_job().run().unwrap();
    assert!(file.usage().allocated >= file.len().unwrap());
}
