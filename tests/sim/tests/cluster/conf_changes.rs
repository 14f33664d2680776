//! Conf changes in a cluster on simulated disks: their effects on all members, and their durability across power cuts.

use std::time::Duration;

use raftpb::ConfChangeType::{
    self, ConfChangeAddLearnerNode as AddLearner, ConfChangeAddNode as Add, ConfChangeRemoveNode as Remove,
    ConfChangeUpdateNode as Update,
};
use trilith_disk::sim::Survivors;
use trilith_engine::{TreeId, View};
use trilith_member::config::{Config, Join};
use trilith_member::core::Core;
use trilith_member::service;
use trilith_proto::{etcdserverpb as pb, ids, raftpb};
use trilith_rpc::status::{self, Status};
use trilith_sim::{World as Sim, small_config};
use trilith_state::apply::conf_change::promotion;
use trilith_state::apply::members::{self, Member};

use crate::messages::{decode, put};

const SECOND: Duration = Duration::from_secs(1);

/// The member that a request to add it would propose.
fn member(number: u64, is_learner: bool) -> Member {
    let peer_urls = vec![format!("http://m{number}:2380")];
    let id = ids::member_id(&peer_urls, "", Some(number));
    Member { id, peer_urls, is_learner, ..Member::default() }
}

fn id_of(sim: &Sim, number: u64) -> u64 {
    sim.handle(number).status().member_id
}

/// Proposes a change through a member, and waits for the outcome there.
fn change(
    sim: &mut Sim,
    through: u64,
    kind: ConfChangeType,
    id: u64,
    context: Vec<u8>,
) -> Result<(), Status> {
    let context = (!context.is_empty()).then(|| context.into());
    let change = raftpb::ConfChange { id: None, r#type: Some(kind.into()), node_id: Some(id), context };
    let handle = sim.handle(through);
    sim.run(async move { handle.propose_conf_change(change).await }).map(drop)
}

fn change_member(sim: &mut Sim, through: u64, kind: ConfChangeType, member: &Member) -> Result<(), Status> {
    change(sim, through, kind, member.id, members::encode(member))
}

fn start(sim: &mut Sim, number: u64, leader: u64) {
    let cluster_id = sim.handle(leader).status().cluster_id;
    let join = Some(Join { cluster_id, member_id: member(number, false).id });
    sim.add(
        number,
        Config { existing: true, join, initial_cluster: Vec::new(), ..small_config(number, 3, sim.seed) },
    );
}

fn tree(view: View<'_>, tree: TreeId) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut pairs = Vec::new();
    let mut cursor = view.seek(tree, b"").unwrap();
    while let Some(key) = cursor.key().map(<[u8]>::to_vec) {
        pairs.push((key, cursor.value().unwrap().unwrap().to_vec()));
        cursor.next().unwrap();
    }
    pairs
}

/// The stored membership of a member. Raft's conf state must match the list of members.
fn membership(sim: &Sim, number: u64) -> Vec<Vec<(Vec<u8>, Vec<u8>)>> {
    let root = sim.handle(number).root();
    let view = root.view();
    let ids = |learners| {
        let members = members::list(view).unwrap();
        members.iter().filter(|member| member.is_learner == learners).map(|m| m.id).collect::<Vec<_>>()
    };
    let mut conf_state = members::conf_state(view).unwrap();
    conf_state.voters.sort_unstable();
    assert_eq!((conf_state.voters, conf_state.learners), (ids(false), ids(true)), "member {number}");
    [TreeId::Members, TreeId::MembersRemoved].map(|id| tree(view, id)).to_vec()
}

/// Waits until all members have applied the same entries, and compares their membership.
fn agree(sim: &mut Sim) {
    sim.agree();
    let up: Vec<u64> = sim.members.keys().copied().filter(|number| sim.is_up(*number)).collect();
    let first = membership(sim, up[0]);
    for number in up {
        assert_eq!(membership(sim, number), first, "member {number}");
        let urls = |list: &[Member]| -> Vec<(u64, Vec<String>)> {
            list.iter().map(|member| (member.id, member.peer_urls.clone())).collect()
        };
        let stored = members::list(sim.handle(number).root().view()).unwrap();
        assert_eq!(
            urls(&sim.members[&number].membership.members),
            urls(&stored),
            "the transport has the stored membership"
        );
    }
}

fn write(sim: &mut Sim, through: u64, key: &str) -> Result<pb::PutResponse, Status> {
    let (handle, request) = (sim.handle(through), put(key, "v"));
    sim.run(async move { service::kv::put(&handle, request).await }).map(decode)
}

fn follower(sim: &Sim, leader: u64) -> u64 {
    *sim.members.keys().find(|number| **number != leader).unwrap()
}

/// M8, M11, peer-L6, peer-L7: a learner joins, becomes a voter, changes its URL and is removed. Each step affects all
/// members, whichever received the request, and survives a power cut of all of them.
#[test]
fn a_learner_is_promoted_updated_and_removed() {
    let mut sim = Sim::new(3, 41);
    let leader = sim.elect();
    let proposer = follower(&sim, leader);
    let new = member(4, true);
    change_member(&mut sim, proposer, AddLearner, &new).unwrap();
    start(&mut sim, 4, leader);
    agree(&mut sim);
    assert!(sim.handle(4).status().leader != 0);
    let restart = |sim: &mut Sim| {
        let numbers: Vec<u64> = sim.members.keys().copied().collect();
        for number in numbers {
            sim.crash(number, Survivors::None);
            sim.start(number);
        }
        sim.elect();
        agree(sim);
    };
    restart(&mut sim);
    let is_learner =
        |sim: &Sim| members::get(sim.handle(1).root().view(), new.id).unwrap().unwrap().is_learner;
    assert!(is_learner(&sim));
    // A learner does not count towards the quorum: it cannot replace a voter, and its absence does not matter.
    let leader = sim.elect();
    sim.isolated = (1..=3).filter(|number| *number != leader).collect();
    assert_eq!(write(&mut sim, leader, "k").unwrap_err(), status::TIMEOUT);
    sim.isolated.clear();
    let leader = sim.elect();
    sim.isolated = [follower(&sim, leader), 4].into_iter().collect();
    write(&mut sim, leader, "k").unwrap();
    sim.isolated.clear();
    let leader = sim.elect();

    assert_eq!(change_member(&mut sim, leader, AddLearner, &member(5, true)), Err(status::TOO_MANY_LEARNERS));
    change(&mut sim, proposer, Add, new.id, promotion(new.id)).unwrap();
    assert_eq!(change(&mut sim, proposer, Add, new.id, promotion(new.id)), Err(status::MEMBER_NOT_LEARNER));
    restart(&mut sim);
    assert!(!is_learner(&sim));
    let leader = sim.elect();
    let handle = sim.handle(leader);
    sim.run(async move { handle.transfer_leader(new.id).await }).unwrap_or_else(|error| {
        assert_eq!(
            (leader, error),
            (4, status::NOT_LEADER),
            "the transfer may fail only if its target already leads"
        );
    });
    assert_eq!(sim.elect(), 4);

    let moved = Member { peer_urls: vec!["http://elsewhere:1".into()], ..new.clone() };
    let moved = Member { is_learner: false, ..moved };
    change_member(&mut sim, 4, Update, &moved).unwrap();
    let taken = Member { peer_urls: vec!["http://m1:2380".into()], ..moved.clone() };
    assert_eq!(change_member(&mut sim, 4, Update, &taken), Err(status::PEER_URL_EXIST));
    restart(&mut sim);
    let stored = members::get(sim.handle(2).root().view(), new.id).unwrap().unwrap();
    assert_eq!((stored.peer_urls, stored.name.as_str()), (moved.peer_urls.clone(), "m4"));

    change(&mut sim, proposer, Remove, new.id, Vec::new()).unwrap();
    assert_eq!(change(&mut sim, proposer, Remove, new.id, Vec::new()), Err(status::MEMBER_NOT_FOUND));
    assert_eq!(
        change_member(&mut sim, proposer, Add, &member(4, false)),
        Err(status::MEMBER_NOT_FOUND),
        "a removed id cannot be reused"
    );
    sim.members.get_mut(&4).unwrap().process = None;
    restart_without(&mut sim, 4);
}

fn restart_without(sim: &mut Sim, target: u64) {
    sim.members.remove(&target);
    for number in 1..=3 {
        sim.crash(number, Survivors::None);
        sim.start(number);
    }
    sim.elect();
    agree(sim);
    assert_eq!(members::list(sim.handle(1).root().view()).unwrap().len(), 3);
    assert_eq!(sim.members[&1].membership.removed.len(), 1, "the transport knows the removed member");
}

/// M12, peer-L8: a removed member stops within a second. One that was disconnected learns of its removal from the
/// others.
#[test]
fn a_removed_member_exits() {
    for is_leader in [false, true] {
        let mut sim = Sim::new(3, 42);
        let leader = sim.elect();
        let target = if is_leader { leader } else { follower(&sim, leader) };
        let id = id_of(&sim, target);
        change(&mut sim, target, Remove, id, Vec::new()).unwrap();
        sim.run_for(SECOND + Duration::from_millis(200));
        assert!(!sim.is_up(target));
    }
    let mut sim = Sim::new(3, 42);
    let leader = sim.elect();
    let target = follower(&sim, leader);
    let id = id_of(&sim, target);
    sim.isolated = vec![target];
    change(&mut sim, leader, Remove, id, Vec::new()).unwrap();
    sim.run_for(2 * SECOND);
    assert!(sim.is_up(target), "an isolated member cannot learn of its removal");
    sim.isolated.clear();
    sim.run_for(3 * SECOND);
    assert!(!sim.is_up(target));
}

#[test]
fn the_last_voter_takes_over_although_it_missed_the_commit_of_the_leaders_removal() {
    let mut sim = Sim::new(2, 43);
    let leader = sim.elect();
    agree(&mut sim);
    let (handle, last) = (sim.handle(leader), 3 - leader);
    let node_id = Some(id_of(&sim, leader));
    let change = raftpb::ConfChange { r#type: Some(Remove.into()), node_id, ..Default::default() };
    let mut removal = Box::pin(handle.propose_conf_change(change));
    while sim.poll(removal.as_mut()).is_none() {
        sim.run_for(Duration::from_micros(10));
    }
    sim.crash(last, Survivors::All);
    sim.run_for(SECOND / 4);
    sim.start(last);
    sim.run_for(5 * SECOND);
    assert_eq!((sim.is_up(leader), sim.leader()), (false, Some(last)));
}

/// M12: a member whose store records its removal does not start.
#[test]
fn a_removed_member_does_not_start() {
    for is_leader in [false, true] {
        let mut sim = Sim::new(3, 44);
        let leader = sim.elect();
        let target = if is_leader { leader } else { follower(&sim, leader) };
        let id = id_of(&sim, target);
        change(&mut sim, target, Remove, id, Vec::new()).unwrap();
        // The other members inform it soon, and the shutdown writes the store.
        while sim.is_up(target) {
            sim.run_for(Duration::from_millis(10));
        }
        sim.crash(target, Survivors::None);
        let removed = &sim.members[&target];
        let disk = std::sync::Arc::new(removed.disk.clone());
        let opened = Core::open(Config { disk, ..removed.config.clone() });
        let error = opened.map(drop).unwrap_err().to_string();
        assert!(error.starts_with("the member has been permanently removed from the cluster"), "{error}");
        sim.members.remove(&target);
        let leader = sim.elect();
        write(&mut sim, leader, "goes on").unwrap();
        agree(&mut sim);
    }
}

/// M10: if two changes are proposed at a time, the second waits until the first is applied.
#[test]
fn concurrent_conf_changes_are_serialized() {
    let mut sim = Sim::new(3, 43);
    let leader = sim.elect();
    let propose = |sim: &Sim, new: &Member| {
        let change = raftpb::ConfChange {
            id: None,
            r#type: Some(Add.into()),
            node_id: Some(new.id),
            context: Some(members::encode(new).into()),
        };
        let handle = sim.handle(leader);
        Box::pin(async move { handle.propose_conf_change(change).await })
    };
    let mut first = propose(&sim, &member(4, false));
    let mut second = propose(&sim, &member(5, false));
    assert!(sim.poll(first.as_mut()).is_none() && sim.poll(second.as_mut()).is_none());
    assert!(sim.run(first).is_ok());
    assert!(sim.run(second).is_ok());
    let list = members::list(sim.handle(leader).root().view()).unwrap();
    assert_eq!(list.len(), 5);
}

/// A follower can apply a change and propose the next one before the leader's disk has the first.
#[test]
fn a_follower_can_propose_conf_changes_back_to_back() {
    let mut sim = Sim::new(3, 44);
    let leader = sim.elect();
    let proposer = follower(&sim, leader);
    sim.members[&leader].disk.set_sync_time(Duration::from_millis(200));
    for number in 4..7 {
        let new = member(number, true);
        let moved = Member { peer_urls: vec![format!("http://moved{number}:2380")], ..new.clone() };
        change_member(&mut sim, proposer, AddLearner, &new).unwrap();
        assert!(
            sim.handle(proposer).status().applied > sim.handle(leader).status().applied,
            "the leader must lag behind the follower"
        );
        change_member(&mut sim, proposer, Update, &moved).unwrap();
        change(&mut sim, proposer, Remove, new.id, Vec::new()).unwrap();
    }
}

/// Random changes through random members, with power cuts in between. The remaining members must have the same stores,
/// with conf states that match their lists of members.
#[test]
fn random_conf_changes_keep_members_consistent() {
    let seeds = std::env::var("TRILITH_CONF_SEEDS").map_or(4, |count| count.parse().unwrap());
    let mut counts = [0; 4];
    for seed in trilith_testkit::seeds(50..50 + seeds) {
        let mut sim = Sim::new(3, seed);
        let mut next = 4;
        for _ in 0..50 {
            let leader = sim.elect();
            let numbers: Vec<u64> = sim.members.keys().copied().collect();
            let any = numbers[sim.random.below(numbers.len() as u64) as usize];
            let target = numbers[sim.random.below(numbers.len() as u64) as usize];
            let id = id_of(&sim, target);
            let outcome = match sim.random.below(5) {
                0 | 1 if numbers.len() < 5 => {
                    let new = member(next, sim.random.one_in(2));
                    let kind = if new.is_learner { AddLearner } else { Add };
                    let outcome = change_member(&mut sim, any, kind, &new);
                    if outcome.is_ok() {
                        start(&mut sim, next, leader);
                        counts[0] += 1;
                    }
                    next += 1;
                    outcome
                }
                2 => {
                    let list = members::list(sim.handle(leader).root().view()).unwrap();
                    let id = list.iter().find(|member| member.is_learner).map_or(id, |member| member.id);
                    let outcome = change(&mut sim, any, Add, id, promotion(id));
                    counts[1] += u64::from(outcome.is_ok());
                    outcome
                }
                // A removed member may not learn that its removal was committed, so the request goes through another
                // one.
                3 if numbers.len() > 3 && any != target => {
                    let outcome = change(&mut sim, any, Remove, id, Vec::new());
                    if outcome.is_ok() {
                        sim.members.remove(&target);
                        counts[2] += 1;
                    }
                    outcome
                }
                _ => {
                    sim.crash(target, Survivors::Random(seed));
                    sim.start(target);
                    counts[3] += 1;
                    Ok(())
                }
            };
            let expected =
                [status::TOO_MANY_LEARNERS, status::MEMBER_NOT_LEARNER, status::TIMEOUT_LEADER_FAIL];
            assert!(outcome.as_ref().err().is_none_or(|status| expected.contains(status)), "{outcome:?}");
            sim.elect();
            agree(&mut sim);
        }
        let hashes = sim.hashes();
        assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
    }
    println!("added, promoted, removed, crashed: {counts:?}");
    assert!(counts.iter().all(|count| *count > 0), "{counts:?}");
}
