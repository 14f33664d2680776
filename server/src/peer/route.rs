//! The peer port's request handlers. They perform etcd's checks in etcd's order.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use tokio::sync::SemaphorePermit;
use tokio::time::timeout;
use trilith_engine::IMAGE_VERSION;
use trilith_member::apply::members::{self, Member};
use trilith_member::core::{Handle, PeerEvent};
use trilith_member::status::{self, Code, Status};
use trilith_member::upkeep::RepairCall;
use trilith_member::{blocking, log_value};
use trilith_net::http::client::next_data;
use trilith_process::runtime::Tokio;
use trilith_proto::ETCD_VERSION;
use trilith_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use trilith_proto::leasepb::{LeaseInternalRequest, LeaseInternalResponse};
use trilith_proto::raftpb::MessageType;

use super::codec::{Kind, MESSAGE_BYTES_MAX, decode_message};
use super::export::IMAGE_VERSION_PATH;
use super::link::{
    Link, MIN_CLUSTER_VERSION, MIN_CLUSTER_VERSION_HEADER, PEER_URLS, RAFT_TO, SERVER_FROM,
    SERVER_VERSION_HEADER,
};
use super::reply::{Refusal, add, no_content, with_type};
use super::snapshot::OFFSET_HEADER;
use super::stream::{Reply, StreamBody};
use super::transport::Shared;
use super::{CLUSTER_ID, Remote, digest, receive, repair, rescue};

/// etcd's size limit for lease requests. Also used for hash requests.
const SMALL_BODY_BYTES_MAX: u64 = 64 << 10;
/// How long a forwarded lease request waits for this member to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

const PROTOBUF: &str = "application/protobuf";
const JSON: &str = "application/json";
const CATCH_UP_TIMED_OUT: &str = "waiting for node to catch up its applied index has timed out";
const NO_LEASE: &str = "lease not found";

type Outcome = Result<Response<Reply>, Refusal>;

/// Routes a request and adds the cluster headers to the response. `address` is the sender's, unless it uses a unix
/// socket.
pub(super) async fn answer(
    shared: Arc<Shared>,
    address: Option<SocketAddr>,
    request: Request<Incoming>,
) -> Response<Reply> {
    let path = request.uri().path().to_owned();
    let outcome = match &*path {
        "/raft" => raft(&shared, request).await,
        "/raft/snapshot" => snapshot(&shared, request).await,
        IMAGE_VERSION_PATH => Ok(with_type("text/plain", IMAGE_VERSION.to_string())),
        repair::PATH => answer_repair(&shared, request).await,
        digest::PATH => answer_digest(&shared, request).await,
        "/raft/probing" => Ok(probing()),
        "/version" => versions(&shared, &request),
        "/members" => member_list(&shared, &request),
        "/members/hashkv" => hash_kv(&shared, request).await,
        "/leases" => renew(&shared, request).await,
        "/leases/internal" => lease(&shared, request).await,
        "/downgrade/enabled" => downgrade_enabled(&shared, &request).await,
        _ if path.starts_with(rescue::PATH_PREFIX) => rescue_peer(&shared, address, &request).await,
        _ => match (path.strip_prefix("/raft/stream/"), path.strip_prefix("/members/promote/")) {
            (Some(rest), _) => stream(&shared, &request, rest),
            (_, Some(id)) => promote(&shared, &request, id).await,
            _ => Err(Refusal::new(StatusCode::NOT_FOUND, "404 page not found")),
        },
    };
    let refused = outcome.as_ref().err();
    let wants_id = path == "/raft"
        || path == "/raft/snapshot"
        || ["/raft/stream/", "/members", "/downgrade/"].iter().any(|prefix| path.starts_with(prefix));
    let knows_path =
        refused.is_none_or(|refused| refused.allow.is_none() && refused.text != "404 page not found");
    let mut response = outcome.unwrap_or_else(Refusal::reply);
    if wants_id && knows_path {
        add(&mut response, CLUSTER_ID, &format!("{:x}", shared.link.options.cluster_id));
        if path.starts_with("/raft/stream/") {
            add(&mut response, SERVER_VERSION_HEADER, ETCD_VERSION);
        }
    }
    response
}

fn require_method(request: &Request<Incoming>, method: Method) -> Result<(), Refusal> {
    let allow = if method == Method::GET { "GET" } else { "POST" };
    if *request.method() == method { Ok(()) } else { Err(Refusal::method(Some(allow))) }
}

/// Returns the major and minor version.
pub(super) fn parse_version(text: &str) -> Option<(u32, u32)> {
    members::parse_version(text).map(|(major, minor, _)| (major, minor))
}

/// Reads a version header. As in etcd, a missing header means 2.0.
pub(super) fn version_of(headers: &HeaderMap, name: &str) -> Option<(u32, u32)> {
    match headers.get(name) {
        None => Some((2, 0)),
        Some(value) => parse_version(value.to_str().ok()?),
    }
}

/// Checks that the sender has a compatible version and this cluster's id.
fn check_cluster(shared: &Shared, headers: &HeaderMap) -> Result<(), Refusal> {
    let precondition = |text| Err(Refusal::new(StatusCode::PRECONDITION_FAILED, text));
    let theirs = version_of(headers, SERVER_VERSION_HEADER);
    let minimum = version_of(headers, MIN_CLUSTER_VERSION_HEADER);
    let new_enough = theirs.is_some() && theirs >= parse_version(MIN_CLUSTER_VERSION);
    if !new_enough || minimum.is_none() || minimum > parse_version(ETCD_VERSION) {
        return precondition("incompatible version");
    }
    let local_id = format!("{:x}", shared.link.options.cluster_id);
    if headers.get(CLUSTER_ID).is_none_or(|id| id.as_bytes() != local_id.as_bytes()) {
        return precondition("cluster ID mismatch");
    }
    Ok(())
}

/// Whether the sender is an older Trilith build, which identifies simple tokens by the index of the login entry
/// itself. Those builds report version 3.7.1 and, unlike etcd, send no user agent.
fn is_older_build(headers: &HeaderMap) -> bool {
    let version = headers.get(SERVER_VERSION_HEADER);
    version.is_some_and(|version| version == "3.7.1") && !headers.contains_key(header::USER_AGENT)
}

/// Registers the sender's URLs, so that raft can respond to a member that it does not know yet.
fn add_sender(shared: &Shared, headers: &HeaderMap) {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let id = text(SERVER_FROM).and_then(|id| u64::from_str_radix(id, 16).ok());
    if let (Some(id), Some(urls)) = (id, text(PEER_URLS)) {
        let urls = urls.split(',').map(str::to_owned).collect();
        shared.add_sender(Remote { id, urls });
    }
}

/// Why a body could not be read.
enum BodyError {
    TooLong,
    Broken,
}

/// Reads a body of at most `max` bytes, within the port's memory budget. The read timeout applies to each chunk.
async fn read_body(link: &Link, mut body: Incoming, max: u64) -> Result<Bytes, BodyError> {
    let mut read = BytesMut::new();
    let mut body_budget: Option<SemaphorePermit<'_>> = None;
    loop {
        let next =
            timeout(link.options.read_timeout, next_data(&mut body)).await.map_err(|_| BodyError::Broken)?;
        let Some(data) = next.map_err(|_| BodyError::Broken)? else { return Ok(read.freeze()) };
        if (read.len() + data.len()) as u64 > max {
            return Err(BodyError::TooLong);
        }
        let more = link.body_budget.try_acquire_many(data.len() as u32).map_err(|_| BodyError::TooLong)?;
        match &mut body_budget {
            Some(body_budget) => body_budget.merge(more),
            None => body_budget = Some(more),
        }
        read.extend_from_slice(&data);
    }
}

/// Receives one pipeline message. Must never respond with 403: some senders would conclude that they were removed.
async fn raft(shared: &Arc<Shared>, request: Request<Incoming>) -> Outcome {
    require_method(&request, Method::POST)?;
    check_cluster(shared, request.headers())?;
    add_sender(shared, request.headers());
    let bad = |text| Refusal::new(StatusCode::BAD_REQUEST, text);
    let body = read_body(&shared.link, request.into_body(), MESSAGE_BYTES_MAX).await;
    let body = body.map_err(|_| bad("error reading raft message"))?;
    let bytes = body.len() as u64;
    let message = decode_message(body).map_err(|_| bad("error unmarshalling raft message"))?;
    if let Some(peer) = shared.peer(message.from()) {
        peer.metrics.received_bytes.inc_by(bytes);
    }
    let taken = match message.r#type() {
        _ if shared.link.check(&message).is_err() => false,
        // A snapshot is useless without its database.
        MessageType::MsgSnap => false,
        _ => shared.link.sink.event(PeerEvent::Message(message)).is_ok(),
    };
    if taken {
        return Ok(no_content());
    }
    let failed = Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, "error processing raft message");
    let mut response = failed.reply();
    add(&mut response, "connection", "close");
    Ok(response)
}

/// POST receives a snapshot. GET, a Trilith extension, returns the resume point of an interrupted one.
async fn snapshot(shared: &Arc<Shared>, request: Request<Incoming>) -> Outcome {
    let text = |name| request.headers().get(name).and_then(|value| value.to_str().ok());
    let requested = request.uri().query().and_then(|query| query.strip_prefix("index="));
    if let (&Method::GET, Some(index)) = (request.method(), requested) {
        check_cluster(shared, request.headers())?;
        let number = |text: Option<&str>| {
            let number = text.and_then(|text| u64::from_str_radix(text, 16).ok());
            number.ok_or_else(|| Refusal::new(StatusCode::BAD_REQUEST, "invalid snapshot index or sender id"))
        };
        let resume_point =
            receive::resume_point(&shared.link, number(Some(index))?, number(text(SERVER_FROM))?).await?;
        return Ok(with_type(
            JSON,
            serde_json::to_vec(&resume_point).expect("a struct of numbers always encodes"),
        ));
    }
    require_method(&request, Method::POST)?;
    check_cluster(shared, request.headers())?;
    add_sender(shared, request.headers());
    let offset = text(OFFSET_HEADER).and_then(|offset| offset.parse().ok());
    receive::receive(&shared.link, request.into_body(), offset).await?;
    Ok(no_content())
}

/// Opens a stream to the requesting peer. The response body continues until either side closes it.
fn stream(shared: &Arc<Shared>, request: &Request<Incoming>, rest: &str) -> Outcome {
    require_method(request, Method::GET)?;
    check_cluster(shared, request.headers())?;
    let missing = |text| Refusal::new(StatusCode::NOT_FOUND, text);
    let named = |name: &str| Kind::ALL.into_iter().find(|kind| kind.name() == name);
    let (name, id) = rest.rsplit_once('/').unwrap_or((rest, ""));
    let kind = named(name).ok_or_else(|| missing("invalid path"))?;
    let id = u64::from_str_radix(id, 16).map_err(|_| missing("invalid from"))?;
    if shared.link.is_removed(id) {
        return Err(Refusal::new(StatusCode::GONE, "removed member"));
    }
    let Some(peer) = shared.peer(id) else {
        add_sender(shared, request.headers());
        return Err(missing("error sender not found"));
    };
    let local_id = format!("{:x}", shared.link.options.member_id);
    if request.headers().get(RAFT_TO).is_none_or(|to| to.as_bytes() != local_id.as_bytes()) {
        return Err(Refusal::new(StatusCode::PRECONDITION_FAILED, "to field mismatch"));
    }
    shared.link.sink.older_build(id, is_older_build(request.headers()));
    let body = StreamBody::attach(shared.link.clone(), peer, kind);
    Ok(Response::new(Reply::Stream(Box::new(body))))
}

fn sender(request: &Request<Incoming>) -> Option<u64> {
    u64::from_str_radix(request.headers().get(SERVER_FROM)?.to_str().ok()?, 16).ok()
}

/// Checks that a POST comes from another member of this cluster. Returns the local member and the sender's id.
fn check_member<'a>(shared: &'a Shared, request: &Request<Incoming>) -> Result<(&'a Handle, u64), Refusal> {
    require_method(request, Method::POST)?;
    check_cluster(shared, request.headers())?;
    let link = &shared.link;
    let handle =
        link.sink.local_member().ok_or_else(|| Refusal::new(StatusCode::NOT_FOUND, "404 page not found"))?;
    let members = link.sink.members().map_err(internal)?;
    let is_peer = |id: &u64| *id != link.options.member_id && members.iter().any(|member| member.id == *id);
    let not_a_member = || Refusal::new(StatusCode::GONE, "the sender is not a member of this cluster");
    Ok((handle, sender(request).filter(is_peer).ok_or_else(not_a_member)?))
}

/// Answers a member that repairs its data directory at startup. These requests give away all data, so each is logged.
async fn rescue_peer(shared: &Shared, address: Option<SocketAddr>, request: &Request<Incoming>) -> Outcome {
    let admitted = check_member(shared, request).and_then(|(handle, from)| {
        match shared.peer(from).is_some_and(|peer| peer.has_any_stream()) {
            true => Err(Refusal::new(StatusCode::CONFLICT, "the member that the request names is running")),
            false => Ok(handle),
        }
    });
    rescue::log_request(request.uri().path(), address, sender(request), admitted.as_ref().err());
    rescue::answer(&shared.link, admitted?, request).await
}

async fn answer_digest(shared: &Shared, request: Request<Incoming>) -> Outcome {
    let (handle, _) = check_member(shared, &request)?;
    let body = read_body(&shared.link, request.into_body(), digest::BODY_BYTES_MAX as u64).await;
    digest::answer(handle, body.map_err(|_| Refusal::new(StatusCode::BAD_REQUEST, "error reading body"))?)
        .await
}

/// Answers a member that repairs its store. A Trilith extension.
async fn answer_repair(shared: &Shared, request: Request<Incoming>) -> Outcome {
    require_method(&request, Method::POST)?;
    check_cluster(shared, request.headers())?;
    let peer = sender(&request).and_then(|id| shared.peer(id));
    let peer = peer.ok_or_else(|| Refusal::new(StatusCode::NOT_FOUND, "error sender not found"))?;
    let body = read_body(&shared.link, request.into_body(), RepairCall::MAX_BYTES as u64).await;
    let body = body.map_err(|_| Refusal::new(StatusCode::BAD_REQUEST, "error reading body"))?;
    match shared.link.sink.repair(peer.id, body).await {
        Ok(response) => Ok(with_type("application/octet-stream", response)),
        Err(error) if error.code == Code::InvalidArgument => Err(unmarshal_error()),
        Err(error) => Err(internal(error)),
    }
}

fn probing() -> Response<Reply> {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now = log_value::Timestamp::utc(since);
    with_type("text/plain; charset=utf-8", format!("{{\"OK\":true,\"Now\":\"{now}\"}}\n"))
}

fn internal(status: Status) -> Refusal {
    Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, status.message)
}

fn versions(shared: &Shared, request: &Request<Incoming>) -> Outcome {
    require_method(request, Method::GET)?;
    let versions = shared.link.sink.versions().map_err(internal)?;
    let json = serde_json::to_vec(&versions).expect("a struct of strings always encodes");
    Ok(with_type(JSON, json))
}

fn list(members: &[Member]) -> Vec<u8> {
    let mut json = b"[".to_vec();
    for (number, member) in members.iter().enumerate() {
        if number > 0 {
            json.push(b',');
        }
        json.extend_from_slice(&members::encode(member));
    }
    json.extend_from_slice(b"]\n");
    json
}

fn member_list(shared: &Shared, request: &Request<Incoming>) -> Outcome {
    require_method(request, Method::GET)?;
    let members = shared.link.sink.members().map_err(internal)?;
    Ok(with_type(JSON, list(&members)))
}

/// Promotes a learner on behalf of a follower.
async fn promote(shared: &Shared, request: &Request<Incoming>, text: &str) -> Outcome {
    require_method(request, Method::POST)?;
    let missing = |text| Refusal::new(StatusCode::NOT_FOUND, text);
    let id = text.parse().map_err(|_| missing(format!("member {text} not found in cluster")))?;
    let token = request.headers().get(header::AUTHORIZATION);
    let token = token.and_then(|token| token.to_str().ok()).map(str::to_owned);
    match shared.link.sink.promote(id, token).await {
        Ok(members) => Ok(with_type(JSON, list(&members))),
        Err(error) if error == status::MEMBER_NOT_FOUND => {
            Err(missing("membership: ID not found".to_owned()))
        }
        Err(error) if error == status::MEMBER_NOT_LEARNER => {
            let text = "membership: can only promote a learner member";
            Err(Refusal::new(StatusCode::PRECONDITION_FAILED, text))
        }
        Err(error) if error == status::LEARNER_NOT_READY => {
            Err(Refusal::new(StatusCode::PRECONDITION_FAILED, error.message))
        }
        Err(error) => {
            log::warn!(error:%; "failed to promote a member");
            Err(Refusal::json(StatusCode::INTERNAL_SERVER_ERROR, "Internal Server Error"))
        }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct HashRequest {
    revision: i64,
}

#[derive(Debug, Serialize)]
struct HashHeader {
    #[serde(skip_serializing_if = "is_zero")]
    revision: i64,
}

/// Zero fields are omitted, as in Go.
#[derive(Debug, Serialize)]
struct HashResponse {
    header: HashHeader,
    #[serde(skip_serializing_if = "is_zero_u32")]
    hash: u32,
    #[serde(skip_serializing_if = "is_zero")]
    compact_revision: i64,
    #[serde(skip_serializing_if = "is_zero")]
    hash_revision: i64,
}

fn is_zero(number: &i64) -> bool {
    *number == 0
}

fn is_zero_u32(number: &u32) -> bool {
    *number == 0
}

async fn hash_kv(shared: &Shared, request: Request<Incoming>) -> Outcome {
    require_method(&request, Method::GET)?;
    let local_id = format!("{:x}", shared.link.options.cluster_id);
    let requested = request.headers().get(CLUSTER_ID);
    if requested.is_some_and(|id| !id.is_empty() && id.as_bytes() != local_id.as_bytes()) {
        return Err(Refusal::new(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch"));
    }
    let bad = |text: &str| Refusal::new(StatusCode::BAD_REQUEST, text);
    let body = read_body(&shared.link, request.into_body(), SMALL_BODY_BYTES_MAX).await;
    let body = body.map_err(|_| bad("error reading body"))?;
    let request: HashRequest =
        serde_json::from_slice(&body).map_err(|_| bad("error unmarshalling request"))?;
    let found = shared.link.sink.hash_kv(request.revision).await.map_err(|error| {
        // Between peers, etcd sends the store's errors without this prefix.
        bad(error.message.strip_prefix("etcdserver: ").unwrap_or(&error.message))
    })?;
    let answer = HashResponse {
        header: HashHeader { revision: found.header.as_ref().map_or(0, |header| header.revision) },
        hash: found.hash,
        compact_revision: found.compact_revision,
        hash_revision: found.hash_revision,
    };
    Ok(with_type(JSON, serde_json::to_vec(&answer).expect("a struct of numbers always encodes")))
}

async fn lease_body(shared: &Shared, request: Request<Incoming>) -> Result<Bytes, Refusal> {
    if request.method() != Method::POST {
        return Err(Refusal::method(None));
    }
    read_body(&shared.link, request.into_body(), SMALL_BODY_BYTES_MAX).await.map_err(|error| match error {
        BodyError::TooLong => Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, "request body too large"),
        BodyError::Broken => Refusal::new(StatusCode::BAD_REQUEST, "error reading body"),
    })
}

fn unmarshal_error() -> Refusal {
    Refusal::new(StatusCode::BAD_REQUEST, "error unmarshalling request")
}

async fn caught_up<T>(answer: impl Future<Output = T>) -> Result<T, Refusal> {
    let timed_out = |_| Refusal::new(StatusCode::REQUEST_TIMEOUT, CATCH_UP_TIMED_OUT);
    timeout(CATCH_UP_TIMEOUT, answer).await.map_err(timed_out)
}

async fn renew(shared: &Shared, request: Request<Incoming>) -> Outcome {
    let body = lease_body(shared, request).await?;
    let LeaseKeepAliveRequest { id } = LeaseKeepAliveRequest::decode(body).map_err(|_| unmarshal_error())?;
    blocking::failpoint(&Tokio, "beforeServeHTTPLeaseRenew").await;
    match caught_up(shared.link.sink.renew(id)).await? {
        Ok(0) => Err(Refusal::new(StatusCode::NOT_FOUND, NO_LEASE)),
        Ok(ttl) => {
            let answer = LeaseKeepAliveResponse { header: None, id, ttl };
            Ok(with_type(PROTOBUF, answer.encode_to_vec()))
        }
        Err(error) => Err(Refusal::new(StatusCode::BAD_REQUEST, error.message)),
    }
}

async fn lease(shared: &Shared, request: Request<Incoming>) -> Outcome {
    let body = lease_body(shared, request).await?;
    let request = LeaseInternalRequest::decode(body).map_err(|_| unmarshal_error())?;
    let request = request.lease_time_to_live_request.ok_or_else(unmarshal_error)?;
    blocking::failpoint(&Tokio, "beforeLookupWhenForwardLeaseTimeToLive").await;
    match caught_up(shared.link.sink.lease(request.id, request.keys)).await? {
        Ok(None) => Err(Refusal::new(StatusCode::NOT_FOUND, NO_LEASE)),
        Ok(found) => {
            let answer = LeaseInternalResponse { lease_time_to_live_response: found };
            Ok(with_type(PROTOBUF, answer.encode_to_vec()))
        }
        Err(error) => Err(internal(error)),
    }
}

async fn downgrade_enabled(shared: &Shared, request: &Request<Incoming>) -> Outcome {
    require_method(request, Method::GET)?;
    let enabled = shared.link.sink.downgrade_enabled().await.map_err(|error| {
        let text = format!("failed linearized read: {}", error.message);
        Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    })?;
    Ok(with_type("text/plain", if enabled { "true" } else { "false" }))
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, HeaderValue};

    use super::{parse_version, version_of};

    #[test]
    fn peer_h1_versions() {
        assert_eq!(parse_version("3.7.4"), Some((3, 7)));
        assert_eq!(parse_version("3.6.0-rc.2+git"), Some((3, 6)));
        for broken in ["", "3", "3.7", "3.7.x", "3.7.4.2", "a.b.c", "-1.2.3", "3..1"] {
            assert_eq!(parse_version(broken), None, "{broken:?}");
        }
        let mut headers = HeaderMap::new();
        assert_eq!(version_of(&headers, "x-server-version"), Some((2, 0)));
        headers.insert("x-server-version", HeaderValue::from_static("nonsense"));
        assert_eq!(version_of(&headers, "x-server-version"), None);
    }
}
