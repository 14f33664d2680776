//! A temporary watch that reads history for the lagging watchers of one group.
//!
//! It reads only as fast as the client does, so flow control leaves the backlog in the cluster's store.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use super::batch::Batch;
use super::queue::Queue;
use super::source::{Context, End, PROGRESS_RETRY_DELAY, RETRY_DELAY, Source, Update};

/// The watch closes, and frees its window, when the client has not taken a batch for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Dropping it cancels the watch.
pub(super) struct CatchUp {
    /// The first revision that is still to be delivered.
    pub(super) next: i64,
    /// A batch that was delivered only in part.
    pub(super) unfinished: Option<Batch>,
    batches: mpsc::Receiver<Result<Batch, End>>,
    task: AbortHandle,
}

impl CatchUp {
    /// Starts to read at a revision. Each batch schedules the queue's group.
    pub(super) fn start(context: Arc<Context>, queue: Arc<Queue>, next: i64) -> CatchUp {
        let (sender, batches) = mpsc::channel(1);
        let task = tokio::spawn(Reader { queue, sender, next }.run(context)).abort_handle();
        CatchUp { next, unfinished: None, batches, task }
    }

    /// Takes the next batch if it has arrived.
    pub(super) fn take(&mut self) -> Option<Result<Batch, End>> {
        self.unfinished.take().map(Ok).or_else(|| self.batches.try_recv().ok())
    }
}

impl Drop for CatchUp {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Reader {
    queue: Arc<Queue>,
    sender: mpsc::Sender<Result<Batch, End>>,
    next: i64,
}

impl Reader {
    async fn run(mut self, context: Arc<Context>) {
        loop {
            // Open no watch while the group has not taken the last batch.
            drop(self.sender.reserve().await);
            let mut switches = context.upstream.switches();
            let outcome = tokio::select! {
                outcome = self.read(&context) => outcome,
                _ = switches.changed() => Err(End::Interrupted),
            };
            match outcome {
                Ok(()) => return,
                Err(End::Interrupted) => sleep(RETRY_DELAY).await,
                Err(end) => return self.send(Err(end)).await,
            }
        }
    }

    /// Reads until a batch is dropped. The group starts another catch-up where the relay of that batch ends.
    async fn read(&mut self, context: &Context) -> Result<(), End> {
        let (mut source, _) = Source::open(context, &self.queue.topic, self.next, self.next).await?;
        source.continues_after_drop = false;
        loop {
            drop(timeout(STALL_TIMEOUT, self.sender.reserve()).await.map_err(|_| End::Interrupted)?);
            let Ok(update) = timeout(PROGRESS_RETRY_DELAY, source.next()).await else {
                // Only a progress response shows that the history has no more events.
                source.request_progress().await?;
                continue;
            };
            if let Update::Batch(batch) = update? {
                let (end, is_dropped) = (batch.revisions.end, batch.is_dropped);
                self.send(Ok(batch)).await;
                if is_dropped {
                    return Ok(());
                }
                self.next = end;
            }
        }
    }

    async fn send(&self, item: Result<Batch, End>) {
        // Fails only while this task is being aborted.
        let _ = self.sender.send(item).await;
        self.queue.schedule();
    }
}
