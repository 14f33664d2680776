//! Checks that a quorum exists. If a majority may be lost, it names the survivor that has the most writes.

use trilith_proto::trilithpb::report::Absence;

use crate::cluster::{Cluster, Member};
use crate::finding::{CRITICAL, Problem, problem};
use crate::text::shell_word;

const RUNBOOK: &str = "docs/operations.md, \"Recover from a lost majority\"";

/// The voters of the member list.
#[derive(Clone, Copy)]
pub(crate) struct Votes {
    up: usize,
    all: usize,
}

impl Votes {
    /// None without a member list.
    pub(crate) fn of(cluster: &Cluster<'_>) -> Option<Votes> {
        let all = cluster.list.iter().filter(|member| !member.is_learner).count();
        let missing = cluster.missing().filter(|silent| !silent.listed.is_learner).count();
        (all > 0).then(|| Votes { up: all - missing, all })
    }

    fn quorum(self) -> usize {
        self.all / 2 + 1
    }

    fn are_too_few(self) -> bool {
        self.up < self.quorum()
    }

    pub(crate) fn describe(self) -> String {
        let margin = if self.up == self.quorum() { ", so no further one may fail" } else { "" };
        format!("{} of {} voters are up; a quorum is {}{margin}", self.up, self.all, self.quorum())
    }
}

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
    if cluster.missing().any(|silent| silent.absence == Absence::Unresponsive) {
        advice
            .push("A member that accepts connections may have later writes. Read its log first.".to_owned());
    }

    match best_survivor(cluster) {
        Some(survivor) => advice.extend([
            format!(
                "Only if they are lost for good: stop all members, and start {} alone with --force-new-cluster.",
                describe(survivor)
            ),
            "No other member that has answered has more writes. A continuous backup may have more.".to_owned(),
            "Cost: writes that only the lost members had are gone. All others must join again, without their data."
                .to_owned(),
            format!("Remove the flag before they join. See {RUNBOOK}."),
        ]),
        None => advice.extend([
            "If they are lost for good, one survivor must continue alone. The wrong one loses acknowledged writes."
                .to_owned(),
            format!("These reports do not show which has the most. To compare them, see {RUNBOOK}."),
        ]),
    }
    advice
}

/// Without a member list, a member's name is only its id.
fn describe(survivor: &Member<'_>) -> String {
    match survivor.report.endpoint.as_str() {
        "" => shell_word(&survivor.name),
        endpoint => format!("{} at {}", shell_word(&survivor.name), shell_word(endpoint)),
    }
}

/// The member that would keep the most writes in a cluster of its own. None unless all survivors can be compared.
fn best_survivor<'a>(cluster: &'a Cluster<'a>) -> Option<&'a Member<'a>> {
    let members = &cluster.members;
    let mut connected = members.iter().flat_map(|member| member.metrics.connected_peers());
    let has_unexamined = match cluster.list {
        [] => connected.any(|id| cluster.member(id).is_none()),
        _ => cluster.silent.iter().any(|silent| silent.is_running),
    };
    if has_unexamined || cluster.has_several_ids() {
        return None;
    }

    // Trilith keeps its whole log. etcd keeps only what it knows to be committed, and cannot continue as a learner.
    let best = if members.iter().all(|member| member.log_end().is_some()) {
        members.iter().max_by_key(|member| (member.log_end(), !member.status.is_learner))
    } else if members.iter().all(|member| !member.is_trilith() && member.status.raft_index > 0) {
        members.iter().max_by_key(|member| (member.status.raft_index, !member.status.is_learner))
    } else {
        members.first().filter(|_| members.len() == 1)
    };
    best.filter(|best| best.is_trilith() || !best.status.is_learner)
}
