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
use trilith_engine::bolt::{BoltError, Import, Kind};
use trilith_engine::{Header, StoreError};
use trilith_gocompat::pflag::FlagSet;
use trilith_member::restore::{self, NewMember};

use super::cluster::Cluster;
use super::destination::{Destination, FillError};
use super::files::{
    disk, import_options, import_with_progress, kind, open_bolt, path_error, read_store, save_as_bolt,
};
use super::peers::poll_peers;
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

/// Runs `snapshot restore`. A snapshot cannot tell which revisions came after it, so the user has to compare.
pub(super) fn restore(snapshot: &Path, flags: &FlagSet, bump: u64) -> Result<(), Failure> {
    super::quarantine::warn(snapshot);
    let revision = create_member(snapshot, flags, bump, |_| Ok(()))?;
    let message = "if clients have seen a higher revision than the restored one, restart them, or restore again with \
                   --mark-compacted and a --bump-revision that exceeds the difference";
    info(CALLER, message, json!({"revision": revision}));
    Ok(())
}

/// Creates the data directory and the log, with the revision raised by `bump`. Returns the revision. `check` gets
/// the path of the imported store, while the restore can still fail.
pub(super) fn create_member(
    snapshot: &Path,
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
        create_store(snapshot, &staged, flags, bump)?;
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

/// Creates the store from a snapshot. A copy of a Trilith store is first converted to a snapshot. Like a copy of
/// etcd's database, it has no hash, so it needs `--skip-hash-check`.
fn create_store(snapshot: &Path, db: &Path, flags: &FlagSet, bump: u64) -> Result<(), FillError> {
    let skip_hash_check = flags.bool("skip-hash-check");
    let options = Import { bump_revision: bump, ..import_options(db) };
    if kind(snapshot).map_err(FillError::Rejected)? != Kind::Store {
        return import_bolt(snapshot, &Import { skip_hash_check, ..options });
    }
    if !skip_hash_check {
        return Err(FillError::Rejected(Failure::error(HASH_MISSING)));
    }

    // Each reference has the checksum of its page. So a copy that mixes two checkpoints fails here or in the export.
    let with_advice = |failure: Failure| {
        Failure::error(format_args!(
            "{}\nIf this file was copied while its member was writing, copy it again, or use 'etcdctl snapshot save'",
            failure.text
        ))
    };
    let store = read_store(snapshot).map_err(with_advice).map_err(FillError::Rejected)?;
    // A new member writes one checkpoint before it serves clients. A restored store has two.
    let is_unused = store.checkpoint_info().previous_applied_index == 0
        && matches!(Header::read(&*disk(), snapshot), Ok(Some(header)) if !header.has_data);
    if store.applied().0 == 0 || is_unused {
        return Err(FillError::Rejected(Failure::error(format_args!(
            "{} is empty: its member stopped before the first checkpoint, so its data is only in its log, member/wal",
            snapshot.display()
        ))));
    }

    let exported = db.with_extension("restore.exported");
    let created = save_as_bolt(&store, &exported)
        .map_err(with_advice)
        .map_err(FillError::Interrupted)
        .and_then(|()| import_bolt(&exported, &options));
    // A leftover file does no harm: members ignore it.
    let _ = disk().remove(&exported);
    created?;

    print_err(format_args!(
        "{} is a member's store at revision {}. If the member was writing or had crashed, later revisions are missing",
        snapshot.display(),
        store.view().revision()
    ));
    Ok(())
}

pub(super) fn import_bolt(snapshot: &Path, options: &Import) -> Result<(), FillError> {
    let imported = open_bolt(snapshot).and_then(|file| import_with_progress(&file, options));
    let imported =
        imported.map_err(|error| match error {
            BoltError::HashMissing { .. } => FillError::Rejected(Failure::error(HASH_MISSING)),
            BoltError::Io { .. }
            | BoltError::Store(
                StoreError::Io { .. } | StoreError::Unreadable { .. } | StoreError::Full { .. },
            ) => FillError::Interrupted(Failure::error(error)),
            error => FillError::Rejected(Failure::error(error)),
        })?;
    for bucket in imported.skipped_buckets {
        info(CALLER, "skipped an unknown bucket", json!({"bucket": bucket}));
    }
    Ok(())
}
