//! The sizes in the index agree with the pairs, and take few reads.

use std::sync::atomic::Ordering;

use prost::Message;
use trilith_disk::sim::SimDisk;
use trilith_proto::mvccpb::KeyValue;
use trilith_testkit::Rng;

use super::durable::checkpoint;
use super::model::{seed, sim_options};
use crate::{KeyRange, Store, TreeId, Usage, View};

pub(super) const ALL: KeyRange<'static> = KeyRange { start: b"", end: Some(b"") };

/// Long common prefixes make a small index deep. Some keys are large, and so are their separators.
fn key(rng: &mut Rng) -> Vec<u8> {
    let n = if rng.one_in(8) { 1 } else { rng.below(500) };
    format!("{}{n}", "k".repeat(if n % 50 == 0 { 1000 } else { [300, 20, 100][n % 3] })).into_bytes()
}

/// Applies the transaction that a seed stands for.
pub(super) fn write(store: &mut Store, seed: u64) {
    let mut rng = Rng::new(seed);
    let mut txn = store.txn();
    for _ in 0..=rng.below(6) {
        let key = key(&mut rng);
        let len = rng.pick(&[0, 1, 127, 128, 255, 256, 600]);
        match rng.one_in(5) {
            true => _ = txn.delete_range(KeyRange { start: &key, end: None }).unwrap(),
            false => txn.put(&key, &vec![1; len], rng.between(0, 2)).unwrap(),
        }
    }
    store.publish();
}

fn new_store() -> Store {
    let mut store = Store::open(sim_options(&SimDisk::new())).unwrap();
    (0..400).for_each(|seed| write(&mut store, seed));
    store
}

/// Compares the usage of a range with its pairs. No compaction may be running.
pub(super) fn assert_usage(view: View<'_>, range: KeyRange<'_>) {
    let size = |pair: &[u8]| KeyValue::decode(pair).map(|kv| (kv.key.len() + kv.value.len()) as u64).unwrap();
    let mut expected = Usage::default();
    let mut pairs = view.pairs();
    for meta in view.keys(range, 0).unwrap().map(Result::unwrap) {
        let pair = pairs.get(&meta).unwrap();
        assert_eq!(pairs.len_of(&meta).unwrap(), pair.len());
        expected.keys += 1;
        expected.live_bytes += size(&pair);
    }

    let changes = view.changes(0, i64::MAX).unwrap().map(Result::unwrap);
    let is_inside =
        |key: &[u8]| key >= range.start && range.end.is_some_and(|end| end.is_empty() || key < end);
    let total: u64 = changes.filter(|change| is_inside(&change.key)).map(|change| size(&change.kv)).sum();
    expected.history_bytes = total - expected.live_bytes;
    assert_eq!(view.usage(range).unwrap(), expected);
}

#[test]
fn usage_takes_four_descents_and_a_list_is_measured_without_the_history() {
    let mut rng = Rng::new(seed(63));
    let mut store = new_store();
    checkpoint(&mut store);

    let view = store.view();
    let reads = || store.state.source.pages_read.load(Ordering::Relaxed);
    let (tree, root) = view.tree(TreeId::Index);
    let height = tree.top(root).unwrap().unwrap().page().level() + 1;
    assert!(height >= 3);
    for _ in 0..20 {
        let start = key(&mut rng);
        let end = key(&mut rng);
        let before = reads();
        view.usage(KeyRange { start: &start, end: Some(&end) }).unwrap();
        assert!(reads() - before <= (4 * height).into());
        assert_usage(view, KeyRange { start: &start, end: Some(&end) });
    }

    let keys: Vec<_> = view.keys(ALL, 0).unwrap().map(Result::unwrap).collect();
    let before = reads();
    keys.iter().for_each(|meta| _ = view.pairs().len_of(meta).unwrap());
    assert_eq!(reads(), before);
}
