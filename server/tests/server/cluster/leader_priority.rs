//! `--trilith-leader-priority`. The unit tests of `trilith_member::priority` cover its times.

use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::join_all;
use rustix::process::Signal;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::alarm_request::AlarmAction;

use super::partition::linked;
use crate::support::cluster::{Cluster, call, new_launches, put, until};
use crate::support::{Client, block_on};

#[test]
fn the_preferred_member_takes_over_once_without_failing_a_write_and_move_leader_is_obeyed() {
    // The first member wins the only election.
    let preferred = ["--election-timeout=50000", "--trilith-leader-priority=1", "--unsafe-no-fsync"];
    let mut cluster = Cluster::new(new_launches("leader-priority", 3)).start_each(|at| {
        vec![
            format!("--election-timeout={}", if at == 0 { 3000 } else { 50_000 }),
            format!("--initial-election-tick-advance={}", at == 0),
            format!("--trilith-leader-priority={}", at / 2),
            "--unsafe-no-fsync".to_owned(),
        ]
    });

    let is_done = AtomicBool::new(false);
    let write = async |writer: usize| {
        let (client, mut writes) = (Client::connect(cluster.client(writer % 3)).await, 0);
        while !is_done.load(Ordering::Relaxed) {
            client.put("key", "value").await;
            writes += 1;
        }
        writes
    };
    let await_handover = async {
        until(async || (cluster.leader().await == 2).then_some(())).await;
        is_done.store(true, Ordering::Relaxed);
    };
    let (writes, ()) = block_on(async { tokio::join!(join_all((0..6).map(&write)), await_handover) });
    assert_eq!(block_on(put(cluster.client(0), "key", "last")), Ok(writes.iter().sum::<i64>() + 2));

    let wait_for =
        |cluster: &Cluster, at: usize, line| drop(cluster.members[at].as_ref().unwrap().wait_for(line));
    wait_for(&cluster, 0, "transferred leadership to a member with a higher priority");
    cluster.stop(2);
    cluster.restart(2, &preferred);
    let leader = block_on(cluster.leader());
    wait_for(&cluster, leader, "the last handover was less than five minutes ago");

    let target_id = block_on(cluster.status(1 - leader)).header.unwrap().member_id;
    let (path, request) = ("/etcdserverpb.Maintenance/MoveLeader", pb::MoveLeaderRequest { target_id });
    block_on(call::<_, ()>(cluster.client(leader), path, &request)).unwrap();
    cluster.kill(leader);
    wait_for(&cluster, 1 - leader, "move-leader has chosen this leader");
}

#[test]
fn a_leader_that_shuts_down_hands_over_to_the_highest_priority() {
    let flags =
        |priority| [format!("--trilith-leader-priority={priority}"), "--election-timeout=3000".to_owned()];
    let mut cluster = Cluster::new(new_launches("resign", 3)).start_each(|_| flags(0).into());
    let leader = block_on(cluster.leader());
    let id = |at| block_on(cluster.status(at)).header.unwrap().member_id;
    // This prevents the ordinary handover.
    let (path, request) =
        ("/etcdserverpb.Maintenance/MoveLeader", pb::MoveLeaderRequest { target_id: id(leader) });
    block_on(call::<_, ()>(cluster.client(leader), path, &request)).unwrap();

    // Among equal logs, the core would choose the highest id.
    let preferred = (0..3).filter(|at| *at != leader).min_by_key(|at| id(*at)).unwrap();
    cluster.stop(preferred);
    cluster.restart(preferred, &flags(1).each_ref().map(String::as_str));
    cluster.members[leader].as_ref().unwrap().wait_for("move-leader has chosen this leader");
    cluster.stop(leader);
    assert_eq!(block_on(cluster.leader()), preferred);
}

/// Lets the first member win the only election, and gives the last one a priority.
fn start_with_last_preferred(cluster: Cluster) -> Cluster {
    cluster.start_each(|at| {
        vec![
            format!("--election-timeout={}", if at == 0 { 3000 } else { 50_000 }),
            format!("--initial-election-tick-advance={}", at == 0),
            format!("--trilith-leader-priority={}", at / 2),
        ]
    })
}

#[test]
fn the_preferred_member_takes_over_only_when_all_others_can_dial_it() {
    let (cluster, network) = linked("undialable");
    network.block_dialing(cluster.ids[1], cluster.ids[2]);
    let cluster = start_with_last_preferred(cluster);

    cluster.members[0].as_ref().unwrap().wait_for("lacks a link to another member");
    assert_eq!(block_on(cluster.leader()), 0);

    network.heal();
    block_on(until(async || (cluster.leader().await == 2).then_some(())));
}

#[test]
fn open_connections_to_the_preferred_member_do_not_prove_that_it_can_be_dialed() {
    let (cluster, network) = linked("no-new-connections");
    let follower = cluster.ids[1];
    let preferred = cluster.ids[2];
    network.block_dialing(follower, preferred);
    let cluster = start_with_last_preferred(cluster);
    let set_alarm = |action: AlarmAction| {
        let alarm = pb::AlarmType::Nospace.into();
        let request = pb::AlarmRequest { action: action.into(), member_id: preferred, alarm };
        block_on(call::<_, ()>(cluster.client(0), "/etcdserverpb.Maintenance/Alarm", &request)).unwrap();
    };
    let next_line = |at: usize, text| cluster.members[at].as_ref().unwrap().wait_for(text).pop().unwrap();

    // The alarm prevents a handover while the follower opens its streams.
    set_alarm(AlarmAction::Activate);
    network.heal();
    let names_preferred = |line: &str| line.contains(&format!("{preferred:x}"));
    while !names_preferred(&next_line(1, "stream-reader-type")) {}
    network.block_dialing(follower, preferred);
    set_alarm(AlarmAction::Deactivate);

    let outcome = next_line(0, "leadership to a member with a higher priority");
    assert!(outcome.contains(&format!("cannot open a new connection to member {preferred:x}")), "{outcome}");
    assert_eq!(block_on(cluster.leader()), 0);

    network.heal();
    block_on(until(async || (cluster.leader().await == 2).then_some(())));
}

#[test]
fn the_preferred_member_does_not_take_over_while_one_of_its_links_loses_large_packets() {
    let (cluster, network) = linked("small-packets");
    network.block_large_packets(cluster.ids[1], cluster.ids[2]);
    assert_handover_waits_for_healing(cluster, &network);
}

#[test]
fn the_preferred_member_does_not_take_over_while_its_large_responses_are_lost() {
    let (cluster, network) = linked("small-responses");
    network.block_large_responses(cluster.ids[2]);
    assert_handover_waits_for_healing(cluster, &network);
}

#[test]
fn after_a_failed_trial_a_shutdown_chooses_the_member_whose_links_work() {
    for (faulty, sound) in [(1, 2), (2, 1)] {
        let (cluster, network) = linked(&format!("resign-to-sound-{sound}"));
        network.block_large_responses(cluster.ids[faulty]);
        let cluster = start_with_last_preferred(cluster);
        let leader = cluster.members[0].as_ref().unwrap();
        leader.wait_for("cannot transfer leadership to a member with a higher priority");

        leader.signal(Signal::TERM);
        let lines = leader.wait_for("leadership transfer starting");
        assert!(lines.last().unwrap().contains(&format!("{:x}", cluster.ids[sound])), "{lines:?}");
    }
}

#[test]
fn a_follower_that_the_leader_cannot_dial_is_not_cut_off() {
    let (cluster, network) = linked("inbound-only");
    network.block_dialing(cluster.ids[0], cluster.ids[1]);
    network.cut(cluster.ids[1], cluster.ids[2]);
    let cluster = start_with_last_preferred(cluster);

    cluster.members[0].as_ref().unwrap().wait_for("lacks a link to another member");
    assert_eq!(block_on(cluster.leader()), 0);
}

fn assert_handover_waits_for_healing(cluster: Cluster, network: &trilith_testkit::links::Links) {
    let cluster = start_with_last_preferred(cluster);
    let lines =
        cluster.members[0].as_ref().unwrap().wait_for("leadership to a member with a higher priority");
    assert!(lines.last().unwrap().contains("cannot transfer"), "{lines:?}");
    assert_eq!(block_on(cluster.leader()), 0);
    block_on(put(cluster.client(1), "key", &"v".repeat(3000))).unwrap();

    network.heal();
    block_on(until(async || (cluster.leader().await == 2).then_some(())));
}

#[test]
fn a_leader_that_shuts_down_does_not_choose_a_member_that_is_down() {
    let mut cluster = Cluster::start("resign-to-live", 3, &["--election-timeout=3000"]);
    let leader = block_on(cluster.leader());
    let revision = block_on(put(cluster.client(leader), "key", "value")).unwrap();
    let id = |at| block_on(cluster.status(at)).header.unwrap().member_id;
    let mut followers: Vec<_> = (0..3).filter(|at| *at != leader).map(|at| (id(at), at)).collect();
    followers.sort_unstable();
    // Among equal logs, the highest id would win.
    let [(live_id, _), (_, down)] = followers[..] else { panic!("{followers:?}") };
    block_on(until(async || (cluster.status(down).await.header?.revision == revision).then_some(())));

    cluster.kill(down);
    let leader = cluster.members[leader].as_ref().unwrap();
    leader.wait_for("peer became inactive");
    leader.signal(Signal::TERM);
    let lines = leader.wait_for("leadership transfer starting");
    assert!(lines.last().unwrap().contains(&format!("{live_id:x}")), "{lines:?}");
}
