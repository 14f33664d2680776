//! Checks each member for damage, stalls, expiring certificates, a failing backup and lagging watchers.

use std::collections::BTreeSet;

use trilith_gocompat::escape;
use trilith_proto::trilithpb::Finding;

use crate::cluster::{Cluster, Member};
use crate::finding::{CRITICAL, WARNING, critical_if, finding};

const DAY_SECONDS: f64 = 86_400.0;
/// The packaged alerts have the same two limits.
const CERTIFICATE_DAYS_MIN: f64 = 14.0;
const BACKUP_AGE_SECONDS_MAX: u64 = 300;
/// A watcher lags if it is this many revisions behind, or a tenth of that once its queue has overflowed.
const WATCHER_REVISIONS_MAX: i64 = 1000;

/// What a handshake says about the other side's certificate, and about its own.
const EXPIRY_ERRORS: [&str; 2] = ["certificate has expired", "expired certificate"];
const RENEW: [&str; 2] = [
    "# replace the files of --cert-file or --peer-cert-file, and their keys; no restart is needed",
    "# with kubeadm: kubeadm certs renew etcd-server && kubeadm certs renew etcd-peer",
];

pub(crate) fn check(cluster: &Cluster<'_>) -> Vec<Finding> {
    let checks = [corruption, damage, stalls, lost_backup, failing_backup, watchers, refused_certificates];
    let findings = checks.iter().map(|check| check(cluster));
    findings.chain(cluster.members.iter().map(certificates)).flatten().collect()
}

fn corruption(cluster: &Cluster<'_>) -> Option<Finding> {
    let fix = [
        "# stop and replace that member, and only then disarm the alarm:",
        "etcdctl member replace NAME --peer-urls=URL && etcdctl alarm disarm",
    ];
    finding(
        CRITICAL,
        "corruption",
        "A member is corrupt: requests are refused",
        cluster.alarms("CORRUPT"),
        &fix,
    )
}

/// The same line for each member that has this gauge set.
fn with_gauge(cluster: &Cluster<'_>, gauge: &'static str, line: &str) -> Vec<String> {
    cluster.evidence(|member| (member.metrics.count(gauge) > 0).then(|| line.to_owned()))
}

fn damage(cluster: &Cluster<'_>) -> Option<Finding> {
    let evidence = with_gauge(cluster, "trilith_store_damaged", "its repair has not finished");
    let fix = [
        "# check its disk; if its log says that the repair fails:",
        "etcdctl member replace NAME --peer-urls=URL",
    ];
    finding(WARNING, "damage", "A database file is damaged", evidence, &fix)
}

fn stalls(cluster: &Cluster<'_>) -> Option<Finding> {
    let evidence = with_gauge(cluster, "trilith_clients_diverted", "sends its clients to the others");
    let fix = ["# do not restart it; this gives the reason:", "curl CLIENT_URL/readyz"];
    finding(WARNING, "stall", "A member is stalled", evidence, &fix)
}

fn certificates(member: &Member<'_>) -> Option<Finding> {
    let (mut evidence, mut has_expired) = (Vec::new(), false);
    for expiry in member.metrics.all("trilith_certificate_expiry_timestamp_seconds") {
        let (port, days) =
            (expiry.label("port"), (expiry.value - member.report.unix_seconds as f64) / DAY_SECONDS);
        if days < 0.0 {
            has_expired = true;
            evidence.push(format!("that of its {port} port expired {:.1} days ago", -days));
        } else if days < CERTIFICATE_DAYS_MIN {
            evidence.push(format!("that of its {port} port expires in {days:.1} days"));
        }
    }

    let state = if has_expired { "has expired" } else { "expires soon" };
    let summary = format!("A certificate of {} {state}", member.name);
    finding(critical_if(has_expired), "certificate", &summary, evidence, &RENEW)
}

/// Once a certificate has expired, its member gives no report. Only the failed handshake shows the cause.
fn refused_certificates(cluster: &Cluster<'_>) -> Option<Finding> {
    let failures = cluster.reports.iter().map(|report| &report.failure);
    let expired = failures.filter(|text| EXPIRY_ERRORS.iter().any(|error| text.contains(error)));
    let fix = [RENEW[0], RENEW[1], "# also check the clocks, and the certificate of etcdctl's --cert"];
    finding(
        CRITICAL,
        "certificate",
        "A certificate is refused for its dates",
        BTreeSet::from_iter(expired.cloned()),
        &fix,
    )
}

fn lost_backup(cluster: &Cluster<'_>) -> Option<Finding> {
    let evidence = cluster.evidence(|member| {
        if member.metrics.count("trilith_backup_orphaned_chains") > 0 {
            return Some("the cluster has started without data that the backup holds".to_owned());
        }
        let has_gap = member.increase("trilith_backup_gaps_total") > 0;
        has_gap.then(|| format!("has found a gap or an emptied target {}", member.period()))
    });
    let fix = [
        "# this is reported for ten minutes; read the log of that member, and see what can be restored:",
        "etcdutl backup list BACKUP_URL",
    ];
    finding(CRITICAL, "backup-gap", "The history of the backup is interrupted", evidence, &fix)
}

fn failing_backup(cluster: &Cluster<'_>) -> Option<Finding> {
    let evidence = cluster.evidence(|member| match &member.report.backup {
        Some(backup) => (backup.state == "failing").then(|| backup.detail.clone()),
        None => {
            let age = member.metrics.count("trilith_backup_age_seconds");
            (age > BACKUP_AGE_SECONDS_MAX).then(|| format!("{age} s behind"))
        }
    });
    let fix = [
        "# repair the target of --trilith-backup-url; on that host, this tries it:",
        "etcdutl backup list BACKUP_URL",
    ];
    finding(WARNING, "backup", "The backup fails or is behind", evidence, &fix)
}

fn watchers(cluster: &Cluster<'_>) -> Option<Finding> {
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
    let mut fix = vec!["# restart the slow client, or narrow its watch"];
    fix.extend(cluster.members.iter().any(Member::is_trilith).then_some("etcdctl watchers --cluster"));
    finding(WARNING, "watchers", "Watchers lag behind", evidence, &fix)
}
