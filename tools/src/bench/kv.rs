//! `put`, `range`, `txn-put` and `txn-mixed`.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tonic::Status;
use trilith_gocompat::format_duration;
use trilith_gocompat::pflag::FlagSet;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::request_op::Request;
use trilith_telemetry::log_value::human_bytes;

use super::output::Section;
use super::setup::{Bench, MAX_CONCURRENCY, keys, number, periodically, value};
use crate::client::{Client, Config, status_failure};
use crate::exit::Failure;
use crate::key_range::prefix_range;
use crate::load::{Recorder, alongside, random};
use crate::terminal::print_out;

/// The page size of `--paginate`, which is that of Kubernetes' watch cache.
const PAGE_KEYS: i64 = 10_000;
const HASH_TIMEOUT: Duration = Duration::from_secs(60);

/// Maps the number of a request to its put.
pub(super) fn puts(flags: &FlagSet) -> Result<impl Fn(u64) -> pb::PutRequest, Failure> {
    let (keys, value) = (keys(flags)?, value(flags)?);
    Ok(move |at| pb::PutRequest { key: keys(at), value: value.clone(), ..Default::default() })
}

/// A transaction without conditions.
pub(super) fn txn(requests: impl IntoIterator<Item = Request>) -> pb::TxnRequest {
    let success = requests.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

pub(super) async fn put(flags: &FlagSet) -> Result<(), Failure> {
    let puts = puts(flags)?;
    let bench = Bench::open(flags).await?;
    let load = bench.measure(async |client, turn| client.kv().put(puts(turn.number)).await);
    let compaction =
        async || compact(bench.pool.get(0), flags.int("compact-index-delta")).await.map_err(status_failure);
    let measured =
        alongside(load, periodically(flags.duration("compact-interval"), "compaction", compaction)).await;
    bench.output.write(&[Section::new("put", "", measured)], "\n")?;
    if flags.bool("check-hashkv") { check_hash(&bench.config).await } else { Ok(()) }
}

pub(super) async fn txn_put(flags: &FlagSet) -> Result<(), Failure> {
    let puts = puts(flags)?;
    let ops = number(flags, "txn-ops", 0..=MAX_CONCURRENCY)?;
    let space = flags.size("key-space-size") as u64;
    if ops > space {
        return Err(Failure::error(format_args!(
            "expected --txn-ops no larger than --key-space-size, got txn-ops({ops}) key-space-size({space})"
        )));
    }
    let bench = Bench::open(flags).await?;
    let request = |at: u64| txn((0..ops).map(|nth| Request::RequestPut(puts(at * ops + nth))));
    let measured = bench.measure(async |client, turn| client.kv().txn(request(turn.number)).await).await;
    bench.output.write(&[Section::new("txn-put", "", measured)], "\n")
}

pub(super) async fn txn_mixed(flags: &FlagSet) -> Result<(), Failure> {
    let (puts, text) = (puts(flags)?, flags.string("rw-ratio"));
    let Some(ratio) = text.parse().ok().filter(|ratio| (0.0..f64::INFINITY).contains(ratio)) else {
        return Err(Failure::error(format_args!("expected --rw-ratio of at least 0, got {text:?}")));
    };

    let mut read = read_request(flags, prefix_range(Bytes::new()))?;
    if !flags.string("end-key").is_empty() {
        read.range_end = flags.string("end-key").to_owned().into();
    }

    let bench = Bench::open(flags).await?;
    let (reads, writes) = (Recorder::start(), Recorder::start());
    let load = bench.drive(async |turn| {
        let (recorder, request) = if random(turn.number) as f64 / (u64::MAX as f64) < ratio / (1.0 + ratio) {
            (&reads, Request::RequestRange(read.clone()))
        } else {
            (&writes, Request::RequestPut(puts(turn.number)))
        };
        recorder.record(turn.start, bench.pool.get(turn.client).kv().txn(txn([request])).await.map(drop));
    });
    load.await;

    let section = |name, kind, recorder: Recorder| {
        let measured = recorder.finish();
        Section::new(name, &format!("Total {kind} Ops: {}\nDetails:", measured.requests()), measured)
    };
    let sections = [section("txn-mixed-read", "Read", reads), section("txn-mixed-write", "Write", writes)];
    bench.output.write(&sections, "\n")
}

pub(super) async fn range(flags: &FlagSet, args: &[Vec<u8>]) -> Result<(), Failure> {
    let argument = |at: usize| Bytes::from(args.get(at).cloned().unwrap_or_default());
    let range = match (args.len(), flags.bool("prefix")) {
        (0..=2, true) => prefix_range(argument(0)),
        (1..=2, false) => (argument(0), argument(1)),
        _ => return Err(Failure::error("range needs a key and an optional range end, or --prefix")),
    };

    let [stream, paginate, keys_only, count_only] =
        ["stream", "paginate", "keys-only", "count-only"].map(|name| flags.bool(name));
    if paginate && flags.int("limit") > 0 {
        return Err(Failure::error("--paginate and --limit are mutually exclusive"));
    }
    if keys_only && count_only {
        return Err(Failure::error("`--keys-only` and `--count-only` cannot be set at the same time"));
    }
    let request = pb::RangeRequest { keys_only, count_only, ..read_request(flags, range)? };

    let bench = Bench::open(flags).await?;
    let load = bench.measure(async |client, _| match (stream, paginate) {
        (true, _) => read_stream(client, request.clone()).await,
        (false, true) => read_pages(client, request.clone()).await,
        (false, false) => client.kv().range(request.clone()).await.map(drop),
    });
    bench.output.write(&[Section::new("range", "", load.await)], "")
}

/// Applies `--limit` and `--consistency`, and announces the latter.
fn read_request(flags: &FlagSet, (key, range_end): (Bytes, Bytes)) -> Result<pb::RangeRequest, Failure> {
    let (serializable, name) = match flags.string("consistency") {
        "l" => (false, "linearizable"),
        "s" => (true, "serializable"),
        other => return Err(Failure::error(format_args!("expected --consistency l or s, got {other:?}"))),
    };
    print_out(format!("bench with {name} range\n").as_bytes())?;
    Ok(pb::RangeRequest { key, range_end, serializable, limit: flags.int("limit"), ..Default::default() })
}

async fn read_stream(client: Client, request: pb::RangeRequest) -> Result<(), Status> {
    let mut parts = client.kv().range_stream(request).await?.into_inner();
    while parts.message().await?.is_some() {}
    Ok(())
}

async fn read_pages(client: Client, request: pb::RangeRequest) -> Result<(), Status> {
    let mut next = Some(pb::RangeRequest { limit: PAGE_KEYS, ..request });
    while let Some(request) = next {
        next = read_page(&client, request).await?;
    }
    Ok(())
}

/// Returns the request for the next page, at the same revision.
pub(super) async fn read_page(
    client: &Client,
    mut request: pb::RangeRequest,
) -> Result<Option<pb::RangeRequest>, Status> {
    let page = client.kv().range(request.clone()).await?.into_inner();
    let Some(last) = page.kvs.last().filter(|_| page.more) else { return Ok(None) };
    request.key = [&last.key[..], b"\0"].concat().into();
    if request.revision == 0 {
        request.revision = page.header.unwrap_or_default().revision;
    }
    Ok(Some(request))
}

async fn compact(client: Client, kept_revisions: i64) -> Result<(), Status> {
    let answer = client.kv().range(pb::RangeRequest { key: "foo".into(), ..Default::default() }).await?;
    let revision = answer.into_inner().header.unwrap_or_default().revision.saturating_sub(kept_revisions);
    if revision > 0 {
        client.kv().compact(pb::CompactionRequest { revision, physical: false }).await?;
    }
    Ok(())
}

async fn check_hash(config: &Config) -> Result<(), Failure> {
    let endpoint = &config.endpoints[0];
    let client = config.only(endpoint).connect(Instant::now() + HASH_TIMEOUT).await?;

    let started = Instant::now();
    let hash = client.call(client.maintenance().hash_kv(pb::HashKvRequest { revision: 0 })).await;
    let hash = hash.map_err(|text| {
        Failure::error(format_args!("Failed to get the hashkv of endpoint {endpoint} ({text})"))
    })?;
    let took = format_duration(started.elapsed());

    let status = client.call(client.maintenance().status(pb::StatusRequest {})).await;
    let status = status.map_err(|text| {
        Failure::error(format_args!("Failed to get the status of endpoint {endpoint} ({text})"))
    })?;

    let size = human_bytes(u64::try_from(status.db_size).unwrap_or(0));
    let text = format!(
        "HashKV Summary:\n\tHashKV: {}\n\tEndpoint: {endpoint}\n\
         \tTime taken to get hashkv: {took}\n\tDB size: {size}\n",
        hash.hash
    );
    print_out(text.as_bytes())
}
