//! Errors of the write-ahead log. They name the file, and the offset if there is one.

use std::io;
use std::path::{Path, PathBuf};

/// Why a log cannot be created, opened or written.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// A system call failed.
    #[error("write-ahead log: {what} {path}: {source}")]
    Io {
        /// The operation that failed, such as "rename".
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// Durable bytes are damaged, so acknowledged records may be lost. In case X the cause may instead be a later
    /// version whose records this one cannot read.
    #[error("write-ahead log: {}", corruption_message(path, *offset, *case, what))]
    Corrupt {
        /// The path of the affected segment file.
        path: PathBuf,
        /// Offset of the first byte that cannot be trusted.
        offset: u64,
        /// The letter in the table of recovery cases.
        case: char,
        /// What is wrong there.
        what: String,
    },
    /// Entries are missing between two records.
    #[error(
        "write-ahead log: {path}: entry {found} at offset {offset} follows entry {last}: entries are missing"
    )]
    Gap {
        /// The path of the affected segment file.
        path: PathBuf,
        /// Offset of the record of the entry found.
        offset: u64,
        /// Index of the preceding entry, or of the state that replay starts from.
        last: u64,
        /// Index of the entry found.
        found: u64,
    },
    /// Two metadata records of one log name different members or clusters.
    #[error("write-ahead log: {path}: metadata at offset {offset} differs from the log's own")]
    MetadataConflict {
        /// The path of the affected segment file.
        path: PathBuf,
        /// Offset of the differing record.
        offset: u64,
    },
    /// The log, or a required segment or entry, is missing.
    #[error("write-ahead log: {path}: {what}")]
    Missing {
        /// The directory or the segment.
        path: PathBuf,
        /// What is missing.
        what: String,
    },
    /// The directory already contains a log.
    #[error("write-ahead log: {path} already contains a log")]
    Exists {
        /// The directory of the log.
        path: PathBuf,
    },
    /// Another process has locked the log.
    #[error("write-ahead log: {path} is locked by another process; stop that process first")]
    Locked {
        /// The path of the affected segment file.
        path: PathBuf,
    },
    /// io_uring was requested but is unavailable.
    #[error("write-ahead log: io_uring is unavailable in {path}: {reason}; use --trilith-wal-io=auto")]
    NoUring {
        /// The directory of the log.
        path: PathBuf,
        /// The step that failed, and the kernel's error.
        reason: String,
    },
    /// The disk is full. Nothing is lost: buffered records wait for space. Only `flush` returns this error, instead of
    /// blocking indefinitely.
    #[error("write-ahead log: {path}: cannot write buffered records: the disk is full; free some space")]
    Full {
        /// The directory of the log.
        path: PathBuf,
    },
    /// An earlier write or sync failed, so the log accepts no more records.
    #[error("write-ahead log: stopped after an earlier failure: {0}")]
    Stopped(String),
}

/// The text of [`WalError::Corrupt`]. In case X the checksum is valid, so the log may be a healthy one from a later
/// version.
fn corruption_message(path: &Path, offset: u64, case: char, what: &str) -> String {
    let path = path.display();
    let rejoin = "remove this member from its cluster, move its data directory away, add it as a new member and \
                  start it with an empty directory; for a cluster of one, restore a snapshot";
    if case == 'X' {
        return format!(
            "{path} cannot be read at offset {offset} (case X): {what}. Nothing was changed. If a later version wrote \
             this log, start the member with that version. If that version cannot read it either, the log is damaged; \
             to rejoin, {rejoin}"
        );
    }
    format!(
        "{path} is damaged at offset {offset} (case {case}): {what}. This is not a torn write, so nothing was \
         discarded. To rejoin, {rejoin}"
    )
}

impl WalError {
    /// Whether the disk could not return bytes of a segment, which is damage like a wrong checksum.
    pub fn is_unreadable(&self) -> bool {
        matches!(self, WalError::Io { what: "read", source, .. } if trilith_disk::is_bad_sector(source))
    }

    /// Whether the cause is a full disk or an exhausted quota.
    pub(crate) fn is_full(&self) -> bool {
        matches!(self, WalError::Io { source, .. } if trilith_disk::is_no_space(source))
    }
}

/// For log implementations outside this crate that have no paths. This crate's errors always name the file.
impl From<io::Error> for WalError {
    fn from(error: io::Error) -> WalError {
        WalError::Stopped(error.to_string())
    }
}

/// Adds the operation and the path to an I/O error.
pub(crate) fn io_error<'a>(what: &'static str, path: &'a Path) -> impl Fn(io::Error) -> WalError + 'a {
    move |source| WalError::Io { what, path: path.to_owned(), source }
}
