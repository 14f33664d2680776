//! The operator: replaces members whose disks are damaged or lost, promotes learners, and disarms alarms.
//!
//! It knows only what the members report, and makes one call at a time. It checks the list of members to see whether a
//! call took effect.

use std::collections::BTreeSet;
use std::time::Duration;

use trilith_member::config::{Config, Join};
use trilith_proto::etcdserverpb::AlarmType;
use trilith_state::apply::alarm::Alarms;
use trilith_state::apply::members::{self, Member};

use super::PlayEvent;
use super::calls::CallKind;
use crate::member::random_config;
use crate::script::Crash;
use crate::world::{Event, World};

/// How often the operator checks the cluster.
const CHECK_INTERVAL: Duration = Duration::from_millis(300);

#[derive(Debug, Default)]
pub(super) struct Operator {
    /// The intended number of members.
    target_size: usize,
    /// The lowest number of members that the operator adds.
    first: u64,
    /// The number of the next member to add.
    next: u64,
    /// Numbers of added members that were started. They must not start again with an empty disk.
    started: BTreeSet<u64>,
    call: Option<usize>,
    /// A healthy member that is to be removed.
    to_remove: Option<u64>,
    /// Ids of members whose removal was requested. It may take effect at any time, whatever the answer was.
    removing: Vec<u64>,
    /// Ids of the members that were seen as learners, and of those among them that were later seen as voters.
    learners: BTreeSet<u64>,
    promoted: BTreeSet<u64>,
}

impl Operator {
    pub(super) fn begin(&mut self, count: u64) {
        (self.target_size, self.first, self.next) = (count as usize, count + 1, count + 1);
    }
}

/// The report of the member that has applied most.
struct ClusterState {
    members: Vec<Member>,
    removed: Vec<u64>,
    /// Members that have raised CORRUPT.
    corrupt: Vec<u64>,
}

impl World {
    fn cluster_state(&self) -> Option<ClusterState> {
        let healthy = self.members.values().filter(|member| !member.damaged);
        let processes = healthy.filter_map(|member| member.process.as_ref());
        let newest = processes.max_by_key(|process| process.handle.status().applied)?;
        let root = newest.handle.root();
        let view = root.view();
        let corrupt = Alarms::restore(view).ok()?;
        let corrupt = corrupt
            .list()
            .filter(|alarm| alarm.alarm == AlarmType::Corrupt as i32)
            .map(|alarm| alarm.member_id)
            .collect();
        Some(ClusterState {
            members: members::list(view).ok()?,
            removed: members::removed(view).ok()?,
            corrupt,
        })
    }

    pub(super) fn operate(&mut self) {
        self.schedule(self.now + CHECK_INTERVAL, Event::Play(PlayEvent::Operate));
        self.dial();
        let Some(cluster) = self.cluster_state() else { return };
        self.retire_removed(&cluster);
        self.start_new(&cluster);
        self.count_promotions(&cluster);
        if self.play.operator.call.is_some_and(|call| self.play.calls.is_open(call)) {
            return;
        }
        if let Some(kind) = self.next_call(&cluster) {
            let leader =
                self.members.values().find_map(|member| member.facts()).map_or(0, |facts| facts.leader);
            let leader_number = self.number_of(leader);
            let any = self.play.random.draw();
            // Only the leader promotes learners, and answers of damaged members prove nothing.
            let endpoint = if matches!(kind, CallKind::Promote(_)) { leader_number } else { None };
            let endpoint = endpoint.unwrap_or_else(|| self.nth(any));
            self.trace.event(
                self.now,
                &[33, endpoint],
                format_args!("the operator asks m{endpoint}: {kind:?}"),
            );
            if let CallKind::Remove(id) = kind {
                self.play.operator.removing.push(id);
            }
            self.play.operator.call = Some(self.call(endpoint, kind, None));
        }
    }

    fn count_promotions(&mut self, cluster: &ClusterState) {
        let operator = &mut self.play.operator;
        for member in &cluster.members {
            if member.is_learner {
                operator.learners.insert(member.id);
            } else if operator.learners.contains(&member.id) && operator.promoted.insert(member.id) {
                self.play.counts.learners_promoted += 1;
            }
        }
    }

    /// Deletes members that were removed and have ended.
    fn retire_removed(&mut self, cluster: &ClusterState) {
        for member in self.members.values_mut().filter(|member| cluster.removed.contains(&member.id)) {
            if !member.retired {
                self.play.counts.members_removed += 1;
            }
            member.retired = true;
        }
        // A member that was removed before it learned of any peer dials nobody, so nothing tells it to exit.
        let is_orphan = |member: &&crate::member::Member| {
            member.retired && member.process.is_some() && member.membership.members.is_empty()
        };
        let orphans: Vec<u64> = self.members.values().filter(is_orphan).map(|member| member.number).collect();
        for number in orphans {
            self.crash(number, Crash::Killed);
        }
        let has_exited = |member: &crate::member::Member| member.retired && member.process.is_none();
        self.members.retain(|_, member| !has_exited(member));
    }

    /// Starts added members for the first time.
    fn start_new(&mut self, cluster: &ClusterState) {
        let Some(cluster_id) = self.members.values().find_map(|m| m.facts()).map(|facts| facts.cluster_id)
        else {
            return;
        };
        for member in &cluster.members {
            let number = member.peer_urls[0].trim_start_matches("http://m").split(':').next();
            let Some(number) = number.and_then(|number| number.parse().ok()) else { continue };
            if number < self.play.operator.first || !self.play.operator.started.insert(number) {
                continue;
            }
            self.play.counts.members_joined += 1;
            // Members that missed a removal still dial the removed member's address. Let them reach the new one there.
            // A lower number that was never started is not free: its addition may have been delayed.
            let operator = &self.play.operator;
            let is_free = |old: &u64| {
                let has_run = *old < operator.first || operator.started.contains(old);
                has_run && !self.members.contains_key(old) && !self.misrouted.contains_key(old)
            };
            if let Some(old) = (1..number).rev().find(is_free) {
                self.misrouted.insert(old, number);
            }
            let join = Some(Join { cluster_id, member_id: member.id });
            let config = random_config(number, 3, self.seed);
            let config = Config { existing: true, join, initial_cluster: Vec::new(), ..config };
            self.add_realistic(number, config);
        }
    }

    /// Adds a member with an inaccurate clock and a disk whose syncs take time.
    pub(crate) fn add_realistic(&mut self, number: u64, config: Config) {
        let drift_ppm = self.random.below(20_001) as i64 - 10_000;
        let mut member = crate::member::Member::new(number, config, self.now, drift_ppm);
        member.disk_faults.sync_time = self.usual_sync_time(number);
        self.members.insert(number, member);
        self.start(number);
    }

    fn next_call(&mut self, cluster: &ClusterState) -> Option<CallKind> {
        if !self.startup_repairs.is_empty() {
            return None;
        }
        let is_listed = |id: u64| cluster.members.iter().any(|member| member.id == id);
        let damaged = self
            .members
            .values()
            .find(|member| member.damaged && member.repairing_since.is_none() && is_listed(member.id));
        if let Some(member) = damaged {
            return Some(CallKind::Remove(member.id));
        }
        // A member that stays must disarm its own alarm.
        if let Some(id) = cluster.corrupt.iter().find(|id| !is_listed(**id)) {
            return Some(CallKind::Disarm(*id));
        }
        let operator = &mut self.play.operator;
        if cluster.members.len() < operator.target_size {
            let number = operator.next;
            operator.next += 1;
            return Some(CallKind::Add { number, is_learner: self.play.random.one_in(2) });
        }
        if let Some(learner) = cluster.members.iter().find(|member| member.is_learner) {
            return Some(CallKind::Promote(learner.id));
        }
        // A damaged member may fail to restart, so the others must keep their majority.
        let is_safe = self.members.values().all(|member| !member.damaged);
        operator.to_remove.take().filter(|id| is_safe && is_listed(*id)).map(CallKind::Remove)
    }

    /// Requests the removal of a healthy member.
    pub(super) fn request_removal(&mut self, nth: u64) {
        let number = self.nth(nth);
        self.play.operator.to_remove = Some(self.members[&number].id);
    }

    /// Whether the cluster can lose a member: the other voters have a majority, and no removal is pending.
    pub(super) fn may_lose(&self, number: u64) -> bool {
        let Some(cluster) = self.cluster_state() else { return false };
        let others = self.members.values().filter(|member| member.number != number && !member.damaged);
        if cluster.members.iter().any(|member| self.play.operator.removing.contains(&member.id)) {
            return false;
        }
        let voters = cluster.members.iter().filter(|member| !member.is_learner).count();
        // A member that has not learnt of an addition still needs the majority of the earlier, smaller cluster.
        let healthy = others
            .filter(|member| member.membership.members.len() == cluster.members.len())
            .filter(|member| cluster.members.iter().any(|m| m.id == member.id && !m.is_learner))
            .count();
        self.members[&number].process.is_some()
            && voters == self.play.operator.target_size
            && healthy > voters / 2
    }

    /// Whether the cluster has the intended members, all of them healthy voters, and no alarm.
    pub(crate) fn is_healthy(&self) -> bool {
        self.cluster_state().is_some_and(|cluster| {
            let known = |member: &Member| {
                self.members.values().any(|m| m.id == member.id && (!m.damaged || m.has_healed()))
            };
            let all_healthy_voters = cluster.members.iter().all(|member| !member.is_learner && known(member));
            all_healthy_voters
                && cluster.members.len() >= self.play.operator.target_size
                && cluster.members.len() == self.members.len()
                && cluster.corrupt.is_empty()
                && self.play.operator.to_remove.is_none()
        })
    }
}
