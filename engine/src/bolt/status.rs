//! Summarizes a bbolt file, or the export of a store, with the numbers that etcd's tools print.
//!
//! Nothing is written. Memory is bounded: if the live keys do not fit, they are counted in several passes.

use std::collections::BTreeSet;

use super::buckets::Bucket;
use super::error::BoltError;
use super::export::{Export, exported_entries};
use super::file::BoltFile;
use crate::error::StoreError;
use crate::mvcc::{BUCKETS, index_record, indexed, parse_revision_key};
use crate::root::Root;

/// The memory that a key in a set takes besides its bytes.
const KEY_OVERHEAD_BYTES: usize = 64;

/// The summary of a file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Summary {
    /// CRC-32C over the name of each bucket and the keys and values of its entries, without exceptions.
    pub hash: u32,
    /// Main revision of the last entry of bucket `key`; 0 for an empty bucket.
    pub revision: i64,
    /// Number of user keys that are not deleted.
    pub live_keys: u64,
    /// Number of entries in all buckets.
    pub entries: u64,
    /// Size of the database in bytes, without the hash.
    pub bytes: u64,
    /// The value of `meta/storageVersion`; empty if it is missing.
    pub version: String,
}

impl Summary {
    fn add(&mut self, bucket: &[u8], key: &[u8], value: &[u8]) {
        self.hash = crc32c::crc32c_append(crc32c::crc32c_append(self.hash, key), value);
        self.entries += 1;
        match (bucket, key) {
            (b"meta", b"storageVersion") => self.version = String::from_utf8_lossy(value).into_owned(),
            (b"key", _) => self.revision = parse_revision_key(key).map_or(0, |(revision, _)| revision.main),
            _ => {}
        }
    }
}

/// Summarizes a file. `memory` is the memory for counting keys, in bytes. `progress` is called with the number of
/// bytes read. Errors: Io, Damaged, Entry.
pub fn summarize(
    file: &BoltFile,
    memory: usize,
    progress: &mut dyn FnMut(u64),
) -> Result<Summary, BoltError> {
    let (mut summary, mut done) = (Summary { bytes: file.size(), ..Summary::default() }, 0);
    for bucket in file.buckets()? {
        summary.hash = crc32c::crc32c_append(summary.hash, &bucket.name);
        let mut entries = file.entries(&bucket)?;
        while let Some(entry) = entries.next()? {
            summary.add(&bucket.name, entry.key, entry.value);
            done += (entry.key.len() + entry.value.len()) as u64;
            progress(done);
        }

        let mut next = (bucket.name == b"key").then(Vec::new);
        while let Some(from) = next {
            let (count, end) = live_keys(file, &bucket, &from, memory)?;
            summary.live_keys += count;
            next = end;
        }
    }
    Ok(summary)
}

/// Returns the summary that an export of the root would have. Errors: Io, Corrupt, Inconsistent.
pub fn summarize_root(root: &Root) -> Result<Summary, StoreError> {
    let mut summary = Summary { bytes: Export::new(root.clone())?.total_bytes(), ..Summary::default() };
    for (name, tree) in BUCKETS {
        summary.hash = crc32c::crc32c_append(summary.hash, name.as_bytes());
        exported_entries::<StoreError>(root, tree, b"", |key, value| {
            summary.add(name.as_bytes(), key, value);
            Ok(())
        })?;
    }
    let mut steps = usize::MAX;
    summary.live_keys = root.view().live(None, None, &mut steps)?.unwrap_or(0).unsigned_abs();
    Ok(summary)
}

/// Counts as many live keys from `from` on as fit in `memory`. Also returns the key at which to continue, if any.
fn live_keys(
    file: &BoltFile,
    bucket: &Bucket,
    from: &[u8],
    memory: usize,
) -> Result<(u64, Option<Vec<u8>>), BoltError> {
    let (mut live, mut bytes, mut end) = (BTreeSet::new(), 0, None::<Vec<u8>>);
    let (mut record, mut index_value) = (Vec::new(), Vec::new());
    let mut entries = file.entries(bucket)?;
    while let Some(entry) = entries.next()? {
        index_record(entry.key, entry.value, &mut record, &mut index_value).map_err(|problem| {
            let key = entry.key.escape_ascii().to_string();
            BoltError::Entry { path: file.path().to_owned(), bucket: "key", key, problem }
        })?;
        let (key, is_put) = indexed(&record, &index_value);
        // An entry without a pair belongs to no key. It only raises the revision.
        if entry.value.is_empty() || key < from || end.as_deref().is_some_and(|end| key >= end) {
            continue;
        }

        if is_put && live.insert(key.to_vec()) {
            bytes += key.len() + KEY_OVERHEAD_BYTES;
        } else if !is_put && live.remove(key) {
            bytes -= key.len() + KEY_OVERHEAD_BYTES;
        }

        // Keys that do not fit are left to the next pass, which begins at `end`.
        while bytes > memory && live.len() > 1 {
            end = live.pop_last().inspect(|last| bytes -= last.len() + KEY_OVERHEAD_BYTES);
        }
    }
    Ok((live.len() as u64, end))
}
