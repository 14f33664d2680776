//! Errors of the store. Each one names the file, page or entry where it occurred.

mod miss;
mod page_hint;

use std::io;
use std::path::PathBuf;

use trilith_proto::status::{COMPACTED, Code, FUTURE_REV, Status};

pub use miss::Miss;
pub(crate) use miss::PendingRead;
pub(crate) use page_hint::PageHint;

/// An error of the store.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The disk returned an error.
    #[error("{path}: {action}: {source}", path = path.display())]
    Io {
        /// The store's file.
        path: PathBuf,
        /// The operation that failed.
        action: &'static str,
        /// The error of the disk.
        source: io::Error,
    },
    /// The bytes on disk differ from those written. No data of the page has been used.
    #[error(
        "{path}: page {page}: {field} is {found}, expected {expected}: the file is corrupt",
        path = path.display()
    )]
    Corrupt {
        /// The store's file.
        path: PathBuf,
        /// The page, or the first page of an extent.
        page: u64,
        /// The invalid field.
        field: &'static str,
        /// The expected value.
        expected: u64,
        /// The value in the file.
        found: u64,
    },
    /// The disk cannot return a page. This is damage, and can occur wherever Corrupt can.
    #[error("{path}: page {page}: cannot be read: {source}: the file is corrupt", path = path.display())]
    Unreadable {
        /// The store's file.
        path: PathBuf,
        /// The page, or the first page of an extent.
        page: u64,
        /// The error of the disk.
        source: io::Error,
    },
    /// A non-blocking view would have to wait for the disk.
    #[error("the store's bytes at offset {} are not cached", .0.offset())]
    NotCached(Box<Miss>),
    /// Another process has the file open.
    #[error("{path}: another process has this store open", path = path.display())]
    Locked {
        /// The store's file.
        path: PathBuf,
    },
    /// The file was written in a format that this version cannot read.
    #[error(
        "{path}: {field} is {found}, but this version supports only {expected}; use the version that wrote the file",
        path = path.display()
    )]
    Unsupported {
        /// The store's file.
        path: PathBuf,
        /// The field of the meta page.
        field: &'static str,
        /// The value that this version supports.
        expected: u64,
        /// The value in the file.
        found: u64,
    },
    /// A key or a value is longer than the store can hold.
    #[error("a {what} of {len} bytes is longer than the limit of {max} bytes")]
    TooLong {
        /// "key" or "value".
        what: &'static str,
        /// Its length in bytes.
        len: usize,
        /// The limit, in bytes.
        max: usize,
    },
    /// The file has reached the maximum size of the format.
    #[error(
        "{path}: the store has reached its maximum size of {max} bytes; delete keys and compact",
        path = path.display()
    )]
    Full {
        /// The store's file.
        path: PathBuf,
        /// The limit, in bytes.
        max: u64,
    },
    /// The store takes no more changes: after a failed checkpoint until it is opened again, and after a change that
    /// met damage halfway until it is rolled back.
    #[error("{path}: the store stopped after an error: {reason}", path = path.display())]
    Stopped {
        /// The store's file.
        path: PathBuf,
        /// The first error.
        reason: String,
    },
    /// The pages are intact, but related trees disagree, or an entry is malformed. The text names the tree and the
    /// entry.
    #[error("the store is inconsistent: {0}")]
    Inconsistent(String),
    /// The revision has been compacted.
    #[error("mvcc: required revision has been compacted")]
    Compacted,
    /// The revision does not exist yet.
    #[error("mvcc: required revision is a future revision")]
    Future,
}

impl From<StoreError> for Status {
    fn from(error: StoreError) -> Status {
        match error {
            StoreError::Compacted => COMPACTED,
            StoreError::Future => FUTURE_REV,
            // Another member can serve the request, and so can this one after its repair.
            damage if damage.damaged_page().is_some() => {
                Status { code: Code::Unavailable, ..Status::internal(damage) }
            }
            other => Status::internal(other),
        }
    }
}

impl StoreError {
    /// The damaged page, if the error means that the file is damaged.
    pub fn damaged_page(&self) -> Option<u64> {
        match self {
            StoreError::Corrupt { page, .. } | StoreError::Unreadable { page, .. } => Some(*page),
            _ => None,
        }
    }

    /// Whether space ran out: on the disk, in the user's quota, or in the file format.
    pub fn is_no_space(&self) -> bool {
        match self {
            StoreError::Io { source, .. } => trilith_disk::is_no_space(source),
            StoreError::Full { .. } => true,
            _ => false,
        }
    }
}
