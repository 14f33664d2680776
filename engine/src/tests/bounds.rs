//! Pages with keys outside of the range that their parent branch gives them, under valid checksums. Whichever way
//! leads to such a page, its first reader gets an error. All other pages stay readable.

use std::collections::BTreeMap;

use trilith_disk::sim::SimDisk;
use trilith_testkit::TempDir;

use super::durable::{checkpoint, real_options};
use super::fuzz::{ValidFile, on_disk};
use super::model::sim_options;
use crate::page::{PAGE, PageView};
use crate::tree::node::NodeRef;
use crate::tree::search::{KEY_BOUNDS, Tree};
use crate::{Options, Scrub, Store, StoreError, TreeId};

const TREE: TreeId = TreeId::Auth;
/// Length of the common prefix. It makes all key heads equal and branches narrow.
const SHARED_PREFIX_BYTES: usize = 700;

fn key(n: u32) -> Vec<u8> {
    [&[b'k'; SHARED_PREFIX_BYTES][..], &n.to_be_bytes()].concat()
}

/// A leaf: its page number and its keys.
struct Leaf {
    page: usize,
    keys: Vec<Vec<u8>>,
}

fn leaves<'a>(tree: &Tree<'a>, node: NodeRef<'a>, into: &mut Vec<Leaf>) {
    let page = node.page();
    if page.is_leaf() {
        let keys = (0..page.count()).map(|i| page.key(i).0.to_vec()).collect();
        return into.push(Leaf { page: page.id() as usize, keys });
    }
    (0..page.count()).for_each(|i| leaves(tree, tree.child(&node, i).unwrap(), into));
}

/// Makes a store with a tree of four levels. Returns its file, and its leaves from left to right.
fn store() -> (ValidFile, Vec<Leaf>) {
    let disk = SimDisk::new();
    let mut store = Store::open(sim_options(&disk)).unwrap();
    for n in 1..=200 {
        store.insert(TREE, &key(n * 10), b"value").unwrap();
    }
    checkpoint(&mut store);
    let valid = ValidFile::of(&disk, store, |_| false);
    let store = Store::open(sim_options(&on_disk(&valid.bytes))).unwrap();
    let (tree, root) = store.state.tree(TREE);
    let top = tree.top(root).unwrap().unwrap();
    assert!(top.page().level() >= 3);
    let mut found = Vec::new();
    leaves(&tree, top, &mut found);
    (valid, found)
}

/// Replaces a key in a leaf. Returns the file, with valid checksums.
fn with_key(valid: &ValidFile, leaf: &Leaf, cell: usize, key: &[u8]) -> Vec<u8> {
    let mut bytes = valid.bytes.clone();
    let page = &mut bytes[leaf.page * PAGE..][..PAGE];
    let location = PageView(page).key_range(cell).0;
    page[location].copy_from_slice(key);
    assert_eq!(PageView(page).validate(), Ok(()), "the page alone is valid");
    valid.fix_checksums(&mut bytes);
    bytes
}

fn is_out_of_bounds<T>(read: Result<T, StoreError>, leaf: &Leaf) -> bool {
    match read {
        Ok(_) => false,
        Err(StoreError::Corrupt { page, field: KEY_BOUNDS, .. }) if page == leaf.page as u64 => true,
        Err(error) => panic!("another error: {error}"),
    }
}

type Read = fn(&mut Store, &[u8]) -> Result<(), StoreError>;

const READS: [(&str, Read); 4] = [
    ("get", |store, key| store.view().get(TREE, key).map(drop)),
    ("seek", |store, key| store.view().seek(TREE, key).map(drop)),
    ("seek_before", |store, key| store.view().seek_before(TREE, key).map(drop)),
    ("scan", |store, _| {
        let mut cursor = store.view().seek(TREE, b"")?;
        while cursor.key().is_some() {
            cursor.next()?;
        }
        Ok(())
    }),
];

/// Moves a key in each leaf out of the leaf's range, one at a time.
fn every_leaf(options: &mut dyn FnMut(&[u8]) -> Options) {
    let (valid, leaves) = store();
    for (n, leaf) in leaves.iter().enumerate() {
        let (last, middle) = (leaf.keys.len() - 1, leaf.keys[leaf.keys.len() / 2].clone());
        let mut changes = BTreeMap::new();
        if n > 0 {
            changes.insert(0, key(1));
        }
        if n + 1 < leaves.len() {
            changes.insert(last, key(u32::MAX));
        }
        for (cell, moved) in changes {
            let options = options(&with_key(&valid, leaf, cell, &moved));
            for (name, read) in READS {
                let mut store = Store::open(options.clone()).unwrap();
                assert!(is_out_of_bounds(read(&mut store, &middle), leaf), "{name}, leaf {n}, cell {cell}");
                let again = read(&mut store, &middle);
                assert!(is_out_of_bounds(again, leaf), "{name} again, leaf {n}, cell {cell}");
                assert_eq!(store.take_damage().len(), 1);
                assert!(store.check().is_err());
            }
            let store = Store::open(options).unwrap();
            for (other, leaf) in leaves.iter().enumerate().filter(|(other, _)| *other != n) {
                for key in &leaf.keys {
                    let found = store.view().get(TREE, key).unwrap();
                    assert_eq!(found.as_deref(), Some(&b"value"[..]), "leaf {other} beside {n}");
                }
            }
        }
    }
}

#[test]
fn the_first_read_refuses_keys_out_of_bounds() {
    every_leaf(&mut |bytes| sim_options(&on_disk(bytes)));
}

#[test]
fn the_first_read_of_a_real_file_refuses_keys_out_of_bounds() {
    let dir = TempDir::new("bounds");
    every_leaf(&mut |bytes| {
        let options = real_options(&dir, true);
        std::fs::write(&options.path, bytes).unwrap();
        options
    });
}

/// The scrub finds the page even if it has been read before, and continues.
#[test]
fn the_scrub_finds_keys_out_of_bounds() {
    let (valid, leaves) = store();
    let scrub = |bytes: &[u8]| {
        let store = Store::open(sim_options(&on_disk(bytes))).unwrap();
        let (mut scrub, root) = (Scrub::default(), store.reader().root());
        // In pieces, so that it has to resume in the middle of a tree.
        while !scrub.run(&root, 1 << 15).ended_pass {}
        store.take_damage()
    };
    assert_eq!(scrub(&valid.bytes), []);
    for (n, leaf) in leaves.iter().enumerate() {
        let last = n + 1 == leaves.len();
        let (cell, moved) = if last { (0, key(1)) } else { (leaf.keys.len() - 1, key(u32::MAX)) };
        let damage = scrub(&with_key(&valid, leaf, cell, &moved));
        let [found] = &damage[..] else { panic!("{damage:?}") };
        assert!(found.page == leaf.page as u64 && found.message.contains(KEY_BOUNDS), "{found:?}");
    }
}

/// The writer checks a page against the range given by its parent, and writes nothing if it is wrong.
#[test]
fn the_writer_refuses_keys_out_of_bounds() {
    let (valid, leaves) = store();
    let mut refused = 0;
    for (n, leaf) in leaves.iter().enumerate().take(leaves.len() - 1) {
        let bytes = with_key(&valid, leaf, leaf.keys.len() - 1, &key(u32::MAX));
        let mut store = Store::open(sim_options(&on_disk(&bytes))).unwrap();
        let mut beside = leaf.keys[0].clone();
        beside.push(0);
        refused += usize::from(is_out_of_bounds(store.insert(TREE, &beside, b"new"), leaf));
        assert!(store.check().is_err(), "leaf {n}");
    }
    // All leaves except the last one of each parent.
    assert!(refused * 3 > leaves.len() * 2, "{refused} of {}", leaves.len());
}

/// Reads that know the range of a page and reads that do not return the same. After a scan, every page has been
/// checked.
#[test]
fn a_scan_verifies_every_page() {
    let (valid, leaves) = store();
    let disk = on_disk(&valid.bytes);
    let options = Options { cache_bytes: 64 << 20, ..sim_options(&disk) };
    let store = Store::open(options).unwrap();
    let sums = store.view().sums(TREE, Some(&key(55)), Some(&key(1555))).unwrap();
    assert_eq!(sums.count, 150);
    let mut cursor = store.view().seek(TREE, b"").unwrap();
    while cursor.key().is_some() {
        cursor.next().unwrap();
    }
    assert!(store.cached_bytes() > leaves.len() * PAGE);
    let known = store.cached_bytes();
    store.check().unwrap();
    assert_eq!(store.cached_bytes(), known, "the check has read nothing for the first time");
}
