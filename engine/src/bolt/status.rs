//! Summarizes a bbolt file in one pass, with the numbers that etcd's tools print.
//!
//! Memory is bounded, whatever the size of the file: user keys are sorted in temporary files if they do not fit.

use std::path::PathBuf;
use std::sync::Arc;

use trilith_disk::Disk;

use super::error::BoltError;
use super::file::BoltFile;
use super::sort::Sorter;
use crate::mvcc::{index_record, indexed};
use crate::page::order::Order;

/// The summary of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    /// CRC-32C over the name of each bucket and the keys and values of its entries, without exceptions.
    pub hash: u32,
    /// Main revision of the last entry of bucket `key`; 0 for an empty bucket.
    pub revision: i64,
    /// Number of user keys that are not deleted.
    pub live_keys: u64,
    /// Size of the database in bytes, without the hash.
    pub bytes: u64,
    /// The value of `meta/storageVersion`; empty if it is missing.
    pub version: String,
}

/// Summarizes a file. `scratch` is the prefix of the temporary files' paths, and `memory` the memory for sorting in
/// bytes. `progress` is called with the number of bytes read. Errors: Io, Damaged, Entry.
pub fn summarize(
    file: &BoltFile,
    disk: &Arc<dyn Disk>,
    scratch: PathBuf,
    memory: usize,
    progress: &mut dyn FnMut(u64),
) -> Result<Summary, BoltError> {
    let mut sorter = Sorter::new(disk.clone(), scratch, Order::KeyThenRevision, memory);
    let mut summary =
        Summary { hash: 0, revision: 0, live_keys: 0, bytes: file.size(), version: String::new() };
    let (mut record, mut index_value, mut done) = (Vec::new(), Vec::new(), 0);
    for bucket in file.buckets()? {
        summary.hash = crc32c::crc32c_append(summary.hash, &bucket.name);
        let mut entries = file.entries(&bucket)?;
        let mut count = 0u64;
        while let Some(entry) = entries.next()? {
            let (key, value) = (entry.key, entry.value);
            summary.hash = crc32c::crc32c_append(crc32c::crc32c_append(summary.hash, key), value);
            if bucket.name == b"meta" && key == b"storageVersion" {
                summary.version = String::from_utf8_lossy(value).into_owned();
            }
            if bucket.name == b"key" {
                let bad = |problem| {
                    let key = key.escape_ascii().to_string();
                    BoltError::Entry { path: file.path().to_owned(), bucket: "key", key, problem }
                };
                summary.revision = index_record(key, value, &mut record, &mut index_value).map_err(bad)?;
                // An entry without a pair belongs to no key. It only raises the revision.
                if !value.is_empty() {
                    sorter.push(&record, &index_value)?;
                }
            }
            count += 1;
            done += (key.len() + value.len()) as u64;
            if count.is_multiple_of(4096) {
                progress(done.min(summary.bytes));
            }
        }
    }
    summary.live_keys = live_keys(sorter)?;
    progress(summary.bytes);
    Ok(summary)
}

/// Counts the keys whose last record is a put.
fn live_keys(sorter: Sorter) -> Result<u64, BoltError> {
    let (mut count, mut last, mut live) = (0, Vec::new(), false);
    sorter.drain(|record, index_value| {
        let (key, is_live) = indexed(record, index_value);
        if key != last.as_slice() {
            count += u64::from(live);
            last.clear();
            last.extend_from_slice(key);
        }
        live = is_live;
        Ok(())
    })?;
    Ok(count + u64::from(live))
}
