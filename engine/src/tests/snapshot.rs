//! Snapshots in both formats: their verdicts, and that a restore gives the same store from either.

use std::path::Path;
use std::sync::Arc;

use sha2::{Digest, Sha256};
use trilith_disk::sim::{SimDisk, WriteFault};
use trilith_disk::{Disk, Open};
use trilith_testkit::Rng;

use super::image::chunks;
use super::model::{seed, sim_options};
use crate::bolt::{BoltFile, Export, Import, import_unjudged};
use crate::file::meta::Meta;
use crate::page::{PAGE, PageView};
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
    let disk: Arc<dyn Disk> = Arc::new(disk_with(bytes));
    verdict(&disk, FROM.as_ref(), &mut |_| {}).unwrap()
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
fn the_meta_pages_decide_whether_other_bytes_after_the_last_page_are_damage() {
    let copy = &ETCD_SNAPSHOT[..ETCD_SNAPSHOT.len() - HASH];
    // Only a commit can leave the newer meta page in second place. The pages keep their headers of 16 bytes.
    let mut committed = copy.to_vec();
    let (first, second) = committed.split_at_mut(PAGE);
    first[16..].swap_with_slice(&mut second[16..PAGE]);

    let zeros = [0; PAGE];
    let stale = Rng::new(1).bytes(PAGE);
    let uncommitted = [&(copy.len() as u64 / PAGE as u64).to_le_bytes(), &stale[8..]].concat();
    for (tail, may_be_hash) in [
        (vec![&zeros[..]], false),
        (vec![&uncommitted], false),
        (vec![&uncommitted, &stale, &zeros], false),
        (vec![&stale], true),
        (vec![&stale, &zeros], true),
    ] {
        let [of_database, of_copy] = [&committed, copy].map(|start| judge(&[start, &tail.concat()].concat()));
        assert!(matches!(of_database, Verdict::Unhashed), "{of_database:?}");
        assert_eq!(matches!(of_copy, Verdict::Damaged(_)), may_be_hash, "{of_copy:?}");
    }

    for (page, offset) in [(0, 40), (1, 40), (5, 9)] {
        let mut malformed = committed.clone();
        malformed[page * PAGE + offset] ^= 1;
        let place = format!("page {page}");
        assert!(matches!(judge(&malformed), Verdict::Damaged(error) if error.to_string().contains(&place)));
    }
}

#[test]
fn a_snapshot_that_is_cut_and_padded_with_zeros_does_not_end_like_a_database() {
    for (cut, is_database) in [(HASH, true), (HASH + PAGE, false)] {
        let mut bytes = ETCD_SNAPSHOT[..ETCD_SNAPSHOT.len() - cut].to_vec();
        bytes.resize(1 << 20, 0);
        let file = BoltFile::open(&disk_with(&bytes), FROM.as_ref()).unwrap();
        assert_eq!(file.ends_like_database().unwrap(), is_database);
    }
}

#[test]
fn a_store_that_would_open_at_an_older_checkpoint_is_damaged() {
    let disk = SimDisk::new();
    let options = sim_options(&disk);
    let mut store = Store::open(options.clone()).unwrap();
    for len in [1, 100_000] {
        store.txn().put(b"k", &Rng::new(1).bytes(len), 0).unwrap();
        store.checkpoint().unwrap();
    }
    drop(store);
    let whole = content(&*disk.open(&options.path, Open::ReadOnly).unwrap());
    assert!(matches!(judge(&whole), Verdict::Unhashed));

    assert!(matches!(judge(&whole[..20 * PAGE]), Verdict::Damaged(_)));
    for page in [0, 1] {
        let mut bytes = whole.clone();
        bytes[page * PAGE + 100] ^= 1;
        assert!(matches!(judge(&bytes), Verdict::Damaged(_)), "page {page}");
    }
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

/// Otherwise a second fault would take the bump back without an error.
#[test]
fn a_restore_with_a_lost_write_fails_unless_both_meta_pages_have_the_bump() {
    let root = store(&mut Rng::new(seed(2))).reader().root();
    let image = as_image(root.clone());
    for write in 0.. {
        let disk = disk_with(&image);
        disk.spoil_write(write, WriteFault::Lost);
        let options = Import { bump_revision: 1000, ..Import::new(Arc::new(disk.clone()), "d/db".into()) };
        let restored = restore_image(FROM.as_ref(), &options, &mut |_, _| {});
        if disk.will_spoil_write() {
            break;
        }
        if restored.is_err() {
            continue;
        }

        for slot in [0, 1] {
            let damaged = disk.fork();
            damaged.corrupt("d/db".as_ref(), slot * PAGE as u64 + 100, 1).unwrap();
            let Ok(store) = Store::open(sim_options(&damaged)) else { continue };
            assert_eq!(store.view().revision(), root.view().revision() + 1000, "write {write}, slot {slot}");
        }
    }
}

/// A lost write can expose the leaves of a store that was restored from a later snapshot, and then deleted.
#[test]
fn a_restored_store_disowns_the_leaves_of_a_later_image() {
    let mut store = Store::open(sim_options(&SimDisk::new())).unwrap();
    let [early, late] = [b"early", b"later"].map(|value| {
        store.txn().put(b"k", value, 0).unwrap();
        store.publish();
        let disk = disk_with(&as_image(store.reader().root()));
        view_image(&disk, FROM.as_ref(), &mut |_| {}).unwrap()
    });

    let history_leaf = |file: &dyn trilith_disk::File| {
        let page = Meta::newest(file).unwrap().roots[TreeId::Key as usize].unwrap().page;
        content(file)[page as usize * PAGE..][..PAGE].to_vec()
    };
    let writers = Meta::newest(&*early).unwrap().writers;
    assert!(writers.have_written(PageView(&history_leaf(&*early))));
    assert!(writers.rule_out(PageView(&history_leaf(&*late))));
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
        assert!(view_image(&disk, FROM.as_ref(), &mut |_| {}).ok().map(|view| content(&*view)) == installed);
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
