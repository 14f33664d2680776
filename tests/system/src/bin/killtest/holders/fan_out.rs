//! Writes wake thousands of admitted streams at once: at the member, its JSON gateway, and a proxy.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use tokio::task::JoinSet;
use trilith_proto::etcdserverpb::*;
use trilith_proto::v3electionpb::LeaderRequest;
use trilith_system::client::{Stream, frame, path};
use trilith_system::{Result, eventually};
use trilith_testkit::Rng;

use super::groups::watch;
use super::serve;
use super::target::Target;

const KEY: &str = "election/1";
const OBSERVERS_PER_MIB: u64 = 4;
/// Together with the observers, nearly as many as the member admits.
const WATCH_STREAMS_PER_MIB: u64 = 64;
/// Each stream copies the small values until it stalls. The large one is for streams that have not stalled by then.
const VALUE_BYTES: [usize; 6] = [3400, 3900, 3900, 3900, 3900, 300_000];
const STREAMS_PER_PROXY_CLIENT: u64 = 100;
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
        let mut observer = leaking.stream(path::OBSERVE).await?;
        observer.send_bytes(frame(&LeaderRequest { name: "election".into() }), true)?;
        observer.next_bytes().await?.map_err(|refusal| refusal.message)?;
        streams.push(observer);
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
    serve(target.dialer.connect(false).await?).await
}
