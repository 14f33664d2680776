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
use trilith_member::core::{Handle, PeerEvent};
use trilith_member::incarnation::Conflict;
use trilith_member::maintenance::RepairCall;
use trilith_membership::poll::GREETING_HEADER;
use trilith_process::runtime::Tokio;
use trilith_proto::ETCD_VERSION;
use trilith_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use trilith_proto::leasepb::{LeaseInternalRequest, LeaseInternalResponse};
use trilith_proto::raftpb::MessageType;
use trilith_rpc::blocking;
use trilith_rpc::status::{self, Code, Status};
use trilith_state::apply::members::{self, Member};
use trilith_telemetry::log_value;

use super::codec::{Kind, MESSAGE_BYTES_MAX, decode_message};
use super::headers::{
    CLUSTER_ID, MIN_CLUSTER_VERSION, MIN_CLUSTER_VERSION_HEADER, PEER_URLS, RAFT_TO, SERVER_FROM,
    SERVER_VERSION_HEADER, has_id, id_in, parse_version, version_of,
};
use super::link::Link;
use super::registry::Registry;
use super::repair::{self, startup_server};
use super::response::{ErrorResponse, add, no_content, with_type};
use super::stream::{ResponseBody, StreamBody};
use super::transfer::{IMAGE_VERSION_PATH, OFFSET_HEADER};
use super::{Remote, digest, handover, lease_batch, probe, progress, report, snapshot, trial};

/// etcd's size limit for lease requests. Also used for hash requests.
const SMALL_BODY_BYTES_MAX: u64 = 64 << 10;
/// How long a forwarded lease request waits for this member to catch up. That may take two rounds to a quorum.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

const PROTOBUF: &str = "application/protobuf";
const JSON: &str = "application/json";
const CATCH_UP_TIMED_OUT: &str = "waiting for node to catch up its applied index has timed out";
const NO_LEASE: &str = "lease not found";

type Outcome = Result<Response<ResponseBody>, ErrorResponse>;

/// Routes a request and adds the cluster headers to the response. `address` is the sender's, unless it uses a unix
/// socket.
pub(super) async fn respond(
    registry: Arc<Registry>,
    address: Option<SocketAddr>,
    request: Request<Incoming>,
) -> Response<ResponseBody> {
    let path = request.uri().path().to_owned();
    let outcome = match &*path {
        "/raft" => raft(&registry, request).await,
        "/raft/snapshot" => snapshot(&registry, request).await,
        IMAGE_VERSION_PATH => Ok(with_type("text/plain", IMAGE_VERSION.to_string())),
        repair::RUNNING_PATH => running_repair(&registry, request).await,
        digest::PATH => key_digest(&registry, request).await,
        progress::PATH => own_progress(&registry, &request).await,
        handover::PATH => prepare_handover(&registry, &request).await,
        report::PATH => member_report(&registry, &request).await,
        probe::PATH => Ok(with_report(&registry, probing(request.headers()))),
        "/version" => versions(&registry, &request),
        "/members" => member_list(&registry, &request),
        "/members/hashkv" => hash_kv(&registry, request).await,
        "/leases" => renew(&registry, request).await,
        lease_batch::PATH => renew_batch(&registry, request).await,
        "/leases/internal" => lease(&registry, request).await,
        "/downgrade/enabled" => downgrade_enabled(&registry, &request).await,
        _ if path.starts_with(repair::STARTUP_PATH_PREFIX) => {
            startup_repair(&registry, address, &request).await
        }
        _ => match (path.strip_prefix("/raft/stream/"), path.strip_prefix("/members/promote/")) {
            (Some(rest), _) => stream(&registry, &request, rest),
            (_, Some(id)) => promote(&registry, &request, id).await,
            _ => Err(ErrorResponse::new(StatusCode::NOT_FOUND, "404 page not found")),
        },
    };

    let refused = outcome.as_ref().err();
    let wants_id = path == "/raft"
        || path == "/raft/snapshot"
        || ["/raft/stream/", "/members", "/downgrade/"].iter().any(|prefix| path.starts_with(prefix));
    let knows_path =
        refused.is_none_or(|refused| refused.allow.is_none() && refused.text != "404 page not found");
    let mut response = outcome.unwrap_or_else(ErrorResponse::into_response);
    if wants_id && knows_path {
        add(&mut response, CLUSTER_ID, &format!("{:x}", registry.link.options.cluster_id));
        if let Some(own) = &registry.link.incarnation {
            add(&mut response, GREETING_HEADER, &own.greeting().encode());
        }
        if path.starts_with("/raft/stream/") {
            add(&mut response, SERVER_VERSION_HEADER, ETCD_VERSION);
        }
    }
    response
}

fn require_method(request: &Request<Incoming>, method: Method) -> Result<(), ErrorResponse> {
    let allow = if method == Method::GET { "GET" } else { "POST" };
    if *request.method() == method { Ok(()) } else { Err(ErrorResponse::method(Some(allow))) }
}

/// Checks that the sender has a compatible version, this cluster's id and no other incarnation.
fn check_cluster(registry: &Registry, headers: &HeaderMap) -> Result<(), ErrorResponse> {
    let precondition = |text| Err(ErrorResponse::new(StatusCode::PRECONDITION_FAILED, text));
    let theirs = version_of(headers, SERVER_VERSION_HEADER);
    let minimum = version_of(headers, MIN_CLUSTER_VERSION_HEADER);
    let new_enough = theirs.is_some() && theirs >= parse_version(MIN_CLUSTER_VERSION);
    if !new_enough || minimum.is_none() || minimum > parse_version(ETCD_VERSION) {
        return precondition("incompatible version");
    }
    if !has_id(headers, CLUSTER_ID, registry.link.options.cluster_id) {
        log::warn!(
            "local-member-id":% = format!("{:x}", registry.link.options.member_id),
            "local-member-cluster-id":% = format!("{:x}", registry.link.options.cluster_id),
            "remote-peer-server-name":% = id_for_log(headers, SERVER_FROM),
            "remote-peer-cluster-id":% = id_for_log(headers, CLUSTER_ID);
            "request cluster ID mismatch"
        );
        return precondition("cluster ID mismatch");
    }
    registry.link.check_incarnation(headers).map_err(other_incarnation)
}

fn id_for_log(headers: &HeaderMap, name: &str) -> String {
    id_in(headers, name).map_or_else(String::new, |id| format!("{id:x}"))
}

fn other_incarnation(conflict: Conflict) -> ErrorResponse {
    ErrorResponse::new(StatusCode::PRECONDITION_FAILED, format!("another incarnation: {conflict}"))
}

/// Whether the sender is an older Trilith build, which identifies simple tokens by the index of the login entry
/// itself. Those builds report version 3.7.1 and, unlike etcd, send no user agent.
fn is_older_build(headers: &HeaderMap) -> bool {
    let version = headers.get(SERVER_VERSION_HEADER);
    version.is_some_and(|version| version == "3.7.1") && !headers.contains_key(header::USER_AGENT)
}

/// Registers the sender's URLs, so that raft can respond to a member that it does not know yet.
fn add_sender(registry: &Registry, headers: &HeaderMap) {
    let urls = headers.get(PEER_URLS).and_then(|urls| urls.to_str().ok());
    if let (Some(id), Some(urls)) = (id_in(headers, SERVER_FROM), urls) {
        let urls = urls.split(',').map(str::to_owned).collect();
        registry.add_sender(Remote { id, urls });
    }
}

/// Why a body could not be read.
enum BodyError {
    TooLong,
    Broken,
}

impl From<BodyError> for ErrorResponse {
    fn from(_: BodyError) -> ErrorResponse {
        bad_request("error reading body")
    }
}

/// Reads a body of at most `max` bytes, within the port's memory budget. The read timeout applies to each chunk.
async fn read_body(link: &Link, mut body: Incoming, max: u64) -> Result<Bytes, BodyError> {
    let mut read = BytesMut::new();
    let mut body_budget: Option<SemaphorePermit<'_>> = None;
    loop {
        let next = link.receiver.next_chunk(&mut body).await.map_err(|_| BodyError::Broken)?;
        let Some(data) = next else { return Ok(read.freeze()) };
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
async fn raft(registry: &Arc<Registry>, request: Request<Incoming>) -> Outcome {
    require_method(&request, Method::POST)?;
    check_cluster(registry, request.headers())?;
    add_sender(registry, request.headers());

    let (head, body) = request.into_parts();
    let body = read_body(&registry.link, body, MESSAGE_BYTES_MAX).await;
    let body = body.map_err(|_| bad_request("error reading raft message"))?;
    let bytes = body.len() as u64;
    let message = decode_message(body).map_err(|_| bad_request("error unmarshalling raft message"))?;
    if let Some(peer) = registry.peer(message.from()) {
        peer.metrics.received_bytes.inc_by(bytes);
        peer.record_post();
    }

    let taken = match message.r#type() {
        _ if registry.link.check(&message).is_err() => false,
        _ if registry.link.accept_incarnation(&head.headers).is_err() => false,
        // A snapshot is useless without its database.
        MessageType::MsgSnap => false,
        _ => registry.link.sink.event(PeerEvent::Message(message)).is_ok(),
    };
    if taken {
        return Ok(no_content());
    }

    let failed = ErrorResponse::new(StatusCode::INTERNAL_SERVER_ERROR, "error processing raft message");
    let mut response = failed.into_response();
    add(&mut response, "connection", "close");
    Ok(response)
}

/// POST receives a snapshot. GET, a Trilith extension, returns the resume point of an interrupted one.
async fn snapshot(registry: &Arc<Registry>, request: Request<Incoming>) -> Outcome {
    let requested = request.uri().query().and_then(|query| query.strip_prefix("index="));
    if let (&Method::GET, Some(index)) = (request.method(), requested) {
        check_cluster(registry, request.headers())?;
        let ids = u64::from_str_radix(index, 16).ok().zip(id_in(request.headers(), SERVER_FROM));
        let (index, from) = ids.ok_or_else(|| bad_request("invalid snapshot index or sender id"))?;
        let resume_point = snapshot::resume_point(&registry.link, index, from).await?;
        return Ok(json(&resume_point));
    }

    require_method(&request, Method::POST)?;
    check_cluster(registry, request.headers())?;
    add_sender(registry, request.headers());
    let offset = repair::number_in(request.headers(), OFFSET_HEADER);
    snapshot::receive(&registry.link, request.into_body(), offset).await?;
    Ok(no_content())
}

/// Opens a stream to the requesting peer. The response body continues until either side closes it.
fn stream(registry: &Arc<Registry>, request: &Request<Incoming>, rest: &str) -> Outcome {
    require_method(request, Method::GET)?;
    check_cluster(registry, request.headers())?;
    let missing = |text| ErrorResponse::new(StatusCode::NOT_FOUND, text);
    let named = |name: &str| Kind::ALL.into_iter().find(|kind| kind.name() == name);
    let (name, id) = rest.rsplit_once('/').unwrap_or((rest, ""));
    let kind = named(name).ok_or_else(|| missing("invalid path"))?;
    let id = u64::from_str_radix(id, 16).map_err(|_| missing("invalid from"))?;

    if registry.link.is_removed(id) {
        return Err(ErrorResponse::new(StatusCode::GONE, "removed member"));
    }
    let Some(peer) = registry.peer(id) else {
        add_sender(registry, request.headers());
        return Err(missing("error sender not found"));
    };
    if !has_id(request.headers(), RAFT_TO, registry.link.options.member_id) {
        log::warn!(
            "local-member-id":% = format!("{:x}", registry.link.options.member_id),
            "remote-peer-id-header":% = id_for_log(request.headers(), RAFT_TO),
            "remote-peer-id-from":% = format!("{id:x}"),
            "cluster-id":% = format!("{:x}", registry.link.options.cluster_id);
            "ignored streaming request; ID mismatch"
        );
        return Err(ErrorResponse::new(StatusCode::PRECONDITION_FAILED, "to field mismatch"));
    }

    registry.link.accept_incarnation(request.headers()).map_err(other_incarnation)?;
    registry.link.sink.older_build(id, is_older_build(request.headers()));
    let body = StreamBody::attach(registry.link.clone(), peer, kind);
    Ok(Response::new(ResponseBody::Stream(Box::new(body))))
}

/// Checks that a POST comes from another member of this cluster. Returns the local member and the sender's id.
fn check_member<'a>(
    registry: &'a Registry,
    request: &Request<Incoming>,
) -> Result<(&'a Handle, u64), ErrorResponse> {
    require_method(request, Method::POST)?;
    check_cluster(registry, request.headers())?;
    let link = &registry.link;
    let handle = link
        .sink
        .local_member()
        .ok_or_else(|| ErrorResponse::new(StatusCode::NOT_FOUND, "404 page not found"))?;
    let members = link.sink.members().map_err(internal)?;
    let is_peer = |id: &u64| *id != link.options.member_id && members.iter().any(|member| member.id == *id);
    let not_a_member = || ErrorResponse::new(StatusCode::GONE, "the sender is not a member of this cluster");
    Ok((handle, id_in(request.headers(), SERVER_FROM).filter(is_peer).ok_or_else(not_a_member)?))
}

/// Answers a member that repairs its data directory at startup. These requests give away all data, so each is logged.
async fn startup_repair(
    registry: &Registry,
    address: Option<SocketAddr>,
    request: &Request<Incoming>,
) -> Outcome {
    let admitted = check_member(registry, request).and_then(|(handle, from)| {
        let peer = registry.peer(from);
        match peer.as_ref().is_some_and(|peer| peer.has_any_stream()) {
            true => {
                Err(ErrorResponse::new(StatusCode::CONFLICT, "the member that the request names is running"))
            }
            false => Ok((handle, peer)),
        }
    });
    startup_server::log_request(
        request.uri().path(),
        address,
        id_in(request.headers(), SERVER_FROM),
        admitted.as_ref().err(),
    );
    let (handle, peer) = admitted?;
    startup_server::respond(&registry.link, handle, peer.as_deref(), request).await
}

async fn key_digest(registry: &Registry, request: Request<Incoming>) -> Outcome {
    let (handle, _) = check_member(registry, &request)?;
    // A founder's streams open before it has run. Its peers learn of its directory from these regular requests.
    registry.link.accept_incarnation(request.headers()).map_err(other_incarnation)?;

    let body = read_body(&registry.link, request.into_body(), digest::BODY_BYTES_MAX as u64).await?;
    digest::respond(handle, body).await
}

/// Answers a stalled member. A Trilith extension.
async fn own_progress(registry: &Registry, request: &Request<Incoming>) -> Outcome {
    let (handle, _) = check_member(registry, request)?;
    progress::respond(registry, handle).await
}

/// Answers a member that diagnoses the cluster. A Trilith extension.
async fn member_report(registry: &Registry, request: &Request<Incoming>) -> Outcome {
    check_member(registry, request)?;
    report::respond(registry).await
}

/// Answers a running member that repairs damaged pages of its store. A Trilith extension.
async fn running_repair(registry: &Registry, request: Request<Incoming>) -> Outcome {
    require_method(&request, Method::POST)?;
    check_cluster(registry, request.headers())?;
    let peer = id_in(request.headers(), SERVER_FROM).and_then(|id| registry.peer(id));
    let peer = peer.ok_or_else(|| ErrorResponse::new(StatusCode::NOT_FOUND, "error sender not found"))?;
    let body = read_body(&registry.link, request.into_body(), RepairCall::MAX_BYTES as u64).await?;
    match registry.link.sink.repair(peer.id, body).await {
        Ok(response) => Ok(with_type("application/octet-stream", response)),
        Err(error) if error.code == Code::InvalidArgument => Err(unmarshal_error()),
        Err(error) => Err(internal(error)),
    }
}

/// Takes part in a change of leader. A Trilith extension.
async fn prepare_handover(registry: &Registry, request: &Request<Incoming>) -> Outcome {
    let (handle, from) = check_member(registry, request)?;
    handover::respond(registry, handle, from, request.headers()).await.map_err(internal)?;
    Ok(with_report(registry, with_type("text/plain", "true")))
}

fn with_report(registry: &Registry, mut response: Response<ResponseBody>) -> Response<ResponseBody> {
    if let Some(handle) = registry.link.sink.local_member() {
        add(&mut response, probe::REPORT_HEADER, &handover::own_report(registry, handle));
    }
    response
}

fn probing(request: &http::HeaderMap) -> Response<ResponseBody> {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now = log_value::Timestamp::utc(since);
    let mut response = with_type("text/plain; charset=utf-8", format!("{{\"OK\":true,\"Now\":\"{now}\"}}\n"));
    trial::pad_response(request, response.headers_mut());
    response
}

fn bad_request(text: impl Into<String>) -> ErrorResponse {
    ErrorResponse::new(StatusCode::BAD_REQUEST, text)
}

fn json(value: &impl Serialize) -> Response<ResponseBody> {
    with_type(JSON, serde_json::to_vec(value).expect("a struct of numbers and strings always encodes"))
}

fn internal(status: Status) -> ErrorResponse {
    ErrorResponse::new(StatusCode::INTERNAL_SERVER_ERROR, status.message)
}

fn versions(registry: &Registry, request: &Request<Incoming>) -> Outcome {
    require_method(request, Method::GET)?;
    Ok(json(&registry.link.sink.versions().map_err(internal)?))
}

fn list(members: &[Member]) -> Vec<u8> {
    let objects: Vec<_> = members.iter().map(members::encode).collect();
    [&b"["[..], &objects.join(&b','), b"]\n"].concat()
}

fn member_list(registry: &Registry, request: &Request<Incoming>) -> Outcome {
    require_method(request, Method::GET)?;
    let members = registry.link.sink.members().map_err(internal)?;
    Ok(with_type(JSON, list(&members)))
}

/// Promotes a learner on behalf of a follower.
async fn promote(registry: &Registry, request: &Request<Incoming>, text: &str) -> Outcome {
    require_method(request, Method::POST)?;
    let missing = |text| ErrorResponse::new(StatusCode::NOT_FOUND, text);
    let id = text.parse().map_err(|_| missing(format!("member {text} not found in cluster")))?;
    let token = request.headers().get(header::AUTHORIZATION);
    let token = token.and_then(|token| token.to_str().ok()).map(str::to_owned);
    match registry.link.sink.promote(id, token).await {
        Ok(members) => Ok(with_type(JSON, list(&members))),
        Err(error) if error == status::MEMBER_NOT_FOUND => {
            Err(missing("membership: ID not found".to_owned()))
        }
        Err(error) if error == status::MEMBER_NOT_LEARNER => {
            let text = "membership: can only promote a learner member";
            Err(ErrorResponse::new(StatusCode::PRECONDITION_FAILED, text))
        }
        Err(error) if error == status::LEARNER_NOT_READY => {
            Err(ErrorResponse::new(StatusCode::PRECONDITION_FAILED, error.message))
        }
        Err(error) => {
            log::warn!(error:%; "failed to promote a member");
            Err(ErrorResponse::json(StatusCode::INTERNAL_SERVER_ERROR, "Internal Server Error"))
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
    #[serde(skip_serializing_if = "is_zero")]
    hash: u32,
    #[serde(skip_serializing_if = "is_zero")]
    compact_revision: i64,
    #[serde(skip_serializing_if = "is_zero")]
    hash_revision: i64,
}

fn is_zero<N: Default + PartialEq>(number: &N) -> bool {
    *number == N::default()
}

async fn hash_kv(registry: &Registry, request: Request<Incoming>) -> Outcome {
    require_method(&request, Method::GET)?;
    let names_cluster = request.headers().get(CLUSTER_ID).is_some_and(|id| !id.is_empty());
    if names_cluster && !has_id(request.headers(), CLUSTER_ID, registry.link.options.cluster_id) {
        return Err(ErrorResponse::new(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch"));
    }

    let body = read_body(&registry.link, request.into_body(), SMALL_BODY_BYTES_MAX).await?;
    let request: HashRequest = serde_json::from_slice(&body).map_err(|_| unmarshal_error())?;

    let found = registry.link.sink.hash_kv(request.revision).await.map_err(|error| {
        // Between peers, etcd sends the store's errors without this prefix.
        bad_request(error.message.strip_prefix("etcdserver: ").unwrap_or(&error.message))
    })?;
    let response = HashResponse {
        header: HashHeader { revision: found.header.as_ref().map_or(0, |header| header.revision) },
        hash: found.hash,
        compact_revision: found.compact_revision,
        hash_revision: found.hash_revision,
    };
    Ok(json(&response))
}

async fn lease_body(registry: &Registry, request: Request<Incoming>) -> Result<Bytes, ErrorResponse> {
    if request.method() != Method::POST {
        return Err(ErrorResponse::method(None));
    }
    read_body(&registry.link, request.into_body(), SMALL_BODY_BYTES_MAX).await.map_err(|error| match error {
        BodyError::TooLong => ErrorResponse::new(StatusCode::PAYLOAD_TOO_LARGE, "request body too large"),
        BodyError::Broken => error.into(),
    })
}

fn unmarshal_error() -> ErrorResponse {
    bad_request("error unmarshalling request")
}

async fn caught_up<T>(registry: &Registry, call: impl Future<Output = T>) -> Result<T, ErrorResponse> {
    let timed_out = |_| ErrorResponse::new(StatusCode::REQUEST_TIMEOUT, CATCH_UP_TIMED_OUT);
    timeout(registry.link.timeout(CATCH_UP_TIMEOUT), call).await.map_err(timed_out)
}

async fn renew(registry: &Registry, request: Request<Incoming>) -> Outcome {
    let body = lease_body(registry, request).await?;
    let LeaseKeepAliveRequest { id } = LeaseKeepAliveRequest::decode(body).map_err(|_| unmarshal_error())?;
    blocking::failpoint(&Tokio, "beforeServeHTTPLeaseRenew").await;
    match caught_up(registry, registry.link.sink.renew(id)).await? {
        Ok(0) => Err(ErrorResponse::new(StatusCode::NOT_FOUND, NO_LEASE)),
        Ok(ttl) => {
            let response = LeaseKeepAliveResponse { header: None, id, ttl };
            Ok(with_type(PROTOBUF, response.encode_to_vec()))
        }
        Err(error) => Err(bad_request(error.message)),
    }
}

async fn renew_batch(registry: &Registry, request: Request<Incoming>) -> Outcome {
    check_cluster(registry, request.headers())?;
    let witness = lease_batch::witness_in(request.headers());
    let ids = lease_batch::decode(&lease_body(registry, request).await?).ok_or_else(unmarshal_error)?;
    blocking::failpoint(&Tokio, "beforeServeHTTPLeaseRenew").await;
    let results = caught_up(registry, lease_batch::renew(&*registry.link.sink, &ids, witness)).await?;
    Ok(with_type("application/octet-stream", lease_batch::encode(&results)))
}

async fn lease(registry: &Registry, request: Request<Incoming>) -> Outcome {
    let body = lease_body(registry, request).await?;
    let request = LeaseInternalRequest::decode(body).map_err(|_| unmarshal_error())?;
    let request = request.lease_time_to_live_request.ok_or_else(unmarshal_error)?;
    blocking::failpoint(&Tokio, "beforeLookupWhenForwardLeaseTimeToLive").await;
    match caught_up(registry, registry.link.sink.lease(request.id, request.keys)).await? {
        Ok(None) => Err(ErrorResponse::new(StatusCode::NOT_FOUND, NO_LEASE)),
        Ok(found) => {
            let response = LeaseInternalResponse { lease_time_to_live_response: found };
            Ok(with_type(PROTOBUF, response.encode_to_vec()))
        }
        Err(error) => Err(internal(error)),
    }
}

async fn downgrade_enabled(registry: &Registry, request: &Request<Incoming>) -> Outcome {
    require_method(request, Method::GET)?;
    let enabled = registry.link.sink.downgrade_enabled().await.map_err(|error| {
        let text = format!("failed linearized read: {}", error.message);
        ErrorResponse::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    })?;
    Ok(with_type("text/plain", if enabled { "true" } else { "false" }))
}
