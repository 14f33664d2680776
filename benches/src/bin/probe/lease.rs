//! Measures many leases that expire in the same second, and renewals over many streams.

use std::cell::Cell;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use trilith_benches::target::{Running, Target};
use trilith_load::{Schedule, drive};
use trilith_proto::etcdserverpb::*;
use trilith_system::client::{Client, Stream, path};
use trilith_system::load::Concurrency;
use trilith_system::{Error, Result};

const CONNECTIONS: usize = 20;
/// The number of concurrent grants.
const IN_FLIGHT: usize = 1000;
/// How long the leases may take to end.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Args {
    /// Number of leases that expire in the same second; 0 skips this part.
    #[arg(long, default_value_t = 300_000)]
    leases: u64,
    /// Time from the first grant to the expiry, in seconds.
    #[arg(long, default_value_t = 40)]
    ttl: u64,
    /// Number of streams, each of which renews its own lease; 0 skips this part.
    #[arg(long, default_value_t = 100)]
    streams: usize,
    /// Number of renewals in flight per stream.
    #[arg(long, default_value_t = 20)]
    pipelined: usize,
    /// Measured seconds of renewals.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
}

pub(crate) async fn run(args: &Args, targets: &[Target], dir: &Path) -> Result<()> {
    for target in targets {
        let running = target.start(dir).await?;
        if args.streams > 0 {
            renew(args, &target.name, &running).await?;
        }
        if args.leases > 0 {
            expire(args, &target.name, &running).await?;
        }
        running.member.kill()?;
    }
    Ok(())
}

async fn connect(running: &Running, in_flight: usize) -> Result<Vec<Client>> {
    Concurrency { connections: CONNECTIONS, in_flight }.connect(&[running.launch.client]).await
}

/// Renews leases in a closed loop on each stream.
async fn renew(args: &Args, name: &str, running: &Running) -> Result<()> {
    let mut streams = Vec::new();
    for (id, mut client) in (1..).zip(connect(running, args.streams).await?) {
        client.call::<_, LeaseGrantResponse>(path::LEASE_GRANT, &LeaseGrantRequest { ttl: 3600, id }).await?;
        let mut stream = client.stream(path::LEASE_KEEP_ALIVE).await?;
        (0..args.pipelined).try_for_each(|_| stream.send(&LeaseKeepAliveRequest { id }))?;
        streams.push(stream);
    }

    let (renewed, stop) = (Cell::new(0_u64), Cell::new(false));
    let renew = async |stream: &mut Stream, _| match stream.next::<LeaseKeepAliveResponse>().await? {
        Ok(Some(LeaseKeepAliveResponse { id, ttl: 3600, .. })) => {
            renewed.set(renewed.get() + 1);
            stream.send(&LeaseKeepAliveRequest { id })
        }
        Ok(Some(answer)) => Err(Error::from(format!("a lease was not renewed: {answer:?}"))),
        _ => Err(Error::from("a keep-alive stream ended")),
    };
    let measure = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let (before, begin) = (renewed.get(), Instant::now());
        tokio::time::sleep(Duration::from_secs(args.seconds)).await;
        stop.set(true);
        Ok((renewed.get() - before) as f64 / begin.elapsed().as_secs_f64())
    };
    let load = drive(&mut streams, Schedule::Unlimited, |_, _| args.pipelined > 0 && !stop.get(), renew);
    let ((), rate) = tokio::try_join!(load, measure)?;
    println!("{name}: {rate:.0} renewals/s over {} streams", args.streams);
    Ok(())
}

async fn leases(client: &mut Client) -> Result<usize> {
    let answer: LeaseLeasesResponse = client.call(path::LEASE_LEASES, &LeaseLeasesRequest {}).await?;
    Ok(answer.leases.len())
}

async fn expire(args: &Args, name: &str, running: &Running) -> Result<()> {
    let mut clients = connect(running, IN_FLIGHT).await?;
    let mut client = running.client().await?;
    let others = leases(&mut client).await?;
    let begin = Instant::now();
    let grant = async |client: &mut Client, _| {
        // Later leases get a shorter TTL, so that all expire within the same second.
        let left = args.ttl.checked_sub(begin.elapsed().as_secs()).filter(|left| *left > 5);
        let request =
            LeaseGrantRequest { ttl: left.ok_or("granting took too long for --ttl")? as i64, id: 0 };
        client.call::<_, LeaseGrantResponse>(path::LEASE_GRANT, &request).await.map(drop)
    };
    drive(&mut clients, Schedule::Unlimited, |_, number| number < args.leases, grant).await?;
    println!("{name}: {} leases granted in {:.1} s", args.leases, begin.elapsed().as_secs_f64());
    // By now, the last lease has expired.
    let end = begin + Duration::from_secs(args.ttl + 1);
    let mut longest = [Duration::ZERO; 2];
    // The server needs time to list so many leases, so it is asked only now and then.
    let (mut revoked_after, mut next_poll) = (None, end);
    while revoked_after.is_none() && Instant::now() < end + EXPIRY_TIMEOUT {
        let sent = Instant::now();
        let request = PutRequest { key: "k".into(), value: Bytes::from_static(b"v"), ..Default::default() };
        client.call::<_, PutResponse>(path::PUT, &request).await?;
        let ending = usize::from(Instant::now() + Duration::from_secs(1) >= end);
        longest[ending] = longest[ending].max(sent.elapsed());
        if Instant::now() >= next_poll {
            next_poll = Instant::now() + Duration::from_millis(250);
            revoked_after = (leases(&mut client).await? <= others).then(|| end.elapsed());
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    match revoked_after {
        Some(revoked_after) => {
            print!("{name}: all revoked {:.2} s after their expiry", revoked_after.as_secs_f64())
        }
        None => print!("{name}: {} left after {EXPIRY_TIMEOUT:?}", leases(&mut client).await? - others),
    }
    println!("; the longest put took {:?} before the expiry, {:?} during it", longest[0], longest[1]);
    Ok(())
}
