//! Checks disks and links against raft's timeouts, and counts the elections that slow ones cause.

use trilith_proto::trilithpb::Finding;

use crate::cluster::{Cluster, Member, directory};
use crate::finding::{WARNING, critical_if, finding};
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

pub(crate) fn check(cluster: &Cluster<'_>) -> Vec<Finding> {
    let disks = cluster.members.iter().map(slow_disk);
    disks.chain([slow_links(cluster), elections(cluster)]).flatten().collect()
}

/// The heartbeat interval and the election timeout in milliseconds. Unknown ones count as the defaults.
fn timeouts(member: &Member<'_>) -> (u64, u64) {
    let millis = |flag| member.setting(flag).and_then(|value| value.parse().ok());
    (millis(HEARTBEAT).unwrap_or(100), millis(ELECTION).unwrap_or(1000))
}

fn recent_samples(member: &Member<'_>, buckets: &'static str, to: &str, limit_millis: u64) -> Samples {
    let limit = limit_millis as f64 / 1e3;
    let [now, earlier] = [member.metrics, member.earlier].map(|page| page.samples(buckets, to, limit));
    Samples { above: now.above.saturating_sub(earlier.above), all: now.all.saturating_sub(earlier.all) }
}

/// Judges the 99th percentile.
fn slow_disk(member: &Member<'_>) -> Option<Finding> {
    let exceeds = |flag, millis| {
        let (Samples { above, all }, period) = (recent_samples(member, SYNCS, "", millis), member.period());
        (above >= SLOW_SYNCS_MIN && above > all / 100).then(|| {
            format!("{above} of {all} syncs of its log {period} took longer than --{flag}, {millis} ms")
        })
    };
    let (heartbeat, election) = timeouts(member);
    let evidence = [exceeds(HEARTBEAT, heartbeat), exceeds(ELECTION, election)];

    let command = format!("etcdutl disk check {}", directory(member.report.volumes.last()));
    let fix =
        ["# give its log a faster disk with --wal-dir; on that host, this measures the disk:", &command];
    let summary = format!("The disk of {} is too slow for the timeouts", member.name);
    finding(critical_if(evidence[1].is_some()), "slow-disk", &summary, evidence.into_iter().flatten(), &fix)
}

/// Judges the median.
fn slow_links(cluster: &Cluster<'_>) -> Option<Finding> {
    let (mut evidence, mut enough) = (Vec::new(), 0);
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
            let mut longer = (1..16).map(|doublings| election.saturating_mul(1 << doublings));
            enough = enough.max(longer.find(|election| slow_for(*election).is_none()).unwrap_or(u64::MAX));
        }
    }

    let election = enough.min(ELECTION_MILLIS_MAX);
    let heartbeat = election / ROUND_TRIPS_PER_ELECTION_TIMEOUT;
    let fix = format!(
        "# restart the members, one at a time, with --{HEARTBEAT}={heartbeat} --{ELECTION}={election}"
    );
    finding(WARNING, "slow-link", "A link is too slow for the timeouts", evidence, &[&fix])
}

fn elections(cluster: &Cluster<'_>) -> Option<Finding> {
    let evidence = cluster.evidence(|member| {
        let changes = member.increase("etcd_server_leader_changes_seen_total");
        let periods = if member.earlier.0.is_empty() { member.uptime_seconds()? / PERIOD_SECONDS } else { 1 };
        (changes / periods.max(1) > LEADER_CHANGES_MAX)
            .then(|| format!("{changes} new leaders {}", member.period()))
    });
    let fix = [
        "# look for restarts and busy hosts, or raise --election-timeout; on each host:",
        "etcdutl disk check DIR",
    ];
    finding(WARNING, "elections", "The leader changes often", evidence, &fix)
}
