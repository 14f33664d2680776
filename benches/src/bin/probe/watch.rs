//! Measures the latency of events to thousands of watchers, and how a watcher that reads a long history slows down
//! writes.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hdrhistogram::Histogram;
use tokio::time::MissedTickBehavior;
use trilith_benches::target::{MANY_CLIENTS, Running, Target};
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::{PutRequest, PutResponse, WatchCreateRequest, WatchRequest, WatchResponse};
use trilith_system::client::{Client, Stream, path};
use trilith_system::load::{self, Dataset, RequestKind};
use trilith_system::{Error, Result};
use trilith_testkit::Rng;

/// The number of connections, which streams and puts share.
const CONNECTIONS: usize = 20;
/// The interval between bursts of puts.
const BURST_INTERVAL: Duration = Duration::from_millis(5);
/// How long the last events may take.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Args {
    /// Number of watchers, each with its own key.
    #[arg(long, default_value_t = 10_000)]
    watchers: u64,
    /// Number of streams for the watchers.
    #[arg(long, default_value_t = 100)]
    streams: u64,
    /// Puts per second.
    #[arg(long, default_value_t = 2000)]
    rate: u64,
    /// Measured seconds per part.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Number of old revisions that a watcher reads in the second part; 0 skips this part.
    #[arg(long, default_value_t = 0)]
    behind: u64,
}

pub(crate) async fn run(args: &Args, targets: &[Target], dir: &Path) -> Result<()> {
    for target in targets {
        let running = target.start(dir).await?;
        if args.watchers > 0 {
            deliveries(args, &target.name, &running).await?;
        }
        if args.behind > 0 {
            catch_up(args, &target.name, &running).await?;
        }
        running.member.kill()?;
    }
    Ok(())
}

/// Opens a stream, and waits until its watchers are created.
pub(crate) async fn watch(client: &mut Client, requests: Vec<WatchCreateRequest>) -> Result<Stream> {
    let mut stream = client.stream(path::WATCH).await?;
    let count = requests.len();
    for request in requests {
        stream.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) })?;
    }
    for _ in 0..count {
        match stream.next::<WatchResponse>().await? {
            Ok(Some(response)) if response.created && !response.canceled => {}
            other => return Err(format!("a watcher was not created: {other:?}").into()),
        }
    }
    Ok(stream)
}

/// The events that all streams have received.
pub(crate) struct Received {
    begin: Instant,
    events: Cell<u64>,
    /// The time from sending a put to its event, in microseconds.
    pub(crate) latency: RefCell<Histogram<u64>>,
}

impl Received {
    pub(crate) fn new() -> Result<Rc<Received>> {
        let latency = RefCell::new(Histogram::new_with_bounds(1, 60_000_000, 3)?);
        Ok(Rc::new(Received { begin: Instant::now(), events: Cell::new(0), latency }))
    }

    /// The value for a put that is sent now.
    pub(crate) fn timestamp(&self) -> Bytes {
        Bytes::copy_from_slice(&(self.begin.elapsed().as_micros() as u64).to_be_bytes())
    }

    /// Waits for a total of `events`. Returns the number received.
    pub(crate) async fn wait_for(&self, events: u64, timeout: Duration) -> u64 {
        let begin = Instant::now();
        while self.events.get() < events && begin.elapsed() < timeout {
            tokio::time::sleep(BURST_INTERVAL).await;
        }
        self.events.get()
    }

    pub(crate) async fn listen(self: Rc<Received>, mut stream: Stream) -> Result<()> {
        while let Ok(Some(response)) = stream.next::<WatchResponse>().await? {
            let now = self.begin.elapsed().as_micros() as u64;
            for event in response.events {
                let value = event.kv.map(|kv| kv.value).unwrap_or_default();
                let sent = value.first_chunk().copied().map(u64::from_be_bytes).unwrap_or_default();
                self.latency.borrow_mut().saturating_record(now.saturating_sub(sent));
                self.events.set(self.events.get() + 1);
            }
        }
        Err(Error::from("a watch stream ended"))
    }
}

async fn deliveries(args: &Args, name: &str, running: &Running) -> Result<()> {
    let mut clients = load::connect(running.launch.client, CONNECTIONS).await?;
    let received = Received::new()?;
    for stream in 0..args.streams {
        let numbers = (0..args.watchers).filter(|number| number % args.streams == stream);
        let request = |number| WatchCreateRequest { key: load::key(number), ..Default::default() };
        let client = &mut clients[stream as usize % CONNECTIONS];
        let stream = watch(client, numbers.map(request).collect()).await?;
        tokio::task::spawn_local(received.clone().listen(stream));
    }
    let mut bursts = tokio::time::interval(BURST_INTERVAL);
    bursts.set_missed_tick_behavior(MissedTickBehavior::Burst);
    let puts_per_burst = args.rate * BURST_INTERVAL.as_millis() as u64 / 1000;
    let mut rng = Rng::new(7);
    let (mut sent, mut puts) = (0, Vec::new());
    while sent < args.rate * args.seconds {
        bursts.tick().await;
        for _ in 0..puts_per_burst {
            let value = received.timestamp();
            let request =
                PutRequest { key: load::key(rng.below_u64(args.watchers)), value, ..Default::default() };
            let mut client = clients[sent as usize % CONNECTIONS].clone();
            puts.push(tokio::task::spawn_local(async move {
                client.call::<_, PutResponse>(path::PUT, &request).await.map(drop)
            }));
            sent += 1;
        }
    }
    let elapsed = received.begin.elapsed();
    for put in puts {
        put.await??;
    }
    received.wait_for(sent, DELIVERY_TIMEOUT).await;
    let latency = received.latency.borrow();
    println!(
        "{name}: {} watchers on {} streams, {:.0} puts/s: {} of {sent} events; \
         delivered after {} us (p50), {} us (p99), {} us (longest)",
        args.watchers,
        args.streams,
        sent as f64 / elapsed.as_secs_f64(),
        received.events.get(),
        latency.value_at_quantile(0.5),
        latency.value_at_quantile(0.99),
        latency.max()
    );
    Ok(())
}

/// Measures puts per second without a watcher, with one that reads the whole history, and again without.
async fn catch_up(args: &Args, name: &str, running: &Running) -> Result<()> {
    let data = Dataset::small(args.behind);
    load::fill(running.server(), data).await?;
    let (warm, time) = (Duration::from_secs(2), Duration::from_secs(args.seconds));
    let measure =
        async || load::run(running.server(), RequestKind::Put, MANY_CLIENTS, data, warm, time).await;
    let before = measure().await?.rate;
    let caught_up = Rc::new(Cell::new(None));
    let behind = {
        let (mut client, caught_up) = (running.client().await?, caught_up.clone());
        let events = args.behind;
        async move {
            tokio::time::sleep(warm).await;
            let begin = Instant::now();
            let all = Bytes::from_static(&[0]);
            let request = WatchCreateRequest {
                key: all.clone(),
                range_end: all,
                start_revision: 1,
                ..Default::default()
            };
            let mut stream = watch(&mut client, vec![request]).await?;
            let mut received = 0;
            while let Ok(Some(response)) = stream.next::<WatchResponse>().await? {
                received += response.events.len() as u64;
                if received >= events && caught_up.get().is_none() {
                    caught_up.set(Some(begin.elapsed()));
                    return Ok::<_, Error>(());
                }
            }
            Err(Error::from("a watch stream ended"))
        }
    };
    let behind = tokio::task::spawn_local(behind);
    let during = measure().await?.rate;
    behind.abort();
    let after = measure().await?.rate;
    println!(
        "{name}: {before:.0} puts/s, {during:.0} while a watcher reads {} revisions, {after:.0}: {:.3}; {}",
        args.behind,
        during / ((before + after) / 2.0),
        caught_up.get().map_or("it did not catch up".to_owned(), |latency| format!("it took {latency:.1?}"))
    );
    Ok(())
}
