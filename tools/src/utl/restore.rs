//! `snapshot restore`: creates a data directory from a snapshot, or from a copy of etcd's database or Trilith's store.
//!
//! Keys with their history, leases, alarms and users come from the snapshot. The membership and the log are new. The
//! log has a committed entry for each member, and a snapshot record that says that the store contains these entries.
//!
//! A restore is complete or absent: no member starts from an interrupted one, and the next attempt replaces it.

use std::hash::{BuildHasher, RandomState};
use std::path::Path;

use serde_json::json;
use trilith_disk::Open;
use trilith_engine::StoreError;
use trilith_engine::bolt::{BoltError, Import};
use trilith_engine::snapshot::{Format, restore_image};
use trilith_gocompat::pflag::FlagSet;
use trilith_member::restore::{self, NewMember};

use super::cluster::Cluster;
use super::destination::{Destination, FillError};
use super::files::{disk, import_options, path_error, read_store, save_as_bolt};
use super::peers::poll_peers;
use super::snapshot::{Accept, Snapshot};
use super::store_copy;
use super::wal::SEGMENT_BYTES;
use crate::exit::Failure;
use crate::terminal::{column_info as info, print_err};

const CALLER: &str = "snapshot/v3_snapshot.go";
/// etcd's error text for a snapshot without a hash.
const HASH_MISSING: &str = "snapshot missing hash but --skip-hash-check=false";

/// Whether `--if-needed` skips this restore. A running majority has its data, so an empty member has to join it: a
/// second restore of that member would begin another incarnation.
pub(super) fn is_skipped(flags: &FlagSet) -> Result<bool, Failure> {
    if !flags.bool("if-needed") {
        return Ok(false);
    }
    let member = Destination::parse(flags)?;
    let reason = if member.has_data()? {
        "this member has data"
    } else if poll_peers(&member.cluster, flags)?.has_majority(member.cluster.members.len())? {
        if member.has_unfinished_restore() {
            // The member can join only with empty directories.
            member.fill(|| Ok(()))?;
        }
        "most members are running; start this one with --trilith-join. If they refuse it, move its files aside"
    } else {
        return Ok(false);
    };
    print_err(format_args!("Not restoring: {reason}"));
    Ok(true)
}

/// The value of `--bump-revision`.
pub(super) fn requested_bump(flags: &FlagSet) -> u64 {
    u64::try_from(flags.int("bump-revision")).expect("the flag is unsigned")
}

/// The verdicts that `--skip-hash-check` allows.
fn accepted(flags: &FlagSet) -> Accept {
    if flags.bool("skip-hash-check") { Accept::Readable } else { Accept::Verified }
}

/// Runs `snapshot restore`. A snapshot cannot tell which revisions came after it, so the user has to compare.
pub(super) fn restore(snapshot: &Path, flags: &FlagSet, bump: u64) -> Result<(), Failure> {
    super::quarantine::warn(snapshot);
    let revision = create_member(snapshot, accepted(flags), flags, bump, |_| Ok(()))?;
    let message = "if clients have seen a higher revision than the restored one, restart them, or restore again with \
                   --mark-compacted and a --bump-revision that exceeds the difference";
    info(CALLER, message, json!({"revision": revision}));
    Ok(())
}

/// Creates the data directory and the log, with the revision raised by `bump`. Returns the revision. `check` gets
/// the path of the imported store, while the restore can still fail.
pub(super) fn create_member(
    snapshot: &Path,
    accept: Accept,
    flags: &FlagSet,
    bump: u64,
    check: impl FnOnce(&Path) -> Result<(), Failure>,
) -> Result<i64, Failure> {
    let destination = Destination::new(flags)?;
    let snap_dir = destination.snap_dir();
    let Destination { cluster, data_dir, wal_dir } = &destination;
    let log_step = |message| {
        info(
            CALLER,
            message,
            json!({
                "path": snapshot.display().to_string(),
                "wal-dir": wal_dir.display().to_string(),
                "data-dir": data_dir.display().to_string(),
                "snap-dir": snap_dir.display().to_string(),
                "initial-memory-map-size": flags.int("initial-memory-map-size"),
            }),
        );
    };
    log_step("restoring snapshot");
    disk().open(snapshot, Open::ReadOnly).map_err(|error| path_error("open", snapshot, &error))?;

    let member = NewMember {
        data_dir,
        log_dir: wal_dir,
        segment_bytes: SEGMENT_BYTES,
        cluster_id: cluster.id,
        member_id: cluster.own,
        members: &cluster.members,
        history: RandomState::new().hash_one(std::process::id()),
        bump,
    };
    let staged = restore::staged_path(data_dir);
    if snapshot
        .canonicalize()
        .is_ok_and(|source| snap_dir.canonicalize().is_ok_and(|dir| source.starts_with(dir)))
    {
        return Err(Failure::error("the snapshot is inside the data directory; move it elsewhere first"));
    }

    let revision = destination.fill(|| {
        create_store(snapshot, accept, &Import { bump_revision: bump, ..import_options(&staged) })?;
        check(&staged).map_err(FillError::Interrupted)?;
        restore::complete(&disk(), &member).map_err(|error| FillError::Interrupted(Failure::error(error)))
    })?;

    log_members(cluster);
    log_step("restored snapshot");
    Ok(revision)
}

/// Logs the new members with etcd's message, which scripts wait for.
fn log_members(cluster: &Cluster) {
    for member in &cluster.members {
        info(
            "membership/cluster.go",
            "added member",
            json!({
                "cluster-id": format!("{:x}", cluster.id),
                "local-member-id": "0",
                "added-peer-id": format!("{:x}", member.id),
                "added-peer-peer-urls": member.peer_urls,
                "added-peer-is-learner": false,
            }),
        );
    }
}

/// Creates a store from a snapshot, or from a database in its place.
pub(super) fn create_store(path: &Path, accept: Accept, options: &Import) -> Result<(), FillError> {
    let snapshot = Snapshot::open(path).map_err(FillError::Rejected)?;
    let created = snapshot.read(accept, "restoring the snapshot", |progress| match snapshot.format {
        Format::Bolt => snapshot.import(options, progress).map(|imported| imported.skipped_buckets),
        Format::Image => restore_image(path, options, progress).map(|()| Vec::new()),
        // Its two steps have their own progress bars.
        Format::Store => Ok(Vec::new()),
    });
    let skipped_buckets = created.and_then(|created| created).map_err(|error| fill_error(error, ""))?;

    for bucket in skipped_buckets {
        info(CALLER, "skipped an unknown bucket", json!({"bucket": bucket}));
    }
    if snapshot.format == Format::Store { copy_store(path, options) } else { Ok(()) }
}

/// Tells a fault of the disk from one of the source, which gets the `advice`.
fn fill_error(error: BoltError, advice: &str) -> FillError {
    match error {
        BoltError::HashMissing { .. } => FillError::Rejected(Failure::error(HASH_MISSING)),
        BoltError::Io { .. }
        | BoltError::Store(StoreError::Io { .. } | StoreError::Unreadable { .. } | StoreError::Full { .. }) => {
            FillError::Interrupted(Failure::error(error))
        }
        error => FillError::Rejected(Failure::error(format_args!("{error}{advice}"))),
    }
}

/// Creates a store from a copy of another one, by way of a snapshot.
fn copy_store(snapshot: &Path, options: &Import) -> Result<(), FillError> {
    // Each reference has the checksum of its page. So a copy that mixes two checkpoints fails here or in the export.
    let advice = "\nIf this file was copied while its member was writing, copy it again, \
                  or use 'etcdctl snapshot save'";
    let store = read_store(snapshot)
        .map_err(|failure| FillError::Rejected(Failure::error(format_args!("{}{advice}", failure.text))))?;
    store_copy::check_usable(snapshot, &store).map_err(FillError::Rejected)?;

    let exported = options.to.with_extension("restore.exported");
    let created = save_as_bolt(&store, &exported)
        .map_err(|error| fill_error(error, advice))
        .and_then(|()| create_store(&exported, Accept::Verified, options));
    // A leftover file does no harm: members ignore it.
    let _ = disk().remove(&exported);
    created
}
