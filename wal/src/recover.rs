//! Recovery: replays the segments and decides whether an invalid record is a torn write or corruption.
//!
//! A record is used only after its checksum is verified. A torn tail is discarded, damage to durable bytes prevents
//! startup, and [`CASES`] tells them apart. This module never writes.
//!
//! # Why the table is correct
//!
//! The writer guarantees on all I/O paths:
//!
//! 1. A segment is installed with a durable header and durable zeros after it. After a power failure, each 512-byte
//!    sector is therefore either as written or all zeros.
//! 2. Batches are aligned to sectors, never share a sector, and end with a crc record. A write repeats the sectors of
//!    earlier batches in its first block unchanged, and only when those are durable. So no write can harm an
//!    acknowledged record.
//! 3. Batch N is submitted only when all batches up to N - 4 are durable, and acknowledged only when all up to N are.
//!    So if any part of batch N is on disk, all batches up to N - 4 are durable.
//! 4. A segment is installed only when the previous segment is durable.
//!
//! It follows that:
//!
//! - Only the last segment can be torn (4, case C).
//! - The first invalid record of a torn batch has a lost sector, and its other sectors are intact. An invalid record
//!   without a lost sector was damaged later (1, case D).
//! - Five complete batches after the invalid one prove that it was durable (3, case E). Four or fewer prove nothing:
//!   it may have been in flight with them, unacknowledged.
//! - If the caller's durable state includes entries after the tear, they were durable in the log (case F).
//! - Anything else may be a torn write, with no evidence that acknowledged records are missing (case G).
//!
//! Two kinds of damage in the last four batches look like a torn write: a durable sector that the device zeroed later,
//! and damage to a record whose data contains a sector of zeros. etcd has the same limit for its whole last segment.
//!
//! etcd's own logs have no aligned batches and no closing crc records. For them 1 holds, 2 holds only in that a shared
//! sector is rewritten with the same leading bytes, and case E never applies.

use std::collections::VecDeque;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use prost::Message;
use trilith_proto::raftpb::{self, EntryType};
use trilith_proto::walpb;

use crate::error::WalError;
use crate::names::SegmentName;
use crate::read_buffer::ReadBuffer;
use crate::record::{
    self, BLOCK_BYTES, Checksums, Encoder, Frame, MAX_PADDING_BYTES, ParseError, Record, SECTOR_BYTES, fields,
};
use crate::segment::Segment;
use crate::types::{Metadata, Replay};
use crate::window::MAX_IN_FLIGHT;

/// The possible first bytes of a record's message: the tag of field 1, or of field 2 if field 1 is zero and omitted.
/// Both fields are varints in all messages.
const FIRST_DATA_BYTES: [u8; 2] = [0x08, 0x10];

/// The record types that begin every segment.
const HEADER_TYPES: [u64; 2] = [record::CRC, record::METADATA];

/// What to do with the end of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The segment is intact.
    Clean,
    /// Zero the segment from the first invalid record on, and continue there.
    Repair,
    /// Refuse to start.
    Reject,
}

/// The evidence at the offset where replay of a segment stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Evidence {
    /// The segment's header (crc record and metadata) is valid.
    pub(crate) header: bool,
    /// A zero length (or the end of the file), and nothing but zeros after it.
    pub(crate) clean: bool,
    /// It is the newest segment.
    pub(crate) last: bool,
    /// A sector that never reached the disk explains what was found.
    pub(crate) lost_sector: bool,
    /// More whole batches follow than can have been in flight with the bad one.
    pub(crate) beyond_window: bool,
    /// The store has applied later entries, so they were durable in the log.
    pub(crate) store_is_ahead: bool,
}

/// A row of the decision table. The first row that matches applies.
pub(crate) struct Case {
    pub(crate) letter: char,
    pub(crate) test: fn(&Evidence) -> bool,
    pub(crate) verdict: Verdict,
    pub(crate) reason: &'static str,
}

impl Case {
    /// Turns a rejection into an error, and logs a repair. `what` describes the invalid record at `at`.
    fn report(&self, path: &Path, at: usize, what: &str) -> Result<Verdict, WalError> {
        let what = format!("{what}; {}", self.reason);
        match self.verdict {
            Verdict::Clean => {}
            Verdict::Repair => {
                log::warn!("write-ahead log: {} has a torn tail at offset {at} ({what})", path.display());
            }
            Verdict::Reject => {
                return Err(WalError::Corrupt {
                    path: path.to_owned(),
                    offset: at as u64,
                    case: self.letter,
                    what,
                });
            }
        }
        Ok(self.verdict)
    }
}

/// The decision table of recovery (docs/internals/format-wal.md, "Torn tail or damage").
#[rustfmt::skip]
pub(crate) const CASES: [Case; 7] = [
    Case { letter: 'A', test: |f| !f.header, verdict: Verdict::Reject,
        reason: "the segment's header is invalid, although it was durable before the segment was installed" },
    Case { letter: 'B', test: |f| f.clean, verdict: Verdict::Clean,
        reason: "nothing but zeros follows" },
    Case { letter: 'C', test: |f| !f.last, verdict: Verdict::Reject,
        reason: "a later segment exists, so everything in this one was durable" },
    Case { letter: 'D', test: |f| !f.lost_sector, verdict: Verdict::Reject,
        reason: "no unwritten sector explains that, so the damage came later" },
    Case { letter: 'E', test: |f| f.beyond_window, verdict: Verdict::Reject,
        reason: "more batches follow than can have been in flight, so the record was durable" },
    Case { letter: 'F', test: |f| f.store_is_ahead, verdict: Verdict::Reject,
        reason: "the store has applied later entries, so they were durable in the log" },
    Case { letter: 'G', test: |_| true, verdict: Verdict::Repair,
        reason: "an unacknowledged write was interrupted" },
];

/// Returns the first row that matches.
pub(crate) fn classify(evidence: &Evidence) -> &'static Case {
    CASES.iter().find(|c| (c.test)(evidence)).unwrap_or(&CASES[CASES.len() - 1])
}

/// The end of a segment's valid records, and the verdict on what follows.
#[derive(Debug)]
pub(crate) struct SegmentEnd {
    /// End of the last good record.
    pub(crate) at: usize,
    /// Describes the invalid record at `at`.
    pub(crate) what: &'static str,
    /// The evidence in the segment. [`Reader::read`] adds that of the store.
    pub(crate) evidence: Evidence,
    pub(crate) verdict: Verdict,
    /// Only zeros follow this offset.
    pub(crate) data_end: usize,
    /// The offsets of the blocks after `at` that the disk cannot read. They count as zeros.
    pub(crate) unreadable_blocks: Vec<usize>,
    /// The replayed bytes up to `at`, from a block boundary on. In the last segment they include all batches that may
    /// have been in flight together. A second read could differ: after a failed sync, only the page cache has them.
    pub(crate) tail: Vec<u8>,
}

/// Why replay stopped. Offsets are relative to the read buffer.
enum StopReason<'a> {
    Zero,
    Unreadable,
    ParseError(ParseError),
    Checksum(Record<'a>),
}

/// Calls `each` with every record from the offset `from` on, up to the first invalid one.
pub(crate) fn scan<E: From<WalError>>(
    segment: &Segment,
    from: usize,
    last: bool,
    checksums: &mut Checksums,
    mut each: impl FnMut(usize, &Record<'_>) -> Result<(), E>,
) -> Result<SegmentEnd, E> {
    let mut buffer = ReadBuffer::new(segment)?.starting_at(from);
    let mut at = from;
    let mut count = if from == 0 { 0 } else { HEADER_TYPES.len() };
    let mut batches = VecDeque::from([from]);

    let stop = loop {
        buffer.load_frame(if last { batches[0] } else { at }, at)?;
        if buffer.is_frame_unreadable(at) {
            break StopReason::Unreadable;
        }

        let (start, bytes) = buffer.contents();
        match record::parse(bytes, at - start) {
            Frame::End => break StopReason::Zero,
            Frame::Bad(error) => break StopReason::ParseError(error),
            Frame::Record(record) => {
                if !checksums.verify_crc(&record) {
                    break StopReason::Checksum(record);
                }
                if let Err(error) = checksums.verify_types(&record) {
                    break StopReason::ParseError(error);
                }
                if HEADER_TYPES.get(count).is_some_and(|kind| *kind != record.kind) {
                    let what = "the segment does not begin with a crc record and metadata";
                    break StopReason::ParseError(ParseError { what, at: at - start });
                }

                count += 1;
                each(at, &record)?;
                at = start + record.end;
                // Such a record closes a batch. Only the starts of those that may have been in flight are kept.
                if record.kind == record::CRC && at.is_multiple_of(SECTOR_BYTES) {
                    batches.push_back(at);
                    batches.drain(..batches.len().saturating_sub(MAX_IN_FLIGHT + 1));
                }
            }
        }
    };

    let (start, bytes) = buffer.contents();
    let is_zero = matches!(stop, StopReason::Zero);
    let lost_sector = lost_sector(bytes, at - start, &stop);
    let (what, after) = match stop {
        StopReason::Zero => ("a record is missing", at),
        StopReason::Unreadable => ("the disk cannot read a record", at),
        StopReason::ParseError(error) => (error.what, at),
        StopReason::Checksum(record) => ("a record's checksum is wrong", start + record.end),
    };

    let data_end = buffer.end_of_data(at)?;
    let tail_start = if last { batches[0] } else { at } / BLOCK_BYTES * BLOCK_BYTES;
    // The padding of the last batch is zeros.
    buffer.load(tail_start..data_end + MAX_PADDING_BYTES)?;
    let (start, bytes) = buffer.contents();
    let evidence = Evidence {
        header: count >= HEADER_TYPES.len(),
        clean: is_zero && data_end == at,
        last,
        lost_sector,
        beyond_window: whole_batches_after(bytes, after - start) > MAX_IN_FLIGHT,
        store_is_ahead: false,
    };
    let verdict = classify(&evidence).verdict;
    let unreadable_blocks = buffer.unreadable_blocks(at);
    let tail = buffer.into_vec(tail_start..at);
    Ok(SegmentEnd { at, what, evidence, verdict, data_end, unreadable_blocks, tail })
}

/// Replays consecutive segments.
#[derive(Debug, Default)]
pub(crate) struct Reader {
    /// The index of the caller's state, or of a snapshot that was installed later.
    after: u64,
    /// The caller knows that the entries up to this index were durable, even if `after` is lower.
    pub(crate) durable_index: u64,
    /// The terms of the entries up to `after`.
    history: History,
    checksums: Checksums,
    metadata: Option<Metadata>,
    hard_state: raftpb::HardState,
    entries: Vec<raftpb::Entry>,
    snapshots: Vec<walpb::Snapshot>,
    /// Index of the last entry or snapshot marker read.
    pub(crate) last_index: u64,
    /// The highest index of a snapshot marker. Entries up to it are committed and never overwritten.
    snapshot_index: u64,
    /// Whether the replayed entries have their data.
    pub(crate) keeps_data: bool,
}

impl Reader {
    pub(crate) fn new(after: u64, first: &SegmentName) -> Reader {
        Reader { after, last_index: first.index.saturating_sub(1), keeps_data: true, ..Reader::default() }
    }

    /// An encoder that continues after the replayed records.
    pub(crate) fn encoder(&self) -> Encoder {
        self.checksums.encoder()
    }

    /// Moves out the replayed entries that follow the caller's state.
    fn take_entries(&mut self) -> Vec<raftpb::Entry> {
        trilith_failpoint::plant!(
            "bugCutDurableTail",
            self.entries[..self.entries.len().saturating_sub(1)].to_vec()
        );
        std::mem::take(&mut self.entries)
    }

    pub(crate) fn into_replay(mut self, dir: &Path) -> Result<Replay, WalError> {
        let missing = || WalError::Missing { path: dir.to_owned(), what: "the log has no metadata".into() };
        let metadata = self.metadata.ok_or_else(missing)?;
        let entries = self.take_entries();

        assert!(
            entries.last().is_none_or(|last| last.index() - self.after == entries.len() as u64),
            "the replayed entries follow the caller's state without a gap"
        );

        let Reader { after, history, hard_state, snapshots, last_index, .. } = self;
        let earlier = history.up_to(after);
        Ok(Replay { metadata, after, earlier, hard_state, entries, snapshots, last_index })
    }

    /// Replays the valid records of a segment and classifies what follows them.
    pub(crate) fn read(
        &mut self,
        name: &SegmentName,
        last: bool,
        segment: &Segment,
    ) -> Result<SegmentEnd, WalError> {
        self.last_index = self.last_index.max(name.index.saturating_sub(1));
        let mut checksums = std::mem::take(&mut self.checksums);
        let mut end =
            scan(segment, 0, last, &mut checksums, |at, record| self.replay_record(name, at, record))?;
        self.checksums = checksums;

        end.evidence.store_is_ahead = self.after.max(self.durable_index) > self.last_index;
        let verdict = classify(&end.evidence).report(&name.path, end.at, end.what)?;
        Ok(SegmentEnd { verdict, ..end })
    }

    /// Replays a record with a valid checksum. The checksum does not cover the type, so the message is validated
    /// against it.
    fn replay_record(&mut self, name: &SegmentName, at: usize, record: &Record<'_>) -> Result<(), WalError> {
        let malformed = |what: &str| WalError::Corrupt {
            path: name.path.clone(),
            offset: at as u64,
            case: 'X',
            what: format!("{what}, although its checksum is valid"),
        };
        match record.kind {
            record::CRC => {}
            record::METADATA => {
                let Some(([node_id, cluster_id], None)) = fields(record.data) else {
                    return Err(malformed("a metadata record does not hold metadata"));
                };
                let found = Metadata { node_id, cluster_id };
                if *self.metadata.get_or_insert(found) != found {
                    return Err(WalError::MetadataConflict { path: name.path.clone(), offset: at as u64 });
                }
            }
            record::ENTRY => {
                let Some(([kind, term, index], data)) = fields(record.data) else {
                    return Err(malformed("an entry record does not hold an entry"));
                };
                let Some(kind) = i32::try_from(kind).ok().and_then(|k| EntryType::try_from(k).ok()) else {
                    return Err(malformed("an entry is of an unknown type"));
                };
                if index <= self.snapshot_index {
                    return Err(malformed("an entry overwrites one that a snapshot covers"));
                }
                // Only a leader's first entry and the end of a joint configuration are empty.
                if term == 0 || kind == EntryType::EntryConfChange && data.is_none() {
                    return Err(malformed("an entry has no term, or a membership change is empty"));
                }

                // For entries that the store has applied, only index and term are needed.
                let data = data.filter(|_| self.keeps_data && index > self.after).map(Bytes::copy_from_slice);
                let (r#type, term, index) = (Some(kind.into()), Some(term), Some(index));
                if !self.replay_entry(name, at, raftpb::Entry { r#type, term, index, data })? {
                    return Err(malformed("an entry has a lower term than the entry before it"));
                }
            }
            record::HARD_STATE => {
                let Some(([term, vote, commit], None)) = fields(record.data) else {
                    return Err(malformed("a hard state record does not hold a hard state"));
                };
                if term == 0 {
                    return Err(malformed("a hard state has no term"));
                }
                self.hard_state =
                    raftpb::HardState { term: Some(term), vote: Some(vote), commit: Some(commit) };
            }
            record::SNAPSHOT => {
                let Some(([index, term], conf_state)) = fields(record.data) else {
                    return Err(malformed("a snapshot record does not hold a snapshot marker"));
                };
                let Ok(conf_state) = conf_state.map(raftpb::ConfState::decode).transpose() else {
                    return Err(malformed("a snapshot marker has a malformed configuration"));
                };
                if !self.replay_snapshot(index, term) {
                    return Err(malformed("a snapshot is older than the one before it"));
                }
                self.snapshots.push(walpb::Snapshot { index: Some(index), term: Some(term), conf_state });
            }
            other => return Err(malformed(&format!("record type {other} is unknown"))),
        }
        Ok(())
    }

    /// Replays a snapshot marker. One that matches an earlier entry records a local checkpoint. Any other records a
    /// snapshot from the leader, which replaces the log so far. Returns false if such a snapshot is not newer than all
    /// earlier markers.
    fn replay_snapshot(&mut self, index: u64, term: u64) -> bool {
        let installed = match index.checked_sub(self.after).and_then(|position| position.checked_sub(1)) {
            None => self.history.term_of(index).is_some_and(|known| known != term),
            Some(position) => {
                let existing = usize::try_from(position).ok().and_then(|at| self.entries.get(at));
                existing.is_none_or(|entry| entry.term != Some(term))
            }
        };

        if installed {
            if index <= self.snapshot_index {
                return false;
            }
            self.entries.clear();
            self.history = History::default();
            (self.after, self.last_index) = (self.after.max(index), index);
        }

        self.last_index = self.last_index.max(index);
        self.snapshot_index = self.snapshot_index.max(index);
        true
    }

    /// Appends an entry, replacing any from its index on. Returns false if its term is below the previous entry's.
    fn replay_entry(
        &mut self,
        name: &SegmentName,
        at: usize,
        entry: raftpb::Entry,
    ) -> Result<bool, WalError> {
        let index = entry.index.unwrap_or(0);
        self.last_index = index;
        if index <= self.after {
            // The entry overwrites all later ones.
            self.entries.clear();
            self.history.push(index, entry.term.unwrap_or_default());
            return Ok(true);
        }

        let position = index - self.after - 1;
        if position > self.entries.len() as u64 {
            return Err(WalError::Gap {
                path: name.path.clone(),
                offset: at as u64,
                last: self.after + self.entries.len() as u64,
                found: index,
            });
        }

        self.entries.truncate(position as usize);
        let ordered = self.entries.last().is_none_or(|before| before.term <= entry.term);
        self.entries.push(entry);
        Ok(ordered)
    }
}

/// The terms of the latest consecutive run of skipped entries.
#[derive(Debug, Default)]
struct History {
    /// (first index, term) for each term of the run.
    terms: Vec<(u64, u64)>,
    /// Index after the last entry.
    next: u64,
    /// The entries that were replaced within their term, with that term. Reading back would find their old records.
    replaced: Vec<(Range<u64>, u64)>,
}

impl History {
    fn push(&mut self, index: u64, term: u64) {
        // etcd's --force-new-cluster replaces entries within their term.
        if self.term_of(index) == Some(term) {
            self.replaced.push((index..self.next, term));
        }

        if index > self.next {
            self.terms.clear();
        }
        let keep = self.terms.partition_point(|(first, _)| *first < index);
        self.terms.truncate(keep);
        if self.terms.last().is_none_or(|(_, before)| *before != term) {
            self.terms.push((index, term));
        }
        self.next = index.saturating_add(1);
    }

    fn term_of(&self, index: u64) -> Option<u64> {
        let at = self.terms.partition_point(|(first, _)| *first <= index);
        at.checked_sub(1).filter(|_| index < self.next).map(|at| self.terms[at].1)
    }

    /// Returns the terms of the entries that can be read back if the run ends at `index`, and otherwise none.
    fn up_to(self, index: u64) -> Vec<(u64, u64)> {
        if self.next != index.saturating_add(1) {
            return Vec::new();
        }

        let ambiguous = self.replaced.iter().filter(|(range, term)| self.term_of(range.start) == Some(*term));
        let unique_from = ambiguous.map(|(range, _)| range.end).max().unwrap_or(0);
        let oldest = self.term_of(unique_from).map(|term| (unique_from, term));
        let later = self.terms.iter().copied().filter(|(first, _)| *first > unique_from);
        oldest.into_iter().chain(later).collect()
    }
}

fn all_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Whether the sector that holds a byte is all zeros, or lies beyond the end of the file.
fn is_lost(file: &[u8], at: usize) -> bool {
    if at >= file.len() {
        return true;
    }
    let start = at / SECTOR_BYTES * SECTOR_BYTES;
    all_zero(&file[start..(start + SECTOR_BYTES).min(file.len())])
}

/// Whether a sector that never reached the disk explains the invalid record at `at`.
///
/// A sector with a nonzero length field was written, so its contents must be valid. Only the record's later sectors
/// can be missing.
fn lost_sector(file: &[u8], at: usize, stop: &StopReason<'_>) -> bool {
    match stop {
        StopReason::Zero => {
            let end = (at / SECTOR_BYTES + 1) * SECTOR_BYTES;
            all_zero(&file[at..end.min(file.len())])
        }
        StopReason::Unreadable => false,
        StopReason::ParseError(error) => is_lost(file, error.at),
        StopReason::Checksum(record) => {
            // The checksum ignores a crc record's data, so a lost sector cannot explain a mismatch there.
            let plausible_start = match record.data.first() {
                Some(first) => FIRST_DATA_BYTES.contains(first) || is_lost(file, record.data_at),
                None => false,
            };
            let kinds = [record::METADATA, record::ENTRY, record::HARD_STATE, record::SNAPSHOT];
            let mut sectors = (at..record.end).step_by(SECTOR_BYTES).chain([record.end - 1]);
            kinds.contains(&record.kind) && plausible_start && sectors.any(|s| is_lost(file, s))
        }
    }
}

/// Counts the complete batches after an invalid record, up to `MAX_IN_FLIGHT + 1`.
fn whole_batches_after(file: &[u8], from: usize) -> usize {
    let mut at = from.next_multiple_of(SECTOR_BYTES);
    let mut count = 0;
    while at < file.len() && count <= MAX_IN_FLIGHT {
        match batch_end(file, at) {
            Ok(end) => {
                count += 1;
                at = end;
            }
            Err(verified) => at = verified.max(at + 1).next_multiple_of(SECTOR_BYTES),
        }
    }
    count
}

/// Returns the end of the batch at `at`, if its checksums form a chain up to a closing crc record.
/// Otherwise returns the end of the verified records. Skipping them keeps the search linear in etcd's logs.
fn batch_end(file: &[u8], mut at: usize) -> Result<usize, usize> {
    let mut rolling: Option<u32> = None;
    let mut verified = at;
    while let Frame::Record(record) = record::parse(file, at) {
        if record.kind == record::CRC {
            let closes = rolling == Some(record.crc) && record.end.is_multiple_of(SECTOR_BYTES);
            return if closes { Ok(record.end) } else { Err(verified) };
        }
        match rolling {
            Some(crc) if crc32c::crc32c_append(crc, record.data) != record.crc => break,
            Some(_) => verified = record.end,
            None => {}
        }
        (rolling, at) = (Some(record.crc), record.end);
    }
    Err(verified)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the table against its specification for every combination of evidence.
    #[test]
    fn only_a_possible_torn_write_is_repaired() {
        let mut reached = std::collections::BTreeSet::new();
        for bits in 0..64u32 {
            let bit = |n: u32| bits >> n & 1 == 1;
            let f = Evidence {
                header: bit(0),
                clean: bit(1),
                last: bit(2),
                lost_sector: bit(3),
                beyond_window: bit(4),
                store_is_ahead: bit(5),
            };
            let case = classify(&f);
            reached.insert(case.letter);
            let may_be_torn = f.last && f.lost_sector && !f.beyond_window && !f.store_is_ahead;
            let expected = match (f.header, f.clean, may_be_torn) {
                (false, _, _) => Verdict::Reject,
                (true, true, _) => Verdict::Clean,
                (true, false, true) => Verdict::Repair,
                (true, false, false) => Verdict::Reject,
            };
            assert_eq!(case.verdict, expected, "{f:?} is case {}", case.letter);
        }
        assert_eq!(reached.into_iter().collect::<String>(), "ABCDEFG", "every row is needed");
        assert!(CASES.windows(2).all(|w| w[0].letter < w[1].letter));
    }

    #[test]
    fn messages_are_read_as_protobuf() {
        let rest = Some(&[9u8][..]);
        let cases: [(&[u8], _); 9] = [
            (&[8, 1, 16, 2], Some(([1, 2], None))),
            (&[8, 1, 16, 2, 26, 1, 9], Some(([1, 2], rest))),
            (&[], Some(([0, 0], None))),
            (&[16, 2], Some(([0, 2], None))),
            (&[26, 1, 9, 16, 2, 8, 1], Some(([1, 2], rest))),
            (&[8, 1, 8, 3], Some(([3, 0], None))),
            (&[8, 1, 26, 0], Some(([1, 0], None))),
            // Numeric fields of a later version.
            (&[8, 1, 24, 7, 32, 7, 45, 1, 2, 3, 4, 49, 1, 2, 3, 4, 5, 6, 7, 8, 16, 2], Some(([1, 2], None))),
            (&[8, 255, 255, 255, 255, 255, 255, 255, 255, 255, 1], Some(([u64::MAX, 0], None))),
        ];
        for (data, expected) in cases {
            assert_eq!(fields::<2>(data), expected, "{data:?}");
        }
        let wide = [8, 255, 255, 255, 255, 255, 255, 255, 255, 255, 2];
        let malformed: [&[u8]; 9] = [
            &[8],
            &[8, 1, 16],
            &[8, 128],
            &[0, 1],
            &[8, 1, 26, 2, 9],
            &[10, 1, 9],
            &[34, 1, 9],
            &[11, 1],
            &wide,
        ];
        for data in malformed {
            assert_eq!(fields::<2>(data), None, "{data:?}");
        }
    }
}
