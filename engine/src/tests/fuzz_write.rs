//! Fuzzing of writes to damaged stores with valid checksums (made by `fuzz.rs`): puts, deletes, compactions,
//! checkpoints and shrinking return a result or an error. What was written can be read, and a valid store stays
//! valid.
//!
//! The long form: `TRILITH_FUZZ_SECONDS=600 cargo test --release -p trilith-engine --lib fuzz -- --nocapture`

use trilith_testkit::Rng;

use super::fuzz::{MEMORY_BYTES, ValidFile, allow, assert_caused_by_damage, on_disk};
use super::model::sim_options;
use super::model::{TREES, random_key, random_value};
use crate::{KeyRange, Revision, Store, StoreError, TreeId, View};

/// The most steps in a round.
const STEPS: usize = 120;
/// The most steps of a compaction or shrinking: more than any of the stores needs.
const JOB_STEPS_MAX: usize = 2000;

/// A key of the original stores, or one near them.
fn user_key(rng: &mut Rng) -> Vec<u8> {
    let mut key = format!("key/{}", rng.below(70)).into_bytes();
    match rng.below(12) {
        0 => key.resize(800, b'x'),
        1 => key.resize(1200, b'y'),
        2 => key.truncate(rng.below(key.len())),
        _ => {}
    }
    key
}

fn insert(store: &mut Store, model_rng: &mut Rng) -> Result<(), StoreError> {
    let tree = TREES[model_rng.below(TREES.len())];
    let (key, value) = (random_key(model_rng, tree, 260), random_value(model_rng));
    store.insert(tree, &key, &value)?;
    let found = store.view().get(tree, &key)?;
    assert_eq!(found.as_deref(), Some(&value[..]), "what was written is there");
    Ok(())
}

fn remove(store: &mut Store, model_rng: &mut Rng) -> Result<(), StoreError> {
    let tree = TREES[model_rng.below(TREES.len())];
    let key = random_key(model_rng, tree, 260);
    store.remove(tree, &key)?;
    assert!(store.view().get(tree, &key)?.is_none(), "what was removed is gone");
    Ok(())
}

/// Whether the index has an entry of the same key after a put.
fn is_hidden(view: View<'_>, key: &[u8], put: Revision) -> Result<bool, StoreError> {
    let (main, sub) = (put.main.to_be_bytes(), (put.sub as u32 + 1).to_be_bytes());
    let after = view.seek(TreeId::Index, &[key, &main, &sub].concat())?;
    Ok(after.key().is_some_and(|entry| entry.len() == key.len() + 12 && entry.starts_with(key)))
}

fn transaction(store: &mut Store, rng: &mut Rng, model_rng: &mut Rng) -> Result<(), StoreError> {
    let mut txn = store.txn();
    let mut made = 0;
    for _ in 0..=rng.below(3) {
        let (from, to) = (user_key(rng), user_key(rng));
        match rng.below(8) {
            0 => made += txn.delete_range(KeyRange { start: &from, end: None })?,
            1 if from < to => made += txn.delete_range(KeyRange { start: &from, end: Some(&to) })?,
            _ => {
                let lease = rng.below(4) as i64;
                txn.put(&from, &random_value(model_rng), lease)?;
                let put = Revision { main: txn.revision(), sub: made };
                made += 1;
                let found = txn.view().keys(KeyRange { start: &from, end: None }, 0)?.next().transpose()?;
                let is_there = found.as_ref().is_some_and(|f| (f.modified, f.lease) == (put, lease));
                // Only an index entry of the same key with a later revision can hide it, in a damaged index.
                let right = is_there || is_hidden(txn.view(), &from, put)?;
                assert!(right, "{found:?} instead of {put:?}");
            }
        }
    }
    txn.end();
    Ok(())
}

fn compact(store: &mut Store, rng: &mut Rng) -> Result<(), StoreError> {
    let (compacted, current) = (store.view().compact_revision(), store.view().revision());
    let span = usize::try_from(current.saturating_sub(compacted)).unwrap_or(0);
    let done = store.compact(current.saturating_sub(rng.below(span.clamp(1, 300)) as i64));
    if !matches!(done, Err(StoreError::Compacted | StoreError::Future)) {
        done?;
    }
    if rng.one_in(2) {
        store.publish();
        let Some(job) = store.begin_compaction()? else { return Ok(()) };
        let mut obsolete = job.run()?;
        for _ in 0..JOB_STEPS_MAX {
            store.remove_obsolete(&mut obsolete, 1 + rng.below(200))?;
            if obsolete.is_done() {
                return Ok(());
            }
        }
        panic!("the removal of a piece does not terminate");
    }
    for _ in 0..JOB_STEPS_MAX {
        if store.compact_step(1 + rng.below(300))? {
            return Ok(());
        }
    }
    panic!("a compaction does not terminate");
}

fn checkpoint(store: &mut Store) -> Result<(), StoreError> {
    store.publish();
    if let Some(job) = store.begin_checkpoint() {
        store.finish_checkpoint(job.run()?)?;
    }
    Ok(())
}

/// Shrinks the file as far as possible, or stops part way.
fn shrink(store: &mut Store, rng: &mut Rng) -> Result<(), StoreError> {
    store.shrink_now();
    for _ in 0..JOB_STEPS_MAX {
        if store.shrink_is_idle() || rng.one_in(100) {
            return Ok(());
        }
        if let Some(scan) = store.begin_shrink_scan() {
            store.finish_shrink_scan(scan.run());
        }
        store.shrink_step(1 + rng.below(30))?;
        if store.shrink_wants_checkpoint() {
            checkpoint(store)?;
        }
    }
    panic!("shrinking does not terminate");
}

fn step(store: &mut Store, rng: &mut Rng, model_rng: &mut Rng) -> Result<(), StoreError> {
    match rng.below(30) {
        0 => checkpoint(store),
        1 => shrink(store, rng),
        2 | 3 => compact(store, rng),
        4..=9 => insert(store, model_rng),
        10..=15 => remove(store, model_rng),
        16 => {
            store.publish();
            Ok(())
        }
        _ => transaction(store, rng, model_rng),
    }
}

/// Asserts that damaged bytes on disk can cause this error, or that it follows from an earlier one.
fn assert_damage_or_stopped(error: &StoreError) {
    if !matches!(error, StoreError::Stopped { .. }) {
        assert_caused_by_damage(error);
    }
}

#[test]
fn writing_to_a_damaged_store_terminates() {
    let stores: Vec<ValidFile> = (0..4).map(ValidFile::new).collect();
    let (mut opened, mut stopped) = (0, 0);
    let rounds = trilith_testkit::fuzz("writes to a store", 330, MEMORY_BYTES, |rng| {
        let original = &stores[rng.below(stores.len())];
        let mut bytes = original.bytes.clone();
        for _ in 0..rng.below(4) {
            original.change(&mut bytes, rng);
        }
        original.fix_checksums(&mut bytes);
        let disk = on_disk(&bytes);
        let Some(mut store) = allow(Store::open(sim_options(&disk))) else { return };
        let mut model_rng = Rng::new(rng.next());
        opened += 1;
        // In half of the rounds no read has checked the pages before they are written to.
        let is_valid = rng.one_in(2) && store.check().is_ok();
        for _ in 0..STEPS {
            if let Err(error) = step(&mut store, rng, &mut model_rng) {
                assert_damage_or_stopped(&error);
                if matches!(error, StoreError::Stopped { .. }) {
                    stopped += 1;
                    break;
                }
            }
            if is_valid && rng.one_in(10) {
                // Inconsistent trees can have stopped the store in the middle of a transaction.
                let runs = store.insert(TreeId::Auth, b"probe", b"").is_ok();
                assert!(!runs || store.check().is_ok(), "a valid store stays valid: {:?}", store.check());
            }
        }
        let _ = store.check().inspect_err(assert_caused_by_damage);
        drop(store);
        if let Some(store) = allow(Store::open(sim_options(&disk))) {
            let checked = store.check();
            assert!(!is_valid || checked.is_ok(), "its checkpoints are valid: {checked:?}");
            let _ = checked.inspect_err(assert_caused_by_damage);
        }
    });
    println!("{opened} of {rounds} opened, {stopped} stopped");
    assert!(rounds < 20 || opened * 2 > rounds, "{opened} of {rounds}");
}
