//! Helpers for tests that drive a world step by step: let time pass, wait for a leader, make a call.

use std::pin::Pin;
use std::time::Duration;

use trilith_member::core::Handle;

use crate::member::{Member, poll};
use crate::world::World;

impl World {
    /// Runs the world for this long.
    pub fn run_for(&mut self, time: Duration) {
        self.run_until(self.now + time);
    }

    /// The interface that a running member gives to its request handlers. Panics if the member is down.
    pub fn handle(&self, number: u64) -> Handle {
        let process = self.members.get(&number).and_then(|member| member.process.as_ref());
        process.unwrap_or_else(|| panic!("member {number} is down")).handle.clone()
    }

    /// Turns the fast quorum off at a running member, until its next start.
    pub fn disable_fast_quorum(&mut self, number: u64) {
        let process = self.members.get_mut(&number).and_then(|member| member.process.as_mut());
        process.expect("the member is up").core.disable_fast_quorum();
    }

    /// Shuts a running member down cleanly. It stays down.
    pub fn stop(&mut self, number: u64) {
        let member = self.members.get_mut(&number).expect("the member exists");
        let stopped = member.process.take().expect("the member is up").stop(member.clock.at(self.now));
        assert!(stopped.is_ok(), "member {number} failed to shut down cleanly: {stopped:?}");
    }

    /// The leader of the newest term among the members that are not cut off.
    pub fn leader(&self) -> Option<u64> {
        let leads = |member: &Member| {
            let facts = member.facts()?;
            (facts.leader == facts.member_id).then_some((facts.term, member.number))
        };
        let connected = self.members.values().filter(|member| !self.isolated.contains(&member.number));
        connected.filter_map(leads).max().map(|(_, number)| number)
    }

    /// Runs until all members that are up and not cut off follow the same leader. Returns its number.
    pub fn elect(&mut self) -> u64 {
        for _ in 0..600 {
            self.run_for(Duration::from_millis(50));
            let Some(leader) = self.leader() else { continue };
            let id = self.members[&leader].id;
            let follows = |member: &Member| {
                self.isolated.contains(&member.number)
                    || member.facts().is_none_or(|facts| facts.leader == id)
            };
            if self.members.values().all(follows) {
                return leader;
            }
        }
        panic!("seed {}: no leader after 30 seconds", self.seed)
    }

    /// Runs until all members that are up have applied the same entry and no new ones arrive. Returns its index.
    pub fn agree(&mut self) -> u64 {
        let mut before = Vec::new();
        for _ in 0..600 {
            self.run_for(Duration::from_millis(100));
            let applied: Vec<u64> = self.members.values().filter_map(|m| Some(m.facts()?.applied)).collect();
            if self.leader().is_some() && applied == before && applied.iter().all(|one| *one == applied[0]) {
                self.sample();
                return applied[0];
            }
            before = applied;
        }
        panic!("seed {}: no agreement after a minute: {before:?}", self.seed)
    }

    /// HashKV and compacted revision of each member that is up.
    pub fn hashes(&self) -> Vec<(u32, i64, i64)> {
        let up = self.members.values().filter_map(|member| member.process.as_ref());
        up.map(|process| process.handle.root().view().hash_kv(0).expect("the store is readable")).collect()
    }

    /// Polls a call once, and wakes all members so that they see what it sent them.
    pub fn poll<F: Future + ?Sized>(&mut self, call: Pin<&mut F>) -> Option<F::Output> {
        let answer = poll(call);
        for number in self.members.keys().copied().collect::<Vec<_>>() {
            self.wake(number);
        }
        answer
    }

    /// Runs the world until a call returns.
    pub fn run<F: Future>(&mut self, call: F) -> F::Output {
        let mut call = Box::pin(call);
        for _ in 0..60_000 {
            if let Some(output) = self.poll(call.as_mut()) {
                return output;
            }
            self.run_for(Duration::from_millis(1));
        }
        panic!("seed {}: the call did not return within a minute", self.seed)
    }
}
