//! Reads the intact parts of a damaged log, and replaces the log with a new one.
//!
//! The new log is a single segment with the highest sequence number and the index 0 in its name. Replay starts at the
//! newest segment that begins early enough, so the rename that installs it replaces the whole log atomically.

use std::path::Path;

use prost::Message;
use trilith_disk::{Disk, Open};
use trilith_proto::{raftpb, walpb};

use crate::error::{WalError, io_error};
use crate::inspect::{Item, decode};
use crate::names::{self, SegmentName};
use crate::open::find_history_start;
use crate::record::{BLOCK_BYTES, Checksums, Encoder, encode_header};
use crate::recover::{Reader, Verdict, scan};
use crate::segment::Segment;
use crate::types::{EntryRef, Metadata};

/// The size of the batches in a new log. Recovery keeps the last four in memory.
const BATCH_BYTES: usize = 256 << 10;

/// Calls `each` with the records of every segment up to its first invalid one. Returns whether any segment is damaged.
/// Only checksums decide that, so the log of a later version is not damaged.
pub fn survey(disk: &dyn Disk, dir: &Path, mut each: impl FnMut(Item)) -> Result<bool, WalError> {
    let names = names::list(disk, dir)?;
    let mut is_damaged = false;
    for (i, name) in names.iter().enumerate() {
        let segment = Segment::open(disk, &name.path, Open::ReadOnly, false)?;
        let end = scan(&segment, 0, i + 1 == names.len(), &mut Checksums::default(), |_, record| {
            decode(record).into_iter().for_each(&mut each);
            Ok::<(), WalError>(())
        })?;
        is_damaged |= end.verdict == Verdict::Reject;
    }
    Ok(is_damaged)
}

/// Returns the consecutive entries from `after + 1` on that precede the damage and are known to be committed.
pub fn committed_entries(disk: &dyn Disk, dir: &Path, after: u64) -> Result<Vec<raftpb::Entry>, WalError> {
    let all = names::list(disk, dir)?;
    let names = &all[find_history_start(dir, &all, after, 0)?..];
    let mut reader = Reader::new(after, &names[0]);
    for name in names {
        if reader.read(name, false, &Segment::open(disk, &name.path, Open::ReadOnly, false)?).is_err() {
            break;
        }
    }

    let replay = reader.into_replay(dir)?;
    let state = replay.hard_state;
    // A hard state with a damaged type reads as an entry whose term is a member's id.
    let is_committed =
        |entry: &raftpb::Entry| entry.index() <= state.commit() && entry.term() <= state.term();
    Ok(replay.entries.into_iter().take_while(|entry| replay.after == after && is_committed(entry)).collect())
}

/// Whether a crash in [`NewLog::replace`] has left old segments before the new one.
pub fn has_replaced_segments(disk: &dyn Disk, dir: &Path) -> Result<bool, WalError> {
    Ok(names::list(disk, dir)?.iter().skip(1).any(|name| name.index == 0))
}

/// The contents of a log that replaces a damaged one.
#[derive(Debug)]
pub struct NewLog {
    /// The log's owner.
    pub metadata: Metadata,
    /// The position of the store.
    pub marker: walpb::Snapshot,
    /// Consecutive entries that follow the marker.
    pub entries: Vec<raftpb::Entry>,
    /// The hard state.
    pub hard_state: raftpb::HardState,
}

impl NewLog {
    /// Durably replaces the log in `dir`. A crash leaves the old log or the new one.
    ///
    /// With `keep_old`, the old segments become `NAME.wal.broken`, in place of all earlier such files.
    pub fn replace(&self, disk: &dyn Disk, dir: &Path, keep_old: bool) -> Result<(), WalError> {
        let old = names::list(disk, dir)?;
        let name = SegmentName::new(dir, old.last().map_or(0, |last| last.seq.saturating_add(1)), 0);
        let sync_dir = || disk.sync_dir(dir).map_err(io_error("sync directory", dir));
        let remove = |path: &Path| disk.remove(path).map_err(io_error("remove", path));

        // The writer reuses a file of this name, so a failed attempt leaves no garbage.
        let temporary = dir.join("0.tmp");
        // If a killed process has just recycled a segment to this name, a power failure must not undo that.
        sync_dir()?;
        self.write(&Segment::open(disk, &temporary, Open::OpenOrCreate, false)?)?;
        disk.rename(&temporary, &name.path).map_err(io_error("rename", &temporary))?;
        sync_dir()?;

        if keep_old {
            let files = disk.list(dir).map_err(io_error("list", dir))?;
            let mut earlier = files.iter().filter(|path| path.to_string_lossy().ends_with(".wal.broken"));
            earlier.try_for_each(|path| remove(path))?;
        }

        for SegmentName { path, .. } in &old {
            match keep_old {
                true => {
                    disk.rename(path, &path.with_extension("wal.broken")).map_err(io_error("rename", path))?
                }
                false => remove(path)?,
            }
        }
        sync_dir()
    }

    fn write(&self, segment: &Segment) -> Result<(), WalError> {
        segment.truncate(0)?;
        let mut encoder = Encoder::default();
        let mut batch = encode_header(&mut encoder, self.metadata, |encoder, out| {
            encoder.snapshot(out, &self.marker.encode_to_vec());
        });

        let mut offset = 0;
        for entry in &self.entries {
            let (kind, term, index, data) = (entry.r#type(), entry.term(), entry.index(), entry.data());
            encoder.entry(&mut batch, &EntryRef { kind, term, index, data });
            if batch.len() >= BATCH_BYTES {
                encoder.pad(&mut batch, BLOCK_BYTES);
                segment.write(&batch, offset)?;
                offset += batch.len() as u64;
                batch.clear();
            }
        }

        let state = &self.hard_state;
        encoder.hard_state(&mut batch, state.term(), state.vote(), state.commit());
        encoder.pad(&mut batch, BLOCK_BYTES);
        segment.write(&batch, offset)?;
        segment.sync()
    }
}
