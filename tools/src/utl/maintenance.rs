//! `defrag` and `migrate`: maintenance of the store of a stopped member.
//!
//! The content of the store does not change, except that `migrate` sets the storage version, and `defrag` finishes an
//! interrupted compaction. The store is locked meanwhile. Each step is atomic and durable, so the store remains intact
//! if the command is interrupted.

use std::path::{Path, PathBuf};

use serde_json::json;
use trilith_engine::bolt::Kind;
use trilith_engine::{Maintenance, RESERVE_BASE_BYTES, Store, TreeId, needs_conversion, read_buckets};
use trilith_gocompat::parse_int;

use super::files::{disk, kind, last_checkpoint_index, open_store, opening_position, store_options};
use crate::exit::Failure;
use crate::terminal::column_info as info;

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

fn require_store(path: &Path) -> Result<(), Failure> {
    match kind(path)? {
        Kind::Store => Ok(()),
        _ => Err(Failure::error(format_args!(
            "{} is not a Trilith store; use etcd's own etcdutl for it",
            path.display()
        ))),
    }
}

fn open(path: &Path) -> Result<Store, Failure> {
    require_store(path)?;
    // Only the member's log can show that the pages of that checkpoint are not needed for a salvage.
    if last_checkpoint_index(path) > opening_position(path)?.0 {
        return Err(Failure::error(format_args!(
            "the newest checkpoint of {} is damaged; start the member once, so that it recovers the entries from \
             its log, or run 'etcdutl salvage'",
            path.display()
        )));
    }

    let is_old = needs_conversion(&*disk(), path).unwrap_or(false);
    let store = open_store(path)?;
    if is_old {
        info(
            "etcdutl/convert",
            "converted the store; older releases cannot open it",
            json!({"path": path.display().to_string()}),
        );
    }

    // Without a plan, a checkpoint cuts off the member's reserve, and a full disk may never return it.
    store.plan_reserve(RESERVE_BASE_BYTES);
    Ok(store)
}

fn storage_version(path: &Path) -> Result<Option<String>, Failure> {
    require_store(path)?;
    let (_, root) = read_buckets(&store_options(disk(), path)).map_err(Failure::error)?;
    let version = root.view().get(TreeId::Meta, STORAGE_VERSION).map_err(Failure::error)?;
    Ok(version.map(|version| String::from_utf8_lossy(&version).into_owned()))
}

/// Shrinks the store's file as far as possible, and erases removed data from it.
pub(super) fn defrag(data_dir: &str) -> Result<(), Failure> {
    let path = store_file(data_dir);
    let failed = |why: &dyn std::fmt::Display| {
        Failure::error(format_args!("Failed to defragment etcd data[{data_dir}] ({why})"))
    };
    let mut store = open(&path).map_err(|failure| failed(&failure.text))?;
    let before = store.file_bytes();
    store.maintain(Maintenance::Defragment).map_err(|error| failed(&error))?;
    info(
        "etcdutl/defrag",
        "finished defragmenting directory",
        json!({
            "path": path.display().to_string(),
            "previous-db-size-bytes": before,
            "current-db-size-bytes": store.file_bytes(),
        }),
    );
    Ok(())
}

/// Sets the storage version that snapshots and exports of the store will have. etcd refuses those with a newer version
/// than its own. The rest of the content does not depend on the version.
pub(super) fn migrate(data_dir: &str, target: &str, force: bool) -> Result<(), Failure> {
    let path = store_file(data_dir);
    let minor = parse_minor(target)?;
    let wanted = (minor >= FIRST_MINOR).then(|| format!("3.{minor}.0"));
    if storage_version(&path)? == wanted {
        info("etcdutl/migrate", "storage version up-to-date", json!({"storage-version": target}));
        return Ok(());
    }

    if minor > LAST_MINOR && !force {
        return Err(Failure::error(format_args!(
            "cannot create migration plan: version \"{target}.0\" is not supported"
        )));
    }

    let mut store = open(&path)?;
    match &wanted {
        Some(version) => store.insert(TreeId::Meta, STORAGE_VERSION, version.as_bytes()),
        None => store.remove(TreeId::Meta, STORAGE_VERSION).map(drop),
    }
    .and_then(|()| store.checkpoint())
    .map_err(Failure::error)?;

    if minor > LAST_MINOR {
        info("etcdutl/migrate", "forcefully set storage version", json!({"storage-version": target}));
    } else {
        info("etcdutl/migrate", "updated storage version", json!({"new-storage-version": target}));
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
