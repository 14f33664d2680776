//! Checks that a quorum exists. If a majority may be lost, it names the survivor that has the most writes.

use trilith_proto::trilithpb::report::Absence;

use crate::cluster::{Cluster, Member};
use crate::finding::{CRITICAL, Problem, problem};
use crate::text::shell_word;
use crate::votes::Votes;

const RUNBOOK: &str = "docs/operations.md, \"Recover from a lost majority\"";

pub(crate) fn check(cluster: &Cluster<'_>) -> Option<Problem> {
    // Members that cannot be reached from here may still reach each other.
    if cluster.has_proven_quorum() {
        return None;
    }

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
            "Not all missing members are lost: some respond with a refusal. Remove its cause.".to_owned(),
            "For another incarnation or cluster ID, see docs/starting.md, \"Another incarnation\"."
                .to_owned(),
        ];
    }

    let mut advice = vec!["Start the missing members, or repair the network between them.".to_owned()];
    let Some(survivor) = best_survivor(cluster) else {
        advice.extend([
            "If they are lost for good, one survivor must continue alone. The wrong one loses acknowledged writes."
                .to_owned(),
            "These reports do not show which has the most. Keep the data directories of all.".to_owned(),
            format!("To compare them, see {RUNBOOK}."),
        ]);
        return advice;
    };

    // No report can show that a member is lost, so the advice names those that the operator must check.
    let compared = names(cluster.members.iter().map(|member| &member.name));
    // A survivor's list may be as outdated as its log.
    let others = match cluster.list {
        [] => "any other member".to_owned(),
        _ => {
            format!("{}, or any member added since", names(cluster.silent.iter().map(|silent| &silent.name)))
        }
    };
    advice.extend([
        format!("Only {compared} could be compared. Later writes may be in a continuous backup, or on {others}."),
        "Check on their hosts that those members are lost for good, with their data. Only then:".to_owned(),
        format!("stop all members, and start {} alone with --force-new-cluster.", describe(cluster, survivor)),
        "Cost: writes that only the lost members had are gone. All others must join again, without their data."
            .to_owned(),
        format!("Remove the flag before they join. See {RUNBOOK}."),
    ]);
    advice
}

fn names<'a>(names: impl Iterator<Item = &'a String>) -> String {
    Vec::from_iter(names.map(|name| shell_word(name))).join(", ")
}

/// Without a member list, a member's name is only its id.
fn describe(cluster: &Cluster<'_>, survivor: &Member<'_>) -> String {
    let name = shell_word(&survivor.name);
    match cluster.endpoint_of(survivor.id) {
        Some(endpoint) => format!("{name} at {}", shell_word(endpoint)),
        None => name,
    }
}

/// Of the members that have answered, the one that would keep the most writes in a cluster of its own. None if they
/// cannot be compared, or if another member may be running.
fn best_survivor<'a>(cluster: &'a Cluster<'a>) -> Option<&'a Member<'a>> {
    if has_sign_of_other_member(cluster) {
        return None;
    }

    // The end of a stalled member's log may be only in its memory, and the restart would lose it. A damaged or
    // corrupt member may have fewer keys than one with a shorter log.
    let is_unsound = |member: &Member<'_>| member.is_stalled() || member.is_damaged();
    if cluster.members.iter().any(is_unsound) || !cluster.alarms("CORRUPT").is_empty() {
        return None;
    }

    match &cluster.members[..] {
        // Without a list, nothing shows which other members there are, or that they were tried.
        [_] if cluster.list.is_empty() => None,
        // etcd cannot continue as a learner.
        [sole] => Some(sole).filter(|sole| sole.is_trilith() || !sole.status.is_learner),
        // etcd shows no end of its log, and also connects to a host that a restore has missed.
        several if several.iter().all(|member| member.log_end().is_some()) && have_one_history(cluster) => {
            several.iter().max_by_key(|member| (member.log_end(), !member.status.is_learner))
        }
        _ => None,
    }
}

/// Whether anything has responded that may be a member with data, but has given no report.
fn has_sign_of_other_member(cluster: &Cluster<'_>) -> bool {
    let may_have_data = |absence| matches!(absence, Absence::Unresponsive | Absence::Refused);
    let mut failed_endpoints = cluster.reports.iter().filter(|report| report.id == 0);
    // etcd may show a connection to a peer that has died, so its gauges count only for lack of a member list.
    let witnesses = cluster.members.iter().filter(|member| member.is_trilith() || cluster.list.is_empty());
    let mut connected_peers = witnesses.flat_map(|member| member.metrics.connected_peers());
    // Such a peer need not be listed: a survivor may have missed its addition.
    let is_unheard = |id| cluster.member(id).is_none();

    cluster.silent.iter().any(|silent| silent.is_running || may_have_data(silent.absence))
        || failed_endpoints.any(|report| may_have_data(report.absence()))
        || connected_peers.any(is_unheard)
}

/// Whether the members accept each other. The logs of different restores or foundings cannot be compared.
fn have_one_history(cluster: &Cluster<'_>) -> bool {
    let is_linked = |member: &Member<'_>| {
        let mut peers = cluster.members.iter().filter(|peer| peer.id != member.id);
        peers.all(|peer| member.metrics.is_connected_to(peer.id) == Some(true))
    };
    cluster.members.iter().all(is_linked)
}
