//! Measures a client with 100 small puts a second beside an aggressor that sends large lists and puts in turn.
//!
//! A server's capacity is the rate at which it answers a few such requests at a time. The aggressor then sends a
//! multiple of that rate without waiting for responses, and abandons each request at its deadline. The client does not
//! wait either, and its latency counts from the time when a put was due.

use std::cell::Cell;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};
use trilith_benches::target::{Running, Target};
use trilith_load::{Schedule, Turn, drive};
use trilith_proto::etcdserverpb::{CompactionRequest, PutRequest, RangeRequest};
use trilith_system::client::{Client, frame, path};
use trilith_system::latency::Latencies;
use trilith_system::load::{self, Dataset};
use trilith_system::{Result, host, on_own_thread};
use trilith_testkit::Rng;

use crate::rounds::parse_seconds;

const PUTS_PER_SECOND: u32 = 100;
const LIST_VALUE_BYTES: usize = 2000;
/// The number of requests in flight while the capacity is measured.
const CAPACITY_IN_FLIGHT: usize = 8;
/// The aggressor's deadline, which is etcdctl's default. A failed put of the client counts as at least this slow.
const DEADLINE: Duration = Duration::from_secs(5);
/// How long the client continues after the aggressor has stopped sending.
const RECOVERY_TIME: Duration = Duration::from_secs(10);
/// Latency is normal if the p99 of one second is at most this multiple of the p99 without the aggressor.
const NORMAL_FACTOR: f64 = 2.0;

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Args {
    /// Number of keys in a list, with 2,000 bytes each.
    #[arg(long, default_value_t = 2000)]
    list_keys: u64,
    /// Number of the aggressor's connections.
    #[arg(long, default_value = "4")]
    connections: std::num::NonZeroUsize,
    /// The aggressor skips requests while this many are open. etcd needs several MB for each.
    #[arg(long, default_value_t = 512)]
    in_flight_max: usize,
    /// Seconds without the aggressor, and of measuring the capacity.
    #[arg(long, default_value = "5", value_parser = parse_seconds)]
    calm_seconds: Duration,
    /// Seconds at ten times the capacity.
    #[arg(long, default_value = "20", value_parser = parse_seconds)]
    tenfold_seconds: Duration,
    /// Seconds at twice the capacity.
    #[arg(long, default_value = "60", value_parser = parse_seconds)]
    twofold_seconds: Duration,
}

pub(crate) async fn run(args: &Args, targets: &[Target], dir: &Path) -> Result<()> {
    let mut p99s = Vec::new();
    for target in targets {
        println!("\n{}:", target.name);
        let running = target.start(dir).await?;
        load::fill(running.server(), Dataset::random(args.list_keys, LIST_VALUE_BYTES)).await?;
        p99s.push(tokio::select! {
            p99 = measure(args, running.launch.client) => p99?,
            error = compact_regularly(&running) => return error,
        });
        println!("  peak memory: {} MB", host::usage(running.member.pid())?.peak_rss_bytes / 1_000_000);
        running.member.kill()?;
    }
    if let [etcd, ours] = p99s[..] {
        println!("\np99 at ten times the capacity: ours is {:.3} of etcd's", ours / etcd);
    }
    Ok(())
}

/// Returns the client's p99 at ten times the capacity, in milliseconds.
async fn measure(args: &Args, address: SocketAddr) -> Result<f64> {
    let mut calm = latencies(&small_puts(address, args.calm_seconds).await?);
    println!("  alone: {}", calm.describe());
    let aggressor = Aggressor::connect(args, address).await?;
    let capacity = aggressor.capacity(args.calm_seconds).await?;
    println!("  capacity: {capacity:.0} large requests per second");

    let (time, normal_ms) = (args.twofold_seconds, NORMAL_FACTOR * calm.quantile_ms(0.99));
    let (samples, ()) =
        tokio::try_join!(small_puts(address, time + RECOVERY_TIME), aggressor.send(2.0 * capacity, time))?;
    let (during, after) = samples.split_at(put_count(time));
    println!("  at twice the capacity: {}", latencies(during).describe());
    match time_until_normal(after, normal_ms) {
        Some(time) => println!("  latency is normal again after {:.2} s", time.as_secs_f64()),
        None => println!("  latency is not normal again within {RECOVERY_TIME:?}"),
    }

    let time = args.tenfold_seconds;
    let (samples, ()) = tokio::try_join!(small_puts(address, time), aggressor.send(10.0 * capacity, time))?;
    let mut overloaded = latencies(&samples);
    println!("  at ten times the capacity: {}", overloaded.describe());
    Ok(overloaded.quantile_ms(0.99))
}

/// Keeps the history of the large puts below the quota. Returns only with an error.
async fn compact_regularly(running: &Running) -> Result<()> {
    let mut client = running.client().await?;
    loop {
        sleep(Duration::from_secs(2)).await;
        // Both calls may fail under overload.
        if let Ok(status) = running.status().await {
            let revision = status.header.unwrap_or_default().revision;
            let _ = client.unary(path::COMPACT, &CompactionRequest { revision, physical: false }).await;
        }
    }
}

fn put_count(time: Duration) -> usize {
    (time.as_secs_f64() * f64::from(PUTS_PER_SECOND)).ceil() as usize
}

/// Returns the latency of each put, in the order in which they were due.
async fn small_puts(address: SocketAddr, time: Duration) -> Result<Vec<Duration>> {
    on_own_thread(async move || {
        let client = Client::connect(address).await?;
        let put =
            frame(&PutRequest { key: "small".into(), value: vec![1; 256].into(), ..Default::default() });
        let (count, interval) = (put_count(time), Duration::from_secs(1) / PUTS_PER_SECOND);
        let (samples, failures) = (vec![Cell::new(Duration::ZERO); count], Cell::new(0));
        let (mut clients, began) = (vec![client; count], Instant::now());
        let send = async |client: &mut Client, turn: Turn| -> Result<()> {
            let succeeded = client.unary_frame(path::PUT, put.clone()).await.is_ok_and(|it| it.code == 0);
            let latency = (began + interval * turn.number as u32).elapsed();
            samples[turn.number as usize].set(if succeeded { latency } else { latency.max(DEADLINE) });
            failures.set(failures.get() + usize::from(!succeeded));
            Ok(())
        };
        drive(&mut clients, Schedule::Open(interval), |_, number| number < count as u64, send).await?;

        if failures.get() > 0 {
            println!("    {} small puts failed", failures.get());
        }
        Ok(samples.iter().map(Cell::get).collect())
    })
    .await
}

fn latencies(samples: &[Duration]) -> Latencies {
    let mut latencies = Latencies::default();
    samples.iter().for_each(|sample| latencies.add(*sample));
    latencies
}

/// The time until the start of the first second with a normal p99.
fn time_until_normal(samples: &[Duration], normal_ms: f64) -> Option<Duration> {
    let mut seconds = samples.windows(PUTS_PER_SECOND as usize);
    let first = seconds.position(|second| latencies(second).quantile_ms(0.99) <= normal_ms)?;
    Some(Duration::from_secs(first as u64) / PUTS_PER_SECOND)
}

struct Aggressor {
    clients: Vec<Client>,
    requests: [(&'static str, Bytes); 2],
    in_flight_max: usize,
    sent: Cell<usize>,
}

impl Aggressor {
    async fn connect(args: &Args, address: SocketAddr) -> Result<Aggressor> {
        let mut clients = Vec::new();
        for _ in 0..args.connections.get() {
            clients.push(Client::connect(address).await?.with_timeout(DEADLINE));
        }
        let list =
            RangeRequest { key: load::key(0), range_end: load::key(args.list_keys), ..Default::default() };
        let put = PutRequest {
            key: "large".into(),
            value: Rng::new(1).bytes(1 << 20).into(),
            ..Default::default()
        };
        let requests = [(path::RANGE, frame(&list)), (path::PUT, frame(&put))];
        Ok(Aggressor { clients, requests, in_flight_max: args.in_flight_max, sent: Cell::new(0) })
    }

    /// Sends the next request. Each connection gets both kinds.
    async fn call(&self) -> Result<u64> {
        let number = self.sent.replace(self.sent.get() + 1);
        let mut client = self.clients[number / 2 % self.clients.len()].clone();
        let (path, request) = self.requests[number % 2].clone();
        timeout(DEADLINE, client.drain_frame(path, request)).await?
    }

    /// Returns the responses per second.
    async fn capacity(&self, time: Duration) -> Result<f64> {
        let (started, before) = (Instant::now(), self.sent.get());
        let call = async |(): &mut (), _| self.call().await.map(drop);
        drive(&mut [(); CAPACITY_IN_FLIGHT], Schedule::Unlimited, |(), _| started.elapsed() < time, call)
            .await?;
        Ok((self.sent.get() - before) as f64 / started.elapsed().as_secs_f64())
    }

    /// Sends `rate` requests per second, and then waits until all have ended.
    async fn send(&self, rate: f64, time: Duration) -> Result<()> {
        let (permits, answered, failed) = (Semaphore::new(self.in_flight_max), Cell::new(0), Cell::new(0));
        let call = async |(): &mut (), _| -> Result<()> {
            if let Ok(_permit) = permits.try_acquire() {
                let count = if self.call().await.is_ok() { &answered } else { &failed };
                count.set(count.get() + 1);
            }
            Ok(())
        };
        let schedule = Schedule::Open(Duration::try_from_secs_f64(1.0 / rate)?);
        let total = (rate * time.as_secs_f64()) as u64;
        // The spare client skips the turns that are due while all others wait.
        drive(&mut vec![(); self.in_flight_max + 1], schedule, |(), number| number < total, call).await?;

        let (answered, failed, skipped) =
            (answered.get(), failed.get(), total - answered.get() - failed.get());
        println!(
            "    aggressor at {rate:.0}/s: {answered} answered, {failed} refused or late, {skipped} skipped"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_is_normal_once_a_second_has_at_most_one_slow_put() {
        let (slow, fast) = (Duration::from_millis(50), Duration::from_millis(1));
        let samples = [vec![slow; 151], vec![fast; 200]].concat();
        assert_eq!(time_until_normal(&samples, 2.0), Some(Duration::from_millis(1500)));
        assert_eq!(time_until_normal(&samples[..200], 2.0), None);
    }
}
