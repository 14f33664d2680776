//! `member retire`: shrinks a cluster. Unlike `member remove`, it needs no id, and may be repeated.

use tokio::time::sleep;
use trilith_membership::{Cluster, Contact, Obstacle};
use trilith_state::apply::members::Member;

use super::handover::Handover;
use super::replace::{LazyClient, POLL_INTERVAL, check_listed, connect, normalized};
use super::{Session, member};
use crate::exit::Failure;
use crate::terminal::print_err;

pub(super) async fn retire(session: &Session) -> Result<(), Failure> {
    let urls: Vec<String> = (0..session.args().len()).map(|at| normalized(&session.text(at))).collect();
    if urls.is_empty() {
        return Err(Failure::bad_args("member retire needs the peer URLs of the members to remove"));
    }
    member::check_urls(&urls)?;

    let mut cluster = connect(session).await?;
    let mut handover = Handover::default();
    let mut reported = String::new();
    loop {
        match step(&mut cluster, &mut handover, &urls).await {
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
async fn step(
    cluster: &mut Cluster<LazyClient>,
    handover: &mut Handover,
    urls: &[String],
) -> Result<bool, Obstacle> {
    let (cluster_id, members) = cluster.members().await?;
    check_listed(&members).map_err(Obstacle::Final)?;

    let leaving: Vec<&Member> =
        urls.iter().filter_map(|url| members.iter().find(|member| member.peer_urls.contains(url))).collect();
    if leaving.is_empty() {
        print_err(format_args!("Done: none of the {} members has one of these peer URLs", members.len()));
        return Ok(true);
    }

    let voters = || members.iter().filter(|member| !member.is_learner);
    let staying: Vec<u64> = voters().filter(|voter| !leaving.contains(voter)).map(|voter| voter.id).collect();
    if staying.is_empty() {
        return Err(Obstacle::Final(
            "these are the peer URLs of all voters; at least one must stay".to_owned(),
        ));
    }
    voters().for_each(|member| cluster.add_endpoints(&member.client_urls));

    // Silent members go first, since the quorum may need the others until then. Otherwise the operator knows best.
    let mut contacts = Vec::new();
    for member in leaving {
        let contact = match cluster.contact(cluster_id, &members, member.id).await {
            Contact::LostBy(peer) if cluster.responds_to_leader(member.id).await => {
                Contact::ConnectedTo(peer)
            }
            contact => contact,
        };
        contacts.push((member, contact));
    }
    let silent = contacts.iter().find(|(_, contact)| contact.is_silent());
    let (old, contact) = *silent.unwrap_or(&contacts[0]);
    let has_faulty = contacts.iter().any(|(member, _)| cluster.fault_of(member.id).is_some());

    // A damaged member needs an intact one for its repair. Waiting would be unsafe: an outage ends the report too.
    let faults: Vec<&str> = staying.iter().filter_map(|id| cluster.fault_of(*id)).collect();
    if silent.is_none() && !has_faulty && !old.is_learner && faults.len() == staying.len() {
        return Err(Obstacle::Final(format!(
            "every voter that stays reports a fault: {}; resolve that, and repeat this command",
            faults[0]
        )));
    }

    cluster.check_removal(&members, old.id).await?;

    if contact == Contact::Leads
        && !handover.has_timed_out()
        && let Some(target) = cluster.choose_leader(&members, &staying).await
    {
        return handover.attempt(cluster, old.id, Some(target)).await.map(|()| false);
    }

    cluster.remove(old.id).await?;
    print_err(format_args!("Removed member {:x} at {}", old.id, old.peer_urls.join(",")));
    Ok(false)
}
