//! Checks that every member runs, serves, is connected and keeps up.

use trilith_proto::trilithpb::report::Absence;

use crate::cluster::{Cluster, Member, Silent};
use crate::finding::{CRITICAL, Problem, WARNING, critical_if, problem};
use crate::quorum;
use crate::remedy::Remedy;
use crate::votes::Votes;

/// A member may be this far behind, besides the entries that are in flight.
const LAG_ENTRIES_MAX: u64 = 1000;

const CHECK_NETWORK: &str =
    "Let each member reach the peer URLs of all others, and trust their certificates.";
const READ_LOG: &str =
    "Read its log. After its start, a member takes no clients until it has a quorum and has caught up.";
const CHECK_ON_HOST: &str = "Others may still reach it. Check on its host whether it runs, and read its log.";

pub(crate) fn check(cluster: &Cluster<'_>) -> Vec<Problem> {
    let mut problems =
        vec![closed_endpoints(cluster), refusing_endpoints(cluster), unresponsive_endpoints(cluster)];
    match quorum::check(cluster) {
        // The other checks would only repeat its evidence.
        Some(no_quorum) => problems.insert(0, Some(no_quorum)),
        None => {
            problems.extend(cluster.missing().map(|silent| member_down(cluster, silent)));
            let checks = [cut_off, not_serving, not_writing, links, lag, incomplete];
            problems.extend(checks.map(|check| check(cluster)));
        }
    }
    problems.into_iter().flatten().collect()
}

fn member_down(cluster: &Cluster<'_>, silent: &Silent<'_>) -> Option<Problem> {
    let is_only_out_of_reach =
        silent.absence == Absence::Down && !cluster.is_missed_by_peers(silent.listed.id);
    let (state, advice, remedy) = match is_only_out_of_reach {
        true => ("does not answer from here", &[CHECK_ON_HOST][..], None),
        false => judge_absence(silent),
    };
    let summary = format!("Member {} {state}", silent.name);

    let behind = cluster.entries_behind(silent.listed.id).filter(|entries| *entries > 0);
    let evidence = [
        Some(silent.failure.clone()),
        // With too few votes, this check runs only after a proof that more voters are up.
        Votes::of(cluster).filter(|votes| !is_only_out_of_reach && !votes.are_too_few()).map(Votes::describe),
        behind.map(|entries| format!("it lags {entries} entries behind the leader")),
    ];

    let found = problem(WARNING, "member-down", &summary, evidence.into_iter().flatten(), advice)?;
    Some(Problem { remedies: Vec::from_iter(remedy), ..found })
}

/// Returns what the member does, the advice, and the command.
fn judge_absence(silent: &Silent<'_>) -> (&'static str, &'static [&'static str], Option<Remedy>) {
    const START: &str = "Start it, or repair its network. If it has exited, its log says why.";
    const REPLACE: &str = "If its data is lost, see docs/operations.md, \"Replace a member\".";

    let listed = silent.listed;
    let has_started = trilith_proto::has_started(&listed.client_ur_ls);
    let remove = Some(Remedy::RemoveMember { id: listed.id });
    match silent.absence {
        Absence::Refused => (
            "runs, but is refused",
            &[
                "Remove the cause that the error names. A restart alone does not help.",
                "For another incarnation or cluster ID, see docs/starting.md, \"Another incarnation\".",
            ],
            None,
        ),
        Absence::Empty => (
            "runs without data",
            &["It joins by itself once its reason to wait is gone. See docs/starting.md, \"The cases\"."],
            None,
        ),
        Absence::Unresponsive => ("accepts connections, but serves no clients", &[READ_LOG], None),
        // Founders and restored members have a name before their first start.
        Absence::Down if !has_started && listed.name.is_empty() => {
            ("was added, but has never started", &["Start it. If it is not wanted, remove it."], remove)
        }
        Absence::Down if listed.is_learner => (
            "does not answer",
            &[START, "If it is lost for good, remove it. A learner has no vote, and no write depends on it."],
            remove,
        ),
        // No report can show that a voter is lost for good, so there is no command.
        Absence::Down if has_started => ("does not answer", &[START, REPLACE], None),
        Absence::Down => {
            ("has not started since the cluster was founded or restored", &[START, REPLACE], None)
        }
    }
}

/// The failures of the addresses that belong to no missing member.
fn endpoint_failures(cluster: &Cluster<'_>, absence: Absence) -> Vec<String> {
    let failed = cluster.reports.iter().filter(|report| report.id == 0 && report.absence() == absence);
    failed.map(|report| report.failure.clone()).collect()
}

fn closed_endpoints(cluster: &Cluster<'_>) -> Option<Problem> {
    let is_total = cluster.members.is_empty();
    let summary = if is_total { "No endpoint answers" } else { "An endpoint does not answer" };
    let advice = ["Start the member, or correct --endpoints."];
    problem(critical_if(is_total), "endpoint", summary, endpoint_failures(cluster, Absence::Down), &advice)
}

fn refusing_endpoints(cluster: &Cluster<'_>) -> Option<Problem> {
    let advice =
        ["Check the TLS flags of etcdctl, the member's certificate, and that this is its client port."];
    let summary = "An endpoint responds, but gives no report";
    let evidence = endpoint_failures(cluster, Absence::Refused);
    problem(critical_if(cluster.members.is_empty()), "endpoint", summary, evidence, &advice)
}

fn unresponsive_endpoints(cluster: &Cluster<'_>) -> Option<Problem> {
    let advice = [
        READ_LOG,
        "Until then it answers only at --listen-metrics-urls. Those of all members also work as --endpoints here.",
    ];
    let summary = "An endpoint accepts connections, but serves no clients";
    let evidence = endpoint_failures(cluster, Absence::Unresponsive);
    problem(critical_if(cluster.members.is_empty()), "endpoint", summary, evidence, &advice)
}

fn cut_off(cluster: &Cluster<'_>) -> Option<Problem> {
    let evidence = cluster.evidence(|member| {
        let refusal = member.refusal().filter(|_| member.status.leader == 0)?;
        Some(format!("{refusal}, although other members have a leader"))
    });
    problem(CRITICAL, "cut-off", "A member is cut off from the quorum", evidence, &[CHECK_NETWORK])
}

/// Covers the reasons that have no finding of their own.
fn not_serving(cluster: &Cluster<'_>) -> Option<Problem> {
    let evidence = cluster.evidence(|member| {
        let is_covered = member.status.leader == 0 || member.is_stalled();
        member.refusal().filter(|_| !is_covered).map(str::to_owned)
    });

    let serves = |member: &Member<'_>| member.refusal().is_none() && !member.status.is_learner;
    let severity = critical_if(!cluster.members.iter().any(serves));
    let advice = ["If this lasts, read its log, and check its disk and its links to the others."];
    problem(severity, "not-serving", "A member runs, but serves no linearizable reads", evidence, &advice)
}

fn not_writing(cluster: &Cluster<'_>) -> Option<Problem> {
    let evidence = cluster.evidence(|member| {
        let is_covered = member.refusal().is_some() || member.is_stalled();
        member.write_failure().filter(|_| !is_covered).map(str::to_owned)
    });
    let advice = [
        "The cause may be at any member. If this lasts, read the logs of all, and check their disks.",
        "Also check that large packets pass between their hosts. Reads need only small ones.",
    ];
    problem(CRITICAL, "not-serving", "A member runs, but its writes fail", evidence, &advice)
}

fn links(cluster: &Cluster<'_>) -> Option<Problem> {
    let summary = "Running members do not reach each other";
    problem(WARNING, "link-down", summary, cluster.broken_links(), &[CHECK_NETWORK])
}

fn lag(cluster: &Cluster<'_>) -> Option<Problem> {
    let in_flight =
        cluster.members.iter().map(|member| member.metrics.count("etcd_server_proposals_pending"));
    let limit = in_flight.fold(LAG_ENTRIES_MAX, u64::saturating_add);
    let evidence = cluster.evidence(|member| {
        let behind = cluster.entries_behind(member.id).filter(|behind| *behind > limit)?;
        Some(format!("{behind} entries behind the leader"))
    });
    let advice = ["If the lag does not shrink, check the network, disk and processors of that host."];
    problem(WARNING, "lag", "A member lags behind", evidence, &advice)
}

/// A learner refuses logins, so its metrics are all that it can give. That is no fault, but without a member list,
/// no diagnosis is complete.
fn incomplete(cluster: &Cluster<'_>) -> Option<Problem> {
    // This check runs only while there is a quorum.
    if Votes::of(cluster).is_some_and(Votes::are_too_few) {
        let evidence = ["the cluster has a quorum, so some of them run".to_owned()];
        let advice = ["Give --endpoints an address of each member that can be reached from here."];
        return problem(WARNING, "incomplete", "Most voters could not be examined", evidence, &advice);
    }

    let evidence = cluster.evidence(|member| {
        Some(member.report.failure.clone()).filter(|failure| !failure.is_empty() && !member.status.is_learner)
    });
    if evidence.is_empty() && cluster.list.is_empty() {
        let evidence = cluster.evidence(|_| Some("gave no member list".to_owned()));
        let advice = ["Give --endpoints the client URL of a voter, not of a learner or a proxy."];
        return problem(WARNING, "incomplete", "The other members are unknown", evidence, &advice);
    }

    let advice = [
        "If it asks for a user or refuses a token, repeat with --user. Otherwise read the log of that member.",
        "If it has only plain HTTP, add its URL to --endpoints. Otherwise it may not get your login.",
    ];
    problem(WARNING, "incomplete", "A member could be examined only in part", evidence, &advice)
}
