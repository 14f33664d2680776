//! The content of bases and segments: a protobuf header, followed by a snapshot or by log entries.
//!
//! A backup segment has exactly the entries that its name gives, and ascending samples of those entries. The encoder
//! checks that before it ends the object, and the reader checks it again. The reader validates the whole segment
//! first, so a caller never applies part of a damaged one.

use std::io::{self, BufRead};

use bytes::Bytes;
use prost::Message;
use prost::encoding::{decode_varint, encode_varint};
use trilith_engine::bolt::{CHUNK_BYTES, Export};
use trilith_engine::{Root, StoreError, View};
use trilith_objects::BackupTarget;

use crate::blocks::{BLOCK_BYTES, Decoder, Encoder};
use crate::error::PieceError;
use crate::name::{BaseName, Point, SegmentName};
use crate::secrets::without_secrets;

/// The most content in a segment. It bounds a reader's memory, and leaves room for very large requests.
const SEGMENT_BYTES_MAX: usize = 1 << 30;
/// The longest header of a segment: room for half a million samples.
const HEADER_BYTES_MAX: usize = 16 << 20;
/// The usual content of a segment's block. Its buffers stay in the processor's cache.
const SEGMENT_BLOCK_BYTES: usize = 256 << 10;
const BASE_ZSTD_LEVEL: i32 = 1;
/// Every put pays for the compression of its segment, so this level finds repetitions but uses no entropy coding.
const SEGMENT_ZSTD_LEVEL: i32 = -1;

/// The result of HashKV at a store's current revision.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Hash {
    /// The checksum over all revisions that the store holds.
    #[prost(fixed32, tag = "1")]
    pub hash: u32,
    /// The compact revision, on which the hash depends; -1 for none.
    #[prost(sint64, tag = "2")]
    pub compact_revision: i64,
}

impl Hash {
    /// Hashes a view. Errors: Io, Corrupt.
    pub fn of(view: View<'_>) -> Result<Hash, StoreError> {
        view.hash_kv(0).map(|(hash, compact_revision, _)| Hash { hash, compact_revision })
    }
}

/// An observation of the live store, which a replay must reproduce.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sample {
    /// The entry after which the store was observed, with the revision and time.
    pub point: Point,
    /// The hash at that index, if it was computed.
    pub hash: Option<Hash>,
    /// [`View::hash_uncompacted`] at that index, if it was computed.
    pub uncompacted_hash: Option<u32>,
}

/// The configuration of a member that influences what an entry stores.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Settings {
    /// Shorter TTLs are raised to this many seconds.
    #[prost(int64, tag = "1")]
    pub min_lease_ttl: i64,
    /// The feature gate LeaseCheckpointPersist.
    #[prost(bool, tag = "2")]
    pub persist_lease_checkpoints: bool,
}

#[derive(Message)]
struct BaseHeader {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(message, required, tag = "2")]
    hash: Hash,
}

#[derive(Message)]
struct SegmentHeader {
    #[prost(message, required, tag = "1")]
    settings: Settings,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<StoredSample>,
}

#[derive(Message)]
struct StoredSample {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(int64, tag = "2")]
    revision: i64,
    #[prost(uint64, tag = "3")]
    micros: u64,
    #[prost(message, optional, tag = "4")]
    hash: Option<Hash>,
    #[prost(fixed32, optional, tag = "5")]
    uncompacted_hash: Option<u32>,
}

/// Returns a reader that encodes a segment, one block at a time, from the term and data of each entry. A membership
/// change is passed with empty data, since a restore replaces the membership. `samples` are ascending, and refer to
/// these entries.
///
/// Reading fails before the end if the arguments do not match the name, or the segment is too large.
pub fn encode_segment<'a>(
    name: &SegmentName,
    settings: Settings,
    samples: &[Sample],
    entries: impl IntoIterator<Item = (u64, &'a [u8])>,
) -> io::Result<impl BufRead> {
    let store = |&Sample { point: Point { index, revision, micros }, hash, uncompacted_hash }| StoredSample {
        index,
        revision,
        micros,
        hash,
        uncompacted_hash,
    };
    let header = SegmentHeader { settings, samples: samples.iter().map(store).collect() };
    let mut header = header.encode_length_delimited_to_vec();

    let (mut entries, mut next, mut written) = (entries.into_iter().fuse(), name.first, 0);
    Encoder::new(&name.to_string(), SEGMENT_ZSTD_LEVEL, move |block: &mut Vec<u8>| {
        let header_bytes = header.len();
        block.append(&mut header);
        while block.len() < SEGMENT_BLOCK_BYTES
            && let Some((term, data)) = entries.next()
        {
            let data = without_secrets(next, data);
            encode_varint(term, block);
            encode_varint(data.len() as u64, block);
            block.extend_from_slice(&data);
            next += 1;
        }

        written += block.len();
        if header_bytes > HEADER_BYTES_MAX || written > SEGMENT_BYTES_MAX {
            return Err(io::Error::other(format!("{name} is too large")));
        }
        // Failing before the last block keeps the object from appearing in the archive.
        if block.is_empty() && (next != name.last + 1 || !samples_fit(name, samples)) {
            return Err(io::Error::other(format!("the entries or samples of {name} do not match its name")));
        }
        Ok(())
    })
}

fn samples_fit(name: &SegmentName, samples: &[Sample]) -> bool {
    samples.is_sorted_by_key(|sample| sample.point.index)
        && samples.iter().all(|sample| (name.first..=name.last).contains(&sample.point.index))
}

/// A committed log entry in a backup segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The raft index. It is not stored, but counted from the first index in the segment's name.
    pub index: u64,
    /// The term of the leader that appended the entry.
    pub term: u64,
    /// The encoded request, without secrets. Empty if a restore does not need it.
    pub data: Bytes,
}

impl Entry {
    /// Whether [`encode_segment`] would make this entry from `term` and `data`.
    pub fn matches(&self, term: u64, data: &[u8]) -> bool {
        self.term == term && *self.data == *without_secrets(self.index, data)
    }
}

/// A backup segment that has been read and verified.
#[derive(Debug, Clone)]
pub struct Segment {
    /// The name under which it was read, which the checksums cover.
    pub name: SegmentName,
    /// The settings of the member that wrote it.
    pub settings: Settings,
    /// Its samples, in ascending order. There may be none.
    pub marks: Vec<Sample>,
    entries: Bytes,
}

impl Segment {
    /// Downloads and verifies a segment.
    pub fn read(target: &dyn BackupTarget, name: &SegmentName) -> Result<Segment, PieceError> {
        let mut decoder = Decoder::open(target, name.to_string())?;
        let mut content = Vec::new();
        while let Some(block) = decoder.next_block()? {
            if content.len() + block.len() > SEGMENT_BYTES_MAX {
                return Err(PieceError::damaged(name, "it is too large"));
            }
            content.extend_from_slice(&block);
        }

        Segment::parse(*name, content.into())
            .ok_or_else(|| PieceError::damaged(name, "its content is malformed"))
    }

    fn parse(name: SegmentName, mut content: Bytes) -> Option<Segment> {
        let header = take_delimited(&mut content).filter(|header| header.len() <= HEADER_BYTES_MAX)?;
        let SegmentHeader { settings, samples } = SegmentHeader::decode(header).ok()?;

        let load = |StoredSample { index, revision, micros, hash, uncompacted_hash }| Sample {
            point: Point { index, revision, micros },
            hash,
            uncompacted_hash,
        };
        let samples: Vec<Sample> = samples.into_iter().map(load).collect();

        // Parse all entries once, so that `entries` cannot stop halfway.
        let entries = content.clone();
        for index in name.first..=name.last {
            take_entry(&mut content, index)?;
        }
        (content.is_empty() && samples_fit(&name, &samples)).then_some(Segment {
            name,
            settings,
            marks: samples,
            entries,
        })
    }

    /// Its entries, from `name.first` to `name.last`.
    pub fn entries(&self) -> impl Iterator<Item = Entry> + use<> {
        let mut rest = self.entries.clone();
        (self.name.first..=self.name.last).map_while(move |index| take_entry(&mut rest, index))
    }
}

fn take_entry(rest: &mut Bytes, index: u64) -> Option<Entry> {
    Some(Entry { index, term: decode_varint(rest).ok()?, data: take_delimited(rest)? })
}

fn take_delimited(rest: &mut Bytes) -> Option<Bytes> {
    let len = usize::try_from(decode_varint(rest).ok()?).ok()?;
    (len <= rest.len()).then(|| rest.split_to(len))
}

/// Hashes and measures a root, and returns a reader that encodes it as a base, one block at a time.
/// `pace` is called often while the root is measured, and may pause.
///
/// # Errors
/// The store cannot be read; the error wraps a [`StoreError`].
pub fn encode_base(name: &BaseName, root: Root, pace: &mut dyn FnMut()) -> io::Result<EncodedBase> {
    let header =
        BaseHeader { term: root.applied().1, hash: Hash::of(root.view()).map_err(io::Error::other)? };
    let mut header = Some(header.encode_to_vec());
    let mut export = Export::paced(root, pace).map_err(io::Error::other)?;

    // Blocks that do not compress grow by far less than a hundredth, also when they are encrypted.
    let max_bytes = export.total_bytes() + export.total_bytes() / 100 + BLOCK_BYTES as u64;
    let content = Encoder::new(&name.to_string(), BASE_ZSTD_LEVEL, move |block: &mut Vec<u8>| {
        if let Some(header) = header.take() {
            block.extend(header);
            return Ok(());
        }
        while block.len() + CHUNK_BYTES <= BLOCK_BYTES
            && let Some(chunk) = export.next_chunk().map_err(io::Error::other)?
        {
            block.extend_from_slice(&chunk);
        }
        Ok(())
    })?;
    Ok(EncodedBase { max_bytes, content: Box::new(content) })
}

/// The bytes of a base, which are produced while they are read.
pub struct EncodedBase {
    /// An upper bound for the encoded size, from which S3 chooses the size of its parts.
    pub max_bytes: u64,
    content: Box<dyn BufRead + Send>,
}

impl io::Read for EncodedBase {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.content.read(buf)
    }
}

impl BufRead for EncodedBase {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.content.fill_buf()
    }

    fn consume(&mut self, bytes: usize) {
        self.content.consume(bytes);
    }
}

/// A base that is being downloaded.
pub struct Base {
    /// The term of its last applied entry.
    pub term: u64,
    /// The hash of the live store.
    pub hash: Hash,
    decoder: Decoder,
}

impl Base {
    /// Reads the header of a base.
    pub fn open(target: &dyn BackupTarget, name: &BaseName) -> Result<Base, PieceError> {
        let mut decoder = Decoder::open(target, name.to_string())?;
        let header = decoder.next_block()?.and_then(|block| BaseHeader::decode(&*block).ok());
        let BaseHeader { term, hash } =
            header.ok_or_else(|| PieceError::damaged(name, "its header is malformed"))?;
        Ok(Base { term, hash, decoder })
    }

    /// The next part of the snapshot, or None at its end.
    pub fn next_block(&mut self) -> Result<Option<Vec<u8>>, PieceError> {
        self.decoder.next_block()
    }
}
