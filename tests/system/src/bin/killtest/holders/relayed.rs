//! Leaks watchers and campaigns through the JSON gateway and the gRPC proxy. Both stand between the member and the
//! client that must pay.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::*;
use trilith_system::Result;
use trilith_system::client::{Client, path};

use super::groups::watch;
use super::serve;
use super::target::Target;

/// Long keys fill the memory quickly.
const KEY_BYTES: usize = 30_000;
const WATCHERS_PER_JSON_CLIENT: usize = 30;
/// Idle connections before the leak, for each MiB of the limit. They take memory faster than a leak in a debug build.
/// They must leave the leak well over a quarter of the pool, below which no holder is evicted.
const IDLE_CLIENTS_PER_MIB: u64 = 6;
/// This many further connections do not fit beside the leak.
const NEWCOMERS_PER_MIB: u64 = 6;
const CAMPAIGN_VALUE_BYTES: usize = 500_000;
const CAMPAIGN_INTERVAL: Duration = Duration::from_millis(50);

pub(super) fn long_key(number: usize) -> String {
    format!("{number:-<KEY_BYTES$}")
}

/// JSON clients leak until one is refused. New clients must still be served.
pub(super) async fn leak_through_gateway(target: &Target, memory_mib: u64) -> Result<()> {
    let request = |number| {
        let key = BASE64_STANDARD.encode(long_key(number));
        format!(r#"{{"create_request":{{"key":"{key}"}}}}"#)
    };

    let _idle = connect_clients(target, memory_mib * IDLE_CLIENTS_PER_MIB).await?;
    let mut leaks = Vec::new();
    let mut is_refused = false;
    while !is_refused {
        let numbers = (leaks.len() * WATCHERS_PER_JSON_CLIENT..).take(WATCHERS_PER_JSON_CLIENT);
        let (connection, mut responses) =
            target.watch_through_gateway(numbers.map(request).collect()).await?;
        for _ in 0..WATCHERS_PER_JSON_CLIENT {
            let Some(line) = responses.line().await? else { break };
            is_refused |= String::from_utf8_lossy(&line).contains("too many requests");
        }
        leaks.push((connection, responses));
    }

    let _newcomers = connect_clients(target, memory_mib * NEWCOMERS_PER_MIB).await?;
    serve(target.dialer.connect(false).await?).await
}

/// JSON clients campaign with large values, and wait, until one is refused. New clients must still be served.
pub(super) async fn campaign_through_gateway(target: &Target, memory_mib: u64) -> Result<()> {
    let mut client = target.dialer.connect(false).await?;
    client.call::<_, ()>(path::PUT, &PutRequest { key: "e/leader".into(), ..Default::default() }).await?;
    client.call::<_, ()>(path::LEASE_GRANT, &LeaseGrantRequest { id: 1, ttl: 600 }).await?;
    let value = BASE64_STANDARD.encode(vec![0; CAMPAIGN_VALUE_BYTES]);
    let request = Bytes::from(format!(r#"{{"name":"ZQ==","lease":1,"value":"{value}"}}"#));

    let _idle = connect_clients(target, memory_mib * IDLE_CLIENTS_PER_MIB).await?;
    // Only a refused campaign ends.
    let mut campaigns = FuturesUnordered::new();
    loop {
        campaigns.push(target.post_to_gateway("election/campaign", request.clone()));
        if timeout(CAMPAIGN_INTERVAL, campaigns.next()).await.is_ok() {
            break;
        }
    }

    let _newcomers = connect_clients(target, memory_mib * NEWCOMERS_PER_MIB).await?;
    serve(target.dialer.connect(false).await?).await
}

/// One client of the proxy leaks until it is refused, and the member then evicts the proxy's connection. Another
/// client of the proxy must keep its watcher, and get new ones.
pub(super) async fn leak_through_proxy(target: &Target, memory_mib: u64) -> Result<()> {
    const KEY: &str = "/established";
    let mut bystander = target.connect_through_proxy().await?;
    let mut established = [bystander.stream(path::WATCH).await?];
    watch(&mut established, &[KEY.to_owned()]).await?;

    let _idle = connect_clients(target, memory_mib * IDLE_CLIENTS_PER_MIB).await?;
    let mut leaking = target.connect_through_proxy().await?;
    let mut leak = [leaking.stream(path::WATCH).await?];
    let mut number = 0;
    while watch(&mut leak, &[long_key(number)]).await.is_ok() {
        number += 1;
    }

    let mut newcomers = connect_clients(target, memory_mib * NEWCOMERS_PER_MIB).await?;
    let put = PutRequest { key: KEY.into(), ..Default::default() };
    let _: PutResponse = newcomers[0].call(path::PUT, &put).await?;
    match established[0].next::<WatchResponse>().await? {
        Ok(Some(response)) if response.events.len() == 1 => {}
        other => return Err(format!("an established watcher got {other:?} instead of its event").into()),
    }

    // The member refuses new watchers until the proxy has canceled those of the evicted client.
    while serve(bystander.clone()).await.is_err() {}
    Ok(())
}

/// A client of the proxy creates two watchers of each key, and cancels the first. It must still pay for the keys.
pub(super) async fn replace_through_proxy(target: &Target) -> Result<()> {
    let mut leaking = target.connect_through_proxy().await?;
    let mut leak = [leaking.stream(path::WATCH).await?];
    let mut number = 0;
    while watch(&mut leak, &[long_key(number), long_key(number)]).await.is_ok() {
        let cancel = RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 2 * number as i64 });
        leak[0].send(&WatchRequest { request_union: Some(cancel) })?;
        leak[0].next_bytes().await?.map_err(|refusal| refusal.message)?;
        number += 1;
    }

    serve(target.connect_through_proxy().await?).await
}

/// Connects clients that each read a key, and then stay idle.
async fn connect_clients(target: &Target, count: u64) -> Result<Vec<Client>> {
    let get = RangeRequest { key: "k".into(), ..Default::default() };
    let mut clients = Vec::new();
    for _ in 0..count {
        let mut client = target.dialer.connect(false).await?;
        let _: RangeResponse = client.call(path::RANGE, &get).await?;
        clients.push(client);
    }
    Ok(clients)
}
