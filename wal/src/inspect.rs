//! Reads a log without changing it, for tools. Recovery's code verifies the records and classifies the invalid ones.
//!
//! Memory holds a few batches, and after an invalid record the rest of its segment.

use std::path::Path;

use prost::Message;
use trilith_disk::{Disk, Open};
use trilith_proto::{raftpb, walpb};

use crate::error::WalError;
use crate::names;
use crate::open::find_history_start;
use crate::read_buffer::ReadBuffer;
use crate::record::{self, Checksums, Frame, LENGTH_BYTES, Record, fields};
use crate::recover::{Evidence, Reader, Verdict, classify, scan};
use crate::segment::Segment;
use crate::types::{Metadata, Replay};

/// After this many damaged places the rest of a segment is skipped, because each one costs a pass over that rest.
const DAMAGED_PLACES_MAX: usize = 100;

/// What a segment holds at an offset.
#[derive(Debug)]
pub enum Item {
    /// The log's owner.
    Metadata(Metadata),
    /// An entry. A later one with the same or a lower index replaces it.
    Entry(raftpb::Entry),
    /// A hard state.
    HardState(raftpb::HardState),
    /// A snapshot marker.
    Snapshot(walpb::Snapshot),
    /// An interrupted write, which recovery discards, with its description.
    TornTail(String),
    /// Durable bytes that have changed, with a description.
    Damage(String),
}

/// Returns the result that [`crate::Wal::open_with_history`] would have, without the data of the entries.
pub fn dry_run(disk: &dyn Disk, dir: &Path, after_index: u64, history: u64) -> Result<Replay, WalError> {
    let all = names::list(disk, dir)?;
    let names = &all[find_history_start(dir, &all, after_index, history)?..];
    let mut reader = Reader::new(after_index, &names[0]);
    reader.keeps_data = false;
    for (i, name) in names.iter().enumerate() {
        reader.read(name, i + 1 == names.len(), &Segment::open(disk, &name.path, Open::ReadOnly, false)?)?;
    }
    reader.into_replay(dir)
}

/// Calls `each` with segment, offset and content of everything in the log, and continues after damage. `applied` is
/// an index up to which the log is known to have been durable, or 0.
pub fn items<E: From<WalError>>(
    disk: &dyn Disk,
    dir: &Path,
    applied: u64,
    each: impl FnMut(&Path, u64, Item) -> Result<(), E>,
) -> Result<(), E> {
    items_and_unverified(disk, dir, applied, each, |_| {})
}

/// Like [`items`], and passes what may lie out of place to `unverified`:
///
/// - After each damaged place, the entry that only supplies the checksum for the next records. It may be the damaged
///   record itself. The entries of a misdirected write that has landed inside it follow.
/// - The intact hard states after a torn write.
pub fn items_and_unverified<E: From<WalError>>(
    disk: &dyn Disk,
    dir: &Path,
    applied: u64,
    mut each: impl FnMut(&Path, u64, Item) -> Result<(), E>,
    mut unverified: impl FnMut(Item),
) -> Result<(), E> {
    let names = names::list(disk, dir)?;
    for (i, name) in names.iter().enumerate() {
        let segment = Segment::open(disk, &name.path, Open::ReadOnly, false)?;
        let mut emit = |at: usize, item| each(&name.path, at as u64, item);
        let (mut from, mut checksums, mut last_index) =
            (0, Checksums::default(), name.index.saturating_sub(1));
        for place in 1.. {
            let end = scan(&segment, from, i + 1 == names.len(), &mut checksums, |at, record| {
                if record.kind == record::CRC {
                    return Ok(());
                }
                let item = decode(record);
                match &item {
                    Some(Item::Entry(entry)) => last_index = entry.index(),
                    Some(Item::Snapshot(marker)) => last_index = last_index.max(marker.index()),
                    _ => {}
                }
                emit(at, item.unwrap_or_else(|| Item::Damage("a record does not match its type".into())))
            })?;

            let case = classify(&Evidence { store_is_ahead: applied > last_index, ..end.evidence });
            let what = format!("{}; {}", end.what, case.reason);
            match case.verdict {
                Verdict::Clean => {
                    if let Some(next) = names.get(i + 1)
                        && !continues(disk, &next.path, &mut checksums)?
                    {
                        emit(
                            end.at,
                            Item::Damage(
                                "the next segment does not continue the checksum, so records are missing"
                                    .into(),
                            ),
                        )?;
                    }
                }
                Verdict::Repair => {
                    emit(end.at, Item::TornTail(what))?;
                    after_torn_write(&segment, end.at, end.data_end, &mut unverified)?;
                }
                Verdict::Reject if place == DAMAGED_PLACES_MAX => {
                    emit(end.at, Item::Damage(format!("{what}; the rest of the segment is skipped")))?;
                }
                Verdict::Reject => {
                    emit(end.at, Item::Damage(what))?;
                    if let Some(next) = resynchronize(&segment, end.at, end.data_end, &mut unverified)? {
                        (from, checksums) = next;
                        continue;
                    }
                }
            }
            break;
        }
    }
    Ok(())
}

/// Whether a segment may follow the records with these checksums. Only that reveals the loss of their last write.
fn continues(disk: &dyn Disk, path: &Path, checksums: &mut Checksums) -> Result<bool, WalError> {
    let segment = Segment::open(disk, path, Open::ReadOnly, false)?;
    let mut buffer = ReadBuffer::new(&segment)?;
    buffer.load_frame(0, 0)?;
    Ok(match record::parse(buffer.contents().1, 0) {
        // A replaced log begins at 0 again.
        Frame::Record(first) if first.kind == record::CRC && first.crc != 0 => checksums.verify_crc(&first),
        _ => true,
    })
}

pub(crate) fn decode(record: &Record<'_>) -> Option<Item> {
    match record.kind {
        record::METADATA => fields(record.data)
            .map(|([node_id, cluster_id], _)| Item::Metadata(Metadata { node_id, cluster_id })),
        record::ENTRY => Message::decode(record.data).ok().map(Item::Entry),
        record::HARD_STATE => Message::decode(record.data).ok().map(Item::HardState),
        record::SNAPSHOT => Message::decode(record.data).ok().map(Item::Snapshot),
        _ => None,
    }
}

/// Finds the first record after the invalid one at `from` that continues its predecessor's rolling checksum. Passes
/// the entries that this skips to `unverified`.
fn resynchronize(
    segment: &Segment,
    from: usize,
    data_end: usize,
    unverified: &mut impl FnMut(Item),
) -> Result<Option<(usize, Checksums)>, WalError> {
    let mut buffer = ReadBuffer::new(segment)?.starting_at(from);
    buffer.load(from..data_end + record::MAX_PADDING_BYTES)?;
    let (start, bytes) = buffer.contents();
    let continued = |at: usize| chained_pair(bytes, at - start).map(|(record, _)| record);
    let first = (from..data_end).step_by(LENGTH_BYTES).find_map(|at| Some((at, continued(at)?)));
    let Some((at, before)) = first else { return Ok(None) };
    let end = start + before.end;

    // A misdirected write can land inside a large record, and leave its frame intact.
    let inside = (at + LENGTH_BYTES..end).step_by(LENGTH_BYTES).filter_map(continued);
    let checksums = Checksums::after(&before);
    let entries = [before].into_iter().chain(inside).filter(|record| record.kind == record::ENTRY);
    entries.filter_map(|record| decode(&record)).for_each(unverified);
    Ok(Some((end, checksums)))
}

/// Passes each hard state after the torn record at `from` that continues its predecessor's rolling checksum.
fn after_torn_write(
    segment: &Segment,
    from: usize,
    data_end: usize,
    unverified: &mut impl FnMut(Item),
) -> Result<(), WalError> {
    let mut buffer = ReadBuffer::new(segment)?.starting_at(from);
    buffer.load(from..data_end + record::MAX_PADDING_BYTES)?;
    let (start, bytes) = buffer.contents();
    let pairs = (from..data_end).step_by(LENGTH_BYTES).filter_map(|at| chained_pair(bytes, at - start));
    let hard_states = pairs.map(|(_, next)| next).filter(|next| next.kind == record::HARD_STATE);
    hard_states.filter_map(|record| decode(&record)).for_each(unverified);
    Ok(())
}

/// The record at an offset and the next one, if that continues its rolling checksum.
fn chained_pair(bytes: &[u8], at: usize) -> Option<(Record<'_>, Record<'_>)> {
    let Frame::Record(record) = record::parse(bytes, at) else { return None };
    let Frame::Record(next) = record::parse(bytes, record.end) else { return None };
    Checksums::after(&record).verify_crc(&next).then_some((record, next))
}
