//! `check perf` and `check datascale`: write keys below an unused prefix, judge the result, and delete the keys.

use std::cell::Cell;
use std::error::Error;
use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use tokio::signal::unix::SignalKind;
use tokio::time::{Instant, sleep, timeout};
use trilith_gocompat::pflag::Kind::{Bool, Str};
use trilith_gocompat::pflag::{Flag, FlagSet, flag};
use trilith_gocompat::quote;
use trilith_net::http::client::{Connection, Payload, read_response};
use trilith_proto::etcdserverpb as pb;

use super::Session;
use crate::client::{Client, Config, DEADLINE_EXCEEDED};
use crate::exit::Failure;
use crate::key_range::prefix_range;
use crate::load::{Load, Measurements, Pool, Recorder, Schedule, Turn, alongside, key_of, random};
use crate::signals::Signals;
use crate::terminal::{print_out, progress_bar};

const PERF_SECONDS: u64 = 60;
/// `check perf` needs more than this share of the workload's rate.
const MIN_RATE_SHARE: f64 = 0.9;
const MAX_LATENCY_SECONDS: f64 = 0.5;
const MAX_DEVIATION_SECONDS: f64 = 0.1;
/// The limit for each step before and after the load, unless `--command-timeout` is longer.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
const MEMORY_METRIC: &str = "process_resident_memory_bytes";
const MAX_METRICS_BYTES: usize = 64 << 20;
/// A shell reports this plus the number of the signal that has ended a process.
const SIGNAL_EXIT_BASE: u8 = 128;

const AUTO_COMPACT: Flag = flag("auto-compact", Bool, "false", "Compact the whole history after the check");
const AUTO_DEFRAG: Flag = flag("auto-defrag", Bool, "false", "Defragment each endpoint after the check");
const LOAD: Flag = flag("load", Str, "s", "The workload: s(small), m(medium), l(large) or xl(xLarge)");
const PREFIX: Flag = flag("prefix", Str, "/etcdctl-check-perf/", "The prefix of the check's keys");
pub(super) static PERF_FLAGS: &[Flag] = &[AUTO_COMPACT, AUTO_DEFRAG, LOAD, PREFIX];
pub(super) static DATASCALE_FLAGS: &[Flag] =
    &[AUTO_COMPACT, AUTO_DEFRAG, LOAD, Flag { default: "/etcdctl-check-datascale/", ..PREFIX }];

struct Workload {
    clients: usize,
    /// The puts per second of `check perf`.
    rate: u32,
    /// The keys of `check datascale`.
    keys: u64,
}

fn workload(flags: &FlagSet) -> Result<Workload, Failure> {
    match flags.string("load") {
        "s" | "small" => Ok(Workload { clients: 50, rate: 150, keys: 10_000 }),
        "m" | "medium" => Ok(Workload { clients: 200, rate: 1000, keys: 100_000 }),
        "l" | "large" => Ok(Workload { clients: 500, rate: 8000, keys: 1_000_000 }),
        "xl" | "xLarge" => Ok(Workload { clients: 1000, rate: 15_000, keys: 3_000_000 }),
        other => Err(Failure::bad_feature(format_args!("unknown load option {other}"))),
    }
}

pub(super) async fn perf(Session { flags, config, .. }: &Session) -> Result<(), Failure> {
    let Workload { clients, rate, .. } = workload(flags)?;
    let check = Check::open(flags, config, clients).await?;
    check.require_unused_prefix("'").await?;
    let load = Load::new(clients, u64::MAX, Schedule::Closed(Duration::from_secs(1) / rate));
    check.handle_signals(&load, Box::pin(perf_steps(&check, &load, rate))).await
}

async fn perf_steps(check: &Check<'_>, load: &Load, rate: u32) -> Result<(), Failure> {
    let timer = async {
        let bar = progress_bar(PERF_SECONDS);
        for _ in 0..PERF_SECONDS {
            sleep(Duration::from_secs(1)).await;
            bar.inc(1);
        }
        load.stop();
    };
    let measured = alongside(check.write(load, 256, 1024, || ()), timer).await;

    let deleted = check.delete().await;
    if let Err(failure) = &deleted {
        say(format!("FAIL: Cleanup failed during key deletion: ERROR({})", failure.text))?;
    }
    check.end_cleanup()?;

    if let Ok(revision) = deleted {
        check.compact(revision).await?;
    }
    check.defragment().await?;

    let (text, passed) = verdict(&measured, rate);
    say(text)?;
    if passed { Ok(()) } else { Err(Failure::silent(1)) }
}

pub(super) async fn datascale(Session { flags, config, .. }: &Session) -> Result<(), Failure> {
    let Workload { clients, keys, .. } = workload(flags)?;
    let check = Check::open(flags, config, clients).await?;
    check.require_unused_prefix("").await?;
    let before = resident_bytes(config, "before").await?;
    say(format!(
        "Start data scale check for work load [{keys} key-value pairs, 1024 bytes per key-value, \
         {clients} concurrent clients]."
    ))?;
    let load = Load::new(clients, keys, Schedule::Unlimited);
    check.handle_signals(&load, Box::pin(datascale_steps(&check, &load, keys, before))).await
}

async fn datascale_steps(check: &Check<'_>, load: &Load, keys: u64, before: f64) -> Result<(), Failure> {
    let bar = progress_bar(keys);
    let measured = check.write(load, 512, 512, || bar.inc(1)).await;
    bar.finish_and_clear();

    let after = match check.phase.get() {
        Phase::Interrupted(code) => Err(Failure::silent(code)),
        _ => resident_bytes(check.config, "after").await,
    };

    // The keys are deleted even if the measurement has failed, so its error waits until after the cleanup.
    let revision = check.delete().await?;
    check.end_cleanup()?;
    let megabytes = (after? - before) / f64::from(1 << 20);

    check.compact(revision).await?;
    check.defragment().await?;

    if !measured.errors.is_empty() {
        return print_out(errors(&measured).as_bytes()).and(Err(Failure::silent(1)));
    }
    say(format!("PASS: Approximate system memory used : {megabytes:.2} MB."))
}

#[derive(Clone, Copy, PartialEq)]
enum Phase {
    BeforeCleanup,
    /// The check exits with this code after the cleanup.
    Interrupted(u8),
    AfterCleanup,
}

struct Check<'a> {
    flags: &'a FlagSet,
    config: &'a Config,
    pool: Pool,
    phase: Cell<Phase>,
}

impl<'a> Check<'a> {
    async fn open(flags: &'a FlagSet, config: &'a Config, clients: usize) -> Result<Self, Failure> {
        Ok(Check {
            flags,
            config,
            pool: Pool::open(config, clients).await?,
            phase: Cell::new(Phase::BeforeCleanup),
        })
    }

    /// Runs `steps`. A signal stops the load and lets them clean up. A second signal, or one after the
    /// cleanup, ends them at once.
    async fn handle_signals(
        &self,
        load: &Load,
        steps: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        let mut signals = Signals::new()?.with_hangup()?;
        let aborted = async {
            let code = SIGNAL_EXIT_BASE + signals.recv().await.as_raw_value() as u8;
            if self.phase.replace(Phase::Interrupted(code)) == Phase::AfterCleanup {
                return Failure::silent(code);
            }
            load.stop();
            // When a terminal closes, both the shell and the kernel send SIGHUP.
            while signals.recv().await == SignalKind::hangup() {}
            let prefix = quote(self.flags.string("prefix").as_bytes());
            Failure { code, text: format!("interrupted; keys with the prefix {prefix} may remain") }
        };

        tokio::select! {
            biased;
            failure = aborted => Err(failure),
            outcome = steps => outcome,
        }
    }

    /// Fails if a signal has arrived: a partial check must neither compact nor give a verdict.
    fn end_cleanup(&self) -> Result<(), Failure> {
        match self.phase.replace(Phase::AfterCleanup) {
            Phase::Interrupted(code) => Err(Failure::silent(code)),
            _ => Ok(()),
        }
    }

    fn range(&self) -> (Bytes, Bytes) {
        prefix_range(self.flags.string("prefix").to_owned().into())
    }

    /// Protects existing keys from the cleanup. `mark` surrounds the suggested command.
    async fn require_unused_prefix(&self, mark: &str) -> Result<(), Failure> {
        let (client, (key, range_end)) = (connect(self.config).await?, self.range());
        let request = pb::RangeRequest { key, range_end, limit: 1, ..Default::default() };
        if client.call(client.kv().range(request)).await.map_err(Failure::error)?.kvs.is_empty() {
            return Ok(());
        }
        let prefix = self.flags.string("prefix");
        Err(Failure::invalid_input(format_args!(
            "prefix {} has keys. Delete with {mark}etcdctl del --prefix {prefix}{mark} first",
            quote(prefix.as_bytes())
        )))
    }

    /// Puts random keys until the load ends.
    async fn write(
        &self,
        load: &Load,
        key_bytes: usize,
        value_bytes: usize,
        progress: impl Fn(),
    ) -> Measurements {
        let (prefix, value) = (self.flags.string("prefix").as_bytes(), Bytes::from(vec![0; value_bytes]));
        let recorder = Recorder::start();
        let send = async |turn: Turn| {
            let key = [prefix, &key_of(random(turn.number), key_bytes)].concat().into();
            let put = pb::PutRequest { key, value: value.clone(), ..Default::default() };
            recorder.record(turn.start, self.pool.get(turn.client).kv().put(put).await.map(drop));
            progress();
        };
        // Waits for the puts in flight, which could otherwise arrive after the cleanup.
        load.drive(send).await;
        recorder.finish()
    }

    /// Returns the revision after the deletion.
    async fn delete(&self) -> Result<i64, Failure> {
        let (client, (key, range_end)) = (connect(self.config).await?, self.range());
        let request = pb::DeleteRangeRequest { key, range_end, ..Default::default() };
        let answer = client.call(client.kv().delete_range(request)).await.map_err(Failure::error)?;
        Ok(answer.header.unwrap_or_default().revision)
    }

    async fn compact(&self, revision: i64) -> Result<(), Failure> {
        if !self.flags.bool("auto-compact") {
            return Ok(());
        }
        say(format!("Compacting with revision {revision}"))?;
        let (client, request) =
            (connect(self.config).await?, pb::CompactionRequest { revision, physical: true });
        client.call(client.kv().compact(request)).await.map_err(Failure::error)?;
        say(format!("Compacted with revision {revision}"))
    }

    async fn defragment(&self) -> Result<(), Failure> {
        if !self.flags.bool("auto-defrag") {
            return Ok(());
        }
        for endpoint in &self.config.endpoints {
            let name = quote(endpoint.as_bytes());
            say(format!("Defragmenting {name}"))?;
            let client = connect(&self.config.only(endpoint)).await?;
            client
                .call(client.maintenance().defragment(pb::DefragmentRequest {}))
                .await
                .map_err(Failure::error)?;
            say(format!("Defragmented {name}"))?;
        }
        Ok(())
    }
}

async fn connect(config: &Config) -> Result<Client, Failure> {
    config.connect(Instant::now() + STEP_TIMEOUT.max(config.command_timeout)).await
}

fn say(line: impl Display) -> Result<(), Failure> {
    print_out(format!("{line}\n").as_bytes())
}

fn errors(measured: &Measurements) -> String {
    let lines: String =
        measured.errors.iter().map(|(text, count)| format!("FAIL: ERROR({text}) -> {count}\n")).collect();
    if lines.is_empty() { lines } else { format!("FAIL: too many errors\n{lines}") }
}

/// The text of `check perf`, and whether it passed.
fn verdict(measured: &Measurements, target_rate: u32) -> (String, bool) {
    let (mut text, mut passed) = (errors(measured), measured.errors.is_empty());
    let mut judge = |failed: bool, bad: &str, good: &str, figure: String| {
        text += &format!("{} {figure}\n", if failed { bad } else { good });
        passed &= !failed;
    };

    let (rate, slowest, deviation) =
        (measured.rate(), measured.totals.max.as_secs_f64(), measured.totals.deviation());
    let too_few = rate / f64::from(target_rate) <= MIN_RATE_SHARE;
    judge(
        too_few,
        "FAIL: Throughput too low:",
        "PASS: Throughput is",
        format!("{} writes/s", rate as u64 + 1),
    );
    let too_slow = slowest > MAX_LATENCY_SECONDS;
    judge(too_slow, "Slowest request took too long:", "PASS: Slowest request took", format!("{slowest:.6}s"));
    judge(
        deviation > MAX_DEVIATION_SECONDS,
        "Stddev too high:",
        "PASS: Stddev is",
        format!("{deviation:.6}s"),
    );

    (text + if passed { "PASS" } else { "FAIL" }, passed)
}

/// The resident memory of the first endpoint.
async fn resident_bytes(config: &Config, when: &str) -> Result<f64, Failure> {
    let fetched = timeout(STEP_TIMEOUT.max(config.command_timeout), Box::pin(metrics(config))).await;
    match fetched.unwrap_or_else(|_| Err(DEADLINE_EXCEEDED.into())) {
        Ok(text) => match text.lines().find_map(|line| line.strip_prefix(MEMORY_METRIC)?.trim().parse().ok())
        {
            Some(bytes) => return Ok(bytes),
            None => say(format!("could not find: {MEMORY_METRIC}"))?,
        },
        Err(error) => say(format!("fetch error: {error}"))?,
    }
    say(format!("FAIL: Could not read {MEMORY_METRIC} {when} the put operations."))?;
    Err(Failure::silent(1))
}

async fn metrics(config: &Config) -> Result<String, Box<dyn Error + Send + Sync>> {
    let url = config.tls.endpoint(&config.endpoints[0]).map_err(|failure| failure.text)?.url.to_string();
    let mut connection =
        Connection::open(&config.tls.http_connector(), &url, STEP_TIMEOUT, STEP_TIMEOUT).await?;
    let response = connection.send(http::Request::get("/metrics"), Payload::of(Bytes::new())).await?;
    let (_, body) = read_response(&url, response, MAX_METRICS_BYTES).await?;
    Ok(String::from_utf8_lossy(&body).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_a_low_rate_or_a_slow_request_fail_the_check() {
        let mut measured = Measurements::example();
        let fails_with = |(text, passed): (String, bool), part: &str| {
            assert!(!passed && text.contains(part) && text.ends_with("\nFAIL"), "{text}");
        };
        fails_with(
            verdict(&measured, 44),
            "FAIL: too many errors\nFAIL: ERROR(etcdserver: too many requests) -> 2\n",
        );
        measured.errors.clear();
        let text = "PASS: Throughput is 41 writes/s\nPASS: Slowest request took 0.100000s\n\
                    PASS: Stddev is 0.028866s\nPASS";
        assert_eq!(verdict(&measured, 44), (text.to_owned(), true));
        fails_with(verdict(&measured, 45), "FAIL: Throughput too low: 41 writes/s\n");
        measured.totals.max = Duration::from_millis(501);
        fails_with(verdict(&measured, 44), "\nSlowest request took too long: 0.501000s\n");
    }
}
