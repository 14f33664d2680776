//! Membership changes: adding, removing, updating and promoting members.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use trilith_proto::etcdserverpb as pb;
use trilith_testkit::{free_address, under_load};

use crate::support::cluster::{
    Cluster, Launch, call, get, hash, initial_cluster_of, member_add, member_list, member_remove, new_launch,
    put, until,
};
use crate::support::peers::fetch;
use crate::support::{Client, TERMINATED, block_on, frame};

/// Adds a member, retrying until the peer connections have been up for the required five seconds.
async fn add_when_healthy(
    cluster: &Cluster,
    at: usize,
    launch: &Launch,
    learner: bool,
) -> pb::MemberAddResponse {
    until(async || match member_add(cluster.client(at), &launch.peer_url(), learner).await {
        Ok(response) => Some(response),
        Err(refused) if refused == "14 etcdserver: unhealthy cluster" => None,
        Err(other) => panic!("{other}"),
    })
    .await
}

async fn promote(address: SocketAddr, id: u64) -> Result<pb::MemberPromoteResponse, String> {
    let request = pb::MemberPromoteRequest { id };
    call(address, "/etcdserverpb.Cluster/MemberPromote", &request).await
}

/// The first member has no quorum until the second runs. With this election timeout, a request that waits for a quorum
/// or is lost takes at least 10 seconds.
#[test]
fn the_second_member_is_ready_without_waiting_for_a_timeout() {
    let slow = "--election-timeout=30000";
    let cluster = Cluster::start("second", 1, &[slow]);
    let launch = new_launch("second", "infra1");
    block_on(add_when_healthy(&cluster, 0, &launch, false));

    let (initial_cluster, began) =
        (initial_cluster_of(cluster.launches.iter().chain([&launch])), Instant::now());
    let member = launch.spawn_in(&initial_cluster, &["--initial-cluster-state=existing", slow]);
    member.wait_until_ready();
    assert!(
        began.elapsed() < under_load(Duration::from_secs(10)).min(Duration::from_secs(25)),
        "{:?}",
        began.elapsed()
    );
    assert_eq!(block_on(put(launch.client, "key", "1")), Ok(2));
}

#[test]
fn a_member_that_removes_itself_reports_its_success() {
    let mut cluster = Cluster::start("self-removal", 5, &["--strict-reconfig-check=false"]);
    let leader = block_on(cluster.leader());

    // Three followers go, and then the leader.
    for (offset, remaining) in [(1, 4), (2, 3), (3, 2), (0, 1)] {
        let at = (leader + offset) % 5;
        let id = cluster.ids[at];
        let members = block_on(member_remove(cluster.client(at), id)).unwrap().members;
        assert!(members.len() == remaining && members.iter().all(|member| member.id != id), "{members:?}");
        assert_eq!(cluster.members[at].take().unwrap().wait().0, Some(0));
    }
}

#[test]
fn a_member_is_added_and_another_removed() {
    let mut cluster = Cluster::start("r6", 3, &[]);
    block_on(async {
        let leader = cluster.leader().await;
        let (endpoint, removed) = (cluster.client((leader + 1) % 3), (leader + 2) % 3);
        for at in 0..20 {
            put(cluster.client(0), &format!("key{at}"), "1").await.unwrap();
        }
        let launch = new_launch("r6", "infra3");
        let added = add_when_healthy(&cluster, 0, &launch, true).await;
        assert_eq!(added.members.len(), 4, "M14");
        let id = added.member.unwrap().id;
        let unstarted =
            member_list(cluster.client(1)).await.into_iter().find(|member| member.id == id).unwrap();
        assert_eq!((unstarted.name.as_str(), unstarted.client_ur_ls.len()), ("", 0), "M13");
        // M9: a follower forwards the promotion to the leader and relays the response.
        let not_ready = "9 etcdserver: can only promote a learner member which is in sync with leader";
        assert_eq!(promote(endpoint, id).await.unwrap_err(), not_ready);
        assert_eq!(promote(endpoint, 1).await.unwrap_err(), "5 etcdserver: member not found");

        let initial_cluster = initial_cluster_of(cluster.launches.iter().chain([&launch]));
        let member = launch.spawn_in(&initial_cluster, &["--initial-cluster-state=existing"]);
        member.wait_until_ready();
        let promoted = until(async || promote(endpoint, id).await.ok()).await;
        assert!(promoted.members.iter().all(|member| !member.is_learner));
        let again = promote(endpoint, id).await.unwrap_err();
        assert_eq!(again, "9 etcdserver: can only promote a learner member");
        until(async || get(launch.client, "key1").await.ok().flatten()).await;
        let revision = put(launch.client, "key", "2").await.unwrap();
        assert_eq!(get(cluster.client(2), "key").await.unwrap().as_deref(), Some("2"));
        assert_eq!(hash(launch.client, revision).await, hash(cluster.client(2), revision).await);

        let removed_id = cluster.ids[removed];
        let other = (removed + 1) % 3;
        let left = until(async || match member_remove(cluster.client(other), removed_id).await {
            Ok(response) => Some(response.members.len()),
            Err(refused) if refused == "14 etcdserver: unhealthy cluster" => None,
            Err(refused) => panic!("{refused}"),
        })
        .await;
        assert_eq!(left, 3);
        let (_, lines) = cluster.members[removed].take().unwrap().wait();
        let removal_lines = |lines: &[String]| {
            lines.iter().filter(|line| line.contains("permanently removed from the cluster")).count()
        };
        assert_eq!(removal_lines(&lines), 1, "{lines:#?}");
        assert_eq!(
            member_remove(cluster.client(other), removed_id).await.unwrap_err(),
            "5 etcdserver: member not found"
        );
        put(cluster.client(other), "key", "3").await.unwrap();

        // A removed member exits again after a restart. It finds the removal in its store or, if it had not applied
        // the removal yet, learns of it from its peers.
        let (code, lines) = cluster.spawn(removed, &[]).wait();
        let started = lines.iter().any(|line| line.contains("opened the data directory"));
        assert_eq!(code, Some(if started { 0 } else { 1 }), "{lines:#?}");
        assert_eq!(removal_lines(&lines), 1, "{lines:#?}");
    });
}

#[test]
fn a_member_moves_to_another_address() {
    let mut cluster = Cluster::start("r6move", 3, &[]);
    block_on(async {
        let moving = (cluster.leader().await + 1) % 3;
        let id = cluster.ids[moving];
        cluster.kill(moving);
        let old = std::mem::replace(&mut cluster.launches[moving].peer, free_address());
        let url = cluster.launches[moving].peer_url();
        let endpoint = cluster.client((moving + 1) % 3);
        let path = "/etcdserverpb.Cluster/MemberUpdate";
        let bad = pb::MemberUpdateRequest { id, peer_ur_ls: vec!["nonsense".into()] };
        let refused = call::<_, pb::MemberUpdateResponse>(endpoint, path, &bad).await.unwrap_err();
        assert_eq!(refused, "3 etcdserver: given member URLs are invalid");
        let update = pb::MemberUpdateRequest { id, peer_ur_ls: vec![url.clone()] };
        let response: pb::MemberUpdateResponse = call(endpoint, path, &update).await.unwrap();
        let moved = response.members.iter().find(|member| member.id == id).unwrap();
        assert_eq!(moved.peer_ur_ls, [url], "it was at {old}");
        assert_ne!(moved.name, "", "published attributes are kept");
        cluster.restart(moving, &[]);
        put(cluster.client(moving), "key", "1").await.unwrap();
        assert_eq!(get(endpoint, "key").await.unwrap().as_deref(), Some("1"));
    });
}

#[test]
fn joining_with_a_mismatched_initial_cluster_fails() {
    let cluster = Cluster::start("r7", 1, &[]);
    let launch = new_launch("r7", "new");
    let initial_cluster = initial_cluster_of(cluster.launches.iter().chain([&launch]));
    let join = |initial_cluster: &str, expected: &str| {
        let (code, lines) = launch.spawn_in(initial_cluster, &["--initial-cluster-state=existing"]).wait();
        assert_eq!(code, Some(1), "{lines:#?}");
        assert!(lines.iter().any(|line| line.contains(expected)), "{expected}: {lines:#?}");
    };
    join(&initial_cluster, "member count is unequal");
    join(&initial_cluster_of([&launch]), "cannot fetch cluster info from peer urls");
    let elsewhere = new_launch("r7", "elsewhere");
    block_on(async { member_add(cluster.client(0), &elsewhere.peer_url(), true).await.unwrap() });
    join(&initial_cluster, "PeerURLs: no match found for existing member");
}

#[test]
fn strict_reconfiguration_protects_the_quorum() {
    let mut cluster = Cluster::start("r8", 3, &[]);
    block_on(async {
        let leader = cluster.leader().await;
        let (dead, other) = ((leader + 1) % 3, (leader + 2) % 3);
        let launch = new_launch("r8", "new");
        cluster.kill(dead);
        until(async || {
            let refused = member_add(cluster.client(leader), &launch.peer_url(), false).await.unwrap_err();
            (refused == "14 etcdserver: unhealthy cluster").then_some(())
        })
        .await;
        let refused = member_remove(cluster.client(leader), cluster.ids[other]).await.unwrap_err();
        assert_eq!(refused, "14 etcdserver: unhealthy cluster");
        // Removing the dead member does not endanger the quorum.
        let left = until(async || member_remove(cluster.client(leader), cluster.ids[dead]).await.ok()).await;
        assert_eq!(left.members.len(), 2);
    });
    let cluster = Cluster::start("r8lone", 1, &[]);
    block_on(async {
        let [first, second] = [new_launch("r8lone", "a"), new_launch("r8lone", "b")];
        member_add(cluster.client(0), &first.peer_url(), true).await.unwrap();
        let refused = member_add(cluster.client(0), &second.peer_url(), true).await.unwrap_err();
        assert_eq!(refused, "9 etcdserver: too many learner members in cluster");
        let id = cluster.ids[0];
        let refused = member_remove(cluster.client(0), id).await.unwrap_err();
        assert_eq!(refused, "2 etcdserver: re-configuration failed due to not enough started members");
    });
}

/// Asserts that a learner refuses every method except Range, Status and Snapshot.
async fn assert_learner_refuses_methods(learner: &Launch) {
    let client = Client::connect(learner.client).await;
    let mut refused = 0;
    for row in include_str!("../../../../proto/reference/rpcs.tsv").lines().skip(1) {
        let mut columns = row.split('\t');
        let (service, method) = (columns.next().unwrap(), columns.next().unwrap());
        if !["Range", "Status", "Snapshot"].contains(&method) {
            let path = format!("/{service}/{method}");
            let status = client.status_of(&path, frame(&pb::StatusRequest {}), &[]).await;
            assert_eq!(status, "9 etcdserver: rpc not supported for learner", "W20, X19: {path}");
            refused += 1;
        }
    }
    assert!(refused > 40, "{refused}");
}

/// A learner fails the readiness check, so that load balancers send it no clients.
async fn assert_not_ready(learner: &Launch) {
    let response = fetch(learner.client, "GET", "/readyz", &[], b"").await;
    let text = response.text();
    assert_eq!(response.code, 503, "{text}");
    assert!(text.ends_with("[-]non_learner failed: not supported for learner\n\n"), "{text}");
}

#[test]
fn m9_a_learner_catches_up_and_is_promoted() {
    let cluster = Cluster::start("m9", 1, &[]);
    block_on(async {
        for at in 0..20 {
            put(cluster.client(0), &format!("key{at}"), "1").await.unwrap();
        }
        let launch = new_launch("m9", "learner");
        let added = member_add(cluster.client(0), &launch.peer_url(), true).await.unwrap();
        let id = added.member.unwrap().id;
        let path = "/etcdserverpb.Cluster/MemberPromote";
        let request = pb::MemberPromoteRequest { id };
        let refused = call::<_, pb::MemberPromoteResponse>(cluster.client(0), path, &request).await;
        let not_ready = "9 etcdserver: can only promote a learner member which is in sync with leader";
        assert_eq!(refused.unwrap_err(), not_ready);

        let initial_cluster = initial_cluster_of(cluster.launches.iter().chain([&launch]));
        let learner = launch.spawn_in(&initial_cluster, &["--initial-cluster-state=existing"]);
        learner.wait_until_ready();
        let refused = get(launch.client, "key1").await.unwrap_err();
        assert_eq!(refused, "9 etcdserver: rpc not supported for learner", "R14");
        assert!(put(launch.client, "key1", "2").await.unwrap_err().contains("not supported for learner"));
        assert_learner_refuses_methods(&launch).await;
        assert_not_ready(&launch).await;
        let local = pb::RangeRequest { key: "key1".into(), serializable: true, ..Default::default() };
        until(async || {
            let response: pb::RangeResponse =
                call(launch.client, "/etcdserverpb.KV/Range", &local).await.unwrap();
            (response.count == 1).then_some(())
        })
        .await;

        let promoted: pb::MemberPromoteResponse =
            until(async || call(cluster.client(0), path, &request).await.ok()).await;
        assert!(promoted.members.iter().all(|member| !member.is_learner), "{promoted:?}");
        let refused = call::<_, pb::MemberPromoteResponse>(cluster.client(0), path, &request).await;
        assert_eq!(refused.unwrap_err(), "9 etcdserver: can only promote a learner member");
        until(async || put(launch.client, "key1", "2").await.ok()).await;
        assert_eq!(get(cluster.client(0), "key1").await.unwrap().as_deref(), Some("2"));
        learner.signal(Signal::TERM);
        assert_eq!(learner.wait().0, TERMINATED);
    });
}
