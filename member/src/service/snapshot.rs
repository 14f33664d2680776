//! Maintenance.Snapshot: streams the store as an etcd database file.
//!
//! A thread that may block reads the file from a published root, one batch of messages ahead of the client. So a
//! snapshot delays no other request, and a slow client holds little memory.

use prometheus::HistogramTimer;
use tokio::sync::oneshot;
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
    /// The task that reads the next batch. It returns the reader for the batches after that.
    prefetch: oneshot::Receiver<Result<(BatchReader, Vec<Reply>), Status>>,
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
    let root = handle.root();
    let runtime = handle.runtime();
    let prefetch = blocking::start(runtime, move || {
        let version = members::storage_version(root.view())?.unwrap_or_default();
        let export = Export::new(root)?;
        let remaining_bytes = export.total_bytes();
        BatchReader { export, remaining_bytes, version }.read()
    });
    Ok(Snapshot { runtime, prefetch, _timer: handle.metrics().snapshots.start_timer() })
}

impl Snapshot {
    /// Returns the next messages. Empty after the last one.
    pub async fn next_part(&mut self) -> Result<Vec<Reply>, Status> {
        let (reader, batch) = (&mut self.prefetch).await.map_err(Status::internal)??;
        self.prefetch = blocking::start(self.runtime, move || reader.read());
        Ok(batch)
    }
}

impl BatchReader {
    fn read(mut self) -> Result<(BatchReader, Vec<Reply>), Status> {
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
