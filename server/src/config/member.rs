//! Flags that configure the member itself: storage, raft, request limits, compaction and leases.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use trilith_disk::RealDisk;
use trilith_gocompat::{SignedDuration, parse_duration};
use trilith_member::config::{Config, Retention};
use trilith_process::runtime::Tokio;
use trilith_state::apply::quota::Quota;
use trilith_wal::IoChoice;

use super::flags::Flags;

/// The value that --snapshot-count=0 selects.
const SNAPSHOT_COUNT_DEFAULT: u64 = 10_000;
/// The value that --snapshot-catchup-entries=0 selects.
const CATCHUP_ENTRIES_DEFAULT: u64 = 5000;
/// The value that --compaction-batch-limit=0 selects in etcd.
const COMPACTION_BATCH_DEFAULT: usize = 1000;
/// The interval that a negative --downgrade-check-time selects. etcd then checks without a pause, while 0 disables the
/// check.
const DOWNGRADE_CHECK_CONTINUOUS: Duration = Duration::from_millis(1);

/// Parses the member's flags. The caller adds the URLs, the cluster token and raft's timing, which it validates in
/// etcd's order among the server's flags.
pub(super) fn read(flags: &Flags) -> Result<Config, String> {
    let name = flags.string("name").to_owned();
    let data_dir = flags.path("data-dir").map_or_else(|| format!("{name}.etcd").into(), PathBuf::from);
    let compaction_pause = flags.duration("compaction-sleep-interval");
    Ok(Config {
        name,
        wal_dir: flags.path("wal-dir").map(PathBuf::from),
        existing: flags.string("initial-cluster-state") == "existing",
        may_join: !flags.list("trilith-join").is_empty(),
        force_new_cluster: flags.bool("force-new-cluster"),
        discards_v2_store: flags.bool("trilith-discard-v2-store"),
        pre_vote: flags.bool("pre-vote"),
        fast_first_election: flags.bool("initial-election-tick-advance"),
        downgrade_check_interval: flags
            .signed_duration("downgrade-check-time")
            .non_negative()
            .unwrap_or(DOWNGRADE_CHECK_CONTINUOUS),
        max_learners: flags.uint("max-learners")?,
        strict_reconfig_check: flags.bool("strict-reconfig-check"),
        snapshot_count: uint_or(flags, "snapshot-count", SNAPSHOT_COUNT_DEFAULT)?,
        catchup_entries: uint_or(flags, "snapshot-catchup-entries", CATCHUP_ENTRIES_DEFAULT)?,
        max_wals: flags.uint("max-wals")?,
        compress_values: flags.bool("trilith-compress-values"),
        scrub_interval: flags.non_negative_duration("trilith-scrub-interval")?,
        wal_io: wal_io(flags),
        fsync: !flags.bool("unsafe-no-fsync"),
        lock_memory: flags.bool("memory-mlock"),
        max_request_bytes: max_request_bytes(flags)?,
        max_txn_ops: flags.uint("max-txn-ops")?,
        slow_apply: flags.duration("warning-apply-duration"),
        quota: Quota::new(flags.int("quota-backend-bytes")),
        retention: retention(flags)?,
        compaction_batch: compaction_batch(flags, compaction_pause),
        compaction_pause,
        lease_checkpoints: flags.gate("LeaseCheckpoint"),
        lease_checkpoint_persist: lease_checkpoint_persist(flags)?,
        ..Config::new(data_dir, Arc::new(RealDisk), &Tokio)
    })
}

/// Like [`Flags::uint`], but 0 selects the default.
fn uint_or(flags: &Flags, name: &str, default: u64) -> Result<u64, String> {
    flags.uint(name).map(|n| if n == 0 { default } else { n })
}

fn lease_checkpoint_persist(flags: &Flags) -> Result<bool, String> {
    let persist = flags.gate("LeaseCheckpointPersist");
    if persist && !flags.gate("LeaseCheckpoint") {
        return Err(
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint"
                .to_owned(),
        );
    }
    Ok(persist)
}

fn wal_io(flags: &Flags) -> IoChoice {
    match flags.string("trilith-wal-io") {
        "uring" => IoChoice::Uring,
        "sync" => IoChoice::Sync,
        _ => IoChoice::Auto,
    }
}

fn max_request_bytes(flags: &Flags) -> Result<usize, String> {
    let bytes: usize = flags.uint("max-request-bytes")?;
    // The log and gRPC store lengths in 32 bits.
    if bytes > 1 << 30 {
        return Err(format!("--max-request-bytes={bytes} is too large: at most {} are possible", 1 << 30));
    }
    Ok(bytes)
}

/// Parses how much history to keep. A number without a unit means hours, or revisions in mode `revision`. In that mode
/// a duration means its number of nanoseconds, as in etcd.
fn retention(flags: &Flags) -> Result<Retention, String> {
    const SECONDS_PER_HOUR: u64 = 3600;
    let (mode, value) = (flags.string("auto-compaction-mode"), flags.string("auto-compaction-retention"));
    match mode {
        "periodic" | "revision" => {}
        "" => return Err("undefined auto-compaction-mode".to_owned()),
        _ => return Err(format!("unknown auto-compaction-mode {mode:?}: it must be periodic or revision")),
    }

    let invalid = || format!("error parsing CompactionRetention: time: invalid duration {value:?}");
    let number = value.parse::<u64>().ok();
    let period = match number {
        Some(hours) => hours.checked_mul(SECONDS_PER_HOUR).map(Duration::from_secs),
        // Unlike etcd, refuses a negative period: compaction cannot be undone, so a typo must not start one.
        None => parse_duration(value).ok().and_then(SignedDuration::non_negative),
    };

    let retention = match (mode, number) {
        ("revision", Some(kept)) => i64::try_from(kept).ok().map(Retention::Revisions),
        ("revision", None) => period.and_then(|p| i64::try_from(p.as_nanos()).ok()).map(Retention::Revisions),
        _ => period.map(Retention::Period),
    };
    match retention.ok_or_else(invalid)? {
        Retention::Revisions(0) | Retention::Period(Duration::ZERO) => Ok(Retention::All),
        retention => Ok(retention),
    }
}

fn compaction_batch(flags: &Flags, pause: Duration) -> usize {
    match usize::try_from(flags.int("compaction-batch-limit")) {
        Ok(limit) if limit > 0 => limit,
        // With --compaction-sleep-interval, compactions pause as often as in etcd.
        _ if pause > Duration::ZERO => COMPACTION_BATCH_DEFAULT,
        _ => usize::MAX,
    }
}
