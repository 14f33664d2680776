//! Measures many leases that expire in the same second, and renewals over many streams.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use trilith_proto::etcdserverpb::*;
use trilith_system::client::{Client, path};
use trilith_system::{Error, Result};

use crate::target::{Running, Target};

const CONNECTIONS: usize = 20;
/// The number of concurrent grants.
const IN_FLIGHT: u64 = 1000;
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
            renew(args, target.name, &running).await?;
        }
        if args.leases > 0 {
            expire(args, target.name, &running).await?;
        }
        running.member.kill()?;
    }
    Ok(())
}

async fn connect(running: &Running) -> Result<Vec<Client>> {
    let mut clients = Vec::new();
    for _ in 0..CONNECTIONS {
        clients.push(running.client().await?);
    }
    Ok(clients)
}

/// Renews leases in a closed loop on each stream.
async fn renew(args: &Args, name: &str, running: &Running) -> Result<()> {
    let mut clients = connect(running).await?;
    let renewed = Rc::new(Cell::new(0u64));
    let mut streams = Vec::new();
    for number in 0..args.streams {
        let client = &mut clients[number % CONNECTIONS];
        let grant = LeaseGrantRequest { ttl: 3600, id: number as i64 + 1 };
        let id = client.call::<_, LeaseGrantResponse>(path::LEASE_GRANT, &grant).await?.id;
        let mut stream = client.stream(path::LEASE_KEEP_ALIVE).await?;
        let (renewed, pipelined) = (renewed.clone(), args.pipelined);
        streams.push(tokio::task::spawn_local(async move {
            let request = LeaseKeepAliveRequest { id };
            for _ in 0..pipelined {
                stream.send(&request)?;
            }
            while let Ok(Some(answer)) = stream.next::<LeaseKeepAliveResponse>().await? {
                if answer.ttl != 3600 {
                    return Err(Error::from(format!("a lease was not renewed: {answer:?}")));
                }
                renewed.set(renewed.get() + 1);
                stream.send(&request)?;
            }
            Err(Error::from("a keep-alive stream ended"))
        }));
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    let (before, begin) = (renewed.get(), Instant::now());
    tokio::time::sleep(Duration::from_secs(args.seconds)).await;
    let rate = (renewed.get() - before) as f64 / begin.elapsed().as_secs_f64();
    for stream in streams {
        if stream.is_finished() {
            stream.await??;
        } else {
            stream.abort();
        }
    }
    println!("{name}: {rate:.0} renewals/s over {} streams", args.streams);
    Ok(())
}

async fn leases(client: &mut Client) -> Result<usize> {
    let answer: LeaseLeasesResponse = client.call(path::LEASE_LEASES, &LeaseLeasesRequest {}).await?;
    Ok(answer.leases.len())
}

async fn expire(args: &Args, name: &str, running: &Running) -> Result<()> {
    let clients = connect(running).await?;
    let mut client = running.client().await?;
    let others = leases(&mut client).await?;
    let begin = Instant::now();
    let granted = Rc::new(Cell::new(0u64));
    let mut grants = Vec::new();
    for task in 0..IN_FLIGHT {
        let (mut client, granted) = (clients[task as usize % CONNECTIONS].clone(), granted.clone());
        let (count, ttl) = (args.leases, args.ttl);
        grants.push(tokio::task::spawn_local(async move {
            while granted.get() < count {
                granted.set(granted.get() + 1);
                // Later leases get a shorter TTL, so that all expire within the same second.
                let left = ttl.checked_sub(begin.elapsed().as_secs()).filter(|left| *left > 5);
                let left = left.ok_or("granting took too long for --ttl")?;
                let request = LeaseGrantRequest { ttl: left as i64, id: 0 };
                client.call::<_, LeaseGrantResponse>(path::LEASE_GRANT, &request).await?;
            }
            Ok::<_, Error>(())
        }));
    }
    for grant in grants {
        grant.await??;
    }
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
