//! `watch`, `watch-get` and `watch-latency`. A failed put or watch ends them, because events would be missing.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::Instant;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};
use trilith_gocompat::pflag::FlagSet;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::mvccpb::KeyValue;

use super::output::Section;
use super::setup::{Bench, MAX_CONCURRENCY, MAX_ITEM_BYTES, keys, number, value};
use crate::client::{Client, cancel_text, status_failure};
use crate::exit::Failure;
use crate::load::{Load, Pool, Recorder, Schedule, Turn, alongside, random_bytes};
use crate::terminal::progress_bar;

/// The maximum number of watchers, watched keys or puts.
const MAX_COUNT: u64 = 100_000_000;

/// A watch stream. It opens with its first watcher, because a server sends nothing before that.
///
/// Unlike the client's `Watcher`, it reports creations, and its cost per event does not grow with the watchers.
pub(super) struct Watches {
    client: Client,
    stream: Option<(UnboundedSender<pb::WatchRequest>, Streaming<pb::WatchResponse>)>,
    received_events: u64,
}

impl Watches {
    pub(super) fn new(client: Client) -> Watches {
        Watches { client, stream: None, received_events: 0 }
    }

    /// Adds a watcher, and waits for the confirmation. Events that arrive meanwhile are only counted.
    pub(super) async fn create(&mut self, request: pb::WatchCreateRequest) -> Result<(), Status> {
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) };
        if let Some((requests, _)) = &self.stream {
            // If the stream has ended, `next` reports why.
            let _ = requests.send(request);
        } else {
            let (requests, later) = unbounded_channel();
            let all = tokio_stream::once(request).chain(UnboundedReceiverStream::new(later));
            self.stream = Some((requests, self.client.watch().watch(all).await?.into_inner()));
        }
        while !self.next().await?.created {}
        Ok(())
    }

    /// Requests a progress notification for all watchers of the stream.
    pub(super) fn request_progress(&self) {
        let request_union = Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        if let Some((requests, _)) = &self.stream {
            // If the stream has ended, `next` reports why.
            let _ = requests.send(pb::WatchRequest { request_union });
        }
    }

    pub(super) async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        let Some((_, answers)) = &mut self.stream else { return std::future::pending().await };
        let answer = answers.message().await?.ok_or_else(|| Status::unavailable("the watch stream ended"))?;
        if answer.canceled {
            return Err(Status::cancelled(format!("the server canceled a watch: {}", cancel_text(&answer))));
        }
        self.received_events += answer.events.len() as u64;
        Ok(answer)
    }
}

pub(super) async fn watch(flags: &FlagSet) -> Result<(), Failure> {
    let streams = number(flags, "streams", 1..=MAX_CONCURRENCY)?;
    let watchers = streams * number(flags, "watch-per-stream", 0..=MAX_COUNT / streams)?;
    let (keys, watched) = (keys(flags)?, number(flags, "watched-key-total", 1..=MAX_COUNT)?);
    let puts = number(flags, "put-total", 0..=MAX_COUNT)?;
    let key = |at| keys(at % watched);
    let bench = Bench::open(flags).await?;

    let creations = Recorder::start();
    let request = |at| pb::WatchCreateRequest { key: key(at), ..Default::default() };
    let streams = create(&bench, streams, watchers, request, |start| creations.record(start, Ok(()))).await?;
    let creations = Section::new("watch-make", "Watch creation summary:\n", creations.finish());

    let mut watchers_of = HashMap::<Bytes, u64>::new();
    (0..watchers).for_each(|at| *watchers_of.entry(key(at)).or_default() += 1);
    let expected = (0..puts).filter_map(|at| watchers_of.get(&key(at))).sum();
    // Each value is the start of its put, in nanoseconds since `epoch`.
    let (events, epoch) = (Recorder::start(), Instant::now());
    let send = send_all(Load::new(bench.clients, puts, bench.schedule), async |turn| {
        let nanos = (turn.start - epoch).as_nanos() as u64;
        put(bench.pool.get(turn.client), key(turn.number), nanos.to_be_bytes().to_vec().into())
            .await
            .map(drop)
    });
    let receive = receive(streams, expected, |event| {
        let nanos = event.value.first_chunk().map_or(0, |nanos| u64::from_be_bytes(*nanos));
        events.record(epoch + Duration::from_nanos(nanos), Ok(()));
    });
    tokio::try_join!(alongside(send, bench.auto_sync(&bench.pool)), receive)?;
    let events = Section::new("watch-put", "Watch events received summary:\n", events.finish());
    bench.output.write(&[creations, events], "")
}

pub(super) async fn get(flags: &FlagSet) -> Result<(), Failure> {
    let streams = number(flags, "streams", 1..=MAX_CONCURRENCY)?;
    let watchers = number(flags, "watchers", 1..=MAX_COUNT)?;
    let events = number(flags, "events", 0..=MAX_COUNT)?;

    let bench = Bench::open(flags).await?;
    let reader = Pool::open(&bench.config, 1).await?;

    // Writes the history that the watchers catch up with.
    let mut request = pb::WatchCreateRequest { key: "watchkey".into(), ..Default::default() };
    for at in 0..events {
        let revision = put(bench.pool.get(0), request.key.clone(), at.to_string().into()).await?;
        if at == 0 {
            request.start_revision = revision;
        }
    }

    let (load, reads) = (Load::new(1, u64::MAX, Schedule::Unlimited), Recorder::start());
    let read = load.drive(async |turn| {
        let request = pb::RangeRequest { key: "abc".into(), serializable: true, ..Default::default() };
        reads.record(turn.start, reader.get(0).kv().range(request).await.map(drop));
    });
    let catch_up = async {
        let streams = create(&bench, streams, watchers, |_| request.clone(), drop).await?;
        receive(streams, watchers * events, drop).await.map(|()| load.stop())
    };
    let read = async {
        alongside(read, bench.auto_sync(&reader)).await;
        Ok(())
    };

    tokio::try_join!(read, catch_up)?;
    bench.output.write(&[Section::new("watch-get", "Get during watch summary:\n", reads.finish())], "")
}

pub(super) async fn latency(flags: &FlagSet) -> Result<(), Failure> {
    let streams = number(flags, "streams", 1..=MAX_CONCURRENCY)?;
    let watchers = streams * number(flags, "watchers-per-stream", 0..=MAX_COUNT / streams)?;
    let (total, value) = (number(flags, "put-total", 0..=MAX_COUNT)?, value(flags)?);
    // Simultaneous runs must not see each other's events.
    let key = random_bytes(RandomState::new().hash_one(0), number(flags, "key-size", 1..=MAX_ITEM_BYTES)?);
    let bench = Bench::open(flags).await?;
    let writer = Pool::open(&bench.config, 1).await?;
    let request =
        |_| pb::WatchCreateRequest { key: key.clone(), prev_kv: flags.bool("prevkv"), ..Default::default() };
    let streams = create(&bench, streams, watchers, request, drop).await?;

    let (puts, events, answered) = (Recorder::start(), Recorder::start(), RefCell::new(HashMap::new()));
    let send = send_all(Load::new(1, total, bench.schedule), async |turn| {
        let revision = put(writer.get(0), key.clone(), value.clone()).await?;
        puts.record(turn.start, Ok(()));
        answered.borrow_mut().insert(revision, Instant::now());
        Ok(())
    });
    let receive = receive(streams, watchers * total, |event| {
        // An event that overtakes the answer to its put has no delay.
        events
            .record(answered.borrow().get(&event.mod_revision).copied().unwrap_or_else(Instant::now), Ok(()));
    });
    tokio::try_join!(alongside(send, bench.auto_sync(&writer)), receive)?;
    let puts = Section::new("watch-latency-put", "\nPut summary:\n", puts.finish());
    let events = Section::new("watch-latency-watch", "\nWatch events summary:\n", events.finish());
    bench.output.write(&[puts, events], "")
}

/// Returns the revision of the put.
async fn put(client: Client, key: Bytes, value: Bytes) -> Result<i64, Failure> {
    let answer = client.kv().put(pb::PutRequest { key, value, ..Default::default() }).await;
    Ok(answer.map_err(status_failure)?.into_inner().header.unwrap_or_default().revision)
}

/// Drives a load until a request fails.
async fn send_all(load: Load, send: impl AsyncFn(Turn) -> Result<(), Failure>) -> Result<(), Failure> {
    let outcome = Cell::new(Ok(()));
    let send = async |turn| {
        if let Err(failure) = send(turn).await {
            outcome.set(Err(failure));
            load.stop();
        }
    };
    load.drive(send).await;
    outcome.into_inner()
}

/// Spreads watchers evenly over new streams. Calls `created` with the start of each creation.
async fn create(
    bench: &Bench<'_>,
    streams: u64,
    watchers: u64,
    request: impl Fn(u64) -> pb::WatchCreateRequest,
    created: impl Fn(Instant),
) -> Result<Vec<Watches>, Failure> {
    let bar = progress_bar(watchers);
    let fill = async |stream: u64| {
        let mut watches = Watches::new(bench.pool.get(stream as usize % bench.clients));
        for at in (stream..watchers).step_by(streams as usize) {
            let start = Instant::now();
            watches.create(request(at)).await?;
            created(start);
            bar.inc(1);
        }
        Ok(watches)
    };
    try_join_all((0..streams).map(&fill)).await.map_err(status_failure)
}

/// Reads events until the streams have received `expected` of them in total.
async fn receive(streams: Vec<Watches>, expected: u64, on_event: impl Fn(KeyValue)) -> Result<(), Failure> {
    let received = Cell::new(streams.iter().map(|stream| stream.received_events).sum::<u64>());
    let bar = progress_bar(expected);
    let read = async |mut stream: Watches| {
        while received.get() < expected {
            let events = stream.next().await.map_err(status_failure)?.events;
            received.set(received.get() + events.len() as u64);
            events.into_iter().filter_map(|event| event.kv).for_each(&on_event);
            bar.set_position(received.get());
        }
        Ok(())
    };
    // The first reader to return has received the last event, or an error.
    let mut readers: FuturesUnordered<_> = streams.into_iter().map(&read).collect();
    readers.next().await.unwrap_or(Ok(()))
}
