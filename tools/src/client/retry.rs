//! The service beneath the gRPC stubs: repeats a failed request at the next endpoint, where that is safe.
//!
//! A write is applied at most once. It is repeated only if it never left this process, or if the server answered that
//! it refused it because it is a learner or the token is stale. A method counts as a write unless it is listed here.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use prost::Message;
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::{Code, Status};
use trilith_net::grpc::client::{Channel, Receiver, Subchannel};
use trilith_net::grpc::frame::HEADER_BYTES;
use trilith_proto::etcdserverpb::{MemberListRequest, RangeRequest};

use crate::login::Login;

/// The pause between two attempts.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The largest response that etcd's client accepts.
pub(super) const MAX_RESPONSE_BYTES: usize = i32::MAX as usize;
/// How often one request may cause a new login.
const MAX_LOGINS: usize = 5;

/// Why an attempt failed.
pub(super) enum SendError {
    /// The request has not left this process.
    Unsent(Status),
    /// A server may have received the request.
    Sent(Status),
}

impl From<SendError> for Status {
    fn from((SendError::Unsent(status) | SendError::Sent(status)): SendError) -> Status {
        status
    }
}

#[derive(Clone)]
pub(crate) struct Retry {
    pub(super) channel: Arc<Channel>,
    pub(super) login: Arc<Login>,
    /// Once nothing has succeeded for this long, each request gets a single attempt.
    pub(super) max_outage: Duration,
}

impl Retry {
    pub(super) fn is_exhausted(&self) -> bool {
        self.channel.outage_duration() > self.max_outage
    }

    /// Whether another endpoint, or the same one later, may succeed.
    pub(super) fn is_transient(&self, status: &Status) -> bool {
        status.code() == Code::Unavailable || self.channel.needs_voter(status.message())
    }

    /// Whether the server refused the request without applying it, for a reason that a new connection removes: each
    /// connection has its own login.
    pub(super) fn needs_login(&self, error: &str) -> bool {
        // The reason of a cancelled watch has a gRPC status in front of the text.
        let is_outdated = error.ends_with("etcdserver: revision of auth store is old");
        match *self.login {
            Login::User { .. } => {
                is_outdated
                    || error.ends_with("etcdserver: invalid auth token")
                    || error.ends_with("etcdserver: user name is empty")
            }
            // A client certificate names the user.
            Login::Anonymous => is_outdated,
            Login::Token(_) => false,
        }
    }

    pub(super) async fn connect(&self, needs_leader: bool) -> Result<Arc<Subchannel>, Status> {
        let channel = &self.channel;
        let chosen = if needs_leader { channel.connect_to_voter().await } else { channel.connect().await };
        chosen.map_err(to_tonic)
    }

    pub(super) async fn call_encoded(self, path: &str, message: &[u8]) -> Result<Bytes, Status> {
        let length =
            u32::try_from(message.len()).map_err(|_| Status::invalid_argument("the request is too large"))?;
        let frame = Body::new(Full::from([&[0], &length.to_be_bytes()[..], message].concat()));
        let request =
            Request::post(path).body(frame).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let response = self.send(request).await?.into_body().collect().await?.to_bytes();
        if response.len() < HEADER_BYTES {
            return Err(Status::internal("the response has no message"));
        }
        Ok(response.slice(HEADER_BYTES..))
    }

    async fn send(self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let channel = &self.channel;
        let (head, body) = request.into_parts();
        let method = head.uri.path().rsplit('/').next().unwrap_or_default();
        if matches!(method, "Watch" | "LeaseKeepAlive") {
            // Only the caller knows how to resume a stream of requests.
            return open_stream(&*self.connect(true).await?, head, body).await;
        }

        // The body is buffered, so that each attempt can send it again.
        let message = body.collect().await?.to_bytes().slice(HEADER_BYTES..);
        let mut logins = 0;
        loop {
            let (status, may_repeat) = match self.connect(needs_leader(method, &message)).await {
                Err(status) if self.is_transient(&status) => (status, true),
                Err(status) => return Err(status),
                Ok(chosen) => {
                    let (status, may_repeat) = match attempt(&chosen, method, &head, message.clone()).await {
                        Err(SendError::Unsent(status)) => (status, true),
                        Err(SendError::Sent(status)) if channel.needs_voter(status.message()) => {
                            (status, true)
                        }
                        Err(SendError::Sent(status)) if self.needs_login(status.message()) => {
                            logins += 1;
                            (status, logins <= MAX_LOGINS)
                        }
                        Err(SendError::Sent(status)) if status.code() == Code::Unavailable => {
                            (status, is_read(method, &message))
                        }
                        response => {
                            channel.end_outage();
                            return Ok(response?);
                        }
                    };
                    channel.abandon(&chosen, status.message());
                    (status, may_repeat)
                }
            };

            if !may_repeat || self.is_exhausted() {
                return Err(status);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

/// Whether a member without a leader would refuse a request, or let it time out.
fn needs_leader(method: &str, message: &Bytes) -> bool {
    match method {
        "Range" | "RangeStream" => {
            RangeRequest::decode(message.clone()).is_ok_and(|range| !range.serializable)
        }
        "MemberList" => MemberListRequest::decode(message.clone()).is_ok_and(|list| list.linearizable),
        "LeaseTimeToLive" | "AuthStatus" | "UserGet" | "UserList" | "RoleGet" | "RoleList" | "Alarm" => true,
        _ => !is_read(method, message),
    }
}

fn is_read(method: &str, message: &[u8]) -> bool {
    match method {
        "Range" | "RangeStream" | "LeaseTimeToLive" | "LeaseLeases" | "MemberList" | "Status" | "Hash"
        | "HashKV" | "Snapshot" | "AuthStatus" | "UserGet" | "UserList" | "RoleGet" | "RoleList" => true,
        "Usage" | "History" | "Find" | "Activity" | "SlowRequests" | "Watchers" | "Overview" => true,
        "Diagnose" | "ListFaults" => true,
        // The empty request lists the alarms.
        "Alarm" => message.is_empty(),
        _ => false,
    }
}

/// Sends a request once. Receives a unary response completely, because it can still fail after its headers.
async fn attempt(
    subchannel: &Subchannel,
    method: &str,
    head: &Parts,
    message: Bytes,
) -> Result<Response<Body>, SendError> {
    let opened = subchannel.open(head.uri.path(), head.headers.clone());
    let (sender, receiver) = opened.map_err(to_tonic).map_err(SendError::Unsent)?;
    sender.send_only(message).map_err(to_tonic).map_err(SendError::Sent)?;

    let (head, mut body) = receive(receiver).await.map_err(SendError::Sent)?.into_parts();
    let mut status = Status::from_header_map(&head.headers);
    if status.is_none() && !matches!(method, "Snapshot" | "RangeStream") {
        let whole = Body::new(Limited::new(body, MAX_RESPONSE_BYTES)).collect();
        let whole = whole.await.map_err(SendError::Sent)?;
        status = whole.trailers().and_then(Status::from_header_map);
        body = Body::new(whole);
    }
    match status {
        Some(status) if status.code() != Code::Ok => Err(SendError::Sent(status)),
        _ => Ok(Response::from_parts(head, body)),
    }
}

/// Starts a call, and a task that sends its requests.
async fn open_stream(subchannel: &Subchannel, head: Parts, mut body: Body) -> Result<Response<Body>, Status> {
    let (mut sender, receiver) = subchannel.open(head.uri.path(), head.headers).map_err(to_tonic)?;
    tokio::spawn(async move {
        while let Some(Ok(frame)) = body.frame().await {
            // The receiver reports why the call has ended.
            if sender.send_frame(frame.into_data().unwrap_or_default()).await.is_err() {
                return;
            }
        }
        sender.close();
    });
    receive(receiver).await
}

/// Waits for the headers of the response. Transport errors have the code `Unavailable`.
async fn receive(receiver: Receiver) -> Result<Response<Body>, Status> {
    let response = receiver.into_response().await.map_err(to_tonic)?;
    // gRPC's own errors have HTTP status 200. These come from a proxy.
    if matches!(response.status().as_u16(), 429 | 502..=504) {
        return Err(Status::unavailable(format!("HTTP status {}", response.status())));
    }
    Ok(response.map(|body| Body::new(body.map_err(to_tonic))))
}

fn to_tonic(status: trilith_rpc::status::Status) -> Status {
    Status::new(Code::from_i32(status.code as i32), status.message)
}

impl tower::Service<Request<Body>> for Retry {
    type Response = Response<Body>;
    type Error = Status;
    type Future = BoxFuture<Response<Body>, Status>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.clone().send(request))
    }
}
