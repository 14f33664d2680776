//! What the peers' answers prove about a member without entries.
//!
//! Such a member cannot know what it has acknowledged under an id before. One quorum rule, [`check_quorum`], says when
//! it may vote nevertheless.

use trilith_state::apply::members::Member;

use super::flags::Flags;
use super::initial_cluster;
use super::peers::{Answer, PeerView, Peers};
use crate::config::Join;
use crate::error::StartError;
use crate::incarnation::Greeting;

/// What another voter contributes to the quorum rule.
enum Witness {
    /// It lacks no surviving entry that this member has acknowledged, or confirms that there is none.
    Vouches,
    /// It has no entries.
    Empty,
    /// It has or may have data, but does not vouch. The string names it, and says why.
    Doubtful(String),
}

/// The quorum rule: an empty member may vote if every majority has a voter that vouches, or all voters with data do.
/// `others` are all other voters. The error lists the doubtful ones.
fn check_quorum(others: Vec<Witness>) -> Result<(), String> {
    let voters = others.len() + 1;
    let mut vouching = 0;
    let mut doubts = Vec::new();
    for witness in others {
        match witness {
            Witness::Vouches => vouching += 1,
            Witness::Empty => {}
            Witness::Doubtful(reason) => doubts.push(reason),
        }
    }

    let rest_is_majority = voters - vouching > voters / 2;
    if rest_is_majority && !doubts.is_empty() { Err(doubts.join(", ")) } else { Ok(()) }
}

/// The proof that an empty member must not found the cluster of --initial-cluster.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub(super) enum Objection {
    #[error("{}", StartError::Removed)]
    Removed,
    #[error("member {0:x} has already been bootstrapped")]
    Started(u64),
    #[error(
        "the cluster was restored, but this member's data directory is empty; restore the same snapshot here, or \
         restart a restored member that has no quorum with --force-new-cluster"
    )]
    Restored,
}

/// The first objection among the answers, with the name of the peer that raises it.
pub(super) fn objection<'a>(flags: &Flags, peers: &'a Peers) -> Option<(&'a str, Objection)> {
    let own = flags.founder?;
    peers.answers.iter().find_map(|(peer, answer)| {
        let view = answer.view()?;
        // The cluster's id is a hash of its founders, and all of them are listed before any member starts.
        let has_listed_it = view.cluster_id == own.cluster_id && view.members.iter().any(Member::has_started);

        let objection = if has_listed_it && view.member(own.member_id).is_none() {
            Objection::Removed
        } else if answer.knows_start_of(own.member_id) {
            Objection::Started(own.member_id)
        } else if view.cluster_id == own.cluster_id && answer.greeting().is_some_and(Greeting::is_restored) {
            Objection::Restored
        } else {
            return None;
        };
        Some((peer.name.as_str(), objection))
    })
}

/// Checks that the other founders confirm this member's first start. A silent one may have the only copy of the data.
pub(super) fn check_first_start(flags: &Flags, peers: &Peers) -> Result<(), String> {
    let own = flags.founder.ok_or("--initial-cluster does not list this member")?;
    if let Some((name, objection)) = objection(flags, peers) {
        return Err(match objection {
            // This member is about to get a new id, so the advice for a removed one would mislead.
            Objection::Removed => format!("{name} has the data of an existing one"),
            _ => format!("{name} has the data of an existing one: {objection}"),
        });
    }

    let witnesses = flags.other_founders().into_iter().map(|peer| match peers.answer_at(&peer.peer_urls) {
        Some(Answer::Empty) => Witness::Empty,
        Some(answer) if answer.view().is_some_and(|view| view.member(own.member_id).is_some()) => {
            Witness::Vouches
        }
        Some(Answer::Unreachable(error)) => {
            Witness::Doubtful(format!("{} may have the data of an existing one ({error})", peer.name))
        }
        _ => Witness::Doubtful(format!("{} has the data of an existing one", peer.name)),
    });
    check_quorum(witnesses.collect())?;

    // If no founder has data, members that joined later still may.
    peers.later_member.clone().map_or(Ok(()), Err)
}

/// Makes etcd's checks of --initial-cluster-state=existing, and returns the ids that the cluster lists for this
/// member.
pub(super) fn listed_ids(flags: &Flags, peers: &Peers, cluster: &PeerView) -> Result<Join, String> {
    let PeerView { cluster_id, ref members } = *cluster;
    let member_id =
        initial_cluster::own_id(&flags.initial_cluster, &flags.name, cluster_id, members, &peers.resolved)?;
    if members.iter().filter(|member| member.is_learner).count() > flags.max_learners {
        return Err("membership: too many learner members in cluster".to_owned());
    }
    Ok(Join { cluster_id, member_id })
}

/// The other voters of a cluster, each with its answer. A member of another cluster counts as no answer.
fn other_voters<'a>(peers: &'a Peers, cluster: &PeerView, own_id: u64) -> Vec<(u64, Option<&'a Answer>)> {
    let counts = |answer: &&Answer| match answer {
        Answer::Unreachable(_) => false,
        Answer::Empty => true,
        Answer::Etcd(view) | Answer::Trilith(view, _) => view.cluster_id == cluster.cluster_id,
    };
    let voters = cluster.members.iter().filter(|member| !member.is_learner && member.id != own_id);
    voters.map(|voter| (voter.id, peers.answer_at(&voter.peer_urls).filter(counts))).collect()
}

/// Checks that an empty member may start under an id that has started. Its vote must not elect a lagging voter.
pub(super) fn check_refill(peers: &Peers, cluster: &PeerView, id: u64) -> Result<(), String> {
    // A peer may have missed the promotion.
    let mut views = peers.views().filter(|view| view.cluster_id == cluster.cluster_id);
    let is_promoted = views.any(|view| view.member(id).is_some_and(|own| !own.is_learner));
    if !is_promoted && cluster.member(id).is_some_and(|own| own.is_learner) {
        return Ok(());
    }
    let voters = other_voters(peers, cluster, id);
    if voters.iter().all(|(_, answer)| matches!(answer, Some(Answer::Empty))) {
        return Err("no other voter has data".to_owned());
    }

    // Among the voters that answer, none lags if only one has data, or if all logs end with the same entry. The quorum
    // rule ensures that each committed entry has reached one of them.
    let answers = voters.iter().filter_map(|(_, answer)| *answer);
    let with_data = answers.filter(|answer| !matches!(answer, Answer::Empty));
    let log_ends: Vec<_> = with_data.map(|answer| answer.greeting()?.log_end).collect();
    let none_lags = log_ends.windows(2).all(|pair| pair[0].is_some() && pair[0] == pair[1]);

    let witnesses = voters.iter().map(|(id, answer)| match answer {
        Some(Answer::Empty) => Witness::Empty,
        Some(_) if none_lags || peers.up_to_date.contains(id) => Witness::Vouches,
        Some(_) => Witness::Doubtful(format!("member {id:x} may lack writes")),
        None => Witness::Doubtful(format!("member {id:x} does not answer")),
    });
    check_quorum(witnesses.collect())
}

/// Finds the ids that `member add` has reserved for this member. The error says why each reserved id is not usable.
pub(super) fn reserved_ids(flags: &Flags, peers: &Peers) -> Result<Join, Vec<String>> {
    let mut reasons = Vec::new();
    let Some(cluster) = &peers.cluster else { return Err(reasons) };

    // A founder or a restored member has a name from the beginning, and may vote before it has started.
    for added in cluster.members.iter().filter(|member| member.name.is_empty() && !member.has_started()) {
        match check_reserved(flags, peers, cluster, added) {
            Ok(()) => return Ok(Join { cluster_id: cluster.cluster_id, member_id: added.id }),
            Err(reason) => {
                reasons.push(format!(
                    "this member does not start as the unstarted member {:x}: {reason}",
                    added.id
                ));
            }
        }
    }
    Err(reasons)
}

/// Checks that an added member is this one and has never started, although the list that says so may be out of date.
fn check_reserved(flags: &Flags, peers: &Peers, cluster: &PeerView, added: &Member) -> Result<(), String> {
    let id = added.id;
    if !flags.shares_url(added) {
        let urls = added.peer_urls.join(",");
        return Err(format!(
            "that has the peer URL {urls}; if it is wrong, run 'etcdctl member remove {id:x}'"
        ));
    }

    let at_its_url = peers.answer_at(&added.peer_urls).and_then(Answer::view);
    if peers.know_start_of(id) || at_its_url.is_some_and(|view| view.cluster_id == cluster.cluster_id) {
        return Err(
            "that has run before; if the quorum needs it, start it with its data, or restart another member \
                    with --force-new-cluster"
                .to_owned(),
        );
    }

    // A learner may have been promoted, so the rule applies to it too. An empty voter may have forgotten the start.
    let witnesses = other_voters(peers, cluster, id).into_iter().map(|(voter, answer)| match answer {
        Some(answer) if answer.would_know_start_of(id) => Witness::Vouches,
        _ => Witness::Doubtful(format!("{voter:x}")),
    });
    check_quorum(witnesses.collect())
        .map_err(|ids| format!("it may have run with members that do not answer ({ids}); start them"))
}

/// Whether the cluster has removed these ids, or lists them as unstarted with other peer URLs than this member has.
pub(super) fn is_misaddressed(flags: &Flags, peers: &Peers, ids: Join) -> bool {
    let Some(cluster) = peers.cluster.as_ref().filter(|cluster| cluster.cluster_id == ids.cluster_id) else {
        return false;
    };
    let has_urls = |listed: &Member| flags.peer_urls.iter().all(|url| listed.peer_urls.contains(url));
    cluster.member(ids.member_id).is_none_or(|listed| !listed.has_started() && !has_urls(listed))
}

/// Whether the cluster that has assigned these ids answers, and knows no start under them.
pub(super) fn is_unstarted(peers: &Peers, ids: Join) -> bool {
    let answers = peers.cluster.as_ref().is_some_and(|cluster| cluster.cluster_id == ids.cluster_id);
    answers && !peers.know_start_of(ids.member_id)
}
