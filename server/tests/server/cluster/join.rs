//! Members that join by themselves: `--trilith-join` and `--trilith-bootstrap`.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use prost::Message as _;
use trilith_proto::{etcdserverpb as pb, raftpb};
use trilith_testkit::grpc::path;
use trilith_testkit::links::Links;
use trilith_testkit::{free_address, real_etcd};

use crate::authority::{Authority, Files, unchanged};
use crate::support::cluster::{
    Cluster, Launch, call, get, initial_cluster_of, member_add, member_list, member_remove, new_launch,
    new_launches, put, until,
};
use crate::support::{Client, Member, block_on, etcd_binary, new_data_dir};

/// With these flags, a member counts as silent after [`SILENCE`].
const FAST: [&str; 2] = ["--heartbeat-interval=25", "--election-timeout=125"];
const SILENCE: Duration = Duration::from_millis(30 * 125);
const PROMOTED: &str = "promoted this member to a voter";

pub(super) fn join_flag<'a>(launches: impl IntoIterator<Item = &'a Launch>) -> String {
    let urls: Vec<_> = launches.into_iter().map(|launch| format!("http://{}", launch.client)).collect();
    format!("--trilith-join={}", urls.join(","))
}

fn spawn_joiner(launch: &Launch, cluster: &Cluster, flags: &[&str]) -> Member {
    launch.spawn_with(&[&FAST[..], &[&join_flag(&cluster.launches)], flags].concat())
}

/// Starts a member with the flags of the StatefulSet.
fn spawn_founder(cluster: &mut Cluster, at: usize) {
    let flags = ["--trilith-bootstrap", "--initial-cluster", cluster.initial_cluster()];
    cluster.members[at] = Some(spawn_joiner(&cluster.launches[at], cluster, &flags));
}

fn found(test: &str) -> Cluster {
    let mut cluster = Cluster::new(new_launches(test, 3));
    (0..3).for_each(|at| spawn_founder(&mut cluster, at));
    cluster.members.iter().flatten().for_each(|member| drop(member.wait_until_ready()));
    cluster
}

fn wipe(cluster: &mut Cluster, at: usize) {
    cluster.kill(at);
    std::fs::remove_dir_all(cluster.launches[at].data_dir()).unwrap();
}

fn running(cluster: &Cluster, at: usize) -> &Member {
    cluster.members[at].as_ref().unwrap()
}

/// Waits until the cluster has exactly these members, all of them voters. Returns their ids in that order.
pub(super) fn voters(address: SocketAddr, names: &[&str]) -> Vec<u64> {
    block_on(until(async || {
        let request = pb::MemberListRequest { linearizable: true };
        let list: pb::MemberListResponse =
            call(address, "/etcdserverpb.Cluster/MemberList", &request).await.ok()?;
        let id_of = |name: &&str| {
            list.members
                .iter()
                .find(|member| member.name == *name && !member.is_learner)
                .map(|member| member.id)
        };
        names.iter().map(id_of).collect::<Option<Vec<_>>>().filter(|ids| ids.len() == list.members.len())
    }))
}

pub(super) const NAMES: [&str; 3] = ["infra0", "infra1", "infra2"];

fn write(address: SocketAddr) {
    block_on(until(async || put(address, "key", "kept").await.ok()));
}

fn assert_kept(address: SocketAddr) {
    assert_eq!(block_on(until(async || get(address, "key").await.ok())).as_deref(), Some("kept"));
}

/// Writes new keys through the members in turn. Returns those that were acknowledged.
fn write_until(stop: &AtomicBool, clients: [SocketAddr; 3]) -> Vec<String> {
    let mut acknowledged = Vec::new();
    // The limit ends the thread if the test has failed.
    let deadline = Instant::now() + Duration::from_secs(300);
    for number in (0..).take_while(|_| !stop.load(Ordering::Relaxed) && Instant::now() < deadline) {
        let key = format!("load/{number:08}");
        let written = block_on(async {
            tokio::time::timeout(Duration::from_millis(200), put(clients[number % 3], &key, "")).await
        });
        acknowledged.extend(matches!(written, Ok(Ok(_))).then_some(key));
    }
    acknowledged
}

#[test]
fn each_member_is_wiped_in_turn_under_load() {
    let mut cluster = found("join-wipe");
    let (clients, stop) = ([0, 1, 2].map(|at| cluster.client(at)), AtomicBool::new(false));
    let before = voters(clients[0], &NAMES);

    let acknowledged = std::thread::scope(|scope| {
        let load = scope.spawn(|| write_until(&stop, clients));
        for (at, client) in clients.into_iter().enumerate() {
            wipe(&mut cluster, at);
            let wiped = Instant::now();
            spawn_founder(&mut cluster, at);
            running(&cluster, at).wait_for("it will be removed if it stays silent for 3.75s");
            running(&cluster, at).wait_until_ready();
            assert!(wiped.elapsed() >= SILENCE, "{:?}", wiped.elapsed());
            assert!(!before.contains(&voters(client, &NAMES)[at]), "the member has a new id");
        }
        stop.store(true, Ordering::Relaxed);
        load.join().unwrap()
    });

    assert!(acknowledged.len() >= 10, "{acknowledged:?}");
    let request = pb::RangeRequest { key: "load/".into(), range_end: "load0".into(), ..Default::default() };
    for client in clients {
        let found: pb::RangeResponse =
            block_on(until(async || call(client, path::RANGE, &request).await.ok()));
        let is_lost =
            |key: &&String| found.kvs.binary_search_by(|kv| kv.key[..].cmp(key.as_bytes())).is_err();
        assert_eq!(acknowledged.iter().find(is_lost), None);
    }

    // With data, the flags do nothing.
    let ids = voters(clients[0], &NAMES);
    cluster.kill(0);
    spawn_founder(&mut cluster, 0);
    assert_eq!(voters(clients[0], &NAMES), ids);
}

#[test]
fn two_wiped_members_of_three_wait_until_the_survivor_has_a_quorum() {
    let mut cluster = found("join-two");
    write(cluster.client(0));
    (1..3).for_each(|at| wipe(&mut cluster, at));
    (1..3).for_each(|at| spawn_founder(&mut cluster, at));
    for at in 1..3 {
        let lines = running(&cluster, at).wait_for("infra0 has the data of an existing one");
        assert!(
            lines.last().unwrap().contains("no member at --trilith-join answers with a quorum"),
            "{lines:#?}"
        );
    }

    cluster.kill(0);
    for at in 1..3 {
        running(&cluster, at).wait_for("infra0 may have the data of an existing one");
        assert!(!cluster.launches[at].data_dir().join("member").exists());
    }

    let survivor = spawn_joiner(&cluster.launches[0], &cluster, &["--force-new-cluster"]);
    survivor.wait_until_ready();
    voters(cluster.client(0), &NAMES);
    (1..3).for_each(|at| assert_kept(cluster.client(at)));
}

#[test]
fn a_joiner_never_creates_a_cluster_without_being_told() {
    let launch = new_launch("join-alone", "infra0");
    let join = format!("--trilith-join={}", free_address());
    launch.spawn_in(&initial_cluster_of([&launch]), &[&join]).wait_for("waiting to join the cluster");
    assert!(!launch.data_dir().join("member").exists());

    for (flags, error) in [
        (&[&join, "--force-new-cluster"][..], "--force-new-cluster needs a member with data"),
        (&[&join, "--trilith-bootstrap"], "--trilith-bootstrap needs"),
        (&["--trilith-join=m1"], "--trilith-join takes client URLs"),
    ] {
        let (code, lines) = launch.spawn_with(flags).wait();
        assert!(code == Some(1) && lines.concat().contains(error), "{lines:#?}");
    }
}

#[test]
fn one_of_two_joiners_with_the_same_name_wins() {
    let cluster = Cluster::start("join-twins", 1, &FAST);
    let twins = ["a", "b", "late"].map(|test| new_launch(&format!("join-twins-{test}"), "twin"));
    let _running = [&twins[0], &twins[1]].map(|twin| spawn_joiner(twin, &cluster, &[]));
    let ids = voters(cluster.client(0), &["infra0", "twin"]);

    // The reason is logged again after as many rounds as a silent member would have.
    let late = spawn_joiner(&twins[2], &cluster, &[]);
    (0..2).for_each(|_| drop(late.wait_for("it is running; stop it, or choose another --name")));
    assert_eq!(voters(cluster.client(0), &["infra0", "twin"]), ids);
}

/// Both may become learners if neither has published its name when the other looks.
#[test]
fn of_two_learners_with_the_same_name_one_leaves() {
    let flags = [FAST[0], FAST[1], "--max-learners=2"];
    let cluster = Cluster::start("join-learners", 1, &flags);
    let twins = ["a", "b"].map(|test| new_launch(&format!("join-learners-{test}"), "twin"));
    let add = |twin: &Launch| block_on(member_add(cluster.client(0), &twin.peer_url(), true)).unwrap();
    let ids = twins.each_ref().map(|twin| add(twin).member.unwrap().id);
    for (twin, other) in [(&twins[0], &twins[1]), (&twins[1], &twins[0])] {
        let members =
            format!("{},other={}", initial_cluster_of([&cluster.launches[0], twin]), other.peer_url());
        twin.spawn_in(&members, &[&flags[..], &["--initial-cluster-state=existing"]].concat())
            .wait_until_ready();
    }

    let [a, b] = twins.each_ref().map(|twin| spawn_joiner(twin, &cluster, &flags));
    let (winner, loser) = if ids[0] < ids[1] { (a, b) } else { (b, a) };
    loser.wait_for("another member has joined with this name");
    assert_eq!(loser.wait().0, Some(0));
    assert_eq!(voters(cluster.client(0), &["infra0", "twin"])[1], ids[0].min(ids[1]));
    drop(winner);
}

#[test]
fn a_joiner_is_killed_at_each_step() {
    let mut cluster = Cluster::start("join-kill", 3, &FAST);
    write(cluster.client(0));
    for step in ["removed a silent member", "joined the cluster as a learner", "opened the data directory"] {
        let before = voters(cluster.client(0), &NAMES);
        wipe(&mut cluster, 2);
        spawn_joiner(&cluster.launches[2], &cluster, &[]).wait_for(step);

        cluster.members[2] = Some(spawn_joiner(&cluster.launches[2], &cluster, &[]));
        running(&cluster, 2).wait_until_ready();
        let after = voters(cluster.client(2), &NAMES);
        assert!(after[..2] == before[..2] && after[2] != before[2], "{step}: {before:?}, {after:?}");
        assert_kept(cluster.client(2));
    }
}

const STARTS_AS_ADDED: &str = "starting as the member that was added with this peer URL";

fn add(cluster: &Cluster, launch: &Launch, is_learner: bool) -> u64 {
    let added =
        block_on(until(async || member_add(cluster.client(0), &launch.peer_url(), is_learner).await.ok()));
    added.member.unwrap().id
}

/// Until it has entries, a new member gets each message in a request of its own.
#[test]
fn a_learner_gets_entries_although_heartbeats_fill_its_link() {
    let (cluster, mut launch) = (Cluster::start("join-far", 1, &FAST), new_launch("join-far", NAMES[1]));
    // The learner's id is not known yet, and the link needs only a name for its end.
    let (links, far_end) = (Links::default(), 0);
    links.slow_down(cluster.ids[0], far_end, Duration::from_millis(150));
    launch.proxy_peer_port(async move |port, to| links.relay(port, to.peer, far_end).await).unwrap();
    add(&cluster, &launch, true);

    let members = initial_cluster_of([&cluster.launches[0], &launch]);
    launch.spawn_in(&members, &["--initial-cluster-state=existing"]).wait_until_ready();
    assert!(block_on(member_list(cluster.client(0))).iter().any(|member| member.name == NAMES[1]));
}

/// The quorum needs the second member. The third is a learner.
#[test]
fn a_member_joins_although_a_poll_takes_longer_than_an_election_timeout() {
    // A poll names no sender, so only polls are delayed, in both directions.
    let links = Links::default();
    links.slow_down(0, 0, Duration::from_millis(550));
    let mut first = new_launch("join-slow-poll", NAMES[0]);
    first.proxy_peer_port(async move |port, to| links.relay(port, to.peer, 0).await).unwrap();
    let cluster = Cluster::start_with(vec![first], &[]);

    let joiner = new_launch("join-slow-poll", NAMES[1]);
    joiner.spawn_with(&[&join_flag(&cluster.launches)]).wait_for(PROMOTED);
}

fn start_as_added_members(test: &str, first: Launch) {
    let cluster = Cluster::start_with(vec![first], &[FAST[0], FAST[1], "--strict-reconfig-check=false"]);
    write(cluster.client(0));
    let launches = [1, 2].map(|at| new_launch(test, NAMES[at]));
    let mut joiners = Vec::new();
    for (launch, at) in launches.iter().zip(1..) {
        let id = add(&cluster, launch, at == 2);
        joiners.push(spawn_joiner(launch, &cluster, &[]));
        assert_eq!(voters(cluster.client(0), &NAMES[..=at])[at], id);
        assert_kept(launch.client);
    }
}

#[test]
fn a_joiner_starts_as_the_member_that_was_added() {
    start_as_added_members("join-added", new_launch("join-added", NAMES[0]));
}

#[test]
#[ignore = "needs a real etcd"]
fn a_joiner_starts_as_the_member_that_etcd_added() {
    let (test, binary) = ("join-added-etcd", real_etcd("etcd").unwrap());
    start_as_added_members(test, Launch { binary, ..new_launch(test, NAMES[0]) });
}

/// etcd sends a new member its whole log, so the learner has entries before it has met a member of Trilith.
#[test]
#[ignore = "needs a real etcd"]
fn a_founder_accepts_a_learner_that_an_etcd_leader_has_filled() {
    let test = "join-mixed";
    let mut launches = new_launches(test, 3);
    launches[..2].iter_mut().for_each(|launch| launch.binary = real_etcd("etcd").unwrap());
    let cluster = Cluster::new(launches);
    let _etcds = [0, 1].map(|at| cluster.spawn(at, &["--strict-reconfig-check=false"]));
    write(cluster.client(0));
    let founder = cluster.spawn(2, &[]);
    founder.wait_until_ready();

    let launch = new_launch(test, "learner");
    let id = add(&cluster, &launch, true);
    let members = initial_cluster_of(cluster.launches.iter().chain([&launch]));
    let is_listed = async |at| member_list(cluster.client(at)).await.iter().any(|member| member.id == id);
    (0..3).for_each(|at| block_on(until(async || is_listed(at).await.then_some(()))));
    let learner = launch.spawn_in(&members, &["--initial-cluster-state=existing"]);
    let lines = learner.wait_for("ready to serve client requests");
    assert!(!lines.concat().contains("refusing a peer"), "{lines:#?}");
    assert_kept(cluster.client(2));
}

#[test]
fn an_added_member_starts_although_no_client_port_answers_but_only_once() {
    let mut cluster = Cluster::start("join-once", 1, &FAST);
    let launch = new_launch("join-once", NAMES[1]);
    let id = add(&cluster, &launch, false);
    cluster.stop(0);
    let _first = cluster.spawn(0, &FAST);

    let members = initial_cluster_of([&cluster.launches[0], &launch]);
    let flags =
        ["--initial-cluster", &members, "--initial-cluster-state=existing", "--discovery-request-timeout=1s"];
    let second = spawn_joiner(&launch, &cluster, &flags);
    assert_eq!(voters(cluster.client(0), &NAMES[..2])[1], id);

    drop(second);
    std::fs::remove_dir_all(launch.data_dir()).unwrap();
    spawn_joiner(&launch, &cluster, &flags).wait_for("no member at --trilith-join answers with a quorum");
    assert!(!launch.data_dir().join("member").exists());
}

/// The first member was down while the two others committed a write, so it still lists the third as unstarted.
#[test]
fn an_outdated_list_does_not_give_a_joiner_an_id_that_has_run() {
    let mut cluster = Cluster::start("join-stale", 2, &[FAST[0], FAST[1], "--strict-reconfig-check=false"]);
    let launch = new_launch("join-stale", NAMES[2]);
    let id = add(&cluster, &launch, false);
    block_on(until(async || put(cluster.client(1), "key", "outdated").await.ok()));
    cluster.stop(0);

    let members = initial_cluster_of(cluster.launches.iter().chain([&launch]));
    let third = launch.spawn_in(&members, &[FAST[0], FAST[1], "--initial-cluster-state=existing"]);
    third.wait_until_ready();
    write(cluster.client(1));
    cluster.kill(1);
    drop(third);
    std::fs::remove_dir_all(launch.data_dir()).unwrap();

    let _first = cluster.spawn(0, &FAST);
    let third =
        spawn_joiner(&launch, &cluster, &["--initial-cluster", &members, "--discovery-request-timeout=1s"]);
    third.wait_for("it may have run with members that do not answer");
    cluster.restart(1, &FAST);
    assert!(!third.wait_for(PROMOTED).concat().contains(STARTS_AS_ADDED));
    assert_ne!(voters(launch.client, &NAMES)[2], id);
    assert_kept(launch.client);
}

/// The test plays a member that loses its volume after its first entry, before it has published its name.
#[test]
fn a_joiner_gives_up_an_added_id_that_has_acknowledged_entries() {
    let (cluster, launch) = (Cluster::start("join-heard", 1, &FAST), new_launch("join-heard", NAMES[1]));
    let id = add(&cluster, &launch, true);
    write(cluster.client(0));
    let header = block_on(cluster.status(0)).header.unwrap();
    let response = raftpb::Message {
        r#type: Some(raftpb::MessageType::MsgAppResp.into()),
        index: Some(1),
        from: Some(id),
        to: Some(header.member_id),
        term: Some(header.raft_term),
        ..Default::default()
    };
    let head = format!(
        "POST /raft HTTP/1.1\r\nHost: peer\r\nX-Server-Version: 3.7.0\r\nX-Min-Cluster-Version: 3.0.0\r\n\
         X-Etcd-Cluster-ID: {:x}\r\nContent-Length: {}\r\n\r\n",
        header.cluster_id,
        response.encoded_len()
    );
    let (mut peer, mut status) = (TcpStream::connect(cluster.launches[0].peer).unwrap(), [0; 12]);
    peer.write_all(&[head.into_bytes(), response.encode_to_vec()].concat()).unwrap();
    peer.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 204");

    let joiner = spawn_joiner(&launch, &cluster, &[]);
    joiner.wait_for("joining with a new id");
    assert_ne!(voters(cluster.client(0), &NAMES[..2])[1], id);
}

/// No member can tell whether a founder has voted before it published its client URLs.
#[test]
fn a_joiner_does_not_start_as_a_founder_that_has_never_served() {
    let launches = NAMES.map(|name| new_launch("join-founder", name));
    let _running = [0, 1].map(|at| launches[at].spawn_in(&initial_cluster_of(&launches), &FAST));
    let before = voters(launches[0].client, &NAMES);
    let joiner = launches[2].spawn_with(&[FAST[0], FAST[1], &join_flag(&launches)]);
    joiner.wait_for(PROMOTED);
    assert_ne!(voters(launches[0].client, &NAMES)[2], before[2]);
}

#[test]
fn a_joiner_with_a_wrong_peer_url_says_so_and_joins_with_the_right_one() {
    for is_removed_by_hand in [false, true] {
        let test = format!("join-unreached-{is_removed_by_hand}");
        let (cluster, launch) = (Cluster::start(&test, 1, &FAST), new_launch(&test, NAMES[1]));
        write(cluster.client(0));
        let wrong = format!("http://{}", free_address());
        spawn_joiner(&launch, &cluster, &["--initial-advertise-peer-urls", &wrong])
            .wait_for(&format!("its peers cannot reach it at {wrong}"));
        if is_removed_by_hand {
            let members = block_on(member_list(cluster.client(0)));
            let learner = members.iter().find(|member| member.is_learner).unwrap();
            block_on(member_remove(cluster.client(0), learner.id)).unwrap();
        }

        let _joiner = spawn_joiner(&launch, &cluster, &[]);
        voters(cluster.client(0), &NAMES[..2]);
        assert_kept(launch.client);
    }
}

#[test]
fn the_advice_works_for_a_replaced_member_whose_volume_returns() {
    let mut cluster = found("join-returns");
    let temporary = new_data_dir("join-returns-temporary");
    cluster.kill(2);
    let successor =
        spawn_joiner(&cluster.launches[2], &cluster, &["--data-dir", temporary.to_str().unwrap()]);
    successor.wait_for(PROMOTED);
    write(cluster.client(2));
    let before = voters(cluster.client(0), &NAMES);
    drop(successor);

    spawn_founder(&mut cluster, 2);
    let (_, lines) = cluster.members[2].take().unwrap().wait();
    let advice = "move its data and log directories aside, and start it with --trilith-join";
    assert!(lines.concat().contains(advice), "{lines:#?}");

    wipe(&mut cluster, 2);
    spawn_founder(&mut cluster, 2);
    running(&cluster, 2).wait_for(PROMOTED);
    assert_ne!(voters(cluster.client(0), &NAMES)[2], before[2]);
    assert_kept(cluster.client(2));
}

pub(super) async fn enable_auth(address: SocketAddr) {
    let client = Client::connect(address).await;
    let user =
        pb::AuthUserAddRequest { name: "root".into(), password: "secret".into(), ..Default::default() };
    let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    client.call::<_, ()>(path::USER_ADD, &user).await;
    client.call::<_, ()>(path::USER_GRANT_ROLE, &grant).await;
    client.call::<_, ()>(path::AUTH_ENABLE, &pb::AuthEnableRequest {}).await;
}

fn join_with_tls_and_a_password(first: Launch) {
    let (files, authority) = (Files::new(&format!("join-{}", first.name)), Authority::new("the authority"));
    files.put("ca.pem", authority.pem());
    files.pair("member", &authority.pair("member", &["127.0.0.1"], 10, unchanged));
    let file = |flag: &str, name: &str| format!("--{flag}={}", files.path(name).display());
    let secure = format!("https://{}", free_address());
    let flags = [
        &format!("--listen-client-urls=http://{},{secure}", first.client),
        &file("cert-file", "member.crt"),
        &file("key-file", "member.key"),
        &file("trusted-ca-file", "ca.pem"),
        "--bcrypt-cost=4",
    ];
    let launch = new_launch(&format!("join-{}", first.name), "joiner");
    let cluster = Cluster::start_with(vec![first], &flags);
    block_on(enable_auth(cluster.client(0)));

    let spawn = |password: &str| {
        launch.spawn_with(&[
            &format!("--trilith-join={secure}"),
            &file("discovery-cacert", "ca.pem"),
            &file("discovery-cert", "member.crt"),
            &file("discovery-key", "member.key"),
            "--discovery-user=root",
            &format!("--discovery-password={password}"),
        ])
    };
    let (code, lines) = spawn("wrong").wait();
    assert!(code == Some(1) && lines.concat().contains("authentication failed"), "{lines:#?}");
    assert!(!spawn("secret").wait_for(PROMOTED).concat().contains("secret"));
}

#[test]
fn a_member_joins_with_tls_and_a_password() {
    join_with_tls_and_a_password(new_launch("join-tls", "trilith"));
}

#[test]
#[ignore = "needs a real etcd"]
fn a_member_joins_etcd_with_tls_and_a_password() {
    let binary = real_etcd("etcd").unwrap();
    join_with_tls_and_a_password(Launch { binary, ..new_launch("join-tls", "etcd") });
}

#[test]
#[ignore = "needs a real etcd"]
fn a_member_takes_the_place_of_a_wiped_etcd_member() {
    let launch = |name| Launch { binary: real_etcd("etcd").unwrap(), ..new_launch("join-etcd", name) };
    let mut cluster = Cluster::start_with(NAMES.map(launch).into(), &FAST);
    write(cluster.client(0));
    let before = voters(cluster.client(0), &NAMES);

    wipe(&mut cluster, 0);
    cluster.launches[0].binary = etcd_binary();
    cluster.restart(0, &[FAST[0], FAST[1], &join_flag(&cluster.launches)]);
    assert_ne!(voters(cluster.client(1), &NAMES)[0], before[0]);
    assert_kept(cluster.client(0));
}
