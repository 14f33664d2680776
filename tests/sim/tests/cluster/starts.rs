//! An operator stops, wipes and restores members at random, and each member decides by itself how it starts.
//!
//! A member that serves has every acknowledged write, and none that a restore has undone. Members of one incarnation
//! never refuse each other. Once all hosts run, all members serve.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use trilith_disk::sim::Survivors;
use trilith_member::decision::{Case, Mode};
use trilith_member::service;
use trilith_proto::etcdserverpb as pb;
use trilith_sim::{Random, World, small_config};

use crate::messages::{decode, get_range, put, text};

const STEPS: usize = 15;
const ROUND: Duration = Duration::from_millis(500);
const RECOVERY_ROUNDS_MAX: usize = 240;

type Keys = BTreeSet<String>;

struct Operator {
    world: World,
    random: Random,
    hosts: Vec<u64>,
    mode: Mode,
    /// The hosts whose supervisor keeps starting the member.
    powered: BTreeSet<u64>,
    /// The hosts that have not served as voters since their volume was wiped.
    wiped: BTreeSet<u64>,
    /// The hosts that a restore has not reached yet.
    outdated: BTreeSet<u64>,
    acknowledged: Keys,
    undone: Keys,
    snapshot: (Bytes, Keys),
    cases: BTreeSet<Case>,
}

impl Operator {
    fn found(seed: u64) -> Operator {
        let mut random = Random::new(seed, 9);
        let count = *random.pick(&[3, 5]);
        let mut world = World::empty(seed, false);
        (1..=count).for_each(|number| world.add_host(number, small_config(number, count, seed)));

        let mut operator = Operator {
            world,
            hosts: (1..=count).collect(),
            mode: if seed.is_multiple_of(2) { Mode::New } else { Mode::FoundOrJoin },
            random,
            powered: BTreeSet::new(),
            wiped: BTreeSet::new(),
            outdated: BTreeSet::new(),
            acknowledged: Keys::new(),
            undone: Keys::new(),
            snapshot: Default::default(),
            cases: BTreeSet::new(),
        };
        operator.save();

        // Kubespray and Bitnami's chart change the flag after the first start.
        if operator.mode == Mode::New {
            operator.mode = Mode::Existing;
        }
        operator
    }

    /// Starts the stopped members, checks a read at each, and writes a key. Returns how many voters serve.
    fn round(&mut self) -> usize {
        for number in self.powered.clone() {
            self.cases.extend(self.world.boot(number, self.mode));
        }
        self.world.run_for(ROUND);

        let seed = self.world.seed;
        let running: Vec<u64> =
            self.hosts.iter().copied().filter(|number| self.world.is_up(*number)).collect();
        let current =
            running.into_iter().filter(|number| !self.outdated.contains(number)).collect::<Vec<_>>();
        for pair in current.windows(2) {
            assert!(
                self.world.accept_each_other(pair[0], pair[1]),
                "seed {seed}: {pair:?} refuse each other"
            );
        }

        let serving: Vec<u64> = current.into_iter().filter(|number| self.serves(*number)).collect();
        self.wiped.retain(|number| !serving.contains(number));
        if let Some(&number) = serving.last().filter(|number| self.world.is_up(**number)) {
            let key = format!("k{}", self.world.now.as_millis());
            if self.world.run(service::kv::put(&self.world.handle(number), put(&key, ""))).is_ok() {
                self.acknowledged.insert(key);
            }
        }
        serving.len()
    }

    /// Checks a linearizable read at a voter. Has a learner promoted.
    fn serves(&mut self, number: u64) -> bool {
        let Some(status) = self.world.members[&number].facts().filter(|status| status.leader != 0) else {
            return false;
        };
        let handle = self.world.handle(number);
        if self.world.poll(std::pin::pin!(handle.ready())) != Some(true) {
            return false;
        }
        if status.is_learner {
            if let Some(leader) = self.world.leader() {
                let _ = self
                    .world
                    .run(service::cluster::promote_here(&self.world.handle(leader), status.member_id));
            }
            return false;
        }

        let Ok(response) = self.world.run(service::kv::range(&handle, get_range("k", "l"))) else {
            return false;
        };
        let keys: Keys =
            decode::<pb::RangeResponse>(response).kvs.iter().map(|pair| text(&pair.key)).collect();
        let seed = self.world.seed;
        assert!(keys.is_superset(&self.acknowledged), "seed {seed}: member {number} has lost writes");
        assert!(keys.is_disjoint(&self.undone), "seed {seed}: member {number} has undone a restore");
        true
    }

    fn watch(&mut self) {
        for _ in 0..=self.random.below(8) {
            self.round();
        }
    }

    fn recover(&mut self) {
        self.powered.extend(&self.hosts);
        let is_whole = (0..RECOVERY_ROUNDS_MAX).any(|_| self.round() == self.hosts.len());
        assert!(is_whole, "seed {}: not all members serve", self.world.seed);
    }

    fn stop(&mut self, number: u64) {
        self.powered.remove(&number);
        self.world.crash(number, Survivors::Random(self.random.draw()));
    }

    /// Only a minority may be without its data, or an acknowledged write could have no copy.
    fn wipe(&mut self, number: u64) {
        if self.wiped.len() < self.hosts.len() / 2 {
            self.wiped.insert(number);
            self.world.wipe(number);
        }
    }

    fn save(&mut self) {
        self.recover();
        self.world.agree();
        self.snapshot = (self.world.save_snapshot(1), self.acknowledged.clone());
    }

    /// Leaves a majority of lagging voters and one wiped voter, while the only copies of a write are down.
    fn wipe_beside_lagging_voters(&mut self) {
        self.recover();
        let hosts = self.hosts.clone();
        let (lagging, current) = hosts.split_at(hosts.len() / 2);
        lagging.iter().for_each(|number| self.stop(*number));
        self.watch();

        current.iter().for_each(|number| self.stop(*number));
        self.wipe(current[0]);
        self.powered.extend(lagging.iter().chain(&current[..1]));
        self.watch();
    }

    /// Restores host by host. The last host may boot with its old data meanwhile, and the first may be restored twice.
    fn restore(&mut self) {
        self.recover();
        let hosts = self.hosts.clone();
        hosts.iter().for_each(|number| self.stop(*number));
        self.outdated.extend(&hosts);
        self.undone.extend(self.acknowledged.difference(&self.snapshot.1).cloned());
        self.acknowledged = self.snapshot.1.clone();

        // The restored cluster uses the old one's indexes for other entries.
        self.world.checker = Default::default();

        let bump = *self.random.pick(&[0, 0, 1000]);
        for (done, &number) in hosts.iter().enumerate() {
            let has_no_quorum = done <= hosts.len() / 2;
            if done > 0 && has_no_quorum && self.random.one_in(2) {
                self.world.restore_member(hosts[0], &self.snapshot.0, bump);
            }
            if self.random.one_in(3) {
                self.powered.extend(hosts.last());
            }

            self.world.restore_member(number, &self.snapshot.0, bump);
            self.outdated.remove(&number);
            self.powered.insert(number);
            self.watch();
        }
        self.recover();
    }

    fn step(&mut self) {
        let shift = self.random.below(self.hosts.len() as u64);
        self.hosts.rotate_left(shift as usize);
        let number = self.hosts[0];
        match self.random.below(12) {
            0..=1 => self.stop(number),
            2..=3 => _ = self.powered.insert(number),
            4..=6 => self.wipe(number),
            7..=8 => self.wipe_beside_lagging_voters(),
            9..=10 => self.restore(),
            _ => self.save(),
        }
        self.watch();
    }
}

#[test]
fn members_decide_how_to_start_after_random_wipes_and_restores() {
    let mut cases = BTreeSet::new();
    for seed in trilith_testkit::seeds(0..trilith_testkit::length(8, 200)) {
        println!("seed {seed}");
        let mut operator = Operator::found(seed);
        (0..STEPS).for_each(|_| operator.step());
        operator.recover();
        cases.append(&mut operator.cases);
    }

    for case in
        [Case::FirstStart, Case::Intact, Case::Refill, Case::UnsafeRefill, Case::NewMember, Case::NoQuorum]
    {
        assert!(cases.contains(&case), "no member met {case:?}");
    }
}
