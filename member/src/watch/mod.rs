//! Delivers changes of the store to watchers.
//!
//! A watcher is a cursor in the history. A *synced* watcher has received everything so far: the hub queues new changes
//! for its stream as they are published. A watcher becomes *lagging* if its stream reads too slowly, or if it starts
//! in the past. Then its stream reads the missing changes from the store, in bounded rounds, until the watcher is
//! synced again. No change is lost, repeated or reordered.
//!
//! [`Hub::publish`] never waits for a watcher. The memory held for a stream is bounded, except that a single
//! transaction always fits. The hub's lock is held while changes move between queues, but never while the store is
//! read. [`state`] and [`catchup`] contain the logic, without threads or clocks.

mod catchup;
mod encode;
mod matcher;
mod state;

#[cfg(test)]
mod model;

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use trilith_engine::{Change, Reader, Root, StoreError};
use trilith_proto::etcdserverpb::WatchCreateRequest;

use crate::blocking;
use crate::cold::{self, Misses};
use crate::reply::Reply;
use crate::runtime::Runtime;
use catchup::{Round, RoundResult};
use state::{State, Work};

pub use encode::Encoder;
pub use state::{Counts, Created, Delivery, Payload, Refused};

/// Distributes applied changes to all watch streams of a member.
#[derive(Debug)]
pub struct Hub {
    reader: Reader,
    runtime: &'static dyn Runtime,
    state: Mutex<State>,
}

impl Hub {
    /// Creates a hub for the changes after the store's current revision.
    pub fn new(reader: Reader, runtime: &'static dyn Runtime) -> Arc<Hub> {
        let revision = reader.root().view().revision();
        Arc::new(Hub { reader, runtime, state: Mutex::new(State::new(revision)) })
    }

    /// Queues changes for their watchers. Must be called after each publication of the store that changed keys, in
    /// revision order. Never waits for a watcher.
    pub fn publish(&self, changes: Vec<Change>) {
        let wakers = self.lock().publish(&changes);
        for waker in wakers {
            waker.wake();
        }
    }

    /// Continues after a snapshot has replaced the store. Watchers read what they miss, up to the snapshot's revision,
    /// from the new store.
    pub fn restore(&self, revision: i64) {
        let wakers = self.lock().restore(revision);
        for waker in wakers {
            waker.wake();
        }
    }

    /// Opens a stream of watchers. Dropping it ends them.
    pub fn open(self: &Arc<Hub>) -> Stream {
        let key = self.lock().open();
        Stream { hub: self.clone(), key, long_round: None, owes_progress: false }
    }

    /// Loads the previous pairs that these deliveries need concurrently. [`Hub::encode`] would load one at a time.
    pub async fn load_previous(&self, deliveries: &[Delivery], root: &Root) -> Result<(), StoreError> {
        if !root.view().may_be_cold() {
            return Ok(());
        }
        let mut pending: Vec<&Change> = Vec::new();
        for delivery in deliveries {
            if let Delivery { prev_kv: true, payload: Payload::Changes { changes, .. }, .. } = delivery {
                pending.extend(changes);
            }
        }
        let find = |misses: &mut Misses| {
            let view = root.view().nonblocking();
            pending
                .retain(|change| misses.is_full() || misses.record(encode::previous(view, change)).is_none());
        };
        Misses::default().load(self.runtime, find).await
    }

    /// Like [`Encoder::delivery`], but never blocks the thread.
    pub async fn encode(
        &self,
        encoder: &Encoder,
        delivery: &Delivery,
        root: &Root,
    ) -> Result<Vec<Reply>, StoreError> {
        if let Some(replies) =
            cold::try_read(self.runtime, root, |view| encoder.delivery_from(delivery, view)).await
        {
            return replies;
        }
        let (encoder, delivery, root) = (encoder.clone(), delivery.clone(), root.clone());
        read_blocking(self.runtime, move || encoder.delivery(&delivery, &root)).await
    }

    /// The numbers of streams, watchers and queued changes.
    pub fn counts(&self) -> Counts {
        self.lock().counts()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // A panic while the lock is held is a broken invariant, on which release builds abort.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The watchers of one client stream. One task drives it.
pub struct Stream {
    hub: Arc<Hub>,
    key: u64,
    /// A round of catching up that waits for the disk or runs on another thread, so that it delays no other stream.
    long_round: Option<LongRound>,
    /// A progress response for the whole stream is queued.
    owes_progress: bool,
}

type LongRound = Pin<Box<dyn Future<Output = Result<RoundResult, StoreError>> + Send>>;

/// Runs a round of catching up that is long or needs pages from the disk.
async fn run_long_round(runtime: &dyn Runtime, round: Round, root: Root) -> Result<RoundResult, StoreError> {
    if round.is_short(root.view().revision())
        && let Some(result) = cold::try_read(runtime, &root, |view| round.run(&view)).await
    {
        return result;
    }
    read_blocking(runtime, move || round.run(&root.view().scanning())).await
}

async fn read_blocking<T: Send + 'static>(
    runtime: &dyn Runtime,
    read: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    blocking::read(runtime, move || Ok(read()))
        .await
        .map_err(|error| StoreError::Inconsistent(error.to_string()))?
}

impl std::fmt::Debug for Stream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Stream").field("key", &self.key).finish_non_exhaustive()
    }
}

impl Stream {
    /// Creates a watcher. The caller must send its `created` response before the next result of `poll_deliveries`. It
    /// must not create one while the stream [owes progress](Stream::owes_progress).
    pub fn create(&mut self, request: &WatchCreateRequest) -> Result<Created, Refused> {
        // Read before the lock is taken, so that the revision is at least as new as any that the client has seen.
        let revision = self.hub.reader.root().view().revision();
        self.hub.lock().create(self.key, request, revision)
    }

    /// Cancels a watcher. Returns the revision for the response, or None if there is no such watcher.
    pub fn cancel(&mut self, watch_id: i64) -> Option<i64> {
        self.hub.lock().cancel(self.key, watch_id)
    }

    /// Queues one progress response for the whole stream, if all its watchers are synced.
    pub fn request_progress(&mut self) {
        self.owes_progress |= self.hub.lock().request_progress(self.key);
    }

    /// Whether a progress response must be sent before the client's next request is handled, because it applies only
    /// to the watchers that exist now.
    pub fn owes_progress(&self) -> bool {
        self.owes_progress
    }

    /// Queues progress responses for the watchers that requested them and had no changes since the last call.
    pub fn tick_progress(&mut self) {
        self.hub.lock().tick_progress(self.key);
    }

    /// Waits for the next deliveries, in order. The result may be empty after a round of catching up that found
    /// nothing; then the caller polls again. An error of the store changes nothing, so a later poll may succeed.
    pub fn poll_deliveries(&mut self, cx: &mut Context<'_>) -> Poll<Result<Vec<Delivery>, StoreError>> {
        if self.long_round.is_none() {
            let work = self.hub.lock().take_work(self.key, cx.waker());
            let round = match work {
                Work::None => return Poll::Pending,
                Work::Deliveries(deliveries) => {
                    self.owes_progress = false;
                    return Poll::Ready(Ok(deliveries));
                }
                Work::Round(round) => round,
            };
            let root = self.hub.reader.root();
            if round.is_short(root.view().revision()) {
                match round.run(&root.view().nonblocking()) {
                    Err(StoreError::NotCached(_)) => {}
                    result => return Poll::Ready(Ok(self.hub.lock().finish_round(self.key, result?))),
                }
            }
            self.long_round = Some(Box::pin(run_long_round(self.hub.runtime, round, root)));
        }
        // Meanwhile, deliver the changes of synced watchers.
        let queued = self.hub.lock().take_queue(self.key, cx.waker());
        if !queued.is_empty() {
            self.owes_progress = false;
            return Poll::Ready(Ok(queued));
        }
        let Some(long_round) = &mut self.long_round else { return Poll::Pending };
        let result = std::task::ready!(long_round.as_mut().poll(cx));
        self.long_round = None;
        let result = result?;
        Poll::Ready(Ok(self.hub.lock().finish_round(self.key, result)))
    }

    /// The current root of the store, for the pairs before a change.
    pub fn root(&self) -> Root {
        self.hub.reader.root()
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.hub.lock().close(self.key);
    }
}
