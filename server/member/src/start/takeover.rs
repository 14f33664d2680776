//! The first start on an etcd data directory: converts its database to a store, and keeps its log.
//!
//! The store is built beside the database, and takes its name once it is durable, has been read back and matches the
//! log. The database is kept under another name. All checks come before the first rename. A crash leaves either etcd's
//! directory unchanged, or a complete store that the next start only has to rename.
//!
//! The member keeps its ids, log, term and vote, so it can replace a member of a running cluster. Entries that the
//! database lacks are applied once they are known to be committed; until then a new leader may overwrite them.

use std::path::{Path, PathBuf};

use trilith_disk::Open;
use trilith_engine::bolt::{BoltError, BoltFile, Imported, Kind, kind_of};
use trilith_engine::{Store, read_back};
use trilith_state::apply::members;
use trilith_wal::{Replay, Wal};

use super::history::has_blank_database;
use super::old_members::{OldMembers, term_in_log};
use super::v2_nodes::V2Nodes;
use crate::config::{Config, ETCD_BACKUP_NAME};
use crate::error::{Fatal, FileError, StartError, TakeoverError};
use crate::storage::{self, stored_snapshot};

/// The store's name until it replaces the database.
const STAGED_NAME: &str = "db.trilith";

/// Converts the file at the store's path if it is an etcd database.
pub(super) fn convert_if_needed(config: &Config) -> Result<(), Fatal> {
    let (disk, path) = (config.disk.as_ref(), &config.store_path());
    let staged = path.with_file_name(STAGED_NAME);
    if !disk.exists(path) {
        if disk.exists(&staged) {
            log::info!(
                "finishing the conversion of etcd's database, which was interrupted before its last step"
            );
            storage::rename(config, &staged, path)?;
        }
        return Ok(());
    }
    if kind_of(disk, path).map_err(FileError::at(path))? != Kind::Bolt {
        return Ok(());
    }

    // A running etcd holds this lock. Keep it until the conversion is complete.
    let database = disk.open(path, Open::ReadOnly).map_err(FileError::at(path))?;
    database.lock().map_err(FileError::at(path))?;

    let backup = unused_backup_path(config);
    if !Wal::exists(disk, &config.log_dir()) && has_blank_database(disk, &config.snap_dir()) {
        log::info!("kept-as":% = backup.display(); "setting aside the blank database of a failed start of etcd");
        return Ok(storage::rename(config, path, &backup)?);
    }

    log::info!(
        database:% = path.display(), "kept-as":% = backup.display();
        "converting etcd's database to Trilith's format; the original is kept"
    );
    let (applied, revision) = build_store(config, &staged).map_err(|error| {
        // The first error is the one to report.
        let _ = storage::remove_if_exists(disk, &staged);
        StartError::Takeover { database: path.clone(), error: Box::new(error) }
    })?;

    // After a crash between the two renames, the next start finds only the staged store, and completes them.
    storage::rename(config, path, &backup)?;
    storage::rename(config, &staged, path)?;
    log::info!(revision, "applied-index" = applied; "converted etcd's database");
    Ok(())
}

/// A free name for etcd's database, so that the one from an earlier conversion is never overwritten.
fn unused_backup_path(config: &Config) -> PathBuf {
    let names =
        (1..).map(|n| if n == 1 { ETCD_BACKUP_NAME.to_owned() } else { format!("{ETCD_BACKUP_NAME}.{n}") });
    let mut paths = names.map(|name| config.snap_dir().join(name));
    paths.find(|path| !config.disk.exists(path)).expect("the sequence of names is infinite")
}

/// etcd's log, and the database from which it continues.
struct Source {
    replay: Replay,
    database: PathBuf,
    old_members: OldMembers,
}

/// Builds a durable store at `path`. Returns its applied index and its revision.
fn build_store(config: &Config, path: &Path) -> Result<(u64, i64), TakeoverError> {
    storage::remove_if_exists(config.disk.as_ref(), path)?;
    let Source { replay, database, old_members } = open_source(config)?;
    let Imported { applied: (applied, stored_term), revision, .. } =
        import_with_progress(config, &database, path)?;
    if applied < replay.after {
        return Err(TakeoverError::Gap { database, applied, log_after: replay.after });
    }

    let mut store = Store::open(storage::store_options(config, path))?;
    old_members.replay_into(&mut store, config, &replay, applied)?;

    let term = term_in_log(&replay, applied).or(Some(stored_term).filter(|term| *term > 0));
    let term = term.ok_or(TakeoverError::MissingEntry(applied))?;

    let member_id = replay.metadata.node_id;
    if members::is_removed(store.view(), member_id)? {
        return Err(TakeoverError::Removed(member_id));
    }
    if applied > 0 && members::list(store.view())?.is_empty() {
        return Err(TakeoverError::NoMembers);
    }

    storage::seal_import(&mut store, applied, term, storage::history_id(config)?)?;

    // The operator deletes etcd's database afterwards, and a sole member has no peer to repair the store from.
    drop(store);
    read_back::store(&Store::open(storage::store_options(config, path))?)?;
    Ok((applied, revision))
}

/// Reads the log and finds its database. If etcd stopped right after it logged a leader's snapshot, that is the
/// snapshot's database, which has not replaced the old one yet.
fn open_source(config: &Config) -> Result<Source, TakeoverError> {
    let (disk, snap_dir, database) = (config.disk.as_ref(), config.snap_dir(), config.store_path());
    if !Wal::exists(disk, &config.log_dir()) {
        return Err(TakeoverError::MissingLog(config.log_dir()));
    }

    check_v2_store(config)?;

    let (applied, _) = BoltFile::open(disk, &database)?.applied()?;
    let old_members = OldMembers::find(disk, &snap_dir, &config.log_dir(), applied)?;
    // etcd may come back after a failed conversion. It would take a recycled segment, with its old records, for an
    // empty one.
    let without_recycling = Config { max_wals: 0, ..config.clone() };
    let (_, replay) = storage::open_log(&without_recycling, applied, applied - old_members.index)?;
    let log_after = replay.after;
    if log_after <= applied {
        return Ok(Source { replay, database, old_members });
    }

    let snapshot = stored_snapshot(&snap_dir, log_after);
    if !disk.exists(&snapshot) {
        return Err(TakeoverError::MissingSnapshot { snapshot, applied, log_after });
    }
    log::info!(database:% = snapshot.display();
        "etcd was stopped while it installed a snapshot; converting the snapshot's database instead");
    let old_members = OldMembers::find(disk, &snap_dir, &config.log_dir(), log_after)?;
    Ok(Source { replay, database: snapshot, old_members })
}

/// Refuses to leave the data of v2 clients behind, unless the operator has allowed that.
fn check_v2_store(config: &Config) -> Result<(), TakeoverError> {
    let nodes = V2Nodes::read(config.disk.as_ref(), &config.snap_dir(), &config.log_dir())?;
    if nodes.is_empty() {
        return Ok(());
    }
    if !config.discards_v2_store {
        return Err(TakeoverError::V2Store(nodes.summary()));
    }
    log::warn!(
        "discarding etcd's v2 store, as --trilith-discard-v2-store allows; it holds {}",
        nodes.summary()
    );
    Ok(())
}

fn import_with_progress(config: &Config, from: &Path, to: &Path) -> Result<Imported, BoltError> {
    let mut logged_tenths = 0;
    storage::import(config, from, to, &mut |done, total| {
        let tenths = done * 10 / total.max(1);
        if tenths > logged_tenths {
            logged_tenths = tenths;
            log::info!("converting etcd's database: {}%", tenths * 10);
        }
    })
}
