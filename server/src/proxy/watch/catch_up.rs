//! A temporary watch that reads history for the lagging watchers of one group.
//!
//! It reads only as fast as the client does, so flow control leaves the backlog in the cluster's store.

use std::convert::Infallible;
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use super::batch::Batch;
use super::queue::Queue;
use super::source::{Context, End, PROGRESS_RETRY_DELAY, RETRY_DELAY, Source, Update};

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
            let mut switches = context.upstream.switches();
            let Err(end) = tokio::select! {
                outcome = self.read(&context) => outcome,
                _ = switches.changed() => Err(End::Interrupted),
            };
            match end {
                End::Interrupted => sleep(RETRY_DELAY).await,
                end => return self.send(Err(end)).await,
            }
        }
    }

    async fn read(&mut self, context: &Context) -> Result<Infallible, End> {
        let (mut source, _) = Source::open(context, &self.queue.topic, self.next, self.next).await?;
        loop {
            let Ok(update) = timeout(PROGRESS_RETRY_DELAY, source.next()).await else {
                // Only a progress response shows that the history has no more events.
                source.request_progress().await?;
                continue;
            };
            if let Update::Batch(batch) = update? {
                let end = batch.revisions.end;
                self.send(Ok(batch)).await;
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
