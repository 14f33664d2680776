//! Checks the quota, free disk space and compaction. If one of them needs attention, it names the largest keys.

use trilith_gocompat::escape;
use trilith_proto::trilithpb::{Finding, Usage, UsageResponse};
use trilith_telemetry::log_value::human_bytes;

use crate::cluster::{Cluster, Member, directory};
use crate::finding::{WARNING, critical_if, finding, shell_word};
use crate::settings::RETENTION;

/// The packaged alert has the same limit.
const QUOTA_PERCENT_MAX: u64 = 80;
/// History needs a compaction if it outweighs the live keys, and has this many revisions, ...
const HISTORY_REVISIONS_MIN: u64 = 10_000;
/// ... this many bytes, or this share of the quota.
const HISTORY_BYTES_MIN: u64 = 64 << 20;
const HISTORY_QUOTA_PERCENT_MIN: u64 = 25;
/// A client that compacts, such as Kubernetes, has done so within this time.
const COMPACTION_AGE_SECONDS_MAX: u64 = 3600;
/// A key with a smaller share of the store is not worth naming.
const KEY_PERCENT_MIN: u64 = 5;
/// A longer prefix is cut off in a command, which then covers more keys.
const PREFIX_BYTES_MAX: usize = 256;
const COMPACTED: &str = "etcd_debugging_mvcc_compact_revision";

pub(crate) fn check(cluster: &Cluster<'_>) -> Vec<Finding> {
    let usages = cluster.reports.iter().filter_map(|report| report.usage.as_ref());
    let usage = usages.max_by_key(|usage| usage.largest.len());
    let total = usage.and_then(|usage| usage.total.as_ref());

    let mut findings: Vec<_> = [quota(cluster), compaction(cluster, total)].into_iter().flatten().collect();
    findings.extend(usage.filter(|_| !findings.is_empty()).and_then(large_keys));
    findings.extend(cluster.members.iter().filter_map(disk_space));
    findings
}

fn percent(part: u64, whole: u64) -> u64 {
    part.saturating_mul(100) / whole.max(1)
}

fn compact_command(cluster: &Cluster<'_>) -> String {
    let revision = cluster.members.iter().map(Member::revision).max().unwrap_or(0);
    format!("etcdctl compact --physical {revision}")
}

fn quota(cluster: &Cluster<'_>) -> Option<Finding> {
    let alarms = cluster.alarms("NOSPACE");
    let has_alarm = !alarms.is_empty();
    let mut evidence = cluster.evidence(|member| {
        let (file, in_use) =
            (member.status.db_size.unsigned_abs(), member.status.db_size_in_use.unsigned_abs());
        // etcd also counts its free pages.
        let (counted, quota) = (if member.is_trilith() { in_use } else { file }, member.quota()?);
        let (share, [quota, file, in_use]) =
            (percent(counted, quota), [quota, file, in_use].map(human_bytes));
        (has_alarm || share >= QUOTA_PERCENT_MAX).then(|| {
            format!("{share} % of its quota of {quota}; the database has {file}, with {in_use} in use")
        })
    });
    evidence.extend(alarms);

    let compact = compact_command(cluster);
    let is_compacted = |member: &Member<'_>| member.metrics.count(COMPACTED) >= member.revision();
    let mut fix = match cluster.members.iter().all(is_compacted) {
        true => vec!["# no history is left; raise --quota-backend-bytes, or delete keys and compact; then:"],
        false => vec!["# raise --quota-backend-bytes, delete keys, or discard the history:", &compact],
    };
    fix.push("etcdctl defrag --cluster");
    fix.extend(has_alarm.then_some("etcdctl alarm disarm"));
    let summary =
        if has_alarm { "The quota was exceeded: writes are refused" } else { "The quota is nearly used up" };
    finding(critical_if(has_alarm), "quota", summary, evidence, &fix)
}

fn disk_space(member: &Member<'_>) -> Option<Finding> {
    let is_full = member.metrics.count("trilith_disk_full") > 0;
    let mut volumes = member.report.volumes.iter().filter(|volume| volume.nearly_full);
    let free = volumes.clone().map(|volume| {
        format!("the disk of its {} directory has {} free", volume.content, human_bytes(volume.free_bytes))
    });
    let evidence = free.chain(is_full.then(|| "it refuses writes for lack of space".to_owned()));

    let command = format!("df -h {}", directory(volumes.next()));
    let fix = ["# on that host, enlarge this file system or remove other files from it:", &command];
    let summary = format!("The disk of {} is {}", member.name, if is_full { "full" } else { "nearly full" });
    finding(critical_if(is_full), "disk-space", &summary, evidence, &fix)
}

fn compaction(cluster: &Cluster<'_>, total: Option<&Usage>) -> Option<Finding> {
    // The member that has run longest knows most about past compactions.
    let member = cluster.members.iter().max_by_key(|member| member.uptime_seconds())?;
    let compacted = member.metrics.value(COMPACTED)? as u64;
    let ages = [member.seconds_since("etcd_debugging_mvcc_db_compaction_last"), member.uptime_seconds()];
    let may_be_recent =
        compacted > 0 && ages.into_iter().flatten().any(|age| age < COMPACTION_AGE_SECONDS_MAX);
    if may_be_recent || member.setting(RETENTION).is_some_and(|retention| retention != "0") {
        return None;
    }

    let revisions = member.revision().saturating_sub(compacted);
    let keys = member.metrics.count("etcd_debugging_mvcc_keys_total");
    let is_large = |bytes| {
        bytes >= HISTORY_BYTES_MIN
            || member.quota().is_some_and(|quota| percent(bytes, quota) >= HISTORY_QUOTA_PERCENT_MIN)
    };
    let is_long = revisions / 2 > keys;
    let is_heavy = match total {
        Some(total) => total.history_bytes > total.live_bytes && is_large(total.history_bytes),
        None => is_long && is_large(member.status.db_size_in_use.unsigned_abs()),
    };
    if !(is_heavy || is_long && revisions >= HISTORY_REVISIONS_MIN) {
        return None;
    }

    let last = if compacted == 0 {
        "there was never a compaction"
    } else {
        "the last compaction is over an hour ago"
    };
    let counts = format!("{revisions} revisions are kept for {keys} keys; {last}");
    let fix = [
        "# restart the members, one at a time, with --auto-compaction-retention=1h; to discard the history now:",
        &compact_command(cluster),
    ];
    let evidence = [counts].into_iter().chain(total.map(sizes));
    finding(WARNING, "compaction", "Nothing compacts the history", evidence, &fix)
}

fn sizes(usage: &Usage) -> String {
    format!("{} live and {} of history", human_bytes(usage.live_bytes), human_bytes(usage.history_bytes))
}

fn large_keys(usage: &UsageResponse) -> Option<Finding> {
    let total = usage.total.as_ref().filter(|_| !usage.largest.is_empty())?;
    let bytes = |usage: &Usage| usage.live_bytes.saturating_add(usage.history_bytes);
    let share = |usage: &Usage| percent(bytes(usage), bytes(total));

    // The longest prefix with half of all bytes, and below it the largest one.
    let mut parent = total;
    while let Some(child) = parent.children.first().filter(|child| !child.is_key && share(child) >= 50) {
        parent = child;
    }
    let prefixes = [parent].into_iter().chain(parent.children.first());
    let prefixes = prefixes.filter(|prefix| !prefix.is_key && !prefix.name.is_empty());
    let evidence =
        prefixes.chain(&usage.largest).filter(|usage| share(usage) >= KEY_PERCENT_MIN).map(|usage| {
            let kind = if usage.is_key { "key" } else { "prefix" };
            format!("{} % ({}) in the {kind} {}", share(usage), sizes(usage), escape(&usage.name))
        });

    let prefix = &parent.name[..parent.name.len().min(PREFIX_BYTES_MAX)];
    let du = if prefix.is_empty() {
        "etcdctl du".to_owned()
    } else {
        format!("etcdctl du -- {}", shell_word(prefix))
    };
    let fix =
        ["# find the keys to delete, and the client that writes them:", &du, "etcdctl top --cluster --once"];
    finding(WARNING, "large-keys", "These keys fill the store", evidence, &fix)
}
