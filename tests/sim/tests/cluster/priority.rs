//! The leader's priority under one-way and partial partitions: a handover never lowers availability.
//!
//! The members and their policies are real. This file plays the probes, which the server sends over HTTP.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use trilith_member::priority::{Decision, Policy, is_eligible};
use trilith_member::service::kv;
use trilith_sim::World;
use trilith_testkit::{Rng, seeds};

use crate::messages::put;

const SECOND: Duration = Duration::from_secs(1);
/// Long enough for an election, two probes, and the time that a candidate must settle.
const PARTITION_SECONDS: u64 = 25;
const COOLDOWN: Duration = Duration::from_secs(300);

struct Cluster {
    world: World,
    /// By the member's number.
    policies: BTreeMap<u64, Policy>,
    /// How far the clock of the policies is ahead. It skips the cooldowns, in which nothing would happen.
    skipped: Duration,
    handovers: usize,
}

impl Cluster {
    fn new(count: u64, seed: u64) -> Cluster {
        let mut world = World::new(count, seed);
        world.elect();
        let policies =
            world.members.iter().map(|(number, member)| (*number, Policy::new(member.id))).collect();
        Cluster { world, policies, skipped: Duration::ZERO, handovers: 0 }
    }

    /// The ids of the peers with which a member can have a connection. That needs both directions.
    fn connected(&self, number: u64) -> Vec<u64> {
        let net = &self.world.net;
        let connects =
            |other: u64| other != number && net.reaches(number, other) && net.reaches(other, number);
        self.world
            .members
            .iter()
            .filter(|(other, _)| connects(**other))
            .map(|(_, member)| member.id)
            .collect()
    }

    fn probe_peers(&mut self, number: u64) {
        let now = self.world.now + self.skipped;
        let connected = self.connected(number);
        for (&other, peer) in self.world.members.iter().filter(|(other, _)| **other != number) {
            let report = self.policies[&other].report(now, true, &self.connected(other));
            let policy = self.policies.get_mut(&number).unwrap();
            if connected.contains(&peer.id) {
                policy.observe(now, peer.id, Some(report));
            } else {
                policy.observe_silence(peer.id);
            }
        }
    }

    /// The members at which a put succeeds within a second.
    fn serving(&mut self) -> BTreeSet<u64> {
        let begin = |number: &u64| (*number, Box::pin(kv::put(&self.world.handle(*number), put("k", "v"))));
        let mut writes: Vec<_> = self.policies.keys().map(begin).collect();
        writes.retain_mut(|(_, write)| self.world.poll(write.as_mut()).is_none());
        self.world.run_for(SECOND);
        writes.retain_mut(|(_, write)| matches!(self.world.poll(write.as_mut()), Some(Ok(_))));
        writes.into_iter().map(|(number, _)| number).collect()
    }

    fn decide(&mut self, leader: u64) -> Decision {
        let handle = self.world.handle(leader);
        let status = handle.status();
        let connected = self.connected(leader);
        let now = self.world.now + self.skipped;
        let policy = self.policies.get_mut(&leader).unwrap();
        policy.decide(now, status.term, &connected, |id| is_eligible(&handle, status.commit, id))
    }

    fn run_for(&mut self, seconds: u64) {
        for second in 0..seconds {
            self.world.run_for(SECOND);
            for number in
                (1..=self.policies.len() as u64).filter(|number| (second + number).is_multiple_of(4))
            {
                self.probe_peers(number);
            }
            if let Some(leader) = self.world.leader()
                && let Decision::HandOver(successor) = self.decide(leader)
            {
                self.hand_over(leader, successor);
            }
        }
    }

    fn hand_over(&mut self, leader: u64, successor: u64) {
        let before = self.serving();
        // As in the server, the decision is made again with fresh reports.
        self.probe_peers(self.world.number_of(successor).unwrap());
        self.probe_peers(leader);
        if self.decide(leader) != Decision::HandOver(successor) {
            return;
        }

        self.policies.get_mut(&leader).unwrap().begin_cooldown(self.world.now + self.skipped);
        let handle = self.world.handle(leader);
        let transferred = self.world.run(handle.transfer_leader(successor));
        self.world.run_for(SECOND);
        let after = self.serving();
        let seed = self.world.seed;
        assert!(
            after.is_superset(&before),
            "seed {seed}: {before:?} served, and now {after:?}; {transferred:?}"
        );
        self.handovers += 1;
    }

    /// Gives one member the highest priority, and ends the cooldown.
    fn prefer_random_member(&mut self, rng: &mut Rng) -> u64 {
        let preferred = 1 + rng.below_u64(self.policies.len() as u64);
        for (number, policy) in &mut self.policies {
            policy.priority = if *number == preferred { 2 } else { rng.pick(&[0, 0, 1]) };
        }
        self.skipped += COOLDOWN;
        preferred
    }
}

#[test]
fn a_handover_cuts_off_no_member_and_a_healed_cluster_gets_its_preferred_leader() {
    let mut handovers_in_partitions = 0;
    for seed in seeds(0..8) {
        let mut rng = Rng::new(seed);
        let count = rng.pick(&[3, 5]);
        let mut cluster = Cluster::new(count, seed);

        for _ in 0..6 {
            for _ in 0..=rng.below_u64(count - 2) {
                let from = 1 + rng.below_u64(count);
                let to = 1 + (from + rng.below_u64(count - 1)) % count;
                cluster.world.net.cut(0, [(from, to), (to, from)].into_iter().take(rng.pick(&[1, 2])));
            }
            cluster.prefer_random_member(&mut rng);
            cluster.run_for(PARTITION_SECONDS);
            cluster.world.net.heal_all();
        }
        handovers_in_partitions += cluster.handovers;

        let preferred = cluster.prefer_random_member(&mut rng);
        // An outdated report may first lead to the second choice.
        cluster.run_for(PARTITION_SECONDS);
        cluster.skipped += COOLDOWN;
        cluster.run_for(PARTITION_SECONDS);
        assert_eq!(cluster.world.leader(), Some(preferred), "seed {seed}");
    }
    println!("{handovers_in_partitions} handovers during partitions");
}
