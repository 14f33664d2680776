//! The scrub finds all damage, and reports nothing else.

use std::os::unix::fs::FileExt;
use std::path::Path;

use trilith_disk::sim::SimDisk;
use trilith_testkit::Rng;
use trilith_testkit::TempDir;

use super::durable::{checkpoint, real_options};
use super::model::*;
use crate::page::PAGE;
use crate::tree::search::TreeRoot;
use crate::{Damage, Root, Scrub, Store, StoreError, TreeId};

/// Runs a whole pass over the newest root, in pieces. Returns the number of bytes read.
fn pass(store: &Store, scrub: &mut Scrub, piece: u64) -> u64 {
    let mut read = 0;
    for _ in 0..100_000 {
        let done = scrub.run(&store.reader().root(), piece);
        read += done.bytes;
        if done.ended_pass {
            return read;
        }
    }
    panic!("the pass does not end");
}

/// Bytes of the file that a root refers to: the tree, the page that an error must name, and the position.
type Target = (TreeId, u64, std::ops::Range<u64>);

pub(super) fn targets(root: &Root) -> Vec<Target> {
    let mut targets = Vec::new();
    for id in TreeId::ALL {
        let (tree, top) = root.0.tree(id);
        let TreeRoot::Disk(link) = top else { continue };
        let mut nodes = vec![(*link, tree.root_page(link).unwrap())];
        while let Some((link, node)) = nodes.pop() {
            targets.push((id, link.page, link.offset()..link.offset() + link.bytes().len() as u64));
            for (_, _, large) in node.page().large_refs() {
                let at = large.extent.page * PAGE as u64 + u64::from(large.at);
                targets.push((id, large.extent.page, at..at + u64::from(large.stored)));
            }
            nodes.extend(node.page().links().map(|(i, link)| (link, tree.child(&node, i).unwrap())));
        }
    }
    targets
}

#[test]
fn flipped_bits_are_found_and_named() {
    let mut rng = Rng::new(seed(40));
    let disk = SimDisk::new();
    let mut store = Store::open(sim_options(&disk)).unwrap();
    let mut model = Model::new();
    for _ in 0..6000 {
        change(&mut rng, &mut store, &mut model, 3000, true);
    }
    checkpoint(&mut store);
    let targets = targets(&store.reader().root());
    let mut scrub = Scrub::default();
    let read = pass(&store, &mut scrub, 50_000);
    assert_eq!(store.take_damage(), []);
    assert!(read > store.size_in_use_bytes() / 2 && read < store.size_in_use_bytes() * 3 / 2, "{read}");
    let path = Path::new("d/db");
    for _ in 0..model_ops(120) {
        let (tree, page, bytes) = targets[rng.below(targets.len())].clone();
        let at = bytes.start + rng.below((bytes.end - bytes.start) as usize) as u64;
        let mask = 1 << rng.below(8);
        disk.corrupt(path, at, mask).unwrap();
        pass(&store, &mut scrub, 1 << (10 + rng.below(12)));
        let found = store.take_damage();
        let [damage] = &found[..] else { panic!("{tree:?}, page {page}, byte {at}: {found:?}") };
        assert_eq!((damage.tree, damage.page), (tree, page), "byte {at}: {damage:?}");
        assert!(damage.message.contains("d/db: page ") && damage.message.contains("checksum"), "{damage:?}");
        disk.corrupt(path, at, mask).unwrap();
    }
    // Damages several pages at once. Those below a damaged branch can be found only after it is repaired.
    for _ in 0..40 {
        let (_, _, bytes) = &targets[rng.below(targets.len())];
        disk.corrupt(path, bytes.start, 1).unwrap();
    }
    pass(&store, &mut scrub, 1 << 20);
    assert!(!store.take_damage().is_empty());
}

/// Pages are freed, overwritten and truncated while the scrub reads from older roots.
#[test]
fn a_healthy_store_under_traffic_gives_no_alarm() {
    let mut rng = Rng::new(seed(41));
    let mut store = Store::open(sim_options(&SimDisk::new())).unwrap();
    let mut model = Model::new();
    let mut scrub = Scrub::default();
    let (mut passes, mut pieces) = (0, 0);
    for round in 0..model_ops(30_000) / 60 {
        let root = store.reader().root();
        for _ in 0..rng.below(3) {
            for _ in 0..rng.below(100) {
                change(&mut rng, &mut store, &mut model, 1500, round / 60 % 2 == 0);
            }
            if rng.one_in(2) {
                checkpoint(&mut store);
            }
        }
        store.publish();
        let job = if rng.one_in(2) { store.begin_checkpoint() } else { None };
        passes += usize::from(scrub.run(&root, rng.below(200_000) as u64).ended_pass);
        pieces += 1;
        if let Some(job) = job {
            let done = job.run().unwrap();
            scrub.run(&root, 50_000);
            store.finish_checkpoint(done).unwrap();
        }
        assert_eq!(store.take_damage(), [], "round {round}");
    }
    assert!(passes > 5 && pieces > 10 * passes, "{passes} passes, {pieces} pieces");
}

#[test]
fn damage_found_by_a_reader_is_reported_once() {
    let disk = SimDisk::new();
    let options = crate::Options { cache_bytes: 0, ..sim_options(&disk) };
    let mut store = Store::open(options).unwrap();
    store.insert(TreeId::Auth, b"k", &[7; 100]).unwrap();
    checkpoint(&mut store);
    let page = store.root_page(TreeId::Auth).unwrap();
    disk.corrupt(Path::new("d/db"), page * PAGE as u64 + 30, 1).unwrap();
    assert!(matches!(store.view().get(TreeId::Auth, b"k"), Err(StoreError::Corrupt { .. })));
    let found = store.take_damage();
    assert_eq!(found.iter().map(|d| (d.tree, d.page)).collect::<Vec<_>>(), [(TreeId::Auth, page)]);
    assert!(store.view().get(TreeId::Auth, b"k").is_err());
    assert_eq!(store.take_damage(), []);
}

/// The cache does not hide damage from the scrub, and the damage does not reach the cached copy.
#[test]
fn the_scrub_finds_damage_under_a_cached_page() {
    let dir = TempDir::new("scrub");
    let mut store = Store::open(real_options(&dir, true)).unwrap();
    for n in 0..2000u64 {
        store.insert(TreeId::Meta, &n.to_be_bytes(), &[1; 100]).unwrap();
    }
    checkpoint(&mut store);
    let root = store.reader().root();
    assert!(root.view().get(TreeId::Meta, &77u64.to_be_bytes()).unwrap().is_some());
    let page = store.root_page(TreeId::Meta).unwrap();
    let file = std::fs::OpenOptions::new().write(true).open(dir.join("db")).unwrap();
    file.write_all_at(&[0xff; 2], page * PAGE as u64 + 4090).unwrap();
    pass(&store, &mut Scrub::default(), 1 << 20);
    let [Damage { tree: TreeId::Meta, page: found, .. }] = store.take_damage()[..] else { panic!() };
    assert_eq!(found, page);
    assert_eq!(root.view().get(TreeId::Meta, &77u64.to_be_bytes()).unwrap().unwrap()[..], [1; 100]);
    store.state.source.invalidate(crate::page::extent::Extent::single(page));
    assert!(
        matches!(store.check(), Err(StoreError::Corrupt { .. })),
        "the page is verified when it is loaded again"
    );
}

#[test]
fn a_damaged_position_is_refused() {
    let bytes = Scrub::default().encode();
    assert_eq!(Scrub::decode(&bytes).unwrap().encode(), bytes);
    for at in 0..bytes.len() {
        let mut flipped = bytes.clone();
        flipped[at] ^= 1;
        assert!(Scrub::decode(&flipped).is_none() && Scrub::decode(&bytes[..at]).is_none());
    }
}
