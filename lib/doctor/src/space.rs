//! Checks free disk space and compaction. If the store is too large, it names the largest keys.

use trilith_gocompat::escape;
use trilith_proto::trilithpb::{Usage, UsageResponse};
use trilith_telemetry::log_value::human_bytes;

use crate::cluster::{Cluster, Member};
use crate::finding::{Problem, WARNING, critical_if, problem};
use crate::metrics::COMPACT_REVISION;
use crate::quota::{self, percent, sizes};
use crate::settings::RETENTION;

/// History needs a compaction if it outweighs the live keys, and has this many revisions, ...
const HISTORY_REVISIONS_MIN: u64 = 10_000;
/// ... this many bytes, or this share of the quota.
const HISTORY_BYTES_MIN: u64 = 64 << 20;
const HISTORY_QUOTA_PERCENT_MIN: u64 = 25;
/// A client that compacts, such as Kubernetes, has done so within this time.
const COMPACTION_AGE_SECONDS_MAX: u64 = 3600;
/// A key with a smaller share of the store is not worth naming.
const KEY_PERCENT_MIN: u64 = 5;
/// The evidence names the longest prefix with this share of the store.
const PREFIX_PERCENT_MIN: u64 = 50;

pub(crate) fn check(cluster: &Cluster<'_>) -> Vec<Problem> {
    let usages = cluster.reports.iter().filter_map(|report| report.usage.as_ref());
    let usage = usages.max_by_key(|usage| usage.largest.len());
    let total = usage.and_then(|usage| usage.total.as_ref());

    let mut problems: Vec<_> =
        [quota::check(cluster, total), compaction(cluster, total)].into_iter().flatten().collect();
    problems.extend(usage.filter(|_| !problems.is_empty()).and_then(large_keys));
    problems.extend(cluster.members.iter().filter_map(disk_space));
    problems
}

fn disk_space(member: &Member<'_>) -> Option<Problem> {
    let is_full = member.metrics.count("trilith_disk_full") > 0;
    let volumes = member.report.volumes.iter().filter(|volume| volume.nearly_full);
    let free = volumes.map(|volume| {
        let directory = format!("{} directory {}", volume.content, volume.path);
        format!("the disk of its {} has {} free", directory.trim_end(), human_bytes(volume.free_bytes))
    });
    let evidence = free.chain(is_full.then(|| "it refuses writes for lack of space".to_owned()));

    let advice = ["On that host, enlarge the file system, or remove other programs' files from it."];
    let summary = format!("The disk of {} is {}", member.name, if is_full { "full" } else { "nearly full" });
    problem(critical_if(is_full), "disk-space", &summary, evidence, &advice)
}

fn compaction(cluster: &Cluster<'_>, total: Option<&Usage>) -> Option<Problem> {
    // The member that has run longest knows most about past compactions.
    let member = cluster.members.iter().max_by_key(|member| member.uptime_seconds())?;
    let compacted = member.metrics.value(COMPACT_REVISION)? as u64;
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
    let advice = [
        "Restart the members, one at a time, with --auto-compaction-retention, such as 1h.",
        "Cost: watchers and undo can no longer go back further than that, unless there is a backup.",
    ];
    let evidence = [counts].into_iter().chain(total.map(sizes));
    problem(WARNING, "compaction", "Nothing compacts the history", evidence, &advice)
}

fn large_keys(usage: &UsageResponse) -> Option<Problem> {
    let total = usage.total.as_ref().filter(|_| !usage.largest.is_empty())?;
    let bytes = |usage: &Usage| usage.live_bytes.saturating_add(usage.history_bytes);
    let share = |usage: &Usage| percent(bytes(usage), bytes(total));

    // The longest prefix with half of all bytes, and below it the largest one.
    let mut parent = total;
    while let Some(child) =
        parent.children.first().filter(|child| !child.is_key && share(child) >= PREFIX_PERCENT_MIN)
    {
        parent = child;
    }
    let prefixes = [parent].into_iter().chain(parent.children.first());
    let prefixes = prefixes.filter(|prefix| !prefix.is_key && !prefix.name.is_empty());
    let evidence =
        prefixes.chain(&usage.largest).filter(|usage| share(usage) >= KEY_PERCENT_MIN).map(|usage| {
            let kind = if usage.is_key { "key" } else { "prefix" };
            format!("{} % ({}) in the {kind} {}", share(usage), sizes(usage), escape(&usage.name))
        });

    let advice = ["The commands du and top of etcdctl show more keys, and the clients that write them."];
    problem(WARNING, "large-keys", "These keys fill the store", evidence, &advice)
}
