//! A member whose list of members is wrong corrects it, or stops. A new member does not take over an old list.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};

use trilith_engine::{Store, TreeId};
use trilith_state::apply::members::{self, Member};

use crate::support::block_on;
use crate::support::cluster::{
    Cluster, initial_cluster_of, member_add, member_list, new_launch, new_launches, put, store_options, until,
};

/// The counter that earlier builds do not set.
const VERIFIED: usize = 4;

/// Stops the first member, and changes its store as an earlier build could have.
fn change_store(cluster: &mut Cluster, change: impl FnOnce(&mut Store)) {
    cluster.stop(0);
    let mut store = Store::open(store_options(&cluster.launches[0].data_dir())).unwrap();
    change(&mut store);
    store.set_counter(VERIFIED, 0);
    store.checkpoint().unwrap();
}

/// Leaves the store as if it had rejected the member's addition.
fn forget(store: &mut Store, id: u64) {
    store.remove(TreeId::Members, format!("{id:x}").as_bytes()).unwrap();
    let mut raft = members::conf_state(store.view()).unwrap();
    raft.voters.retain(|voter| *voter != id);
    members::put_conf_state(store, &raft).unwrap();
}

#[test]
fn false_learners_and_former_members_are_corrected_at_startup() {
    let mut cluster = Cluster::start("false-learners", 2, &[]);
    let before = block_on(member_list(cluster.client(0)));
    change_store(&mut cluster, |store| {
        for member in members::list(store.view()).unwrap() {
            members::remove(store, member.id).unwrap();
            members::put(store, &Member { is_learner: true, ..member }).unwrap();
        }
        members::put(store, &Member { id: 7, ..Member::default() }).unwrap();
    });

    cluster.restart(0, &[]);
    assert_eq!(block_on(member_list(cluster.client(0))), before);
}

/// The false learner that caused the rejection has been removed, so the list agrees with raft's configuration.
#[test]
fn a_rejected_addition_is_repeated_from_the_log() {
    let mut cluster = Cluster::start("rejected-addition", 1, &[]);
    let launch = new_launch("rejected-addition", "joiner");
    let joiner = launch.spawn_with(&[&format!("--trilith-join=http://{}", cluster.client(0))]);
    joiner.wait_until_ready();
    // A learner refuses writes.
    block_on(until(async || put(launch.client, "key", "value").await.ok()));
    let before = block_on(member_list(cluster.client(0)));
    change_store(&mut cluster, |store| {
        forget(store, before.iter().find(|member| member.name == "joiner").unwrap().id);
        members::remove(store, 7).unwrap();
    });

    cluster.restart(0, &[]);
    assert_eq!(block_on(member_list(cluster.client(0))), before);
    change_store(&mut cluster, |store| {
        assert_eq!(members::conf_state(store.view()).unwrap().voters.len(), 2)
    });
}

#[test]
fn a_member_stops_if_only_its_peers_know_a_running_member() {
    let mut cluster = Cluster::start("missed-member", 3, &[]);
    block_on(member_list(cluster.client(0)));
    let id = cluster.ids[2];
    change_store(&mut cluster, |store| forget(store, id));

    let (code, lines) = cluster.spawn(0, &[]).wait();
    let reason = format!("its member list lacks member {id:x}");
    assert!(code != Some(0) && lines.iter().any(|line| line.contains(&reason)), "{lines:?}");
    block_on(until(async || put(cluster.client(1), "key", "value").await.ok()));
}

/// The second host has missed a recovery, after which it was added again under a new id.
#[test]
fn the_list_of_a_host_with_an_obsolete_id_stops_nobody() {
    let mut cluster = Cluster::start("obsolete-list", 2, &[]);
    block_on(member_list(cluster.client(0)));
    let id = cluster.ids[1];
    change_store(&mut cluster, |store| {
        let former = members::list(store.view()).unwrap().into_iter().find(|member| member.id == id).unwrap();
        forget(store, id);
        members::put(store, &Member { id: 7, is_learner: true, ..former }).unwrap();
        trilith_state::membership::derive_conf_state(store).unwrap();
    });

    let member = cluster.spawn(0, &[]);
    member.wait_for("a peer lists a running member that this member does not know");
    block_on(until(async || put(cluster.client(0), "key", "value").await.ok()));
}

#[test]
fn a_voter_without_a_record_refuses_the_start_unless_it_is_forced() {
    let mut cluster = Cluster::start("no-record", 1, &[]);
    change_store(&mut cluster, |store| {
        let mut raft = members::conf_state(store.view()).unwrap();
        raft.voters.push(7);
        members::put_conf_state(store, &raft).unwrap();
    });

    let (code, lines) = cluster.spawn(0, &[]).wait();
    assert!(code != Some(0) && lines.iter().any(|line| line.contains("lacks member 7")), "{lines:?}");
    cluster.restart(0, &["--force-new-cluster"]);
    assert_eq!(block_on(member_list(cluster.client(0))).len(), 1);
}

/// Responds with this list, and with `read_status` to every other request.
fn serve_old_list(address: SocketAddr, cluster_id: u64, list: &[Member], read_status: u16) {
    let listener = TcpListener::bind(address).unwrap();
    let body = serde_json::to_string(list).unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: String = lines.take_while(|line| !line.is_empty()).collect();
            let (status, body) =
                if head.starts_with("GET /members") { (200, &body[..]) } else { (read_status, "false") };
            let headers = format!("X-Etcd-Cluster-ID: {cluster_id:x}\r\nContent-Length: {}", body.len());
            // The other members may have given up their requests.
            let _ = write!(stream, "HTTP/1.1 {status} \r\n{headers}\r\n\r\n{body}");
        }
    });
}

#[test]
fn a_new_member_ignores_the_old_list_of_its_first_peer() {
    check_join_beside_old_list("old-list", 0, 500, true);
}

/// That host was restored alone, so it serves reads without asking a peer.
#[test]
fn a_new_member_ignores_the_list_of_a_stray_sole_voter() {
    check_join_beside_old_list("stray-list", 0, 200, true);
    // The others have no quorum without the new voter.
    check_join_beside_old_list("stray-list", 2, 200, false);
}

/// The peer with the old list has this `rank` in the order of the URLs.
fn check_join_beside_old_list(name: &str, rank: usize, read_status: u16, is_learner: bool) {
    let mut cluster = Cluster::start(name, 3, &["--strict-reconfig-check=false"]);
    let launch = new_launch(name, "joiner");
    let added = block_on(member_add(cluster.client(1), &launch.peer_url(), is_learner)).unwrap();
    for at in 0..3 {
        block_on(until(async || (member_list(cluster.client(at)).await.len() == 4).then_some(())));
    }

    let mut order = [0, 1, 2];
    order.sort_by_key(|at| cluster.launches[*at].peer_url());
    let at = order[rank];
    cluster.stop(at);
    let first = &cluster.launches[at];
    let list = [Member { id: cluster.ids[at], peer_urls: vec![first.peer_url()], ..Member::default() }];
    serve_old_list(first.peer, added.header.unwrap().cluster_id, &list, read_status);

    let all = initial_cluster_of(cluster.launches.iter().chain([&launch]));
    let joiner = launch.spawn_in(&all, &["--initial-cluster-state=existing"]);
    let opened = joiner.wait_for("opened the data directory");
    assert!(format!("{opened:?}").contains(&format!("{:x}", added.member.unwrap().id)), "{opened:?}");
}

/// A replay of the log would lead it through old memberships.
#[test]
fn a_new_member_begins_with_a_snapshot_after_a_hundred_entries() {
    let cluster = Cluster::start("no-replay", 1, &["--strict-reconfig-check=false"]);
    for _ in 0..110 {
        block_on(put(cluster.client(0), "k", "v")).unwrap();
    }
    let launch = new_launch("no-replay", "joiner");
    block_on(member_add(cluster.client(0), &launch.peer_url(), true)).unwrap();

    let all = initial_cluster_of(cluster.launches.iter().chain([&launch]));
    let joiner = launch.spawn_in(&all, &["--initial-cluster-state=existing"]);
    joiner.wait_for("applied snapshot");
}

#[test]
fn a_late_founder_replays_no_more_than_the_retained_entries() {
    let cluster = Cluster::new(new_launches("late-snapshot", 3));
    let _early = [0, 1].map(|at| cluster.spawn(at, &["--snapshot-catchup-entries=50"]));
    for _ in 0..110 {
        block_on(until(async || put(cluster.launches[0].client, "k", "v").await.ok()));
    }
    cluster.spawn(2, &[]).wait_for("applied snapshot");
}
