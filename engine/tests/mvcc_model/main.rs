//! Random histories: the store against a list of all events (`model.rs`). Old roots are held while the writer
//! continues, obsolete revisions are removed in steps, and checkpoints and restarts happen at random moments.
//!
//! `TRILITH_MODEL_OPS` sets the number of operations, `TRILITH_SEED` repeats a run.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "../mvcc_common/mod.rs"]
mod mvcc_common;

mod crash;
mod model;

use std::rc::Rc;

use bytes::Bytes;
use mvcc_common::{ALL, open};
use prost::Message;
use trilith_engine::{
    Change, CompactionJob, KeyMeta, KeyRange, ObsoleteRevisions, Revision, Root, Store, StoreError, TreeId,
    Usage, View,
};
use trilith_proto::mvccpb::KeyValue;
use trilith_testkit::{Rng, TempDir, length, seed};

use model::Model;

const LEASES: [i64; 5] = [0, 0, 7, -1, i64::MAX];

/// A store, and the models of its current, published and durable states.
struct Run {
    rng: Rng,
    dir: TempDir,
    store: Option<Store>,
    model: Rc<Model>,
    published: Rc<Model>,
    durable: Rc<Model>,
    held: Vec<(Root, Rc<Model>)>,
    /// Whether a compaction has obsolete revisions left to remove.
    compacting: bool,
    piece: Piece,
}

/// A piece of a compaction: a job to be run on a root that grows old, or its result to be removed.
enum Piece {
    None,
    Job(CompactionJob),
    ObsoleteRevisions(ObsoleteRevisions),
}

fn operations() -> usize {
    std::env::var("TRILITH_MODEL_OPS").ok().and_then(|ops| ops.parse().ok()).unwrap_or(length(20_000, 50_000))
}

#[test]
fn the_store_equals_a_list_of_events() {
    let mut run = Run::new(Rng::new(seed(1)));
    for op in 0..operations() {
        run.step(op);
    }
    run.check_everything();
}

impl Run {
    fn new(rng: Rng) -> Run {
        let dir = TempDir::new("mvcc");
        let store = Some(open(&dir, true));
        let model = Rc::new(Model::new());
        let (published, durable) = (model.clone(), model.clone());
        let (held, piece) = (Vec::new(), Piece::None);
        Run { rng, dir, store, model, published, durable, held, compacting: false, piece }
    }

    fn store(&mut self) -> &mut Store {
        self.store.as_mut().expect("the store is open")
    }

    fn step(&mut self, op: usize) {
        match self.rng.below(1000) {
            0..500 => self.transaction(),
            500..800 => self.read(),
            800..900 => self.compact_step(),
            // In every fourth part of the run there are no compactions, so that the history grows.
            900..904 if op / 8192 % 4 != 2 => self.compact(),
            904..980 => self.publish(),
            980..995 => self.hold(),
            995 => self.checkpoint(),
            996 if self.rng.one_in(2) => self.restart(),
            _ => self.check_everything(),
        }
        if op.is_multiple_of(100_000) {
            println!("{op} operations, revision {}, {} events", self.model.revision, self.model.events.len());
        }
    }

    /// Few keys, which differ in ways that could be sorted wrongly. One of them is written more often than the
    /// others.
    fn key(&mut self) -> Vec<u8> {
        if self.rng.one_in(4) {
            return b"hot".to_vec();
        }
        let bytes = self.rng.pick(&[&b"a\0\xff"[..], b"ab", b"\xff"]);
        (0..self.rng.between(1, 4)).map(|_| self.rng.pick(bytes)).collect()
    }

    /// The bounds of a random range; the end as in `KeyRange`.
    fn interval(&mut self) -> (Vec<u8>, Option<Vec<u8>>) {
        let start = self.key();
        match self.rng.below(6) {
            0..3 => (start, None),
            3 => (start, Some(Vec::new())),
            4 => (Vec::new(), Some(Vec::new())),
            _ => (start, Some(self.key())),
        }
    }

    fn transaction(&mut self) {
        let mut store = self.store.take().expect("the store is open");
        let before = self.model.events.len();
        let main = self.model.revision + 1;
        let mut txn = store.txn();
        let changes = if self.rng.one_in(8) { self.rng.below(12) } else { 1 };
        for _ in 0..changes {
            let model = Rc::make_mut(&mut self.model);
            let at = Revision { main, sub: (model.events.len() - before) as i64 };
            if self.rng.below(10) < 7 {
                let (key, lease) = (self.key(), self.rng.pick(&LEASES));
                let size = if self.rng.one_in(300) { 20_000 } else { 30 };
                let value = vec![self.rng.next() as u8; self.rng.below(size)];
                Rc::make_mut(&mut self.model).put(at, &key, &value, lease);
                txn.put(&key, &value, lease).unwrap();
            } else {
                let (start, end) = self.interval();
                let end = end.filter(|end| !end.is_empty() || self.rng.one_in(20));
                let range = KeyRange { start: &start, end: end.as_deref() };
                let deleted = Rc::make_mut(&mut self.model).delete_range(at, range);
                assert_eq!(txn.delete_range(range).unwrap(), deleted);
            }
            assert_eq!(txn.revision(), self.model.revision);
            assert_eq!(txn.view().revision(), self.model.revision);
            if self.rng.one_in(10) {
                check_range(&mut self.rng, txn.view(), &self.model, ALL, 0);
            }
        }
        let expected: Vec<Change> = self.model.events[before..].iter().map(|event| event.change()).collect();
        assert_eq!(txn.end(), expected);
        self.store = Some(store);
    }

    /// Does one read of a random kind, from the current, the published or an old state.
    fn read(&mut self) {
        let (start, end) = self.interval();
        let range = KeyRange { start: &start, end: end.as_deref() };
        let store = self.store.as_ref().expect("the store is open");
        let (root, view, model);
        match self.rng.below(3) {
            0 if !self.held.is_empty() => {
                let (held, of) = self.rng.pick_ref(&self.held);
                (view, model) = (held.view(), of);
            }
            1 => {
                root = store.reader().root();
                (view, model) = (root.view(), &self.published);
            }
            _ => (view, model) = (store.view(), &self.model),
        }
        let rng = &mut self.rng;
        let revision = rng.between(model.compacted.max(1) - 2, model.revision + 2);
        match rng.below(20) {
            0..13 => check_range(rng, view, model, range, revision),
            13..15 => check_hash(view, model, revision),
            15 => check_leases(view, model),
            _ => check_changes(view, model, rng.between(model.compacted + 1, model.revision + 2), revision),
        }
    }

    fn publish(&mut self) {
        self.store().publish();
        self.published = self.model.clone();
    }

    fn hold(&mut self) {
        let root = self.store().reader().root();
        self.held.push((root, self.published.clone()));
        if self.held.len() > 10 {
            let dropped = self.rng.below(self.held.len());
            self.held.swap_remove(dropped);
        }
    }

    fn compact(&mut self) {
        let (low, high) = (self.model.compacted, self.model.revision);
        let revision = match self.rng.below(3) {
            0 => self.rng.between(low - 1, high + 1),
            1 => high,
            _ => (high - 50).max(low),
        };
        let result = self.store().compact(revision);
        if revision <= low {
            assert!(matches!(result, Err(StoreError::Compacted)), "{revision} <= {low}: {result:?}");
        } else if revision > high {
            assert!(matches!(result, Err(StoreError::Future)), "{revision} > {high}: {result:?}");
        } else {
            result.unwrap();
            self.compacted(revision);
            if self.rng.one_in(2) {
                self.overlapping_compactions();
            }
        }
    }

    fn compacted(&mut self, revision: i64) {
        let ended = self.store().view().finished_compaction().unwrap() >= self.model.compacted;
        let model = Rc::make_mut(&mut self.model);
        if ended {
            model.record_hash(revision);
        }
        model.compact(revision);
        self.compacting = true;
    }

    /// Requests new compactions while earlier ones still remove revisions.
    fn overlapping_compactions(&mut self) {
        while self.compacting {
            self.compact_step();
        }
        for _ in 0..self.rng.below(5) {
            self.transaction();
            let revision = self.model.revision;
            if revision > self.model.compacted {
                self.store().compact(revision).unwrap();
                self.compacted(revision);
            }
            for _ in 0..self.rng.below(5) {
                self.compact_step();
            }
        }
    }

    fn compact_step(&mut self) {
        match self.rng.below(3) {
            0 => self.piece_step(),
            1 => {
                let budget = self.rng.below(40);
                self.store().compact_step(budget).unwrap();
            }
            _ => {
                let budget = self.rng.below(3);
                self.store().compact_step(budget).unwrap();
            }
        }
        if self.compacting && self.store().view().finished_compaction().unwrap() == self.model.compacted {
            self.compacting = false;
            self.check_whole_trees();
        }
    }

    /// Does one step of a piece. `compact_step` may remove the same revisions first.
    fn piece_step(&mut self) {
        self.piece = match std::mem::replace(&mut self.piece, Piece::None) {
            Piece::None => match self.store().begin_compaction().unwrap() {
                None => Piece::None,
                Some(job) => Piece::Job(job),
            },
            Piece::Job(job) => Piece::ObsoleteRevisions(job.run().unwrap()),
            Piece::ObsoleteRevisions(mut obsolete) => {
                let work = if self.rng.one_in(2) { self.rng.below(30) } else { 1000 };
                self.store().remove_obsolete(&mut obsolete, work).unwrap();
                if obsolete.is_done() { Piece::None } else { Piece::ObsoleteRevisions(obsolete) }
            }
        };
    }

    fn checkpoint(&mut self) {
        let begin = match self.rng.one_in(3) {
            true => Store::begin_checkpoint,
            false => Store::begin_light_checkpoint,
        };
        let job = begin(self.store()).or_else(|| {
            // The last checkpoint was finished during a batch that is not published yet.
            self.publish();
            begin(self.store())
        });
        let job = job.expect("no other checkpoint is running");
        let frozen = self.published.clone();
        let done = job.run().unwrap();
        for _ in 0..self.rng.below(3) {
            self.transaction();
            self.compact_step();
            self.publish();
        }
        self.store().finish_checkpoint(done).unwrap();
        self.durable = frozen;
    }

    /// Opens the store again, which loses everything since the last checkpoint.
    fn restart(&mut self) {
        self.held.clear();
        self.piece = Piece::None;
        self.store = None;
        self.store = Some(open(&self.dir, self.rng.one_in(2)));
        self.model = self.durable.clone();
        self.published = self.durable.clone();
        self.compacting = true;
        self.check_everything();
    }

    /// Compares all reads of the writer's state and of one old root.
    fn check_everything(&mut self) {
        let store = self.store.as_ref().expect("the store is open");
        // This also checks the sums cached in memory.
        store.check().unwrap();
        assert!(index_entries(store.view()).is_sorted());
        check_all(&mut self.rng, store.view(), &self.model);
        if !self.held.is_empty() {
            let (root, model) = self.rng.pick_ref(&self.held);
            check_all(&mut self.rng, root.view(), model);
        }
        if !self.compacting {
            self.check_whole_trees();
        }
    }

    fn check_whole_trees(&self) {
        check_whole_trees(self.store.as_ref().expect("the store is open").view(), &self.model);
    }
}

/// Each list of the index is closed where `docs/format.md` says: after a tombstone, or by the put after a 16th.
fn check_lists(view: View<'_>) {
    let entry = |kind: u8, key: &[u8], by: Revision| {
        [&[kind], key, &by.main.to_be_bytes(), &(by.sub as u32).to_be_bytes()].concat()
    };
    let mut expected = Vec::new();
    for versions in index_entries(view).chunk_by(|a, b| a.0 == b.0) {
        expected.push(entry(1, &versions[0].0, Revision::default()));
        for (key, at) in &versions[1..] {
            let put = view.kv(*at).ok().map(|pair| KeyValue::decode(&pair[..]).unwrap());
            expected.extend(put.filter(|put| put.version % 16 == 1).map(|_| entry(0, key, *at)));
        }
    }
    let mut found = entries(view, TreeId::Index);
    found.sort();
    expected.sort();
    assert_eq!(found, expected);
}

/// Asserts that history, index and attachments have exactly the entries that etcd would have.
fn check_whole_trees(view: View<'_>, model: &Model) {
    check_lists(view);
    check_changes(view, model, 0, i64::MAX);
    for range in [ALL, KeyRange { start: b"a\0", end: Some(b"hot") }, KeyRange { start: b"hot", end: None }] {
        let live = model.live(range, i64::MAX);
        let size = |kv: &KeyValue| (kv.key.len() + kv.value.len()) as u64;
        let events = model.events.iter().filter(|event| model::holds(range, &event.kv.key));
        let (keys, live_bytes) = (live.len() as u64, live.into_iter().map(size).sum());
        let history_bytes = events.map(|event| size(&event.kv)).sum::<u64>() - live_bytes;
        assert_eq!(view.usage(range).unwrap(), Usage { keys, live_bytes, history_bytes }, "{range:?}");
    }
    let (found, expected) = (index_entries(view), model.index_entries());
    let same = found.iter().zip(&expected).take_while(|(found, expected)| found == expected).count();
    assert_eq!(
        (found.get(same), found.len()),
        (expected.get(same), expected.len()),
        "entry {same} of the index"
    );
    let attached: usize = LEASES[1..].iter().map(|lease| model.lease_keys(*lease).len()).sum();
    assert_eq!(entries(view, TreeId::LeaseKey).len(), attached);
}

fn index_entries(view: View<'_>) -> Vec<(Vec<u8>, Revision)> {
    let mut all = Vec::new();
    let each = &mut |key: &[u8], revision| {
        all.push((key.to_vec(), revision));
        true
    };
    view.scan_index(b"", Revision::default(), each).unwrap();
    all
}

/// All keys of a tree.
fn entries(view: View<'_>, tree: TreeId) -> Vec<Vec<u8>> {
    let mut cursor = view.seek(tree, b"").unwrap();
    let mut keys = Vec::new();
    while let Some(key) = cursor.key() {
        keys.push(key.to_vec());
        cursor.next().unwrap();
    }
    keys
}

fn check_all(rng: &mut Rng, view: View<'_>, model: &Model) {
    assert_eq!(view.revision(), model.revision);
    assert_eq!(view.compact_revision(), model.compacted);
    for revision in [0, model.compacted, rng.between(model.compacted.max(1), model.revision)] {
        check_range(rng, view, model, ALL, revision);
        check_hash(view, model, revision);
    }
    check_leases(view, model);
    check_changes(view, model, model.compacted + 1, model.revision);

    for key in [&b"hot"[..], b"ab", b"none"] {
        let (up_to, limit) = (rng.between(1, model.revision + 1), rng.pick(&[1, 3, usize::MAX]));
        let events = model.events.iter().rev().filter(|event| event.kv.key == key && event.at.main <= up_to);
        let expected: Vec<_> = events.take(limit).map(|event| (event.at, event.deleted)).collect();
        assert_eq!(view.revisions(key, up_to, limit).unwrap(), expected, "up to {up_to}");
    }
}

/// The revision that a read must use, or the error that it must return.
fn allowed(model: &Model, revision: i64) -> Result<i64, &'static str> {
    match if revision <= 0 { model.revision } else { revision } {
        revision if revision > model.revision => Err("Future"),
        revision if revision < model.compacted => Err("Compacted"),
        revision => Ok(revision),
    }
}

fn check_range(rng: &mut Rng, view: View<'_>, model: &Model, range: KeyRange<'_>, revision: i64) {
    let keys = view.keys(range, revision);
    let revision = match allowed(model, revision) {
        Ok(revision) => revision,
        Err(refused) => return assert_eq!(format!("{:?}", keys.err()), format!("Some({refused})")),
    };
    let current = view.keys(range, 0).unwrap();
    assert_eq!(current.remaining().unwrap(), model.live(range, i64::MAX).len() as u64, "{range:?}");
    let keys: Vec<KeyMeta<'_>> = keys.unwrap().map(Result::unwrap).collect();
    let expected = model.live(range, revision);
    assert_eq!(keys.len(), expected.len(), "{range:?} at {revision}");
    for (key, kv) in keys.iter().zip(&expected) {
        assert_eq!(&*key.key, &kv.key[..], "{range:?} at {revision}");
        assert_eq!(key.modified.main, kv.mod_revision);
        assert_eq!((key.create_revision, key.version), (kv.create_revision, kv.version));
        assert_eq!((key.lease, key.value_len), (kv.lease, Some(kv.value.len() as u32)));
        assert_eq!(key.pair_len(), Some(prost::Message::encoded_len(*kv)));
        if rng.one_in(10) {
            let event = model.events.iter().find(|event| event.at == key.modified).expect("the model has it");
            assert_eq!(view.kv(key.modified).unwrap()[..], event.change().kv);
        }
    }
    let taken = rng.below(keys.len() + 2);
    let mut counted = view.keys(range, revision).unwrap();
    counted.by_ref().take(taken).for_each(drop);
    assert_eq!(counted.remaining().unwrap(), keys.len().saturating_sub(taken) as u64);
}

fn check_hash(view: View<'_>, model: &Model, revision: i64) {
    let hash = view.hash_kv(revision);
    // The hash may be missing: if the compaction has not finished, or if another step overtook the one that had
    // computed it.
    let kept = model.hashes.iter().find(|kept| kept.0 == revision && revision > 0);
    if let (Some((revision, before, kept)), Ok(found)) = (kept, &hash)
        && *found == (*kept, *before, *revision)
    {
        return;
    }
    // HashKV means the current revision only by 0. A negative revision is before every entry.
    let revision = if revision == 0 { model.revision } else { revision };
    if revision > model.revision {
        assert!(matches!(hash, Err(StoreError::Future)), "{hash:?}");
    } else if revision > 0 && revision < model.compacted {
        assert!(matches!(hash, Err(StoreError::Compacted)), "{hash:?}");
    } else {
        let expected = (model.hash_kv(revision), model.compacted, revision);
        assert_eq!(hash.unwrap(), expected, "compacted {}", model.compacted);
    }
}

fn check_leases(view: View<'_>, model: &Model) {
    for lease in LEASES {
        let keys: Vec<Bytes> = view.lease_keys(lease).unwrap();
        assert_eq!(keys, model.lease_keys(lease), "lease {lease}");
    }
}

fn check_changes(view: View<'_>, model: &Model, from: i64, to: i64) {
    let changes: Vec<Change> = view.changes(from, to).unwrap().map(Result::unwrap).collect();
    let expected = model.events.iter().filter(|event| (from..=to).contains(&event.at.main));
    let expected: Vec<Change> = expected.map(|event| event.change()).collect();
    assert_eq!(changes, expected, "{from} to {to}");
}
