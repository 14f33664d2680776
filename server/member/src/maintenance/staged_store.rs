//! The files of a snapshot installation: builds a staged store beside the current one, and renames it into place.
//!
//! Invariant: a staged store replaces the current one only after the log has a durable marker for its snapshot. So a
//! crash leaves either the old store with a matching log, or the marker and a complete staged store, which [`recover`]
//! renames.

use std::path::{Path, PathBuf};

use trilith_disk::Disk;
use trilith_engine::{BUCKETS, Store, StoreError, TreeId, consume_image, is_image, read_back};
use trilith_proto::raftpb::SnapshotMetadata;
use trilith_proto::walpb;
use trilith_state::membership;

use crate::config::Config;
use crate::error::{Fatal, FileError, InstallError};
use crate::storage::{self, RECEIVED_DB_SUFFIX, stored_snapshot};

pub(crate) const FILE_NAME: &str = "db.snap";
/// The files of an interrupted `etcdutl export --in-place`. That command locks the data directory, as a member does.
const EXPORT_FILE_NAMES: [&str; 2] = ["db.export", "db.export.part"];

fn staged_path(config: &Config) -> PathBuf {
    config.snap_dir().join(FILE_NAME)
}

pub(crate) fn exists(config: &Config) -> bool {
    config.disk.exists(&staged_path(config))
}

/// Builds a durable staged store from a received database, and deletes that database. `v2_store` is the data of the
/// MsgSnap, if there was one.
pub(crate) fn build(
    config: &Config,
    snapshot: &SnapshotMetadata,
    v2_store: &[u8],
) -> Result<(), InstallError> {
    let disk = &config.disk;
    let result = convert(config, snapshot, v2_store);
    if result.is_err() {
        // The first error is the one to report.
        let _ = storage::remove_if_exists(disk.as_ref(), &staged_path(config));
    }
    remove_received(disk.as_ref(), &config.snap_dir(), snapshot.index());
    result
}

/// Turns the received image or bbolt file into the staged store, and checks that it is the announced one.
fn convert(config: &Config, snapshot: &SnapshotMetadata, v2_store: &[u8]) -> Result<(), InstallError> {
    discard(config)?;
    let received = stored_snapshot(&config.snap_dir(), snapshot.index());
    let has_image = is_image(config.disk.as_ref(), &received).map_err(FileError::at(&received))?;
    if has_image {
        stage_image(config, &received)?;
    } else {
        storage::import_received(config, &received, &staged_path(config))?;
    }

    let mut store = open_imported(config)?;
    check_index(&store, snapshot)?;
    membership::adopt_snapshot(&mut store, v2_store, snapshot.conf_state.as_ref())?;
    // The database may lack the term. This also leaves the store with two complete checkpoints.
    storage::seal_import(&mut store, snapshot.index(), snapshot.term(), storage::history_id(config)?)?;

    // If the disk has lost one of those writes, the leader can still send another snapshot. After the rename, a store
    // that does not load would end the member.
    drop(store);
    let store = storage::open_store(config, &staged_path(config))?;
    if has_image {
        read_small_buckets(&store)?;
    } else {
        // The sender may be etcd, which cannot repair a page later.
        read_back::store(&store)?;
    }
    check_index(&store, snapshot)
}

/// Reads what the core loads when it switches to a store. Damage elsewhere is repaired while the member runs.
fn read_small_buckets(store: &Store) -> Result<(), StoreError> {
    for (_, tree) in BUCKETS.into_iter().filter(|(_, tree)| *tree != TreeId::Key) {
        let mut cursor = store.view().seek(tree, b"")?;
        while cursor.value()?.is_some() {
            cursor.next()?;
        }
    }
    Ok(())
}

fn check_index(store: &Store, snapshot: &SnapshotMetadata) -> Result<(), InstallError> {
    let (applied, _) = store.applied();
    if applied != snapshot.index() {
        return Err(InstallError::IndexMismatch { snapshot: snapshot.index(), database: applied });
    }
    Ok(())
}

/// Creates the staged store from a Trilith member's image. As in an import, it gets its name when it is complete.
fn stage_image(config: &Config, image: &Path) -> Result<(), InstallError> {
    let (disk, incomplete) = (config.disk.as_ref(), config.snap_dir().join(format!("{FILE_NAME}.import")));
    if let Err(error) = consume_image(disk, image, &incomplete) {
        // The first error is the one to report.
        let _ = storage::remove_if_exists(disk, &incomplete);
        return Err(error.into());
    }
    Ok(storage::rename(config, &incomplete, &staged_path(config))?)
}

fn open_imported(config: &Config) -> Result<Store, StoreError> {
    trilith_failpoint::plant!("bugHalfSnapshot", open_without_last_revision(config));
    storage::open_store(config, &staged_path(config))
}

/// Renames the staged store over the current one, and opens it.
pub(crate) fn activate(config: &Config) -> Result<Store, InstallError> {
    trilith_failpoint::hit("applyBeforeOpenSnapshot");
    storage::rename(config, &staged_path(config), &config.store_path())?;
    let store = storage::open_store(config, &config.store_path())?;
    if config.lock_memory
        && let Err(error) = store.lock_in_memory()
    {
        log::warn!(error:%; "failed to lock the new store in memory after a snapshot; check ulimit -l");
    }

    log::info!("applySnapshot: opened snapshot backend");
    trilith_failpoint::hit("applyAfterOpenSnapshot");
    Ok(store)
}

/// Deletes the staged store, if there is one.
pub(crate) fn discard(config: &Config) -> Result<(), FileError> {
    storage::remove_if_exists(config.disk.as_ref(), &staged_path(config))
}

/// Deletes a received database. A failure only wastes space until the next start.
pub(super) fn remove_received(disk: &dyn Disk, snap_dir: &Path, index: u64) {
    if let Err(FileError { path, error }) = storage::remove_if_exists(disk, &stored_snapshot(snap_dir, index))
    {
        log::warn!(error:%, path:% = path.display(); "failed to remove a snapshot's file; the next start removes it");
    }
}

/// At startup, completes an interrupted installation if the log has its marker, and deletes all leftovers. Returns the
/// store to use.
pub(crate) fn recover(
    config: &Config,
    mut store: Store,
    markers: &[walpb::Snapshot],
) -> Result<Store, Fatal> {
    let staged = staged_path(config);
    if config.disk.exists(&staged) {
        let has_marker = |index, term| {
            markers.iter().any(|marker| (marker.index, marker.term) == (Some(index), Some(term)))
        };
        match storage::open_store(config, &staged).map(|staged| staged.applied()) {
            Ok((index, term)) if index > store.applied().0 && has_marker(index, term) => {
                log::info!("consistent-index" = store.applied().0, "snapshot-index" = index;
                    "Recovering from snapshot backend");
                drop(store);
                storage::rename(config, &staged, &config.store_path())?;
                store = storage::open_store(config, &config.store_path())?;
            }
            // The conversion of an older format lacks room. The log may need this store, so it must stay.
            Err(error) if error.is_no_space() => {
                log::warn!(
                    "only the received snapshot has the old format, so the previous release no longer starts"
                );
                return Err(error.into());
            }
            _ => {}
        }
    }

    remove_leftovers(config)?;
    Ok(store)
}

/// Deletes the files of an interrupted installation, except for a transfer that can resume.
pub(crate) fn remove_leftovers(config: &Config) -> Result<(), FileError> {
    discard(config)?;
    remove_unstaged(config)
}

/// Deletes the received, half-imported and half-exported databases, which no start uses.
pub(crate) fn remove_unstaged(config: &Config) -> Result<(), FileError> {
    let disk = config.disk.as_ref();
    let dir = config.snap_dir();
    for path in disk.list(&dir).map_err(FileError::at(&dir))? {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_import = name.starts_with(&format!("{FILE_NAME}.import"));
        if is_import || name.ends_with(RECEIVED_DB_SUFFIX) || EXPORT_FILE_NAMES.contains(&&*name) {
            disk.remove(&path).map_err(FileError::at(&path))?;
        }
    }
    Ok(())
}

/// The planted bug of [`open_imported`].
fn open_without_last_revision(config: &Config) -> Result<Store, StoreError> {
    let mut store = storage::open_store(config, &staged_path(config))?;
    let last = store.view().last(TreeId::Key)?.key().map(<[u8]>::to_vec);
    store.remove(TreeId::Key, &last.unwrap_or_default())?;
    Ok(store)
}
