//! Checks that a quorum exists, and that every member runs, is connected and keeps up.

use trilith_proto::trilithpb::Finding;

use crate::cluster::{Cluster, Silent};
use crate::finding::{CRITICAL, WARNING, critical_if, finding, shell_word};

/// A member may be this far behind, besides the entries that are in flight.
const LAG_ENTRIES_MAX: u64 = 1000;

const CHECK_NETWORK: [&str; 2] = [
    "# let each member reach the peer URLs of all others, which this lists:",
    "etcdctl member list --consistency=s",
];

pub(crate) fn check(cluster: &Cluster<'_>) -> Vec<Finding> {
    let quorum = quorum(cluster);
    let has_quorum = quorum.is_none();
    let mut findings = vec![quorum, endpoints(cluster)];
    // Without a quorum, these would only repeat its evidence, and their commands would fail.
    if has_quorum {
        findings.extend(down(cluster).map(|silent| member_down(cluster, silent)));
        findings.extend([cut_off(cluster), links(cluster), lag(cluster), incomplete(cluster)]);
    }
    findings.into_iter().flatten().collect()
}

fn down<'a>(cluster: &'a Cluster<'a>) -> impl Iterator<Item = &'a Silent<'a>> {
    cluster.silent.iter().filter(|silent| !silent.is_running)
}

/// Whether too few voters run, and the numbers that say so. None without a member list.
fn votes(cluster: &Cluster<'_>) -> Option<(bool, String)> {
    let voters = cluster.list.iter().filter(|member| !member.is_learner).count();
    let up = voters - down(cluster).filter(|silent| !silent.listed.is_learner).count();
    let quorum = voters / 2 + 1;
    let margin = if up == quorum { ", so no further one may fail" } else { "" };
    (voters > 0)
        .then(|| (up < quorum, format!("{up} of {voters} voters are up; a quorum is {quorum}{margin}")))
}

fn quorum(cluster: &Cluster<'_>) -> Option<Finding> {
    let (are_too_few, votes) = votes(cluster).unzip();
    if cluster.leader().is_some() && are_too_few != Some(true) {
        return None;
    }

    let leaderless =
        cluster.evidence(|member| (member.status.leader == 0).then(|| "has no leader".to_owned()));
    let down = down(cluster).map(|silent| format!("{}: {}", silent.name, silent.failure));
    let fix = [
        "# start the missing members, or repair the network between them",
        "# only if they are lost for good, restart ONE survivor with its usual flags and this one:",
        "# etcd --force-new-cluster  (first read docs/operations.md, Recover from a lost majority)",
    ];
    let summary = "No quorum: writes and linearizable reads fail";
    finding(CRITICAL, "quorum", summary, votes.into_iter().chain(leaderless).chain(down), &fix)
}

fn member_down(cluster: &Cluster<'_>, silent: &Silent<'_>) -> Option<Finding> {
    let (id, urls) = (silent.listed.id, shell_word(silent.listed.peer_ur_ls.join(",").as_bytes()));
    let replace = format!("etcdctl member replace {id:x} --peer-urls={urls}");
    let (state, command) = if trilith_proto::has_started(&silent.listed.client_ur_ls) {
        ("does not answer", replace)
    } else if silent.listed.name.is_empty() {
        ("was added, but has never started", format!("etcdctl member remove {id:x}"))
    } else {
        ("has not started since the cluster was founded or restored", replace)
    };

    let behind = cluster.entries_behind(id).filter(|entries| *entries > 0);
    let behind = behind.map(|entries| format!("it lags {entries} entries behind the leader"));
    let evidence = [Some(silent.failure.to_owned()), votes(cluster).map(|(_, text)| text), behind];
    let fix = ["# start it, or repair its network; if it is lost for good:", &command];
    let summary = format!("Member {} {state}", silent.name);
    finding(WARNING, "member-down", &summary, evidence.into_iter().flatten(), &fix)
}

fn endpoints(cluster: &Cluster<'_>) -> Option<Finding> {
    let failures =
        cluster.reports.iter().filter(|report| report.id == 0).map(|report| report.failure.clone());
    let is_total = cluster.members.is_empty();
    let summary = if is_total { "No endpoint answers" } else { "An endpoint does not answer" };
    let fix =
        ["# start the member, or correct --endpoints and the TLS flags; then:", "etcdctl endpoint health"];
    finding(critical_if(is_total), "endpoint", summary, failures, &fix)
}

fn cut_off(cluster: &Cluster<'_>) -> Option<Finding> {
    let evidence = cluster.evidence(|member| {
        (member.status.leader == 0).then(|| "has no leader, although other members have one".to_owned())
    });
    finding(CRITICAL, "cut-off", "A member is cut off from the quorum", evidence, &CHECK_NETWORK)
}

fn links(cluster: &Cluster<'_>) -> Option<Finding> {
    let evidence = cluster.evidence(|member| {
        let lost =
            cluster.members.iter().filter(|peer| member.metrics.is_connected_to(peer.id) == Some(false));
        let names: Vec<_> = lost.map(|peer| peer.name.as_str()).collect();
        (!names.is_empty()).then(|| format!("has no connection to {}", names.join(", ")))
    });
    finding(WARNING, "link-down", "Running members do not reach each other", evidence, &CHECK_NETWORK)
}

fn lag(cluster: &Cluster<'_>) -> Option<Finding> {
    let in_flight =
        cluster.members.iter().map(|member| member.metrics.count("etcd_server_proposals_pending"));
    let limit = in_flight.fold(LAG_ENTRIES_MAX, u64::saturating_add);
    let evidence = cluster.evidence(|member| {
        let behind = cluster.entries_behind(member.id).filter(|behind| *behind > limit)?;
        Some(format!("{behind} entries behind the leader"))
    });
    let fix = [
        "# if the lag does not shrink, check the network, and on that host the disk:",
        "etcdutl disk check DIR",
    ];
    finding(WARNING, "lag", "A member lags behind", evidence, &fix)
}

/// A learner refuses logins, so its metrics are all that it can give. That is no fault, but without a member list,
/// no diagnosis is complete.
fn incomplete(cluster: &Cluster<'_>) -> Option<Finding> {
    let evidence = cluster.evidence(|member| {
        Some(member.report.failure.clone()).filter(|failure| !failure.is_empty() && !member.status.is_learner)
    });
    if evidence.is_empty() && cluster.list.is_empty() {
        let evidence = cluster.evidence(|_| Some("gave no member list".to_owned()));
        let fix = ["# ask a voter, not a learner or a proxy:", "etcdctl doctor --endpoints=CLIENT_URL"];
        return finding(WARNING, "incomplete", "The other members are unknown", evidence, &fix);
    }

    let fix = ["# read the log of that member; if it asks for a user:", "etcdctl doctor --user=root"];
    finding(WARNING, "incomplete", "A member could be examined only in part", evidence, &fix)
}
