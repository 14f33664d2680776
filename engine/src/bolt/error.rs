//! Errors of bbolt files. Each one names the position in the file.

use std::io;
use std::path::{Path, PathBuf};

use crate::error::StoreError;

/// An error of reading or writing a bbolt file.
#[derive(Debug, thiserror::Error)]
pub enum BoltError {
    /// The disk returned an error.
    #[error("{path}: {action}: {source}", path = path.display())]
    Io {
        /// The path of the bbolt file.
        path: PathBuf,
        /// The operation that failed.
        action: &'static str,
        /// The error of the disk.
        source: io::Error,
    },
    /// The structure of the file is damaged. No data of the page has been used.
    #[error("{path}: page {page}: {field}: {problem}", path = path.display())]
    Damaged {
        /// The path of the bbolt file.
        path: PathBuf,
        /// The number of the damaged page.
        page: u64,
        /// The invalid field.
        field: &'static str,
        /// The value of the field, and what is valid.
        problem: String,
    },
    /// The structure is valid, but etcd never writes such an entry to its bucket.
    #[error("{path}: bucket {bucket}: entry {key}: {problem}", path = path.display())]
    Entry {
        /// The path of the bbolt file.
        path: PathBuf,
        /// The name of the bucket with the entry.
        bucket: &'static str,
        /// The entry's key, escaped.
        key: String,
        /// The rule that the entry breaks.
        problem: &'static str,
    },
    /// The file does not end with a hash: it was copied from a data directory, or truncated.
    #[error("{path}: {len} bytes without a SHA-256 at the end: not a snapshot, or truncated", path = path.display())]
    HashMissing {
        /// The path of the bbolt file.
        path: PathBuf,
        /// The length of the file in bytes.
        len: u64,
    },
    /// The content does not match the hash at the end. `place` is the first page that is visibly damaged.
    #[error("expected sha256 {stored}, got {computed}: {path} is damaged: {place}", path = path.display())]
    HashMismatch {
        /// The path of the bbolt file.
        path: PathBuf,
        /// The hash at the end of the file, formatted as etcd does.
        stored: String,
        /// The hash of the content, in the same format.
        computed: String,
        /// The result of a structural check.
        place: String,
    },
    /// An error of the store that is read or created.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl BoltError {
    pub(crate) fn hash_mismatch(
        path: &Path,
        stored: [u8; 32],
        computed: [u8; 32],
        place: String,
    ) -> BoltError {
        let [stored, computed] = [stored, computed].map(|hash| format!("{hash:?}").replace(',', ""));
        BoltError::HashMismatch { path: path.to_owned(), stored, computed, place }
    }
}
