//! The server's CPU time for reads that walk the index, with many versions and long keys.

use std::path::Path;

use trilith_benches::target::Target;
use trilith_proto::etcdserverpb::RangeRequest;
use trilith_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use trilith_system::Result;
use trilith_system::client::path;

use super::shapes::Shape;
use super::store::Store;
use crate::args::Args;
use crate::table::{Figure, Round};

/// Each length of a key in bytes, and the divisor of `--keys` for it.
const KEY_LENGTHS: [(usize, u64); 2] = [(50, 10), (4000, 100)];
/// Each number of versions, and a further divisor of `--keys` for it.
const VERSIONS: [(u64, u64); 3] = [(1, 1), (30, 1), (1000, 10)];
const VALUE_BYTES: usize = 64;
/// The history is written in this many equal parts. Old reads take turns among the revisions between them.
const HISTORY_PARTS: u64 = 4;
const SORT_LIMIT: i64 = 10;
/// A read repeats until the server has used this share of `--seconds` as CPU time.
const CPU_SHARE: f64 = 0.05;
/// The kernel counts in steps of 10 ms, so this keeps the error within 5 %.
const CPU_SECONDS_MIN: f64 = 0.2;
const MICROSECONDS_PER_SECOND: f64 = 1e6;

pub(super) async fn one_round(args: &Args, target: &Target, dir: &Path, round: &mut Round) -> Result<()> {
    for (key_bytes, length_divisor) in KEY_LENGTHS {
        for (versions, versions_divisor) in VERSIONS {
            let keys = args.keys.div_ceil(length_divisor * versions_divisor);
            let plural = if versions == 1 { "" } else { "s" };
            let name = format!("{keys} keys of {key_bytes} bytes, {versions} version{plural}");
            if !args.selects(&name) {
                continue;
            }

            let shape = Shape::Random { key_bytes, value_bytes: VALUE_BYTES };
            let mut store = Store::start(target, dir, shape, keys).await?;
            let old_revisions = write_history(&mut store, keys, versions).await?;
            store.wait_until_idle().await?;

            for (read, requests) in reads(&old_revisions) {
                let cpu = cpu_seconds_per_read(args, &store, &requests).await? * MICROSECONDS_PER_SECOND;
                round.figures.push(Figure::new(&format!("CPU of {read}: {name}"), "µs", cpu));
            }
            store.running.member.kill()?;
        }
    }
    Ok(())
}

/// Puts all keys in turn, `versions` times. Returns the revisions between the history's parts.
async fn write_history(store: &mut Store, keys: u64, versions: u64) -> Result<Vec<i64>> {
    let first_put = |part| keys * versions * part / HISTORY_PARTS;
    let mut revisions = Vec::new();
    for part in 0..HISTORY_PARTS {
        if part > 0 {
            revisions.push(store.running.revision().await?);
        }
        store.write((first_put(part)..first_put(part + 1)).map(|put| put % keys)).await?;
    }
    Ok(revisions)
}

fn reads(old_revisions: &[i64]) -> [(&'static str, Vec<RangeRequest>); 4] {
    let prefix = RangeRequest { key: "/".into(), range_end: "0".into(), ..Default::default() };
    let count = RangeRequest { count_only: true, ..prefix.clone() };
    let list = RangeRequest { keys_only: true, ..prefix.clone() };
    let sort = RangeRequest {
        sort_target: SortTarget::Mod.into(),
        sort_order: SortOrder::Descend.into(),
        limit: SORT_LIMIT,
        ..prefix
    };
    let old = |request: &RangeRequest| {
        Vec::from_iter(old_revisions.iter().map(|&revision| RangeRequest { revision, ..request.clone() }))
    };
    [
        ("an old count", old(&count)),
        ("an old list of keys", old(&list)),
        ("a list of keys", vec![list]),
        ("a sort", vec![sort]),
    ]
}

async fn cpu_seconds_per_read(args: &Args, store: &Store, requests: &[RangeRequest]) -> Result<f64> {
    let mut client = store.running.client().await?;
    let mut send_all = async || {
        for request in requests {
            client.drain(path::RANGE, request).await?;
        }
        Result::Ok(())
    };
    // The first pass warms the caches.
    send_all().await?;

    let before = store.cpu_seconds()?;
    let mut spent = 0.0;
    let mut count = 0;
    while spent < CPU_SECONDS_MIN.max(CPU_SHARE * args.seconds) {
        send_all().await?;
        count += requests.len();
        spent = store.cpu_seconds()? - before;
    }
    Ok(spent / count as f64)
}
