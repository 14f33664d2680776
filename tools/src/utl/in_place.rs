//! `export --in-place`: converts a member's data directory to etcd's format. etcd then continues as the same member of
//! the same cluster.
//!
//! The log already has etcd's format, so it is kept. It may have entries that the store does not contain yet: etcd
//! applies them. The command adds three things:
//!
//! - a database with the content of the store;
//! - a snapshot record in the log for the last entry in the database. Every etcd starts from the newest such record;
//! - a snapshot file for the same entry. Releases up to 3.6 need it, and those up to 3.5 read the members from it.
//!
//! The last step renames the database over the store. Before this rename, the directory is a complete data directory
//! of Trilith, and afterwards one of etcd. So the command can be interrupted at any point and run again, without
//! losing data.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use trilith_disk::{File, Open};
use trilith_engine::Store;
use trilith_engine::bolt::Kind;
use trilith_proto::{raftpb, walpb};
use trilith_state::apply::{members, v2_store};
use trilith_wal::inspect::{self, Item};
use trilith_wal::label::Label;
use trilith_wal::repair::{NewLog, has_replaced_segments};
use trilith_wal::{Replay, Wal, WalError, segment_limit, snapshot_file};

use super::files::{disk, kind, open_bolt, open_store, opening_position, part_of, path_error, save_for_etcd};
use super::wal::open_log;
use crate::exit::Failure;
use crate::terminal::{print_err, print_out};

/// The name of the new database until it replaces the store. A member removes such a file when it starts.
const EXPORT_FILE: &str = "db.export";
/// The name of a store that a member has received from the leader, until it replaces the old store.
const RECEIVED_STORE_FILE: &str = "db.snap";
/// The suffix of databases that an etcd member has received from the leader. etcd assumes that they are complete.
const ETCD_RECEIVED_SUFFIX: &str = ".snap.db";

pub(super) fn export_in_place(data_dir: &str, wal_dir: &Path) -> Result<(), Failure> {
    let snap_dir = Path::new(data_dir).join("member").join("snap");
    let db = snap_dir.join("db");
    let _lock = lock(Path::new(data_dir), data_dir)?;
    super::quarantine::refuse_for_etcd(&db)?;

    match kind(&db)? {
        Kind::Store => {
            // The disk may have room for only one export, and the member needs that room after a failure.
            let remove_export = || remove(&snap_dir, |name| name == EXPORT_FILE);
            remove_export()?;
            if let Err(failure) = convert(Path::new(data_dir), &snap_dir, &db, wal_dir) {
                // The first error is the one to report.
                let _ = remove_export();
                return Err(failure);
            }
        }
        // The directory has already been converted. An etcd member locks only the database.
        _ => {
            drop(lock(&db, data_dir)?);
            open_bolt(&db).map_err(Failure::error)?;
        }
    }
    remove(&snap_dir, |name| name == RECEIVED_STORE_FILE)?;
    print_out(format!("{data_dir} is a data directory of etcd now\n").as_bytes())
}

/// Locks a data directory, or the database in it, like a running member.
fn lock(path: &Path, data_dir: &str) -> Result<Arc<dyn File>, Failure> {
    let file = disk().open(path, Open::ReadOnly).map_err(|error| path_error("open", path, &error))?;
    match file.lock() {
        Ok(()) => Ok(file),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Err(Failure::error(format_args!(
            "data directory {data_dir} is in use by another process; stop the member that runs on it first"
        ))),
        Err(error) => Err(path_error("lock", path, &error)),
    }
}

fn convert(data_dir: &Path, snap_dir: &Path, db: &Path, wal_dir: &Path) -> Result<(), Failure> {
    // Opening the store may convert it, which gives up a damaged last checkpoint. So the log is checked first.
    let (applied, applied_term) = opening_position(db)?;
    let (log, replay) = open_log(disk(), data_dir, wal_dir, (applied, applied_term))?;

    // No marker can take etcd back to an empty database, so it would look for that of the lost checkpoint.
    if applied.max(replay.after) == 0 && replay.snapshots.iter().any(|marker| marker.index() > 0) {
        return Err(Failure::error(format_args!(
            "the only checkpoint of {} is damaged; start the member once, so that it recovers the entries from \
             its log",
            db.display()
        )));
    }

    let store =
        if applied < replay.after { open_received_store(snap_dir, &replay)? } else { open_store(db)? };
    let new = snap_dir.join(EXPORT_FILE);
    save_for_etcd(&store, &new)?;
    let (index, term) = store.applied();
    if index > 0 {
        let stored = members::conf_state(store.view()).map_err(Failure::error)?;
        let conf_state = raftpb::ConfState { auto_leave: Some(false), ..stored };
        save_snapshot_file(snap_dir, &store, &conf_state)?;
        let marker = walpb::Snapshot { index: Some(index), term: Some(term), conf_state: Some(conf_state) };
        close_with_marker(log, wal_dir, &replay, marker)?;
    } else {
        drop(log);
    }

    // etcd would reuse these files for its next log segments, and read their old content as log entries.
    remove(wal_dir, |name| name.ends_with(".tmp"))?;
    remove(snap_dir, |name| name.ends_with(ETCD_RECEIVED_SUFFIX))?;

    // The database has no history id. A pending label fits both it and the store.
    for label in Label::list(&*disk(), wal_dir)? {
        Label { is_pending: true, ..label }.write(&*disk(), wal_dir)?;
    }
    let renamed = disk().rename(&new, db).and_then(|()| disk().sync_dir(snap_dir));
    renamed.map_err(|error| path_error("rename", &new, &error))?;
    Label::remove_all(&*disk(), wal_dir)?;
    segment_limit::set(&*disk(), wal_dir, None)?;

    // After a crash, the recorded commit index may lack acknowledged writes.
    let commit = replay.hard_state.commit().max(index);
    if replay.last_index > commit {
        print_err(format_args!(
            "Warning: the log does not record whether the entries after {commit} are committed. A normal start of \
             etcd is safe, but its --force-new-cluster would drop them. If you need that flag, start Trilith with \
             it, and then export again"
        ));
    }
    Ok(())
}

/// Records the snapshot that etcd starts from. If the earlier records would mislead etcd, a new log begins there.
fn close_with_marker(
    mut log: Wal,
    dir: &Path,
    replay: &Replay,
    marker: walpb::Snapshot,
) -> Result<(), WalError> {
    let index = marker.index();
    let hard_state = hard_state(replay, index, marker.term());
    log.append([], Some(&hard_state), true);
    log.append_snapshot(&marker);
    log.flush()?;
    drop(log);

    if misleads_etcd(dir, replay, index)? {
        let entries = replay.entries.iter().filter(|entry| entry.index() > index).cloned().collect();
        NewLog { metadata: replay.metadata, marker, entries, hard_state }.replace(&*disk(), dir, false)?;
    }
    Ok(())
}

/// Whether etcd would fail on the log or misread it, if it starts from a snapshot at this index.
fn misleads_etcd(dir: &Path, replay: &Replay, index: u64) -> Result<bool, WalError> {
    // etcd also verifies the segments that it does not need, as one chain of checksums.
    let mut misleads = has_replaced_segments(&*disk(), dir)?;
    inspect::items(&*disk(), dir, index, |_, _, item| {
        misleads |= match item {
            Item::Damage(_) => true,
            // etcd skips the entries up to the snapshot, and so misses that they have replaced a longer tail. Unless a
            // later entry replaces that tail again, etcd would revive it.
            Item::Entry(entry) => entry.index() > index && replay.last_index <= index,
            _ => false,
        };
        Ok::<(), WalError>(())
    })?;
    Ok(misleads)
}

/// Opens the store that was received from the leader, if the log continues after it. The member was stopped before it
/// could replace its old store.
fn open_received_store(snap_dir: &Path, replay: &Replay) -> Result<Store, Failure> {
    let path = snap_dir.join(RECEIVED_STORE_FILE);
    let store = open_store(&path)?;
    if store.applied().0 != replay.after {
        let (path, applied, after) = (path.display(), store.applied().0, replay.after);
        return Err(Failure::error(format_args!(
            "the log continues after a snapshot at index {after}, but {path} is at index {applied}"
        )));
    }
    Ok(store)
}

/// The newest hard state of the log, with a commit index that covers the whole store: all entries in the store are
/// committed. etcd ignores snapshot records beyond the commit index.
fn hard_state(replay: &Replay, index: u64, term: u64) -> raftpb::HardState {
    let mut state = replay.hard_state;
    state.commit = state.commit.max(Some(index));
    if state.term() < term {
        (state.term, state.vote) = (Some(term), Some(0));
    }
    state
}

/// Removes the files of a directory whose names match.
fn remove(dir: &Path, matches: impl Fn(&str) -> bool) -> Result<(), Failure> {
    let paths: Vec<PathBuf> = disk().list(dir).map_err(|error| path_error("open", dir, &error))?;
    for path in
        paths.iter().filter(|path| path.file_name().and_then(|name| name.to_str()).is_some_and(&matches))
    {
        disk().remove(path).map_err(|error| path_error("remove", path, &error))?;
    }
    disk().sync_dir(dir).map_err(|error| path_error("sync", dir, &error))
}

/// Writes the snapshot file for the last entry in the store.
fn save_snapshot_file(dir: &Path, store: &Store, conf_state: &raftpb::ConfState) -> Result<(), Failure> {
    let (index, term) = store.applied();
    let data = v2_store::encode(store.view()).map_err(Failure::error)?;
    let metadata = raftpb::SnapshotMetadata {
        conf_state: Some(conf_state.clone()),
        index: Some(index),
        term: Some(term),
    };
    let file = snapshot_file::encode(&raftpb::Snapshot { data: Some(data.into()), metadata: Some(metadata) });
    let path = dir.join(snapshot_file::name(term, index));
    // A partial file under the final name would count as damage. A member and the next export remove this one.
    let part = part_of(&dir.join(EXPORT_FILE));
    let written = disk().open(&part, Open::CreateNew).and_then(|open| {
        open.write_all_at(&file, 0)?;
        open.sync_data()?;
        disk().rename(&part, &path)
    });
    written.and_then(|()| disk().sync_dir(dir)).map_err(|error| path_error("write", &path, &error))
}
