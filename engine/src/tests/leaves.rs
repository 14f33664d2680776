//! Encoded leaves, and the pages that they share.

use trilith_disk::sim::SimDisk;
use trilith_testkit::{Rng, fuzz, mutate};

use super::durable::checkpoint;
use super::model::{seed, sim_options};
use crate::page::compress::Compressor;
use crate::page::encoded::{EncodedLeaf, decode, sealed_leaf_at};
use crate::page::order::Order;
use crate::page::{CellValue, PAGE, PageMut, PageView, Sums, leaf_cell_bytes};
use crate::{Maintenance, Store, TreeId};

fn entries(page: PageView<'_>) -> Vec<(&[u8], &[u8])> {
    let value = |i| if let CellValue::Inline(range) = page.value(i) { &page.0[range] } else { &[][..] };
    (0..page.count()).map(|i| (page.key(i).0, value(i))).collect()
}

#[test]
fn fuzz_encoded_leaves() {
    let mut compressor = Compressor::new(true);
    fuzz("encoded leaves", 3000, u64::MAX, |rng| {
        let mask = rng.pick(&[1, 15, 255]);
        let len_max = rng.pick(&[3, 40, 512]);
        let mut string = || (0..rng.below(len_max + 1)).map(|_| rng.next() as u8 & mask).collect::<Vec<u8>>();
        let sorted: std::collections::BTreeMap<_, _> =
            (0..2 * PAGE / (len_max + 11)).map(|_| (string(), string())).collect();

        let mut bytes = [0; PAGE];
        let mut page = PageMut(&mut bytes);
        page.init(TreeId::Key as u8, 0, Order::Bytes);
        for (key, value) in &sorted {
            if page.view().free_bytes() >= leaf_cell_bytes(key.len(), value.len()) {
                page.insert_inline(page.view().count(), key, value);
            }
        }

        let mut leaf = EncodedLeaf::new(page.view(), &mut compressor);
        let link = leaf.place(40_000, 7, Sums::default());
        let decoded = decode(leaf.bytes(), link.page).unwrap();
        assert_eq!(PageView(&decoded).validate(), Ok(()));
        assert_eq!(entries(PageView(&decoded)), entries(page.view()));
        assert_eq!(sealed_leaf_at(40_000, leaf.bytes()).unwrap().1.check, link.check);
        assert_eq!(sealed_leaf_at(40_000 + PAGE as u64, leaf.bytes()), None, "it is misdirected");

        let mut damaged = leaf.bytes().to_vec();
        mutate(&mut damaged, 8, rng);
        sealed_leaf_at(40_000, &damaged);
        let _ = decode(&damaged, link.page).map(|page| PageView(&page).validate());
    });
}

/// Narrow branches split often, while their leaves share pages.
#[test]
fn each_page_has_one_owner_after_branches_split_during_checkpoints() {
    let mut rng = Rng::new(seed(1));
    let mut store = Store::open(sim_options(&SimDisk::new())).unwrap();
    let mut insert = |store: &mut Store, keys| {
        for _ in 0..keys {
            store.insert(TreeId::Auth, &[vec![0; 400], rng.bytes(4)].concat(), b"").unwrap();
        }
        store.publish();
    };
    for _ in 0..20 {
        insert(&mut store, 200);
        let job = store.begin_checkpoint().unwrap();
        insert(&mut store, 50);
        store.finish_checkpoint(job.run().unwrap()).unwrap();
        store.check().unwrap();
    }
}

fn put_instance(store: &mut Store, n: u64) {
    let mut rng = Rng::new(n);
    let mut id = || format!("{:016x}{:016x}", rng.next(), rng.next());
    let key = format!("/services/production/{}/instances/{}", id(), id());
    store.txn().put(key.as_bytes(), b"10.0.0.1:80", 0).unwrap();
}

#[test]
fn small_keys_take_less_than_in_etcd_however_they_arrived() {
    const KEYS: u64 = 100_000;
    const ETCD_BYTES_PER_KEY: u64 = 173;

    let disk = SimDisk::new();
    let mut store = Store::open(sim_options(&disk)).unwrap();
    (0..KEYS - 6000).for_each(|n| put_instance(&mut store, n));
    // A trickle leaves most leaves of the index alone in their pages.
    for n in KEYS - 6000..KEYS {
        if n % 40 == 0 {
            checkpoint(&mut store);
            disk.settle();
        }
        put_instance(&mut store, n);
    }
    assert!(store.size_in_use_bytes() > KEYS * ETCD_BYTES_PER_KEY);

    for (level, percent) in [(Maintenance::Routine, 100), (Maintenance::Defragment, 80)] {
        store.maintain(level).unwrap();
        let bytes_per_key = store.size_in_use_bytes() / KEYS;
        assert!(bytes_per_key < ETCD_BYTES_PER_KEY * percent / 100, "{level:?}: {bytes_per_key}");
    }
}
