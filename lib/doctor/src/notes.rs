//! What is worth knowing about a healthy cluster too: the way to Trilith and back, and what was not examined.

use trilith_proto::trilithpb::Finding;
use trilith_telemetry::log_value::human_bytes;

use crate::cluster::{Cluster, Member};
use crate::finding::{CRITICAL, NOTE, problem};
use crate::keys;
use crate::settings::{ELECTION, V2};

/// The releases of etcd that Trilith replaces.
const REPLACED: [&str; 4] = ["3.4.", "3.5.", "3.6.", "3.7."];
/// With one of these warnings, stopping a member may end the quorum.
const MIGRATION_BLOCKERS: [&str; 6] =
    ["member-down", "not-serving", "link-down", "lag", "incomplete", "stall"];
const NOT_READY: &str = "The cluster is not ready to migrate to Trilith";
/// The check of the note that says what a return to etcd needs.
pub const WAY_BACK: &str = "way-back";

pub(crate) fn all(cluster: &Cluster<'_>, findings: &[Finding]) -> Vec<Finding> {
    let notes = [not_examined(cluster), no_backup(cluster), migration(cluster, findings), way_back(cluster)];
    notes.into_iter().flatten().collect()
}

fn note(
    check: &str,
    summary: &str,
    evidence: impl IntoIterator<Item = String>,
    advice: &[&str],
) -> Option<Finding> {
    Some(problem(NOTE, check, summary, evidence, advice)?.finding)
}

fn not_examined(cluster: &Cluster<'_>) -> Option<Finding> {
    let mut evidence = cluster.evidence(|member| {
        let missing = [
            (member.report.backup.is_none(), "free disk space, large keys"),
            (!member.is_trilith(), "the peer certificate, backups"),
            (
                member.report.backup.is_some()
                    && member.uptime_seconds().is_some()
                    && member.log_end().is_none(),
                "dangerous flags and hanging disks, also those of the members that it has asked",
            ),
            (member.setting(ELECTION).is_none(), "settings outside its command line"),
            (
                member.uptime_seconds().is_none(),
                "all that needs /metrics, such as disks, links and compaction",
            ),
        ];
        let missing: Vec<_> = missing.into_iter().filter_map(|(is, what)| is.then_some(what)).collect();
        (!missing.is_empty()).then(|| missing.join(", "))
    });
    let running = cluster.silent.iter().filter(|silent| silent.is_running);
    evidence.extend(running.map(|silent| format!("{}: everything ({})", silent.name, silent.failure)));
    note("not-examined", "Some things could not be examined", evidence, &[])
}

/// Only a note, since snapshots may be saved from outside.
fn no_backup(cluster: &Cluster<'_>) -> Option<Finding> {
    let is_off =
        |member: &Member<'_>| member.report.backup.as_ref().is_some_and(|backup| backup.state == "off");
    let is_off =
        !cluster.members.is_empty() && cluster.silent.is_empty() && cluster.members.iter().all(is_off);
    let evidence = is_off.then(|| "no member has --trilith-backup-url".to_owned());
    note("no-backup", "There is no continuous backup", evidence, &[])
}

fn migration(cluster: &Cluster<'_>, findings: &[Finding]) -> Option<Finding> {
    // A proxy shows neither the members nor what they run.
    if cluster.list.is_empty() && cluster.members.iter().all(|member| member.metrics.0.is_empty()) {
        return None;
    }

    let of_etcd = cluster.members.iter().filter(|member| !member.is_trilith());
    let size = human_bytes(of_etcd.map(|member| member.status.db_size.unsigned_abs()).max()?);

    let mut obstacles = cluster.evidence(obstacle);
    let blocks =
        |finding: &&Finding| finding.severity == CRITICAL || MIGRATION_BLOCKERS.contains(&&*finding.check);
    obstacles.extend(findings.iter().filter(blocks).map(|finding| finding.summary.clone()));
    let unseen = cluster.silent.iter().filter(|silent| silent.is_running);
    obstacles.extend(unseen.map(|silent| format!("{}: not examined; add it to --endpoints", silent.name)));
    if !obstacles.is_empty() {
        return note("migration-blocked", NOT_READY, obstacles, &[]);
    }

    // A migration would carry a difference along, and then stop the members of the minority.
    let not_compared = keys::not_compared(cluster);
    if !not_compared.is_empty() {
        let advice =
            ["Repeat as root, with the members' own URLs. A large store needs a longer --command-timeout."];
        return note("migration-blocked", NOT_READY, not_compared, &advice);
    }

    let mut needs = vec![
        format!("each member needs {size} of free disk space for a second copy of its database"),
        "no sidecar may open member/snap/db, and keys of the v2 API need etcdctl copy-v2 first".to_owned(),
    ];
    if cluster.list.iter().filter(|member| !member.is_learner).count() < 3 {
        needs.push("with fewer than three voters, the cluster is down while a member restarts".to_owned());
    }
    let steps = ["Save a snapshot. Then restart one member at a time with Trilith: docs/migration.md."];
    note("migration-ready", "The cluster is ready to migrate to Trilith", needs, &steps)
}

fn obstacle(member: &Member<'_>) -> Option<String> {
    let status = member.status;
    if member.is_trilith() {
        None
    } else if !REPLACED.iter().any(|release| status.version.starts_with(release)) {
        Some(format!("runs etcd {}, and Trilith replaces 3.4 to 3.7", status.version))
    } else if status.downgrade_info.as_ref().is_some_and(|downgrade| downgrade.enabled) {
        Some("a downgrade is in progress; finish it, or run etcdctl downgrade cancel".to_owned())
    } else {
        let serves_v2 = member.setting(V2) == Some("true");
        serves_v2.then(|| {
            "serves the v2 API; copy its keys with etcdctl copy-v2, as docs/v2.md describes".to_owned()
        })
    }
}

fn way_back(cluster: &Cluster<'_>) -> Option<Finding> {
    let sizes =
        cluster.members.iter().filter_map(|member| member.metrics.value("trilith_etcd_db_size_bytes"));
    let bytes = sizes.map(|bytes| bytes as u64).max()?;
    // The margin is for new writes, and for etcd's looser pages.
    let quota = bytes.saturating_mul(5) / 2;
    let suffices = cluster.members.iter().filter_map(Member::quota).all(|current| current >= quota);
    let mut needs = vec![
        format!(
            "the data takes up to {} in etcd, and each member needs that much free disk space",
            human_bytes(bytes)
        ),
        match suffices {
            true => "the current quota suffices after an export".to_owned(),
            false => format!("etcd needs a higher quota: --quota-backend-bytes={quota}"),
        },
    ];
    if cluster.members.iter().any(|member| member.setting(V2) == Some("true")) {
        needs.push("etcd 3.7 does not serve the v2 API, which is enabled here".to_owned());
    }
    let steps = ["Export one member at a time, and start it with etcd: docs/migration.md, \"In place\"."];
    note(WAY_BACK, "The way back leads to etcd 3.7", needs, &steps)
}
