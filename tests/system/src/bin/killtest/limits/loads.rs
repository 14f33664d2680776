//! The scenarios that aim at one member, so that this member bears all of the load.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use serde_json::{Value, json};
use trilith_load::{Schedule, drive};
use trilith_proto::etcdserverpb::{LeaseGrantRequest, PutRequest};
use trilith_system::Result;
use trilith_system::client::{Client, frame, path};
use trilith_system::idle::{Connections, Protocol};
use trilith_testkit::Rng;

use super::schema::base64;
use super::session::{Session, TOO_MANY_REQUESTS};
use super::stage::{Stage, all_keys, in_all};
use super::waits;

const SMALL_VALUE_BYTES: usize = 8;
const LARGE_VALUE_BYTES: usize = 100_000;
/// The history that stalled watchers have not read.
const WATCHED_KEYS: usize = 200;
/// How long the member may try to serve the stalled watchers.
const STALL_TIME: Duration = Duration::from_secs(2);
/// A member has no room for another connection if it has not answered on it after this time.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(3);
/// The lease of the stored keys.
const LEASE: i64 = 1;
const GRANTS_IN_FLIGHT: usize = 500;
/// The number of clients that list the leases at once. Their responses together exceed the default memory limit.
const LEASE_LISTS: usize = 40;
/// The least size of a lease in a list.
const LISTED_LEASE_BYTES: usize = 4;
/// etcd's error for a write that takes long. The write is still applied.
const TIMED_OUT: &str = "etcdserver: request timed out";

#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct Sizes {
    /// Number of small keys that one entry deletes.
    #[arg(long, default_value_t = 1_000_000)]
    keys: usize,
    /// Size of the largest responses, in MB.
    #[arg(long, default_value_t = 150)]
    pub(super) megabytes: usize,
    /// Number of concurrent clients.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u16).range(4..))]
    pub(super) clients: u16,
    /// Number of idle connections.
    #[arg(long, default_value_t = 3500)]
    connections: usize,
    /// Number of leases to ask for.
    #[arg(long, default_value_t = 2_000_000)]
    leases: usize,
}

impl Sizes {
    fn large_keys(self) -> usize {
        self.megabytes * 1_000_000 / LARGE_VALUE_BYTES
    }
}

pub(super) async fn delete(stage: &Stage, sizes: Sizes) -> Result<[Duration; 3]> {
    stage.fill(sizes.keys, SMALL_VALUE_BYTES, 0).await?;
    long_entry(stage, sizes.keys, request(stage, "KV.DeleteRange", all_keys(json!({})), 0)).await
}

pub(super) async fn revoke(stage: &Stage, sizes: Sizes) -> Result<[Duration; 3]> {
    request(stage, "Lease.LeaseGrant", json!({ "ID": LEASE, "TTL": 100_000 }), 0).await?;
    stage.fill(sizes.keys, SMALL_VALUE_BYTES, LEASE).await?;
    long_entry(stage, sizes.keys, request(stage, "Lease.LeaseRevoke", json!({ "ID": LEASE }), 0)).await
}

pub(super) async fn expire(stage: &Stage, sizes: Sizes) -> Result<[Duration; 3]> {
    let session = stage.session(Protocol::Grpc, stage.leader).await?;
    session.call("Lease.LeaseGrant", json!({ "ID": LEASE, "TTL": 5 })).await?;
    let renew = async || session.call("Lease.LeaseKeepAlive", json!({ "ID": LEASE })).await.map(drop);
    let renewing = async {
        loop {
            renew().await?;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    let renewed_while_filling: Result<()> = tokio::select! {
        filled = stage.fill(sizes.keys, SMALL_VALUE_BYTES, LEASE) => filled,
        failed = renewing => failed,
    };
    renewed_while_filling?;
    long_entry(stage, sizes.keys, renew()).await
}

pub(super) async fn delete_prev_kv(stage: &Stage, sizes: Sizes) -> Result<[Duration; 3]> {
    let keys = sizes.large_keys();
    stage.fill(keys, LARGE_VALUE_BYTES, 0).await?;
    let delete = all_keys(json!({ "prev_kv": true }));
    long_entry(stage, keys, request(stage, "KV.DeleteRange", delete, keys * LARGE_VALUE_BYTES)).await
}

/// Sends a write to a follower, which must respond with at least `bytes_min` bytes.
async fn request(stage: &Stage, name: &str, request: Value, bytes_min: usize) -> Result<()> {
    match stage.session(Protocol::Grpc, stage.follower()).await?.drain(name, request, bytes_min).await {
        Err(error) if error.to_string().contains(TIMED_OUT) => {
            println!("    {error}");
            Ok(())
        }
        outcome => outcome,
    }
}

/// Lets `cause` delete all keys, and reads the events. Returns the longest waits of other clients.
async fn long_entry(
    stage: &Stage,
    keys: usize,
    cause: impl Future<Output = Result<()>>,
) -> Result<[Duration; 3]> {
    let watcher = stage.session(Protocol::Grpc, stage.leader).await?;
    let watch = json!({ "create_request": all_keys(json!({ "fragment": true })) });
    let (_, mut events) = watcher.open("Watch.Watch", watch).await?;
    // A follower that has yet to store the first key would seem to have deleted it.
    for member in 0..stage.cluster.members.len() {
        stage
            .session(Protocol::Grpc, member)
            .await?
            .call("KV.Range", json!({ "key": base64("probe") }))
            .await?;
    }

    let deleting = async {
        cause.await?;
        stage.wait_until_deleted().await?;
        events.expect_events(keys).await
    };
    waits::during(stage.cluster.addresses(), Box::pin(deleting)).await
}

pub(super) async fn lists(stage: &Stage, sizes: Sizes) -> Result<()> {
    stage.fill(sizes.large_keys(), LARGE_VALUE_BYTES, 0).await?;
    let bytes = sizes.large_keys() * LARGE_VALUE_BYTES;
    let script = async move |session: Session| {
        let txn = json!({ "success": [{ "request_range": all_keys(json!({})) }] });
        session.drain("KV.Range", all_keys(json!({})), bytes).await?;
        session.drain("KV.Txn", txn.clone(), bytes).await?;
        // The put makes it a log entry.
        let put = json!({ "key": base64("listed") });
        session
            .drain("KV.Txn", json!({ "success": [{ "request_txn": txn }, { "request_put": put }] }), bytes)
            .await
    };
    in_all(&stage.sessions(2, &[stage.follower()]).await?, script).await.map(drop)
}

pub(super) async fn large_puts(stage: &Stage, sizes: Sizes) -> Result<()> {
    let sessions = stage.sessions(2 * usize::from(sizes.clients), &[stage.leader]).await?;
    let (grpc, gateway): (Vec<_>, Vec<_>) = sessions.into_iter().partition(|session| session.is_grpc());
    for sessions in [grpc, gateway] {
        let value = base64(Rng::new(1).bytes(1 << 20));
        let script = async move |session: Session| {
            session.call("KV.Put", json!({ "key": base64(session.number.to_string()), "value": value })).await
        };
        in_all(&sessions, script).await?;
    }
    Ok(())
}

pub(super) async fn stalled_watchers(stage: &Stage, sizes: Sizes) -> Result<()> {
    stage.fill(WATCHED_KEYS, LARGE_VALUE_BYTES, 0).await?;
    let sessions = stage.sessions(2 * usize::from(sizes.clients), &[stage.leader]).await?;
    let (grpc, gateway): (Vec<_>, Vec<_>) = sessions.into_iter().partition(|session| session.is_grpc());
    let watch = || json!({ "create_request": all_keys(json!({ "start_revision": 1 })) });
    for sessions in [grpc, gateway] {
        let open = async move |session: Session| session.open("Watch.Watch", watch()).await;
        let mut stalled = in_all(&sessions, open).await?;
        tokio::time::sleep(STALL_TIME).await;

        // The stalled watchers must neither block another one nor lose events.
        sessions[0].open("Watch.Watch", watch()).await?.1.expect_events(WATCHED_KEYS).await?;
        stalled[0].1.expect_events(WATCHED_KEYS).await?;
    }
    Ok(())
}

/// An empty operation has two bytes on the wire, and a hundred times as many once it is decoded.
pub(super) async fn many_operations(stage: &Stage, sizes: Sizes) -> Result<()> {
    const SUCCESS_FIELD_WITHOUT_CONTENT: [u8; 2] = [0x12, 0];
    stage.fill(sizes.large_keys(), LARGE_VALUE_BYTES, 0).await?;
    let message = SUCCESS_FIELD_WITHOUT_CONTENT.repeat(1_000_000);
    let request = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    let mut client = Client::connect(stage.cluster.launches[stage.leader].client).await?;
    match client.unary_frame(path::TXN, request.into()).await? {
        answer if answer.message == "etcdserver: too many operations in txn request" => Ok(()),
        answer => Err(format!("the transaction was not refused for its operations: {answer:?}").into()),
    }
}

pub(super) async fn idle_connections(stage: &Stage, sizes: Sizes) -> Result<()> {
    for protocol in Protocol::ALL {
        let address = stage.cluster.launches[stage.leader].client;
        let _idle = Connections::open(protocol, address, sizes.connections).await?;
        stage.session(protocol, stage.leader).await?.call("KV.Put", json!({ "key": base64("idle") })).await?;
    }
    Ok(())
}

/// Asks for leases until they are refused. Returns the number of grants.
async fn grant_leases(stage: &Stage, sizes: Sizes) -> Result<usize> {
    // The leader needs more memory for a lease than the follower that decides on the grant.
    let client = Client::connect(stage.cluster.launches[stage.follower()].client).await?;
    let (granted, is_full) = (Cell::new(0), Cell::new(false));
    let grant = async |client: &mut Client, _| -> Result<()> {
        match client.unary(path::LEASE_GRANT, &LeaseGrantRequest { ttl: 100_000, id: 0 }).await? {
            answer if answer.code == 0 => granted.set(granted.get() + 1),
            answer if answer.message == TOO_MANY_REQUESTS => is_full.set(true),
            answer => return Err(format!("a grant failed: {answer:?}").into()),
        }
        Ok(())
    };
    let has_turn = |_: &Client, number| number < sizes.leases as u64 && !is_full.get();
    drive(&mut vec![client; GRANTS_IN_FLIGHT], Schedule::Unlimited, has_turn, grant).await?;
    let granted = granted.get();
    println!("    {granted} leases granted");
    Ok(granted)
}

pub(super) async fn leases(stage: &Stage, sizes: Sizes) -> Result<()> {
    let bytes = grant_leases(stage, sizes).await? * LISTED_LEASE_BYTES;
    let list = async move |session: Session| session.drain("Lease.LeaseLeases", json!({}), bytes).await;
    in_all(&stage.sessions(LEASE_LISTS, &[stage.leader]).await?, list).await.map(drop)
}

/// Opens idle connections until the member accepts no more.
async fn open_connections(stage: &Stage, member: usize, sizes: Sizes) -> Result<Vec<Connections>> {
    let open = || Connections::open(Protocol::Grpc, stage.cluster.launches[member].client, 1);
    let mut idle = Vec::new();
    while idle.len() < 2 * sizes.connections
        && let Ok(opened) = tokio::time::timeout(ACCEPT_TIMEOUT, open()).await
    {
        idle.push(opened?);
    }
    println!("    {} connections accepted", idle.len());
    Ok(idle)
}

pub(super) async fn connections_and_leases(stage: &Stage, sizes: Sizes) -> Result<()> {
    stage.fill(sizes.large_keys(), LARGE_VALUE_BYTES, 0).await?;
    let list = async move |session: Session| {
        session.drain("KV.Range", all_keys(json!({})), sizes.large_keys() * LARGE_VALUE_BYTES).await
    };

    // A gateway session would need a new connection.
    let mut earlier = stage.sessions(4, &[stage.leader, stage.follower()]).await?;
    earlier.retain(Session::is_grpc);
    let before_leases = open_connections(stage, stage.leader, sizes).await?;
    grant_leases(stage, sizes).await?;
    let after_leases = open_connections(stage, stage.follower(), sizes).await?;

    // A member closes only its newest connections to make room for the leases. Later it takes new clients again.
    in_all(&earlier, list).await?;
    drop((before_leases, after_leases));
    let sessions = stage.sessions(4, &[stage.leader, stage.follower()]).await?;
    in_all(&sessions, list).await.map(drop)
}

pub(super) async fn combined(stage: &Stage, sizes: Sizes) -> Result<()> {
    stage.fill(WATCHED_KEYS, LARGE_VALUE_BYTES, 0).await?;
    let address = stage.cluster.launches[stage.leader].client;
    let _idle = Connections::open(Protocol::Grpc, address, sizes.connections).await?;
    let watch = || json!({ "create_request": all_keys(json!({ "start_revision": 1 })) });
    let watchers = stage.sessions(sizes.clients.into(), &[stage.leader]).await?;
    let mut stalled =
        in_all(&watchers, async move |session| session.open("Watch.Watch", watch()).await).await?;

    // The put is encoded once. Otherwise this thread would be too busy to read the lists, and count as stalled.
    let value = Rng::new(1).bytes(1 << 20).into();
    let put = frame(&PutRequest { key: "large".into(), value, ..Default::default() });
    let tally = Rc::clone(&stage.tally);
    let script = async move |session: Session| {
        let mut client = Client::connect(address).await?;
        let list = session.drain("KV.Range", all_keys(json!({})), WATCHED_KEYS * LARGE_VALUE_BYTES);
        tokio::try_join!(list, tally.retry(async || client.drain_frame(path::PUT, put.clone()).await))
    };
    in_all(&stage.sessions(sizes.clients.into(), &[stage.leader]).await?, script).await?;
    stalled[0].1.expect_events(WATCHED_KEYS).await
}
