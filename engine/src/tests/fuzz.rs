//! Fuzzing of damaged stores with valid checksums, so that the damage reaches the code after the verification.
//! Whatever the file contains, opening, reading, checking and exporting the store return a result or an error. They do
//! not panic, loop, or use unbounded memory. (`fuzz_write.rs` writes to such stores.)
//!
//! The long form runs the same test for longer:
//!
//! ```text
//! TRILITH_FUZZ_SECONDS=600 cargo test --release -p trilith-engine --lib fuzz -- --nocapture
//! ```

use std::path::Path;

use trilith_disk::sim::SimDisk;
use trilith_disk::{Disk, Open};
use trilith_testkit::Rng;

use super::durable::checkpoint;
use super::index_delta::light_checkpoint;
use super::model::{Model, change, sim_options};
use super::whole_leaves::expand_leaves;
use crate::bolt::{BoltError, Export};
use crate::page::extent::{LARGE_REF_BYTES, stored_checksum};
use crate::page::{Link, Location, PAGE, PageView};
use crate::{KeyRange, Scrub, Store, StoreError, TreeId};

pub(super) const MEMORY_BYTES: u64 = 1 << 30;
/// The most entries that a scan reads: more than any of the unchanged stores has.
const ENTRIES_MAX: usize = 20_000;

/// The most chunks of 32 KiB read from an export.
const CHUNKS_MAX: usize = 500;

/// Offsets from `docs/format.md` of the fields that are corrected after a change.
const META_ROOTS: usize = 192;
const META_ROOT_BYTES: usize = 48;
const META_CHECK: usize = 4092;
const BITMAP_PAGES: [usize; 2] = [2, 4];
const BITMAP_CHECK: usize = 20;
const BITMAP_WORDS: usize = 32;
const META_BITMAPS_CHECK: usize = 56;
const SLOTS: usize = 32;
const LINK_AT: usize = 3;
const LINK_CHECK_AT: usize = 9;
const STORED_CRC_AT: usize = 20;

/// A page of a tree, and the location of its checksum.
struct TreePage {
    page: usize,
    level: u8,
    check_at: usize,
}

/// A large key or value, and the location of the reference to it.
struct LargePart {
    at: usize,
    bytes: usize,
    reference_at: usize,
}

/// A valid store file, and the locations of its pages and large values.
pub(super) struct ValidFile {
    pub(super) bytes: Vec<u8>,
    meta_slot: usize,
    pages: Vec<TreePage>,
    /// The links to encoded leaves, and the locations of their checksums.
    encoded: Vec<(Link, usize)>,
    large_refs: Vec<LargePart>,
}

fn put(bytes: &mut [u8], at: usize, number: &[u8]) {
    bytes.iter_mut().skip(at).zip(number).for_each(|(b, n)| *b = *n);
}

impl ValidFile {
    pub(super) fn new(seed: u64) -> ValidFile {
        let disk = SimDisk::new();
        let mut store = Store::open(sim_options(&disk)).unwrap();
        let mut rng = Rng::new(seed);
        let mut model = Model::new();
        for round in 0..3 {
            if round == 1 && seed.is_multiple_of(3) {
                super::dictionaries::add_dictionary(&mut store, 0);
            }
            match seed % 2 {
                0 => (0..120).for_each(|_| change(&mut rng, &mut store, &mut model, 200, true)),
                _ => history(&mut rng, &mut store, round),
            }
            checkpoint(&mut store);
        }
        if seed / 2 % 2 == 1 {
            (0..10).for_each(|_| change(&mut rng, &mut store, &mut model, 200, true));
            light_checkpoint(&mut store);
        }
        let valid = ValidFile::of(&disk, store, |link| link.check % 2 == 0);
        assert!(
            valid.pages.len() > 8 && valid.pages.last().unwrap().level > 0 && !valid.large_refs.is_empty()
        );
        valid
    }

    /// Reads the file of a store whose last checkpoint has everything. `keeps` selects leaves that stay encoded.
    pub(super) fn of(disk: &SimDisk, store: Store, keeps: fn(&Link) -> bool) -> ValidFile {
        let meta_slot = store.meta_slot() as usize;
        drop(store);
        let file = disk.open(Path::new("d/db"), Open::Existing).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_exact_at(&mut bytes, 0).unwrap();
        let meta = expand_leaves(&mut bytes, meta_slot, keeps);
        let mut valid =
            ValidFile { bytes, meta_slot, pages: Vec::new(), encoded: Vec::new(), large_refs: Vec::new() };
        for (tree, root) in meta.roots.iter().chain([&meta.delta]).enumerate() {
            if let Some(link) = root {
                valid.visit(*link, meta_slot * PAGE + META_ROOTS + META_ROOT_BYTES * tree + 8);
            }
        }
        valid.pages.sort_by_key(|page| page.level);
        // Correcting a valid file changes nothing.
        let mut again = valid.bytes.clone();
        valid.fix_checksums(&mut again);
        assert!(again == valid.bytes);
        valid
    }

    fn visit(&mut self, link: Link, check_at: usize) {
        if link.is_encoded() {
            return self.encoded.push((link, check_at));
        }
        let start = link.page as usize * PAGE;
        let bytes = self.bytes[start..][..PAGE].to_vec();
        let page = PageView(&bytes);
        self.pages.push(TreePage { page: link.page as usize, level: page.level(), check_at });
        let cell =
            |i: usize| usize::from(u16::from_le_bytes(bytes[SLOTS + 6 * i..][..2].try_into().unwrap()));
        for (i, part, large) in page.large_refs() {
            let key_end = page.key_range(i).0.end;
            let after_key = part == crate::page::extent::CellPart::Value && page.key_range(i).1;
            self.large_refs.push(LargePart {
                at: large.extent.page as usize * PAGE + large.at as usize,
                bytes: large.stored as usize,
                reference_at: start + key_end + if after_key { LARGE_REF_BYTES } else { 0 },
            });
        }
        for i in 0..if page.is_leaf() { 0 } else { page.count() } {
            let Location::Disk(child) = page.child(i) else { panic!("a page on disk") };
            self.visit(child, start + cell(i) + LINK_CHECK_AT);
        }
    }

    /// Recomputes every checksum from the leaves up to the meta page, and those of the bitmaps.
    pub(super) fn fix_checksums(&self, bytes: &mut [u8]) {
        for large in &self.large_refs {
            let stored = &bytes[large.at..][..large.bytes];
            let check = stored_checksum(stored, crc32c::crc32c(stored));
            put(bytes, large.reference_at + STORED_CRC_AT, &check.to_le_bytes());
        }
        for (link, check_at) in &self.encoded {
            let check = crc32c::crc32c(&bytes[link.page as usize * PAGE..][link.bytes()]);
            put(bytes, *check_at, &check.to_le_bytes());
        }
        for page in &self.pages {
            let check = crc32c::crc32c(&bytes[page.page * PAGE..][..PAGE]).to_le_bytes();
            put(bytes, page.check_at, &check);
        }
        for location in BITMAP_PAGES {
            let bitmap = &bytes[location * PAGE..][..2 * PAGE];
            let before = crc32c::crc32c(&bitmap[..BITMAP_CHECK]);
            let check = crc32c::crc32c_append(before, &bitmap[BITMAP_CHECK + 4..]).to_le_bytes();
            put(bytes, location * PAGE + BITMAP_CHECK, &check);
        }
        // The bitmap of the checkpoint is in its second slot.
        let check = crc32c::crc32c(&bytes[BITMAP_PAGES[1] * PAGE + BITMAP_WORDS..][..PAGE]);
        put(bytes, self.meta_slot * PAGE + META_BITMAPS_CHECK, &check.to_le_bytes());
        for slot in [0, 1] {
            let check = crc32c::crc32c(&bytes[slot * PAGE..][..META_CHECK]).to_le_bytes();
            put(bytes, slot * PAGE + META_CHECK, &check);
        }
    }

    /// Makes one random change to a page that is in use.
    pub(super) fn change(&self, bytes: &mut [u8], rng: &mut Rng) {
        match rng.below(10) {
            0 => self.change_meta(bytes, rng),
            1 => {
                let at = rng.pick(&BITMAP_PAGES) * PAGE + rng.below(2 * PAGE);
                put(bytes, at, &rng.number().to_le_bytes());
            }
            2 => {
                let large = &self.large_refs[rng.below(self.large_refs.len())];
                let within = rng.below(large.bytes);
                let len = 1 + rng.below(8.min(large.bytes - within));
                put(bytes, large.at + within, &rng.number().to_le_bytes()[..len]);
            }
            3 => {
                let large = &self.large_refs[rng.below(self.large_refs.len())];
                let (at, width) = rng.pick(&[(0, 6), (6, 2), (8, 4), (12, 4), (16, 4), (20, 4), (24, 4)]);
                put(bytes, large.reference_at + at, &rng.number().to_le_bytes()[..width]);
            }
            4 => {
                // Copies one page over another, with the number of the latter.
                let from = self.pages[rng.below(self.pages.len())].page;
                let to = self.pages[rng.below(self.pages.len())].page;
                bytes.copy_within(from * PAGE..(from + 1) * PAGE, to * PAGE);
                put(bytes, to * PAGE, &(to as u64).to_le_bytes());
            }
            5 if !self.encoded.is_empty() => {
                let (link, _) = rng.pick(&self.encoded);
                bytes[link.offset() as usize + rng.below(link.bytes().len())] = rng.number() as u8;
            }
            _ => self.change_page(bytes, rng),
        }
    }

    fn change_meta(&self, bytes: &mut [u8], rng: &mut Rng) {
        let (root, any) = (24 + rng.below(72), rng.below(512));
        let at = self.meta_slot * PAGE + 8 * rng.pick(&[2, 3, 4, 5, 6, 8, 9, root, any]);
        put(bytes, at, &rng.number().to_le_bytes()[..rng.pick(&[4, 8])]);
    }

    fn change_page(&self, bytes: &mut [u8], rng: &mut Rng) {
        // Prefers the upper levels, which have few pages.
        let from = if rng.one_in(3) { self.pages.len() * 9 / 10 } else { 0 };
        let start = self.pages[from + rng.below(self.pages.len() - from)].page * PAGE;
        let page = &mut bytes[start..start + PAGE];
        // An earlier change may have damaged the count.
        let count = PageView(page).count().clamp(1, (PAGE - SLOTS) / 6 - 1);
        let slot = SLOTS + 6 * rng.below(count);
        let cell = usize::from(u16::from_le_bytes([page[slot], page[slot + 1]])).min(PAGE - 48);
        match rng.below(7) {
            0 => put(page, 16 + rng.below(14), &rng.number().to_le_bytes()[..rng.pick(&[1, 2])]),
            1 => put(page, slot + rng.below(6), &rng.number().to_le_bytes()[..rng.pick(&[1, 2])]),
            2 => put(page, cell + rng.below(5), &rng.number().to_le_bytes()[..rng.pick(&[1, 2])]),
            3 => put(page, cell + LINK_AT, &(rng.below(200) as u64).to_le_bytes()[..6]),
            4 => put(page, cell + rng.below(52), &rng.number().to_le_bytes()[..rng.pick(&[4, 6, 8])]),
            5 => {
                let other = SLOTS + 6 * rng.below(count);
                let taken: [u8; 6] = page[slot..slot + 6].try_into().unwrap();
                page.copy_within(other..other + 6, slot);
                put(page, other, &taken);
            }
            _ => {
                let mut changed = page.to_vec();
                trilith_testkit::mutate(&mut changed, 64, rng);
                changed.resize(PAGE, 0);
                page.copy_from_slice(&changed);
            }
        }
    }
}

/// Writes transactions with large keys and values, leases, deletes and compactions.
fn history(rng: &mut Rng, store: &mut Store, round: usize) {
    for n in 0..80 {
        let mut txn = store.txn();
        for _ in 0..=rng.below(3) {
            let mut key = format!("key/{}", rng.below(60)).into_bytes();
            match rng.below(12) {
                0 => key.resize(800, b'x'),
                1 => key.resize(1200, b'y'),
                _ => {}
            }
            let value = vec![rng.next() as u8; if rng.one_in(8) { rng.below(6000) } else { rng.below(60) }];
            txn.put(&key, &value, rng.below(3) as i64).unwrap();
            if rng.one_in(6) {
                txn.delete_range(KeyRange { start: b"key/3", end: Some(b"key/35") }).unwrap();
            }
        }
        txn.end();
        if n == 40 && round > 0 {
            store.compact(store.view().revision() - 30).unwrap();
            while !store.compact_step(50).unwrap() {}
        }
    }
}

/// Asserts that damaged bytes on disk can cause this error.
pub(super) fn assert_caused_by_damage(error: &StoreError) {
    assert!(
        matches!(
            error,
            StoreError::Corrupt { .. }
                | StoreError::Unsupported { .. }
                | StoreError::Inconsistent(_)
                | StoreError::Compacted
                | StoreError::Future
        ),
        "no error that bytes on disk can cause: {error}"
    );
}

pub(super) fn allow<T>(result: Result<T, StoreError>) -> Option<T> {
    result.map_err(|error| assert_caused_by_damage(&error)).ok()
}

/// Reads all keys of a tree, up to the end or the first error.
fn scan(store: &Store, tree: TreeId) -> Result<Vec<Vec<u8>>, StoreError> {
    let mut keys = Vec::new();
    let mut cursor = store.view().seek(tree, b"")?;
    while let Some(key) = cursor.key().filter(|_| keys.len() < ENTRIES_MAX) {
        keys.push(key.to_vec());
        allow(cursor.value());
        allow(cursor.key_value());
        cursor.next()?;
    }
    Ok(keys)
}

fn scan_back(store: &Store, tree: TreeId) -> Result<Vec<Vec<u8>>, StoreError> {
    let mut keys = Vec::new();
    let mut cursor = store.view().last(tree)?;
    while let Some(key) = cursor.key().filter(|_| keys.len() < ENTRIES_MAX) {
        keys.push(key.to_vec());
        cursor.prev()?;
    }
    Ok(keys)
}

/// Calls all read functions. A store that passes the check must read the same forwards and backwards.
fn read(store: &Store, rng: &mut Rng) {
    let is_valid = allow(store.check()).is_some();
    for tree in TreeId::ALL {
        let (forward, back) = (scan(store, tree), scan_back(store, tree));
        if is_valid {
            let mut back = back.as_ref().unwrap().clone();
            back.reverse();
            assert!(*forward.as_ref().unwrap() == back, "a valid tree reads the same in both directions");
        }
        allow(back);
        let keys = allow(forward).unwrap_or_default();
        for _ in 0..4 {
            let len = rng.below(40);
            let mut key = keys.get(rng.below(keys.len())).cloned().unwrap_or_else(|| rng.bytes(len));
            if rng.one_in(2) {
                key.truncate(rng.below(key.len() + 1));
            }
            allow(store.view().get(tree, &key));
            allow(store.view().seek(tree, &key).map(|_| ()));
            allow(store.view().seek_before(tree, &key).map(|_| ()));
        }
    }
    read_revisions(store, rng);
    store.reader().root();
    let mut scrub = Scrub::default();
    let root = store.reader().root();
    (0..100).any(|_| scrub.run(&root, 1 << 20).ended_pass);
    store.take_damage();
}

/// Calls the read functions of the MVCC layer.
fn read_revisions(store: &Store, rng: &mut Rng) {
    let view = store.view();
    allow(view.hash());
    for revision in [0, view.revision(), view.compact_revision(), rng.below(300) as i64, rng.number() as i64]
    {
        allow(view.hash_kv(revision));
        let all = KeyRange { start: b"", end: Some(b"") };
        if let Some(keys) = allow(view.keys(all, revision)) {
            for key in keys.take(ENTRIES_MAX) {
                let Some(key) = allow(key) else { break };
                allow(view.kv(key.modified));
            }
        }
        allow(view.keys(all, revision).and_then(|keys| keys.remaining()));
        if let Some(changes) = allow(view.changes(revision, view.revision())) {
            changes.take(ENTRIES_MAX).take_while(Result::is_ok).for_each(drop);
        }
    }
    for lease in [1, 2, rng.number() as i64] {
        allow(view.lease_keys(lease));
    }
}

/// Reads the beginning of an export. It can be very long if many branches refer to the same page.
fn export(store: &Store) -> Result<(), BoltError> {
    let mut export = Export::new(store.reader().root())?;
    for _ in 0..CHUNKS_MAX {
        if export.next_chunk()?.is_none() {
            break;
        }
    }
    Ok(())
}

pub(super) fn on_disk(bytes: &[u8]) -> SimDisk {
    let disk = SimDisk::new();
    disk.create_dir_all(Path::new("d")).unwrap();
    disk.open(Path::new("d/db"), Open::CreateNew).unwrap().write_all_at(bytes, 0).unwrap();
    disk
}

#[test]
fn reading_a_damaged_store_never_panics() {
    let stores: Vec<ValidFile> = (0..4).map(ValidFile::new).collect();
    let (mut opened, mut valid) = (0, 0);
    let rounds = trilith_testkit::fuzz("store", 1000, MEMORY_BYTES, |rng| {
        let original = &stores[rng.below(stores.len())];
        let mut bytes = original.bytes.clone();
        for _ in 0..1 + rng.below(3) {
            original.change(&mut bytes, rng);
        }
        original.fix_checksums(&mut bytes);
        let disk = on_disk(&bytes);
        let Some(store) = allow(Store::open(sim_options(&disk))) else { return };
        opened += 1;
        valid += u64::from(store.check().is_ok());
        read(&store, rng);
        if let Err(BoltError::Store(error)) = export(&store) {
            assert_caused_by_damage(&error);
        }
    });
    println!("{opened} of {rounds} opened, {valid} were valid");
    assert!(rounds < 20 || opened * 2 > rounds && valid < opened, "{opened} of {rounds}, {valid} valid");
}
