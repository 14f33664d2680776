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
const PART: usize = (512 << 10) / CHUNK_BYTES;

/// A snapshot that is being sent to a client.
#[derive(Debug)]
pub struct Snapshot {
    runtime: &'static dyn Runtime,
    /// The task that reads the next batch. It returns the reader for the batches after that.
    ahead: oneshot::Receiver<Result<(Rest, Vec<Reply>), Status>>,
    _timer: HistogramTimer,
}

#[derive(Debug)]
struct Rest {
    export: Export,
    /// Bytes of the database still to be sent, without the hash that follows it.
    left: u64,
    version: String,
}

/// Starts a snapshot of the latest root.
pub fn begin(handle: &Handle, _: SnapshotRequest) -> Result<Snapshot, Status> {
    handle.only_for_root()?;
    let root = handle.root();
    let runtime = handle.runtime();
    let ahead = blocking::start(runtime, move || {
        let version = members::storage_version(root.view())?.unwrap_or_default();
        let export = Export::new(root)?;
        let left = export.total_bytes();
        Rest { export, left, version }.read()
    });
    Ok(Snapshot { runtime, ahead, _timer: handle.metrics().snapshots.start_timer() })
}

impl Snapshot {
    /// Returns the next messages. Empty after the last one.
    pub async fn next_part(&mut self) -> Result<Vec<Reply>, Status> {
        let (rest, part) = (&mut self.ahead).await.map_err(Status::internal)??;
        self.ahead = blocking::start(self.runtime, move || rest.read());
        Ok(part)
    }
}

impl Rest {
    fn read(mut self) -> Result<(Rest, Vec<Reply>), Status> {
        let mut part = Vec::with_capacity(PART);
        while part.len() < PART {
            let Some(blob) = self.export.next_chunk()? else { break };
            self.left = self.left.saturating_sub(blob.len() as u64);
            let version = self.version.clone();
            part.push(Reply::of(&SnapshotResponse {
                header: None,
                remaining_bytes: self.left,
                blob,
                version,
            }));
        }
        Ok((self, part))
    }
}
