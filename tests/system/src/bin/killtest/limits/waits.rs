//! Measures the requests that a long entry must not delay, at every member.

use std::cell::Cell;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use tokio::sync::oneshot;
use trilith_load::{Schedule, Turn, drive};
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
    let mut probes = Vec::new();
    for &address in addresses {
        let mut client = Client::connect(address).await?;
        let renewals = Box::new(client.stream(path::LEASE_KEEP_ALIVE).await?);
        for mut probe in [Probe::Read(client), Probe::Health(Http::new(address)), Probe::Renewal(renewals)] {
            // The first call includes the connection's handshake.
            probe.call().await?;
            probes.push(probe);
        }
    }
    let _ = connected.send(());

    let longest = NAMES.map(|_| Cell::new(Duration::ZERO));
    let call = async |probe: &mut Probe, turn: Turn| -> Result<()> {
        let kind = turn.client % NAMES.len();
        probe.call().await.map_err(|e| format!("{}: {e}", NAMES[kind]))?;
        longest[kind].set(longest[kind].get().max(turn.start.elapsed()));
        Ok(())
    };
    drive(&mut probes, Schedule::Paused(PAUSE), |_, _| running.strong_count() > 0, call).await?;
    Ok(longest.map(Cell::into_inner))
}
