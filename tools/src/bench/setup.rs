//! What all commands of `benchmark` share: checked flags, connections, output files and the measuring loop.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use tonic::Status;
use trilith_gocompat::pflag::FlagSet;
use trilith_proto::etcdserverpb as pb;

use super::output::Output;
use crate::client::{Client, Config};
use crate::exit::Failure;
use crate::load::{
    Load, Measurements, Pool, Recorder, Schedule, Turn, alongside, key_of, random, random_bytes,
};
use crate::login::Login;
use crate::terminal::{print_err, progress_bar};
use crate::transport::Tls;

/// The limit for connecting, unless `--dial-timeout` is set.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of clients, connections, streams, or operations in a transaction. Each takes memory.
pub(super) const MAX_CONCURRENCY: u64 = 100_000;
/// The maximum size of a key or a value.
pub(super) const MAX_ITEM_BYTES: u64 = 256 << 20;

/// A command that is ready to send its load.
pub(super) struct Bench<'a> {
    flags: &'a FlagSet,
    pub(super) config: Config,
    pub(super) pool: Pool,
    pub(super) clients: usize,
    pub(super) schedule: Schedule,
    pub(super) output: Output,
}

impl Bench<'_> {
    /// Opens the output files and connects. Commands check their own flags first.
    pub(super) async fn open(flags: &FlagSet) -> Result<Bench<'_>, Failure> {
        let clients = number(flags, "clients", 0..=MAX_CONCURRENCY)?.max(1) as usize;
        let connections = number(flags, "conns", 0..=MAX_CONCURRENCY)? as usize;
        if flags.bool("target-leader") && !flags.duration("auto-sync-interval").is_zero() {
            return Err(Failure::error("--target-leader and --auto-sync-interval are mutually exclusive"));
        }
        let (schedule, config, output) = (schedule(flags)?, config(flags)?, Output::open(flags)?);
        let config = if flags.bool("target-leader") { leader(&config).await? } else { config };
        let pool = Pool::open(&config, connections).await.map_err(dial_error)?;
        Ok(Bench { flags, config, pool, clients, schedule, output })
    }

    /// Calls `send` for each of `--total` turns.
    pub(super) async fn drive(&self, send: impl AsyncFn(Turn)) {
        let total = self.flags.size("total") as u64;
        let (load, bar) = (Load::new(self.clients, total, self.schedule), progress_bar(total));
        let send = async |turn| {
            send(turn).await;
            bar.inc(1);
        };
        alongside(load.drive(send), self.auto_sync(&self.pool)).await;
        bar.finish_and_clear();
    }

    /// Measures `--total` requests of one kind.
    pub(super) async fn measure<T>(
        &self,
        request: impl AsyncFn(Client, Turn) -> Result<T, Status>,
    ) -> Measurements {
        let recorder = Recorder::start();
        let send = async |turn: Turn| {
            recorder.record(turn.start, request(self.pool.get(turn.client), turn).await.map(drop));
        };
        self.drive(send).await;
        recorder.finish()
    }

    /// Follows `--auto-sync-interval`.
    pub(super) async fn auto_sync(&self, pool: &Pool) {
        let interval = self.flags.duration("auto-sync-interval");
        periodically(interval, "updating the endpoints", async || pool.sync().await).await;
    }
}

/// Repeats `work`, unless the interval is zero. Failures are reported and do not end the loop.
pub(super) async fn periodically(
    interval: Duration,
    what: &str,
    work: impl AsyncFn() -> Result<(), Failure>,
) {
    if interval.is_zero() {
        return;
    }
    loop {
        tokio::time::sleep(interval).await;
        if let Err(failure) = Box::pin(work()).await {
            print_err(format_args!("{what} failed: {}", failure.text));
        }
    }
}

fn dial_error(failure: Failure) -> Failure {
    Failure::error(format_args!("dial error: {}", failure.text))
}

/// Reads a flag that must be within a range.
pub(super) fn number(flags: &FlagSet, name: &str, range: RangeInclusive<u64>) -> Result<u64, Failure> {
    let (value, low, high) = (flags.int(name), range.start(), range.end());
    u64::try_from(value).ok().filter(|value| range.contains(value)).ok_or_else(|| match (low, high) {
        (1, &u64::MAX) => Failure::error(format_args!("expected positive --{name}, got ({value})")),
        _ => Failure::error(format_args!("expected --{name} between {low} and {high}, got ({value})")),
    })
}

/// A value of `--val-size` bytes.
pub(super) fn value(flags: &FlagSet) -> Result<Bytes, Failure> {
    Ok(random_bytes(0, number(flags, "val-size", 0..=MAX_ITEM_BYTES)?))
}

/// Maps the number of a request to its key.
pub(super) fn keys(flags: &FlagSet) -> Result<impl Fn(u64) -> Bytes, Failure> {
    let space = number(flags, "key-space-size", 1..=u64::MAX)?;
    let size = number(flags, "key-size", 1..=MAX_ITEM_BYTES)? as usize;
    if key_of(space - 1, size).len() > size {
        return Err(Failure::error(format_args!(
            "--key-size {size} is too small for {space} different keys"
        )));
    }
    let sequential = !flags.has("sequential-keys") || flags.bool("sequential-keys");
    Ok(move |at| key_of(if sequential { at } else { random(at) } % space, size))
}

fn schedule(flags: &FlagSet) -> Result<Schedule, Failure> {
    let name = ["rate", "put-rate"].into_iter().find(|name| flags.has(name));
    let rate = name.map_or(0, |name| flags.size(name) as u64);
    let interval = 1_000_000_000u64.checked_div(rate).map(Duration::from_nanos);
    match (flags.bool("open-loop"), interval, name) {
        (false, ..) => Ok(interval.map_or(Schedule::Unlimited, Schedule::Closed)),
        (true, Some(interval), _) => Ok(Schedule::Open(interval)),
        (true, None, Some(name)) => {
            Err(Failure::error(format_args!("--open-loop needs a positive --{name}")))
        }
        (true, None, None) => Err(Failure::error("this command has no rate; leave out --open-loop")),
    }
}

pub(super) fn config(flags: &FlagSet) -> Result<Config, Failure> {
    let dial_timeout = flags.duration("dial-timeout");
    let dial_timeout = if dial_timeout.is_zero() { DIAL_TIMEOUT } else { dial_timeout };
    let config = Config {
        endpoints: flags.list("endpoints").to_vec(),
        tls: Tls::from_flags(flags)?,
        login: Login::from_flags(flags, &mut std::io::stdout())?,
        dial_timeout,
        command_timeout: dial_timeout,
        keepalive_time: Duration::from_secs(30),
        keepalive_timeout: Duration::from_secs(20),
        max_request_bytes: usize::MAX,
        max_response_bytes: 0,
    };
    config.check()?;
    Ok(config)
}

/// Finds the endpoint of the leader. Returns the settings for it.
async fn leader(config: &Config) -> Result<Config, Failure> {
    for endpoint in &config.endpoints {
        let only = config.only(endpoint);
        let client = only.connect(only.deadline()).await.map_err(dial_error)?;
        let status =
            client.call(client.maintenance().status(pb::StatusRequest {})).await.map_err(Failure::error)?;
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            return Ok(only);
        }
    }
    Err(Failure::error("none of the endpoints is the leader"))
}
