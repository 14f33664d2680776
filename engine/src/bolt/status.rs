//! Summarizes a bbolt file, or the export of a store, with the numbers that etcd's tools print.
//!
//! Nothing is written. One pass checks and summarizes a file. Memory is bounded: if the live keys do not fit, further
//! passes count the rest.

use super::entries::Entry;
use super::error::BoltError;
use super::export::{Export, exported_entries};
use super::file::BoltFile;
use super::format::ELEMENT;
use super::key_pass::{KeyPass, parse_version};
use crate::error::StoreError;
use crate::mvcc::{BUCKETS, parse_revision_key};
use crate::root::Root;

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

/// Summarizes a file, and checks its structure like [`BoltFile::check`]. `memory` is the memory for counting keys, in
/// bytes. `progress` is called with the number of bytes read. Errors: Io, Damaged, Entry.
pub fn summarize(
    file: &BoltFile,
    memory: usize,
    progress: &mut dyn FnMut(u64),
) -> Result<Summary, BoltError> {
    let (mut summary, mut done) = (Summary { bytes: file.size(), ..Summary::default() }, 0);
    let walked = file.walk(|bucket, entries| {
        summary.hash = crc32c::crc32c_append(summary.hash, &bucket.name);
        let mut live = KeyPass::first(memory);
        while let Some(entry) = entries.next()? {
            summary.add(&bucket.name, entry.key, entry.value);
            if bucket.name == b"key" {
                track_live(&mut live, file, &entry)?;
            }
            done += (ELEMENT + entry.key.len() + entry.value.len()) as u64;
            progress(done);
        }

        summary.live_keys += live.states().len() as u64;
        while let Some(next) = live.next() {
            live = next;
            let mut entries = file.entries(bucket)?;
            while let Some(entry) = entries.next()? {
                track_live(&mut live, file, &entry)?;
            }
            summary.live_keys += live.states().len() as u64;
        }
        Ok(())
    });

    // A damaged structure may be the cause of an invalid entry.
    if matches!(walked, Err(BoltError::Entry { .. })) {
        file.check()?;
    }
    file.check_unvisited(walked?)?;
    Ok(summary)
}

/// Returns the summary that an export of the root would have. Errors: Io, Corrupt, Inconsistent.
pub fn summarize_root(root: &Root) -> Result<Summary, StoreError> {
    summarize_root_with_progress(root, &mut |_, _| {})
}

/// Like [`summarize_root`]. `progress` is called with the bytes of the export that are done, and their total.
pub fn summarize_root_with_progress(
    root: &Root,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Summary, StoreError> {
    let mut summary = Summary { bytes: Export::new(root.clone())?.total_bytes(), ..Summary::default() };
    let mut done = 0;
    for (name, tree) in BUCKETS {
        summary.hash = crc32c::crc32c_append(summary.hash, name.as_bytes());
        exported_entries::<StoreError>(root, tree, b"", |key, value| {
            summary.add(name.as_bytes(), key, value);
            done += (ELEMENT + key.len() + value.len()) as u64;
            progress(done, summary.bytes);
            Ok(())
        })?;
    }
    let mut steps = usize::MAX;
    summary.live_keys = root.view().live(None, None, &mut steps)?.unwrap_or(0).unsigned_abs();
    Ok(summary)
}

/// Lets the key of an entry of bucket `key` have a state only while it is live.
fn track_live(live: &mut KeyPass<()>, file: &BoltFile, entry: &Entry<'_>) -> Result<(), BoltError> {
    let (key, (_, put)) = parse_version(file, entry)?;
    // An entry without a pair belongs to no key. It only raises the revision.
    if !entry.value.is_empty() {
        live.update(key, |_| put.map(drop));
    }
    Ok(())
}
