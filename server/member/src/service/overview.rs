//! Inspect's method Overview: the cluster as this member sees it, and the member's own load and disks. It needs no
//! quorum.

use std::time::Duration;

use prometheus::Histogram;
use prometheus::core::Metric;
use trilith_proto::etcdserverpb::{AlarmType, ResponseHeader};
use trilith_proto::trilithpb::{MemberState, OverviewResponse, Sample, SyncTimes, TaskState};
use trilith_rpc::response::Response;
use trilith_rpc::status::Status;
use trilith_state::apply::alarm::Alarms;
use trilith_state::apply::members::{self, Member};
use trilith_telemetry::metrics::Stopwatch;
use trilith_wal::SYNC_BUCKETS_MICROS;
use trilith_wal::disk_check::DiskCheck;

use crate::core::Handle;

/// The time between two calls of [`take_sample`].
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(3);
/// A backup counts as failing for this long after a failure, and once it is this old. The packaged alerts agree.
const BACKUP_FAILURE_MEMORY: Duration = Duration::from_secs(180);
const BACKUP_AGE_SECONDS_MAX: i64 = 300;

pub(super) fn header(handle: &Handle) -> Option<ResponseHeader> {
    let root = handle.root();
    Some(handle.header(root.view().revision(), root.applied().1))
}

/// Returns the overview. Like Status, it is open to every user.
pub fn overview(handle: &Handle, disk_check: DiskCheck) -> Result<Response, Status> {
    handle.require_user()?;
    let (status, root, progress) = (handle.status(), handle.root(), handle.progress());
    let (members, alarms) = (members::list(root.view())?, Alarms::restore(root.view())?);

    let state = |member: &Member| {
        // Only the leader knows what the others have.
        let matched = progress.iter().find(|(id, _)| *id == member.id && status.leader == status.member_id);
        let behind = matched.map(|(_, matched)| status.last_index.saturating_sub(*matched));
        MemberState {
            id: member.id,
            name: member.name.clone(),
            client_urls: member.client_urls.clone(),
            learner: member.is_learner,
            reachable: handle.reaches(member.id),
            entries_behind: if member.id == status.leader { Some(0) } else { behind },
        }
    };
    let log_syncs = SyncTimes {
        file: "log".to_owned(),
        bounds_micros: SYNC_BUCKETS_MICROS.to_vec(),
        counts: handle.stats().1.sync_times.counts.to_vec(),
    };

    Ok(Response::of(&OverviewResponse {
        header: header(handle),
        leader: status.leader,
        members: members.iter().map(state).collect(),
        alarms: alarms.list().collect(),
        failures_tolerated: failures_tolerated(handle, &members),
        backup: Some(backup_state(handle)),
        repair: Some(repair_state(handle, alarms.is_raised_by(status.member_id, AlarmType::Corrupt))),
        samples: handle.activity().samples.list(),
        syncs: vec![log_syncs, store_syncs(&handle.metrics().store_syncs)],
        disk_check: disk_check_json(disk_check),
        quota_bytes: handle.quota().bytes().max(0) as u64,
    }))
}

/// How many more voters may fail before this member is no longer connected to a quorum. Negative if it is not.
pub fn failures_tolerated(handle: &Handle, members: &[Member]) -> i32 {
    let voters = members.iter().filter(|member| !member.is_learner);
    let quorum = voters.clone().count() / 2 + 1;
    voters.filter(|voter| handle.reaches(voter.id)).count() as i32 - quorum as i32
}

/// Records the load since the previous call, and the member's current size.
pub fn take_sample(handle: &Handle, resident_bytes: u64) {
    let (status, activity) = (handle.status(), handle.activity());
    let sizes = Sample {
        db_bytes: status.db_size,
        db_bytes_in_use: status.db_size_in_use,
        resident_bytes,
        ..Sample::default()
    };
    let backup_failures = handle.metrics().backup_if_enabled().map_or(0, |backup| backup.failures.get());
    activity.samples.add(Stopwatch::start(), &activity.top.take_load(), sizes, backup_failures);
}

fn task_state(state: &str, detail: String) -> TaskState {
    TaskState { state: state.to_owned(), detail }
}

pub(super) fn backup_state(handle: &Handle) -> TaskState {
    let Some(backup) = handle.metrics().backup_if_enabled() else {
        return task_state("off", "--trilith-backup-url is not set".to_owned());
    };
    let (revision, age) = (backup.revision.get(), backup.age_seconds.get());
    let restorable = match revision {
        0 => "no revision can be restored yet".to_owned(),
        _ => format!("revision {revision} can be restored, {age} s behind"),
    };

    if backup.failures.get() > handle.activity().samples.backup_failures_before(BACKUP_FAILURE_MEMORY) {
        task_state("failing", format!("the target has failed recently, see the log; {restorable}"))
    } else if age > BACKUP_AGE_SECONDS_MAX {
        task_state("failing", restorable)
    } else {
        task_state(if revision == 0 { "working" } else { "ok" }, restorable)
    }
}

fn repair_state(handle: &Handle, has_raised_alarm: bool) -> TaskState {
    if has_raised_alarm {
        return task_state("failing", "this member has raised the alarm CORRUPT, see its log".to_owned());
    }
    if handle.is_damaged() {
        return task_state("working", "the database file has damage that is not repaired yet".to_owned());
    }

    let metrics = handle.metrics();
    let detail = match [&metrics.repaired_pages, &metrics.repaired_stores, &metrics.damaged_files]
        .map(|n| n.get())
    {
        [0, 0, 0] => "no damage found since the start".to_owned(),
        [pages, stores, files] => {
            format!(
                "since the start: {pages} pages rebuilt, {stores} databases replaced, {files} damaged files"
            )
        }
    };
    task_state("ok", detail)
}

fn store_syncs(times: &Histogram) -> SyncTimes {
    let metric = times.metric();
    let (histogram, mut below) = (metric.get_histogram(), 0);
    let buckets = histogram.get_bucket();
    let cumulative =
        buckets.iter().map(|bucket| bucket.cumulative_count()).chain([histogram.get_sample_count()]);
    SyncTimes {
        file: "store".to_owned(),
        bounds_micros: buckets.iter().map(|bucket| (bucket.upper_bound() * 1e6).round() as u64).collect(),
        counts: cumulative.map(|count| count - std::mem::replace(&mut below, count)).collect(),
    }
}

/// The lines of the saved file as a JSON object, such as `{"sync_seconds/0.99":0.002}`. Empty without a check.
fn disk_check_json(check: DiskCheck) -> String {
    let text = check.encode();
    let fields = text.lines().filter_map(|line| line.split_once(' '));
    let fields = Vec::from_iter(fields.map(|(name, number)| format!("\"{name}\":{number}")));
    if fields.is_empty() { String::new() } else { format!("{{{}}}", fields.join(",")) }
}
