//! Verifies the segments of a live log in small steps, on any thread.
//!
//! A step reads from the device, and checks the durable records and then the zeros after them. It takes no lock, so
//! the writer may fill those zeros or recycle the segment meanwhile. [`Wal::finish_scrub`] ignores false alarms.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use trilith_disk::{Disk, File, Open, is_bad_sector};

use crate::names::SegmentName;
use crate::read_buffer::nonzero_len;
use crate::record::{BLOCK_BYTES, Checksums, frame_len};
use crate::writer::Wal;

/// How much one step reads, unless a single record is longer.
const STEP_BYTES: usize = 256 << 10;

/// Where a pass over the log continues. The default is its start.
#[derive(Debug, Default)]
pub struct ScrubPosition {
    seq: u64,
    at: usize,
    checksums: Checksums,
    part: Part,
}

/// The part of a segment that is being read.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Part {
    #[default]
    Records,
    /// The rest of a segment that the writer has left.
    Zeros,
    /// Zeros that the writer may still fill.
    Unwritten,
}

/// One step of a pass.
#[derive(Debug)]
pub struct ScrubStep {
    disk: Arc<dyn Disk>,
    name: SegmentName,
    /// The end of the durable records, if the segment is being written.
    durable_end: Option<usize>,
    position: ScrubPosition,
    outcome: Outcome,
}

#[derive(Debug)]
enum Outcome {
    Unfinished,
    Intact,
    /// Describes the damage at the position.
    Damaged(&'static str),
}

/// The first damage in a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentDamage {
    /// The segment's sequence number.
    pub seq: u64,
    /// The path of the segment's file.
    pub path: PathBuf,
    /// The offset of the damaged record or byte.
    pub offset: u64,
    /// What is wrong there.
    pub what: &'static str,
}

impl Wal {
    /// The approximate number of steps in a pass.
    pub fn scrub_steps(&self) -> u64 {
        self.segments_bytes().div_ceil(STEP_BYTES as u64)
    }

    /// Returns the next step, or None at the end of a pass.
    pub fn begin_scrub(&self, position: ScrubPosition) -> Option<ScrubStep> {
        let name = self.segment_names().find(|name| name.seq >= position.seq)?.clone();
        let start = ScrubPosition { seq: name.seq, ..ScrubPosition::default() };
        Some(ScrubStep {
            disk: self.disk().clone(),
            durable_end: self.range_in_flight(name.seq).map(|range| range.start as usize),
            position: if name.seq == position.seq { position } else { start },
            name,
            outcome: Outcome::Unfinished,
        })
    }

    /// Returns the position after a step that has run, and the damage that it found.
    pub fn finish_scrub(&self, step: ScrubStep) -> (ScrubPosition, Option<SegmentDamage>) {
        let ScrubStep { name: SegmentName { seq, path, .. }, position, outcome, .. } = step;
        let next = ScrubPosition { seq: seq + 1, ..ScrubPosition::default() };
        let what = match outcome {
            Outcome::Unfinished => return (position, None),
            Outcome::Intact => return (next, None),
            Outcome::Damaged(what) => what,
        };

        let offset = position.at as u64;
        let is_damage = match position.part {
            Part::Unwritten => self.range_in_flight(seq).is_some_and(|range| offset >= range.end),
            Part::Records | Part::Zeros => self.segment_names().any(|name| name.seq == seq),
        };
        (next, is_damage.then_some(SegmentDamage { seq, path, offset, what }))
    }
}

impl ScrubStep {
    /// Reads and verifies the next part of the segment.
    #[must_use]
    pub fn run(mut self) -> ScrubStep {
        let file = self.disk.open(&self.name.path, Open::ReadOnly);
        let outcome = file.and_then(|file| match self.position.part {
            Part::Records => self.check_records(&*file),
            Part::Zeros | Part::Unwritten => self.check_zeros(&*file),
        });
        self.outcome = match outcome {
            Ok(outcome) => outcome,
            Err(error) if is_bad_sector(&error) => Outcome::Damaged("the disk cannot read it"),
            // The file was recycled or truncated, or descriptors ran out. The next pass tries again.
            Err(_) => Outcome::Intact,
        };
        self
    }

    fn check_records(&mut self, file: &dyn File) -> io::Result<Outcome> {
        let ScrubPosition { at, checksums, part, .. } = &mut self.position;
        let start = *at;
        let frame_bytes = |bytes: &[u8]| frame_len(bytes.first_chunk().copied().unwrap_or_default());
        let mut bytes = read(file, start, STEP_BYTES)?;
        if frame_bytes(&bytes) > STEP_BYTES {
            bytes = read(file, start, frame_bytes(&bytes))?;
        }

        while self.durable_end.is_none_or(|end| *at < end) {
            let rest = &bytes[*at - start..];
            if *at > start && frame_bytes(rest) > rest.len() {
                return Ok(Outcome::Unfinished);
            }
            match checksums.read(rest, 0) {
                Ok(Some(record)) => *at += record.end,
                Ok(None) if self.durable_end.is_none() && *at > 0 => break,
                Ok(None) => return Ok(Outcome::Damaged("a record is missing")),
                Err(what) => return Ok(Outcome::Damaged(what)),
            }
        }

        *part = if self.durable_end.is_some() { Part::Unwritten } else { Part::Zeros };
        Ok(Outcome::Unfinished)
    }

    fn check_zeros(&mut self, file: &dyn File) -> io::Result<Outcome> {
        let bytes = read(file, self.position.at, STEP_BYTES)?;
        if let Some(len) = nonzero_len(&bytes) {
            self.position.at += len - 1;
            return Ok(Outcome::Damaged("a byte after the last record is not zero"));
        }
        self.position.at += bytes.len();
        Ok(if bytes.len() < STEP_BYTES { Outcome::Intact } else { Outcome::Unfinished })
    }
}

/// Reads `len` bytes, or fewer at the end of the file.
fn read(file: &dyn File, from: usize, len: usize) -> io::Result<Vec<u8>> {
    let file_len = file.len()? as usize;
    let len = len.min(file_len.saturating_sub(from));
    let (start, end) = (from / BLOCK_BYTES * BLOCK_BYTES, (from + len).next_multiple_of(BLOCK_BYTES));
    if end <= file_len {
        return Ok(file.read_direct_at(start as u64, end - start)?[from - start..][..len].to_vec());
    }
    // etcd's segments end inside a block, which direct I/O cannot read.
    let mut bytes = vec![0; len];
    file.read_exact_at(&mut bytes, from as u64)?;
    Ok(bytes)
}
