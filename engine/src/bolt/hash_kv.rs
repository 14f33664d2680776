//! etcd's HashKV of a bbolt file. It equals [`View::hash_kv`](crate::View::hash_kv) of the file's import, which
//! explains the rules.
//!
//! Nothing is written, so the hash needs no space on a disk that a member may share. The first passes find the keep
//! set, and the last one hashes. Memory is that for the keys, and two bits for each entry of the keep set's range.

use super::entries::Entry;
use super::error::BoltError;
use super::file::BoltFile;
use super::format::ELEMENT;
use super::key_pass::{KeyPass, parse_version};
use crate::error::StoreError;
use crate::mvcc::{compaction_in, parse_revision_key};
use crate::tree::versions::Version;

/// Returns the hash, the compacted revision and the hashed revision. Revision 0 means the current one. `memory` is the
/// memory for keys, in bytes. `progress` is called with the bytes that are done, and their total.
///
/// Errors: Io, Damaged, Entry; Store, which is Compacted, Future or Inconsistent.
pub fn hash_kv(
    file: &BoltFile,
    revision: i64,
    memory: usize,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(u32, i64, i64), BoltError> {
    let compacted = compact_revision(file)?;
    if revision > 0 && revision < compacted {
        return Err(StoreError::Compacted.into());
    }

    // Two passes are usual. The progress stands still during further ones.
    let size = file.size();
    let mut searched = 0;
    let (kept, revision) = keep_set(file, compacted, revision, memory, &mut |done| {
        searched = done.max(searched);
        progress(searched, 2 * size);
    })?;

    let mut hash = crc32c::crc32c(b"key");
    read_history(file, &mut |done| progress(size + done, 2 * size), |position, entry| {
        let main = parse_revision_key(entry.key).map_or(0, |(at, _)| at.main);
        if main <= revision && (main > compacted || kept.contains(position)) {
            hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, entry.key), entry.value);
        }
        Ok(())
    })?;
    Ok((hash, compacted, revision))
}

/// The revision of the last compaction, finished or not; -1 if there was none.
fn compact_revision(file: &BoltFile) -> Result<i64, BoltError> {
    let mut compacted = -1;
    let Some(meta) = file.bucket(b"meta")? else { return Ok(compacted) };
    let mut entries = file.entries(&meta)?;
    while let Some(entry) = entries.next()? {
        compacted = compacted.max(compaction_in(entry.key, entry.value)?.unwrap_or(-1));
    }
    Ok(compacted)
}

/// Calls `visit` with each entry of bucket `key` and its position there.
fn read_history(
    file: &BoltFile,
    progress: &mut dyn FnMut(u64),
    mut visit: impl FnMut(usize, &Entry<'_>) -> Result<(), BoltError>,
) -> Result<(), BoltError> {
    let Some(bucket) = file.bucket(b"key")? else { return Ok(()) };
    let mut entries = file.entries(&bucket)?;
    let mut position = 0;
    let mut done = 0;
    while let Some(entry) = entries.next()? {
        visit(position, &entry)?;
        position += 1;
        done += (ELEMENT + entry.key.len() + entry.value.len()) as u64;
        progress(done);
    }
    Ok(())
}

/// The entries at or below the compacted revision that count at `requested`, and the revision that this stands for.
fn keep_set(
    file: &BoltFile,
    compacted: i64,
    requested: i64,
    memory: usize,
    progress: &mut dyn FnMut(u64),
) -> Result<(Positions, i64), BoltError> {
    let mut at_compaction = Positions::default();
    let mut at_revision = Positions::default();
    let mut is_any_key_kept = false;
    let mut current = compacted.max(1);
    let mut pass = KeyPass::<KeyState>::first(memory);
    loop {
        read_history(file, progress, |position, entry| {
            let (key, version) = parse_version(file, entry)?;
            let main = version.0.main;
            current = current.max(main);
            // Without a compaction, every entry counts.
            if compacted > 0 && (requested == 0 || main <= requested) {
                pass.update(key, |state| Some(state.unwrap_or_default().after(version, position, compacted)));
            }
            Ok(())
        })?;

        let revision = if requested == 0 { current } else { requested };
        if revision > current {
            return Err(StoreError::Future.into());
        }
        for state in pass.states() {
            is_any_key_kept |= state.is_live && state.deleted_at != revision;
            let Some(position) = state.put_at_compaction else { continue };
            at_compaction.insert(position);
            if !state.has_changed_since {
                at_revision.insert(position);
            }
        }

        match pass.next() {
            Some(next) => pass = next,
            None => return Ok((if is_any_key_kept { at_revision } else { at_compaction }, revision)),
        }
    }
}

/// What the versions of one key mean for the keep set.
#[derive(Debug, Clone, Copy, Default)]
struct KeyState {
    /// The position of the key's newest entry at the compacted revision, unless that is a tombstone.
    put_at_compaction: Option<usize>,
    /// Whether the key has a version above the compacted revision.
    has_changed_since: bool,
    is_live: bool,
    /// The main revision of the newest tombstone; 0 for none.
    deleted_at: i64,
}

impl KeyState {
    fn after(mut self, (at, put): Version, position: usize, compacted: i64) -> KeyState {
        self.is_live = put.is_some();
        if !self.is_live {
            self.deleted_at = at.main;
        }

        if at.main > compacted {
            self.has_changed_since = true;
        } else {
            self.put_at_compaction = self.is_live.then_some(position);
        }
        self
    }
}

/// A set of positions in bucket `key`, with one bit for each.
#[derive(Debug, Default)]
struct Positions(Vec<u8>);

impl Positions {
    fn insert(&mut self, position: usize) {
        if self.0.len() <= position / 8 {
            self.0.resize(position / 8 + 1, 0);
        }
        self.0[position / 8] |= 1 << (position % 8);
    }

    fn contains(&self, position: usize) -> bool {
        self.0.get(position / 8).is_some_and(|bits| bits & 1 << (position % 8) != 0)
    }
}
