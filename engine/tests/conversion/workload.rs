//! The content of `tests/stores/engine-format-3.zst`, which is the file that [`fill`] has left with the engine of
//! release 0.2. It has a dictionary, large keys, many versions, an unfinished compaction and an index delta.

use trilith_engine::{KeyRange, Maintenance, Store, TreeId};
use trilith_testkit::Rng;

pub(crate) fn fill(store: &mut Store) {
    let mut rng = Rng::new(1);
    let template: Vec<u8> = rng.bytes(6000).iter().map(|byte| b'a' + byte % 16).collect();
    for n in 0..750 {
        store.txn().put(format!("/similar/{n}").as_bytes(), &template, 0).unwrap();
    }
    store.shrink_now();
    store.maintain(Maintenance::Routine).unwrap();

    change(store, &mut rng, 1000);
    store.insert(TreeId::Members, b"member", &template).unwrap();
    store.compact(1000).unwrap();
    store.checkpoint().unwrap();

    change(store, &mut rng, 30);
    store.set_applied(77, 5);
    store.set_counter(3, 0xfeed);
    store.publish();
    let done = store.begin_light_checkpoint().unwrap().run().unwrap();
    store.finish_checkpoint(done).unwrap();
}

fn change(store: &mut Store, rng: &mut Rng, transactions: usize) {
    for _ in 0..transactions {
        let mut txn = store.txn();
        for _ in 0..=rng.below(2) {
            let n = if rng.one_in(4) { 1 } else { rng.below(200) };
            let key = format!("/{n}/{}", "k".repeat(if n % 40 == 0 { 2000 } else { n % 30 })).into_bytes();
            match rng.one_in(if n == 1 { 60 } else { 5 }) {
                true => _ = txn.delete_range(KeyRange { start: &key, end: None }).unwrap(),
                false => txn.put(&key, &vec![b'v'; rng.pick(&[0, 9, 300, 700])], rng.between(-1, 2)).unwrap(),
            }
        }
    }
}
