//! Checks disks and links against raft's timeouts, and counts the elections that slow ones cause.

use std::iter::successors;

use crate::cluster::{Cluster, Member};
use crate::finding::{Problem, WARNING, critical_if, problem};
use crate::metrics::Samples;
use crate::settings::{ELECTION, HEARTBEAT};

const SYNCS: &str = "etcd_disk_wal_fsync_duration_seconds_bucket";
const ROUND_TRIPS: &str = "etcd_network_peer_round_trip_time_seconds_bucket";
/// Fewer slow syncs may be an accident, such as a busy start.
const SLOW_SYNCS_MIN: u64 = 3;
/// The first probe also opens the connection.
const SLOW_PROBES_MIN: u64 = 2;
/// etcd's advice for tuning.
const ROUND_TRIPS_PER_ELECTION_TIMEOUT: u64 = 10;
/// A member refuses a longer `--election-timeout`.
const ELECTION_MILLIS_MAX: u64 = 50_000;
/// A rolling restart of five members may cause this many changes of the leader in a period.
const LEADER_CHANGES_MAX: u64 = 5;
const PERIOD_SECONDS: u64 = 600;
/// The 99th percentile of syncs is slow if more than one in this many is.
const SYNCS_PER_SLOW_ONE: u64 = 100;
const DEFAULT_HEARTBEAT_MILLIS: u64 = 100;
const DEFAULT_ELECTION_MILLIS: u64 = 1000;

pub(crate) fn check(cluster: &Cluster<'_>) -> Vec<Problem> {
    let disks = cluster.members.iter().map(slow_disk);
    disks.chain([slow_links(cluster), elections(cluster)]).flatten().collect()
}

/// The heartbeat interval and the election timeout in milliseconds. Unknown ones count as the defaults.
fn timeouts(member: &Member<'_>) -> (u64, u64) {
    let millis = |flag| member.setting(flag).and_then(|value| value.parse().ok());
    (
        millis(HEARTBEAT).unwrap_or(DEFAULT_HEARTBEAT_MILLIS),
        millis(ELECTION).unwrap_or(DEFAULT_ELECTION_MILLIS),
    )
}

fn recent_samples(member: &Member<'_>, buckets: &'static str, to: &str, limit_millis: u64) -> Samples {
    let limit = limit_millis as f64 / 1e3;
    let [now, earlier] = [member.metrics, member.earlier].map(|page| page.samples(buckets, to, limit));
    Samples { above: now.above.saturating_sub(earlier.above), all: now.all.saturating_sub(earlier.all) }
}

/// Judges the 99th percentile.
fn slow_disk(member: &Member<'_>) -> Option<Problem> {
    let exceeds = |flag, millis| {
        let Samples { above, all } = recent_samples(member, SYNCS, "", millis);
        let period = member.period();
        (above >= SLOW_SYNCS_MIN && above > all / SYNCS_PER_SLOW_ONE).then(|| {
            format!("{above} of {all} syncs of its log {period} took longer than --{flag}, {millis} ms")
        })
    };
    let (heartbeat, election) = timeouts(member);
    let evidence = [exceeds(HEARTBEAT, heartbeat), exceeds(ELECTION, election)];

    let advice = [
        "Look for other work on that disk, or give the log a faster one: docs/operations.md, \"Move the log to \
         another disk\".",
        "To measure a disk, see docs/disk-check.md. That load can stall a member on the same disk.",
    ];
    let summary = format!("The disk of {} is too slow for the timeouts", member.name);
    problem(
        critical_if(evidence[1].is_some()),
        "slow-disk",
        &summary,
        evidence.into_iter().flatten(),
        &advice,
    )
}

/// Judges the median.
fn slow_links(cluster: &Cluster<'_>) -> Option<Problem> {
    let mut evidence = Vec::new();
    // The election timeout that would suit all links.
    let mut enough = 0;
    for member in &cluster.members {
        for peer in cluster.list {
            let slow_for = |election: u64| {
                let limit = election / ROUND_TRIPS_PER_ELECTION_TIMEOUT;
                let probes = recent_samples(member, ROUND_TRIPS, &format!("{:x}", peer.id), limit);
                (probes.above >= SLOW_PROBES_MIN && probes.above > probes.all / 2).then_some((probes, limit))
            };
            let (_, election) = timeouts(member);
            let Some((Samples { above, all }, limit)) = slow_for(election) else { continue };

            let link = format!("{} to {}", member.name, cluster.name_of(peer.id));
            evidence.push(format!(
                "{link}: {above} of {all} round trips took longer than {limit} ms, a tenth of --{ELECTION}"
            ));
            let mut longer = successors(election.checked_mul(2), |millis| millis.checked_mul(2))
                .take_while(|millis| (1..ELECTION_MILLIS_MAX).contains(millis));
            enough = enough.max(longer.find(|election| slow_for(*election).is_none()).unwrap_or(u64::MAX));
        }
    }

    let election = enough.min(ELECTION_MILLIS_MAX);
    let heartbeat = election / ROUND_TRIPS_PER_ELECTION_TIMEOUT;
    let advice = [format!(
        "Restart the members, one at a time, with --{HEARTBEAT}={heartbeat} --{ELECTION}={election}."
    )];
    problem(WARNING, "slow-link", "A link is too slow for the timeouts", evidence, &advice)
}

fn elections(cluster: &Cluster<'_>) -> Option<Problem> {
    let evidence = cluster.evidence(|member| {
        let changes = member.increase("etcd_server_leader_changes_seen_total");
        let periods = if member.earlier.0.is_empty() { member.uptime_seconds()? / PERIOD_SECONDS } else { 1 };
        (changes / periods.max(1) > LEADER_CHANGES_MAX)
            .then(|| format!("{changes} new leaders {}", member.period()))
    });
    let advice = ["Look for restarts, busy hosts and slow disks, or raise --election-timeout."];
    problem(WARNING, "elections", "The leader changes often", evidence, &advice)
}
