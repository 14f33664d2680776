//! Encodes and parses log records and their frames (docs/internals/format-wal.md, "Frames and records").
//!
//! The encoder writes directly into the batch's buffer, and produces the same bytes as etcd's. The parser never panics
//! and never reads outside its input. It checks only the structure of a frame; [`Checksums`] verifies the contents.

use std::ops::Range;

use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};
use trilith_disk::{ALIGNMENT, AlignedBuf};

use crate::types::{EntryRef, Metadata};

/// Record types of walpb.
pub(crate) const METADATA: u64 = 1;
pub(crate) const ENTRY: u64 = 2;
pub(crate) const HARD_STATE: u64 = 3;
pub(crate) const CRC: u64 = 4;
pub(crate) const SNAPSHOT: u64 = 5;

/// The size of the length field before a record, and the alignment of frames.
pub(crate) const LENGTH_BYTES: usize = 8;
/// The length of a varint with 64 bits.
const VARINT_BYTES_MAX: usize = 10;
/// Writes begin and end at multiples of this.
pub(crate) const BLOCK_BYTES: usize = ALIGNMENT;
/// Batches begin and end at multiples of this. It is the unit of atomic writes, at which a power failure tears them.
pub(crate) const SECTOR_BYTES: usize = 512;
const _: () = assert!(BLOCK_BYTES.is_multiple_of(SECTOR_BYTES), "batches must not share a sector");
/// The frame size of a crc record without data.
const EMPTY_CRC_BYTES: usize = 16;
/// The smallest padding record, which is the crc record that closes a batch.
const MIN_PADDING_BYTES: usize = 24;
/// The largest padding record. If the gap in a block is too small for one, it fills the next block too.
pub(crate) const MAX_PADDING_BYTES: usize = BLOCK_BYTES + MIN_PADDING_BYTES - LENGTH_BYTES;

const _: () =
    assert!(BLOCK_BYTES.is_multiple_of(LENGTH_BYTES) && MIN_PADDING_BYTES.is_multiple_of(LENGTH_BYTES));

const PAD_FLAG: u64 = 0x80;
const TAG_1: u8 = 0x08;
const TAG_2: u8 = 0x10;
const TAG_3: u8 = 0x18;
const TAG_3_BYTES: u8 = 0x1a;
const TAG_4_BYTES: u8 = 0x22;

/// A stack buffer for the bytes that precede a record's payload.
struct Prefix {
    bytes: [u8; 96],
    len: usize,
}

impl Prefix {
    fn new() -> Prefix {
        Prefix { bytes: [0; 96], len: 0 }
    }

    fn byte(&mut self, byte: u8) {
        self.bytes[self.len] = byte;
        self.len += 1;
    }

    fn field(&mut self, tag: u8, value: u64) {
        self.byte(tag);
        encode_varint(value, &mut &mut self.bytes[self.len..]);
        self.len += encoded_len_varint(value);
    }

    fn slice(&mut self, bytes: &[u8]) {
        self.bytes[self.len..self.len + bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
    }
}

impl std::ops::Deref for Prefix {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// An upper bound on the frame size of a record or entry with `data` bytes of payload.
pub(crate) fn frame_bound(data: usize) -> usize {
    data + 80
}

/// The length of `len` bytes of records after padding to a multiple of `alignment`.
pub(crate) fn padded_len(len: usize, alignment: usize) -> usize {
    (len + MIN_PADDING_BYTES).next_multiple_of(alignment)
}

/// Encodes consecutive records and maintains the rolling CRC-32C over their data.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Encoder {
    pub(crate) crc: u32,
    /// CRC-32C over the types of the records since the last crc record.
    types: u32,
}

/// Adds a record type, as one byte, to the checksum of a batch's types.
fn add_type(types: u32, kind: u64) -> u32 {
    crc32c::crc32c_append(types, &[kind as u8])
}

impl Encoder {
    pub(crate) fn entry(&mut self, out: &mut AlignedBuf, entry: &EntryRef<'_>) {
        let mut header = Prefix::new();
        header.field(TAG_1, entry.kind as u64);
        header.field(TAG_2, entry.term);
        header.field(TAG_3, entry.index);
        if !entry.data.is_empty() {
            header.field(TAG_4_BYTES, entry.data.len() as u64);
        }
        self.record(out, ENTRY, &header, entry.data);
    }

    pub(crate) fn hard_state(&mut self, out: &mut AlignedBuf, term: u64, vote: u64, commit: u64) {
        let mut data = Prefix::new();
        data.field(TAG_1, term);
        data.field(TAG_2, vote);
        data.field(TAG_3, commit);
        self.record(out, HARD_STATE, &data, &[]);
    }

    pub(crate) fn metadata(&mut self, out: &mut AlignedBuf, node_id: u64, cluster_id: u64) {
        let mut data = Prefix::new();
        data.field(TAG_1, node_id);
        data.field(TAG_2, cluster_id);
        self.record(out, METADATA, &data, &[]);
    }

    /// Encodes a snapshot marker. `data` is an encoded walpb.Snapshot.
    pub(crate) fn snapshot(&mut self, out: &mut AlignedBuf, data: &[u8]) {
        self.record(out, SNAPSHOT, &[], data);
    }

    /// Encodes the first record of a segment, which carries the rolling checksum and no data.
    pub(crate) fn initial_crc(&mut self, out: &mut AlignedBuf) {
        self.crc_record(out, None);
    }

    /// Pads the buffer to a sector or block boundary with a crc record. The record is added even if the buffer is
    /// already aligned, because recovery counts batches by it.
    pub(crate) fn pad(&mut self, out: &mut AlignedBuf, alignment: usize) {
        assert!(out.len().is_multiple_of(LENGTH_BYTES), "the last frame is not aligned");
        self.crc_record(out, Some(padded_len(out.len(), alignment) - out.len()));
        assert!(out.len().is_multiple_of(alignment), "padding does not end at a multiple of {alignment}");
    }

    /// Encodes a crc record whose frame is exactly `frame` bytes long. Its data is the checksum of the types, followed
    /// by zeros. With None it has no data.
    fn crc_record(&mut self, out: &mut AlignedBuf, frame: Option<usize>) {
        let types = std::mem::take(&mut self.types);
        let mut body = Prefix::new();
        body.field(TAG_1, CRC);
        body.field(TAG_2, u64::from(self.crc));

        let mut len = body.len;
        let room = frame.unwrap_or(EMPTY_CRC_BYTES) - LENGTH_BYTES;
        if frame.is_some() {
            let left = room - body.len - 1;
            let data = (0..=2).map(|n| left - 1 - n).find(|d| encoded_len_varint(*d as u64) + d <= left);
            let data = data.expect("a varint of a block's length has at most three bytes");
            body.field(TAG_3_BYTES, data as u64);
            len = body.len + data;
            body.slice(&types.to_le_bytes());
        }

        let start = out.len();
        out.extend_from_slice(&length_field(len).to_le_bytes());
        out.extend_from_slice(&body);
        out.pad_to(start + LENGTH_BYTES + room);
    }

    fn record(&mut self, out: &mut AlignedBuf, kind: u64, first: &[u8], second: &[u8]) {
        self.crc = crc32c::crc32c_append(crc32c::crc32c_append(self.crc, first), second);
        self.types = add_type(self.types, kind);
        let data = first.len() + second.len();
        let crc = u64::from(self.crc);
        let len = 2 + 1 + encoded_len_varint(crc) + 1 + encoded_len_varint(data as u64) + data;

        let mut prefix = Prefix::new();
        prefix.slice(&length_field(len).to_le_bytes());
        prefix.field(TAG_1, kind);
        prefix.field(TAG_2, crc);
        prefix.field(TAG_3_BYTES, data as u64);
        prefix.slice(first);

        assert!(
            LENGTH_BYTES + len.next_multiple_of(LENGTH_BYTES) <= frame_bound(second.len()),
            "the writer reserves room by `frame_bound`"
        );
        let end = out.len() + LENGTH_BYTES + len.next_multiple_of(LENGTH_BYTES);
        out.extend_from_slice(&prefix);
        out.extend_from_slice(second);
        out.pad_to(end);
    }
}

/// Encodes the first block of a segment: a crc record, the metadata, and the records that `more` adds.
pub(crate) fn encode_header(
    encoder: &mut Encoder,
    owner: Metadata,
    more: impl FnOnce(&mut Encoder, &mut AlignedBuf),
) -> AlignedBuf {
    let mut header = AlignedBuf::with_capacity(BLOCK_BYTES);
    encoder.initial_crc(&mut header);
    encoder.metadata(&mut header, owner.node_id, owner.cluster_id);
    more(encoder, &mut header);
    encoder.pad(&mut header, BLOCK_BYTES);
    header
}

/// Builds the length field of a record: the low 56 bits hold the length, and the top byte the padding.
fn length_field(len: usize) -> u64 {
    let pad = (LENGTH_BYTES - len % LENGTH_BYTES) % LENGTH_BYTES;
    let top = if pad == 0 { 0 } else { PAD_FLAG | pad as u64 };
    len as u64 | top << 56
}

/// The size of the frame that begins with this length field. The field is not validated.
pub(crate) fn frame_len(field: [u8; LENGTH_BYTES]) -> usize {
    let field = u64::from_le_bytes(field);
    LENGTH_BYTES + (field & ((1 << 56) - 1)) as usize + (field >> 56 & 7) as usize
}

/// A well-formed record.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Record<'a> {
    pub(crate) kind: u64,
    pub(crate) crc: u32,
    pub(crate) data: &'a [u8],
    /// The offset of `data` in the file.
    pub(crate) data_at: usize,
    /// Where the next frame begins.
    pub(crate) end: usize,
}

/// Why no record could be parsed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ParseError {
    pub(crate) what: &'static str,
    /// The byte at which the parser gave up; at or beyond the end of the file when bytes are missing.
    pub(crate) at: usize,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Frame<'a> {
    /// A zero length or the end of the file: nothing was written from here on.
    End,
    Record(Record<'a>),
    Bad(ParseError),
}

/// Parses the frame that begins at `at`, which is a multiple of 8.
pub(crate) fn parse(file: &[u8], at: usize) -> Frame<'_> {
    let rest = file.get(at..).unwrap_or(&[]);
    let Some(field) = rest.first_chunk::<LENGTH_BYTES>() else {
        if rest.iter().all(|b| *b == 0) {
            return Frame::End;
        }
        return Frame::Bad(ParseError { what: "length field cut off", at: file.len() });
    };
    let field = u64::from_le_bytes(*field);
    if field == 0 {
        return Frame::End;
    }
    match parse_frame(file, at, field) {
        Ok(record) => Frame::Record(record),
        Err(error) => Frame::Bad(error),
    }
}

fn parse_frame(file: &[u8], at: usize, field: u64) -> Result<Record<'_>, ParseError> {
    let (top, len) = (field >> 56, field & ((1 << 56) - 1));
    let pad = top & 7;
    let valid_padding = top == 0 || top == PAD_FLAG | pad && pad != 0;
    if !valid_padding || len == 0 || !(len + pad).is_multiple_of(LENGTH_BYTES as u64) {
        return Err(ParseError { what: "malformed length field", at });
    }

    // A 56-bit length fits a usize on all supported targets, so the sum cannot overflow.
    let body_end = at + LENGTH_BYTES + len as usize;
    let end = body_end + pad as usize;
    let mut cursor = Cursor { file, at: at + LENGTH_BYTES, end: body_end, length_at: None };
    let (mut kind, mut crc, mut data) = (0, 0, body_end..body_end);
    while let Some((number, value)) = cursor.field()? {
        match (number, value) {
            (1, Value::Number(n)) => kind = n,
            (2, Value::Number(n)) => {
                crc = u32::try_from(n).map_err(|_| cursor.error("checksum is wider than 32 bits"))?;
            }
            (3, Value::Bytes(range)) => data = range,
            (1..=3, _) => return Err(cursor.error("a field of the record has the wrong wire type")),
            _ => {}
        }
    }

    if end > file.len() {
        return Err(ParseError { what: "record runs beyond the end of the file", at: file.len() });
    }
    Ok(Record { kind, crc, data: &file[data.clone()], data_at: data.start, end })
}

/// Parses the message in a record. Fields 1 to N are varints, and field N + 1 is bytes.
///
/// Omitted fields are zero or None: etcd writes zero fields up to 3.6 and omits them from 3.7 on. Unknown numeric
/// fields are skipped. Returns None for invalid protobuf, and for bytes in any other field. The checksum does not
/// cover the record's type, so such a message may be of another type.
pub(crate) fn fields<const N: usize>(data: &[u8]) -> Option<([u64; N], Option<&[u8]>)> {
    let mut cursor = Cursor { file: data, at: 0, end: data.len(), length_at: None };
    let (mut numbers, mut bytes) = ([0; N], None);
    while let Some((number, value)) = cursor.field().ok()? {
        let slot = usize::try_from(number - 1).ok()?;
        match value {
            Value::Number(n) => numbers.iter_mut().skip(slot).take(1).for_each(|number| *number = n),
            Value::Bytes(range) if slot == N => bytes = Some(&data[range]),
            Value::Bytes(_) => return None,
            Value::Fixed => {}
        }
    }
    Some((numbers, bytes.filter(|bytes| !bytes.is_empty())))
}

/// Verifies the checksums of consecutive records.
#[derive(Debug, Default)]
pub(crate) struct Checksums {
    /// The rolling checksum; None before the first crc record.
    crc: Option<u32>,
    types: u32,
    /// Reading began within the current batch, so `types` is incomplete.
    mid_batch: bool,
}

impl Checksums {
    /// Continues after a record whose predecessors are unknown.
    pub(crate) fn after(record: &Record<'_>) -> Checksums {
        Checksums { crc: Some(record.crc), types: 0, mid_batch: true }
    }

    /// Parses and verifies the record at `at`. None at the end of the written part. The error describes the damage.
    pub(crate) fn read<'a>(&mut self, file: &'a [u8], at: usize) -> Result<Option<Record<'a>>, &'static str> {
        match parse(file, at) {
            Frame::End => Ok(None),
            Frame::Bad(error) => Err(error.what),
            Frame::Record(record) if !self.verify_crc(&record) => Err("a record's checksum is wrong"),
            Frame::Record(record) => self.verify_types(&record).map(|()| Some(record)).map_err(|e| e.what),
        }
    }

    /// Verifies a record's checksum, and advances the rolling checksum if it matches.
    pub(crate) fn verify_crc(&mut self, record: &Record<'_>) -> bool {
        let next = match (self.crc, record.kind) {
            (None, CRC) => record.crc,
            (None, _) => return false,
            (Some(crc), CRC) => crc,
            (Some(crc), _) => crc32c::crc32c_append(crc, record.data),
        };
        if next == record.crc {
            self.crc = Some(next);
        }
        next == record.crc
    }

    /// Verifies the checksum of record types in the record that closes a batch. The rolling checksum does not cover
    /// types. etcd's crc records have no data, so they always pass.
    pub(crate) fn verify_types(&mut self, record: &Record<'_>) -> Result<(), ParseError> {
        if record.kind != CRC {
            self.types = add_type(self.types, record.kind);
            return Ok(());
        }

        let complete = !std::mem::take(&mut self.mid_batch);
        if complete && !record.data.is_empty() && !record.data.starts_with(&self.types.to_le_bytes()) {
            let what = "the checksum of a batch's record types is wrong";
            return Err(ParseError { what, at: record.data_at + size_of::<u32>() - 1 });
        }
        self.types = 0;
        Ok(())
    }

    /// An encoder that continues after the verified records.
    pub(crate) fn encoder(&self) -> Encoder {
        Encoder { crc: self.crc.unwrap_or(0), types: self.types }
    }
}

/// The value of a protobuf field.
enum Value {
    Number(u64),
    /// The range of the bytes in the file.
    Bytes(Range<usize>),
    /// 4 or 8 bytes, which no message of the log has; skipped.
    Fixed,
}

/// Reads the protobuf fields of a record and tracks the offset for errors.
struct Cursor<'a> {
    file: &'a [u8],
    at: usize,
    end: usize,
    /// The offset of the last length byte of the first bytes field. All writers put that field last, so any later
    /// parse error is attributed to this length.
    length_at: Option<usize>,
}

impl Cursor<'_> {
    /// A fault at the byte read last.
    fn error(&self, what: &'static str) -> ParseError {
        ParseError { what, at: self.length_at.unwrap_or(self.at - 1) }
    }

    fn byte(&mut self) -> Result<u8, ParseError> {
        if self.at >= self.end {
            return Err(self.error("record ends inside a field"));
        }
        let Some(byte) = self.file.get(self.at) else {
            let at = self.length_at.unwrap_or(self.file.len());
            return Err(ParseError { what: "record runs beyond the end of the file", at });
        };
        self.at += 1;
        Ok(*byte)
    }

    /// The next field and its number, which is never 0; None at the end.
    fn field(&mut self) -> Result<Option<(u64, Value)>, ParseError> {
        if self.at >= self.end {
            return Ok(None);
        }
        let tag = self.varint()?;
        let value = match tag & 7 {
            _ if tag >> 3 == 0 => return Err(self.error("a field of the record has no number")),
            0 => Value::Number(self.varint()?),
            2 => Value::Bytes(self.bytes()?),
            wire @ (1 | 5) => {
                for _ in 0..if wire == 1 { 8 } else { 4 } {
                    self.byte()?;
                }
                Value::Fixed
            }
            _ => return Err(self.error("a field of the record has an unknown wire type")),
        };
        Ok(Some((tag >> 3, value)))
    }

    fn bytes(&mut self) -> Result<Range<usize>, ParseError> {
        let len = self.varint()?;
        self.length_at.get_or_insert(self.at - 1);
        if len > (self.end - self.at) as u64 {
            return Err(self.error("a field is longer than its record"));
        }
        let start = self.at;
        // At most the distance to the end, which is a usize.
        self.at += len as usize;
        Ok(start..self.at)
    }

    fn varint(&mut self) -> Result<u64, ParseError> {
        // Finds its end first, since recovery needs the exact offset of an error.
        let start = self.at;
        while self.byte()? >= 0x80 && self.at - start < VARINT_BYTES_MAX {}
        decode_varint(&mut &self.file[start..self.at])
            .map_err(|_| self.error("a varint of the record is wider than 64 bits"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trilith_proto::raftpb::EntryType;

    #[test]
    fn every_gap_is_filled_to_a_block_boundary_and_parses() {
        for crc in [0, 1, 0x7f, 0x80, 0x3fff, 0x4000, 0x0fff_ffff, u32::MAX] {
            for len in (0..=2 * BLOCK_BYTES).step_by(8) {
                let mut encoder = Encoder { crc, types: 0x0403_0201 };
                let mut out = AlignedBuf::with_capacity(0);
                out.pad_to(len);
                encoder.pad(&mut out, BLOCK_BYTES);
                assert!(out.len().is_multiple_of(BLOCK_BYTES) && out.len() - len <= MAX_PADDING_BYTES);
                let Frame::Record(record) = parse(&out, len) else { panic!("gap at {len}") };
                assert_eq!((record.kind, record.crc, record.end), (CRC, crc, out.len()));
                let (types, zeros) = record.data.split_at(4);
                assert!(types == [1, 2, 3, 4] && zeros.iter().all(|b| *b == 0));
            }
        }
    }

    #[test]
    fn entries_round_trip_within_the_frame_bound() {
        let mut encoder = Encoder { crc: 7, types: 0 };
        for len in [0usize, 1, 7, 8, 100, 127, 128, 20_000, 3_000_000] {
            let data = vec![0xab; len];
            let entry =
                EntryRef { kind: EntryType::EntryConfChange, term: u64::MAX, index: u64::MAX, data: &data };
            let mut out = AlignedBuf::with_capacity(0);
            let before = encoder.crc;
            encoder.entry(&mut out, &entry);
            assert!(out.len() <= frame_bound(len) && out.len().is_multiple_of(8));
            let Frame::Record(record) = parse(&out, 0) else { panic!("no record") };
            assert_eq!((record.kind, record.crc, record.end), (ENTRY, encoder.crc, out.len()));
            assert_eq!(record.crc, crc32c::crc32c_append(before, record.data));
        }
    }

    #[test]
    fn the_initial_crc_record_has_no_data() {
        let mut out = AlignedBuf::with_capacity(0);
        Encoder::default().initial_crc(&mut out);
        assert_eq!(out[..], [4, 0, 0, 0, 0, 0, 0, 0x84, 8, 4, 16, 0, 0, 0, 0, 0]);
    }
}
