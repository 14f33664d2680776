//! Updates random pods at a steady rate, with a watcher that asks for previous values, as Kubernetes' API server does.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use trilith_load::{Schedule, Turn, drive};
use trilith_proto::etcdserverpb::{
    PutRequest, RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest, watch_request,
};
use trilith_system::client::{Client, path};
use trilith_system::latency::Latencies;
use trilith_system::load::Concurrency;
use trilith_system::{Result, on_own_thread};
use trilith_testkit::Rng;

/// The keys of `benchmark kubernetes` lie between these.
const PREFIX: &str = "/benchmark/pods/";
const PREFIX_END: &str = "/benchmark/pods0";
const NAMESPACES: u64 = 100;
const CLIENTS: Concurrency = Concurrency { connections: 4, in_flight: 100 };

/// A read of all pods.
pub(super) fn all_pods() -> RangeRequest {
    RangeRequest { key: PREFIX.into(), range_end: PREFIX_END.into(), ..Default::default() }
}

/// The values of all pods in a small store.
pub(super) async fn values(address: SocketAddr) -> Result<Vec<Bytes>> {
    let listed: RangeResponse = Client::connect(address).await?.call(path::RANGE, &all_pods()).await?;
    Ok(listed.kvs.into_iter().map(|pair| pair.value).collect())
}

/// The load on one member. Clones continue one sequence of keys.
#[derive(Clone)]
pub(super) struct Updates {
    pub(super) address: SocketAddr,
    pub(super) pods: u64,
    pub(super) values: Arc<[Bytes]>,
    pub(super) interval: Duration,
    pub(super) sent: Arc<AtomicU64>,
}

/// The outcome of the updates beside one step.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) latencies: Latencies,
    /// The updates that the member has refused. Their latencies count too.
    pub(super) refused: u64,
}

impl Updates {
    /// Has no timeout, because etcd answers nothing while it defragments.
    async fn send(&self, client: &mut Client) -> Result<()> {
        let mut rng = Rng::new(self.sent.fetch_add(1, Relaxed));
        let pod = rng.next() % self.pods;
        let key = format!("{PREFIX}namespace-{}/object-{pod}", pod % NAMESPACES).into();
        let value = self.values[rng.below(self.values.len())].clone();
        client.drain(path::PUT, &PutRequest { key, value, ..Default::default() }).await.map(drop)
    }

    /// Sends this many updates as fast as possible.
    pub(super) async fn burst(&self, count: u64) -> Result<()> {
        let send = async |client: &mut Client, _| self.send(client).await;
        let mut clients = CLIENTS.connect(&[self.address]).await?;
        drive(&mut clients, Schedule::Unlimited, |_, number| number < count, send).await
    }

    /// Sends updates on another thread until `stop` is set. Errors after that are ignored, so the caller may kill the
    /// member then.
    pub(super) async fn run(&self, stop: Arc<AtomicBool>) -> Result<Outcome> {
        let updates = self.clone();
        on_own_thread(async move || {
            let outcome = RefCell::new(Outcome::default());
            let send = async |client: &mut Client, turn: Turn| {
                let has_failed = updates.send(client).await.is_err();
                let mut outcome = outcome.borrow_mut();
                outcome.latencies.add(turn.start.elapsed());
                outcome.refused += u64::from(has_failed && !stop.load(Relaxed));
                Ok(())
            };
            let mut clients = CLIENTS.connect(&[updates.address]).await?;
            let schedule = Schedule::Open(updates.interval);
            let has_turn = |_: &Client, number| number == 0 || !stop.load(Relaxed);
            let ended = tokio::select! {
                ended = drive(&mut clients, schedule, has_turn, send) => ended,
                ended = watch(updates.address) => ended.and(Err("the watch has ended".into())),
            };
            ended.or_else(|error| if stop.load(Relaxed) { Ok(()) } else { Err(error) })?;
            Ok(outcome.take())
        })
        .await
    }
}

async fn watch(address: SocketAddr) -> Result<u64> {
    let RangeRequest { key, range_end, .. } = all_pods();
    let create = WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
    let request = WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
    Client::connect(address).await?.drain(path::WATCH, &request).await
}
