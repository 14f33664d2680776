//! Maintenance.Snapshot: streams the store as an etcd database file.
//!
//! A thread that may block reads the file from a published root, one batch of messages at a time. So a snapshot
//! delays no other request, and a slow client holds little memory.

use prometheus::HistogramTimer;
use trilith_engine::Root;
use trilith_engine::bolt::{CHUNK_BYTES, Export};
use trilith_proto::etcdserverpb::{SnapshotRequest, SnapshotResponse};

use crate::apply::members;
use crate::blocking;
use crate::core::Handle;
use crate::reply::Reply;
use crate::runtime::Runtime;
use crate::status::Status;

/// The number of messages in a batch, which are half a MiB together.
const BATCH_MESSAGES: usize = (512 << 10) / CHUNK_BYTES;

/// A snapshot that is being sent to a client.
#[derive(Debug)]
pub struct Snapshot {
    runtime: &'static dyn Runtime,
    root: Root,
    /// None before the first batch.
    reader: Option<Box<BatchReader>>,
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
    Ok(Snapshot { runtime: handle.runtime(), root: handle.root(), reader: None, _timer })
}

impl Snapshot {
    /// Returns the next messages. Empty after the last one. An error ends the snapshot.
    pub async fn next_part(&mut self) -> Result<Vec<Reply>, Status> {
        let reader = match self.reader.take() {
            Some(reader) => reader,
            None => {
                let root = self.root.clone();
                blocking::scan(self.runtime, move || BatchReader::new(root).map(Box::new)).await?
            }
        };
        let (reader, batch) = blocking::read(self.runtime, move || reader.read()).await?;
        self.reader = Some(reader);
        Ok(batch)
    }
}

impl BatchReader {
    fn new(root: Root) -> Result<BatchReader, Status> {
        let version = members::storage_version(root.view())?.unwrap_or_default();
        let export = Export::new(root)?;
        Ok(BatchReader { remaining_bytes: export.total_bytes(), export, version })
    }

    fn read(mut self: Box<Self>) -> Result<(Box<BatchReader>, Vec<Reply>), Status> {
        let mut batch = Vec::with_capacity(BATCH_MESSAGES);
        while batch.len() < BATCH_MESSAGES {
            let Some(blob) = self.export.next_chunk()? else { break };
            self.remaining_bytes = self.remaining_bytes.saturating_sub(blob.len() as u64);
            let version = self.version.clone();
            batch.push(Reply::of(&SnapshotResponse {
                header: None,
                remaining_bytes: self.remaining_bytes,
                blob,
                version,
            }));
        }
        Ok((self, batch))
    }
}
