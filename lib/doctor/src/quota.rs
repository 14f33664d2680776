//! Checks the quota. It offers a command only if the figures show that the command makes enough room.

use trilith_proto::trilithpb::Usage;
use trilith_telemetry::log_value::human_bytes;

use crate::cluster::{Cluster, Member};
use crate::finding::{Problem, critical_if, problem};
use crate::remedy::Remedy;

/// The packaged alert has the same limit.
const QUOTA_PERCENT_MAX: u64 = 80;
/// A key takes no more than this besides its name and its value. It is etcd's own estimate, and also covers a lease.
const KEY_OVERHEAD_BYTES: u64 = 256;
/// With a smaller share of history, the live keys count as the cause.
const HISTORY_PERCENT_MIN: u64 = 100 - QUOTA_PERCENT_MAX;

const RAISE: &str = "Raise --quota-backend-bytes on one member at a time, or delete keys.";
const UNKNOWN_QUOTA: &str =
    "A member that has not answered may have a lower quota, and raise the alarm again.";
const RUNBOOK: &str = "See docs/operations.md, \"Free space\". It also says how to disarm the alarm.";

/// `usage` covers all keys.
pub(crate) fn check(cluster: &Cluster<'_>, usage: Option<&Usage>) -> Option<Problem> {
    let alarms = cluster.alarms("NOSPACE");
    let has_alarm = !alarms.is_empty();

    let mut evidence = cluster.evidence(|member| {
        let quota = member.quota()?;
        let share = percent(counted_bytes(member), quota);
        let file = human_bytes(member.status.db_size.unsigned_abs());
        let in_use = human_bytes(bytes_in_use(member));
        (has_alarm || share >= QUOTA_PERCENT_MAX).then(|| {
            let quota = human_bytes(quota);
            format!("{share} % of its quota of {quota}; the database has {file}, with {in_use} in use")
        })
    });
    evidence.extend(alarms);
    if !evidence.is_empty() {
        evidence.extend(usage.map(|usage| format!("before compression, the keys take {}", sizes(usage))));
        evidence.extend((leases(cluster) > 0).then(|| format!("leases: {}", leases(cluster))));
    }

    let (advice, remedies) = match way_out(cluster, usage) {
        Some((advice, _)) if !cluster.silent.is_empty() => (vec![advice, UNKNOWN_QUOTA, RUNBOOK], Vec::new()),
        Some((advice, mut remedies)) => {
            remedies.extend(has_alarm.then_some(Remedy::DisarmAlarms));
            (vec![advice], remedies)
        }
        // While a member is above its quota, its next write would raise the alarm again.
        None => ([&advice_without_command(cluster, usage)[..], &[RUNBOOK]].concat(), Vec::new()),
    };

    let summary =
        if has_alarm { "The quota was exceeded: writes are refused" } else { "The quota is nearly used up" };
    let found = problem(critical_if(has_alarm), "quota", summary, evidence, &advice)?;
    Some(Problem { remedies, ..found })
}

/// The cheapest steps that bring all members well below their quotas, with the reason.
fn way_out(cluster: &Cluster<'_>, usage: Option<&Usage>) -> Option<(&'static str, Vec<Remedy>)> {
    if all_fit(cluster, counted_bytes) {
        return Some(("There is room again, so only the alarm is left.", Vec::new()));
    }

    let tombstones = cluster.reports.iter().find_map(|report| report.latest_tombstones.as_ref())?;
    let tombstone_bytes = stored_bytes_max(tombstones.keys, tombstones.history_bytes);
    let kept_bytes = live_bytes_max(cluster, usage)?.saturating_add(tombstone_bytes);

    let revision = cluster.members.iter().map(Member::revision).max()?;
    let is_compacted = cluster.members.iter().any(|member| member.metrics.compact_revision() >= revision);
    (!is_compacted && all_fit(cluster, |_| kept_bytes)).then(|| {
        let advice =
            "History takes the space. To keep it, raise --quota-backend-bytes. Otherwise compact it.";
        (advice, vec![Remedy::Compact { revision }])
    })
}

/// The most that the live keys and the leases can take. None beside etcd, whose half-empty pages have no such bound.
fn live_bytes_max(cluster: &Cluster<'_>, usage: Option<&Usage>) -> Option<u64> {
    let usage = usage.filter(|_| cluster.members.iter().all(Member::is_trilith))?;
    Some(stored_bytes_max(usage.keys.saturating_add(leases(cluster)), usage.live_bytes))
}

fn leases(cluster: &Cluster<'_>) -> u64 {
    cluster.reports.iter().map(|report| report.leases).max().unwrap_or(0)
}

/// Compression only lowers this bound.
fn stored_bytes_max(keys: u64, bytes: u64) -> u64 {
    bytes.saturating_add(keys.saturating_mul(KEY_OVERHEAD_BYTES))
}

/// What is known about the cause if no command is sure to help, and what follows from it.
fn advice_without_command(cluster: &Cluster<'_>, usage: Option<&Usage>) -> [&'static str; 2] {
    // There is no command, because etcd shows no free disk space. 3.4 and 3.5 crash if they run out of it.
    if all_fit(cluster, bytes_in_use) {
        return [
            "Free pages take the space. Defragment the members of etcd, one at a time.",
            "Check first that each has free disk space for a copy of the part in use. It serves nothing meanwhile.",
        ];
    }

    let Some(keys) = usage else {
        let cause =
            "No report shows whether live keys or history take the space. A compaction frees only history.";
        return [cause, RAISE];
    };
    if live_bytes_max(cluster, usage).is_some_and(|bytes| all_fit(cluster, |_| bytes)) {
        return [
            "The live keys would fit, but a compaction keeps the tombstones of its own revision.",
            "After a large delete, it needs a later revision to free them.",
        ];
    }

    if all_fit(cluster, |_| stored_bytes_max(keys.keys, keys.live_bytes)) && leases(cluster) > keys.keys {
        return [
            "The live keys would fit, but the leases also take space, and most of them have no key.",
            "Raise --quota-backend-bytes on one member at a time, or have their clients revoke them.",
        ];
    }

    let all_bytes = keys.live_bytes.saturating_add(keys.history_bytes);
    if percent(keys.history_bytes, all_bytes) < HISTORY_PERCENT_MIN {
        ["Live keys take the space, and there is little history to discard.", RAISE]
    } else {
        ["Discarding the history may not free enough.", RAISE]
    }
}

/// Whether all members would be well below their quotas with these sizes. False if a quota is unknown.
fn all_fit(cluster: &Cluster<'_>, size: impl Fn(&Member<'_>) -> u64) -> bool {
    cluster.members.iter().all(|member| match member.quota() {
        Some(quota) => percent(size(member), quota) < QUOTA_PERCENT_MAX,
        None => member.status.db_size_quota < 0,
    })
}

fn bytes_in_use(member: &Member<'_>) -> u64 {
    member.status.db_size_in_use.unsigned_abs()
}

/// etcd also counts its free pages.
fn counted_bytes(member: &Member<'_>) -> u64 {
    if member.is_trilith() { bytes_in_use(member) } else { member.status.db_size.unsigned_abs() }
}

pub(crate) fn percent(part: u64, whole: u64) -> u64 {
    part.saturating_mul(100) / whole.max(1)
}

pub(crate) fn sizes(usage: &Usage) -> String {
    format!("{} live and {} of history", human_bytes(usage.live_bytes), human_bytes(usage.history_bytes))
}
