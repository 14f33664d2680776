//! `member retire`: shrinks a cluster. Unlike `member remove`, it needs no id, and may be repeated.

use tokio::time::sleep;
use trilith_membership::{Cluster, Contact, Obstacle};
use trilith_state::apply::members::Member;

use super::replace::{LazyClient, POLL_INTERVAL, connect};
use super::{Session, member};
use crate::exit::Failure;
use crate::terminal::print_err;

pub(super) async fn retire(session: &Session) -> Result<(), Failure> {
    let urls: Vec<String> = (0..session.args().len()).map(|at| session.text(at)).collect();
    if urls.is_empty() {
        return Err(Failure::bad_args("member retire needs the peer URLs of the members to remove"));
    }
    member::check_urls(&urls)?;

    let (mut cluster, mut reported) = (connect(session).await?, String::new());
    loop {
        match step(&mut cluster, &urls).await {
            Ok(true) => return Ok(()),
            Err(Obstacle::Final(error)) => return Err(Failure::error(error)),
            Err(Obstacle::Temporary(error)) if error != reported => {
                print_err(format_args!("  retrying: {error}"));
                reported = error;
            }
            Ok(false) | Err(Obstacle::Temporary(_)) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Makes at most one change, and returns whether none was needed. The cluster refuses one that would cost its quorum.
async fn step(cluster: &mut Cluster<LazyClient>, urls: &[String]) -> Result<bool, Obstacle> {
    let (cluster_id, members) = cluster.members().await?;
    let leaves = |member: &&Member| member.peer_urls.iter().any(|url| urls.contains(url));
    let Some(old) = members.iter().find(leaves) else {
        print_err(format_args!("Done: none of the {} members has one of these peer URLs", members.len()));
        return Ok(true);
    };
    let voters = || members.iter().filter(|member| !member.is_learner);
    if voters().all(|member| leaves(&member)) {
        return Err(Obstacle::Final(
            "these are the peer URLs of all voters; at least one must stay".to_owned(),
        ));
    }

    // A handover spares the clients an election.
    voters().for_each(|member| cluster.add_endpoints(&member.client_urls));
    if cluster.contact(cluster_id, &members, old.id).await == Contact::Leads {
        let staying: Vec<u64> = voters().filter(|member| !leaves(member)).map(|member| member.id).collect();
        if let Some(successor) = cluster.choose_leader(&members, &staying).await {
            return cluster.move_leader(old.id, successor).await.map(|()| false);
        }
    }
    cluster.remove(old.id).await?;
    print_err(format_args!("Removed member {:x} at {}", old.id, old.peer_urls.join(",")));
    Ok(false)
}
