//! Checks that a quorum exists. If a majority may be lost, it names the survivor that has the most writes.

use std::collections::BTreeSet;

use trilith_proto::trilithpb::report::Absence;

use crate::cluster::{Cluster, Member};
use crate::finding::{CRITICAL, Problem, problem};
use crate::text::shell_word;
use crate::votes::Votes;

const RUNBOOK: &str = "docs/operations.md, \"Recover from a lost majority\"";

pub(crate) fn check(cluster: &Cluster<'_>) -> Option<Problem> {
    let votes = Votes::of(cluster);
    if cluster.leader().is_some() && !votes.is_some_and(Votes::are_too_few) {
        return None;
    }

    let mut evidence = Vec::from_iter(votes.map(Votes::describe));
    evidence.extend(cluster.evidence(state));
    evidence.extend(cluster.missing().map(|silent| format!("{}: {}", silent.name, silent.failure)));
    evidence.extend(cluster.broken_links());

    let advice = match votes {
        Some(votes) if !votes.are_too_few() => vec![
            "Enough voters run. If they elect no leader within seconds, read their logs.".to_owned(),
            "Check that each reaches the peer URLs of the others, and that its disk works.".to_owned(),
        ],
        _ => advice_without_majority(cluster),
    };
    problem(CRITICAL, "quorum", "No quorum: writes and linearizable reads fail", evidence, &advice)
}

/// What a running member says about itself, and how far it has got.
fn state(member: &Member<'_>) -> Option<String> {
    let position = match (member.log_end(), member.status.raft_index) {
        (Some(end), _) => Some(format!("its log ends with entry {} of term {}", end.index, end.term)),
        (None, 0) => None,
        (None, committed) => Some(format!("it has committed entry {committed}")),
    };
    let parts: Vec<String> = member.refusal().map(str::to_owned).into_iter().chain(position).collect();
    (!parts.is_empty()).then(|| parts.join("; "))
}

fn advice_without_majority(cluster: &Cluster<'_>) -> Vec<String> {
    // These members are not lost. A new cluster beside them would divide the data.
    if cluster.missing().any(|silent| silent.absence == Absence::Refused) {
        return vec![
            "Members run, but refuse each other. Remove the cause that the errors name.".to_owned(),
            "For another incarnation or cluster ID, see docs/starting.md, \"Another incarnation\"."
                .to_owned(),
        ];
    }

    let mut advice = vec!["Start the missing members, or repair the network between them.".to_owned()];
    match best_survivor(cluster) {
        Some(survivor) => advice.extend([
            format!(
                "Only if they are lost for good: stop all members, and start {} alone with --force-new-cluster.",
                describe(cluster, survivor)
            ),
            "No other member that has answered has more writes. A continuous backup may have more.".to_owned(),
            "Cost: writes that only the lost members had are gone. All others must join again, without their data."
                .to_owned(),
            format!("Remove the flag before they join. See {RUNBOOK}."),
        ]),
        None => advice.extend([
            "If they are lost for good, one survivor must continue alone. The wrong one loses acknowledged writes."
                .to_owned(),
            "These reports do not show which has the most. For that, --endpoints needs an address of every member, \
             and those that run must answer and be connected."
                .to_owned(),
            format!("To compare them yourself, see {RUNBOOK}."),
        ]),
    }
    advice
}

/// Without a member list, a member's name is only its id.
fn describe(cluster: &Cluster<'_>, survivor: &Member<'_>) -> String {
    let name = shell_word(&survivor.name);
    match cluster.endpoint_of(survivor.id) {
        Some(endpoint) => format!("{name} at {}", shell_word(endpoint)),
        None => name,
    }
}

/// The member that would keep the most writes in a cluster of its own. None unless the reports prove that.
fn best_survivor<'a>(cluster: &'a Cluster<'a>) -> Option<&'a Member<'a>> {
    if !are_all_others_gone(cluster) || !have_one_history(cluster) {
        return None;
    }

    let members = &cluster.members;
    if members.iter().all(|member| member.log_end().is_some()) {
        // Trilith keeps its whole log.
        return members.iter().max_by_key(|member| (member.log_end(), !member.status.is_learner));
    }

    let best = if members.iter().all(|member| !member.is_trilith() && member.status.raft_index > 0) {
        // etcd keeps only what it knows to be committed. It also connects to a host that a restore has missed, whose
        // index may be higher although its revision is not.
        let best = members.iter().max_by_key(|member| (member.status.raft_index, !member.status.is_learner));
        best.filter(|best| members.iter().all(|other| other.revision() <= best.revision()))
    } else {
        members.first().filter(|_| members.len() == 1)
    };
    // etcd cannot continue as a learner.
    best.filter(|best| best.is_trilith() || !best.status.is_learner)
}

/// Whether each member without a report was tried, and is down or has no data. Any other may have later writes.
fn are_all_others_gone(cluster: &Cluster<'_>) -> bool {
    if !cluster.list.is_empty() {
        let is_gone = |absence| matches!(absence, Absence::Down | Absence::Empty);
        return cluster.silent.iter().all(|silent| !silent.is_running && is_gone(silent.absence));
    }

    // Without a list, nothing says whose address has failed. Only the numbers can be compared.
    let known: BTreeSet<u64> =
        cluster.members.iter().flat_map(|member| member.metrics.known_members()).collect();
    let others: Vec<u64> = known.iter().copied().filter(|id| cluster.member(*id).is_none()).collect();
    let is_connected =
        |id: &u64| cluster.members.iter().any(|member| member.metrics.is_connected_to(*id) == Some(true));
    !known.is_empty()
        && !others.iter().any(is_connected)
        && cluster.failed_endpoints(Absence::Unresponsive).count() == 0
        && cluster.failed_endpoints(Absence::Down).count() >= others.len()
}

/// Whether the members accept each other. The logs of different restores or foundings cannot be compared.
fn have_one_history(cluster: &Cluster<'_>) -> bool {
    let is_linked = |member: &Member<'_>| {
        let mut peers = cluster.members.iter().filter(|peer| peer.id != member.id);
        peers.all(|peer| member.metrics.is_connected_to(peer.id) == Some(true))
    };
    cluster.members.iter().all(is_linked)
}
