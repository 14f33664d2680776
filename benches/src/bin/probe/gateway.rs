//! Measures the server's CPU time for puts through the JSON gateway, compared with gRPC.

use std::cell::Cell;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{Request, StatusCode};
use trilith_system::http::Http;
use trilith_system::load::{self, Concurrency, Dataset, RequestKind};
use trilith_system::{Result, host};
use trilith_testkit::Rng;

use crate::target::{Running, Target};

const WARM_UP: Duration = Duration::from_secs(2);
const DATA: Dataset = Dataset::small(100_000);

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Args {
    /// Number of connections, each with one request in flight.
    #[arg(long, default_value_t = 64)]
    connections: usize,
    /// Measured seconds per protocol.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
}

pub(crate) async fn run(args: &Args, targets: &[Target], dir: &Path) -> Result<()> {
    let time = Duration::from_secs(args.seconds);
    let concurrency = Concurrency { connections: args.connections, in_flight: args.connections };
    for target in targets {
        let running = target.start(dir).await?;
        let grpc = load::run(running.server(), RequestKind::Put, concurrency, DATA, WARM_UP, time).await?;
        let json = puts(&running, args.connections, time).await?;
        println!(
            "{}: {:.0} us of CPU for a put over gRPC, {:.0} us through the JSON gateway: {:.2} times as much",
            target.name,
            grpc.cpu_per_1000 * 1000.0,
            json * 1e6,
            json * 1000.0 / grpc.cpu_per_1000
        );
        running.member.kill()?;
    }
    Ok(())
}

/// Measures the server's CPU seconds per put.
async fn puts(running: &Running, connections: usize, time: Duration) -> Result<f64> {
    let answered = Rc::new(Cell::new(Some(0)));
    let address = running.launch.client;
    let loops: Vec<_> = (0..connections)
        .map(|seed| tokio::task::spawn_local(put_random_keys(address, seed as u64, answered.clone())))
        .collect();
    let now = || Ok::<_, trilith_system::Error>((answered.get(), host::usage(running.member.pid())?));
    tokio::time::sleep(WARM_UP).await;
    let (before, cpu_before) = now()?;
    tokio::time::sleep(time).await;
    let (after, cpu_after) = now()?;
    answered.set(None);
    for put in loops {
        put.await??;
    }
    let count = after.unwrap_or(0) - before.unwrap_or(0);
    Ok((cpu_after.cpu_seconds - cpu_before.cpu_seconds) / f64::from(count))
}

/// Sends one put after another, until `answered` is None.
async fn put_random_keys(address: SocketAddr, seed: u64, answered: Rc<Cell<Option<u32>>>) -> Result<()> {
    let mut http = Http::new(address);
    let mut rng = Rng::new(seed);
    let value = rng.bytes(DATA.value_bytes);
    let value = STANDARD.encode(value);
    while answered.get().is_some() {
        let key = STANDARD.encode(load::key(rng.below_u64(DATA.keys)));
        let body = Bytes::from(format!("{{\"key\":\"{key}\",\"value\":\"{value}\"}}"));
        let response = http.send(Request::post("/v3/kv/put").body(body)?).await?;
        if response.status() != StatusCode::OK {
            return Err(format!("a put was refused: {response:?}").into());
        }
        answered.set(answered.get().map(|count| count + 1));
    }
    Ok(())
}
