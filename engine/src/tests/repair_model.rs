//! A store whose bits flip at random stays equal to an intact one, while writes, compactions, checkpoints, repairs
//! and sweeps interleave. The file also shrinks, and the disk is full at times.

use trilith_disk::sim::{SimDisk, Survivors};
use trilith_testkit::Rng;

use super::durable::{begin_any, checkpoint, shrink_a_little};
use super::model::{model_ops, random_value, seed, sim_options};
use super::repair::{assert_same, fetch, flip, open_uncached, scrub, settle};
use crate::{CheckpointJob, Damage, KeyRange, Options, Patch, Store, StoreError, Sweep};

/// Applies the transaction that a seed stands for.
fn write(store: &mut Store, seed: u64) -> Result<(), StoreError> {
    let (mut rng, mut txn) = (Rng::new(seed), store.txn());
    for _ in 0..=rng.below(12) {
        let n = rng.below(600);
        // Some keys are large, and so are the separators between them.
        let key = format!("{}{n}", "k".repeat([1000, 300, 20, 20, 1][n % 5])).into_bytes();
        match rng.one_in(5) {
            true => _ = txn.delete_range(KeyRange { start: &key, end: None })?,
            false => txn.put(&key, &random_value(&mut rng), rng.between(0, 3))?,
        }
    }
    Ok(())
}

struct Run {
    rng: Rng,
    disk: SimDisk,
    store: Store,
    peer: Store,
    checkpoint: Option<CheckpointJob>,
    sweep: Option<Sweep>,
    patches: Vec<Patch>,
    installed: usize,
    rollbacks: usize,
    abandoned: usize,
    shrink_steps: usize,
}

impl Run {
    fn fetch(&mut self, damage: Vec<Damage>) {
        let mut repair = fetch(&self.store, damage, &self.peer);
        self.patches.extend(repair.take_patches());
    }

    fn install(&mut self) {
        for patch in self.patches.drain(..) {
            match self.store.install_patch(patch) {
                Ok(installed) => self.installed += usize::from(installed),
                Err(error) => assert!(error.damaged_page().is_some(), "{error}"),
            }
        }
    }

    /// Makes a change in both stores. The hint to a large key can be wrong after a rollback; the scrub then finds it.
    fn apply(&mut self, change: impl Fn(&mut Store) -> Result<(), StoreError>) {
        for attempt in 0.. {
            let Err(error) = change(&mut self.store) else { break };
            assert!(error.damaged_page().is_some(), "{error}");
            self.store.rollback().unwrap();
            assert!(
                attempt < 500,
                "{error}: {:?}",
                fetch(&self.store, scrub(&self.store), &self.peer).unresolved()
            );
            self.rollbacks += 1;
            self.fetch(if attempt % 20 == 19 { scrub(&self.store) } else { self.store.take_damage() });
            self.install();
        }
        self.store.publish();
        change(&mut self.peer).unwrap();
        self.peer.publish();
    }

    fn finish_checkpoint(&mut self) {
        if let Some(job) = self.checkpoint.take() {
            // A copy-on-write disk needs room for every write.
            self.disk.set_copy_on_write(true);
            self.disk.set_limit(self.rng.one_in(5).then(|| self.disk.used() + self.rng.below_u64(20_000)));
            if let Err(error) = self.store.finish_checkpoint(job.run().unwrap()) {
                assert!(error.is_no_space(), "{error}");
                self.abandoned += 1;
            }
            self.disk.set_limit(None);
        }
    }

    fn step(&mut self) {
        let (seed, revision) = (self.rng.next(), self.store.view().revision() - 20);
        match self.rng.below(115) {
            0..5 => (0..8).for_each(|_| flip(&self.disk, self.rng.below_u64(self.store.size_bytes()))),
            5..8 => self.fetch(scrub(&self.store)),
            8..12 => self.install(),
            12..35 if self.checkpoint.is_some() => self.finish_checkpoint(),
            12..35 => self.checkpoint = begin_any(&mut self.rng, &mut self.store),
            35..45 if self.sweep.is_none() => self.sweep = self.store.begin_sweep(),
            35..45 => {
                if let Some(sweep) = self.sweep.take_if(|sweep| sweep.run(1 << 20)) {
                    self.store.finish_sweep(sweep);
                }
            }
            45 if revision > self.store.view().compact_revision() => self.apply(|store| {
                store.compact(revision)?;
                while !store.compact_step(200)? {}
                Ok(())
            }),
            46..50 => self.store.shrink_now(),
            50..60 => {
                self.shrink_steps += usize::from(shrink_a_little(&mut self.store, 64));
                self.store.publish();
            }
            _ => self.apply(|store| write(store, seed)),
        }
    }

    fn heal(&mut self) {
        self.finish_checkpoint();
        self.sweep.take().into_iter().for_each(|sweep| self.store.finish_sweep(sweep));
        for pass in 0.. {
            self.install();
            let damage = scrub(&self.store);
            if damage.is_empty() {
                break;
            }
            assert!(pass < 10, "{:?}", fetch(&self.store, damage, &self.peer).unresolved());
            self.fetch(damage);
        }
        self.store.rewrite_checkpoints();
        checkpoint(&mut self.store);
        checkpoint(&mut self.store);
        if self.rng.one_in(2) {
            // Either checkpoint must do.
            self.disk = self.disk.crash(self.disk.op_count(), Survivors::None);
            flip(&self.disk, self.rng.pick(&[100, 4196]));
            let cache_bytes = self.rng.pick(&[0, 1 << 20, 8 << 20]);
            self.store = Store::open(Options { cache_bytes, ..sim_options(&self.disk) }).unwrap();
            checkpoint(&mut self.store);
        }
        settle(&mut self.store, &self.disk);
        assert_same(&self.store, &self.peer);
    }

    fn has_covered_all(&self) -> bool {
        self.installed > 100 && self.rollbacks > 20 && self.abandoned > 0 && self.shrink_steps > 0
    }
}

#[test]
fn random_damage_heals() {
    let (rng, disk) = (Rng::new(seed(2)), SimDisk::new());
    let (store, peer) = (open_uncached(&disk), open_uncached(&SimDisk::new()));
    let mut run = Run {
        rng,
        disk,
        store,
        peer,
        checkpoint: None,
        sweep: None,
        patches: Vec::new(),
        installed: 0,
        rollbacks: 0,
        abandoned: 0,
        shrink_steps: 0,
    };
    // A few seeds need further rounds to reach every kind of step.
    let rounds = model_ops(3000) / 200;
    for round in 1..=2 * rounds {
        (0..200).for_each(|_| run.step());
        run.heal();
        if round >= rounds && run.has_covered_all() {
            break;
        }
    }
    println!("{} patches, {} rollbacks", run.installed, run.rollbacks);
    println!("{} abandoned checkpoints, {} shrink steps", run.abandoned, run.shrink_steps);
    assert!(run.has_covered_all());
}
