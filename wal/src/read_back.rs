//! Reads entries back from a live log, for a follower that lags behind the entries in memory.
//!
//! All checksums from the segment's header to the entry are verified. An entry is returned only if it has the term
//! that the caller expects, so overwritten entries never are. Memory is bounded by the requested bytes, one chunk and
//! one record. A reader runs on any thread and never blocks the writer.
//!
//! The caller must request only durable entries: the reader does not check where the durable part ends. The writer
//! may rewrite their block meanwhile, but it does not change their bytes.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use trilith_disk::Disk;
use trilith_proto::raftpb;

use crate::error::WalError;
use crate::names;
use crate::read_buffer::ReadBuffer;
use crate::record::{self, Checksums, fields};
use crate::segment::Segment;
use crate::writer::Wal;

/// The most files that a reader opens itself.
const MAX_OPENED_SEGMENTS: usize = 8;

/// A range of entries to be read back.
#[derive(Debug)]
pub struct EntryReader {
    dir: PathBuf,
    segments: Vec<Arc<Segment>>,
    from: u64,
    to: u64,
    /// The terms that begin in or before the range: (first index, term), ascending.
    terms: Vec<(u64, u64)>,
    max_bytes: usize,
}

impl Wal {
    /// Creates a reader for the entries `from..to`. It stops once it has `max_bytes` bytes, but returns at least one
    /// entry. `terms` lists (first index, term) back to `from`. Returns None if the segments have been released.
    pub fn entry_reader(
        &self,
        from: u64,
        to: u64,
        terms: Vec<(u64, u64)>,
        max_bytes: usize,
    ) -> Option<EntryReader> {
        let retained = self.retained();
        let start = names::replay_start(retained.iter().map(|retained| retained.name.index), from)?;
        let segments = retained.range(start..).map(|retained| retained.segment.clone()).collect();
        Some(EntryReader { dir: self.dir().to_owned(), segments, from, to, terms, max_bytes })
    }
}

impl EntryReader {
    /// Like [`Wal::entry_reader`], but opens the files itself, and so also finds the released segments that still
    /// exist.
    ///
    /// # Errors
    /// `Io` if a file cannot be opened.
    pub fn open(
        disk: &dyn Disk,
        dir: &Path,
        range: Range<u64>,
        terms: Vec<(u64, u64)>,
        max_bytes: usize,
    ) -> Result<EntryReader, WalError> {
        let names = names::list(disk, dir)?;
        let start = names::replay_start(names.iter().map(|name| name.index), range.start);
        let needed = names.iter().skip(start.unwrap_or(names.len())).take(MAX_OPENED_SEGMENTS);
        let segments = needed.map(|name| Segment::open_unlocked(disk, &name.path).map(Arc::new));
        let segments = segments.collect::<Result<_, _>>()?;
        Ok(EntryReader { dir: dir.to_owned(), segments, from: range.start, to: range.end, terms, max_bytes })
    }

    /// Reads the entries, starting at `from`.
    ///
    /// # Errors
    /// `Io` if a read fails. `Missing` if the first entry is absent or a record has a bad sector or is invalid. A
    /// segment that is recycled during the read has invalid records.
    pub fn run(self) -> Result<Vec<raftpb::Entry>, WalError> {
        let mut found = Vec::new();
        let mut bytes = 0;
        for segment in &self.segments {
            let mut scan = Scan::new(segment)?;
            while let Some(entry) = scan.next_entry()? {
                let index = entry.index.unwrap_or_default();
                if index != self.from + found.len() as u64 || entry.term != self.term_of(index) {
                    continue;
                }

                bytes += entry.data.as_ref().map_or(0, Bytes::len);
                found.push(entry);
                if index + 1 >= self.to || bytes >= self.max_bytes {
                    return Ok(found);
                }
            }
        }

        if found.is_empty() {
            let what = format!("entry {} is not in the log", self.from);
            return Err(WalError::Missing { path: self.dir, what });
        }
        Ok(found)
    }

    fn term_of(&self, index: u64) -> Option<u64> {
        let at = self.terms.partition_point(|(first, _)| *first <= index);
        at.checked_sub(1).map(|at| self.terms[at].1)
    }
}

/// A sequential scan over the records of a segment.
struct Scan<'s> {
    segment: &'s Segment,
    buffer: ReadBuffer<'s>,
    /// The offset of the next record.
    at: usize,
    checksums: Checksums,
}

impl Scan<'_> {
    fn new(segment: &Segment) -> Result<Scan<'_>, WalError> {
        Ok(Scan { segment, buffer: ReadBuffer::new(segment)?, at: 0, checksums: Checksums::default() })
    }

    fn damaged(&self, what: &str) -> WalError {
        let offset = self.at;
        WalError::Missing {
            path: self.segment.path().to_owned(),
            what: format!("cannot be read back at offset {offset}: {what}"),
        }
    }

    /// Returns the next entry, or None at the end of the written part.
    fn next_entry(&mut self) -> Result<Option<raftpb::Entry>, WalError> {
        loop {
            self.buffer.load_frame(self.at, self.at)?;
            if self.buffer.is_frame_unreadable(self.at) {
                return Err(self.damaged("the disk cannot read a record"));
            }

            let (start, bytes) = self.buffer.contents();
            let read = self.checksums.read(bytes, self.at - start);
            let Some(record) = read.map_err(|what| self.damaged(what))? else { return Ok(None) };

            let entry = match record.kind {
                record::ENTRY => Some(entry(record.data).ok_or_else(|| self.damaged("malformed entry"))?),
                _ => None,
            };
            self.at = start + record.end;
            if entry.is_some() {
                return Ok(entry);
            }
        }
    }
}

fn entry(data: &[u8]) -> Option<raftpb::Entry> {
    let ([kind, term, index], data) = fields(data)?;
    Some(raftpb::Entry {
        r#type: Some(i32::try_from(kind).ok()?),
        term: Some(term),
        index: Some(index),
        data: data.map(Bytes::copy_from_slice),
    })
}
