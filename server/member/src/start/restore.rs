//! Turns an imported store into a member of a new cluster, and finds the files of a restore that did not finish.
//!
//! The store gets its membership and its history id under a staging name. The log follows, labelled with that id. One
//! rename then completes the restore. Until then no member starts, and the id proves which log may be deleted.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use prost::Message;
use trilith_disk::{Disk, Open};
use trilith_engine::{Header, KeyRange, Store, StoreError, View};
use trilith_proto::{raftpb, walpb};
use trilith_raft::FOUNDING_TERM;
use trilith_state::apply::members::{self, Member};
use trilith_state::membership;
use trilith_wal::label::{Label, Origin};
use trilith_wal::{EntryRef, IoChoice, Metadata, Wal, segment_limit};

use super::history::RESTORING_STORE_NAME;
use super::history::inspect::LogStart;
use crate::config::DEFAULT_MAX_REQUEST_BYTES;
use crate::error::{Fatal, FileError};
use crate::storage;

/// The memory for the staged store, of which only the membership changes.
const STORE_MEMORY_BYTES: usize = 8 << 20;
/// The highest term that a restore sets. Later terms still fit the signed integers of some clients.
const TERM_MAX: u64 = 1 << 62;
/// How the names of the temporary files from which a staged store is built begin.
const IMPORT_PREFIXES: [&str; 2] = ["db.restore.import", "db.restore.exported"];
/// An empty file that keeps a member from starting while a restore has no other files.
const MARKER_NAME: &str = "db.restore.begun";
/// The files of a new log, besides its label and its limit on segments.
const NEW_LOG_FILES: [&str; 3] = ["0000000000000000-0000000000000000.wal", "first.new", "0.tmp"];

/// The member that a restore creates.
#[derive(Debug, Clone, Copy)]
pub struct NewMember<'a> {
    /// Its data directory, which has the imported store at [`staged_path`].
    pub data_dir: &'a Path,
    /// The directory for its log.
    pub log_dir: &'a Path,
    /// The size of a log segment.
    pub segment_bytes: u64,
    /// The id of the new cluster.
    pub cluster_id: u64,
    /// Its own id.
    pub member_id: u64,
    /// All members, sorted by id. They are voters.
    pub members: &'a [Member],
    /// A random number, which pairs the store with the log.
    pub history: u64,
    /// By how much the import has raised the revision.
    pub bump: u64,
}

/// The path to which the caller of [`complete`] imports the snapshot.
pub fn staged_path(data_dir: &Path) -> PathBuf {
    snap_dir(data_dir).join(RESTORING_STORE_NAME)
}

fn snap_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("member/snap")
}

/// Durably records that a restore has begun. No member starts until [`unmark`].
pub fn mark(disk: &dyn Disk, data_dir: &Path) -> Result<(), FileError> {
    let marker = snap_dir(data_dir).join(MARKER_NAME);
    disk.open(&marker, Open::OpenOrCreate).map_err(FileError::at(&marker))?;
    sync_parent(disk, &marker)
}

/// Durably removes the record of [`mark`], if there is one.
pub fn unmark(disk: &dyn Disk, data_dir: &Path) -> Result<(), FileError> {
    let marker = snap_dir(data_dir).join(MARKER_NAME);
    if !disk.exists(&marker) {
        return Ok(());
    }
    disk.remove(&marker).map_err(FileError::at(&marker))?;
    sync_parent(disk, &marker)
}

/// Durably makes a member of the staged store, and returns its revision. The log directory must hold no log.
///
/// # Errors
/// A file cannot be written. [`Unfinished`] then finds what remains, as it does after a crash.
pub fn complete(disk: &Arc<dyn Disk>, member: &NewMember<'_>) -> Result<i64, Fatal> {
    let staged = staged_path(member.data_dir);
    let mut store = Store::open(trilith_engine::Options {
        path: staged.clone(),
        disk: Arc::clone(disk),
        cache_bytes: STORE_MEMORY_BYTES,
        os_cache_bytes: u64::MAX,
        dirty_bytes_max: STORE_MEMORY_BYTES,
        compress: true,
    })?;
    let revision = store.view().revision();
    let term = starting_term(&store, member.bump)?;

    let history = member.history.max(1);
    membership::replace(&mut store, member.members)?;
    storage::seal_import(&mut store, member.members.len() as u64, FOUNDING_TERM, history)?;
    drop(store);

    disk.create_dir_all(member.log_dir).map_err(FileError::at(member.log_dir))?;
    Label { history, origin: Origin::Restored, is_pending: false }.write(&**disk, member.log_dir)?;
    limit_segments(&**disk, member)?;
    create_log(disk, member, term)?;

    rename(&**disk, &staged, &staged.with_file_name("db"))?;
    Ok(revision)
}

/// The revision to which the last bump of this data has led; 0 if there was none.
pub fn last_bump(view: View<'_>) -> Result<i64, StoreError> {
    // A bump writes the empty key, which no client can change.
    let found = view.keys(KeyRange { start: b"", end: Some(b"\0") }, 0)?.next().transpose()?;
    Ok(found.map_or(0, |found| found.modified.main))
}

/// The term of the first hard state. A bump raises it, because clients such as Patroni shun members whose term has
/// fallen. It depends only on the data and the bump, so all hosts agree on it.
fn starting_term(store: &Store, bump: u64) -> Result<u64, StoreError> {
    // The snapshot itself may have been written with a bump.
    let revision = store.view().revision();
    if bump == 0 && last_bump(store.view())? != revision {
        return Ok(FOUNDING_TERM);
    }

    // With the revision as a floor, a restore that outbids the revision of an earlier one also outbids its term.
    let bumped = store.applied().1.saturating_add(bump);
    Ok(bumped.max(revision.unsigned_abs()).min(TERM_MAX))
}

/// Gives the log the segments that a new member with the default flags would get, so that a member's own snapshot fits
/// on its disk again.
fn limit_segments(disk: &dyn Disk, member: &NewMember<'_>) -> Result<(), Fatal> {
    let staged = staged_path(member.data_dir);
    let capacity = disk.open(&staged, Open::ReadOnly).map_err(FileError::at(&staged))?.usage().capacity;
    let limit = storage::shared_disk_segment_limit(capacity, member.segment_bytes, DEFAULT_MAX_REQUEST_BYTES);
    let shares_disk = member.log_dir == member.data_dir.join("member/wal");
    Ok(segment_limit::set(disk, member.log_dir, limit.filter(|_| shares_disk))?)
}

/// Creates the log: a committed entry for each member, and a snapshot marker for the store. These keep the first term,
/// by which a start recognises a restore.
fn create_log(disk: &Arc<dyn Disk>, member: &NewMember<'_>, term: u64) -> Result<(), Fatal> {
    let options = trilith_wal::Options {
        dir: member.log_dir.to_owned(),
        disk: Arc::clone(disk),
        io: IoChoice::Sync,
        segment_bytes: member.segment_bytes,
        fsync: true,
        max_segments: 0,
    };
    let mut log =
        Wal::create(options, Metadata { node_id: member.member_id, cluster_id: member.cluster_id })?;

    let changes: Vec<Vec<u8>> = member.members.iter().map(encode_addition).collect();
    let entries = (1..).zip(&changes).map(|(index, data)| EntryRef {
        kind: raftpb::EntryType::EntryConfChange,
        term: FOUNDING_TERM,
        index,
        data,
    });
    let commit = Some(changes.len() as u64);
    let voters: Vec<u64> = member.members.iter().map(|voter| voter.id).collect();
    let hard_state = raftpb::HardState { term: Some(term), vote: voters.first().copied(), commit };
    log.append(entries, Some(&hard_state), true);

    let conf_state = Some(raftpb::ConfState { voters, auto_leave: Some(false), ..Default::default() });
    log.append_snapshot(&walpb::Snapshot { index: commit, term: Some(FOUNDING_TERM), conf_state });
    log.flush()?;
    Ok(())
}

fn encode_addition(member: &Member) -> Vec<u8> {
    let change = raftpb::ConfChange {
        id: None,
        r#type: Some(raftpb::ConfChangeType::ConfChangeAddNode as i32),
        node_id: Some(member.id),
        context: Some(members::encode(member).into()),
    };
    change.encode_to_vec()
}

/// The files that provably belong to a restore which has not finished. That restore may still be running, so the
/// caller must lock the directories before it looks for files to discard.
#[derive(Debug, Default)]
pub struct Unfinished {
    /// In the order of their removal: each file is the proof for those before it.
    files: Vec<PathBuf>,
    /// A store that an older release has given its final name before it failed to create the log.
    early_store: Option<PathBuf>,
    /// The file of [`mark`], which outlasts the others.
    marker: Option<PathBuf>,
}

impl Unfinished {
    /// Examines both directories. Changes nothing.
    pub fn find(disk: &dyn Disk, data_dir: &Path, log_dir: &Path) -> Result<Unfinished, Fatal> {
        let staged = staged_path(data_dir);
        let store = staged.with_file_name("db");
        let inner_log_dir = data_dir.join("member/wal");
        let marker = Some(staged.with_file_name(MARKER_NAME)).filter(|marker| disk.exists(marker));
        if disk.exists(&store) {
            let older = Unfinished::of_older_release(disk, store, log_dir, &inner_log_dir)?;
            return Ok(Unfinished { marker, ..older });
        }

        // The earlier attempt may have been made without --wal-dir.
        let history = unused_store_id(disk, &staged)?;
        let mut files = Vec::new();
        for dir in [log_dir, &inner_log_dir] {
            let Some(label) = restore_label(disk, dir)? else { continue };
            let log = LogStart::read(disk, dir);
            let is_own = history == Some(label.history);
            if !Wal::exists(disk, dir) || log.is_cut_short() || (is_own && log.has_only_first_term()) {
                files.extend(log_files(disk, dir)?);
            } else if is_own {
                // A member has run on this pair, so the operator has renamed its store.
                return Ok(Unfinished::default());
            }
        }

        files.extend(files_with_prefix(disk, &snap_dir(data_dir), &IMPORT_PREFIXES)?);
        files.extend(history.map(|_| staged));
        Ok(Unfinished { files, early_store: None, marker })
    }

    /// Only the label proves that the log was to be in `log_dir`. Without it, the log may be complete, and elsewhere.
    fn of_older_release(
        disk: &dyn Disk,
        store: PathBuf,
        log_dir: &Path,
        inner_log_dir: &Path,
    ) -> Result<Unfinished, Fatal> {
        let Some(label) = restore_label(disk, log_dir)? else { return Ok(Unfinished::default()) };
        let lacks_log = |dir| !Wal::exists(disk, dir) || LogStart::read(disk, dir).is_cut_short();
        let staged = store.with_file_name(RESTORING_STORE_NAME);
        let is_unfinished = unused_store_id(disk, &store)? == Some(label.history)
            && lacks_log(log_dir)
            && lacks_log(inner_log_dir);
        if !is_unfinished || disk.exists(&staged) {
            return Ok(Unfinished::default());
        }

        let mut files = log_files(disk, log_dir)?;
        files.push(staged);
        Ok(Unfinished { files, early_store: Some(store), marker: None })
    }

    /// All its paths. There are none unless a restore is unfinished.
    pub fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.early_store.iter().chain(&self.files).chain(&self.marker)
    }

    /// Durably removes the files, except that of [`mark`]. After a crash in between, the rest is found again.
    pub fn discard(self, disk: &dyn Disk) -> Result<(), FileError> {
        // A running restore of an older release locks its files, but not the directories.
        for path in self.paths().filter(|path| disk.exists(path)) {
            disk.open(path, Open::Existing).and_then(|file| file.lock()).map_err(FileError::at(path))?;
        }

        if let Some(store) = &self.early_store {
            rename(disk, store, &store.with_file_name(RESTORING_STORE_NAME))?;
        }
        // The two log directories may be the same one, so a file may be listed twice.
        for path in self.files.iter().filter(|path| disk.exists(path)) {
            disk.remove(path).map_err(FileError::at(path))?;
            sync_parent(disk, path)?;
        }
        Ok(())
    }
}

/// The history id of a store that is as an import or a restore has left it; an import leaves 0. None for other files.
fn unused_store_id(disk: &dyn Disk, path: &Path) -> Result<Option<u64>, FileError> {
    if !disk.exists(path) {
        return Ok(None);
    }
    let header = Header::read(disk, path).map_err(FileError::at(path))?;
    let is_unused =
        |header: &Header| header.history == 0 || header.applied == (header.members, FOUNDING_TERM);
    Ok(header.filter(is_unused).map(|header| header.history))
}

/// The only label of a directory, if a restore has written it.
fn restore_label(disk: &dyn Disk, dir: &Path) -> Result<Option<Label>, Fatal> {
    Ok(match Label::list(disk, dir)?[..] {
        [label] if label.origin == Origin::Restored && !label.is_pending => Some(label),
        _ => None,
    })
}

/// The files that a restore creates in a log directory, with the label last.
fn log_files(disk: &dyn Disk, dir: &Path) -> Result<Vec<PathBuf>, FileError> {
    let mut files = NEW_LOG_FILES.map(|name| dir.join(name)).to_vec();
    files.extend(files_with_prefix(disk, dir, &[segment_limit::PREFIX])?);
    files.extend(files_with_prefix(disk, dir, &[trilith_wal::label::PREFIX])?);
    Ok(files)
}

fn files_with_prefix(disk: &dyn Disk, dir: &Path, prefixes: &[&str]) -> Result<Vec<PathBuf>, FileError> {
    if !disk.exists(dir) {
        return Ok(Vec::new());
    }
    let mut paths = disk.list(dir).map_err(FileError::at(dir))?;
    paths.retain(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        prefixes.iter().any(|prefix| name.starts_with(prefix))
    });
    Ok(paths)
}

fn rename(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), FileError> {
    disk.rename(from, to).map_err(FileError::at(from))?;
    sync_parent(disk, to)
}

fn sync_parent(disk: &dyn Disk, path: &Path) -> Result<(), FileError> {
    let dir = path.parent().expect("the path was joined to a directory");
    disk.sync_dir(dir).map_err(FileError::at(dir))
}
