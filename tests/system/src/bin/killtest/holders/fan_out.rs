//! Writes wake thousands of admitted streams at once: at the member, its JSON gateway, and a proxy.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use tokio::task::JoinSet;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::*;
use trilith_proto::v3electionpb::LeaderRequest;
use trilith_system::client::{Client, Stream, frame, path};
use trilith_system::{Result, eventually};
use trilith_testkit::Rng;

use super::groups::watch;
use super::target::Target;
use super::{serve, serve_new_client};

const KEY: &str = "election/1";
const OBSERVERS_PER_MIB: u64 = 4;
/// Together with the observers, nearly as many as the member admits.
const WATCH_STREAMS_PER_MIB: u64 = 64;
/// Each stream copies the small values until it stalls. The large one is for streams that have not stalled by then.
const VALUE_BYTES: [usize; 6] = [3400, 3900, 3900, 3900, 3900, 300_000];
const STREAMS_PER_PROXY_CLIENT: u64 = 100;
const OBSERVED_VALUES: usize = 30;
const OBSERVED_VALUE_BYTES: usize = 100_000;
/// About three quarters of what the proxy admits.
const RESUMED_CLIENTS_PER_MIB: u64 = 12;
const MISSED_EVENTS: usize = 20;
const MISSED_VALUE_BYTES: usize = 10_000;
/// Fewer than the member admits while they are idle, and more than fit once they stall.
const JSON_CLIENTS_PER_MIB: u64 = 12;
/// More than the socket of a client that does not read can take.
const JSON_VALUE_BYTES: usize = 1_000_000;

fn put(bytes: usize) -> PutRequest {
    PutRequest { key: KEY.into(), value: Rng::new(1).bytes(bytes).into(), ..Default::default() }
}

/// The client takes no messages.
pub(super) async fn wake_all(target: &Target, memory_mib: u64) -> Result<()> {
    let mut bystander = target.dialer.connect(false).await?;
    let _: PutResponse = bystander.call(path::PUT, &put(1)).await?;

    let mut leaking = target.dialer.connect(false).await?;
    let mut streams = Vec::new();
    for _ in 0..memory_mib * OBSERVERS_PER_MIB {
        streams.push(observe(&mut leaking).await?);
    }
    for _ in 0..memory_mib * WATCH_STREAMS_PER_MIB {
        let mut stream = [leaking.stream(path::WATCH).await?];
        watch(&mut stream, &[KEY.to_owned()]).await?;
        streams.extend(stream);
    }

    for bytes in VALUE_BYTES {
        let _: PutResponse = bystander.call(path::PUT, &put(bytes)).await?;
        serve(bystander.clone()).await?;
    }
    Ok(())
}

/// Clients of the proxy take each event.
pub(super) async fn wake_proxy_clients(target: &Target) -> Result<()> {
    let mut bystander = target.connect_through_proxy().await?;
    let streams = fill_proxy(target).await?;

    let _: PutResponse = bystander.call(path::PUT, &put(100_000)).await?;
    let receive = async |mut stream: Stream| match stream.next::<WatchResponse>().await? {
        Ok(Some(response)) if response.events.len() == 1 => Result::Ok(()),
        other => Err(format!("a watcher got {other:?} instead of its event").into()),
    };
    let receivers: JoinSet<_> = streams.into_iter().map(receive).collect();
    receivers.join_all().await.into_iter().collect::<Result<()>>()?;
    serve(bystander).await
}

/// Opens streams with one watcher each, until the proxy refuses one.
async fn fill_proxy(target: &Target) -> Result<Vec<Stream>> {
    let mut streams = Vec::new();
    loop {
        let mut client = target.connect_through_proxy().await?;
        for _ in 0..STREAMS_PER_PROXY_CLIENT {
            let mut stream = [client.stream(path::WATCH).await?];
            if watch(&mut stream, &[KEY.to_owned()]).await.is_err() {
                return Ok(streams);
            }
            streams.extend(stream);
        }
    }
}

/// Clients of the proxy resume their watchers at the same time, as after an outage of the network.
pub(super) async fn resume_proxy_clients(target: &Target, memory_mib: u64) -> Result<()> {
    let mut bystander = target.connect_through_proxy().await?;
    let mut revisions = Vec::new();
    for _ in 0..MISSED_EVENTS {
        let response: PutResponse = bystander.call(path::PUT, &put(MISSED_VALUE_BYTES)).await?;
        revisions.push(response.header.unwrap_or_default().revision);
    }

    let mut streams = Vec::new();
    for _ in 0..memory_mib * RESUMED_CLIENTS_PER_MIB {
        let mut client = target.connect_through_proxy_with_small_window().await?;
        streams.push(client.stream(path::WATCH).await?);
    }

    let create = WatchCreateRequest { key: KEY.into(), start_revision: revisions[0], ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut receivers = JoinSet::new();
    for mut stream in streams {
        stream.send(&request)?;
        receivers.spawn(receive_revisions(stream, revisions.clone()));
    }
    receivers.join_all().await.into_iter().collect::<Result<Vec<_>>>()?;
    serve(bystander).await
}

/// Returns the stream, so that it stays open until all others are served.
async fn receive_revisions(mut stream: Stream, expected: Vec<i64>) -> Result<Stream> {
    let mut received = Vec::new();
    while received.len() < expected.len() {
        let events = match stream.next::<WatchResponse>().await? {
            Ok(Some(response)) if !response.canceled => response.events,
            other => return Err(format!("a resumed watcher got {other:?}").into()),
        };
        received.extend(events.into_iter().filter_map(|event| event.kv).map(|kv| kv.mod_revision));
    }
    if received == expected { Ok(stream) } else { Err(format!("got {received:?} for {expected:?}").into()) }
}

/// All observers that the proxy admits stall, except for that of a bystander.
pub(super) async fn wake_proxy_observers(target: &Target) -> Result<()> {
    let mut bystander = target.connect_through_proxy().await?;
    let _: PutResponse = bystander.call(path::PUT, &put(1)).await?;
    let mut observer = observe(&mut bystander).await?;
    let stalled = fill_proxy_with_observers(target).await?;

    for _ in 0..OBSERVED_VALUES {
        let _: PutResponse = bystander.call(path::PUT, &put(OBSERVED_VALUE_BYTES)).await?;
        let response = observer.next_bytes().await?.map_err(|status| status.message)?;
        if response.is_none_or(|message| message.len() < OBSERVED_VALUE_BYTES) {
            return Err("the bystander did not observe the new value".into());
        }
    }

    drop(stalled);
    serve(bystander).await
}

/// Opens observers until the proxy refuses one.
async fn fill_proxy_with_observers(target: &Target) -> Result<Vec<Stream>> {
    let mut observers = Vec::new();
    loop {
        let mut client = target.connect_through_proxy_with_small_window().await?;
        for _ in 0..STREAMS_PER_PROXY_CLIENT {
            match observe(&mut client).await {
                Ok(observer) => observers.push(observer),
                Err(_) if !observers.is_empty() => return Ok(observers),
                Err(error) => return Err(error),
            }
        }
    }
}

/// Opens an observer, and takes the current leader.
async fn observe(client: &mut Client) -> Result<Stream> {
    let mut observer = client.stream(path::OBSERVE).await?;
    observer.send_bytes(frame(&LeaderRequest { name: "election".into() }), true)?;
    observer.next_bytes().await?.map_err(|refusal| refusal.message)?;
    Ok(observer)
}

/// Clients of the JSON gateway stop reading. New clients must still be served.
pub(super) async fn wake_json_clients(target: &Target, memory_mib: u64) -> Result<()> {
    let mut writer = target.dialer.connect(false).await?;
    let request = format!(r#"{{"create_request":{{"key":"{}"}}}}"#, BASE64_STANDARD.encode(KEY));
    let mut stalled = Vec::new();
    for _ in 0..memory_mib * JSON_CLIENTS_PER_MIB {
        stalled.push(target.watch_through_gateway(request.clone()).await?);
    }

    let _: PutResponse = writer.call(path::PUT, &put(JSON_VALUE_BYTES)).await?;
    eventually("the member closes a connection", async || Ok(target.has_evicted())).await?;
    // The first closed connection does not end the shortage.
    serve_new_client(target).await
}
