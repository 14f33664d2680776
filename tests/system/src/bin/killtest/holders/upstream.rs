//! Loads that make the cluster send the proxy more than its memory holds.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;
use tokio::time::sleep;
use trilith_proto::etcdserverpb::request_op::Request;
use trilith_proto::etcdserverpb::*;
use trilith_system::Result;
use trilith_system::client::{Client, Stream, path};

use super::groups::watch;
use super::serve;
use super::target::{Target, login_request};

const KEY: &str = "large";
const VALUE_BYTES: usize = 100_000;
const CALLS_PER_CLIENT: u64 = 100;
const GETS_PER_MIB: u64 = 32;
const JSON_CLIENTS_PER_MIB: u64 = 16;
const PAUSED_RANGES_PER_MIB: u64 = 56;
/// The proxy keeps an event of this size however little memory is free.
const PAUSED_VALUE_BYTES: usize = 7000;
const LARGE_PUT_BYTES: usize = 1_000_000;
const JSON_VALUE_BYTES: usize = 500_000;
/// A slow JSON client reads 10 KB a second, for ten seconds.
const JSON_READ_BYTES: usize = 2500;
const JSON_READ_INTERVAL: Duration = Duration::from_millis(250);
const JSON_READS: usize = 40;

fn put_request(key: &str, bytes: usize) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: vec![7; bytes].into(), ..Default::default() }
}

async fn put(client: &mut Client, key: &str, bytes: usize) -> Result<()> {
    client.call::<_, PutResponse>(path::PUT, &put_request(key, bytes)).await.map(drop)
}

async fn all_succeed<T: 'static>(tasks: JoinSet<Result<T>>) -> Result<Vec<T>> {
    tasks.join_all().await.into_iter().collect()
}

/// Every get must be answered.
pub(super) async fn get_at_once(target: &Target, memory_mib: u64) -> Result<()> {
    let mut bystander = target.connect_through_proxy().await?;
    put(&mut bystander, KEY, VALUE_BYTES).await?;

    let mut gets = JoinSet::new();
    for _ in 0..memory_mib * GETS_PER_MIB / CALLS_PER_CLIENT {
        let client = target.connect_through_proxy_with_small_window().await?;
        for _ in 0..CALLS_PER_CLIENT {
            gets.spawn(get(client.clone()));
        }
    }
    all_succeed(gets).await?;
    serve(bystander).await
}

/// Thousands of JSON clients get a large value at once, and read slowly. They may be refused or disconnected.
pub(super) async fn stall_json_gets(target: &Target, memory_mib: u64) -> Result<()> {
    put(&mut target.connect_through_proxy().await?, KEY, JSON_VALUE_BYTES).await?;

    let mut buffer = [0; JSON_READ_BYTES];
    let mut sockets = Vec::new();
    for _ in 0..memory_mib * JSON_CLIENTS_PER_MIB {
        let mut socket = target.socket_to_proxy_with_small_buffer().await?;
        socket.write_all(target.json_get("absent").as_bytes()).await?;
        let _response = socket.read(&mut buffer).await?;
        sockets.push(socket);
    }

    for socket in &mut sockets {
        let _ = socket.write_all(target.json_get(KEY).as_bytes()).await;
    }
    for _ in 0..JSON_READS {
        sleep(JSON_READ_INTERVAL).await;
        for socket in &sockets {
            let _ = socket.try_read(&mut buffer);
        }
    }
    drop(sockets);

    // The proxy refuses calls until it has noticed that the clients are gone.
    while serve(target.connect_through_proxy().await?).await.is_err() {}
    Ok(())
}

async fn get(mut client: Client) -> Result<()> {
    let request = RangeRequest { key: KEY.into(), ..Default::default() };
    let response: RangeResponse = client.call(path::RANGE, &request).await?;
    match &response.kvs[..] {
        [kv] if kv.value.len() == VALUE_BYTES => Ok(()),
        _ => Err("a get did not return the value".into()),
    }
}

/// Watchers with different tokens share nothing, so the cluster sends the event once for each that the proxy admits.
pub(super) async fn wake_tokens(target: &Target) -> Result<()> {
    let mut bystander = target.connect_through_proxy().await?;
    let mut logins = target.dialer.connect(false).await?;
    let mut streams = Vec::new();
    loop {
        let login: AuthenticateResponse = logins.call(path::AUTHENTICATE, &login_request("root")).await?;
        let mut client = target.connect_through_proxy_with_small_window().await?.with_token(&login.token);
        let mut stream = [client.stream(path::WATCH).await?];
        if watch(&mut stream, &[KEY.to_owned()]).await.is_err() {
            break;
        }
        streams.extend(stream);
    }
    println!("      {} watchers", streams.len());

    put(&mut bystander, KEY, VALUE_BYTES).await?;
    all_succeed(streams.into_iter().map(receive_event).collect()).await?;
    serve(bystander).await
}

/// Returns the stream, so that it stays open until all others are served.
async fn receive_event(mut stream: Stream) -> Result<Stream> {
    match stream.next::<WatchResponse>().await? {
        Ok(Some(response)) if response.events.len() == 1 => Ok(stream),
        other => Err(format!("a watcher got {other:?} instead of its event").into()),
    }
}

/// A client stops reading, and each of its ranges gets an event. A large put of another client must still succeed.
pub(super) async fn pause_many_ranges(target: &Target, memory_mib: u64) -> Result<()> {
    let mut paused = target.connect_through_proxy_with_small_window().await?;
    let mut stream = [paused.stream(path::WATCH).await?];
    let keys =
        Vec::from_iter((0..memory_mib * PAUSED_RANGES_PER_MIB).map(|number| format!("paused/{number}")));
    for keys in keys.chunks(CALLS_PER_CLIENT as usize) {
        watch(&mut stream, keys).await?;
    }

    let mut writer = target.dialer.connect(false).await?;
    for keys in keys.chunks(CALLS_PER_CLIENT as usize) {
        let puts = keys.iter().map(|key| Request::RequestPut(put_request(key, PAUSED_VALUE_BYTES)));
        let success = puts.map(|put| RequestOp { request: Some(put) }).collect();
        let _: TxnResponse = writer.call(path::TXN, &TxnRequest { success, ..Default::default() }).await?;
    }

    let mut bystander = target.connect_through_proxy().await?;
    put(&mut bystander, KEY, LARGE_PUT_BYTES).await?;
    serve(bystander).await
}
