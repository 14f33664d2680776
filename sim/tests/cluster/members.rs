//! Members of a cluster: installing snapshots, joining, leases, leadership transfers and the loss of leaders.

use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use trilith_disk::sim::Survivors;
use trilith_member::apply::command::Command;
use trilith_member::apply::downgrade;
use trilith_member::apply::members::{self, Member};
use trilith_member::config::{Config, Join};
use trilith_member::service;
use trilith_member::status::{self, Status};
use trilith_member::watch::Payload;
use trilith_proto::etcdserverpb::downgrade_request::DowngradeAction;
use trilith_proto::membershippb::DowngradeInfoSetRequest;
use trilith_proto::{etcdserverpb as pb, ids, raftpb};
use trilith_sim::{NetFaults, World as Sim, small_config};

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

fn other(sim: &Sim, not: &[u64]) -> u64 {
    *sim.members.keys().find(|number| !not.contains(number)).unwrap()
}

/// Starts a cluster of three, and disconnects one member for so long that it needs a snapshot. Returns the cluster,
/// the leader and that member, which is still disconnected.
fn with_lagging_member(seed: u64) -> (Sim, u64, u64) {
    let mut sim = Sim::new(3, seed);
    let leader = sim.elect();
    try_put(&mut sim, leader, "before", "1").unwrap();
    sim.agree();
    let lagging = other(&sim, &[leader]);
    sim.cut = vec![lagging];
    write_past_log(&mut sim, leader, "missed");
    (sim, leader, lagging)
}

/// After a power cut at any point of installing a snapshot, the member starts with everything it has acknowledged, and
/// catches up with the others.
#[test]
fn an_installation_may_be_cut_off_anywhere() {
    let (mut sim, leader, lagging) = with_lagging_member(21);
    let before = sim.handle(lagging).facts().applied;
    let began = sim.members[&lagging].disk.op_count();
    sim.cut.clear();
    // The others continue to write, so entries after the snapshot arrive before its store is in place.
    while sim.handle(lagging).facts().applied == before {
        try_put(&mut sim, leader, "meanwhile", "1").unwrap();
    }
    sim.agree();
    assert_eq!(sim.installed, 1);
    let recorded = sim.members[&lagging].disk.clone();
    let ended = recorded.op_count();
    assert!(ended - began > 40, "{} operations", ended - began);
    println!("{} operations", ended - began);
    let (mut old, mut new) = (0, 0);
    for cut in began..=ended {
        for survivors in [Survivors::None, Survivors::All, Survivors::Random(cut as u64)] {
            sim.members.get_mut(&lagging).unwrap().process = None;
            sim.members.get_mut(&lagging).unwrap().disk = recorded.crash(cut, survivors);
            sim.start(lagging);
            let applied = sim.handle(lagging).root().applied().0;
            match applied > before {
                true => new += 1,
                false => old += 1,
            }
            let left = sim.members[&lagging].disk.clone();
            let mut names =
                trilith_disk::Disk::list(&left, &sim.members[&lagging].config.snap_dir()).unwrap();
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
    assert!(old > 20 && new > 20, "{old} starts with the old store, {new} with the new one");
}

/// A snapshot with a damaged database is discarded, and the next one is installed.
#[test]
fn a_damaged_snapshot_is_not_installed() {
    let (mut sim, ..) = with_lagging_member(22);
    sim.cut.clear();
    sim.net.change(0, NetFaults { corrupted_snapshots: 100, ..NetFaults::NONE });
    while sim.corrupted < 2 {
        sim.pass(Duration::from_millis(10));
    }
    sim.net.heal(0);
    sim.agree();
    assert_eq!((sim.corrupted, sim.installed), (2, 1));
    let hashes = sim.hashes();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
}

/// If the disk has no space for a snapshot, old log segments that are kept for other members must be deleted.
/// Otherwise its installation would fail again and again.
#[test]
fn a_snapshot_that_cannot_be_installed_gets_the_room_of_old_segments() {
    let mut sim = Sim::empty(26, false);
    for number in 1..=3 {
        sim.add(number, Config { max_wals: 0, ..small_config(number, 3, 26) });
    }
    let leader = sim.elect();
    write_past_log(&mut sim, leader, "for all");
    sim.agree();
    let lagging = other(&sim, &[leader]);
    let segments = |sim: &Sim| {
        let member = &sim.members[&lagging];
        trilith_disk::Disk::list(&member.disk, &member.config.data_dir.join("member/wal")).unwrap().len()
    };
    let kept = segments(&sim);
    assert!(kept > 8, "{kept} segments");
    sim.cut = vec![lagging];
    write_past_log(&mut sim, leader, "missed");
    sim.cut.clear();
    sim.net.change(0, NetFaults { corrupted_snapshots: 100, ..NetFaults::NONE });
    while sim.corrupted < 2 {
        sim.pass(Duration::from_millis(10));
    }
    let left = segments(&sim);
    assert!(left < kept / 2, "{left} of {kept} segments are left");
    sim.net.heal(0);
    sim.agree();
    let hashes = sim.hashes();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
}

/// W21: a watcher on a member that installs a snapshot still receives every change.
#[test]
fn watchers_live_through_an_installation() {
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
    sim.cut.clear();
    sim.agree();
    assert_eq!(sim.installed, 1);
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
    write_past_log(&mut sim, leader, "before");
    sim.add(3, small_config(3, 3, 40));
    let (new, old) = (sim.handle(3), sim.handle(leader));
    let is_published = || {
        let member = members::get(old.root().view(), new.facts().member_id).unwrap();
        member.is_some_and(|member| !member.client_urls.is_empty())
    };
    while !is_published() {
        sim.pass(Duration::from_millis(1));
    }
    // Messages in flight are lost, and the leader truncates its log after the entry.
    assert_eq!(sim.installed, 0);
    sim.cut = vec![3];
    write_past_log(&mut sim, leader, "meanwhile");
    sim.cut.clear();
    sim.pass(4 * SECOND);
    assert!(sim.installed > 0);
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
        let again = change.clone();
        let handle = follower.clone();
        sim.run(async move { handle.propose_conf_change(change).await }).unwrap();
        let refused = sim.run(async move { follower.propose_conf_change(again).await });
        assert_eq!(refused.unwrap_err(), status::MEMBER_EXIST);

        let cluster_id = sim.handle(leader).facts().cluster_id;
        let join = Some(Join { cluster_id, member_id: id });
        let config = Config { existing: true, join, initial_cluster: Vec::new(), ..small_config(4, 3, 24) };
        sim.add(4, config);
        assert_eq!(sim.handle(4).facts().member_id, id);
        // It may be restarted before it has received anything. It then knows its id without a new request to the
        // others.
        sim.crash(4, Survivors::None);
        sim.members.get_mut(&4).unwrap().config.join = None;
        sim.start(4);
        sim.agree();
        assert_eq!(sim.installed, u64::from(entries > 100));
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
        assert_eq!(sim.handle(4).progress(), [], "it does not lead");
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
    sim.pass(6 * SECOND);
    assert_eq!(keep_alive(&mut sim, follower, 7), Ok(10));
    assert_eq!(keep_alive(&mut sim, follower, 99), Ok(0), "L6: there is none");
    let left = time_to_live(&mut sim, follower, 7);
    assert_eq!((left.granted_ttl, &left.keys), (10, &vec![Bytes::from_static(b"leased")]));
    assert!((9..=10).contains(&left.ttl), "{left:?}");
    let header = left.header.unwrap();
    assert_eq!(header.member_id, sim.handle(follower).facts().member_id, "H6");
    assert_eq!(time_to_live(&mut sim, follower, 99).ttl, -1);
    sim.pass(6 * SECOND);
    assert_eq!(time_to_live(&mut sim, leader, 8).ttl, -1, "it has expired");
    assert!(time_to_live(&mut sim, leader, 7).ttl > 0, "it was kept alive");

    // L5: a new leader restarts the TTL of every lease.
    sim.cut = vec![leader];
    sim.pass(3 * SECOND);
    let next = sim.elect();
    assert_ne!(next, leader);
    let left = time_to_live(&mut sim, next, 7);
    assert!(left.ttl >= 8, "{left:?}");
    // The old leader is disconnected, so it cannot answer.
    assert_eq!(keep_alive(&mut sim, leader, 7), Err(status::NO_LEADER));
    sim.cut.clear();
    sim.agree();
    sim.pass(13 * SECOND);
    assert_eq!(read(&mut sim, leader, "leased").unwrap(), None, "it has expired in the end");
}

/// L12: a new leader continues with the remaining TTL from the last checkpoint.
#[test]
fn a_new_leader_knows_how_long_leases_have_run() {
    let mut sim = Sim::new(3, 35);
    let leader = sim.elect();
    for id in [7, 8] {
        grant(&mut sim, leader, id, 1000);
    }
    sim.pass(310 * SECOND);
    sim.cut = vec![leader];
    let next = sim.elect();
    let left = time_to_live(&mut sim, next, 7).ttl;
    assert!((690..=701).contains(&left), "{left}");
    let follower = other(&sim, &[leader, next]);
    assert_eq!(keep_alive(&mut sim, follower, 7), Ok(1000));
    sim.cut.clear();
    sim.agree();
    sim.cut = vec![next];
    let last = sim.elect();
    let left = [7, 8].map(|id| time_to_live(&mut sim, last, id).ttl);
    assert!(left[0] > 990, "a renewal takes the checkpoint back: {left:?}");
    assert!((680..=701).contains(&left[1]), "{left:?}");
}

/// X12, O5: leadership is transferred on request, and when the leader stops.
#[test]
fn leadership_is_handed_over() {
    let mut sim = Sim::new(3, 32);
    let leader = sim.elect();
    let next = other(&sim, &[leader]);
    let id = |sim: &Sim, number| sim.handle(number).facts().member_id;
    let transfer = |sim: &mut Sim, from: u64, to: u64| {
        let handle = sim.handle(from);
        sim.run(async move { handle.transfer_leader(to).await })
    };
    let (leader_id, next_id) = (id(&sim, leader), id(&sim, next));
    assert_eq!(transfer(&mut sim, next, next_id), Err(status::NOT_LEADER));
    assert_eq!(transfer(&mut sim, leader, 0x99), Err(status::BAD_LEADER_TRANSFEREE));
    assert_eq!(transfer(&mut sim, leader, leader_id), Ok(()));
    let term = sim.handle(leader).facts().term;
    assert_eq!(transfer(&mut sim, leader, next_id), Ok(()));
    assert_eq!((sim.elect(), sim.handle(next).facts().term), (next, term + 1));
    // A disconnected member cannot become the leader.
    sim.cut = vec![leader];
    assert_eq!(transfer(&mut sim, next, leader_id), Err(status::TIMEOUT_LEADER_TRANSFER));
    sim.cut.clear();
    sim.agree();
    // A leader that stops transfers its leadership, so the cluster needs no election timeout.
    let leader = sim.elect();
    let core = &mut sim.members.get_mut(&leader).unwrap().process.as_mut().unwrap().core;
    assert_eq!(core.hand_over(), Some(SECOND));
    sim.pass(Duration::from_millis(50));
    let core = &sim.members[&leader].process.as_ref().unwrap().core;
    assert!(!core.is_leader());
    assert_ne!(sim.leader(), Some(leader));
    let core = &mut sim.members.get_mut(&leader).unwrap().process.as_mut().unwrap().core;
    assert_eq!(core.hand_over(), None, "there is nothing to hand over any more");
}

/// Z4, Z5, G3: the errors of requests without a leader.
#[test]
fn without_a_leader_calls_wait_and_say_so() {
    let mut sim = Sim::new(3, 33);
    let leader = sim.elect();
    let follower = other(&sim, &[leader]);
    sim.cut = vec![1, 2, 3];
    sim.pass(2 * SECOND);
    assert_eq!(sim.handle(leader).facts().leader, 0, "a leader without a quorum steps down");
    // G5: streams that require a leader end after three election timeouts without one.
    let handle = sim.handle(follower);
    let mut lost = Box::pin(async move { handle.leader_lost().await });
    assert!(sim.poll(lost.as_mut()).is_none());
    sim.pass(5 * SECOND);
    assert!(sim.poll(lost.as_mut()).is_some());
    assert_eq!(try_put(&mut sim, follower, "k", "1").unwrap_err(), status::DEADLINE_EXCEEDED);
    assert_eq!(read(&mut sim, follower, "k").unwrap_err(), status::TIMEOUT);
    sim.cut.clear();
    // As soon as a leader is known, streams that require one are accepted and do not end.
    let handle = sim.handle(follower);
    while handle.facts().leader == 0 {
        assert!(sim.poll(Box::pin(handle.leader_lost()).as_mut()).is_some());
        sim.pass(Duration::from_millis(1));
    }
    assert!(sim.poll(Box::pin(handle.leader_lost()).as_mut()).is_none());
    sim.elect();
    try_put(&mut sim, follower, "k", "2").unwrap();
    assert_eq!(read(&mut sim, leader, "k").unwrap().as_deref(), Some("2"));

    // A read that waits for a lost leader fails once there is a new one.
    let leader = sim.elect();
    let handle = sim.handle(leader);
    sim.cut = vec![leader];
    let mut reading = Box::pin(async move { handle.read_point().await });
    assert!(sim.poll(reading.as_mut()).is_none());
    sim.pass(4 * SECOND);
    sim.cut.clear();
    sim.elect();
    assert_eq!(sim.poll(reading.as_mut()), Some(Err(status::LEADER_CHANGED)));
}

/// A leader that has lost the quorum accepts requests until it steps down. Their outcome is unknown.
#[test]
fn requests_that_a_lonely_leader_has_taken_time_out() {
    let mut sim = Sim::new(3, 39);
    let leader = sim.elect();
    sim.cut = vec![1, 2, 3];
    assert_eq!(try_put(&mut sim, leader, "k", "1").unwrap_err(), status::TIMEOUT);
    sim.cut.clear();
    let leader = sim.elect();
    sim.cut = vec![1, 2, 3];
    let handle = sim.handle(leader);
    let asked = sim.run(async move { service::auth::status(&handle, pb::AuthStatusRequest {}).await });
    assert_eq!(asked.map(drop), Err(status::TIMEOUT));
}

/// All requests that etcd sends through the log fail in the same way if there is no leader in time, even those that
/// only read.
#[test]
fn without_a_leader_requests_of_the_log_end_with_the_deadline() {
    let mut sim = Sim::new(3, 37);
    let leader = sim.elect();
    sim.cut = vec![1, 2, 3];
    sim.pass(3 * SECOND);
    let handle = sim.handle(leader);
    assert_eq!(handle.facts().leader, 0);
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
    sim.pass(Duration::from_millis(6900));
    for (name, call) in &mut calls {
        assert!(sim.poll(call.as_mut()).is_none(), "{name} still waits");
    }
    sim.pass(SECOND);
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
    sim.cut = vec![1, 2, 3];
    sim.pass(3 * SECOND);
    let handles = [1, 2, 3].map(|number| sim.handle(number));
    assert!(handles.iter().all(|handle| handle.facts().leader == 0));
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
    sim.pass(SECOND);
    drop(calls);
    let before = handles[0].root().view().revision();
    sim.cut.clear();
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
fn a_downgrade_that_a_follower_was_asked_for_holds_for_all() {
    let mut sim = Sim::new(3, 34);
    let leader = sim.elect();
    sim.agree();
    let follower = other(&sim, &[leader]);
    let silent = other(&sim, &[leader, follower]);
    assert_eq!(versions(&sim), ["3.7.0"; 3]);
    sim.cut = vec![silent];
    assert_eq!(downgrade(&mut sim, follower, DowngradeAction::Enable), Ok("3.7".into()));
    sim.pass(10 * SECOND);
    assert_eq!(versions(&sim), ["3.7.0"; 3], "an unreachable member blocks the downgrade");
    sim.cut.clear();
    sim.pass(10 * SECOND);
    sim.agree();
    assert_eq!(versions(&sim), ["3.6.0"; 3]);
    let refused = downgrade(&mut sim, silent, DowngradeAction::Enable);
    assert_eq!(refused, Err(status::INVALID_DOWNGRADE_TARGET_VERSION));

    // The next leader keeps the version until the downgrade is canceled.
    sim.cut = vec![sim.elect()];
    let next = sim.elect();
    sim.pass(10 * SECOND);
    sim.cut.clear();
    sim.agree();
    assert_eq!(versions(&sim), ["3.6.0"; 3]);
    let follower = other(&sim, &[next]);
    assert_eq!(downgrade(&mut sim, follower, DowngradeAction::Cancel), Ok("3.6".into()));
    sim.pass(10 * SECOND);
    sim.agree();
    assert_eq!(versions(&sim), ["3.7.0"; 3]);
}

/// X15: the situation after the members of a newer cluster were replaced one by one by members of this version.
#[test]
fn a_downgrade_ends_when_all_members_run_its_target() {
    let mut sim = Sim::new(3, 35);
    let leader = sim.elect();
    sim.agree();
    let [follower, silent] = [other(&sim, &[leader]), 6 - leader - other(&sim, &[leader])];
    sim.cut = vec![silent];
    let handle = sim.handle(follower);
    let begun = DowngradeInfoSetRequest { enabled: true, ver: "3.7.0".into() };
    sim.run(async move { handle.propose(&Command::DowngradeInfoSet(begun)).await }).unwrap();
    let enabled = |sim: &Sim| downgrade::get(sim.handle(leader).root().view()).unwrap().enabled;
    sim.pass(10 * SECOND);
    assert!(enabled(&sim), "one cannot be asked");
    sim.cut.clear();
    sim.pass(10 * SECOND);
    sim.agree();
    assert!(!enabled(&sim));
    assert_eq!(versions(&sim), ["3.7.0"; 3]);
}

/// Covers --downgrade-check-time.
#[test]
fn the_end_of_a_downgrade_is_looked_for_when_it_is_due() {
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
            let begun = DowngradeInfoSetRequest { enabled: true, ver: ver.into() };
            let handle = handle.clone();
            async move { handle.propose(&Command::DowngradeInfoSet(begun)).await }
        };
        let enabled = |sim: &Sim| downgrade::get(sim.handle(leader).root().view()).unwrap().enabled;
        // The first check runs at once, the next one after the interval.
        for first in [true, false] {
            sim.run(enable("3.7.0")).unwrap();
            let mut seconds = 0;
            while enabled(&sim) && seconds < 100 {
                sim.pass(SECOND);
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
            sim.pass(SECOND / 10);
            ticks += 1;
        }
        ticks
    };
    let (fast, slow) = (first_leader(true), first_leader(false));
    assert!(slow >= 10 && fast + 7 <= slow, "{fast} and {slow} ticks");
}

/// Z4: the error of a proposal that was lost on its way to a leader that is still there.
#[test]
fn a_proposal_that_a_broken_connection_lost_says_so() {
    for (up, expected) in [(5 * SECOND, status::TIMEOUT_CONNECTION_LOST), (60 * SECOND, status::TIMEOUT)] {
        let mut sim = Sim::new(3, 36);
        let leader = sim.elect();
        sim.agree();
        let follower = other(&sim, &[leader]);
        let handle = sim.handle(follower);
        handle.set_peer_uptime(move |_| Some(up));
        sim.cut = vec![follower];
        let request = put("k", "1");
        let mut call = Box::pin(async move { service::kv::put(&handle, request).await });
        assert!(sim.poll(call.as_mut()).is_none());
        sim.pass(SECOND / 4);
        sim.cut.clear();
        sim.pass(8 * SECOND);
        assert_eq!(sim.poll(call.as_mut()).unwrap().unwrap_err(), expected);
        assert_eq!(sim.leader(), Some(leader));
    }
}
