//! What the log's owner needs in order to keep the log within its limit and its disk.
//!
//! A log that has the space of two segments needs no more: it writes to one, while checkpoints release the other.

use trilith_disk::Open;

use super::{Wal, block_start};
use crate::directory_room;
use crate::error::WalError;
use crate::prepare::TEMPORARY_NAMES;
use crate::segment::Segment;

/// Without a next segment, this much of the current one is kept for the writes that are already under way, and for the
/// records that free space. A small segment keeps half.
const RESERVE_BYTES: u64 = 8_000_000;

/// The size of the segment in which a log resumes. On a small disk, etcd's is longer than ours. Its extra room is
/// needed if the disk has none for the next segment.
pub(super) fn resumed_segment_end(segment: &Segment, segment_bytes: u64) -> Result<u64, WalError> {
    let usage = segment.file().usage();
    if usage.free >= segment_bytes {
        return Ok(segment_bytes);
    }
    Ok(block_start(usage.allocated.min(segment.len()?)).max(segment_bytes))
}

impl Wal {
    /// Whether a record that would end at this offset belongs in the next segment. The extra room of a long segment is
    /// used only until the next one is prepared, since an early rotation frees that room.
    pub(super) fn is_beyond_segment(&self, end: u64) -> bool {
        let is_next_prepared = || self.next_requested && self.preparer.is_idle() && !self.preparer.is_full();
        end > self.segment_end || (end > self.options.segment_bytes && is_next_prepared())
    }

    /// Preallocates room for the names of segments. Also preallocates a second segment, if the log has only one and
    /// the disk has room. Blocks.
    pub fn reserve_second_segment(&self) {
        if let Err(e) = directory_room::reserve(&**self.disk(), self.dir(), self.segment.file()) {
            log::warn!(
                "cannot reserve room in {}; the log may stop on a full disk: {e}",
                self.dir().display()
            );
        }

        let (disk, bytes) = (self.disk(), self.options.segment_bytes);
        if self.segment_names().count() > 1 || self.next_requested || self.is_disk_short() {
            return;
        }

        let [first, second] = TEMPORARY_NAMES.map(|name| self.dir().join(name));
        let path = if disk.exists(&second) { second } else { first };
        if let Err(e) = disk.open(&path, Open::OpenOrCreate).and_then(|file| file.reserve(0, bytes)) {
            log::warn!("cannot preallocate {}; retrying when it is needed: {e}", path.display());
        }
    }

    /// Whether the log's file system has no room for another segment.
    pub fn is_disk_short(&self) -> bool {
        self.segment.file().usage().free < self.options.segment_bytes
    }

    /// The number of segments that are not released.
    pub fn retained_segments(&self) -> usize {
        self.retained.len()
    }

    /// The index for [`Wal::release_to`] that leaves `count` segments, or one. None if there are no more than that.
    pub fn index_to_retain(&self, count: usize) -> Option<u64> {
        let surplus = self.retained.len().saturating_sub(count.max(1));
        (surplus > 0).then(|| self.retained[surplus].name.index)
    }

    /// The first entry that [`Wal::entry_reader`] can read.
    pub fn first_retained_index(&self) -> u64 {
        self.retained.front().map_or(0, |oldest| oldest.name.index)
    }

    /// Whether the log is full, and no released segment is about to end that.
    pub fn needs_segment(&self) -> bool {
        !self.preparer.is_recycling() && self.is_full()
    }

    /// The size of the next segment, if the disk has no room for it and the log has none that it could recycle.
    pub fn missing_second_segment_bytes(&self) -> Option<u64> {
        let is_missing = self.needs_segment() && self.retained.len() + self.released.len() == 1;
        is_missing.then_some(self.options.segment_bytes)
    }

    /// Whether the log should get only records that free space. With `expects_release`, the caller is about to release
    /// a segment.
    pub fn is_in_reserve(&self, expects_release: bool) -> bool {
        self.is_in_reserve_for(0, expects_release)
    }

    /// Like [`Wal::is_in_reserve`], but also keeps room for two entries of this size: one that is under way, and the
    /// next one.
    pub fn is_in_reserve_for(&self, entry_bytes: u64, expects_release: bool) -> bool {
        if self.lacks_space || !self.refused.is_empty() {
            return true;
        }
        if expects_release || !self.needs_segment() {
            return false;
        }

        let end = self.segment.file().usage().allocated.min(self.segment_end);
        let has_segment = self.retained.back().is_some_and(|newest| newest.name.seq == self.seq);
        let reserve = RESERVE_BYTES.max(entry_bytes.saturating_mul(2)).min(self.options.segment_bytes / 2);
        !has_segment || end.saturating_sub(self.position) < reserve
    }

    /// Returns the space of a released segment to the file system. The next segment keeps its space.
    pub fn yield_space(&mut self) -> Result<(), WalError> {
        self.check_not_failed()?;
        let mut result = self.preparer.drop_spare();
        if result.is_ok() && !self.preparer.is_recycling() {
            result = self.recycle_oldest().map(drop);
        }
        self.stop_on_error(result)
    }
}
