//! A running member repairs its store from its peers, and raises CORRUPT only for data that none of them supplies.

use std::sync::Arc;
use std::time::Duration;

use trilith_disk::sim::Survivors;
use trilith_disk::{Disk, Open};
use trilith_member::agreement::{Position, digest_for_peer};
use trilith_member::config::Config;
use trilith_member::core::Core;
use trilith_member::service::kv;
use trilith_proto::etcdserverpb::alarm_request::AlarmAction;
use trilith_proto::{etcdserverpb as pb, raftpb};
use trilith_rpc::status::{self, Code, Status};
use trilith_sim::{Crash, World};
use trilith_state::apply::alarm::Alarms;
use trilith_state::apply::command::Command;
use trilith_state::apply::members::{self, Member};
use trilith_testkit::{Rng, store_file};

use crate::messages::{decode, get, put, text, whole};

const SECOND: Duration = Duration::from_secs(1);
const KEYS: u64 = 150;
const LEASE: i64 = 5;

fn value(n: u64) -> String {
    let text: String = Rng::new(n).bytes(300).iter().map(|byte| char::from(byte % 128)).collect();
    format!("value-{n:03}-{text}")
}

fn propose(sim: &mut World, number: u64, command: &Command) -> Result<(), Status> {
    sim.run(sim.handle(number).propose(command)).map(drop)
}

fn read(sim: &mut World, number: u64, n: u64) -> Result<String, Status> {
    let (handle, request) =
        (sim.handle(number), pb::RangeRequest { serializable: true, ..get(&format!("k{n}")) });
    let response: pb::RangeResponse = decode(whole(sim.run(kv::range(&handle, request))?));
    Ok(text(&response.kvs[0].value))
}

/// A cluster of three whose keys are in the stores' files, with its leader and its followers.
fn filled(seed: u64) -> (World, [u64; 3]) {
    let mut sim = World::new(3, seed);
    let leader = sim.elect();
    for n in 0..KEYS {
        propose(&mut sim, leader, &Command::Put(put(&format!("k{n}"), &value(n)))).unwrap();
    }
    propose(&mut sim, leader, &grant(LEASE)).unwrap();
    sim.agree();
    for number in 1..=3 {
        sim.stop(number);
        sim.start(number);
    }
    let leader = sim.elect();
    sim.agree();
    (sim, [leader, leader % 3 + 1, (leader + 1) % 3 + 1])
}

fn grant(id: i64) -> Command {
    Command::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 3600 })
}

/// Damages every place in a store that holds these bytes.
fn damage(sim: &mut World, number: u64, needle: &str) {
    let member = &sim.members[&number];
    let file = member.disk.open(&member.config.snap_dir().join("db"), Open::ReadOnly).unwrap();
    let mut content = vec![0; file.len().unwrap() as usize];
    file.read_exact_at(&mut content, 0).unwrap();
    let offsets: Vec<u64> =
        store_file::find(&content, needle.as_bytes()).into_iter().map(|at| at as u64).collect();
    assert!(!offsets.is_empty(), "the file holds {needle}");
    sim.flip_in_store(number, &offsets);
}

/// Restarts a member, and damages its store before anything is cached.
fn damage_cold(sim: &mut World, number: u64, needle: &str) {
    if sim.is_up(number) {
        sim.stop(number);
    }
    sim.start(number);
    damage(sim, number, needle);
}

fn alarms(sim: &World, number: u64) -> Vec<u64> {
    Alarms::restore(sim.handle(number).root().view()).unwrap().list().map(|alarm| alarm.member_id).collect()
}

/// Waits until a member's file is intact and all members agree. Returns how many pages and stores it has repaired.
fn heal(sim: &mut World, number: u64) -> (u64, u64) {
    let (handle, deadline) = (sim.handle(number), sim.now + 60 * SECOND);
    while handle.is_damaged() || !sim.members[&number].store_faults().is_empty() {
        assert!(sim.now < deadline, "still damaged: {:?}", sim.members[&number].store_faults());
        sim.run_for(SECOND);
    }
    sim.agree();
    assert!(sim.hashes().windows(2).all(|pair| pair[0] == pair[1]));
    (handle.metrics().repaired_pages.get(), handle.metrics().repaired_stores.get())
}

#[test]
fn reads_wait_for_the_repair_of_their_pages() {
    let (mut sim, [leader, follower, _]) = filled(1);
    damage_cold(&mut sim, follower, "value-");
    for n in 0..KEYS {
        assert_eq!(read(&mut sim, follower, n), Ok(value(n)));
    }
    assert!(sim.handle(follower).is_damaged(), "the repair is not durable yet");
    propose(&mut sim, leader, &Command::Put(put("no", "alarm"))).unwrap();
    assert!(matches!(heal(&mut sim, follower), (10.., 0)));
}

#[test]
fn a_restart_forgets_damage_only_after_its_repair() {
    let (mut sim, [_, follower, _]) = filled(1);
    let is_damaged_after_restart = |sim: &mut World| {
        sim.stop(follower);
        sim.start(follower);
        sim.handle(follower).is_damaged()
    };
    damage_cold(&mut sim, follower, "value-");
    assert_eq!(read(&mut sim, follower, 0), Ok(value(0)));
    assert!(is_damaged_after_restart(&mut sim));

    // The others may have been restored meanwhile, so the comparison of keys must go on.
    let handle = sim.handle(follower);
    sim.run(digest_for_peer(&handle, Position::default())).unwrap();

    heal(&mut sim, follower);
    assert!(!is_damaged_after_restart(&mut sim));
}

#[test]
fn a_peer_with_the_same_damage_is_skipped() {
    let (mut sim, _) = filled(2);
    for number in [1, 2] {
        damage_cold(&mut sim, number, "value-070");
    }
    assert_eq!([heal(&mut sim, 1), heal(&mut sim, 2)], [(1, 0); 2]);
}

#[test]
fn a_batch_that_meets_damage_is_applied_again_with_the_same_result() {
    let (mut sim, [leader, follower, _]) = filled(3);
    sim.stop(follower);
    assert_eq!(propose(&mut sim, leader, &grant(LEASE)), Err(status::LEASE_EXIST));
    for command in [
        grant(7),
        Command::LeaseRevoke(pb::LeaseRevokeRequest { id: LEASE }),
        Command::AuthRoleAdd(pb::AuthRoleAddRequest { name: "role".into() }),
        Command::Put(put("before", "the alarm")),
        alarm(pb::AlarmType::Nospace, 9, AlarmAction::Activate),
        alarm(pb::AlarmType::Nospace, 9, AlarmAction::Deactivate),
        Command::Put(pb::PutRequest { ignore_value: true, lease: 7, ..put("k70", "") }),
    ] {
        propose(&mut sim, leader, &command).unwrap();
    }
    damage_cold(&mut sim, follower, "value-070");
    sim.drops_repair_calls = true;
    sim.run_for(2 * SECOND);
    let revision = |sim: &World, number| sim.handle(number).root().view().revision();
    assert_eq!(revision(&sim, follower), revision(&sim, leader) - 1, "only the last put waits");
    sim.drops_repair_calls = false;
    assert_eq!(heal(&mut sim, follower), (1, 0));
    assert_eq!(read(&mut sim, follower, 70), Ok(value(70)));
    let hash = |number| sim.handle(number).root().view().hash().unwrap();
    assert_eq!(hash(follower), hash(leader), "leases, roles and alarms are equal too");
}

fn alarm(alarm: pb::AlarmType, member_id: u64, action: AlarmAction) -> Command {
    Command::Alarm(pb::AlarmRequest { action: action as i32, member_id, alarm: alarm as i32 })
}

#[test]
fn a_stalled_leader_hands_over_and_answers_after_the_repair() {
    let (mut sim, [leader, follower, _]) = filled(4);
    sim.drops_repair_calls = true;
    damage_cold(&mut sim, follower, "value-070");
    sim.agree();
    let (old, new) = (sim.handle(leader), sim.handle(follower));
    sim.run(old.transfer_leader(new.facts().member_id)).unwrap();
    sim.agree();
    let earlier = kv::put(&new, put("same", "batch"));
    let stalled = kv::put(&new, pb::PutRequest { prev_kv: true, ..put("k70", "new") });
    let revision = decode::<pb::PutResponse>(sim.run(earlier).unwrap()).header.unwrap().revision;
    sim.run_for(2 * SECOND);
    assert_ne!(sim.leader(), Some(follower));
    assert_eq!(new.root().view().revision(), revision);
    sim.drops_repair_calls = false;
    let response: pb::PutResponse = decode(sim.run(stalled).unwrap());
    assert_eq!(text(&response.prev_kv.unwrap().value), value(70));
}

#[test]
fn lost_data_raises_an_alarm_that_clears_by_itself_also_after_a_restart() {
    let (mut sim, [leader, follower, _]) = filled(5);
    sim.drops_repair_calls = true;
    damage_cold(&mut sim, follower, "value-070");
    assert_eq!(read(&mut sim, follower, 70).unwrap_err().code, Code::Unavailable);
    assert_eq!(read(&mut sim, follower, 10), Ok(value(10)));
    assert_eq!(alarms(&sim, leader), [0; 0]);
    sim.run_for(30 * SECOND);
    assert_eq!(alarms(&sim, leader), [sim.members[&follower].id]);
    sim.crash(follower, Survivors::None);
    sim.drops_repair_calls = false;
    sim.start(follower);
    assert_eq!(heal(&mut sim, follower), (1, 0));
    assert_eq!(alarms(&sim, leader), [0; 0]);
}

#[test]
fn peers_that_need_longer_than_the_timeout_supply_the_data_without_an_alarm() {
    let (mut sim, [leader, follower, _]) = filled(7);
    sim.repair_call_delay = 12 * SECOND;
    damage_cold(&mut sim, follower, "value-070");
    assert_eq!(read(&mut sim, follower, 70).unwrap_err().code, Code::Unavailable);
    for _ in 0..40 {
        sim.run_for(SECOND);
        assert!(alarms(&sim, leader).is_empty());
    }
    assert_eq!(heal(&mut sim, follower), (1, 0));
}

#[test]
fn the_alarm_ends_before_the_scrub_once_the_data_is_back() {
    let (mut sim, [leader, follower, _]) = filled(5);
    sim.drops_repair_calls = true;
    damage_cold(&mut sim, follower, "value-070");
    sim.run_for(35 * SECOND);
    assert_eq!(alarms(&sim, leader), [sim.members[&follower].id]);
    sim.drops_repair_calls = false;
    while !alarms(&sim, leader).is_empty() {
        assert!(sim.handle(follower).is_damaged() && sim.now < 120 * SECOND, "the alarm outlasts the repair");
        sim.run_for(SECOND / 1000);
    }
    assert_eq!(heal(&mut sim, follower), (1, 0));
}

#[test]
fn a_partition_raises_no_alarm_and_a_repair_keeps_one_with_another_cause() {
    let (mut sim, [leader, follower, _]) = filled(6);
    sim.isolated = vec![follower];
    damage_cold(&mut sim, follower, "value-070");
    sim.run_for(30 * SECOND);
    let id = sim.members[&follower].id;
    propose(&mut sim, leader, &alarm(pb::AlarmType::Corrupt, id, AlarmAction::Activate)).unwrap();
    sim.isolated.clear();
    heal(&mut sim, follower);
    assert_eq!(alarms(&sim, leader), [id]);
}

#[test]
fn puts_leave_the_last_space_to_a_repair_for_a_few_seconds_only() {
    let (mut sim, [leader, follower, _]) = filled(7);
    propose(&mut sim, leader, &Command::Put(put("k70", "new"))).unwrap();
    sim.agree();
    sim.drops_repair_calls = true;
    // The member would correct a single wrong byte by itself.
    damage_cold(&mut sim, follower, "value-070");
    damage(&mut sim, follower, "ue-070");
    sim.members[&follower].disk.set_limit(Some(0));

    let revision = sim.handle(leader).root().view().revision();
    sim.run(kv::compact(&sim.handle(leader), pb::CompactionRequest { revision, physical: false })).unwrap();
    sim.run_for(SECOND);
    propose(&mut sim, leader, &Command::Put(put("later", "v"))).unwrap();
    sim.run_for(SECOND);
    assert_eq!(sim.handle(follower).status().commit, sim.handle(leader).status().commit);
    assert_eq!(sim.handle(follower).root().view().revision(), revision);

    sim.run_for(2 * SECOND);
    assert!(sim.handle(follower).root().view().finished_compaction().unwrap() < revision);
    assert_eq!(sim.handle(follower).root().view().revision(), revision + 1);
}

#[test]
fn a_compaction_that_meets_damage_completes_after_the_repair() {
    let (mut sim, [leader, follower, _]) = filled(7);
    propose(&mut sim, leader, &Command::Put(put("k70", "new"))).unwrap();
    sim.agree();
    sim.drops_repair_calls = true;
    damage_cold(&mut sim, follower, "value-070");
    let handle = sim.handle(follower);
    let revision = handle.root().view().revision();
    let mut compaction = Box::pin(kv::compact(&handle, pb::CompactionRequest { revision, physical: true }));
    sim.run_for(2 * SECOND);
    assert!(sim.poll(compaction.as_mut()).is_none());
    sim.drops_repair_calls = false;
    sim.run(compaction).unwrap();
    assert_eq!(heal(&mut sim, follower), (1, 0));
}

/// Returns a follower that cannot apply an entry, because it has lost a page that its peers have changed since.
fn with_outdated_page(seed: u64) -> (World, u64, u64) {
    let (mut sim, [leader, follower, _]) = filled(seed);
    let role = |name: &str| Command::AuthRoleAdd(pb::AuthRoleAddRequest { name: name.into() });
    // More than one page of them, since a start caches the root of each tree.
    for n in 0..30 {
        propose(&mut sim, leader, &role(&format!("role-{n:02}-{}", "r".repeat(100)))).unwrap();
    }
    sim.agree();
    sim.stop(follower);
    propose(&mut sim, leader, &role("role-00")).unwrap();
    damage_cold(&mut sim, follower, "role-00");
    (sim, leader, follower)
}

#[test]
fn a_page_that_no_peer_has_any_more_is_repaired_with_the_whole_store() {
    // With many writes the follower stops taking entries, so raft needs the snapshot too.
    for writes in [0, 20] {
        let (mut sim, leader, follower) = with_outdated_page(8);
        sim.run_for(SECOND / 2);
        for n in 0..writes {
            propose(&mut sim, leader, &Command::Put(put("more", &value(n)))).unwrap();
        }
        assert_eq!(heal(&mut sim, follower), (0, 1));
        assert_eq!(alarms(&sim, leader), [0; 0]);
    }
}

#[test]
fn raft_learns_the_conf_changes_that_a_whole_store_skips() {
    let (mut sim, leader, follower) = with_outdated_page(9);
    let learner =
        Member { id: 9, peer_urls: vec!["http://m9:2380".into()], is_learner: true, ..Member::default() };
    let change = raftpb::ConfChange {
        r#type: Some(raftpb::ConfChangeType::ConfChangeAddLearnerNode as i32),
        node_id: Some(9),
        context: Some(members::encode(&learner).into()),
        id: None,
    };
    let (old, new) = (sim.handle(leader), sim.handle(follower));
    sim.run(old.propose_conf_change(change)).unwrap();
    assert_eq!(heal(&mut sim, follower), (0, 1));
    sim.run(old.transfer_leader(new.facts().member_id)).unwrap();
    assert_eq!(new.progress().len(), 4);
}

#[test]
fn replacing_the_whole_store_survives_a_power_cut_at_any_point() {
    let (mut sim, _, follower) = with_outdated_page(10);
    sim.run_for(SECOND / 2);
    let first_op = sim.members[&follower].disk.op_count();
    while sim.handle(follower).metrics().repaired_stores.get() == 0 {
        assert!(sim.now < 60 * SECOND, "the store is not replaced");
        sim.run_for(SECOND / 10);
    }
    let member = &sim.members[&follower];
    let mut applied = Vec::new();
    for ops in first_op..=member.disk.op_count() {
        let disk = Arc::new(member.disk.crash(ops, Survivors::Random(ops as u64)));
        let config = Config { disk, ..member.config.clone() };
        applied.push(Core::open(config).unwrap().1.facts().applied);
    }
    assert!(applied.first() < applied.last(), "the cuts span the replacement: {applied:?}");
    sim.crash(follower, Crash::Killed);
    sim.start(follower);
    assert_eq!(heal(&mut sim, follower), (0, 1), "the counters outlive the restart");
}
