//! Delivers changes of the store to watchers.
//!
//! A watcher is a cursor in the history. A *synced* watcher has received everything so far: the hub queues new changes
//! for its stream as they are published. A watcher becomes *lagging* if its stream reads too slowly, or if it starts
//! in the past. Then its stream reads the missing changes from the store, in bounded rounds, until the watcher is
//! synced again. No change is lost, repeated or reordered.
//!
//! [`Hub::publish`] never waits for a watcher. The hub's lock is held while changes move between queues, but never
//! while the store is read. [`state`] and [`catchup`] contain the logic, without threads or clocks.
//!
//! Everything that a stream holds can be read again from the store, so its memory is only a cache ([`allowance`]).
//! When memory is short, a stream whose client does not read gives up its queue. A response that does not fit is
//! encoded from the store as the client reads it ([`Transfer`]).
#![forbid(unsafe_code)]

mod batch;
mod catchup;
mod delivery;
mod encode;
mod event;
mod history;
mod interval_tree;
mod matcher;
mod observed;
mod pins;
mod quiet;
mod search;
mod shared;
mod state;
mod transfer;

#[cfg(test)]
mod model;

use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use trilith_engine::{Change, Reader, Root, StoreError, View};
use trilith_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest};
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::page_turns::PageTurns;
use trilith_rpc::pool::{Pool, Reservation};
use trilith_rpc::response::Pieces;
use trilith_rpc::runtime::Runtime;
use trilith_rpc::{activity, blocking};
use trilith_state::cold::{self, Misses};

use catchup::{Round, RoundResult};
use pins::{HistoryPin, Pins};
use shared::SharedPairs;
use state::State;
use state::listing::Listed;
use state::rounds::Work;

pub use batch::Batch;
pub use delivery::{Delivery, Payload, Span};
pub use encode::Encoder;
pub use observed::{ObservedValue, ObservedValues};
pub use state::{Counts, Created, Refused};
pub use transfer::{Chunk, Transfer};
pub use trilith_rpc::allowance;

/// If more changes than this wait for another thread, the writer distributes them itself.
const DEFERRED_BYTES_MAX: usize = 4 << 20;

/// The most changes whose previous pairs are loaded together. Looking them up takes a few milliseconds.
const PREVIOUS_LOADS_MAX: usize = 1024;

/// While more streams than this catch up, their rounds run on the blocking pool. Even a short round can take a
/// millisecond, and every other call of its thread would wait for one round of each stream.
const INLINE_STREAMS_MAX: usize = 64;

/// Distributes applied changes to all watch streams of a member.
#[derive(Debug)]
pub struct Hub {
    reader: Reader,
    runtime: &'static dyn Runtime,
    pool: Arc<Pool>,
    pins: Pins,
    quiet: Arc<quiet::QuietRevisions>,
    state: Mutex<State>,
    /// Published changes that `state` does not have yet, and their size. Its lock is taken after that of `state`.
    deferred: Mutex<(Vec<Change>, usize)>,
    /// The first root after each compaction that is not checked yet. Its lock is taken after that of `state`.
    compacted_roots: Mutex<VecDeque<Root>>,
    /// There are such roots, and no job works on them yet.
    needs_check_job: AtomicBool,
    open_streams: AtomicUsize,
    /// Each stream that is catching up has a clone.
    catching_up: Arc<()>,
    /// Previous pairs, by the change that replaced them.
    previous: Arc<SharedPairs>,
    /// For the pages of previous pairs that streams load.
    page_turns: PageTurns,
    observed: ObservedValues,
}

impl Hub {
    /// Creates a hub for the changes after the store's current revision.
    pub fn new(reader: Reader, runtime: &'static dyn Runtime, pool: Arc<Pool>) -> Arc<Hub> {
        let revision = reader.root().view().revision();
        let state = Mutex::new(State::new(revision, Arc::clone(&pool)));
        let observed = ObservedValues::new(&pool);
        let pins = Pins::new(pool.slow_readers().clone());
        Arc::new(Hub {
            reader,
            runtime,
            pool,
            pins,
            quiet: Arc::default(),
            state,
            deferred: Mutex::default(),
            compacted_roots: Mutex::default(),
            needs_check_job: AtomicBool::new(false),
            open_streams: AtomicUsize::new(0),
            catching_up: Arc::default(),
            previous: Arc::default(),
            page_turns: PageTurns::default(),
            observed,
        })
    }

    /// Queues changes for their watchers. Must be called after each publication of the store that changed keys, in
    /// revision order. Never waits for a watcher.
    pub fn publish(&self, changes: Vec<Change>) {
        if self.publish_later(changes) {
            self.distribute();
        }
    }

    /// Like [`Hub::publish`], but leaves the work to [`Hub::distribute`] if there is any to speak of. Returns whether
    /// that must be called.
    pub fn publish_later(&self, mut changes: Vec<Change>) -> bool {
        self.pins.advance();
        let mut deferred = self.deferred();
        deferred.1 += changes.iter().map(delivery::change_bytes).sum::<usize>();
        match deferred.0.is_empty() {
            true => deferred.0 = changes,
            false => deferred.0.append(&mut changes),
        }

        let may_wait = deferred.1 <= DEFERRED_BYTES_MAX && self.open_streams.load(Ordering::Relaxed) > 0;
        drop(deferred);
        if !may_wait {
            self.distribute();
        }
        may_wait
    }

    /// Queues the changes that were published so far for their watchers. Any thread may call it.
    pub fn distribute(&self) {
        if self.deferred().0.is_empty() {
            return;
        }

        // Taking the changes under the lock of the state keeps them in order.
        let mut state = self.lock();
        let (mut changes, _) = std::mem::take(&mut *self.deferred());
        let wakers = state.publish(&mut changes);
        drop(state);
        for waker in wakers {
            waker.wake();
        }
    }

    /// Continues after a snapshot has replaced the store. Watchers read what they miss, up to `revision`, from the
    /// store.
    pub fn restore(&self, revision: i64) {
        self.skip(revision, None);
    }

    /// Like [`Hub::restore`], after changes that were too many to be published. `keys` goes from the smallest to the
    /// largest of their keys, if that is known. Watchers of other keys then need not search them.
    pub fn skip(&self, revision: i64, keys: Option<&RangeInclusive<Bytes>>) {
        if let Some(keys) = keys {
            self.quiet.record_bounds(revision, keys);
        }
        self.pins.advance();
        self.distribute();
        let wakers = self.lock().skip(revision, keys);
        for waker in wakers {
            waker.wake();
        }
    }

    /// Announces that the next root compacts these revisions. [`Hub::check_compaction`] must follow.
    pub fn expect_compaction(&self, revisions: Range<i64>) {
        self.lock().expect_compaction(revisions);
    }

    /// Queues the search for the lagging watchers that lose no event in the announced compaction. Must be called after
    /// its root and changes are published, and before the store removes any of its revisions. Needs no runtime.
    pub fn check_compaction(&self) {
        // Deferred changes may make further watchers lag.
        self.distribute();
        let mut state = self.lock();
        if state.skip_needless_check() {
            return;
        }

        let mut roots = self.compacted_roots();
        self.needs_check_job.fetch_or(roots.is_empty(), Ordering::AcqRel);
        roots.push_back(self.reader.root());
        let wakers = state.take_lagging_wakers();
        drop((roots, state));
        for waker in wakers {
            waker.wake();
        }
    }

    /// Starts the queued checks in the background. Streams call this, and so must the member's driver: the streams
    /// that need a check may all be stalled, and its root pins pages.
    pub fn start_checks(self: &Arc<Hub>) {
        if self.needs_check_job.load(Ordering::Acquire) && self.needs_check_job.swap(false, Ordering::AcqRel)
        {
            let hub = Arc::clone(self);
            self.runtime.spawn_blocking(Box::new(move || hub.run_checks()));
        }
    }

    fn run_checks(&self) {
        let mut waiting = self.compacted_roots().clone();
        while !waiting.is_empty() {
            let mut check = self.lock().begin_check(waiting.len());
            let checked = check.compactions();
            let views = Vec::from_iter(waiting.iter().take(checked).map(|root| root.view().scanning()));
            check.run(&Vec::from_iter(&views));
            let wakers = self.lock().finish_check(check);
            for waker in wakers {
                waker.wake();
            }

            // Under one lock, so that a new job starts only if this one ends.
            let mut roots = self.compacted_roots();
            roots.drain(..checked);
            let rest = roots.clone();
            // The writer takes this lock too, so the nodes are freed after it is released.
            drop(roots);
            waiting = rest;
        }
    }

    /// Must be called repeatedly while writes lack the disk space that readers pin. Responses whose history is not
    /// compacted move to the newest root. The others fail `grace` after the first call that has found them.
    /// Returns whether this call has made any fail.
    pub fn release_old_pages(&self, now: Duration, grace: Duration) -> bool {
        self.pins.release_old_pages(now, grace)
    }

    /// Opens a stream of watchers for the caller of the current call. Dropping it ends them.
    pub fn open(self: &Arc<Hub>) -> Stream {
        self.open_streams.fetch_add(1, Ordering::Relaxed);
        let key = self.lock().open();
        self.lock().set_caller(key, activity::current_caller());
        Stream { hub: self.clone(), key, long_round: None, catching_up: None, owes_progress: false }
    }

    /// Like [`Hub::open`], for a client that may create any number of watchers, and so is charged for them.
    pub fn open_for(self: &Arc<Hub>, holder: LastingHolder) -> Stream {
        let stream = self.open();
        self.lock().set_holder(stream.key, holder);
        stream
    }

    /// Loads the previous pairs that these deliveries need concurrently. [`Hub::encode_latest`] would load one at a
    /// time. Streams with many pairs take turns, and none pins a root while it waits.
    pub async fn prefetch_previous(&self, deliveries: &[Delivery]) -> Result<(), StoreError> {
        if !self.reader.root().view().may_be_cold() {
            return Ok(());
        }

        let changes = || {
            let wanted = deliveries.iter().filter_map(|delivery| match delivery {
                Delivery { prev_kv: true, payload: Payload::Changes { changes, .. }, .. } => Some(changes),
                _ => None,
            });
            wanted.flat_map(|changes| changes.iter()).take(PREVIOUS_LOADS_MAX)
        };
        let _turn = self.page_turns.take(changes().count()).await;

        let mut pending: Vec<&Change> = changes().collect();
        let find = |misses: &mut Misses| {
            let root = self.reader.root();
            let view = root.view().nonblocking();
            let load = |change: &Change| {
                event::previous(&view, change.as_ref())?.map_or(Ok(()), |meta| view.load_pair(meta.modified))
            };
            pending.retain(|change| misses.is_full() || misses.record(load(change)).is_none());
        };
        Misses::default().load(self.runtime, find).await
    }

    /// The former name of [`Hub::prefetch_previous`], which needs no root.
    #[deprecated(note = "use `Hub::prefetch_previous`")]
    pub async fn load_previous(&self, deliveries: &[Delivery], _root: &Root) -> Result<(), StoreError> {
        self.prefetch_previous(deliveries).await
    }

    /// Like [`Encoder::delivery_within`] on the latest root, with the size that a stalled stream may keep. Never
    /// blocks the thread, and pins no root while it waits.
    pub async fn encode_latest(
        &self,
        encoder: &Encoder,
        delivery: &Delivery,
    ) -> Result<Option<Vec<Pieces>>, StoreError> {
        let reader = self.reader.clone();
        self.encode_from(encoder, delivery, move || reader.root()).await
    }

    /// Like [`Hub::encode_latest`], on the caller's root.
    pub async fn encode(
        &self,
        encoder: &Encoder,
        delivery: &Delivery,
        root: &Root,
    ) -> Result<Option<Vec<Pieces>>, StoreError> {
        let root = root.clone();
        self.encode_from(encoder, delivery, move || root.clone()).await
    }

    async fn encode_from(
        &self,
        encoder: &Encoder,
        delivery: &Delivery,
        root: impl Fn() -> Root + Send + Sync + 'static,
    ) -> Result<Option<Vec<Pieces>>, StoreError> {
        let encoder = encoder.clone();
        let delivery = delivery.clone();
        let pool = Arc::clone(&self.pool);
        let encode =
            move |view: View<'_>| encoder.delivery_within(&delivery, view, allowance::stalled(&pool));
        Ok(self.read(move || Some(root()), true, encode).await?.flatten())
    }

    /// Runs the next step of a transfer, which yields up to `chunk_bytes`. Never blocks the thread. After an error,
    /// the step can be repeated. If the history was evicted, the chunk is empty, and [`Transfer::has_more`] fails.
    pub async fn step(&self, transfer: &mut Transfer, chunk_bytes: usize) -> Result<Chunk, StoreError> {
        // The chunk counts against the pool while it is built.
        let _memory = self.pool.charge(chunk_bytes);
        // The step runs on a copy, so that a failed or dropped step leaves the transfer unchanged.
        let (before, pin) = (transfer.clone(), self.pin_of(&transfer.span));
        let step = move |view: View<'_>| before.step(&view, chunk_bytes);
        let Some((after, chunk)) = self.read(move || pin.root(), transfer.is_short(), step).await? else {
            return Ok(Chunk::default());
        };
        *transfer = after;
        Ok(chunk)
    }

    /// Reads the first `count` changes of a span. Never blocks the thread.
    pub async fn first_changes(&self, span: &Span, count: usize) -> Result<Vec<Change>, StoreError> {
        let pin = self.pin_of(span);
        let span = span.clone();
        let read = move |view: View<'_>| transfer::first_changes(&view, &span, count);
        let changes = self.read(move || pin.root(), false, read).await?;
        changes.ok_or_else(|| StoreError::Inconsistent(transfer::EVICTED.message.into_owned()))
    }

    /// The values that the observers of elections are sending.
    pub fn observed(&self) -> &ObservedValues {
        &self.observed
    }

    fn pin_of(&self, span: &Span) -> HistoryPin {
        span.pin.clone().unwrap_or_else(|| self.pins.pin(&self.reader))
    }

    /// Runs a read on this thread if it is short and misses few pages, otherwise on one that may block. None if
    /// `root` has none to offer.
    ///
    /// Each attempt takes a root anew, because a stream does not poll its round while its client pauses.
    async fn read<T: Send + 'static>(
        &self,
        root: impl Fn() -> Option<Root> + Send + Sync + 'static,
        is_short: bool,
        read: impl Fn(View<'_>) -> Result<T, StoreError> + Send + Sync + 'static,
    ) -> Result<Option<T>, StoreError> {
        let attempt = || root().map(|root| read(root.view().nonblocking())).transpose();
        if is_short && let Some(result) = cold::retry(self.runtime, attempt).await {
            return result;
        }
        read_blocking(self.runtime, move || root().map(|root| read(root.view().scanning())).transpose()).await
    }

    /// Up to `limit` watchers, the furthest behind first, and the number of all.
    pub fn list(&self, limit: usize) -> (Vec<Listed>, usize) {
        self.lock().list(limit)
    }

    /// The numbers of streams, watchers and queued changes.
    pub fn counts(&self) -> Counts {
        self.lock().counts()
    }

    fn compacted_roots(&self) -> MutexGuard<'_, VecDeque<Root>> {
        self.compacted_roots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn deferred(&self) -> MutexGuard<'_, (Vec<Change>, usize)> {
        self.deferred.lock().unwrap_or_else(PoisonError::into_inner)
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
    catching_up: Option<Arc<()>>,
    /// A progress response for the whole stream is queued.
    owes_progress: bool,
}

type LongRound = Pin<Box<dyn Future<Output = Result<(RoundResult, Reservation), StoreError>> + Send>>;

/// Runs a round of catching up, with the memory that is free at that moment.
fn run_round(
    round: &Round,
    view: View<'_>,
    quiet: &quiet::QuietRevisions,
    pool: &Arc<Pool>,
) -> Result<(RoundResult, Reservation), StoreError> {
    let result = round.run(&view, quiet, allowance::round(pool))?;
    let memory = pool.charge(result.bytes());
    Ok((result, memory))
}

async fn read_blocking<T: Send + 'static>(
    runtime: &dyn Runtime,
    read: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    blocking::step(runtime, move || Ok(read()))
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

    /// Like [`Stream::create`], for a watcher of the present whose request has waited. It starts after `revision`.
    /// Meanwhile, a provisional watcher with the same options has collected its changes, on a stream that nothing
    /// polls. That watcher ends.
    pub fn create_after(
        &mut self,
        request: &WatchCreateRequest,
        revision: i64,
        provisional: &Stream,
        provisional_id: i64,
    ) -> Result<Created, Refused> {
        let mut state = self.hub.lock();
        let Created { watch_id, .. } = state.create(self.key, request, revision)?;
        state.adopt((self.key, watch_id), (provisional.key, provisional_id), revision);
        Ok(Created { watch_id, revision })
    }

    /// Cancels a watcher. Returns the revision for the response, or None if there is no such watcher.
    pub fn cancel(&mut self, watch_id: i64) -> Option<i64> {
        self.hub.distribute();
        self.hub.lock().cancel(self.key, watch_id)
    }

    /// Queues one progress response for the whole stream, if all its watchers are synced.
    pub fn request_progress(&mut self) {
        // The response must cover every write that the client has seen acknowledged.
        self.hub.distribute();
        self.owes_progress |= self.hub.lock().request_progress(self.key);
    }

    /// Whether a progress response must be sent before the client's next request is handled, because it applies only
    /// to the watchers that exist now.
    pub fn owes_progress(&self) -> bool {
        self.owes_progress
    }

    /// Whether the last poll worked on a round of catching up.
    pub fn is_catching_up(&self) -> bool {
        self.catching_up.is_some()
    }

    /// Queues progress responses for the watchers that requested them and had no changes since the last call.
    pub fn tick_progress(&mut self) {
        self.hub.lock().tick_progress(self.key);
    }

    /// Whether the next poll begins more than a small response. The caller must have sent or given back its earlier
    /// deliveries.
    pub fn has_costly_work(&mut self) -> bool {
        self.long_round.is_none() && self.hub.lock().has_costly_work(self.key)
    }

    /// Waits for the next deliveries, in order. The result may be empty after a round of catching up that found
    /// nothing; then the caller polls again. An error of the store changes nothing, so a later poll may succeed.
    pub fn poll_deliveries(&mut self, cx: &mut Context<'_>) -> Poll<Result<Vec<Delivery>, StoreError>> {
        if self.long_round.is_none() {
            let work = self.hub.lock().take_work(self.key, cx.waker());
            self.catching_up = matches!(work, Work::Round(_)).then(|| Arc::clone(&self.hub.catching_up));
            let round = match work {
                Work::None => {
                    self.hub.start_checks();
                    return Poll::Pending;
                }
                Work::Deliveries(deliveries) => {
                    self.owes_progress = false;
                    return Poll::Ready(Ok(deliveries));
                }
                Work::Round(round) => round,
            };

            let hub = Arc::clone(&self.hub);
            let streams = Arc::strong_count(&hub.catching_up) - 1;
            let is_short =
                streams <= INLINE_STREAMS_MAX && round.is_short(hub.reader.root().view().revision());
            // A short round runs here, unless it needs a page from the disk.
            if is_short {
                match run_round(&round, hub.reader.root().view().nonblocking(), &hub.quiet, &hub.pool) {
                    Err(StoreError::NotCached(_)) => {}
                    result => return Poll::Ready(Ok(self.finish_round(result?.0))),
                }
            }

            let reader = hub.reader.clone();
            let pool = Arc::clone(&hub.pool);
            let quiet = Arc::clone(&hub.quiet);
            let run = move |view: View<'_>| run_round(&round, view, &quiet, &pool);
            self.long_round = Some(Box::pin(async move {
                // Otherwise all streams could begin a round before the first result is charged.
                let _memory = hub.pool.charge(allowance::ACTIVE_BYTES_MIN);
                let result = hub.read(move || Some(reader.root()), is_short, run).await?;
                Ok(result.expect("the store always has a root"))
            }));
        }

        let long_round = self.long_round.as_mut().expect("a round is in progress");
        if let Poll::Ready(result) = long_round.as_mut().poll(cx) {
            self.long_round = None;
            let (result, _memory) = result?;
            return Poll::Ready(Ok(self.finish_round(result)));
        }

        // Meanwhile, deliver the changes of synced watchers.
        let queued = self.hub.lock().take_queue(self.key, cx.waker());
        if queued.is_empty() {
            return Poll::Pending;
        }
        self.owes_progress = false;
        Poll::Ready(Ok(queued))
    }

    fn finish_round(&mut self, result: RoundResult) -> Vec<Delivery> {
        // If a compaction has come in between, the next round finds out what is left of the history.
        let result = self.pin_spans(result).unwrap_or_default();
        self.owes_progress = false;
        self.hub.lock().finish_round(self.key, result)
    }

    /// Pins the revisions that a round has left in the store. None if one has been compacted since.
    fn pin_spans(&self, mut result: RoundResult) -> Option<RoundResult> {
        for delivery in result.advances.iter_mut().flat_map(|advance| &mut advance.deliveries) {
            if let Payload::Stored { span, .. } = &mut delivery.payload {
                let pin = self.hub.pins.pin(&self.hub.reader);
                if span.first.main < pin.compact_revision() {
                    return None;
                }
                span.pin = Some(pin);
            }
        }
        Some(result)
    }

    /// Returns the deliveries that the caller has not sent, before it waits for its client. Later polls yield their
    /// changes again.
    pub fn give_back(&mut self, deliveries: Vec<Delivery>) {
        let mut state = self.hub.lock();
        let has_room = state.give_back(self.key, deliveries);
        self.owes_progress = state.owes_progress(self.key);
        drop(state);

        // A round in progress is not polled while the caller waits, so it would keep its result.
        if !has_room || allowance::stalled(&self.hub.pool) == allowance::STALLED_BYTES_MIN {
            self.long_round = None;
        }
    }

    /// Frees the queued changes while the caller waits for its client. Their watchers read them from the store later.
    pub fn shed_queue(&mut self) {
        self.hub.lock().rewind(self.key, None);
        // Updates `owes_progress`, because the rewind may have dropped a progress response.
        self.give_back(Vec::new());
    }

    /// Begins to send a delivery from the store, and gives back the deliveries after it. None if its changes have been
    /// compacted: then a later poll ends the watcher.
    pub fn transfer(
        &mut self,
        encoder: &Encoder,
        delivery: Delivery,
        mut rest: Vec<Delivery>,
    ) -> Option<Transfer> {
        let found = match &delivery.payload {
            Payload::Stored { span, .. } if span.is_evicted() => None,
            Payload::Stored { revision, span } => Some((*revision, (**span).clone())),
            Payload::Changes { revision, changes } => {
                self.span_of(delivery.watch_id, changes).map(|span| (*revision, span))
            }
            Payload::Compacted { .. } | Payload::Progress { .. } => None,
        };

        let Some((revision, span)) = found else {
            // The watcher becomes lagging, so that its next round finds the compaction.
            let watch_id = delivery.watch_id;
            rest.insert(0, delivery);
            self.give_back(rest);
            self.hub.lock().rewind(self.key, Some(watch_id));
            // Updates `owes_progress`, because the rewind may have dropped a progress response.
            self.give_back(Vec::new());
            return None;
        };
        self.give_back(rest);
        Some(encoder.transfer(&delivery, revision, span))
    }

    /// The part of the history that holds these changes. None if it was compacted, or if the watcher has ended.
    fn span_of(&self, watch_id: i64, changes: &[Change]) -> Option<Span> {
        let pin = self.hub.pins.pin(&self.hub.reader);
        let compact_revision = pin.compact_revision();
        let selector = self.hub.lock().selector(self.key, watch_id)?;
        Span::of(changes, selector, pin).filter(|span| span.first.main >= compact_revision)
    }

    /// An encoder for the responses of this stream. The revision of `header` is set in each response. Responses of at
    /// least `fragment_bytes` are split for clients that accept fragments.
    pub fn encoder(&self, header: ResponseHeader, fragment_bytes: usize) -> Encoder {
        Encoder { header, fragment_bytes, previous: Arc::clone(&self.hub.previous) }
    }

    /// The current root of the store, for the pairs before a change.
    pub fn root(&self) -> Root {
        self.hub.reader.root()
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.hub.lock().close(self.key);
        self.hub.open_streams.fetch_sub(1, Ordering::Relaxed);
    }
}
