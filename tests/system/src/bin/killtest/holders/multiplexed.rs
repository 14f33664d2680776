//! JSON clients that speak HTTP/2, as Go's and curl do over TLS. One connection can have any number of requests open.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures_util::future::join_all;
use h2::RecvStream;
use h2::client::SendRequest;
use http::{Request, Response};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use trilith_proto::etcdserverpb::LeaseGrantRequest;
use trilith_system::Result;
use trilith_system::client::path;

use super::audit::Audit;
use super::groups::watch;
use super::relayed::long_key;
use super::target::Target;
use super::{BYSTANDER_TIMEOUT, serve};

/// Far more than fit.
const LEAKED_WATCHES_PER_MIB: u64 = 80;
/// With long keys, the modest client has more than any one request of the large one, and more than those requests
/// are charged without their watchers.
const MODEST_WATCHERS: usize = 300;
const WATCHERS_PER_REQUEST: usize = 50;
const RENEWING_CLIENTS: usize = 12;
const RENEWALS_PER_BURST: usize = 30_000;
const OPEN_WATCHES: usize = 70;
const SERIAL_CALLS: usize = 20_000;
const NEWCOMERS: usize = 50;
const UNREAD_PAGES_PER_MIB: u64 = 40;
/// Nothing tells a client that does not read when the member has taken all requests that it is going to.
const UNREAD_TIME: Duration = Duration::from_secs(3);
const BURSTING_CLIENTS: usize = 50;
const PUTS_PER_CLIENT_AND_MIB: u64 = 4;
/// Small enough that an upload never waits for memory.
const VALUE_BYTES: usize = 10_000;
/// The unread events of leaked watches must not block the connection.
const WINDOW_BYTES: u32 = 1 << 30;

#[derive(Clone)]
struct JsonClient {
    requests: SendRequest<Bytes>,
    token: String,
}

impl JsonClient {
    async fn connect(target: &Target) -> Result<JsonClient> {
        let (socket, token) = target.dialer.socket_and_token().await?;
        let mut builder = h2::client::Builder::new();
        let (requests, connection) =
            builder.initial_connection_window_size(WINDOW_BYTES).handshake(socket).await?;
        tokio::spawn(connection);
        Ok(JsonClient { requests, token })
    }

    async fn post(&self, method: &str, json: Bytes) -> Result<Response<RecvStream>> {
        let request =
            Request::post(format!("http://localhost/v3/{method}")).header("authorization", &self.token);
        let (response, mut upload) =
            self.requests.clone().ready().await?.send_request(request.body(())?, false)?;
        upload.send_data(json, true)?;
        Ok(response.await?)
    }
}

/// One client leaks watches, whether or not it is refused. Its other calls go on, and new clients are served.
pub(super) async fn leak(target: &Target, memory_mib: u64) -> Result<()> {
    let client = JsonClient::connect(target).await?;
    let mut leaked = Vec::new();
    for _ in 0..memory_mib * LEAKED_WATCHES_PER_MIB {
        let response = client.post("watch", r#"{"create_request":{"key":"aw=="}}"#.into()).await?;
        if response.status().is_success() {
            leaked.push(response);
        }
    }

    let response = client.post("kv/range", r#"{"key":"aw=="}"#.into()).await?;
    if !response.status().is_success() {
        return Err(format!("a get after {} watches: {response:?}", leaked.len()).into());
    }

    let mut newcomers = Vec::new();
    for _ in 0..NEWCOMERS {
        let newcomer = target.dialer.connect(false).await?;
        timeout(BYSTANDER_TIMEOUT, serve(newcomer.clone())).await??;
        newcomers.push(newcomer);
    }
    Ok(())
}

/// Clients renew a lease thousands of times on one stream each, and then stay idle.
pub(super) async fn renew_in_bursts(target: &Target) -> Result<()> {
    let mut bystander = target.dialer.connect(false).await?;
    bystander.call::<_, ()>(path::LEASE_GRANT, &LeaseGrantRequest { id: 1, ttl: 600 }).await?;
    let renewals = Bytes::from(r#"{"ID":"1"}"#.repeat(RENEWALS_PER_BURST));
    let mut audit = Audit::begin(target)?;

    let mut idle = Vec::new();
    for _ in 0..RENEWING_CLIENTS {
        let client = JsonClient::connect(target).await?;
        let mut body = client.post("lease/keepalive", renewals.clone()).await?.into_body();
        let mut responses = 0;
        while let Some(data) = body.data().await.transpose()? {
            body.flow_control().release_capacity(data.len())?;
            responses += data.iter().filter(|byte| **byte == b'\n').count();
        }
        if responses != RENEWALS_PER_BURST {
            return Err(format!("{responses} of {RENEWALS_PER_BURST} renewals were answered").into());
        }

        // An open watch makes the next client use another of the gateway's pipes.
        let watch = client.post("watch", r#"{"create_request":{"key":"aw=="}}"#.into()).await?;
        idle.push((client, watch));
    }

    audit.check().await?;
    serve(bystander).await
}

/// One client makes many calls, one at a time, while a watch keeps each of the gateway's pipes open.
pub(super) async fn call_beside_watches(target: &Target) -> Result<()> {
    let client = JsonClient::connect(target).await?;
    let mut watches = Vec::new();
    for _ in 0..OPEN_WATCHES {
        watches.push(client.post("watch", r#"{"create_request":{"key":"aw=="}}"#.into()).await?);
    }

    let mut audit = Audit::begin(target)?;
    for _ in 0..SERIAL_CALLS {
        let mut body = client.post("kv/range", r#"{"key":"aw=="}"#.into()).await?.into_body();
        while let Some(data) = body.data().await {
            body.flow_control().release_capacity(data?.len())?;
        }
    }
    audit.check().await
}

/// One client spreads its watchers over many requests. It must be refused before a smaller client pays.
pub(super) async fn spread_watchers(target: &Target) -> Result<()> {
    let mut modest = [target.dialer.connect(false).await?.stream(path::WATCH).await?];
    for number in 0..MODEST_WATCHERS {
        watch(&mut modest, &[long_key(number)]).await?;
    }

    let client = JsonClient::connect(target).await?;
    let request = format!(r#"{{"create_request":{{"key":"{}"}}}}"#, BASE64_STANDARD.encode(long_key(0)));
    let requests = Bytes::from(request.repeat(WATCHERS_PER_REQUEST));
    let mut leaked = Vec::new();
    let mut responses = String::new();
    while !responses.contains("too many requests") {
        let mut body = client.post("watch", requests.clone()).await?.into_body();
        responses.clear();
        while responses.lines().count() < WATCHERS_PER_REQUEST
            && let Some(data) = body.data().await
        {
            responses.push_str(&String::from_utf8_lossy(&data?));
        }
        leaked.push(body);
    }

    watch(&mut modest, &[long_key(0)]).await.map_err(|error| format!("the smaller client: {error}").into())
}

/// A few clients each send a thousand puts at once. Those may be refused.
pub(super) async fn burst(target: &Target, memory_mib: u64) -> Result<()> {
    let value = BASE64_STANDARD.encode([0; VALUE_BYTES]);
    let put = Bytes::from(format!(r#"{{"key":"aw==","value":"{value}"}}"#));
    let mut bursts = JoinSet::new();
    for _ in 0..BURSTING_CLIENTS {
        let client = JsonClient::connect(target).await?;
        let put = put.clone();
        bursts.spawn(async move {
            let post = async |_| client.post("kv/put", put.clone()).await.is_ok();
            join_all((0..memory_mib * PUTS_PER_CLIENT_AND_MIB).map(post)).await;
        });
    }

    bursts.join_all().await;
    serve(target.dialer.connect(false).await?).await
}

/// One client with large windows asks for a page again and again, and never reads its socket.
pub(super) async fn leave_unread(target: &Target, memory_mib: u64) -> Result<()> {
    let (socket, _) = target.dialer.socket_and_token().await?;
    let (_unread, output) = socket.into_split();
    let (silent_input, _open) = tokio::io::duplex(1);
    let mut builder = h2::client::Builder::new();
    builder.initial_connection_window_size(WINDOW_BYTES).initial_window_size(WINDOW_BYTES);
    let (mut requests, connection) =
        builder.handshake::<_, Bytes>(tokio::io::join(silent_input, output)).await?;
    tokio::spawn(connection);

    let mut responses = Vec::new();
    for _ in 0..memory_mib * UNREAD_PAGES_PER_MIB {
        let request = Request::get("http://localhost/openapi.json").body(())?;
        requests = requests.ready().await?;
        responses.push(requests.send_request(request, true)?);
    }

    sleep(UNREAD_TIME).await;
    serve(target.dialer.connect(false).await?).await
}
