//! Measures puts and gets, with a fixed number of requests in flight over a fixed number of connections.
//!
//! The client runs on one thread. It checks that every answer decodes.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hdrhistogram::Histogram;
use trilith_load::{Schedule, Turn, drive};
use trilith_proto::etcdserverpb::{PutRequest, PutResponse, RangeRequest, RangeResponse};
use trilith_testkit::Rng;

use crate::client::{Client, frame, path};
use crate::host::{self, Traffic, Usage};
use crate::{Error, Result};

/// The size of each value. With keys of 8 bytes, etcd's own benchmark calls this a small record.
pub const VALUE_BYTES: usize = 256;
/// Values repeat after this many bytes, beyond the window of the compressor that a backup uses.
const VALUE_CYCLE_BYTES: usize = 4 << 20;
const VOCABULARY_WORDS: usize = 500;
/// Latencies are recorded in tenths of a microsecond.
const TICKS_PER_MICROSECOND: u64 = 10;
const NANOSECONDS_PER_TICK: u64 = 100;

/// The seed of the next load. With equal seeds, a round would find the keys of the previous one in the cache.
static NEXT_SEED: AtomicU64 = AtomicU64::new(1);

/// The target of a load: a single server or the members of a cluster.
#[derive(Debug, Clone)]
pub struct Server<'s> {
    /// The client addresses of the members. Connections are distributed over them.
    pub addresses: Vec<SocketAddr>,
    /// The process ids of the members.
    pub pids: Vec<u32>,
    /// A directory on the device that the members write to.
    pub dir: &'s Path,
}

impl<'s> Server<'s> {
    /// A single server.
    pub fn single(address: SocketAddr, pid: u32, dir: &'s Path) -> Server<'s> {
        Server { addresses: vec![address], pids: vec![pid], dir }
    }

    /// The resources that all processes use, and the traffic of their device.
    pub fn usage(&self) -> Result<(Usage, Traffic)> {
        Ok((host::usage_of(&self.pids)?, host::device_traffic(self.dir)?))
    }
}

/// The kind of request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestKind {
    /// Put a random key.
    Put,
    /// Read a random key with a linearizable read.
    Range,
    /// Read a random key with a serializable read.
    RangeSerializable,
}

/// The keys and values of a load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Dataset {
    /// The number of keys. Each key is its number in eight digits.
    pub keys: u64,
    /// The size of each value in bytes.
    pub value_bytes: usize,
    /// Whether values are words, which compress to about a quarter. Otherwise they are random bytes.
    pub is_text: bool,
}

impl Dataset {
    /// `keys` keys with values of [`VALUE_BYTES`].
    pub const fn small(keys: u64) -> Dataset {
        Dataset::random(keys, VALUE_BYTES)
    }

    /// Keys with values that do not compress.
    pub const fn random(keys: u64, value_bytes: usize) -> Dataset {
        Dataset { keys, value_bytes, is_text: false }
    }

    /// The bytes from which values are cut.
    fn values(self) -> Vec<u8> {
        let (mut rng, len) = (Rng::new(self.value_bytes as u64), VALUE_CYCLE_BYTES + self.value_bytes);
        if !self.is_text {
            return rng.bytes(len);
        }
        let words: Vec<String> =
            (0..VOCABULARY_WORDS).map(|_| format!("{:x} ", rng.next() >> rng.below(48))).collect();
        std::iter::repeat_with(|| words[rng.below(words.len())].bytes()).flatten().take(len).collect()
    }
}

/// The concurrency of a load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Concurrency {
    /// The number of connections.
    pub connections: usize,
    /// The number of requests in flight over all connections.
    pub in_flight: usize,
}

impl Concurrency {
    /// Connects to the addresses in turn. Returns a client for each request in flight.
    pub async fn connect(self, addresses: &[SocketAddr]) -> Result<Vec<Client>> {
        let mut clients = Vec::with_capacity(self.connections);
        for address in addresses.iter().cycle().take(self.connections) {
            clients.push(Client::connect(*address).await?);
        }
        Ok(clients.iter().cycle().take(self.in_flight).cloned().collect())
    }
}

/// Opens `count` connections to a server.
pub async fn connect(address: SocketAddr, count: usize) -> Result<Vec<Client>> {
    Concurrency { connections: count, in_flight: count }.connect(&[address]).await
}

/// The results of a load.
#[derive(Debug, Clone, Default)]
pub struct Measurement {
    /// Requests answered in the measured time.
    pub requests: u64,
    /// Requests per second.
    pub rate: f64,
    /// Median latency in microseconds.
    pub p50_us: f64,
    /// 99th percentile in microseconds.
    pub p99_us: f64,
    /// CPU seconds of the server per 1000 requests.
    pub cpu_per_1000: f64,
    /// Bytes written to the server's device per 1000 requests.
    pub written_per_1000: f64,
    /// Bytes read from the server's device per 1000 requests.
    pub read_per_1000: f64,
}

impl Measurement {
    /// The resources that a server has used for these requests, without rate and latencies.
    pub fn of_usage(requests: u64, before: (Usage, Traffic), after: (Usage, Traffic)) -> Measurement {
        let thousands = requests as f64 / 1000.0;
        Measurement {
            requests,
            cpu_per_1000: (after.0.cpu_seconds - before.0.cpu_seconds) / thousands,
            written_per_1000: after.1.written.saturating_sub(before.1.written) as f64 / thousands,
            read_per_1000: after.1.read.saturating_sub(before.1.read) as f64 / thousands,
            ..Measurement::default()
        }
    }
}

/// The key with this number, in 8 bytes.
pub fn key(number: u64) -> Bytes {
    Bytes::from(format!("{number:08}"))
}

/// The method and the encoded request for the key with this number.
pub fn request(kind: RequestKind, number: u64, value: Bytes) -> (&'static str, Bytes) {
    let key = key(number);
    match kind {
        RequestKind::Put => (path::PUT, frame(&PutRequest { key, value, ..Default::default() })),
        RequestKind::Range => (path::RANGE, frame(&RangeRequest { key, ..Default::default() })),
        RequestKind::RangeSerializable => {
            (path::RANGE, frame(&RangeRequest { key, serializable: true, ..Default::default() }))
        }
    }
}

/// A clock that stands still while the server is suspended.
#[derive(Debug, Clone, Copy)]
struct Clock {
    earlier: Duration,
    running_since: Option<Instant>,
}

impl Clock {
    fn now(self) -> Duration {
        self.earlier + self.running_since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

/// The state that all clients of a run share.
struct Run {
    kind: RequestKind,
    /// Random bytes, of which each value is the next slice.
    values: Bytes,
    value_bytes: usize,
    clock: Cell<Clock>,
    stop: Cell<bool>,
    latencies: RefCell<Histogram<u64>>,
}

impl Run {
    fn new(kind: RequestKind, data: Dataset) -> Result<Run> {
        Ok(Run {
            kind,
            values: data.values().into(),
            value_bytes: data.value_bytes,
            clock: Cell::new(Clock { earlier: Duration::ZERO, running_since: Some(Instant::now()) }),
            stop: Cell::new(false),
            latencies: RefCell::new(Histogram::new_with_bounds(1, 60_000_000 * TICKS_PER_MICROSECOND, 3)?),
        })
    }

    /// Sends a request for the key with this number, and records its latency.
    async fn send(&self, client: &mut Client, turn: Turn, number: u64) -> Result<()> {
        let offset = turn.number as usize * self.value_bytes % VALUE_CYCLE_BYTES;
        let (path, body) = request(self.kind, number, self.values.slice(offset..offset + self.value_bytes));
        let sent = self.clock.get().now();
        let answer = client.unary_frame(path, body).await?;
        match self.kind {
            RequestKind::Put => drop(answer.decode::<PutResponse>()?),
            RequestKind::Range | RequestKind::RangeSerializable => drop(answer.decode::<RangeResponse>()?),
        }

        if !self.stop.get() {
            let ticks = (self.clock.get().now() - sent).as_nanos() as u64 / NANOSECONDS_PER_TICK;
            self.latencies.borrow_mut().saturating_record(ticks);
        }
        Ok(())
    }

    fn measured(
        &self,
        elapsed: Duration,
        before: (Usage, Traffic),
        after: (Usage, Traffic),
    ) -> Result<Measurement> {
        let requests = self.latencies.borrow().len();
        if requests == 0 {
            return Err(Error::from("no request was answered in the measured time"));
        }
        let latencies = self.latencies.borrow();
        let quantile = |q: f64| latencies.value_at_quantile(q) as f64 / TICKS_PER_MICROSECOND as f64;
        Ok(Measurement {
            rate: requests as f64 / elapsed.as_secs_f64(),
            p50_us: quantile(0.5),
            p99_us: quantile(0.99),
            ..Measurement::of_usage(requests, before, after)
        })
    }
}

/// Sends requests for random keys, and measures them for `time` after a warm-up.
pub async fn run(
    server: Server<'_>,
    kind: RequestKind,
    concurrency: Concurrency,
    data: Dataset,
    warm_up: Duration,
    time: Duration,
) -> Result<Measurement> {
    run_paced(server, kind, concurrency, data, warm_up, time, Duration::ZERO).await
}

/// Like [`run`], with a pause between each answer and the next request.
pub async fn run_paced(
    server: Server<'_>,
    kind: RequestKind,
    concurrency: Concurrency,
    data: Dataset,
    warm_up: Duration,
    time: Duration,
    pause: Duration,
) -> Result<Measurement> {
    let load = Load::start(server, kind, concurrency, data, warm_up, pause).await?;
    tokio::time::sleep(time).await;
    load.finish().await
}

/// A load that is being measured.
pub struct Load<'s> {
    server: Server<'s>,
    run: Rc<Run>,
    task: tokio::task::JoinHandle<Result<()>>,
    began: Duration,
    before: (Usage, Traffic),
}

impl<'s> Load<'s> {
    /// Starts to send requests for random keys, and returns after the warm-up.
    pub async fn start(
        server: Server<'s>,
        kind: RequestKind,
        concurrency: Concurrency,
        data: Dataset,
        warm_up: Duration,
        pause: Duration,
    ) -> Result<Load<'s>> {
        let run = Rc::new(Run::new(kind, data)?);
        let (shared, mut clients) = (run.clone(), concurrency.connect(&server.addresses).await?);
        let task = tokio::task::spawn_local(async move {
            let rng = RefCell::new(Rng::new(NEXT_SEED.fetch_add(1, Ordering::Relaxed)));
            let next_key = || rng.borrow_mut().below_u64(data.keys);
            let send = async |client: &mut Client, turn| shared.send(client, turn, next_key()).await;
            drive(&mut clients, Schedule::Paused(pause), |_, _| !shared.stop.get(), send).await
        });

        tokio::time::sleep(warm_up).await;
        let (before, began) = (server.usage()?, run.clock.get().now());
        run.latencies.borrow_mut().reset();
        Ok(Load { server, run, task, began, before })
    }

    /// Excludes the time of a suspension from the rate and the latencies. The requests stay in flight.
    pub fn set_suspended(&self, is_suspended: bool) {
        let earlier = self.run.clock.get().now();
        self.run.clock.set(Clock { earlier, running_since: (!is_suspended).then(Instant::now) });
    }

    /// Ends the measurement, and waits for the last answers.
    pub async fn finish(self) -> Result<Measurement> {
        let elapsed = self.run.clock.get().now() - self.began;
        let after = self.server.usage()?;
        self.run.stop.set(true);
        self.task.await??;
        self.run.measured(elapsed, self.before, after)
    }
}

/// Writes each key once, in order, with 1000 requests in flight over 100 connections.
pub async fn fill(server: Server<'_>, data: Dataset) -> Result<Measurement> {
    let run = Run::new(RequestKind::Put, data)?;
    let before = server.usage()?;
    let begin = Instant::now();
    let mut clients = Concurrency { connections: 100, in_flight: 1000 }.connect(&server.addresses).await?;
    let send = async |client: &mut Client, turn| run.send(client, turn, turn.number).await;
    drive(&mut clients, Schedule::Unlimited, |_, number| number < data.keys, send).await?;
    run.measured(begin.elapsed(), before, server.usage()?)
}
