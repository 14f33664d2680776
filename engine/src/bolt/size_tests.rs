//! The size of an export, and that of an imported store compared with its source.

use std::path::Path;
use std::sync::Arc;

use trilith_disk::sim::SimDisk;
use trilith_testkit::Rng;

use super::tests::{bytes_of, store_on};
use super::{BoltFile, Export, Import, import};
use crate::Store;
use crate::file::dictionaries::DictionaryChange;
use crate::page::dictionary::{DICTIONARY_BYTES_MAX, Dictionary};
use crate::shrink::fast_cover;

/// Puts each value under a new key, and writes a checkpoint.
fn put_all(store: &mut Store, values: impl IntoIterator<Item = Vec<u8>>) {
    for value in values {
        let key = format!("/{:07}", store.view().revision());
        store.txn().put(key.as_bytes(), &value, 0).unwrap();
    }
    store.checkpoint().unwrap();
}

/// Adds documents from new templates of 4,000 bytes, with a dictionary that is trained on just these.
fn add_era(store: &mut Store, rng: &mut Rng, templates: usize, documents: usize) {
    let mut text = |len| rng.bytes(len).iter().map(|byte| b'a' + byte % 16).collect::<Vec<u8>>();
    let templates: Vec<_> = (0..templates).map(|_| text(4000)).collect();
    let values: Vec<_> = templates
        .iter()
        .cycle()
        .take(documents)
        .map(|template| [&text(400), &template[..]].concat())
        .collect();

    let bytes = fast_cover::build(&values.concat(), &vec![4400; documents], DICTIONARY_BYTES_MAX).unwrap();
    let number = store.state.source.unused_dictionary_number().unwrap();
    let dictionary = Arc::new(Dictionary::new(number, bytes, 0).unwrap());
    store.state.source.register_dictionary(&dictionary);
    store.shrinker.dictionaries.add(DictionaryChange::Add(dictionary));
    put_all(store, values);
}

fn assert_import_is_no_larger(source: &Store) {
    let (disk, path) = (SimDisk::new(), Path::new("d/snapshot"));
    Export::new(source.reader().root()).unwrap().save(&disk, path, &mut |_| ()).unwrap();
    let options = Import::new(Arc::new(disk.clone()), "s/db".into());
    import(&BoltFile::open(&disk, path).unwrap(), &options, &mut |_, _| ()).unwrap();

    let copy = store_on(&disk);
    copy.check().unwrap();
    assert_eq!(copy.view().hash_kv(0).unwrap(), source.view().hash_kv(0).unwrap());
    let [before, after] = [source, &copy].map(|store| (store.content_bytes(), store.size_bytes()));
    println!("content and file: {before:?} before, {after:?} after");
    assert!(after.0 <= before.0 * 104 / 100 && after.1 <= before.1 * 110 / 100);
}

fn store_with_eras(eras: &[(usize, usize)]) -> Store {
    let (mut store, mut rng) = (store_on(&SimDisk::new()), Rng::new(1));
    eras.iter().for_each(|(templates, documents)| add_era(&mut store, &mut rng, *templates, *documents));
    store
}

#[test]
fn an_import_finds_eras_whose_templates_no_single_dictionary_holds() {
    assert_import_is_no_larger(&store_with_eras(&[(16, 700), (20, 1500), (16, 330), (8, 900), (20, 610)]));
}

#[test]
fn an_import_trains_on_the_end_of_the_history_too() {
    assert_import_is_no_larger(&store_with_eras(&[(1, 600), (8, 2000)]));
}

#[test]
fn an_import_trains_on_less_than_a_member_would() {
    assert_import_is_no_larger(&store_with_eras(&[(4, 400)]));
}

#[test]
fn an_import_packs_small_keys() {
    let mut store = store_on(&SimDisk::new());
    put_all(&mut store, vec![vec![1; 8]; 60_000]);
    assert_import_is_no_larger(&store);
}

#[test]
fn a_store_knows_a_close_upper_bound_for_its_snapshot() {
    let wasteful = [vec![1500], vec![0; 20]].concat();
    for lens in [&[8][..], &[460], &[2048], &[5000], &[131_072], &wasteful] {
        let mut store = store_on(&SimDisk::new());
        let count = 2_000_000 / lens.iter().map(|len| len + 50).sum::<usize>() * lens.len();
        put_all(&mut store, lens.iter().cycle().take(count).map(|len| vec![7; *len]));

        let export = Export::new(store.reader().root()).unwrap();
        let (bound, bytes) = (store.snapshot_bytes(), bytes_of(export.clone()).len() as u64);
        assert!((bytes..bytes * 6 / 5).contains(&bound), "{lens:?}: {bound} for {bytes} bytes");
        if lens == [2048] {
            assert!(export.etcd_bytes_max() > count as u64 * 4096, "etcd gives each such value a page");
        }
    }
}

#[test]
fn an_export_that_cannot_fit_writes_nothing() {
    let (mut store, disk) = (store_on(&SimDisk::new()), SimDisk::new());
    put_all(&mut store, [vec![7; 1 << 20]]);
    disk.set_limit(Some(1 << 20));
    let export = Export::new(store.reader().root()).unwrap();
    let error = export.save(&disk, Path::new("d/snapshot"), &mut |_| panic!("a write")).unwrap_err();
    assert!(error.to_string().contains("but only 1048576 are free"), "{error}");
}
