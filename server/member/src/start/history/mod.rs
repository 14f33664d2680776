//! Keeps a store from replaying the log of another history.
//!
//! A *history* begins with a member's first start or with a restore, and has a random id. The store has it in its meta
//! page, and the log directory in its [`Label`]. Files of etcd and of older releases get an id at their first start;
//! until then, the form in which a restore leaves them is the evidence.
//!
//! This file decides, and writes nothing. `bind` acts on the decision.

pub(super) mod bind;
pub(super) mod inspect;

use std::path::Path;

use trilith_disk::Disk;
use trilith_wal::Wal;
use trilith_wal::label::{Label, Origin};

use self::inspect::{LogStart, StoreFile};
use crate::error::{Fatal, FileError, HistoryMismatch, StartError, TakeoverError};
pub use crate::storage::set_history_id as set_id;

/// The name of a store in `member/snap` until its restore is complete.
pub const RESTORING_STORE_NAME: &str = "db.restore";
/// The name of the file in `member/snap` that a member writes at its first start.
pub(crate) const IDENTITY_FILE_NAME: &str = "db.history";

/// What a start does with a data directory and a log directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pairing {
    /// It uses them as they are. Either may still turn out to be empty, damaged or behind the other.
    SameHistory,
    /// It first moves the log that a restore has left in `member/wal` to the empty log directory.
    AdoptsRestoredLog,
}

/// Decides whether a member may start with these directories. Changes nothing.
///
/// # Errors
/// [`Fatal::Start`] means that the directories do not belong together, which no repair may override. Any other error
/// means that a file cannot be read.
pub fn check(disk: &dyn Disk, data_dir: &Path, log_dir: &Path) -> Result<Pairing, Fatal> {
    let member = data_dir.join("member");
    let (snap_dir, inner_log_dir) = (member.join("snap"), member.join("wal"));
    let store = StoreFile::read(disk, &snap_dir)?;
    if store.is_none() && has_interrupted_restore(disk, &snap_dir)? {
        return Err(StartError::InterruptedRestore(data_dir.to_owned()).into());
    }

    let dirs = Dirs { disk, member: &member, log_dir, inner_log_dir: &inner_log_dir };
    let store = store.unwrap_or_default();
    let misplaced_log = || {
        let (store, log_dir, found) = (snap_dir.join("db"), log_dir.to_owned(), inner_log_dir.clone());
        Err(StartError::LogLeftBehind { store, log_dir, found }.into())
    };

    if Wal::exists(disk, log_dir) {
        // etcd's restore first deletes the members, and sets the applied index only after it has written the log.
        let lacks_members = store.is_etcd_database && store.has_data && !store.lists_members;
        if lacks_members && LogStart::read(disk, log_dir).is_cut_short() {
            let error = Box::new(TakeoverError::NoMembers);
            return Err(StartError::Takeover { database: snap_dir.join("db"), error }.into());
        }
        if let Some(mismatch) = dirs.mismatch(store, log_dir)? {
            let (data_dir, log_dir) = (data_dir.to_owned(), log_dir.to_owned());
            return Err(StartError::OtherHistory { data_dir, log_dir, mismatch }.into());
        }
        return if dirs.inner_log_is_newer(store)? { misplaced_log() } else { Ok(Pairing::SameHistory) };
    }

    if Wal::exists(disk, &inner_log_dir) && dirs.mismatch(store, &inner_log_dir)?.is_none() {
        let is_restored = store.is_just_restored && LogStart::read(disk, &inner_log_dir).is_just_restored();
        return if is_restored { Ok(Pairing::AdoptsRestoredLog) } else { misplaced_log() };
    }
    if store.is_just_restored {
        let (data_dir, log_dir) = (data_dir.to_owned(), log_dir.to_owned());
        return Err(StartError::RestoredWithoutLog { data_dir, log_dir }.into());
    }
    Ok(Pairing::SameHistory)
}

/// Whether the directories hold a cluster's data, from which a member can start or be repaired. Changes nothing.
///
/// # Errors
/// The store has data, but the member would refuse it.
pub fn has_data(disk: &dyn Disk, data_dir: &Path, log_dir: &Path) -> Result<bool, Fatal> {
    let snap_dir = data_dir.join("member/snap");
    let store = StoreFile::read(disk, &snap_dir)?.unwrap_or_default();
    let pairing = check(disk, data_dir, log_dir);

    if store.is_etcd_database && matches!(pairing, Ok(Pairing::SameHistory)) && !Wal::exists(disk, log_dir) {
        if has_blank_database(disk, &snap_dir) {
            return Ok(false);
        }
        // An interrupted restore by etcd's tool leaves this.
        let error = Box::new(TakeoverError::MissingLog(log_dir.to_owned()));
        return Err(StartError::Takeover { database: snap_dir.join("db"), error }.into());
    }

    // A member that has started may keep its log in a --wal-dir that the caller does not know.
    let has_started = disk.exists(&snap_dir.join(IDENTITY_FILE_NAME));
    if has_started && store.history != 0 && !Wal::exists(disk, log_dir) {
        return Ok(true);
    }

    // etcd's tool may also leave an unreadable file, but no member has started on it.
    if store.has_data || (store.is_unreadable && has_started) {
        return pairing.map(|_| true);
    }

    if pairing.is_err() || !Wal::exists(disk, log_dir) {
        return Ok(false);
    }

    // The store may be damaged, or still lack its first checkpoint. An empty founder's log begins like a restored one.
    let log = LogStart::read(disk, log_dir);
    let began_empty = Label::list(disk, log_dir)?.iter().any(|label| label.origin == Origin::New);
    Ok(log.is_used || (log.is_just_restored() && !began_empty))
}

/// Whether the store's place is taken by the blank database that a failed first start of etcd leaves.
pub fn has_blank_database(disk: &dyn Disk, snap_dir: &Path) -> bool {
    let store = StoreFile::read(disk, snap_dir).ok().flatten().unwrap_or_default();
    store.is_etcd_database && store.applied == 0 && !store.has_data && !store.lists_members
}

fn has_interrupted_restore(disk: &dyn Disk, snap_dir: &Path) -> Result<bool, FileError> {
    if !disk.exists(snap_dir) {
        return Ok(false);
    }
    let paths = disk.list(snap_dir).map_err(FileError::at(snap_dir))?;
    let mut names = paths.iter().filter_map(|path| path.file_name()?.to_str());
    Ok(names.any(|name| name.starts_with(RESTORING_STORE_NAME)))
}

/// The directories that a start compares.
struct Dirs<'a> {
    disk: &'a dyn Disk,
    /// `member` in the data directory.
    member: &'a Path,
    log_dir: &'a Path,
    /// `member/wal`. It may be `log_dir` under another name.
    inner_log_dir: &'a Path,
}

impl Dirs<'_> {
    /// Why the log in `dir` does not belong to the store, if it does not.
    fn mismatch(&self, store: StoreFile, dir: &Path) -> Result<Option<HistoryMismatch>, Fatal> {
        if !self.disk.exists(self.member) {
            return Ok(Some(HistoryMismatch::NewDataDir));
        }
        let label = match Label::list(self.disk, dir)?[..] {
            [] => None,
            [label] => Some(label),
            _ => return Ok(Some(HistoryMismatch::MergedLogs)),
        };

        // The keys of a restore are in no entry, whichever tool has made it.
        let is_blank = store.history == 0 && store.applied == 0 && !store.has_data;
        let began_empty = label.is_some_and(|label| label.origin == Origin::New);
        let lacks_restore =
            is_blank && !began_empty && LogStart::read(self.disk, dir).restored_at().is_some();

        Ok(match label {
            _ if store.is_unreadable => None,
            _ if lacks_restore => Some(HistoryMismatch::RestoredLog),
            Some(label) if label.history == store.history => None,
            Some(label) if store.history != 0 => {
                Some(HistoryMismatch::Ids { store: store.history, log: label.history })
            }
            None if store.history != 0 => Some(HistoryMismatch::NoLabel { store: store.history }),
            Some(label) if !label.is_pending => mismatch_with_label(store, label.origin),
            _ => self.mismatch_without_ids(store, dir),
        })
    }

    /// Judges a store and a log that both come from etcd or from an older release.
    fn mismatch_without_ids(&self, store: StoreFile, dir: &Path) -> Option<HistoryMismatch> {
        let log = LogStart::read(self.disk, dir);
        if !store.is_just_restored {
            let store_has_run = store.applied > log.restored_at().unwrap_or(u64::MAX);
            return (store_has_run && !log.is_used).then_some(HistoryMismatch::RestoredLog);
        }

        // An earlier restore leaves the same beginning. But this restore's own log is then still in `member/wal`.
        let has_own_log = || LogStart::read(self.disk, self.inner_log_dir).is_just_restored();
        let is_foreign = log.restored_at() != Some(store.applied) || (log.is_used && has_own_log());
        is_foreign.then_some(HistoryMismatch::RestoredStore)
    }

    /// Whether the log was copied instead of moved, and the member has written to the original since.
    fn inner_log_is_newer(&self, store: StoreFile) -> Result<bool, Fatal> {
        if self.log_dir == self.inner_log_dir || !Wal::exists(self.disk, self.inner_log_dir) {
            return Ok(false);
        }
        if !Label::list(self.disk, self.inner_log_dir)?.iter().any(|label| label.history == store.history) {
            return Ok(false);
        }

        let end = |dir| inspect::log_end(self.disk, dir, store.applied);
        Ok(end(self.inner_log_dir).is_some_and(|inner| end(self.log_dir).is_some_and(|outer| inner > outer)))
    }
}

/// Judges a store without an id beside a log that has one.
fn mismatch_with_label(store: StoreFile, origin: Origin) -> Option<HistoryMismatch> {
    match origin {
        // The log would have given this store its id.
        _ if store.is_just_restored => Some(HistoryMismatch::RestoredStore),
        Origin::Restored => Some(HistoryMismatch::RestoredLog),
        // A lost store is rebuilt from the log, and a snapshot of the same cluster may stand in for it.
        Origin::New if store.applied > 0 && !store.is_etcd_database => Some(HistoryMismatch::OlderStore),
        Origin::New | Origin::Existing => None,
    }
}
