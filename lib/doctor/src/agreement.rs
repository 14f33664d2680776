//! Checks that the members agree on their cluster, its member list, their release and their settings.

use trilith_proto::etcdserverpb as pb;

use crate::cluster::{Cluster, Member};
use crate::finding::{CRITICAL, Problem, WARNING, problem};
use crate::keys;
use crate::settings::{BACKUP_URL, CLIENT_CERT_AUTH, MAX_REQUEST_BYTES, MAX_TXN_OPS, QUOTA, SHARED};
use crate::text::shell_word;

pub(crate) fn check(cluster: &Cluster<'_>) -> Vec<Problem> {
    let mut problems =
        vec![cluster_ids(cluster).or_else(|| member_lists(cluster)), keys::check(cluster), releases(cluster)];

    let flags = [QUOTA, BACKUP_URL].into_iter().chain(SHARED.map(|(flag, _)| flag));
    problems.extend(flags.map(|flag| setting(cluster, flag)));
    problems.into_iter().flatten().collect()
}

/// A line with each member's value. Empty if all known values are equal.
fn difference(cluster: &Cluster<'_>, value: impl Fn(&Member<'_>) -> Option<String>) -> Vec<String> {
    let values: Vec<_> = cluster.members.iter().filter_map(&value).collect();
    if values.iter().all(|other| *other == values[0]) { Vec::new() } else { cluster.evidence(value) }
}

fn cluster_ids(cluster: &Cluster<'_>) -> Option<Problem> {
    let evidence = difference(cluster, |member| Some(format!("cluster {:x}", member.cluster_id()?)));
    let advice = ["Give clients the endpoints of one cluster only."];
    problem(CRITICAL, "cluster-id", "The endpoints belong to different clusters", evidence, &advice)
}

/// Names and client URLs are left out: a member publishes them again at each start.
fn member_lists(cluster: &Cluster<'_>) -> Option<Problem> {
    let evidence = difference(cluster, |member| {
        let entry = |listed: &pb::Member| {
            let role = if listed.is_learner { " (learner)" } else { "" };
            format!("{:x} at {}{role}", listed.id, listed.peer_ur_ls.join(","))
        };
        let mut entries: Vec<_> = member.report.members.iter().map(entry).collect();
        entries.sort();
        (!entries.is_empty()).then(|| entries.join("; "))
    });
    let advice = [
        "A member that is catching up has an earlier list. Change no members until the lists agree.",
        "If they never do, see docs/migration.md, \"If a member list is wrong\".",
    ];
    problem(CRITICAL, "member-list", "The member lists disagree", evidence, &advice)
}

fn releases(cluster: &Cluster<'_>) -> Option<Problem> {
    let is_known = |member: &Member<'_>| !member.is_trilith() || !member.metrics.0.is_empty();
    let evidence = difference(cluster, |member| is_known(member).then(|| member.release()));
    let advice =
        ["Finish the upgrade or migration one member at a time. After each, wait until all are healthy."];
    problem(WARNING, "versions", "The members run different versions", evidence, &advice)
}

fn setting(cluster: &Cluster<'_>, flag: &str) -> Option<Problem> {
    let evidence = difference(cluster, |member| match value_of(member, flag)? {
        value if value.is_empty() => Some("not set".to_owned()),
        value => Some(value),
    });

    let values: Vec<String> = cluster.members.iter().filter_map(|member| value_of(member, flag)).collect();
    let mut advice = Vec::from_iter(assumed_default(cluster, flag));
    match safe_value(flag, &values) {
        Some(value) => {
            let argument = shell_word(&format!("--{flag}={value}"));
            advice.push(format!("Restart the other members, one at a time, with {argument}."));
        }
        None if flag == BACKUP_URL => advice.push(
            "Give all members the same --trilith-backup flags and credentials, and restart one at a time.".to_owned(),
        ),
        None if flag == CLIENT_CERT_AUTH => advice.push(
            "Members without it take clients that have no certificate. Once all clients have one, turn it on there."
                .to_owned(),
        ),
        None => advice.push("Choose one value, and restart the other members with it, one at a time.".to_owned()),
    }
    problem(WARNING, "settings", &format!("The members differ in --{flag}"), evidence, &advice)
}

fn value_of(member: &Member<'_>, flag: &str) -> Option<String> {
    match (flag, member.status.db_size_quota) {
        (QUOTA, 0) => None,
        (QUOTA, bytes) => Some(bytes.to_string()),
        _ => member.setting(flag).map(str::to_owned),
    }
}

/// The value that takes nothing away from any member, if there is one. The most common value proves nothing, since a
/// rollout may have reached any number of members.
fn safe_value<'a>(flag: &str, values: &'a [String]) -> Option<&'a String> {
    match flag {
        // A negative quota is no limit.
        QUOTA | MAX_REQUEST_BYTES | MAX_TXN_OPS => values.iter().max_by_key(|value| {
            let number: i128 = value.parse().unwrap_or(0);
            (number < 0, number)
        }),
        _ => None,
    }
}

/// Warns that an etcd member may only seem to have a flag's default.
fn assumed_default(cluster: &Cluster<'_>, flag: &str) -> Option<String> {
    let has_default =
        |member: &Member<'_>| member.setting(flag).is_some_and(|value| SHARED.contains(&(flag, value)));
    cluster.members.iter().any(|member| !member.is_trilith() && has_default(member)).then(|| {
        let variable = flag.to_uppercase().replace('-', "_");
        format!("etcd shows only its flags, so first check whether its members set ETCD_{variable}.")
    })
}
