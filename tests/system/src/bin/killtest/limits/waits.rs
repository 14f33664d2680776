//! Measures the requests that a long entry must not delay, at every member.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::Request;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use trilith_proto::etcdserverpb::*;
use trilith_system::client::{Client, Stream, path};
use trilith_system::http::Http;
use trilith_system::{Result, on_own_thread};

/// The lease that is renewed. Its TTL is short, so that it expires if renewals stall.
const LEASE: LeaseGrantRequest = LeaseGrantRequest { id: 99, ttl: 5 };
const PAUSE: Duration = Duration::from_millis(20);

/// The names of the probes, in the order of their results.
pub(super) const NAMES: [&str; 3] = ["serializable read", "health check", "lease renewal"];

/// A connection for one kind of request.
enum Probe {
    Read(Client),
    Health(Http),
    Renewal(Box<Stream>),
}

impl Probe {
    async fn call(&mut self) -> Result<()> {
        match self {
            Probe::Read(client) => {
                let get = RangeRequest { key: "probe".into(), serializable: true, ..Default::default() };
                client.call::<_, RangeResponse>(path::RANGE, &get).await.map(drop)
            }
            Probe::Health(http) => {
                let response = http.send(Request::get("/livez").body(Bytes::new())?).await?;
                if response.status().is_success() {
                    Ok(())
                } else {
                    Err(format!("/livez: {response:?}").into())
                }
            }
            Probe::Renewal(stream) => {
                stream.send(&LeaseKeepAliveRequest { id: LEASE.id })?;
                match stream.next::<LeaseKeepAliveResponse>().await? {
                    Ok(Some(renewed)) if renewed.ttl > 0 => Ok(()),
                    Ok(Some(_)) => Err("a lease expired although it was renewed".into()),
                    ended => Err(format!("the stream of renewals has ended: {ended:?}").into()),
                }
            }
        }
    }

    /// Calls until `running` is dropped. Returns the longest wait.
    async fn repeat(mut self, running: Weak<()>) -> Result<Duration> {
        let mut longest = Duration::ZERO;
        while running.strong_count() > 0 {
            let started = Instant::now();
            self.call().await?;
            longest = longest.max(started.elapsed());
            tokio::time::sleep(PAUSE).await;
        }
        Ok(longest)
    }
}

/// Returns the longest wait of each probe while `work` runs.
pub(super) async fn during(
    addresses: Vec<SocketAddr>,
    work: impl Future<Output = Result<()>>,
) -> Result<[Duration; 3]> {
    let running = Arc::new(());
    let (watched, (connected, ready)) = (Arc::downgrade(&running), oneshot::channel());
    let probing = on_own_thread(async move || probe(&addresses, connected, watched).await);
    let working = async move {
        let _running = running;
        // Without the signal, the probes report why they have failed.
        if ready.await.is_ok() { work.await } else { Ok(()) }
    };
    Ok(tokio::try_join!(probing, working)?.0)
}

async fn probe(
    addresses: &[SocketAddr],
    connected: oneshot::Sender<()>,
    running: Weak<()>,
) -> Result<[Duration; 3]> {
    Client::connect(addresses[0]).await?.call::<_, LeaseGrantResponse>(path::LEASE_GRANT, &LEASE).await?;
    let mut tasks = JoinSet::new();
    for &address in addresses {
        let mut client = Client::connect(address).await?;
        let renewals = Box::new(client.stream(path::LEASE_KEEP_ALIVE).await?);
        let probes = [Probe::Read(client), Probe::Health(Http::new(address)), Probe::Renewal(renewals)];
        for (kind, mut probe) in probes.into_iter().enumerate() {
            // The first call includes the connection's handshake.
            probe.call().await?;
            let running = running.clone();
            tasks.spawn_local(async move { (kind, probe.repeat(running).await) });
        }
    }
    let _ = connected.send(());

    let mut longest = [Duration::ZERO; 3];
    while let Some((kind, wait)) = tasks.join_next().await.transpose()? {
        longest[kind] = longest[kind].max(wait.map_err(|e| format!("{}: {e}", NAMES[kind]))?);
    }
    Ok(longest)
}
