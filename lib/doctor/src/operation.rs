//! Checks each member for damage, stalls, dangerous flags, expiring certificates, a failing backup and slow watchers.

use std::collections::BTreeSet;

use trilith_gocompat::escape;

use crate::cluster::{Cluster, Member};
use crate::finding::{CRITICAL, Problem, WARNING, critical_if, problem};
use crate::settings::{DANGEROUS, FORCE_NEW_CLUSTER};
use crate::votes::Votes;

const DAY_SECONDS: f64 = 86_400.0;
const DAY_MINUTES: f64 = 1440.0;
/// The packaged alerts have the same two limits.
const CERTIFICATE_DAYS_MIN: f64 = 14.0;
const BACKUP_AGE_SECONDS_MAX: u64 = 300;
/// A watcher lags if it is this many revisions behind, or a tenth of that once its queue has overflowed.
const WATCHER_REVISIONS_MAX: i64 = 1000;

/// What a handshake says about the other side's certificate, and about its own.
const EXPIRY_ERRORS: [&str; 2] = ["certificate has expired", "expired certificate"];
const RENEW: &str =
    "Replace the files of --cert-file or --peer-cert-file, and their keys. No restart is needed.";
const CORRUPT_MEMBER: &str = "docs/operations.md, \"Recover from a corrupt member\"";

pub(crate) fn check(cluster: &Cluster<'_>) -> Vec<Problem> {
    let checks = [corruption, damage, stalls, lost_backup, failing_backup, watchers, refused_certificates];
    let mut problems = Vec::from(checks.map(|check| check(cluster)));
    problems.extend(dangerous_flags(cluster));
    problems.extend(cluster.members.iter().map(certificates));
    problems.into_iter().flatten().collect()
}

fn corruption(cluster: &Cluster<'_>) -> Option<Problem> {
    let advice = [
        "Do not disarm the alarm before you know which members have the right data.".to_owned(),
        format!("See {CORRUPT_MEMBER}."),
    ];
    let summary = "A member is corrupt: requests are refused";
    problem(CRITICAL, "corruption", summary, cluster.alarms("CORRUPT"), &advice)
}

fn damage(cluster: &Cluster<'_>) -> Option<Problem> {
    let evidence =
        cluster.evidence(|member| member.is_damaged().then(|| "its repair has not finished".to_owned()));
    let advice = [format!("Check its disk. If its log says that the repair fails, see {CORRUPT_MEMBER}.")];
    problem(WARNING, "damage", "A database file is damaged", evidence, &advice)
}

fn stalls(cluster: &Cluster<'_>) -> Option<Problem> {
    let evidence = cluster.evidence(|member| {
        let symptom = Some(member.report.stall.as_str()).filter(|symptom| !symptom.is_empty());
        let diversion = member.diverts_clients().then_some("it sends its clients to the others");
        member.is_stalled().then(|| Vec::from_iter(symptom.into_iter().chain(diversion)).join("; "))
    });

    // A stalled voter still confirms reads, but no write commits without a quorum of sound ones.
    let stalled = cluster.members.iter().filter(|member| member.is_stalled() && !member.status.is_learner);
    let stalled = stalled.count();
    let blocks_writes = Votes::of(cluster).is_some_and(|votes| votes.without(stalled).are_too_few());

    let summary = if blocks_writes {
        "The quorum needs a stalled member: writes fail, or soon will"
    } else {
        "A member is stalled"
    };
    let advice = ["Do not restart it. Check its disk, and see docs/operations.md, \"A stalled member\"."];
    problem(critical_if(blocks_writes), "stall", summary, evidence, &advice)
}

fn dangerous_flags(cluster: &Cluster<'_>) -> impl Iterator<Item = Option<Problem>> {
    DANGEROUS.iter().map(|danger| {
        let argument =
            if danger.value { format!("--{}", danger.flag) } else { format!("--{}=false", danger.flag) };
        let evidence = cluster
            .evidence(|member| member.setting(danger.flag).map(|_| format!("was started with {argument}")));
        let advice = [
            danger.consequence.to_owned(),
            "Remove it from the flags, the variables or the configuration file before any restart."
                .to_owned(),
            "Then restart those members, one at a time.".to_owned(),
        ];

        // Any crash of that member would divide the cluster, since its service manager starts it again.
        let is_critical = danger.flag == FORCE_NEW_CLUSTER && cluster.list.len() > 1;
        let summary = format!("A member runs with {argument}");
        problem(critical_if(is_critical), "dangerous-flag", &summary, evidence, &advice)
    })
}

fn certificates(member: &Member<'_>) -> Option<Problem> {
    let mut evidence = Vec::new();
    let mut has_expired = false;
    for expiry in member.metrics.all("trilith_certificate_expiry_timestamp_seconds") {
        let port = expiry.label("port");
        let days = (expiry.value - member.report.unix_seconds as f64) / DAY_SECONDS;
        let span = match days.abs() {
            ..1.0 => format!("{:.0} minutes", (days.abs() * DAY_MINUTES).ceil()),
            days => format!("{days:.1} days"),
        };
        if days < 0.0 {
            has_expired = true;
            evidence.push(format!("that of its {port} port expired {span} ago"));
        } else if days < CERTIFICATE_DAYS_MIN {
            evidence.push(format!("that of its {port} port expires in {span}"));
        }
    }

    let state = if has_expired { "has expired" } else { "expires soon" };
    let summary = format!("A certificate of {} {state}", member.name);
    problem(critical_if(has_expired), "certificate", &summary, evidence, &[RENEW])
}

/// Once a certificate has expired, its member gives no report. Only the failed handshake shows the cause.
fn refused_certificates(cluster: &Cluster<'_>) -> Option<Problem> {
    let failures = cluster.reports.iter().map(|report| &report.failure);
    let expired = failures.filter(|text| EXPIRY_ERRORS.iter().any(|error| text.contains(error)));
    let advice = [RENEW, "Also check the clocks, and the certificate that --cert gives to etcdctl."];
    problem(
        CRITICAL,
        "certificate",
        "A certificate is refused for its dates",
        BTreeSet::from_iter(expired.cloned()),
        &advice,
    )
}

fn lost_backup(cluster: &Cluster<'_>) -> Option<Problem> {
    let evidence = cluster.evidence(|member| {
        if member.metrics.count("trilith_backup_orphaned_chains") > 0 {
            return Some("the cluster has started without data that the backup holds".to_owned());
        }
        let has_gap = member.increase("trilith_backup_gaps_total") > 0;
        has_gap.then(|| format!("has found a gap or an emptied target {}", member.period()))
    });
    let advice = [
        "This is reported for ten minutes. The log of that member says what is missing.",
        "Delete nothing from the backup. See docs/backup.md, \"When something fails\".",
    ];
    problem(CRITICAL, "backup-gap", "The history of the backup is interrupted", evidence, &advice)
}

fn failing_backup(cluster: &Cluster<'_>) -> Option<Problem> {
    let evidence = cluster.evidence(|member| match &member.report.backup {
        Some(backup) => (backup.state == "failing").then(|| backup.detail.clone()),
        None => {
            let age = member.metrics.count("trilith_backup_age_seconds");
            (age > BACKUP_AGE_SECONDS_MAX).then(|| format!("{age} s behind"))
        }
    });
    let advice = ["Repair the target of --trilith-backup-url. See docs/backup.md, \"When something fails\"."];
    problem(WARNING, "backup", "The backup fails or is behind", evidence, &advice)
}

fn watchers(cluster: &Cluster<'_>) -> Option<Problem> {
    let evidence = cluster.evidence(|member| {
        let slow = member.metrics.count("etcd_debugging_mvcc_slow_watcher_total");
        let Some(watcher) = &member.report.watcher else {
            return (slow > 0).then(|| format!("slow watchers: {slow}"));
        };
        let limit = if slow > 0 { WATCHER_REVISIONS_MAX / 10 } else { WATCHER_REVISIONS_MAX };
        let whose = watcher
            .caller
            .as_ref()
            .map(|caller| format!(", at {} ({}), on {}", caller.address, caller.agent, escape(&watcher.key)));
        let behind = watcher.revisions_behind;
        (behind >= limit)
            .then(|| format!("a watcher is {behind} revisions behind{}", whose.unwrap_or_default()))
    });
    let mut advice = vec!["Restart the slow client, or narrow its watch."];
    if cluster.members.iter().any(Member::is_trilith) {
        advice.push("The command watchers of etcdctl lists them all.");
    }
    problem(WARNING, "watchers", "Watchers lag behind", evidence, &advice)
}
