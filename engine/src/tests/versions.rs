//! Lists of versions: their encoding, and the races and repairs in which a list is closed.

use trilith_disk::sim::SimDisk;
use trilith_testkit::{Rng, fuzz, mutate};

use super::durable::checkpoint;
use super::repair::{assert_same, fetch, flip, install, node_at, open_uncached, scrub, settle};
use super::usage::write;
use crate::page::VALUE_INLINE_MAX;
use crate::tree::versions::{self, ListKey, Live, Version};
use crate::{KeyRange, Revision, Store, TreeId};

/// The changes of one key, with numbers of all sizes.
fn history(rng: &mut Rng) -> Vec<Version> {
    let mut all: Vec<Version> = Vec::new();
    for _ in 0..40 {
        let (before, old) = all.last().copied().unwrap_or_default();
        let at = Revision {
            main: before.main + 1 + (rng.number() >> 8) as i64,
            sub: (rng.number() as u32).into(),
        };
        let live = Live {
            create_revision: old.map_or(at.main, |old| old.create_revision),
            version: old.map_or(1, |old| old.version + 1),
            lease: old.filter(|_| rng.one_in(2)).map_or(rng.number() as i64, |old| old.lease),
            value_len: rng.number() as u32,
        };
        all.push((at, (old.is_none() || !rng.one_in(20)).then_some(live)));
    }
    all
}

fn list_of(all: &[Version]) -> Vec<u8> {
    let mut list = Vec::new();
    all.iter().for_each(|version| assert!(!versions::push(&list.clone(), *version, &mut list)));
    list
}

#[test]
fn fuzz_lists() {
    fuzz("version lists", 2000, u64::MAX, |rng| {
        for all in history(rng).chunk_by(|a, b| versions::continues(a.1, b.1)) {
            let mut list = list_of(all);
            let mut decoded = Vec::new();
            assert!(list.len() <= VALUE_INLINE_MAX);
            versions::decode(&list, &mut decoded).unwrap();
            assert_eq!(decoded, all);

            let kept = rng.below(all.len());
            let at = all[kept].0;
            assert_eq!(versions::before(&list, at), Some(all[..kept].last().copied()));
            assert_eq!(list[..versions::compacted_len(&list, None, at.main).unwrap()], list_of(&all[kept..]));

            mutate(&mut list, 4, rng);
            versions::decode(&list, &mut decoded);
            versions::before(&list, at);
            versions::was_live(&list, at);
            versions::sums(&[1], 20, &list);
            versions::push(&list, all[kept], &mut Vec::new());
            assert!(versions::compacted_len(&list, None, at.main) <= Some(list.len()));
        }
    });
}

#[test]
fn a_compaction_finds_a_list_that_was_closed_after_its_scan() {
    let put =
        |store: &mut Store, key: &[u8], puts| (0..puts).for_each(|_| store.txn().put(key, b"", 0).unwrap());
    let [raced, calm] = [true, false].map(|races| {
        let mut store = open_uncached(&SimDisk::new());
        put(&mut store, b"deleted", 1);
        store.txn().delete_range(KeyRange { start: b"deleted", end: None }).unwrap();
        put(&mut store, b"busy", 5);
        store.compact(store.view().revision()).unwrap();
        store.publish();

        let mut piece = store.begin_compaction().unwrap().unwrap().run().unwrap();
        if !races {
            store.remove_obsolete(&mut piece, usize::MAX).unwrap();
        }
        put(&mut store, b"deleted", 1);
        put(&mut store, b"busy", 40);
        store.remove_obsolete(&mut piece, usize::MAX).unwrap();
        store
    });
    assert_same(&raced, &calm);
}

/// Damages closed and open lists, and repairs them from a peer that `advance` has changed.
fn assert_repairs(advance: fn(&mut Store), reads_history: bool) {
    let original = SimDisk::new();
    let mut intact = open_uncached(&original);
    (0..1000).for_each(|seed| write(&mut intact, seed));
    checkpoint(&mut intact);
    let mut peer = open_uncached(&original.fork());
    advance(&mut peer);
    peer.publish();

    let hot = format!("{}1", "k".repeat(20)).into_bytes();
    for (name, level) in
        [(ListKey::before_closed(&hot), 0), (ListKey::open(&hot), 0), (ListKey::open(b""), 1)]
    {
        let disk = original.fork();
        let mut store = open_uncached(&disk);
        flip(&disk, node_at(&intact, TreeId::Index, level, &name.to_vec()).0.offset() + 20);
        let damage = scrub(&store);

        let reads = || store.state.source.pages_read.load(std::sync::atomic::Ordering::Relaxed);
        let before = reads();
        let mut repair = fetch(&store, damage, &peer);
        assert_eq!(reads() - before > 20, reads_history);

        install(&mut store, &mut repair);
        settle(&mut store, &disk);
        assert_same(&store, &intact);
    }
}

#[test]
fn a_peer_that_is_ahead_sends_the_lists_as_they_were() {
    assert_repairs(|peer| (1000..2000).for_each(|seed| write(peer, seed)), false);
}

/// A peer with an older format has none of the entries either.
#[test]
fn lists_that_the_peer_lacks_are_derived_from_the_history() {
    assert_repairs(|peer| peer.clear(TreeId::Index).unwrap(), true);
}
