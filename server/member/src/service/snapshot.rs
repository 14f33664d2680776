//! Maintenance.Snapshot: streams the store as an etcd database file.
//!
//! A thread that may block reads the file from a published root, one batch of messages at a time. So a snapshot
//! delays no other request, and a slow client holds little memory. Another thread hashes each batch while it is sent
//! and the next one is read. It never waits for the client, so it holds no batch for long.

use bytes::{Bytes, BytesMut};
use prometheus::HistogramTimer;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use tokio::sync::oneshot;
use trilith_engine::Root;
use trilith_engine::bolt::{CHUNK_BYTES, Export, ExportHash};
use trilith_proto::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use trilith_rpc::blocking;
use trilith_rpc::response::{Pieces, embedded_len, put_frame_header};
use trilith_rpc::runtime::Runtime;
use trilith_rpc::status::Status;
use trilith_state::apply::members;

use crate::core::Handle;

/// The number of messages in a batch, which are half a MiB together.
const BATCH_MESSAGES: usize = (512 << 10) / CHUNK_BYTES;
/// Field number in SnapshotResponse.
const FIELD_BLOB: u32 = 3;

/// Messages, and the parts of the database that they contain.
type Batch = (Vec<Pieces>, Vec<Bytes>);

/// A snapshot that is being sent to a client.
#[derive(Debug)]
pub struct Snapshot {
    runtime: &'static dyn Runtime,
    root: Root,
    /// None before the first batch.
    reader: Option<Box<BatchReader>>,
    /// The hash of the batches so far. None before the first batch, and after the hash was sent.
    hash: Option<oneshot::Receiver<ExportHash>>,
    _timer: HistogramTimer,
}

#[derive(Debug)]
struct BatchReader {
    export: Export,
    /// Bytes of the database still to be sent, without the hash that follows it.
    remaining_bytes: u64,
    version: String,
}

/// Starts a snapshot of the latest root.
pub fn begin(handle: &Handle, _: SnapshotRequest) -> Result<Snapshot, Status> {
    handle.require_root()?;
    let _timer = handle.metrics().snapshots.start_timer();
    Ok(Snapshot { runtime: handle.runtime(), root: handle.root(), reader: None, hash: None, _timer })
}

impl Snapshot {
    /// Returns the next messages. Empty after the last one. An error ends the snapshot.
    pub async fn next_part(&mut self) -> Result<Vec<Pieces>, Status> {
        let reader = match self.reader.take() {
            Some(reader) => reader,
            None => {
                let root = self.root.clone();
                blocking::scan(self.runtime, move || BatchReader::new(root).map(Box::new)).await?
            }
        };
        let (reader, (batch, blobs)) = blocking::read(self.runtime, move || reader.read()).await?;
        let reader = self.reader.insert(reader);

        let mut hash = match self.hash.take() {
            Some(hash) => hash.await.map_err(Status::internal)?,
            None if batch.is_empty() => return Ok(batch),
            None => ExportHash::default(),
        };
        if batch.is_empty() {
            return Ok(vec![reader.message(hash.finish())?]);
        }
        self.hash = Some(blocking::start(self.runtime, move || {
            blobs.iter().for_each(|blob| hash.update(blob));
            hash
        }));
        Ok(batch)
    }
}

impl BatchReader {
    fn new(root: Root) -> Result<BatchReader, Status> {
        let version = members::storage_version(root.view())?.unwrap_or_default();
        let export = Export::new(root)?.without_hash();
        Ok(BatchReader { remaining_bytes: export.total_bytes(), export, version })
    }

    fn read(mut self: Box<Self>) -> Result<(Box<BatchReader>, Batch), Status> {
        let mut batch = Vec::with_capacity(BATCH_MESSAGES);
        while batch.len() < BATCH_MESSAGES {
            let Some(blob) = self.export.next_chunk()? else { break };
            self.remaining_bytes -= blob.len() as u64;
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
