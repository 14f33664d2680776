//! Members of a cluster: installing snapshots, joining, leases, leadership transfers and the loss of leaders.

use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use trilith_disk::sim::Survivors;
use trilith_member::config::{Config, Join};
use trilith_member::service;
use trilith_proto::etcdserverpb::downgrade_request::DowngradeAction;
use trilith_proto::membershippb::DowngradeInfoSetRequest;
use trilith_proto::{etcdserverpb as pb, ids, raftpb};
use trilith_rpc::status::{self, Status};
use trilith_sim::{NetFaults, World as Sim, small_config};
use trilith_state::apply::command::Command;
use trilith_state::apply::downgrade;
use trilith_state::apply::members::{self, Member};
use trilith_watch::Payload;

use crate::messages::{decode, get, put, text, whole};

const SECOND: Duration = Duration::from_secs(1);

fn try_put(sim: &mut Sim, number: u64, key: &str, value: &str) -> Result<pb::PutResponse, Status> {
    let handle = sim.handle(number);
    let request = put(key, value);
    sim.run(async move { service::kv::put(&handle, request).await }).map(decode)
}

fn read(sim: &mut Sim, number: u64, key: &str) -> Result<Option<String>, Status> {
    let handle = sim.handle(number);
    let request = get(key);
    let reply = sim.run(async move { service::kv::range(&handle, request).await })?;
    let response: pb::RangeResponse = decode(whole(reply));
    Ok(response.kvs.first().map(|kv| text(&kv.value)))
}

/// Writes so much that a member that misses it needs a snapshot.
fn write_past_log(sim: &mut Sim, through: u64, name: &str) {
    for n in 0..120 {
        let value = format!("{name}-{n}-{}", "v".repeat(100));
        try_put(sim, through, &format!("k{}", n % 17), &value).unwrap();
    }
}

fn other(sim: &Sim, excluded: &[u64]) -> u64 {
    *sim.members.keys().find(|number| !excluded.contains(number)).unwrap()
}

/// Starts a cluster of three, and disconnects one member for so long that it needs a snapshot. Returns the cluster,
/// the leader and that member, which is still disconnected.
fn with_lagging_member(seed: u64) -> (Sim, u64, u64) {
    let mut sim = Sim::new(3, seed);
    let leader = sim.elect();
    try_put(&mut sim, leader, "before", "1").unwrap();
    sim.agree();
    let lagging = other(&sim, &[leader]);
    sim.isolated = vec![lagging];
    write_past_log(&mut sim, leader, "missed");
    (sim, leader, lagging)
}

/// After a power cut at any point of installing a snapshot, the member starts with everything it has acknowledged, and
/// catches up with the others.
#[test]
fn snapshot_installation_survives_a_crash_at_any_point() {
    crash_during_installation(false, 40, 20);
    // An image takes fewer operations.
    crash_during_installation(true, 30, 15);
}

fn crash_during_installation(sends_images: bool, ops_min: usize, starts_min: usize) {
    let (mut sim, leader, lagging) = with_lagging_member(21);
    sim.sends_images = sends_images;
    let before = sim.handle(lagging).status().applied;
    let first_op = sim.members[&lagging].disk.op_count();
    sim.isolated.clear();
    // The others continue to write, so entries after the snapshot arrive before its store is in place.
    while sim.handle(lagging).status().applied == before {
        try_put(&mut sim, leader, "meanwhile", "1").unwrap();
    }
    sim.agree();
    assert_eq!(sim.snapshots_installed, 1);
    let recorded = sim.members[&lagging].disk.clone();
    let last_op = recorded.op_count();
    assert!(last_op - first_op > ops_min, "{} operations", last_op - first_op);
    println!("{} operations", last_op - first_op);
    let (mut old, mut new) = (0, 0);
    for cut in first_op..=last_op {
        for survivors in [Survivors::None, Survivors::All, Survivors::Random(cut as u64)] {
            sim.members.get_mut(&lagging).unwrap().process = None;
            sim.members.get_mut(&lagging).unwrap().disk = recorded.crash(cut, survivors);
            sim.start(lagging);
            let applied = sim.handle(lagging).root().applied().0;
            match applied > before {
                true => new += 1,
                false => old += 1,
            }
            let remaining = sim.members[&lagging].disk.clone();
            let mut names =
                trilith_disk::Disk::list(&remaining, &sim.members[&lagging].config.snap_dir()).unwrap();
            // The transport cleans up partially received files.
            names.retain(|name| !name.to_string_lossy().ends_with(".part"));
            assert_eq!(names.len(), 1, "cut at {cut}, {survivors:?}: only the store stays: {names:?}");
            if cut % 5 == 0 {
                // Restarts the others, so that they forget what this member acknowledged after the cut.
                for number in (1..=3).filter(|number| *number != lagging) {
                    sim.crash(number, Survivors::All);
                    sim.start(number);
                }
                sim.agree();
                let hashes = sim.hashes();
                assert!(hashes.iter().all(|hash| *hash == hashes[0]), "cut at {cut}: {hashes:?}");
            }
        }
    }
    assert!(old > starts_min && new > starts_min, "{old} starts with the old store, {new} with the new one");
}

/// A snapshot with a damaged database is discarded, and the next one is installed.
#[test]
fn a_damaged_snapshot_is_not_installed() {
    let (mut sim, ..) = with_lagging_member(22);
    sim.isolated.clear();
    sim.net.set_faults(0, NetFaults { corrupted_snapshot_percent: 100, ..NetFaults::NONE });
    while sim.snapshots_corrupted < 2 {
        sim.run_for(Duration::from_millis(10));
    }
    sim.net.heal(0);
    sim.agree();
    assert_eq!((sim.snapshots_corrupted, sim.snapshots_installed), (2, 1));
    let hashes = sim.hashes();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
}

/// If the disk has no space for a snapshot, old log segments that are kept for other members must be deleted.
/// Otherwise its installation would fail again and again.
#[test]
fn a_failed_snapshot_installation_frees_old_segments() {
    let mut sim = Sim::empty(26, false);
    for number in 1..=3 {
        sim.add(number, Config { max_wals: 0, ..small_config(number, 3, 26) });
    }
    let leader = sim.elect();
    for _ in 0..8 {
        write_past_log(&mut sim, leader, "for all");
    }
    sim.agree();
    let lagging = other(&sim, &[leader]);
    let segments = |sim: &Sim| {
        let member = &sim.members[&lagging];
        trilith_disk::Disk::list(&member.disk, &member.config.data_dir.join("member/wal")).unwrap().len()
    };
    let kept = segments(&sim);
    assert!(kept > 8, "{kept} segments");
    sim.isolated = vec![lagging];
    write_past_log(&mut sim, leader, "missed");
    sim.isolated.clear();
    sim.net.set_faults(0, NetFaults { corrupted_snapshot_percent: 100, ..NetFaults::NONE });
    while sim.snapshots_corrupted < 2 {
        sim.run_for(Duration::from_millis(10));
    }
    let remaining = segments(&sim);
    assert!(remaining < kept / 2, "{remaining} of {kept} segments are left");
    sim.net.heal(0);
    sim.agree();
    let hashes = sim.hashes();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
}

/// W21: a watcher on a member that installs a snapshot still receives every change.
#[test]
fn watchers_survive_a_snapshot_installation() {
    let (mut sim, _, lagging) = with_lagging_member(23);
    let hub = sim.handle(lagging).hub();
    let mut stream = hub.open();
    let all = pb::WatchCreateRequest {
        key: Bytes::from_static(b"k"),
        range_end: Bytes::from_static(b"l"),
        ..Default::default()
    };
    stream.create(&all).unwrap();
    let first = sim.handle(lagging).root().view().revision() + 1;
    sim.isolated.clear();
    sim.agree();
    assert_eq!(sim.snapshots_installed, 1);
    let mut seen = Vec::new();
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    while let std::task::Poll::Ready(deliveries) = stream.poll_deliveries(&mut context) {
        for delivery in deliveries.unwrap() {
            let Payload::Changes { changes, .. } = delivery.payload else { panic!("{delivery:?}") };
            seen.extend(changes.iter().map(|change| change.revision.main));
        }
    }
    assert_eq!(seen, (first..first + 120).collect::<Vec<_>>());
}

/// A snapshot may include the entry by which its receiver published its attributes. The member must not wait for that
/// entry.
#[test]
fn a_member_that_gets_a_snapshot_is_soon_ready() {
    let mut sim = Sim::empty(40, false);
    for number in [1, 2] {
        sim.add(number, small_config(number, 3, 40));
    }
    let leader = sim.elect();
    // The new member learns of the commit later than the leader.
    sim.net.distance = Duration::from_millis(10);
    sim.add(3, small_config(3, 3, 40));
    sim.disable_fast_quorum(3);
    let (new, old) = (sim.handle(3), sim.handle(leader));
    let is_published = || {
        let member = members::get(old.root().view(), new.facts().member_id).unwrap();
        member.is_some_and(|member| !member.client_urls.is_empty())
    };
    while !is_published() {
        sim.run_for(Duration::from_millis(1));
    }
    // Messages in flight are lost, and the leader truncates its log after the entry.
    assert_eq!(sim.snapshots_installed, 0);
    sim.isolated = vec![3];
    sim.net.distance = Duration::ZERO;
    write_past_log(&mut sim, leader, "meanwhile");
    assert_eq!(sim.poll(Box::pin(new.ready()).as_mut()), None);
    sim.isolated.clear();
    sim.run_for(4 * SECOND);
    assert!(sim.snapshots_installed > 0);
    assert_eq!(sim.poll(Box::pin(new.ready()).as_mut()), Some(true));
}

/// I7, peer-J6: a joining member starts with an empty conf state, and receives it through the log or in a snapshot.
#[test]
fn a_member_joins() {
    for entries in [3, 150] {
        let mut sim = Sim::new(3, 24 + entries);
        let leader = sim.elect();
        for n in 0..entries {
            try_put(&mut sim, leader, &format!("k{}", n % 7), &"v".repeat(200)).unwrap();
        }
        let urls = vec!["http://m4:2380".to_owned()];
        let id = ids::member_id(&urls, "", Some(1));
        let member = Member { id, peer_urls: urls, ..Default::default() };
        let change = raftpb::ConfChange {
            id: None,
            r#type: Some(raftpb::ConfChangeType::ConfChangeAddNode as i32),
            node_id: Some(id),
            context: Some(members::encode(&member).into()),
        };
        let follower = sim.handle(other(&sim, &[leader]));
        let duplicate = change.clone();
        let handle = follower.clone();
        sim.run(async move { handle.propose_conf_change(change).await }).unwrap();
        let refused = sim.run(async move { follower.propose_conf_change(duplicate).await });
        assert_eq!(refused.unwrap_err(), status::MEMBER_EXIST);

        let cluster_id = sim.handle(leader).status().cluster_id;
        let join = Some(Join { cluster_id, member_id: id });
        let config = Config { existing: true, join, initial_cluster: Vec::new(), ..small_config(4, 3, 24) };
        sim.add(4, config);
        assert_eq!(sim.handle(4).status().member_id, id);
        // It may be restarted before it has received anything. It then knows its id without a new request to the
        // others.
        sim.crash(4, Survivors::None);
        sim.members.get_mut(&4).unwrap().config.join = None;
        sim.start(4);
        sim.agree();
        assert_eq!(sim.snapshots_installed, u64::from(entries > 100));
        assert_eq!(read(&mut sim, 4, "k0").unwrap(), Some("v".repeat(200)));
        try_put(&mut sim, 4, "through", "the new one").unwrap();
        sim.agree();
        let hashes = sim.hashes();
        assert!(hashes.len() == 4 && hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
        let membership = &sim.members[&4].membership;
        assert_eq!(membership.members.len(), 4);
        let published = members::get(sim.handle(1).root().view(), id).unwrap().unwrap();
        assert_eq!(published.name, "m4");
        sim.crash(4, Survivors::None);
        sim.start(4);
        sim.agree();
        assert_eq!(sim.handle(4).progress(), [], "a follower tracks no progress");
        assert_eq!(sim.handle(sim.leader().unwrap()).progress().len(), 4);
    }
}

fn grant(sim: &mut Sim, number: u64, id: i64, ttl: i64) {
    let handle = sim.handle(number);
    let request = pb::LeaseGrantRequest { id, ttl };
    sim.run(async move { service::lease::grant(&handle, request).await }).unwrap();
}

fn keep_alive(sim: &mut Sim, number: u64, id: i64) -> Result<i64, Status> {
    let handle = sim.handle(number);
    sim.run(async move { handle.keep_alive(id).await })
}

fn time_to_live(sim: &mut Sim, number: u64, id: i64) -> pb::LeaseTimeToLiveResponse {
    let handle = sim.handle(number);
    let request = pb::LeaseTimeToLiveRequest { id, keys: true };
    decode(sim.run(async move { service::lease::time_to_live(&handle, request).await }).unwrap())
}

/// L4 to L9: the leader alone renews and expires leases. Followers forward requests to it.
#[test]
fn only_the_leader_manages_leases() {
    let mut sim = Sim::new(3, 31);
    let leader = sim.elect();
    let follower = other(&sim, &[leader]);
    grant(&mut sim, follower, 7, 10);
    grant(&mut sim, follower, 8, 10);
    let handle = sim.handle(follower);
    let request = pb::PutRequest { lease: 7, ..put("leased", "1") };
    sim.run(async move { service::kv::put(&handle, request).await }).unwrap();
    sim.run_for(6 * SECOND);
    assert_eq!(keep_alive(&mut sim, follower, 7), Ok(10));
    assert_eq!(keep_alive(&mut sim, follower, 99), Ok(0), "L6: an unknown lease has a TTL of 0");
    let remaining = time_to_live(&mut sim, follower, 7);
    assert_eq!((remaining.granted_ttl, &remaining.keys), (10, &vec![Bytes::from_static(b"leased")]));
    assert!((9..=10).contains(&remaining.ttl), "{remaining:?}");
    let header = remaining.header.unwrap();
    assert_eq!(
        header.member_id,
        sim.handle(follower).status().member_id,
        "H6: the header names the member that was called"
    );
    assert_eq!(time_to_live(&mut sim, follower, 99).ttl, -1);
    sim.run_for(6 * SECOND);
    assert_eq!(time_to_live(&mut sim, leader, 8).ttl, -1, "the lease has expired");
    assert!(time_to_live(&mut sim, leader, 7).ttl > 0, "the lease was renewed");

    // L5: a new leader restarts the TTL of every lease.
    sim.isolated = vec![leader];
    sim.run_for(3 * SECOND);
    let next = sim.elect();
    assert_ne!(next, leader);
    let remaining = time_to_live(&mut sim, next, 7);
    assert!(remaining.ttl >= 8, "{remaining:?}");
    // The old leader is disconnected, so it cannot answer.
    assert_eq!(keep_alive(&mut sim, leader, 7), Err(status::NO_LEADER));
    sim.isolated.clear();
    sim.agree();
    sim.run_for(13 * SECOND);
    assert_eq!(read(&mut sim, leader, "leased").unwrap(), None, "the lease eventually expires");
}

/// L12: a new leader continues with the remaining TTL from the last checkpoint.
#[test]
fn a_new_leader_resumes_leases_from_their_checkpoints() {
    let mut sim = Sim::new(3, 35);
    let leader = sim.elect();
    for id in [7, 8] {
        grant(&mut sim, leader, id, 1000);
    }
    sim.run_for(310 * SECOND);
    sim.isolated = vec![leader];
    let next = sim.elect();
    let remaining = time_to_live(&mut sim, next, 7).ttl;
    assert!((690..=701).contains(&remaining), "{remaining}");
    let follower = other(&sim, &[leader, next]);
    assert_eq!(keep_alive(&mut sim, follower, 7), Ok(1000));
    sim.isolated.clear();
    sim.agree();
    sim.isolated = vec![next];
    let last = sim.elect();
    let remaining = [7, 8].map(|id| time_to_live(&mut sim, last, id).ttl);
    assert!(remaining[0] > 990, "a renewal resets the checkpoint: {remaining:?}");
    assert!((680..=701).contains(&remaining[1]), "{remaining:?}");
}

/// X12, O5: leadership is transferred on request, and when the leader stops.
#[test]
fn leadership_is_transferred_on_request_and_at_shutdown() {
    let mut sim = Sim::new(3, 32);
    let leader = sim.elect();
    let next = other(&sim, &[leader]);
    let id = |sim: &Sim, number| sim.handle(number).status().member_id;
    let transfer = |sim: &mut Sim, from: u64, to: u64| {
        let handle = sim.handle(from);
        sim.run(async move { handle.transfer_leader(to).await })
    };
    let (leader_id, next_id) = (id(&sim, leader), id(&sim, next));
    assert_eq!(transfer(&mut sim, next, next_id), Err(status::NOT_LEADER));
    assert_eq!(transfer(&mut sim, leader, 0x99), Err(status::BAD_LEADER_TRANSFEREE));
    assert_eq!(transfer(&mut sim, leader, leader_id), Ok(()));
    let term = sim.handle(leader).status().term;
    assert_eq!(transfer(&mut sim, leader, next_id), Ok(()));
    assert_eq!((sim.elect(), sim.handle(next).status().term), (next, term + 1));
    // A disconnected member cannot become the leader.
    sim.isolated = vec![leader];
    assert_eq!(transfer(&mut sim, next, leader_id), Err(status::TIMEOUT_LEADER_TRANSFER));
    sim.isolated.clear();
    sim.agree();
    // A leader that stops transfers its leadership, so the cluster needs no election timeout.
    let leader = sim.elect();
    let core = &mut sim.members.get_mut(&leader).unwrap().process.as_mut().unwrap().core;
    assert_eq!(core.hand_over(), Some(SECOND));
    sim.run_for(Duration::from_millis(50));
    let core = &sim.members[&leader].process.as_ref().unwrap().core;
    assert!(!core.is_leader());
    assert_ne!(sim.leader(), Some(leader));
    let core = &mut sim.members.get_mut(&leader).unwrap().process.as_mut().unwrap().core;
    assert_eq!(core.hand_over(), None, "a follower has no leadership to transfer");
}

/// Z4, Z5, G3: the errors of requests without a leader.
#[test]
fn calls_without_a_leader_wait_and_then_fail() {
    let mut sim = Sim::new(3, 33);
    let leader = sim.elect();
    let follower = other(&sim, &[leader]);
    sim.isolated = vec![1, 2, 3];
    sim.run_for(2 * SECOND);
    assert_eq!(sim.handle(leader).status().leader, 0, "a leader without a quorum steps down");
    // G5: streams that require a leader end after three election timeouts without one.
    let handle = sim.handle(follower);
    let mut lost = Box::pin(async move { handle.leader_lost().await });
    assert!(sim.poll(lost.as_mut()).is_none());
    sim.run_for(5 * SECOND);
    assert!(sim.poll(lost.as_mut()).is_some());
    assert_eq!(try_put(&mut sim, follower, "k", "1").unwrap_err(), status::DEADLINE_EXCEEDED);
    assert_eq!(read(&mut sim, follower, "k").unwrap_err(), status::TIMEOUT);
    sim.isolated.clear();
    // As soon as a leader is known, streams that require one are accepted and do not end.
    let handle = sim.handle(follower);
    while handle.status().leader == 0 {
        assert!(sim.poll(Box::pin(handle.leader_lost()).as_mut()).is_some());
        sim.run_for(Duration::from_millis(1));
    }
    assert!(sim.poll(Box::pin(handle.leader_lost()).as_mut()).is_none());
    sim.elect();
    try_put(&mut sim, follower, "k", "2").unwrap();
    assert_eq!(read(&mut sim, leader, "k").unwrap().as_deref(), Some("2"));

    // A read that waits for a lost leader succeeds once there is a new one.
    let leader = sim.elect();
    let handle = sim.handle(leader);
    sim.isolated = vec![leader];
    let mut reading = Box::pin(async move { handle.read_point().await });
    assert!(sim.poll(reading.as_mut()).is_none());
    sim.run_for(4 * SECOND);
    sim.isolated.clear();
    sim.elect();
    assert_eq!(sim.run(reading), Ok(()));
}

/// A leader that has lost the quorum accepts requests until it steps down. Their outcome is unknown.
#[test]
fn requests_accepted_by_an_isolated_leader_time_out() {
    let mut sim = Sim::new(3, 39);
    let leader = sim.elect();
    sim.isolated = vec![1, 2, 3];
    assert_eq!(try_put(&mut sim, leader, "k", "1").unwrap_err(), status::TIMEOUT);
    sim.isolated.clear();
    let leader = sim.elect();
    sim.isolated = vec![1, 2, 3];
    let handle = sim.handle(leader);
    let result = sim.run(async move { service::auth::status(&handle, pb::AuthStatusRequest {}).await });
    assert_eq!(result.map(drop), Err(status::TIMEOUT));
}

/// All requests that etcd sends through the log fail in the same way if there is no leader in time, even those that
/// only read.
#[test]
fn proposals_without_a_leader_exceed_their_deadline() {
    let mut sim = Sim::new(3, 37);
    let leader = sim.elect();
    sim.isolated = vec![1, 2, 3];
    sim.run_for(3 * SECOND);
    let handle = sim.handle(leader);
    assert_eq!(handle.status().leader, 0);
    type Call = Pin<Box<dyn Future<Output = Result<(), Status>>>>;
    macro_rules! call {
        ($service:path, $request:expr) => {{
            let handle = handle.clone();
            Box::pin(async move { $service(&handle, $request).await.map(drop) }) as Call
        }};
    }
    let calls = [
        ("put", call!(service::kv::put, put("k", "v"))),
        ("compact", call!(service::kv::compact, pb::CompactionRequest { revision: 1, physical: false })),
        ("alarm", call!(service::maintenance::alarm, pb::AlarmRequest::default())),
        ("grant", call!(service::lease::grant, pb::LeaseGrantRequest { id: 1, ttl: 60 })),
        ("auth status", call!(service::auth::status, pb::AuthStatusRequest {})),
        ("user list", call!(service::auth::user_list, pb::AuthUserListRequest {})),
        ("role list", call!(service::auth::role_list, pb::AuthRoleListRequest {})),
    ];
    let mut calls = calls.map(|(name, mut call)| {
        assert!(sim.poll(call.as_mut()).is_none(), "{name} waits");
        (name, call)
    });
    // The timeout is five seconds plus two election timeouts.
    sim.run_for(Duration::from_millis(6900));
    for (name, call) in &mut calls {
        assert!(sim.poll(call.as_mut()).is_none(), "{name} still waits");
    }
    sim.run_for(SECOND);
    for (name, call) in &mut calls {
        assert_eq!(sim.poll(call.as_mut()), Some(Err(status::DEADLINE_EXCEEDED)), "{name}");
    }
}

/// A proposal must not take effect later if its caller stopped waiting before it was in the log.
#[test]
fn abandoned_requests_are_not_proposed() {
    let mut sim = Sim::new(3, 36);
    let leader = sim.elect();
    try_put(&mut sim, leader, "k", "acknowledged").unwrap();
    sim.agree();
    sim.isolated = vec![1, 2, 3];
    sim.run_for(3 * SECOND);
    let handles = [1, 2, 3].map(|number| sim.handle(number));
    assert!(handles.iter().all(|handle| handle.status().leader == 0));
    // The clients stop waiting after a second.
    let mut calls = handles.each_ref().map(|handle| {
        let change = raftpb::ConfChange {
            r#type: Some(raftpb::ConfChangeType::ConfChangeAddLearnerNode.into()),
            node_id: Some(9),
            context: Some(Bytes::from_static(br#"{"id":9,"peerURLs":["http://m9:2380"],"isLearner":true}"#)),
            ..Default::default()
        };
        (Box::pin(service::kv::put(handle, put("k", "late"))), Box::pin(handle.propose_conf_change(change)))
    });
    for (put, change) in &mut calls {
        assert!(sim.poll(put.as_mut()).is_none() && sim.poll(change.as_mut()).is_none());
    }
    sim.run_for(SECOND);
    drop(calls);
    let before = handles[0].root().view().revision();
    sim.isolated.clear();
    let leader = sim.elect();
    sim.agree();
    assert_eq!(read(&mut sim, leader, "k").unwrap().as_deref(), Some("acknowledged"));
    assert_eq!(sim.handle(leader).root().view().revision(), before);
    assert_eq!(members::list(sim.handle(leader).root().view()).unwrap().len(), 3);
}

fn downgrade(sim: &mut Sim, number: u64, action: DowngradeAction) -> Result<String, Status> {
    let handle = sim.handle(number);
    let request = pb::DowngradeRequest { action: action as i32, version: "3.6".into() };
    let reply = sim.run(async move { service::downgrade::downgrade(&handle, request).await })?;
    Ok(decode::<pb::DowngradeResponse>(reply).version)
}

/// The cluster version that each member has.
fn versions(sim: &Sim) -> Vec<String> {
    let version = |number| members::cluster_version(sim.handle(number).root().view()).unwrap().unwrap();
    sim.members.keys().map(|number| version(*number)).collect()
}

/// X14, X16: a downgrade that a follower starts lowers the version on all members.
#[test]
fn a_downgrade_through_a_follower_applies_to_all_members() {
    let mut sim = Sim::new(3, 34);
    let leader = sim.elect();
    sim.agree();
    let follower = other(&sim, &[leader]);
    let unreachable = other(&sim, &[leader, follower]);
    assert_eq!(versions(&sim), ["3.7.0"; 3]);
    sim.isolated = vec![unreachable];
    assert_eq!(downgrade(&mut sim, follower, DowngradeAction::Enable), Ok("3.7".into()));
    sim.run_for(10 * SECOND);
    assert_eq!(versions(&sim), ["3.7.0"; 3], "an unreachable member blocks the downgrade");
    sim.isolated.clear();
    sim.run_for(10 * SECOND);
    sim.agree();
    assert_eq!(versions(&sim), ["3.6.0"; 3]);
    let refused = downgrade(&mut sim, unreachable, DowngradeAction::Enable);
    assert_eq!(refused, Err(status::INVALID_DOWNGRADE_TARGET_VERSION));

    // The next leader keeps the version until the downgrade is canceled.
    sim.isolated = vec![sim.elect()];
    let next = sim.elect();
    sim.run_for(10 * SECOND);
    sim.isolated.clear();
    sim.agree();
    assert_eq!(versions(&sim), ["3.6.0"; 3]);
    let follower = other(&sim, &[next]);
    assert_eq!(downgrade(&mut sim, follower, DowngradeAction::Cancel), Ok("3.6".into()));
    sim.run_for(10 * SECOND);
    sim.agree();
    assert_eq!(versions(&sim), ["3.7.0"; 3]);
}

/// X15: the situation after the members of a newer cluster were replaced one by one by members of this version.
#[test]
fn a_downgrade_ends_when_all_members_run_its_target() {
    let mut sim = Sim::new(3, 35);
    let leader = sim.elect();
    sim.agree();
    let [follower, unreachable] = [other(&sim, &[leader]), 6 - leader - other(&sim, &[leader])];
    sim.isolated = vec![unreachable];
    let handle = sim.handle(follower);
    let request = DowngradeInfoSetRequest { enabled: true, ver: "3.7.0".into() };
    sim.run(async move { handle.propose(&Command::DowngradeInfoSet(request)).await }).unwrap();
    let enabled = |sim: &Sim| downgrade::get(sim.handle(leader).root().view()).unwrap().enabled;
    sim.run_for(10 * SECOND);
    assert!(enabled(&sim), "an unreachable member keeps the downgrade active");
    sim.isolated.clear();
    sim.run_for(10 * SECOND);
    sim.agree();
    assert!(!enabled(&sim));
    assert_eq!(versions(&sim), ["3.7.0"; 3]);
}

/// Covers --downgrade-check-time.
#[test]
fn downgrade_completion_is_checked_at_the_configured_interval() {
    for (interval, end) in [(0, None), (5, Some(5)), (60, Some(60))] {
        let mut sim = Sim::empty(37, false);
        for number in 1..=3 {
            let downgrade_check_interval = interval * SECOND;
            sim.add(number, Config { downgrade_check_interval, ..small_config(number, 3, 37) });
        }
        let leader = sim.elect();
        sim.agree();
        let handle = sim.handle(leader);
        let enable = |ver: &str| {
            let request = DowngradeInfoSetRequest { enabled: true, ver: ver.into() };
            let handle = handle.clone();
            async move { handle.propose(&Command::DowngradeInfoSet(request)).await }
        };
        let enabled = |sim: &Sim| downgrade::get(sim.handle(leader).root().view()).unwrap().enabled;
        // The first check runs at once, the next one after the interval.
        for first in [true, false] {
            sim.run(enable("3.7.0")).unwrap();
            let mut seconds = 0;
            while enabled(&sim) && seconds < 100 {
                sim.run_for(SECOND);
                seconds += 1;
            }
            match end {
                None => assert_eq!(seconds, 100),
                Some(_) if first => assert_eq!(seconds, 1),
                Some(end) => assert!((end - 2..=end + 1).contains(&seconds), "{interval}: {seconds}"),
            }
        }
    }
}

/// Covers --initial-election-tick-advance.
#[test]
fn a_first_election_need_not_wait_for_the_whole_timeout() {
    let first_leader = |fast_first_election| {
        let mut sim = Sim::empty(38, false);
        for number in 1..=3 {
            sim.add(number, Config { fast_first_election, ..small_config(number, 3, 38) });
        }
        let mut ticks = 0;
        while sim.leader().is_none() {
            sim.run_for(SECOND / 10);
            ticks += 1;
        }
        ticks
    };
    let (fast, slow) = (first_leader(true), first_leader(false));
    assert!(slow >= 10 && fast + 7 <= slow, "{fast} and {slow} ticks");
}

/// Z4: the error of a proposal that was lost on its way to a leader that is still there.
#[test]
fn a_lost_proposal_reports_the_broken_connection() {
    for (up, expected) in [(5 * SECOND, status::TIMEOUT_CONNECTION_LOST), (60 * SECOND, status::TIMEOUT)] {
        let mut sim = Sim::new(3, 36);
        let leader = sim.elect();
        sim.agree();
        let follower = other(&sim, &[leader]);
        let handle = sim.handle(follower);
        handle.set_peer_uptime(move |_| Some(up));
        sim.isolated = vec![follower];
        let request = put("k", "1");
        let mut call = Box::pin(async move { service::kv::put(&handle, request).await });
        assert!(sim.poll(call.as_mut()).is_none());
        sim.run_for(SECOND / 4);
        sim.isolated.clear();
        sim.run_for(8 * SECOND);
        assert_eq!(sim.poll(call.as_mut()).unwrap().unwrap_err(), expected);
        assert_eq!(sim.leader(), Some(leader));
    }
}
