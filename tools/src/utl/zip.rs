//! Reads zip archives whose files are stored or deflated, with zip64. Each file's size and CRC-32 are checked.
//!
//! Sizes come from the central directory, since a streaming writer such as Go's leaves them out of the local headers.

use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;

use flate2::CrcReader;
use flate2::read::DeflateDecoder;
use trilith_disk::File;

/// The signature of each kind of record, and the length of its fixed part.
type Record = (&'static [u8; 4], usize);
const LOCAL_HEADER: Record = (b"PK\x03\x04", 30);
const CENTRAL_HEADER: Record = (b"PK\x01\x02", 46);
const END: Record = (b"PK\x05\x06", 22);
const END_64: Record = (b"PK\x06\x06", 56);
const END_64_LOCATOR: Record = (b"PK\x06\x07", 20);

/// The end record and its longest comment.
const TAIL_BYTES_MAX: u64 = END.1 as u64 + 0xffff;
/// Bounds the memory for names.
const FILES_MAX: u64 = 1000;
/// A size or offset with this value stands in the extra field with the following id.
const SEE_ZIP64: u64 = 0xffff_ffff;
const ZIP64_EXTRA_ID: u64 = 1;
const METHOD_STORED: u64 = 0;
const METHOD_DEFLATED: u64 = 8;

/// A file in an archive.
pub(super) struct ZipFile {
    pub(super) name: String,
    archive: Arc<dyn File>,
    is_encrypted: bool,
    method: u64,
    crc: u64,
    bytes: u64,
    packed_bytes: u64,
    header_offset: u64,
}

fn damaged() -> io::Error {
    io::Error::other("the archive is truncated or damaged")
}

/// A little-endian number.
fn number(bytes: &[u8]) -> u64 {
    bytes.iter().rfold(0, |sum, byte| (sum << 8) | u64::from(*byte))
}

fn read(archive: &dyn File, offset: u64, len: u64) -> io::Result<Vec<u8>> {
    if offset.saturating_add(len) > archive.len()? {
        return Err(damaged());
    }
    let mut bytes = vec![0; len as usize];
    archive.read_exact_at(&mut bytes, offset).map(|()| bytes)
}

fn read_record(archive: &dyn File, offset: u64, (signature, len): Record) -> io::Result<Vec<u8>> {
    Some(read(archive, offset, len as u64)?)
        .filter(|record| record.starts_with(signature))
        .ok_or_else(damaged)
}

/// The number of entries in the central directory, and its offset.
fn find_directory(archive: &dyn File) -> io::Result<(u64, u64)> {
    let len = archive.len()?;
    let tail_offset = len.saturating_sub(TAIL_BYTES_MAX);
    let tail = read(archive, tail_offset, len - tail_offset)?;
    let at = tail.windows(END.1).rposition(|record| record.starts_with(END.0)).ok_or_else(damaged)?;

    let locator_offset = (tail_offset + at as u64).saturating_sub(END_64_LOCATOR.1 as u64);
    let Ok(locator) = read_record(archive, locator_offset, END_64_LOCATOR) else {
        return Ok((number(&tail[at..][10..12]), number(&tail[at..][16..20])));
    };
    let end = read_record(archive, number(&locator[8..16]), END_64)?;
    Ok((number(&end[32..40]), number(&end[48..56])))
}

/// The content of the zip64 field among an entry's extra fields.
fn zip64_field(mut extra: &[u8]) -> Option<&[u8]> {
    loop {
        let (head, rest) = extra.split_at_checked(4)?;
        let (field, rest) = rest.split_at_checked(number(&head[2..]) as usize)?;
        if number(&head[..2]) == ZIP64_EXTRA_ID {
            return Some(field);
        }
        extra = rest;
    }
}

/// Lists an archive, without its directories and empty files.
pub(super) fn list(archive: &Arc<dyn File>) -> io::Result<Vec<ZipFile>> {
    let (count, mut offset) = find_directory(&**archive)?;
    if count > FILES_MAX {
        return Err(io::Error::other(format!("it contains {count} files; choose one with 'unzip -p'")));
    }

    let mut files = Vec::new();
    for _ in 0..count {
        let header = read_record(&**archive, offset, CENTRAL_HEADER)?;
        let [flags, method, name_len, extra_len, comment_len] =
            [8, 10, 28, 30, 32].map(|at| number(&header[at..at + 2]));
        let rest = read(&**archive, offset + header.len() as u64, name_len + extra_len)?;
        offset += header.len() as u64 + name_len + extra_len + comment_len;

        let (name, extra) = rest.split_at(name_len as usize);
        let mut wide = zip64_field(extra).unwrap_or_default().chunks(8).map(number);
        let [bytes, packed_bytes, header_offset] = [24, 20, 42].map(|at| match number(&header[at..at + 4]) {
            SEE_ZIP64 => wide.next().unwrap_or(SEE_ZIP64),
            narrow => narrow,
        });
        files.extend((bytes > 0).then(|| ZipFile {
            name: String::from_utf8_lossy(name).into_owned(),
            archive: Arc::clone(archive),
            is_encrypted: flags & 1 == 1,
            method,
            crc: number(&header[16..20]),
            bytes,
            packed_bytes,
            header_offset,
        }));
    }
    Ok(files)
}

impl ZipFile {
    pub(super) fn open(&self) -> io::Result<Box<dyn Read>> {
        let header = read_record(&*self.archive, self.header_offset, LOCAL_HEADER)?;
        let [name_len, extra_len] = [26, 28].map(|at| number(&header[at..at + 2]));
        let start = self.header_offset + header.len() as u64 + name_len + extra_len;
        let packed = Section(Arc::clone(&self.archive), start..start.saturating_add(self.packed_bytes));

        let refuse = |what| Err(io::Error::other(format!("{:?} {what}; unpack it first", self.name)));
        let content: Box<dyn Read> = match self.method {
            _ if self.is_encrypted => return refuse("has a password"),
            METHOD_STORED => Box::new(packed),
            METHOD_DEFLATED => Box::new(DeflateDecoder::new(packed)),
            _ => return refuse("is neither stored nor deflated"),
        };
        Ok(Box::new(Checked { content: CrcReader::new(content), bytes_left: self.bytes, crc: self.crc }))
    }
}

/// The unread part of an archive's file, still packed.
struct Section(Arc<dyn File>, Range<u64>);

impl Read for Section {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let Section(archive, range) = self;
        let len = (range.end - range.start).min(buf.len() as u64) as usize;
        archive.read_exact_at(&mut buf[..len], range.start)?;
        range.start += len as u64;
        Ok(len)
    }
}

/// Fails unless the content has the size and the CRC-32 that the directory names.
struct Checked {
    content: CrcReader<Box<dyn Read>>,
    bytes_left: u64,
    crc: u64,
}

impl Read for Checked {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let len = self.content.read(buf)?;
        self.bytes_left = self.bytes_left.checked_sub(len as u64).ok_or_else(damaged)?;
        let is_complete = self.bytes_left == 0 && u64::from(self.content.crc().sum()) == self.crc;
        if len > 0 || buf.is_empty() || is_complete { Ok(len) } else { Err(damaged()) }
    }
}
