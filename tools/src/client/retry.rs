//! The service beneath the gRPC stubs: repeats a failed request at the next endpoint, where that is safe.
//!
//! A write is applied at most once. It is repeated only if it never left this process, or if the server answered that
//! it refused it because it is a learner or the token is stale. A method counts as a write unless it is listed here.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::{Code, Status};

use super::connection::{Connection, SendError};
use super::endpoints::Endpoints;

/// The pause between two attempts.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The largest response that etcd's client accepts.
pub(super) const MAX_RESPONSE_BYTES: usize = i32::MAX as usize;
/// How often one request may cause a new login.
const MAX_LOGINS: usize = 5;
/// The flag and the length in front of each gRPC message.
const MESSAGE_HEADER_BYTES: usize = 5;

#[derive(Clone)]
pub(crate) struct Retry {
    pub(super) endpoints: Arc<Endpoints>,
    /// Once nothing has succeeded for this long, each request gets a single attempt.
    pub(super) max_outage: Duration,
}

impl Retry {
    pub(super) fn is_exhausted(&self) -> bool {
        self.endpoints.outage_duration() > self.max_outage
    }

    pub(super) async fn call_encoded(self, path: &str, message: &[u8]) -> Result<Bytes, Status> {
        let length =
            u32::try_from(message.len()).map_err(|_| Status::invalid_argument("the request is too large"))?;
        let frame = Body::new(Full::from([&[0], &length.to_be_bytes()[..], message].concat()));
        let request = Request::post(path).header("content-type", "application/grpc").header("te", "trailers");
        let request = request.body(frame).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let response = self.send(request).await?.into_body().collect().await?.to_bytes();
        if response.len() < MESSAGE_HEADER_BYTES {
            return Err(Status::internal("the response has no message"));
        }
        Ok(response.slice(MESSAGE_HEADER_BYTES..))
    }

    async fn send(self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let endpoints = &self.endpoints;
        let (head, body) = request.into_parts();
        let method = head.uri.path().rsplit('/').next().unwrap_or_default();
        if matches!(method, "Watch" | "LeaseKeepAlive") {
            // Only the caller knows how to resume a stream of requests.
            return Ok(endpoints.choose().await?.connection.send(Request::from_parts(head, body)).await?);
        }

        // The body is buffered, so that each attempt can send it again.
        let message = body.collect().await?.to_bytes();
        let mut logins = 0;
        loop {
            let (status, may_repeat) = match endpoints.choose().await {
                Err(status) if endpoints.is_transient(&status) => (status, true),
                Err(status) => return Err(status),
                Ok(chosen) => {
                    let request = Request::from_parts(head.clone(), Body::new(Full::new(message.clone())));
                    let (status, may_repeat) = match attempt(&chosen.connection, method, request).await {
                        Err(SendError::Unsent(status)) => (status, true),
                        Err(SendError::Sent(status)) if endpoints.needs_voter(&status) => (status, true),
                        Err(SendError::Sent(status)) if endpoints.needs_login(status.message()) => {
                            logins += 1;
                            (status, logins <= MAX_LOGINS)
                        }
                        Err(SendError::Sent(status)) if status.code() == Code::Unavailable => {
                            (status, is_read(method, &message))
                        }
                        answer => {
                            endpoints.end_outage();
                            return Ok(answer?);
                        }
                    };
                    endpoints.abandon(&chosen, &status);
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

fn is_read(method: &str, message: &[u8]) -> bool {
    match method {
        "Range" | "RangeStream" | "LeaseTimeToLive" | "LeaseLeases" | "MemberList" | "Status" | "Hash"
        | "HashKV" | "Snapshot" | "AuthStatus" | "UserGet" | "UserList" | "RoleGet" | "RoleList" => true,
        "Usage" | "History" | "Find" | "Activity" | "SlowRequests" | "Watchers" | "Overview" => true,
        // The empty request lists the alarms.
        "Alarm" => message.len() == MESSAGE_HEADER_BYTES,
        _ => false,
    }
}

/// Sends a request once. Receives a unary response completely, because it can still fail after its headers.
async fn attempt(
    connection: &Connection,
    method: &str,
    request: Request<Body>,
) -> Result<Response<Body>, SendError> {
    let (head, mut body) = connection.send(request).await?.into_parts();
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
