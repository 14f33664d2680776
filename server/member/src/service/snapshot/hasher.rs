//! Hashes the batches of a snapshot on another thread.
//!
//! The hash is the slowest stage of a snapshot, so a few batches wait for it, and its thread never idles while they
//! do. That thread ends when the queue is empty: it never waits for the client.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use tokio::sync::oneshot;
use trilith_engine::bolt::ExportHash;
use trilith_rpc::pool::{Pool, Reservation};
use trilith_rpc::runtime::Runtime;
use trilith_rpc::status::Status;

/// With only one batch at a time, the hash was idle for a quarter of a snapshot on two cores.
const QUEUED_BATCHES_MAX: usize = 6;

#[derive(Debug)]
struct Batch {
    blobs: Vec<Bytes>,
    /// The blobs may outlive their messages.
    _memory: Reservation,
    /// Gets the hash of all batches up to this one.
    done: oneshot::Sender<ExportHash>,
}

#[derive(Debug)]
struct Queue {
    batches: VecDeque<Batch>,
    /// None while a thread has it.
    hash: Option<ExportHash>,
}

#[derive(Debug)]
pub(super) struct Hasher {
    runtime: &'static dyn Runtime,
    budget: Arc<Pool>,
    queue: Arc<Mutex<Queue>>,
    /// The results that have not been awaited, oldest first.
    results: VecDeque<oneshot::Receiver<ExportHash>>,
}

impl Hasher {
    pub(super) fn new(runtime: &'static dyn Runtime, budget: Arc<Pool>) -> Hasher {
        let queue = Queue { batches: VecDeque::new(), hash: Some(ExportHash::default()) };
        Hasher { runtime, budget, queue: Arc::new(Mutex::new(queue)), results: VecDeque::new() }
    }

    /// Adds the next bytes, as soon as the queue has room. While memory is short, it takes only one batch.
    pub(super) async fn push(&mut self, blobs: Vec<Bytes>) -> Result<(), Status> {
        let batches_max = if self.budget.is_short() { 1 } else { QUEUED_BATCHES_MAX };
        while self.results.len() >= batches_max
            && let Some(oldest) = self.results.pop_front()
        {
            oldest.await.map_err(Status::internal)?;
        }

        let (done, result) = oneshot::channel();
        self.results.push_back(result);
        let _memory = self.budget.charge(blobs.iter().map(Bytes::len).sum());
        let mut queue = lock(&self.queue);
        queue.batches.push_back(Batch { blobs, _memory, done });
        let idle_hash = queue.hash.take();
        drop(queue);

        if let Some(hash) = idle_hash {
            let queue = Arc::clone(&self.queue);
            self.runtime.spawn_blocking(Box::new(move || drain(&queue, hash)));
        }
        Ok(())
    }

    /// Returns the hash of all batches. None if it has been returned before.
    pub(super) async fn finish(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(last) = std::mem::take(&mut self.results).pop_back() else { return Ok(None) };
        Ok(Some(last.await.map_err(Status::internal)?.finish()))
    }
}

fn lock(queue: &Mutex<Queue>) -> MutexGuard<'_, Queue> {
    queue.lock().expect("no holder of this lock panics")
}

fn drain(queue: &Mutex<Queue>, mut hash: ExportHash) {
    loop {
        let mut waiting = lock(queue);
        let Some(batch) = waiting.batches.pop_front() else {
            waiting.hash = Some(hash);
            return;
        };
        drop(waiting);

        batch.blobs.iter().for_each(|blob| hash.update(blob));
        // Only the last result is needed in the end, and none if the client has left.
        drop(batch.done.send(hash.clone()));
    }
}
