//! Peer URLs that lead to the wrong member. No member may mistake the resulting rejections for its own removal.

use trilith_proto::etcdserverpb as pb;
use trilith_testkit::{free_address, real_etcd};

use crate::support::cluster::{
    Cluster, call, get, initial_cluster_of, member_add, member_list, member_remove, new_launch, put, until,
};
use crate::support::{Member, block_on};

/// The implementation that a member runs.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Server {
    Ours,
    Real,
}

const MISDELIVERED: &str = "rejected Raft message to mismatch member";
const REMOVED: &str = "the member has been permanently removed from the cluster";

/// Waits until every member accepts a put, which shows that none has exited.
async fn all_serve(cluster: &Cluster, key: &str) {
    for at in 0..cluster.launches.len() {
        until(async || put(cluster.client(at), key, "1").await.ok()).await;
    }
}

/// Waits until the member has rejected misdelivered messages for a while: the log line repeats every few seconds.
fn refuses_for_seconds(member: &Member) {
    member.wait_for(MISDELIVERED);
    member.wait_for(MISDELIVERED);
}

/// Transfers leadership to member `at` via member 0, which can reach all others.
async fn lead(cluster: &Cluster, at: usize) {
    for next in [0, at] {
        until(async || {
            let leader = cluster.leader().await;
            if leader != next {
                let request = pb::MoveLeaderRequest { target_id: cluster.ids[next] };
                let path = "/etcdserverpb.Maintenance/MoveLeader";
                let _: pb::MoveLeaderResponse = call(cluster.client(leader), path, &request).await.ok()?;
            }
            Some(())
        })
        .await;
    }
}

/// Gives a member another peer URL.
async fn move_to(cluster: &Cluster, id: u64, url: &str) {
    let update = pb::MemberUpdateRequest { id, peer_ur_ls: vec![url.to_owned()] };
    let path = "/etcdserverpb.Cluster/MemberUpdate";
    until(async || call::<_, pb::MemberUpdateResponse>(cluster.client(0), path, &update).await.ok()).await;
}

/// A directory name that identifies the test and its mix of servers.
fn name(test: &str, servers: [Server; 3]) -> String {
    format!("{test}-{servers:?}").replace(['[', ']', ' ', ','], "")
}

/// Starts three members with the given implementations.
pub(crate) fn start(test: &str, servers: [Server; 3]) -> Cluster {
    let test = name(test, servers);
    let launch = |(at, server)| {
        let mut launch = new_launch(&test, &format!("infra{at}"));
        if let Server::Real = server {
            launch.binary = real_etcd("etcd").unwrap();
        }
        launch
    };
    // Some tests add a member while another one is down.
    Cluster::start_with(
        servers.into_iter().enumerate().map(launch).collect(),
        &["--strict-reconfig-check=false"],
    )
}

fn a_member_is_added_with_the_address_of_another_one(servers: [Server; 3]) {
    let cluster = start("same-address", servers);
    block_on(async {
        // The same URL would be refused; another name for the same address is not.
        let url = format!("http://localhost:{}", cluster.launches[0].peer.port());
        let added = until(async || member_add(cluster.client(0), &url, false).await.ok()).await;
        refuses_for_seconds(cluster.members[0].as_ref().unwrap());
        all_serve(&cluster, "added").await;
        let id = added.member.unwrap().id;
        until(async || member_remove(cluster.client(1), id).await.ok()).await;
        all_serve(&cluster, "removed").await;
    });
}

fn two_members_have_swapped_addresses(servers: [Server; 3]) {
    let mut cluster = start("swapped", servers);
    block_on(async {
        let [second, third] = [1, 2].map(|at| cluster.launches[at].peer_url());
        let unused = format!("http://{}", free_address());
        lead(&cluster, 0).await;
        // No two members can have the same URL at any time.
        for (at, url) in [(1, &unused), (2, &second), (1, &third)] {
            move_to(&cluster, cluster.ids[at], url).await;
        }
        // A new URL does not affect established connections.
        for at in [1, 2] {
            // After a graceful stop, the member knows the new addresses as soon as it restarts.
            cluster.stop(at);
            cluster.restart(at, &[]);
        }
        // Each of the two reaches the first member only, and both serve while that one leads.
        all_serve(&cluster, "key").await;
        for at in [1, 2] {
            // With the first member it has a majority. What it sends to the third one comes back to itself.
            lead(&cluster, at).await;
            refuses_for_seconds(cluster.members[at].as_ref().unwrap());
            until(async || put(cluster.client(at), "key", "1").await.ok()).await;
        }
        for (at, url) in [(1, &unused), (2, &third), (1, &second)] {
            move_to(&cluster, cluster.ids[at], url).await;
        }
        all_serve(&cluster, "key").await;
    });
}

/// A member that was removed and added again has a new id. Without its data, it derives the old id from its flags.
fn a_member_that_was_added_again_starts_with_its_first_settings(servers: [Server; 3]) {
    let is_real = matches!(servers[2], Server::Real);
    let mut cluster = start("added-again", servers);
    block_on(async {
        let id = cluster.ids[2];
        cluster.kill(2);
        until(async || member_remove(cluster.client(0), id).await.ok()).await;
        let url = cluster.launches[2].peer_url();
        let added = until(async || member_add(cluster.client(0), &url, false).await.ok()).await;
        let new_id = added.member.unwrap().id;
        assert_ne!(new_id, id);
        for _ in 0..3 {
            std::fs::remove_dir_all(cluster.launches[2].data_dir()).unwrap();
            let (code, lines) = cluster.spawn(2, &[]).wait();
            let removals: Vec<_> = lines.iter().filter(|line| line.contains(REMOVED)).collect();
            // etcd exits with another status if it learns of its removal before it serves.
            assert!((code, removals.len()) == (Some(0), 1) || is_real, "{code:?}, {removals:#?}");
            assert!(!removals.is_empty(), "{lines:#?}");
            for at in [0, 1] {
                until(async || put(cluster.client(at), "key", "1").await.ok()).await;
            }
        }
        std::fs::remove_dir_all(cluster.launches[2].data_dir()).unwrap();
        cluster.restart(2, &["--initial-cluster-state=existing"]);
        let members = member_list(cluster.client(2)).await;
        assert!(members.iter().any(|member| member.id == new_id && member.name == "infra2"), "{members:?}");
        assert_eq!(get(cluster.client(2), "key").await.unwrap().as_deref(), Some("1"));
    });
}

/// A member that was down dials a peer's old address, which now belongs to a third member.
fn an_address_is_used_again_while_a_member_is_away(servers: [Server; 3]) {
    let mut cluster = start("used-again", servers);
    block_on(async {
        let [moving, down] = [1, 2];
        let id = cluster.ids[moving];
        cluster.kill(down);
        let mut newcomer = new_launch(&name("used-again", servers), "infra3");
        std::mem::swap(&mut cluster.launches[moving].peer, &mut newcomer.peer);
        move_to(&cluster, id, &cluster.launches[moving].peer_url()).await;
        cluster.kill(moving);
        let initial_cluster = initial_cluster_of(&cluster.launches);
        cluster.members[moving] = Some(cluster.launches[moving].spawn_in(&initial_cluster, &[]));
        until(async || member_add(cluster.client(0), &newcomer.peer_url(), true).await.ok()).await;
        let initial_cluster = initial_cluster_of(cluster.launches.iter().chain([&newcomer]));
        let member = newcomer.spawn_in(&initial_cluster, &["--initial-cluster-state=existing"]);
        member.wait_until_ready();
        cluster.members[down] = Some(cluster.launches[down].spawn_in(&initial_cluster, &[]));
        all_serve(&cluster, "key").await;
    });
}

macro_rules! scenarios {
    ($($scenario:ident)*) => {
        mod ours {
            $(#[test]
            fn $scenario() {
                super::$scenario([super::Server::Ours; 3]);
            })*
        }

        /// A real etcd takes each role in turn: receiver of misdelivered messages, their sender, and member without
        /// data.
        mod mixed {
            use super::Server::{Ours, Real};

            $(#[test]
            #[ignore = "needs a real etcd"]
            fn $scenario() {
                for servers in [[Real, Ours, Ours], [Ours, Real, Ours], [Ours, Ours, Real]] {
                    super::$scenario(servers);
                }
            })*
        }
    };
}

scenarios! {
    a_member_is_added_with_the_address_of_another_one
    two_members_have_swapped_addresses
    a_member_that_was_added_again_starts_with_its_first_settings
    an_address_is_used_again_while_a_member_is_away
}
