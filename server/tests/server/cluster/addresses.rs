//! Peer URLs that lead to the wrong member: nobody may take that for its own removal.

use trilith_proto::etcdserverpb as pb;
use trilith_testkit::{free_address, real_etcd};

use crate::support::cluster::{
    Group, Place, ask, get, listed, member_add, member_list, member_remove, put, until,
};
use crate::support::{Member, block_on};

/// What a member is.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Server {
    Ours,
    Real,
}

const MISDELIVERED: &str = "rejected Raft message to mismatch member";
const REMOVED: &str = "the member has been permanently removed from the cluster";

/// Every member serves: none has ended.
async fn all_serve(group: &Group, key: &str) {
    for at in 0..group.places.len() {
        until(async || put(group.client(at), key, "1").await.ok()).await;
    }
}

/// Waits until the member has refused others' messages for some time: a second line comes seconds after the first.
fn refuses_for_seconds(member: &Member) {
    member.wait_for(MISDELIVERED);
    member.wait_for(MISDELIVERED);
}

/// Makes that member lead, by way of the first one, which reaches all others.
async fn lead(group: &Group, at: usize) {
    let ids = group.ids().await;
    for next in [0, at] {
        until(async || {
            let leader = group.leader().await;
            if leader != next {
                let request = pb::MoveLeaderRequest { target_id: ids[next].unwrap() };
                let path = "/etcdserverpb.Maintenance/MoveLeader";
                let _: pb::MoveLeaderResponse = ask(group.client(leader), path, &request).await.ok()?;
            }
            Some(())
        })
        .await;
    }
}

/// Gives a member another peer URL.
async fn move_to(group: &Group, id: u64, url: &str) {
    let update = pb::MemberUpdateRequest { id, peer_ur_ls: vec![url.to_owned()] };
    let path = "/etcdserverpb.Cluster/MemberUpdate";
    until(async || ask::<_, pb::MemberUpdateResponse>(group.client(0), path, &update).await.ok()).await;
}

/// The same mistake is tested with other servers at the same time.
fn name(test: &str, servers: [Server; 3]) -> String {
    format!("{test}-{servers:?}").replace(['[', ']', ' ', ','], "")
}

/// Three members, each of the server that `servers` says.
pub(crate) fn start(test: &str, servers: [Server; 3]) -> Group {
    let test = name(test, servers);
    let place = |(at, server)| {
        let mut place = Place::new(&test, &format!("infra{at}"));
        if let Server::Real = server {
            place.program = real_etcd("etcd").unwrap();
        }
        place
    };
    // Members are added while others are away, too.
    Group::start_at(servers.into_iter().enumerate().map(place).collect(), &["--strict-reconfig-check=false"])
}

fn a_member_is_added_with_the_address_of_another_one(servers: [Server; 3]) {
    let group = start("same-address", servers);
    block_on(async {
        // The same URL would be refused; another name for the same address is not.
        let url = format!("http://localhost:{}", group.places[0].peer.port());
        let added = until(async || member_add(group.client(0), &url, false).await.ok()).await;
        refuses_for_seconds(group.members[0].as_ref().unwrap());
        all_serve(&group, "added").await;
        let id = added.member.unwrap().id;
        until(async || member_remove(group.client(1), id).await.ok()).await;
        all_serve(&group, "removed").await;
    });
}

fn two_members_have_swapped_addresses(servers: [Server; 3]) {
    let mut group = start("swapped", servers);
    block_on(async {
        let ids = group.ids().await;
        let [second, third] = [1, 2].map(|at| group.places[at].peer_url());
        let unused = format!("http://{}", free_address());
        lead(&group, 0).await;
        // No two members can have the same URL at any time.
        for (at, url) in [(1, &unused), (2, &second), (1, &third)] {
            move_to(&group, ids[at].unwrap(), url).await;
        }
        // Connections that stand are not affected.
        for at in [1, 2] {
            // In order, so that it knows the new addresses from the start.
            group.members[at].take().unwrap().stop();
            group.restart(at, &[]);
        }
        // Each of the two reaches the first member only, and both serve while that one leads.
        all_serve(&group, "key").await;
        for at in [1, 2] {
            // With the first member it has a majority. What it sends to the third one comes back to itself.
            lead(&group, at).await;
            refuses_for_seconds(group.members[at].as_ref().unwrap());
            until(async || put(group.client(at), "key", "1").await.ok()).await;
        }
        for (at, url) in [(1, &unused), (2, &third), (1, &second)] {
            move_to(&group, ids[at].unwrap(), url).await;
        }
        all_serve(&group, "key").await;
    });
}

/// A member was removed and added again, and has a new id. Without its data it takes itself for who it was at first.
fn a_member_that_was_added_again_starts_with_its_first_settings(servers: [Server; 3]) {
    let is_real = matches!(servers[2], Server::Real);
    let mut group = start("added-again", servers);
    block_on(async {
        let id = group.ids().await[2].unwrap();
        group.kill(2);
        until(async || member_remove(group.client(0), id).await.ok()).await;
        let url = group.places[2].peer_url();
        let added = until(async || member_add(group.client(0), &url, false).await.ok()).await;
        let new_id = added.member.unwrap().id;
        assert_ne!(new_id, id);
        for _ in 0..3 {
            std::fs::remove_dir_all(&group.places[2].folder).unwrap();
            let (code, lines) = group.places[2].spawn(&group.cluster, &[]).wait();
            let said: Vec<_> = lines.iter().filter(|line| line.contains(REMOVED)).collect();
            // A real one has another status when it hears of it before it serves.
            assert!((code, said.len()) == (Some(0), 1) || is_real, "{code:?}, {said:#?}");
            assert!(!said.is_empty(), "{lines:#?}");
            for at in [0, 1] {
                until(async || put(group.client(at), "key", "1").await.ok()).await;
            }
        }
        std::fs::remove_dir_all(&group.places[2].folder).unwrap();
        group.restart(2, &["--initial-cluster-state=existing"]);
        let members = member_list(group.client(2)).await;
        assert!(members.iter().any(|member| member.id == new_id && member.name == "infra2"), "{members:?}");
        assert_eq!(get(group.client(2), "key").await.unwrap().as_deref(), Some("1"));
    });
}

/// A member that was away looks for another one where a third one lives by now.
fn an_address_is_used_again_while_a_member_is_away(servers: [Server; 3]) {
    let mut group = start("used-again", servers);
    block_on(async {
        let [moving, away] = [1, 2];
        let id = group.ids().await[moving].unwrap();
        group.kill(away);
        let mut reuses = Place::new(&name("used-again", servers), "infra3");
        std::mem::swap(&mut group.places[moving].peer, &mut reuses.peer);
        move_to(&group, id, &group.places[moving].peer_url()).await;
        group.kill(moving);
        let cluster = listed(&group.places);
        group.members[moving] = Some(group.places[moving].spawn(&cluster, &[]));
        until(async || member_add(group.client(0), &reuses.peer_url(), true).await.ok()).await;
        let cluster = listed(group.places.iter().chain([&reuses]));
        let member = reuses.spawn(&cluster, &["--initial-cluster-state=existing"]);
        member.wait_for("ready to serve client requests");
        group.members[away] = Some(group.places[away].spawn(&cluster, &[]));
        all_serve(&group, "key").await;
    });
}

macro_rules! survive {
    ($($mistake:ident)*) => {
        mod ours {
            $(#[test]
            fn $mistake() {
                super::$mistake([super::Server::Ours; 3]);
            })*
        }

        /// One of the three is a real etcd: the one that gets what is for others, one that sends it, or one that has no data.
        mod mixed {
            use super::Server::{Ours, Real};

            $(#[test]
            #[ignore = "needs a real etcd"]
            fn $mistake() {
                for servers in [[Real, Ours, Ours], [Ours, Real, Ours], [Ours, Ours, Real]] {
                    super::$mistake(servers);
                }
            })*
        }
    };
}

survive! {
    a_member_is_added_with_the_address_of_another_one
    two_members_have_swapped_addresses
    a_member_that_was_added_again_starts_with_its_first_settings
    an_address_is_used_again_while_a_member_is_away
}
