//! Measures the server's CPU time for puts through the JSON gateway, compared with gRPC.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{Request, StatusCode};
use trilith_benches::target::{Running, Target};
use trilith_load::{Schedule, Turn, drive};
use trilith_system::http::Http;
use trilith_system::load::{self, Concurrency, Dataset, RequestKind};
use trilith_system::{Result, host};
use trilith_testkit::Rng;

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
    let (answered, stop) = (Cell::new(0), Cell::new(false));
    let put = async |(http, value): &mut (Http, String), turn: Turn| -> Result<()> {
        let key = STANDARD.encode(load::key(Rng::new(turn.number).below_u64(DATA.keys)));
        let body = Bytes::from(format!("{{\"key\":\"{key}\",\"value\":\"{value}\"}}"));
        let response = http.send(Request::post("/v3/kv/put").body(body)?).await?;
        if response.status() != StatusCode::OK {
            return Err(format!("a put was refused: {response:?}").into());
        }
        answered.set(answered.get() + 1);
        Ok(())
    };
    let measure = async {
        tokio::time::sleep(WARM_UP).await;
        let before = host::usage(running.member.pid())?.cpu_seconds;
        answered.set(0);
        tokio::time::sleep(time).await;
        stop.set(true);
        Ok((host::usage(running.member.pid())?.cpu_seconds - before) / f64::from(answered.get()))
    };

    let values = (0..connections as u64).map(|seed| STANDARD.encode(Rng::new(seed).bytes(DATA.value_bytes)));
    let mut clients = Vec::from_iter(values.map(|value| (Http::new(running.launch.client), value)));
    Ok(tokio::try_join!(drive(&mut clients, Schedule::Unlimited, |_, _| !stop.get(), put), measure)?.1)
}
