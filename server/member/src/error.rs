//! Errors that stop a member, keep it from starting, or abort the installation of a snapshot.
#![allow(missing_docs, reason = "each variant's message describes it")]

use std::io;
use std::path::{Path, PathBuf};

use trilith_engine::StoreError;
use trilith_engine::bolt::BoltError;
use trilith_raft::RaftError;
use trilith_state::apply::ApplyError;
use trilith_wal::WalError;
use trilith_wal::label::PREFIX;

use crate::quarantine::Quarantine;

/// The member cannot continue, and its process must exit. Unanswered requests have an unknown outcome.
#[derive(Debug, thiserror::Error)]
pub enum Fatal {
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Quarantine(#[from] Quarantine),
    #[error("log: {0}")]
    Wal(#[from] WalError),
    #[error("raft: {0}")]
    Raft(#[from] RaftError),
    #[error("store: {0}")]
    Store(#[from] StoreError),
    #[error("log entry {index} of term {term}: {error}")]
    Entry { index: u64, term: u64, error: ApplyError },
    #[error("cannot load the leases from {path}: {error}")]
    Leases { path: PathBuf, error: Box<ApplyError> },
    #[error("cannot switch to the store built from the leader's snapshot: {0}")]
    Install(Box<InstallError>),
    #[error("{what}: {error}")]
    Io { what: &'static str, error: io::Error },
}

/// An operation on a file or directory failed.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {error}")]
pub struct FileError {
    pub path: PathBuf,
    pub error: io::Error,
}

impl FileError {
    /// Returns a function for `map_err` that adds the path.
    pub(crate) fn at(path: &Path) -> impl FnOnce(io::Error) -> FileError {
        move |error| FileError { path: path.to_owned(), error }
    }
}

/// The data directory is unusable, or the configuration does not match it.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("{store} has applied entry {applied}, but there is no log in {log_dir}; check --wal-dir")]
    MissingLog { store: PathBuf, applied: u64, log_dir: PathBuf },
    #[error(
        "the log in {log_dir} is a foreign log to the data directory {data_dir}: {mismatch}. Nothing was \
         changed. If this member's own log is elsewhere, name it with --wal-dir. If you have just restored or emptied \
         {data_dir}, move all files out of {log_dir} and start again; but if you have copied a restore over old \
         files, repeat it into empty directories. To continue that log instead, \
         put back the data directory that was used with it"
    )]
    OtherHistory { data_dir: PathBuf, log_dir: PathBuf, mismatch: HistoryMismatch },
    #[error(
        "the log of {store} is in {found}, but --wal-dir is {log_dir}, which has no log or an older copy; start \
         without --wal-dir, or empty {log_dir} and move all files of {found} there"
    )]
    LogLeftBehind { store: PathBuf, log_dir: PathBuf, found: PathBuf },
    #[error(
        "the data directory {data_dir} was restored, but the log of that restore is not in {log_dir}; start with the \
         --wal-dir that the restore was given, or restore again"
    )]
    RestoredWithoutLog { data_dir: PathBuf, log_dir: PathBuf },
    #[error(
        "a restore into {0} is still running or was interrupted; if it has ended, repeat its command, or \
         empty {0} and restore again"
    )]
    InterruptedRestore(PathBuf),
    #[error(
        "the log in {log_dir} belongs to member {found:x}, but this is member {expected:x}; \
         check --name and --initial-cluster"
    )]
    WrongMember { log_dir: PathBuf, found: u64, expected: u64 },
    #[error("couldn't find local name \"{0}\" in the initial cluster configuration")]
    NotInInitialCluster(String),
    #[error("cannot join the cluster: no peer has reported this member's id; check --initial-cluster")]
    UnknownMemberId,
    #[error(
        "the member has been permanently removed from the cluster: its data is out of date. Unless a successor \
         runs in its place, move its data and log directories aside, and start it with --trilith-join set to the \
         client URLs of the others. It then replaces a stopped successor with its name or peer URL. If the others \
         have no quorum without that successor, start the successor again with its own data, or else restart one of \
         the others with --force-new-cluster"
    )]
    Removed,
    #[error(
        "{store}: mlock error: {error}; raise the limit of locked memory above the size of this file \
         (ulimit -l, LimitMEMLOCK= in a unit file), or start without --memory-mlock"
    )]
    LockMemory { store: PathBuf, error: io::Error },
    #[error("{database} cannot be taken over: {error}")]
    Takeover { database: PathBuf, error: Box<TakeoverError> },
}

/// The evidence that a store and a log belong to different histories.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HistoryMismatch {
    #[error("the store has history {store:016x}, and the log {log:016x}")]
    Ids { store: u64, log: u64 },
    #[error("the log directory lacks the file {PREFIX}{store:016x}-*, which moves with the log's segments")]
    NoLabel { store: u64 },
    #[error("the log directory has several files {PREFIX}*, so one log was copied over another")]
    MergedLogs,
    #[error("the data directory is empty, and the log is left from an earlier member")]
    NewDataDir,
    #[error("the store was restored, and the log does not come from that restore")]
    RestoredStore,
    #[error("the log comes from a restore, and the store of that restore is missing")]
    RestoredLog,
    #[error("the log was begun by a member with another store")]
    OlderStore,
}

/// An etcd data directory cannot be converted. Its database is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum TakeoverError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Database(#[from] BoltError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Wal(#[from] WalError),
    #[error("there is no log in {0}; check --wal-dir")]
    MissingLog(PathBuf),
    #[error("{database} ends at entry {applied}, but the log starts after entry {log_after}")]
    Gap { database: PathBuf, applied: u64, log_after: u64 },
    #[error(
        "the log starts after a snapshot at entry {log_after}, the database ends at entry {applied}, \
         and {snapshot} is missing"
    )]
    MissingSnapshot { snapshot: PathBuf, applied: u64, log_after: u64 },
    #[error("the log does not contain entry {0}")]
    MissingEntry(u64),
    #[error("entry {index} of the log: {error}")]
    Entry { index: u64, error: ApplyError },
    #[error("member {0:x} was removed from the cluster; add it again, with an empty data directory")]
    Removed(u64),
    #[error("it lists no members; if a restore was interrupted, repeat it into empty directories")]
    NoMembers,
    #[error(
        "etcd's v2 store holds {0}, which the conversion would lose. Start etcd again with --enable-v2, stop its v2 \
         clients, and copy the keys with 'etcdctl copy-v2 CLIENT_URL --source-data-dir DATA_DIR'. Then start Trilith \
         with --trilith-discard-v2-store and --enable-v2. If nobody needs this data, the first flag is enough"
    )]
    V2Store(String),
}

/// A store cannot be built from the leader's snapshot, or cannot replace the current store.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Database(#[from] BoltError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Wal(#[from] WalError),
    #[error("the snapshot is at entry {snapshot}, but its database is at entry {database}")]
    IndexMismatch { snapshot: u64, database: u64 },
}

impl InstallError {
    pub(crate) fn is_no_space(&self) -> bool {
        match self {
            Self::File(FileError { error, .. }) | Self::Database(BoltError::Io { source: error, .. }) => {
                trilith_disk::is_no_space(error)
            }
            Self::Store(error) | Self::Database(BoltError::Store(error)) => error.is_no_space(),
            _ => false,
        }
    }
}
