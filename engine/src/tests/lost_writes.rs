//! A disk that loses or misdirects a write: reads return the right data or an error, a peer repairs the rest, and a
//! salvage returns no wrong value.

use std::collections::BTreeMap;
use std::path::Path;

use trilith_disk::sim::{SimDisk, WriteFault};
use trilith_disk::{Disk, Open};
use trilith_testkit::{Rng, seeds};

use super::model::sim_options;
use super::repair::{assert_same, fetch, install, scrub, settle};
use super::usage::ALL;
use crate::page::order::Order;
use crate::page::{PAGE, PageView};
use crate::salvage::{DamagedFile, KeyState};
use crate::{KeyRange, Options, Store, StoreError, TreeId};

const ROUNDS: u64 = 8;

fn open(disk: &SimDisk) -> Store {
    Store::open(sim_options(disk)).unwrap()
}

/// Applies the round after the store's last one, and writes a checkpoint. Later rounds reuse freed pages.
fn apply_round(store: &mut Store, seed: u64) -> Result<(), StoreError> {
    let round = store.applied().0 + 1;
    let mut rng = Rng::new(seed * 100 + round);
    let key = |n: usize| format!("{}{n:03}", "k".repeat(250)).into_bytes();

    for _ in 0..rng.pick(&[3, 30, 200]) {
        let len = rng.pick(&[10, 100, 100, 700]);
        store.txn().put(&key(rng.below(400)), &rng.bytes(len), rng.between(0, 2))?;
    }
    if rng.one_in(2) {
        let first = rng.below(300);
        store.txn().delete_range(KeyRange { start: &key(first), end: Some(&key(first + 100)) })?;
        store.txn().put(b"last", b"", 0)?;
        store.compact(store.view().revision())?;
        while !store.compact_step(10_000)? {}
    }

    store.set_applied(round, 1);
    store.publish();
    let job = if rng.one_in(2) { store.begin_light_checkpoint() } else { store.begin_checkpoint() };
    store.finish_checkpoint(job.unwrap().run()?).map(drop)
}

/// An intact disk after each number of rounds.
fn intact_disks(seed: u64) -> Vec<SimDisk> {
    let disk = SimDisk::new();
    let mut store = open(&disk);
    let mut disks = vec![disk.fork()];
    for _ in 0..ROUNDS {
        apply_round(&mut store, seed).unwrap();
        disks.push(disk.fork());
    }
    disks
}

fn pairs(store: &Store) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, StoreError> {
    let view = store.view();
    view.keys(ALL, 0)?
        .map(|meta| meta.and_then(|meta| Ok((meta.key.to_vec(), view.pair(&meta)?.to_vec()))))
        .collect()
}

/// Restarts on a disk that has had a fault, repairs it, and applies the remaining rounds.
fn assert_recovers(disk: &SimDisk, intact: &[SimDisk], seed: u64, fault: WriteFault) {
    let mut store = match Store::open(sim_options(disk)) {
        Ok(store) => store,
        // It may have hit pages that both checkpoints need. A member then fetches a whole store.
        Err(error) => return assert!(fault != WriteFault::Lost && error.damaged_page().is_some(), "{error}"),
    };
    let peer = open(&intact[store.applied().0 as usize].fork());
    match pairs(&store) {
        Ok(found) => assert!(found == pairs(&peer).unwrap()),
        Err(error) => assert!(error.damaged_page().is_some(), "{error}"),
    }

    while let damage = scrub(&store)
        && !damage.is_empty()
    {
        let mut repair = fetch(&store, damage, &peer);
        install(&mut store, &mut repair);
    }
    while store.applied().0 < ROUNDS {
        apply_round(&mut store, seed).unwrap();
    }
    store.rewrite_checkpoints();
    settle(&mut store, disk);
    assert_same(&store, &open(&intact[ROUNDS as usize].fork()));
}

#[test]
fn any_write_of_a_checkpoint_may_be_lost_or_misdirected() {
    for seed in seeds(0..2) {
        let mut rng = Rng::new(seed);
        let intact = intact_disks(seed);
        for (before, is_lost) in
            intact[..ROUNDS as usize].iter().flat_map(|disk| [(disk, true), (disk, false)])
        {
            for write in 0.. {
                let disk = before.fork();
                let mut store = open(&disk);
                let fault = if is_lost {
                    WriteFault::Lost
                } else {
                    WriteFault::Misdirected(rng.between(-40, 40) * PAGE as i64)
                };
                disk.spoil_write(write, fault);
                apply_round(&mut store, seed).unwrap();
                if disk.will_spoil_write() {
                    break;
                }
                assert_recovers(&disk.fork(), &intact, seed, fault);
            }
        }
    }
}

/// A copy of a disk in which a run of pages is as it was on an earlier one.
fn with_old_pages(new: &SimDisk, old: &SimDisk, rng: &mut Rng) -> SimDisk {
    let disk = new.fork();
    let [to, from] = [&disk, old].map(|disk| disk.open(Path::new("d/db"), Open::Existing).unwrap());
    let end = open(&new.fork()).size_bytes().min(from.len().unwrap()) as usize / PAGE;
    let first = 2 + rng.below(end - 2);
    let mut bytes = vec![0; rng.pick(&[1, 4, 16, 64]).min(end - first) * PAGE];
    from.read_exact_at(&mut bytes, (first * PAGE) as u64).unwrap();
    to.write_all_at(&bytes, (first * PAGE) as u64).unwrap();
    disk
}

/// Returns the number of keys that a salvage has proven, and whether it has lost anything.
fn assert_salvages(disk: &SimDisk, expected: &BTreeMap<Vec<u8>, Vec<u8>>) -> (usize, bool) {
    let mut out = open(&SimDisk::new());
    let mut states = BTreeMap::new();
    let report = &mut |key: &[u8], state| {
        states.insert(key.to_vec(), state);
        Ok(())
    };
    let file = DamagedFile::open(&sim_options(disk)).unwrap();
    let gaps = file.copy(0, (&mut out, open(&SimDisk::new())), &|_, _| Ok(()), report).unwrap();

    let is_proven = |key: &&Vec<u8>| match states.get(*key) {
        Some(state) => *state == KeyState::Known,
        None => !gaps.ranges.iter().any(|range| range.contains(Order::Bytes, key)),
    };
    let found = pairs(&out).unwrap();
    for key in found.keys().chain(expected.keys()).filter(is_proven) {
        assert!(found.get(key) == expected.get(key), "{}", key.escape_ascii());
    }
    (found.keys().filter(is_proven).count(), gaps.has_lost_history)
}

#[test]
fn a_salvage_returns_no_wrong_value_from_a_thousand_stores() {
    for seed in seeds(0..20) {
        let mut rng = Rng::new(seed);
        let intact = intact_disks(seed);
        let mut outcomes = Vec::new();
        for _ in 0..50 {
            let round = 4 + rng.below(ROUNDS as usize - 3);
            let disk = with_old_pages(&intact[round], &intact[round - 1 - rng.below(3)], &mut rng);
            outcomes.push(assert_salvages(&disk, &pairs(&open(&intact[round].fork())).unwrap()));
        }
        assert!(outcomes.iter().any(|(proven, _)| *proven > 0));
        assert!(outcomes.iter().any(|(_, has_lost)| *has_lost), "the damage matters");
    }
}

/// A copy of a disk in which these pages are zeros.
fn without_pages(disk: &SimDisk, pages: &[u64]) -> SimDisk {
    let disk = disk.fork();
    let file = disk.open(Path::new("d/db"), Open::Existing).unwrap();
    pages.iter().for_each(|page| file.write_all_at(&[0; PAGE], page * PAGE as u64).unwrap());
    disk
}

#[test]
fn an_older_value_that_ends_with_its_own_checksum_is_damage() {
    for checksum in [crc32c::crc32c, crc32fast::hash] {
        let [old, new] = [1, 2].map(|seed| {
            let bytes = Rng::new(seed).bytes(5000);
            [&bytes[..], &checksum(&bytes).to_le_bytes()].concat()
        });
        let disk = SimDisk::new();
        let mut store = open(&disk);
        store.insert(TreeId::Meta, b"k", &new).unwrap();
        store.checkpoint().unwrap();
        drop(store);

        let file = disk.open(Path::new("d/db"), Open::Existing).unwrap();
        let mut content = vec![0; file.len().unwrap() as usize];
        file.read_exact_at(&mut content, 0).unwrap();
        let at = content.windows(new.len()).position(|bytes| bytes == new).unwrap();
        file.write_all_at(&old, at as u64).unwrap();
        assert!(matches!(open(&disk).view().get(TreeId::Meta, b"k"), Err(StoreError::Corrupt { .. })));
    }
}

#[test]
fn a_salvage_ignores_the_spare_meta_page_of_a_deleted_store() {
    let [own, deleted] = [1, 2].map(|id| {
        let disk = SimDisk::new();
        let mut store = open(&disk);
        store.set_counter(crate::HISTORY_ID, id);
        store.set_applied(id, 1);
        store.insert(TreeId::Meta, b"k", b"v").unwrap();
        (0..2 * id).for_each(|_| _ = store.checkpoint().unwrap());
        without_pages(&disk, &[0])
    });
    let file = |disk: &SimDisk| disk.open(Path::new("d/db"), Open::Existing).unwrap();
    let spare_at = 63 * PAGE as u64;
    let mut spare = [0; PAGE];
    file(&deleted).read_exact_at(&mut spare, spare_at).unwrap();
    assert!(spare.starts_with(b"TRILITH"));
    file(&own).write_all_at(&spare, spare_at).unwrap();

    assert_eq!(DamagedFile::open(&sim_options(&own)).unwrap().checkpoints(), [Some((1, 1))]);
}

#[test]
fn a_salvage_finds_the_live_leaves_below_a_lost_branch() {
    let disk = SimDisk::new();
    let mut store = open(&disk);
    for id in 0..6000u64 {
        store.insert(TreeId::Lease, &id.to_be_bytes(), b"a lease").unwrap();
    }
    store.checkpoint().unwrap();
    for id in 0..3000u64 {
        store.remove(TreeId::Lease, &id.to_be_bytes()).unwrap();
    }
    store.checkpoint().unwrap();

    let root = store.checkpoints.durable.roots[TreeId::Lease as usize].unwrap();
    let file = DamagedFile::open(&sim_options(&without_pages(&disk, &[root.page]))).unwrap();
    let mut out = open(&SimDisk::new());
    let gaps = file.copy(0, (&mut out, open(&SimDisk::new())), &|_, _| Ok(()), &mut |_, _| Ok(())).unwrap();
    assert!(gaps.trees.is_empty());
    out.checkpoint().unwrap();
    assert_eq!(out.view().sums(TreeId::Lease, None, None).unwrap(), root.sums);
}

#[test]
fn a_salvage_takes_no_failed_put_for_the_value_with_the_same_checksum() {
    for (len, prefix) in [(100, ""), (100, "v1"), (2000, ""), (2000, "v1")] {
        let [stored, failed] = [1, 2].map(|byte| {
            let payload = vec![byte; len];
            [prefix.as_bytes(), &payload, &crc32c::crc32c(&payload).to_le_bytes()].concat()
        });
        let disk = SimDisk::new();
        let mut store = open(&disk);
        store.txn().put(b"k", &stored, 0).unwrap();
        store.checkpoint().unwrap();

        // A large value is written just before its leaf.
        let leaf = store.checkpoints.durable.roots[TreeId::Key as usize].unwrap().page;
        let damaged = without_pages(&disk, &[leaf - u64::from(len > 1000)]);
        let mut states = Vec::new();
        let report = &mut |_: &[u8], state| {
            states.push(state);
            Ok(())
        };
        let logged = &|_: &[u8], each: &mut dyn FnMut(&[u8]) -> bool| {
            if each(&failed) {
                each(&stored);
            }
            Ok(())
        };
        let file = DamagedFile::open(&sim_options(&damaged)).unwrap();
        file.copy(0, (&mut open(&SimDisk::new()), open(&SimDisk::new())), logged, report).unwrap();
        assert_eq!(states, [KeyState::ValueLost], "{len} bytes after {prefix:?}");
    }
}

#[test]
fn a_salvage_takes_no_value_from_the_blocks_of_a_deleted_store() {
    // Values that end with their own checksum all have the same sums.
    let [old, new] =
        [b"old", b"new"].map(|value| [&value[..], &crc32c::crc32c(value).to_le_bytes()].concat());
    let cases: [&[&[u8]]; 4] =
        [&[b"k", b"earlier"], &[b"k", &old], &[b"k", b"other length"], &[b"k", &old, b"other", &old]];
    for earlier in cases {
        let disk = SimDisk::new();
        let [_, leaf] = [("d/deleted", earlier), ("d/db", &[b"k", &new])].map(|(path, pairs)| {
            let mut store = Store::open(crate::Options { path: path.into(), ..sim_options(&disk) }).unwrap();
            let mut txn = store.txn();
            pairs.chunks(2).for_each(|pair| txn.put(pair[0], pair[1], 0).unwrap());
            txn.end();
            store.checkpoint().unwrap();
            store.checkpoints.durable.roots[TreeId::Key as usize].unwrap().page * PAGE as u64
        });
        let mut block = [0; PAGE];
        disk.open(Path::new("d/deleted"), Open::Existing).unwrap().read_exact_at(&mut block, leaf).unwrap();
        disk.open(Path::new("d/db"), Open::Existing).unwrap().write_all_at(&block, leaf).unwrap();

        let mut states = Vec::new();
        let report = &mut |_: &[u8], state| {
            states.push(state);
            Ok(())
        };
        let file = DamagedFile::open(&sim_options(&disk)).unwrap();
        file.copy(0, (&mut open(&SimDisk::new()), open(&SimDisk::new())), &|_, _| Ok(()), report).unwrap();
        assert_eq!(states, [KeyState::ValueLost], "{earlier:?}");
    }
}

#[test]
fn a_salvage_revives_no_key_whose_tombstone_only_the_delta_had() {
    let disk = SimDisk::new();
    let mut store = open(&disk);
    store.txn().put(b"deleted", b"old", 0).unwrap();
    store.txn().put(b"kept", b"old", 0).unwrap();
    for n in 0..1000 {
        store.txn().put(format!("key/{n}").as_bytes(), &Rng::new(n).bytes(100), 0).unwrap();
    }
    store.checkpoint().unwrap();
    store.txn().delete_range(KeyRange { start: b"deleted", end: None }).unwrap();
    let tombstone = store.view().last(TreeId::Key).unwrap().key().unwrap().to_vec();
    let put = store.view().seek(TreeId::Key, b"").unwrap().key().unwrap().to_vec();
    for n in 0..100 {
        store.txn().put(b"later", &Rng::new(n).bytes(100), 0).unwrap();
    }

    // The compaction has passed the history, but not yet the index.
    store.compact(store.view().revision()).unwrap();
    store.remove(TreeId::Key, &put).unwrap();
    store.remove(TreeId::Key, &tombstone).unwrap();
    store.publish();
    let done = store.begin_light_checkpoint().unwrap().run().unwrap();
    store.finish_checkpoint(done).unwrap();

    let durable = &store.checkpoints.durable;
    let root = store.state.source.read(durable.roots[TreeId::Key as usize].unwrap().page, PAGE).unwrap();
    let (_, oldest) = PageView(&root).links().next().unwrap();
    let damaged = without_pages(&disk, &[durable.delta.as_ref().unwrap().root.page]);
    damaged
        .open(Path::new("d/db"), Open::Existing)
        .unwrap()
        .write_all_at(&[0; 100], oldest.offset())
        .unwrap();
    assert_salvages(&damaged, &pairs(&store).unwrap());
}

#[test]
fn a_salvage_during_a_compaction_revives_no_key() {
    let disk = SimDisk::new();
    let mut store = Store::open(Options { compress: false, ..sim_options(&disk) }).unwrap();
    let key = |n: usize| format!("key/{n:04}").into_bytes();
    for n in 0..18 * 100 {
        store.txn().put(&key(n % 100), b"old", 0).unwrap();
    }
    store.checkpoint().unwrap();
    store.txn().delete_range(ALL).unwrap();
    let deleted_at = store.view().revision();
    for n in 100..400 {
        store.txn().put(&key(n), b"new", 0).unwrap();
    }

    // The compaction has passed the history, but not yet the index.
    store.compact(store.view().revision()).unwrap();
    loop {
        let oldest = store.view().seek(TreeId::Key, b"").unwrap().key().unwrap().to_vec();
        if oldest[..8] > deleted_at.to_be_bytes()[..] {
            break;
        }
        store.remove(TreeId::Key, &oldest).unwrap();
    }
    store.checkpoint().unwrap();

    let expected = pairs(&store).unwrap();
    let [history, index] = [TreeId::Key, TreeId::Index].map(|tree| {
        let root = store.checkpoints.durable.roots[tree as usize].unwrap();
        let bytes = store.state.source.read(root.page, PAGE).unwrap();
        PageView(&bytes).links().map(|(_, leaf)| leaf.page).collect::<Vec<_>>()
    });
    for page in index {
        assert_salvages(&without_pages(&disk, &[history[1], page]), &expected);
    }
}

#[test]
fn a_rejected_checkpoint_does_not_return_after_its_pages_were_reused() {
    let disk = SimDisk::new();
    let mut store = open(&disk);
    let mut rng = Rng::new(1);
    let mut fill = |store: &mut Store| {
        for n in 0..100u32 {
            store.txn().put(&n.to_be_bytes(), &rng.bytes(700), 0).unwrap();
        }
        store.checkpoint().unwrap();
    };
    store.txn().put(b"first", b"value", 0).unwrap();
    store.checkpoint().unwrap();
    fill(&mut store);
    let root = store.checkpoints.durable.roots[TreeId::Index as usize].unwrap();
    drop(store);

    // The root is unreadable only during one opening.
    let disk = disk.fork();
    let path = sim_options(&disk).path;
    let flip = || disk.corrupt(&path, root.page * PAGE as u64 + 30, 1).unwrap();
    flip();
    let mut store = open(&disk);
    assert_eq!(store.view().revision(), 2);
    flip();

    let begin = disk.op_count();
    // Fewer pages than before, so that the rejected checkpoint's roots stay intact.
    store.txn().put(b"other", &Rng::new(2).bytes(3000), 0).unwrap();
    store.checkpoint().unwrap();
    for ops in begin..=disk.op_count() {
        open(&disk.killed(ops)).check().unwrap();
    }
}
