//! Checks that the members agree on their cluster, its member list, their release and their settings.

use trilith_proto::etcdserverpb as pb;
use trilith_proto::trilithpb::Finding;

use crate::cluster::{Cluster, Member};
use crate::finding::{CRITICAL, WARNING, finding, shell_word};
use crate::settings::{BACKUP_URL, SHARED};

pub(crate) fn check(cluster: &Cluster<'_>) -> Vec<Finding> {
    let quota = |member: &Member<'_>| {
        Some(member.status.db_size_quota).filter(|bytes| *bytes != 0).map(|bytes| bytes.to_string())
    };
    let mut findings = vec![
        cluster_ids(cluster).or_else(|| member_lists(cluster)),
        releases(cluster),
        setting(cluster, "quota-backend-bytes", quota),
        setting(cluster, BACKUP_URL, |member| member.setting(BACKUP_URL).map(str::to_owned)),
    ];
    findings.extend(
        SHARED.map(|(flag, _)| setting(cluster, flag, |member| member.setting(flag).map(str::to_owned))),
    );
    findings.into_iter().flatten().collect()
}

/// The most common value, and each member's. None if all known values are equal.
fn difference(
    cluster: &Cluster<'_>,
    value: impl Fn(&Member<'_>) -> Option<String>,
) -> Option<(String, Vec<String>)> {
    let values: Vec<_> = cluster.members.iter().filter_map(&value).collect();
    // An empty value is never the advice: it would turn the backup off.
    let votes = |one: &&String| (!one.is_empty(), values.iter().filter(|other| other == one).count());
    let common = values.iter().max_by_key(votes)?;
    values.iter().any(|other| other != common).then(|| (common.clone(), cluster.evidence(value)))
}

fn cluster_ids(cluster: &Cluster<'_>) -> Option<Finding> {
    let (_, evidence) = difference(cluster, |member| {
        let id = member.status.header?.cluster_id;
        (id != 0).then(|| format!("cluster {id:x}"))
    })?;
    let fix = [
        "# give clients the endpoints of one cluster only; this shows whose each is:",
        "etcdctl endpoint status",
    ];
    finding(CRITICAL, "cluster-id", "The endpoints belong to different clusters", evidence, &fix)
}

/// Names and client URLs are left out: a member publishes them again at each start.
fn member_lists(cluster: &Cluster<'_>) -> Option<Finding> {
    let (_, evidence) = difference(cluster, |member| {
        let entry = |listed: &pb::Member| {
            let role = if listed.is_learner { " (learner)" } else { "" };
            format!("{:x} at {}{role}", listed.id, listed.peer_ur_ls.join(","))
        };
        let mut entries: Vec<_> = member.report.members.iter().map(entry).collect();
        entries.sort();
        (!entries.is_empty()).then(|| entries.join("; "))
    })?;
    let fix = [
        "# change no members meanwhile; if the odd one does not catch up, stop and replace it:",
        "etcdctl member replace NAME --peer-urls=URL",
    ];
    finding(CRITICAL, "member-list", "The member lists disagree", evidence, &fix)
}

fn releases(cluster: &Cluster<'_>) -> Option<Finding> {
    let is_known = |member: &Member<'_>| !member.is_trilith() || !member.metrics.0.is_empty();
    let (_, evidence) = difference(cluster, |member| is_known(member).then(|| member.release()))?;
    let fix = [
        "# finish the upgrade or migration one member at a time, and after each wait for:",
        "etcdctl endpoint health --cluster",
    ];
    finding(WARNING, "versions", "The members run different versions", evidence, &fix)
}

fn setting(
    cluster: &Cluster<'_>,
    flag: &str,
    value: impl Fn(&Member<'_>) -> Option<String>,
) -> Option<Finding> {
    let (common, evidence) = difference(cluster, value)?;
    let fix =
        format!("# restart the odd members, one at a time, with --{flag}={}", shell_word(common.as_bytes()));
    let caveat = assumed_default(cluster, flag);
    let fix = Vec::from_iter(caveat.as_deref().into_iter().chain([&*fix]));
    finding(WARNING, "settings", &format!("The members differ in --{flag}"), evidence, &fix)
}

/// Warns that an etcd member may only seem to have a flag's default.
fn assumed_default(cluster: &Cluster<'_>, flag: &str) -> Option<String> {
    let has_default =
        |member: &Member<'_>| member.setting(flag).is_some_and(|value| SHARED.contains(&(flag, value)));
    cluster.members.iter().any(|member| !member.is_trilith() && has_default(member)).then(|| {
        let variable = flag.to_uppercase().replace('-', "_");
        format!(
            "# etcd shows only its flags, so first check whether its members set ETCD_{variable}; if not:"
        )
    })
}
