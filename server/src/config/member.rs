//! Flags that configure the member itself: storage, raft, request limits, compaction and leases.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use trilith_disk::RealDisk;
use trilith_member::apply::quota::Quota;
use trilith_member::config::{Config, Retention};
use trilith_wal::IoChoice;

use super::parse::Given;
use super::{duration, flag_is_true, uint, value};
use crate::memory;
use crate::runtime::Tokio;

/// The value that --snapshot-count=0 selects.
const SNAPSHOT_COUNT_DEFAULT: u64 = 10_000;
/// The value that --snapshot-catchup-entries=0 selects.
const CATCHUP_ENTRIES_DEFAULT: u64 = 5000;
/// Smallest --trilith-memory-budget, in bytes. Unwritten changes that fill a quarter of the budget start a checkpoint,
/// and a quarter of this one still holds two requests of the default size limit.
const MEMORY_BUDGET_MIN: usize = 16 << 20;
/// The value that --compaction-batch-limit=0 selects in etcd.
const COMPACTION_BATCH_DEFAULT: usize = 1000;

/// Parses the member's flags. The caller adds the URLs, the cluster token and raft's timing, which it validates in
/// etcd's order among the server's flags.
pub(super) fn read(given: &Given) -> Result<Config, String> {
    let name = given.text("name").to_owned();
    let data_dir = given.path("data-dir").map_or_else(|| format!("{name}.etcd").into(), PathBuf::from);
    let compaction_pause = duration(given, "compaction-sleep-interval");
    Ok(Config {
        name,
        wal_dir: given.path("wal-dir").map(PathBuf::from),
        existing: given.text("initial-cluster-state") == "existing",
        force_new_cluster: flag_is_true(given, "force-new-cluster"),
        pre_vote: flag_is_true(given, "pre-vote"),
        fast_first_election: flag_is_true(given, "initial-election-tick-advance"),
        downgrade_check_interval: duration(given, "downgrade-check-time"),
        max_learners: uint(given, "max-learners")?,
        strict_reconfig_check: flag_is_true(given, "strict-reconfig-check"),
        snapshot_count: uint_or(given, "snapshot-count", SNAPSHOT_COUNT_DEFAULT)?,
        catchup_entries: uint_or(given, "snapshot-catchup-entries", CATCHUP_ENTRIES_DEFAULT)?,
        max_wals: uint(given, "max-wals")?,
        compress_values: flag_is_true(given, "trilith-compress-values"),
        wal_io: wal_io(given),
        fsync: !flag_is_true(given, "unsafe-no-fsync"),
        lock_memory: flag_is_true(given, "memory-mlock"),
        spares_disk: true,
        max_request_bytes: max_request_bytes(given)?,
        max_txn_ops: uint(given, "max-txn-ops")?,
        slow_apply: duration(given, "warning-apply-duration"),
        quota: Quota::new(value::int_of(given.text("quota-backend-bytes")).unwrap_or_default()),
        retention: retention(given)?,
        compaction_batch: compaction_batch(given, compaction_pause),
        compaction_pause,
        lease_checkpoints: given.gate("LeaseCheckpoint"),
        lease_checkpoint_persist: lease_checkpoint_persist(given)?,
        memory_budget: memory_budget(given)?,
        ..Config::new(data_dir, Arc::new(RealDisk), &Tokio)
    })
}

/// Like [`uint`], but 0 selects the default.
fn uint_or(given: &Given, name: &str, default: u64) -> Result<u64, String> {
    uint(given, name).map(|n| if n == 0 { default } else { n })
}

fn lease_checkpoint_persist(given: &Given) -> Result<bool, String> {
    let persist = given.gate("LeaseCheckpointPersist");
    if persist && !given.gate("LeaseCheckpoint") {
        return Err(
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint"
                .to_owned(),
        );
    }
    Ok(persist)
}

fn wal_io(given: &Given) -> IoChoice {
    match given.text("trilith-wal-io") {
        "uring" => IoChoice::Uring,
        "sync" => IoChoice::Sync,
        _ => IoChoice::Auto,
    }
}

fn memory_budget(given: &Given) -> Result<usize, String> {
    let text = given.text("trilith-memory-budget");
    match value::size_of(text).and_then(|bytes| usize::try_from(bytes).ok()) {
        Some(0) => Ok(memory::default_budget() as usize),
        Some(bytes) if bytes >= MEMORY_BUDGET_MIN => Ok(bytes),
        _ => Err(format!("--trilith-memory-budget={text} is less than 16MiB, or too large for this machine")),
    }
}

fn max_request_bytes(given: &Given) -> Result<usize, String> {
    let bytes: usize = uint(given, "max-request-bytes")?;
    // The log and gRPC store lengths in 32 bits.
    if bytes > 1 << 30 {
        return Err(format!("--max-request-bytes={bytes} is too large: at most {} are possible", 1 << 30));
    }
    Ok(bytes)
}

/// Parses how much history to keep. A number without a unit means hours, or revisions in mode `revision`. In that mode
/// a duration means its number of nanoseconds, as in etcd.
fn retention(given: &Given) -> Result<Retention, String> {
    const HOUR: u64 = 3600;
    let (mode, text) = (given.text("auto-compaction-mode"), given.text("auto-compaction-retention"));
    match mode {
        "periodic" | "revision" => {}
        "" => return Err("undefined auto-compaction-mode".to_owned()),
        _ => return Err(format!("unknown auto-compaction-mode {mode:?}: it must be periodic or revision")),
    }
    let wrong = || format!("error parsing CompactionRetention: time: invalid duration {text:?}");
    let number = text.parse::<u64>().ok();
    let period = match number {
        Some(hours) => hours.checked_mul(HOUR).map(Duration::from_secs),
        None => value::duration_of(text),
    };
    let retention = match (mode, number) {
        ("revision", Some(kept)) => i64::try_from(kept).ok().map(Retention::Revisions),
        ("revision", None) => period.and_then(|p| i64::try_from(p.as_nanos()).ok()).map(Retention::Revisions),
        _ => period.map(Retention::Period),
    };
    match retention.ok_or_else(wrong)? {
        Retention::Revisions(0) | Retention::Period(Duration::ZERO) => Ok(Retention::All),
        retention => Ok(retention),
    }
}

fn compaction_batch(given: &Given, pause: Duration) -> usize {
    match value::int_of(given.text("compaction-batch-limit")).and_then(|limit| usize::try_from(limit).ok()) {
        Some(limit) if limit > 0 => limit,
        // With --compaction-sleep-interval, compactions pause as often as in etcd.
        _ if pause > Duration::ZERO => COMPACTION_BATCH_DEFAULT,
        _ => usize::MAX,
    }
}
