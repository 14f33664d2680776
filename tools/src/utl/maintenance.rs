//! `defrag` and `migrate`: maintenance of the store of a stopped member.
//!
//! The content of the store does not change, except that `migrate` sets the storage version, and `defrag` finishes an
//! interrupted compaction. The store is locked meanwhile. Each step is atomic and durable, so the store remains intact
//! if the command is interrupted.

use std::path::{Path, PathBuf};

use trilith_engine::bolt::Kind;
use trilith_engine::{DefragmentProgress, RESERVE_BASE_BYTES, Store, StoreError, TreeId};
use trilith_gocompat::parse_int;

use super::files::{kind, open_store};
use crate::exit::Failure;
use crate::terminal::column_info as info;

/// The number of pages to relocate in one step.
const STEP_PAGES: usize = 1024;
/// The number of obsolete revisions to remove in one step.
const STEP_REVISIONS: usize = 4096;
/// The key of the storage version in the `meta` bucket.
const STORAGE_VERSION: &[u8] = b"storageVersion";
/// The first release (3.x) that has a storage version.
const FIRST_MINOR: u64 = 6;
/// The last release (3.x) that a store can be exported for.
const LAST_MINOR: u64 = 7;

/// The path of the store in a data directory.
pub(super) fn store_file(data_dir: &str) -> PathBuf {
    Path::new(data_dir).join("member").join("snap").join("db")
}

fn open(path: &Path) -> Result<Store, Failure> {
    match kind(path)? {
        Kind::Store => open_store(path),
        _ => Err(Failure::error(format_args!(
            "{} is not a Trilith store; use etcd's own etcdutl for it",
            path.display()
        ))),
    }
}

fn checkpoint(store: &mut Store) -> Result<(), StoreError> {
    store.publish();
    // Otherwise the checkpoint cuts off the member's reserve, and a full disk may never return it.
    store.plan_reserve(RESERVE_BASE_BYTES);

    while let Some(job) = store.begin_checkpoint() {
        match store.finish_checkpoint(job.run()?) {
            // It has released pages for the next attempt.
            Err(error) if error.is_no_space() && !store.no_space() => {}
            result => return result.map(drop),
        }
    }
    Ok(())
}

/// Shrinks the store's file as far as possible, and erases removed data from it.
pub(super) fn defrag(data_dir: &str) -> Result<(), Failure> {
    let path = store_file(data_dir);
    let failed = |why: &dyn std::fmt::Display| {
        Failure::error(format_args!("Failed to defragment etcd data[{data_dir}] ({why})"))
    };
    let mut store = open(&path).map_err(|failure| failed(&failure.text))?;
    let before = store.file_bytes();
    defragment(&mut store).map_err(|error| failed(&error))?;
    info("etcdutl/defrag", "finished defragmenting directory", |line| {
        line.text("path", &path.display().to_string());
        line.plain("previous-db-size-bytes", before);
        line.plain("current-db-size-bytes", store.file_bytes());
    });
    Ok(())
}

fn defragment(store: &mut Store) -> Result<(), StoreError> {
    store.begin_defragment();
    while let Some(progress) = store.poll_defragment() {
        match progress {
            DefragmentProgress::Done(result) => result?,
            DefragmentProgress::AwaitsCompaction => _ = store.compact_step(STEP_REVISIONS)?,
            DefragmentProgress::AwaitsSweep => sweep(store)?,
            _ => {}
        }

        store.publish();
        if let Some(scan) = store.begin_shrink_scan() {
            store.finish_shrink_scan(scan.run());
        }
        store.shrink_step(STEP_PAGES)?;
        if store.shrink_wants_checkpoint() || store.compaction_awaits_checkpoint() {
            checkpoint(store)?;
        }
    }
    checkpoint(store)
}

/// Frees the pages that repairs have leaked.
fn sweep(store: &mut Store) -> Result<(), StoreError> {
    if let Some(mut sweep) = store.begin_sweep() {
        sweep.run(u64::MAX);
        store.finish_sweep(sweep);
    }
    while store.repair_wants_checkpoint() {
        checkpoint(store)?;
    }
    let failed = || StoreError::Inconsistent("cannot find its unused pages; run etcdutl verify".to_owned());
    store.repair_is_settled().then_some(()).ok_or_else(failed)
}

/// Sets the storage version that snapshots and exports of the store will have. etcd refuses those with a newer version
/// than its own. The rest of the content does not depend on the version.
pub(super) fn migrate(data_dir: &str, target: &str, force: bool) -> Result<(), Failure> {
    let path = store_file(data_dir);
    let minor = parse_minor(target)?;
    let mut store = open(&path)?;

    let current = store.view().get(TreeId::Meta, STORAGE_VERSION).map_err(Failure::error)?;
    let current = current.map(|version| String::from_utf8_lossy(&version).into_owned());
    let wanted = (minor >= FIRST_MINOR).then(|| format!("3.{minor}.0"));
    if current == wanted {
        info("etcdutl/migrate", "storage version up-to-date", |line| line.text("storage-version", target));
        return Ok(());
    }

    if minor > LAST_MINOR && !force {
        return Err(Failure::error(format_args!(
            "cannot create migration plan: version \"{target}.0\" is not supported"
        )));
    }

    match &wanted {
        Some(version) => store.insert(TreeId::Meta, STORAGE_VERSION, version.as_bytes()),
        None => store.remove(TreeId::Meta, STORAGE_VERSION).map(drop),
    }
    .and_then(|()| checkpoint(&mut store))
    .map_err(Failure::error)?;

    if minor > LAST_MINOR {
        info("etcdutl/migrate", "forcefully set storage version", |line| {
            line.text("storage-version", target)
        });
    } else {
        info("etcdutl/migrate", "updated storage version", |line| line.text("new-storage-version", target));
    }
    Ok(())
}

/// Parses a target version 3.Y with Y of at least 5. Returns Y.
fn parse_minor(target: &str) -> Result<u64, Failure> {
    let Some((major, minor)) = target.split_once('.').filter(|(_, minor)| !minor.contains('.')) else {
        return Err(Failure::bad_args(format_args!(
            "wrong target version format, expected \"X.Y\", got {target:?}"
        )));
    };
    let number = |text| parse_int(text, 10);
    let (major, minor) = number(major)
        .and_then(|major| Ok((major, number(minor)?)))
        .map_err(|reason| Failure::bad_args(format_args!("failed to parse target version: {reason}")))?;
    match (major, minor) {
        (..3, _) | (3, ..5) => {
            Err(Failure::bad_args(format_args!("target version {target:?} not supported. Minimal \"3.5\"")))
        }
        (3, minor) => Ok(minor.unsigned_abs()),
        _ => Err(Failure::error(
            "cannot create migration plan: changing major storage version is not supported",
        )),
    }
}
