//! Maintenance.Snapshot: streams the store as an etcd database file or as an image, followed by its SHA-256.
//!
//! A thread that may block reads the file from a published root, one batch of messages at a time. So a snapshot
//! delays no other request, and a slow client holds little memory. Another thread hashes the batches while they are
//! sent and the next ones are read.

mod hasher;

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use prometheus::HistogramTimer;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use trilith_engine::bolt::{CHUNK_BYTES, Export};
use trilith_engine::snapshot::{Encoder, largest_value_bytes};
use trilith_engine::{Image, Root};
use trilith_proto::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use trilith_rpc::blocking;
use trilith_rpc::response::{Pieces, embedded_len, put_frame_header};
use trilith_rpc::runtime::Runtime;
use trilith_rpc::status::{Code, Status};
use trilith_state::apply::members;

use self::hasher::Hasher;
use crate::core::Handle;

/// The metadata key with which a client names a [`Format`]. etcd ignores it.
pub const FORMAT_KEY: &str = "trilith-snapshot-format";

/// The number of messages in a batch, which are half a MiB together.
const BATCH_MESSAGES: usize = (512 << 10) / CHUNK_BYTES;
/// Large values can fill four buffers: the page that is being sent, the next one, the one that is being filled, and
/// the value that is being read.
const VALUE_COPIES: usize = 4;
/// Field number in SnapshotResponse.
const FIELD_BLOB: u32 = 3;

/// Messages, and the parts of the database that they contain.
type Batch = (Vec<Pieces>, Vec<Bytes>);

/// The format of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// A bbolt file.
    Etcd,
    /// An image.
    Trilith,
}

impl Format {
    /// Its name in flags and metadata.
    pub fn name(self) -> &'static str {
        match self {
            Format::Etcd => "etcd",
            Format::Trilith => "trilith",
        }
    }

    /// The inverse of [`Format::name`].
    pub fn parse(name: &[u8]) -> Result<Format, Status> {
        let known =
            [Format::Etcd, Format::Trilith].into_iter().find(|format| format.name().as_bytes() == name);
        let message = "trilith: unknown snapshot format; use etcd or trilith".into();
        known.ok_or(Status { code: Code::InvalidArgument, message })
    }
}

/// A snapshot that is being sent to a client.
#[derive(Debug)]
pub struct Snapshot {
    runtime: &'static dyn Runtime,
    root: Root,
    format: Format,
    /// None before the first batch.
    reader: Option<Box<BatchReader>>,
    hasher: Hasher,
    _timer: HistogramTimer,
}

#[derive(Debug)]
struct BatchReader {
    encoder: Encoder,
    /// Bytes of the encoder's last chunk that are in no message yet.
    rest: Bytes,
    /// The most that the encoder has produced at once. Its buffers keep their size.
    largest_output_bytes: usize,
    /// Bytes of the database still to be sent, without the hash that follows it. An estimate for an image.
    remaining_bytes: u64,
    version: String,
}

/// Starts a snapshot of the latest root in etcd's format.
pub fn begin(handle: &Handle, _: SnapshotRequest) -> Result<Snapshot, Status> {
    begin_as(handle, Format::Etcd)
}

/// Starts a snapshot of the latest root.
pub fn begin_as(handle: &Handle, format: Format) -> Result<Snapshot, Status> {
    let root = handle.root();
    handle.guard(&root)?.admin()?;
    let _timer = handle.metrics().snapshots.start_timer();
    let hasher = Hasher::new(handle.runtime(), Arc::clone(handle.pools().budget()));
    Ok(Snapshot { runtime: handle.runtime(), root, format, reader: None, hasher, _timer })
}

/// The most memory that a snapshot of the latest root keeps between two parts. Scans the store to find it.
pub async fn kept_bytes_max(handle: &Handle) -> Result<usize, Status> {
    let root = handle.root();
    let largest = blocking::scan(handle.runtime(), move || Ok(largest_value_bytes(&root)?)).await?;
    Ok(VALUE_COPIES * largest + BATCH_MESSAGES * CHUNK_BYTES)
}

impl Snapshot {
    /// Returns the next messages. Empty after the last one. An error ends the snapshot.
    pub async fn next_part(&mut self) -> Result<Vec<Pieces>, Status> {
        let reader = match self.reader.take() {
            Some(reader) => reader,
            None => {
                let (root, format) = (self.root.clone(), self.format);
                blocking::scan(self.runtime, move || BatchReader::new(root, format).map(Box::new)).await?
            }
        };

        let (reader, (batch, blobs)) =
            blocking::read_for_snapshot(self.runtime, move || reader.read()).await?;
        let reader = self.reader.insert(reader);

        if batch.is_empty() {
            return self.hasher.finish().await?.into_iter().map(|hash| reader.message(hash)).collect();
        }
        self.hasher.push(blobs).await?;
        Ok(batch)
    }
}

impl BatchReader {
    fn new(root: Root, format: Format) -> Result<BatchReader, Status> {
        let version = members::storage_version(root.view())?.unwrap_or_default();
        let (remaining_bytes, encoder) = match format {
            Format::Etcd => {
                let export = Export::new(root)?.without_hash();
                (export.total_bytes(), Encoder::Bolt(Box::new(export)))
            }
            Format::Trilith => {
                let image = Image::new(root);
                (image.estimated_bytes(), Encoder::Image(image))
            }
        };
        Ok(BatchReader { encoder, rest: Bytes::new(), largest_output_bytes: 0, remaining_bytes, version })
    }

    fn refill(&mut self) -> Result<(), Status> {
        self.rest = self.encoder.next_chunk()?.unwrap_or_default();
        let buffered_bytes = match &self.encoder {
            Encoder::Bolt(export) => export.buffered_bytes(),
            Encoder::Image(_) => 0,
        };
        self.largest_output_bytes = self.largest_output_bytes.max(self.rest.len() + buffered_bytes);
        Ok(())
    }

    fn read(mut self: Box<Self>) -> Result<(Box<BatchReader>, Batch), Status> {
        if self.rest.is_empty() {
            self.refill()?;
        }

        let mut batch = Vec::with_capacity(BATCH_MESSAGES);
        while batch.len() < BATCH_MESSAGES && !self.rest.is_empty() {
            let mut blob = self.rest.split_to(self.rest.len().min(CHUNK_BYTES));
            if self.largest_output_bytes > BATCH_MESSAGES * CHUNK_BYTES {
                // A queued message outlives the call and its charge, and a slice would keep the whole value.
                blob = Bytes::copy_from_slice(&blob);
            }
            if self.rest.is_empty() {
                self.refill()?;
            }

            // Whatever the estimate, the number is 0 exactly at the end.
            let estimate = self.remaining_bytes.saturating_sub(blob.len() as u64);
            self.remaining_bytes =
                if self.rest.is_empty() { 0 } else { estimate.max(self.rest.len() as u64) };
            batch.push((self.message(blob.clone())?, blob));
        }
        Ok((self, batch.into_iter().unzip()))
    }

    /// Encodes the fields before and after the blob.
    fn message(&self, blob: Bytes) -> Result<Pieces, Status> {
        let before = SnapshotResponse { remaining_bytes: self.remaining_bytes, ..Default::default() };
        let after = SnapshotResponse { version: self.version.clone(), ..Default::default() }.encode_to_vec();
        let len = before.encoded_len() + embedded_len(FIELD_BLOB, blob.len()) + after.len();

        let mut head = BytesMut::new();
        put_frame_header(&mut head, len as u64)?;
        before.encode_raw(&mut head);
        encode_key(FIELD_BLOB, WireType::LengthDelimited, &mut head);
        encode_varint(blob.len() as u64, &mut head);
        Ok(Pieces(vec![head.freeze(), blob, after.into()]))
    }
}
