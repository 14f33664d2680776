//! Power cuts in a run with everything that writes to the disk: transactions, checkpoints, compactions in pieces,
//! shrinking, and the install of another member's snapshot.
//!
//! The power is cut at every write and sync. The store found afterwards must be one of the durable states, and not
//! older than the last acknowledged one. Unfinished work must continue and finish as if nothing had happened. The
//! continued run is cut once more.
//!
//! `TRILITH_CRASH_RUNS` sets the number of runs, each with its own seed; `TRILITH_SEED` sets the first.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use trilith_disk::Disk;
use trilith_disk::sim::{SimDisk, Survivors};
use trilith_engine::bolt::{BoltFile, Export, Import, import};
use trilith_engine::{KeyRange, ObsoleteRevisions, Options, Revision, Store};
use trilith_testkit::{Rng, seeds};

use crate::model::Model;
use crate::{LEASES, check_all, check_whole_trees};

const STORE: &str = "d/db";
const NEW: &str = "d/db.new";
const SNAPSHOT: &str = "d/snapshot";

/// Steps of the recorded run without its storm, and of the run after a cut.
const STEPS: usize = 90;
const STEPS_AFTER: usize = 25;
/// The number of entries that a storm writes and deletes, with values of about 6 KiB.
const STORM_ENTRIES: usize = 160;
/// The file can be truncated this many checkpoints after its last pages were replaced.
const RECLAIM_CHECKPOINTS: usize = 3;

/// A durable state.
struct Point {
    /// Number of disk operations when it was acknowledged.
    acknowledged_at: usize,
    number: u64,
    model: Rc<Model>,
}

/// A run on one simulated disk.
struct Run<'r> {
    disk: SimDisk,
    rng: &'r mut Rng,
    store: Option<Store>,
    model: Model,
    published: Rc<Model>,
    number: u64,
    obsolete: Option<ObsoleteRevisions>,
    points: Vec<Point>,
    /// The number of installed snapshots, and the most bytes by which a checkpoint shortened the file.
    installed: usize,
    shorter: u64,
}

fn open(disk: &SimDisk) -> Store {
    // Checkpoints truncate the file only by more than it grows at a time. So the values must stay large.
    let (path, disk) = (PathBuf::from(STORE), Arc::new(disk.clone()));
    Store::open(Options {
        path,
        disk,
        cache_bytes: 2 << 20,
        os_cache_bytes: u64::MAX,
        dirty_bytes_max: 1 << 20,
        compress: false,
    })
    .unwrap()
}

/// Writes a random transaction to a store and its model.
fn transaction(rng: &mut Rng, store: &mut Store, model: &mut Model) {
    let main = model.revision + 1;
    let before = model.events.len();
    let mut txn = store.txn();
    for _ in 0..rng.between(1, 3) {
        let at = Revision { main, sub: (model.events.len() - before) as i64 };
        let key = format!("key/{}", rng.below(40));
        if rng.one_in(5) {
            let end = format!("key/{}", rng.below(40));
            let end = (rng.one_in(4) && key < end).then_some(end.as_bytes());
            let range = KeyRange { start: key.as_bytes(), end };
            let deleted = model.delete_range(at, range);
            assert_eq!(txn.delete_range(range).unwrap(), deleted);
        } else {
            let size = if rng.one_in(20) { 6000 } else { 200 };
            let (value, lease) = (vec![rng.next() as u8; rng.below(size)], rng.pick(&LEASES));
            model.put(at, key.as_bytes(), &value, lease);
            txn.put(key.as_bytes(), &value, lease).unwrap();
        }
    }
    txn.end();
}

impl<'r> Run<'r> {
    /// Starts a run on a disk with this state.
    fn on(disk: SimDisk, rng: &'r mut Rng, model: Rc<Model>, number: u64) -> Run<'r> {
        let store = open(&disk);
        assert_eq!(store.applied().0, number);
        let points = vec![Point { acknowledged_at: 0, number, model: model.clone() }];
        let (published, model, store) = (model.clone(), Model::clone(&model), Some(store));
        Run { disk, rng, store, model, published, number, obsolete: None, points, installed: 0, shorter: 0 }
    }

    fn store(&mut self) -> &mut Store {
        self.store.as_mut().expect("the store is open")
    }

    fn transaction(&mut self) {
        let store = self.store.as_mut().expect("the store is open");
        transaction(self.rng, store, &mut self.model);
    }

    fn publish(&mut self) {
        self.store().publish();
        self.published = Rc::new(self.model.clone());
    }

    fn step(&mut self) {
        match self.rng.below(20) {
            0..8 => (0..self.rng.below(12)).for_each(|_| self.transaction()),
            8 => self.publish(),
            9 | 10 => self.compact(),
            11..15 => self.remove(),
            15 => self.store().shrink_now(),
            16 => self.shrink(),
            17 | 18 => self.checkpoint(),
            _ if self.rng.one_in(4) => self.install(),
            _ => self.checkpoint(),
        }
    }

    fn compact(&mut self) {
        if self.model.revision > self.model.compacted {
            let low = self.model.compacted.max(self.model.revision - 60) + 1;
            let revision = self.rng.between(low, self.model.revision);
            self.store().compact(revision).unwrap();
            self.model.compact(revision);
        }
    }

    /// Does a part of a compaction: finds obsolete revisions, or removes some.
    fn remove(&mut self) {
        self.publish();
        let work = self.rng.below(80);
        let store = self.store.as_mut().expect("the store is open");
        if self.obsolete.is_none() {
            self.obsolete = store.begin_compaction().unwrap().map(|job| job.run().unwrap());
        }
        if let Some(piece) = &mut self.obsolete {
            store.remove_obsolete(piece, work).unwrap();
            self.obsolete = self.obsolete.take().filter(|piece| !piece.is_done());
        }
    }

    fn shrink(&mut self) {
        let pages = 1 + self.rng.below(16);
        let store = self.store();
        if let Some(scan) = store.begin_shrink_scan() {
            store.finish_shrink_scan(scan.run());
        }
        store.shrink_step(pages).unwrap();
    }

    /// Writes a checkpoint while the writer continues.
    fn checkpoint(&mut self) {
        self.number += 1;
        let number = self.number;
        self.store().set_applied(number, 1);
        self.publish();
        let frozen = self.published.clone();
        let long = self.store().file_bytes();
        let light = self.rng.one_in(2);
        let store = self.store();
        let job = if light { store.begin_light_checkpoint() } else { store.begin_checkpoint() };
        let job = job.expect("no other checkpoint is running");
        for _ in 0..self.rng.below(4) {
            match self.rng.below(3) {
                0 => self.remove(),
                1 => self.shrink(),
                _ => self.transaction(),
            }
        }
        let done = job.run().unwrap();
        self.acknowledge(frozen);
        self.store().finish_checkpoint(done).unwrap();
        self.shorter = self.shorter.max(long.saturating_sub(self.store().file_bytes()));
    }

    fn acknowledge(&mut self, model: Rc<Model>) {
        let acknowledged_at = self.disk.op_count();
        self.points.push(Point { acknowledged_at, number: self.number, model });
    }

    /// Installs a snapshot of another member, which has continued from the durable state of this one.
    fn install(&mut self) {
        self.checkpoint();
        let last = self.points.last().expect("there is a first one");
        let (mut model, mut other) = (Model::clone(&last.model), open(&self.disk.fork()));
        for _ in 0..self.rng.below(60) {
            transaction(self.rng, &mut other, &mut model);
        }
        self.number += 1;
        other.set_applied(self.number, 1);
        other.publish();
        let export = Export::new(other.reader().root()).unwrap();
        export.save(&self.disk, Path::new(SNAPSHOT), &mut |_| ()).unwrap();
        // Left by an install that was interrupted.
        if self.disk.exists(Path::new(NEW)) {
            self.disk.remove(Path::new(NEW)).unwrap();
        }
        let file = BoltFile::open(&self.disk, Path::new(SNAPSHOT)).unwrap();
        let options = Import::new(Arc::new(self.disk.clone()), NEW.into());
        let imported = import(&file, &options, &mut |_, _| ()).unwrap();
        assert_eq!((imported.applied.0, imported.revision), (self.number, model.revision));
        (self.obsolete, self.store) = (None, None);
        self.disk.rename(Path::new(NEW), Path::new(STORE)).unwrap();
        self.disk.sync_dir(Path::new("d")).unwrap();
        self.store = Some(open(&self.disk));
        self.model = model;
        self.published = Rc::new(self.model.clone());
        self.acknowledge(self.published.clone());
        self.installed += 1;
    }

    /// Writes so much that the file grows, and deletes all of it, so that the file shrinks again.
    fn storm(&mut self) {
        let mut store = self.store.take().expect("the store is open");
        for n in 0..STORM_ENTRIES {
            let (key, at) = (format!("storm/{n:03}"), Revision { main: self.model.revision + 1, sub: 0 });
            let value = vec![n as u8; 6000];
            self.model.put(at, key.as_bytes(), &value, 0);
            store.txn().put(key.as_bytes(), &value, 0).unwrap();
        }
        self.store = Some(store);
        self.checkpoint();
        let range = KeyRange { start: b"storm/", end: Some(b"storm0") };
        let at = Revision { main: self.model.revision + 1, sub: 0 };
        let deleted = self.model.delete_range(at, range);
        assert_eq!(self.store().txn().delete_range(range).unwrap(), deleted);
        self.publish();
        let revision = self.model.revision;
        self.store().compact(revision).unwrap();
        self.model.compact(revision);
        while self.store().view().finished_compaction().unwrap() < revision {
            self.remove();
        }
        self.store().shrink_now();
        while !self.store().shrink_is_idle() {
            self.shrink();
            if self.store().shrink_wants_checkpoint() {
                self.checkpoint();
            }
        }

        // A pass finds nothing to move if transactions have just replaced the last pages. Checkpoints then free them.
        for _ in 0..RECLAIM_CHECKPOINTS {
            if self.shorter == 0 {
                self.checkpoint();
            }
        }
    }

    fn steps(&mut self, steps: usize) {
        (0..steps).for_each(|_| self.step());
    }
}

fn remove_all(store: &mut Store) {
    store.publish();
    while let Some(job) = store.begin_compaction().unwrap() {
        let mut obsolete = job.run().unwrap();
        while !obsolete.is_done() {
            store.remove_obsolete(&mut obsolete, 50).unwrap();
        }
        store.publish();
    }
}

/// Opens the store after a cut, and compares it with its durable state. Then finishes the compaction, and compares
/// again. Returns the state.
fn verify<'p>(rng: &mut Rng, cut: &SimDisk, points: &'p [Point], ops: usize) -> &'p Point {
    let mut store = open(cut);
    let found = store.applied().0;
    let acknowledged =
        points.iter().filter(|point| point.acknowledged_at <= ops).map(|point| point.number).max();
    assert!(Some(found) >= acknowledged, "cut at {ops}: acknowledged {acknowledged:?}, found {found}");
    let point = points.iter().find(|point| point.number == found).expect("a state of the run");
    store.check().unwrap_or_else(|error| panic!("cut at {ops}: {error}"));
    check_all(rng, store.view(), &point.model);
    remove_all(&mut store);
    store.check().unwrap_or_else(|error| panic!("cut at {ops}, compacted: {error}"));
    check_whole_trees(store.view(), &point.model);
    point
}

/// Continues after a cut, and cuts the power again.
fn resume(rng: &mut Rng, cut: SimDisk, from: &Point) {
    let mut run = Run::on(cut, rng, from.model.clone(), from.number);
    run.steps(STEPS_AFTER);
    run.checkpoint();
    let Run { disk, points, store, .. } = run;
    drop(store);
    let ops = rng.below(disk.op_count() + 1);
    let cut = disk.crash(ops, Survivors::Random(rng.next()));
    verify(rng, &cut, &points, ops);
    verify(rng, &disk.fork(), &points, disk.op_count());
}

fn one_run(rng: &mut Rng, exhaustive: bool) {
    let disk = SimDisk::new();
    drop(open(&disk));
    let begin = disk.fork();
    let mut run = Run::on(begin, rng, Rc::new(Model::new()), 0);
    run.steps(STEPS / 2);
    run.storm();
    run.install();
    run.steps(STEPS / 2);
    run.checkpoint();
    assert!(run.installed > 0 && run.shorter >= 256 << 10, "{} bytes shorter", run.shorter);
    let Run { disk, points, store, .. } = run;
    drop(store);
    for ops in 0..=disk.op_count() {
        let torn = [rng.next(), rng.next()].map(Survivors::Random);
        let all = [Survivors::None, torn[0], Survivors::All, torn[1]];
        let survivors = if exhaustive { &all[..] } else { &all[ops % 4..=ops % 4] };
        for survivors in survivors {
            let point = verify(rng, &disk.crash(ops, *survivors), &points, ops);
            if exhaustive || rng.one_in(4) {
                resume(rng, disk.crash(ops, *survivors), point);
            }
        }
    }
    println!("{} operations of the disk, {} states", disk.op_count(), points.len());
}

#[test]
fn every_power_cut_keeps_acknowledged_state_and_work_resumes() {
    let runs: Option<u64> = std::env::var("TRILITH_CRASH_RUNS").ok().and_then(|runs| runs.parse().ok());
    for seed in seeds(0..runs.unwrap_or(1)) {
        println!("seed {seed}");
        one_run(&mut Rng::new(seed), runs.is_some());
    }
}
