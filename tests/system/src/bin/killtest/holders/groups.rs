//! Groups of equal clients. Each client takes what it can get, and then stays idle.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::*;
use trilith_proto::v3electionpb::LeaderRequest;
use trilith_proto::v3lockpb::LockRequest;
use trilith_system::Result;
use trilith_system::client::{Client, Stream, frame, path};
use trilith_testkit::Rng;

use super::target::{Dialer, LEAKING_USER, login_request};

/// The requests that a client has in flight, unless it sends a burst.
const IN_FLIGHT: usize = 100;
/// Each call reads the keys of all that wait for its lock.
const WAITS_PER_LOCK: usize = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Sends all of its gets at once.
    Burst,
    /// Opens watch streams with one watcher each.
    Streams,
    /// Creates watchers of distinct keys on one stream.
    Watchers,
    Tokens,
    Leases,
    /// Sends all of its puts at once. Unlike gets, they stay open for a while.
    WriteBurst,
    /// Sends one get.
    Connections,
    /// Sends all renewals of a lease at once, on one stream.
    RenewalBurst,
    /// Sends all of its gets at once, for a future revision.
    FailingBurst,
    /// Waits for locks, each time with a new lease.
    LockWaits,
    /// Observes distinct elections.
    Observers,
}

impl Kind {
    pub(super) const ALL: [Kind; 11] = [
        Kind::Burst,
        Kind::Streams,
        Kind::Watchers,
        Kind::Tokens,
        Kind::Leases,
        Kind::WriteBurst,
        Kind::Connections,
        Kind::RenewalBurst,
        Kind::FailingBurst,
        Kind::LockWaits,
        Kind::Observers,
    ];
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Group {
    pub(super) kind: Kind,
    pub(super) clients: usize,
    /// The calls, streams, watchers, tokens or leases of each client.
    each: usize,
    pub(super) uses_tls: bool,
}

/// The open connections and streams of a group.
#[derive(Default)]
pub(super) struct Holdings {
    clients: Vec<Client>,
    streams: Vec<Stream>,
}

impl Group {
    /// Draws a group that asks for more than fits into 256 MiB.
    pub(super) fn draw(kind: Kind, rng: &mut Rng) -> Group {
        let clients = match kind {
            Kind::Burst | Kind::WriteBurst | Kind::RenewalBurst | Kind::FailingBurst => {
                rng.pick(&[300, 800, 2000])
            }
            Kind::Connections => 8000,
            _ => rng.pick(&[1, 1, 3, 40, 800, 2000]),
        };
        let total = match kind {
            Kind::Burst | Kind::WriteBurst | Kind::FailingBurst | Kind::Watchers => 300_000,
            Kind::Streams | Kind::LockWaits | Kind::Observers => 22_000,
            Kind::Tokens | Kind::RenewalBurst => 1_000_000,
            Kind::Leases => 700_000,
            Kind::Connections => clients,
        };
        let each = (total + rng.below(total / 2)) / clients;
        Group { kind, clients, each, uses_tls: rng.one_in(3) }
    }

    /// Runs the clients one after the other, until all are done or the time is up.
    pub(super) async fn run(self, dialer: &Dialer, limit: Duration) -> Holdings {
        let mut holdings = Holdings::default();
        let all = async {
            for number in 0..self.clients {
                let Ok(client) = dialer.connect(self.uses_tls).await else { return };
                holdings.clients.push(client.clone());
                // A refusal ends only this client's part.
                let _ = self.take(number, client, &mut holdings.streams).await;
            }
        };
        let _ = timeout(limit, all).await;
        holdings
    }

    async fn take(self, number: usize, mut client: Client, streams: &mut Vec<Stream>) -> Result<()> {
        let key = |index: usize| format!("/held/{number}/{index:08}");
        let (method, request, in_flight) = match self.kind {
            Kind::Streams => {
                for index in 0..self.each {
                    streams.push(client.stream(path::WATCH).await?);
                    watch(streams, &[key(index)]).await?;
                }
                return Ok(());
            }
            Kind::Watchers => {
                streams.push(client.stream(path::WATCH).await?);
                for keys in Vec::from_iter((0..self.each).map(key)).chunks(IN_FLIGHT) {
                    watch(streams, keys).await?;
                }
                return Ok(());
            }
            Kind::RenewalBurst => return renew_at_once(&mut client, self.each).await,
            Kind::LockWaits => {
                let request =
                    |index| frame(&LockRequest { name: key(index / WAITS_PER_LOCK).into(), lease: 0 });
                return open_waits(&mut client, path::LOCK, (0..self.each).map(request), streams).await;
            }
            Kind::Observers => {
                let request = |index| frame(&LeaderRequest { name: key(index).into() });
                return open_waits(&mut client, path::OBSERVE, (0..self.each).map(request), streams).await;
            }
            Kind::FailingBurst => {
                let request = RangeRequest { key: "k".into(), revision: i64::MAX, ..Default::default() };
                (path::RANGE, frame(&request), self.each)
            }
            Kind::Burst | Kind::Connections => {
                (path::RANGE, frame(&RangeRequest { key: "k".into(), ..Default::default() }), self.each)
            }
            Kind::WriteBurst => {
                (path::PUT, frame(&PutRequest { key: "k".into(), ..Default::default() }), self.each)
            }
            Kind::Tokens => (path::AUTHENTICATE, frame(&login_request(LEAKING_USER)), IN_FLIGHT),
            Kind::Leases => (path::LEASE_GRANT, frame(&LeaseGrantRequest { ttl: 100_000, id: 0 }), IN_FLIGHT),
        };

        for _ in 0..self.each.div_ceil(in_flight) {
            call_at_once(&mut client, method, &request, in_flight).await?;
        }
        Ok(())
    }
}

pub(super) fn watch_request(key: String) -> WatchRequest {
    let create = WatchCreateRequest { key: key.into(), ..Default::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

/// Creates watchers on the last stream. Fails if one is refused.
pub(super) async fn watch(streams: &mut [Stream], keys: &[String]) -> Result<()> {
    let stream = streams.last_mut().ok_or("no stream is open")?;
    for key in keys {
        stream.send(&watch_request(key.clone()))?;
    }

    let mut are_created = true;
    for _ in keys {
        are_created &=
            matches!(stream.next::<WatchResponse>().await?, Ok(Some(response)) if !response.canceled);
    }
    if are_created { Ok(()) } else { Err("refused".into()) }
}

/// Starts calls that get no response while they wait. Puts set the pace.
async fn open_waits(
    client: &mut Client,
    method: &str,
    requests: impl Iterator<Item = Bytes>,
    streams: &mut Vec<Stream>,
) -> Result<()> {
    for (index, request) in requests.enumerate() {
        let mut wait = client.stream(method).await?;
        wait.send_bytes(request, true)?;
        streams.push(wait);
        if index % IN_FLIGHT == 0 {
            client.call::<_, ()>(path::PUT, &PutRequest { key: "k".into(), ..Default::default() }).await?;
        }
    }
    Ok(())
}

/// Grants a lease, and sends all of its renewals before it reads a response.
async fn renew_at_once(client: &mut Client, count: usize) -> Result<()> {
    let lease: LeaseGrantResponse =
        client.call(path::LEASE_GRANT, &LeaseGrantRequest { ttl: 100_000, id: 0 }).await?;
    let mut stream = client.stream(path::LEASE_KEEP_ALIVE).await?;
    stream.send_bytes(frame(&LeaseKeepAliveRequest { id: lease.id }).repeat(count).into(), true)?;
    read_to_end(&mut stream).await
}

/// Queues all calls before the connection's task writes any. Fails if one is refused.
async fn call_at_once(client: &mut Client, method: &str, request: &Bytes, count: usize) -> Result<()> {
    let mut calls = Vec::new();
    for _ in 0..count {
        let mut call = client.clone().stream(method).await?;
        call.send_bytes(request.clone(), true)?;
        calls.push(call);
    }

    let mut outcome = Ok(());
    for mut call in calls {
        // A dropped call would be canceled, so all are read to their end.
        outcome = outcome.and(read_to_end(&mut call).await);
    }
    outcome
}

async fn read_to_end(stream: &mut Stream) -> Result<()> {
    while stream.next_bytes().await?.map_err(|refusal| refusal.message)?.is_some() {}
    Ok(())
}
