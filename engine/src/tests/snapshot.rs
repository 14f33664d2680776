//! Snapshots in both formats: their verdicts, and that a restore gives the same store from either.

use std::path::Path;
use std::sync::Arc;

use sha2::{Digest, Sha256};
use trilith_disk::sim::SimDisk;
use trilith_disk::{Disk, Open};
use trilith_testkit::Rng;

use super::image::chunks;
use super::model::{seed, sim_options};
use crate::bolt::{BoltFile, Export, Import, import_unjudged};
use crate::page::PAGE;
use crate::snapshot::{Format, Verdict, format_of, restore_image, verdict};
use crate::{Root, Store, TreeId, install_image, view_image};

const ETCD_SNAPSHOT: &[u8] = include_bytes!("../../tests/bolt/small.snapshot");
const HASH: usize = 32;
const FROM: &str = "d/snapshot";

fn disk_with(bytes: &[u8]) -> SimDisk {
    let disk = SimDisk::new();
    disk.open(FROM.as_ref(), Open::CreateNew).unwrap().write_all_at(bytes, 0).unwrap();
    disk
}

fn judge(bytes: &[u8]) -> Verdict {
    verdict(&disk_with(bytes), FROM.as_ref(), &mut |_| {}).unwrap()
}

/// Has several versions of each key, leases, large values and an unfinished compaction.
fn store(rng: &mut Rng) -> Store {
    let mut store = Store::open(sim_options(&SimDisk::new())).unwrap();
    for _ in 0..400 {
        let (key, len) = (format!("key-{}", rng.below(60)), rng.pick(&[0, 20, 3000]));
        store.txn().put(key.as_bytes(), &rng.bytes(len), rng.below(3) as i64).unwrap();
    }
    store.compact(100).unwrap();
    store.set_applied(500, 7);
    store.publish();
    store
}

fn as_image(root: Root) -> Vec<u8> {
    let image = chunks(root).unwrap().concat();
    [&image[..], &Sha256::digest(&image)].concat()
}

fn as_bolt(root: Root) -> Vec<u8> {
    let mut export = Export::new(root).unwrap();
    std::iter::from_fn(|| export.next_chunk().unwrap()).flatten().collect()
}

#[test]
fn every_cut_extension_and_flip_is_damage_unless_only_the_hash_of_a_database_is_gone() {
    let mut rng = Rng::new(seed(1));
    let root = store(&mut rng).reader().root();
    for (whole, is_bolt) in
        [(ETCD_SNAPSHOT.to_vec(), true), (as_bolt(root.clone()), true), (as_image(root), false)]
    {
        assert!(matches!(judge(&whole), Verdict::Verified));
        assert_eq!(matches!(judge(&whole[..whole.len() - HASH]), Verdict::Unhashed), is_bolt);

        let len = whole.len();
        let cuts = [0, 7, 12, 31, len - PAGE - HASH, len - PAGE, len - 512, len - 33, len - 31, len - 1, len];
        let extensions = [1, 32, 480, 512, PAGE - HASH, PAGE, 5 * PAGE - HASH].map(|more| len + more);
        for new_len in cuts.into_iter().chain(extensions) {
            for (is_flipped, is_noise) in [(false, false), (false, true), (true, false), (true, true)] {
                let mut bytes = whole.clone();
                if is_flipped {
                    bytes[rng.below(len)] ^= 1 << rng.below(8);
                }
                bytes.resize_with(new_len, || if is_noise { rng.next() as u8 } else { 0 });
                let found = judge(&bytes);
                assert_eq!(
                    matches!(found, Verdict::Damaged(_)),
                    bytes != whole,
                    "{new_len} of {len}: {found:?}"
                );
            }
        }
    }
}

#[test]
fn a_database_may_end_with_unused_pages_and_those_of_an_uncommitted_transaction() {
    let database = &ETCD_SNAPSHOT[..ETCD_SNAPSHOT.len() - HASH];
    let (zeros, stale) = ([0; PAGE], Rng::new(1).bytes(PAGE));
    let uncommitted = [&(database.len() as u64 / PAGE as u64).to_le_bytes(), &stale[8..]].concat();
    for tail in
        [vec![&zeros[..]], vec![&uncommitted], vec![&uncommitted, &stale, &zeros], vec![&stale, &zeros]]
    {
        let found = judge(&[database, &tail.concat()].concat());
        assert!(matches!(found, Verdict::Unhashed), "{} more pages: {found:?}", tail.len());
    }

    let mut malformed = database.to_vec();
    malformed[5 * PAGE + 9] ^= 1;
    assert!(matches!(judge(&malformed), Verdict::Damaged(error) if error.to_string().contains("page 5")));
}

fn restore(bytes: &[u8], bump_revision: u64) -> Store {
    let (disk, from) = (disk_with(bytes), Path::new(FROM));
    let options = Import { bump_revision, ..Import::new(Arc::new(disk.clone()), "d/db".into()) };
    match format_of(&disk, from).unwrap() {
        Format::Image => restore_image(from, &options, &mut |_, _| {}).unwrap(),
        _ => drop(import_unjudged(&BoltFile::open(&disk, from).unwrap(), &options, &mut |_, _| {}).unwrap()),
    }
    Store::open(sim_options(&disk)).unwrap()
}

/// Hosts of one cluster may restore the same snapshot in different formats.
#[test]
fn both_formats_restore_to_the_same_store_with_and_without_bumps() {
    let mut root = store(&mut Rng::new(seed(2))).reader().root();
    for bump in [0, 1000, 1, 0] {
        let [from_image, from_bolt] =
            [as_image(root.clone()), as_bolt(root.clone())].map(|it| restore(&it, bump));
        let revision = root.view().revision() + bump as i64;
        let compacted = if bump > 0 { revision } else { root.view().compact_revision() };
        for store in [&from_image, &from_bolt] {
            store.check().unwrap();
            assert_eq!((store.view().revision(), store.view().compact_revision()), (revision, compacted));
            assert_eq!(store.applied(), (500, 7));
        }
        for tree in TreeId::ALL {
            let sums = |store: &Store| store.view().sums(tree, None, None).unwrap();
            assert_eq!(sums(&from_image), sums(&from_bolt), "{tree:?} after a bump by {bump}");
        }
        root = from_image.reader().root();
    }
}

fn content(file: &dyn trilith_disk::File) -> Vec<u8> {
    let mut bytes = vec![0; file.len().unwrap() as usize];
    // Reads that begin and end anywhere.
    for (i, part) in bytes.chunks_mut(PAGE + 1111).enumerate() {
        file.read_exact_at(part, (i * (PAGE + 1111)) as u64).unwrap();
    }
    bytes
}

#[test]
fn fuzz_the_view_of_an_image_equals_its_installed_store_or_both_are_refused() {
    let image = as_image(store(&mut Rng::new(seed(3))).reader().root());
    let is_accepted = |bytes: &[u8]| {
        let disk = disk_with(bytes);
        let installed = install_image(&disk, FROM.as_ref(), "d/db".as_ref());
        let installed =
            installed.ok().map(|()| content(&*disk.open("d/db".as_ref(), Open::ReadOnly).unwrap()));
        assert!(view_image(&disk, FROM.as_ref()).ok().map(|view| content(&*view)) == installed);
        installed.is_some()
    };
    assert!(is_accepted(&image));
    trilith_testkit::fuzz("image", 100, 1 << 30, |rng| {
        let mut bytes = image.clone();
        trilith_testkit::mutate(&mut bytes, PAGE, rng);
        is_accepted(&bytes);
        assert_eq!(matches!(judge(&bytes), Verdict::Verified), bytes == image);
    });
}
