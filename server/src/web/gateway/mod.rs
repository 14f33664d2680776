//! The JSON gateway: requests at `/v3/` become calls of the member's own gRPC services, as with etcd's grpc-gateway.
//!
//! `crate::json` transcodes messages, `transport` makes the calls, `streams` handles streaming calls, `websocket`
//! carries calls over a WebSocket, and `errors` formats failures.
//!
//! The member's message size limit bounds the memory per request. A disconnect cancels the call. Authorization is left
//! to the gRPC services.

mod errors;
mod services;
mod streams;
mod transport;
mod websocket;

use std::cell::RefCell;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use http::request::Parts;
use http::{Method, Response};
use tokio::time::timeout;
use trilith_member::status::{Code, Status};

use super::body::{RequestBody, ResponseBody};
use crate::rpc::{Options, Stop};
use crate::{json, percent};
pub(super) use services::Services;

pub(crate) use streams::Lines;
pub(super) use websocket::{WebSocket, accept, is_requested as is_websocket};

const JSON: HeaderValue = HeaderValue::from_static("application/json");
/// grpc-gateway forwards gRPC response headers with a prefix. This is the only such header.
const GRPC_CONTENT_TYPE: HeaderName = HeaderName::from_static("grpc-metadata-content-type");

/// The path prefix of all methods, and its legacy aliases.
const PREFIX: &str = "/v3/";
const OLD_PREFIXES: [&str; 2] = ["/v3beta/", "/v3alpha/"];

/// How much larger JSON may be than its message: base64 adds a third, and field names and digits add more.
const JSON_SIZE_FACTOR: usize = 2;
/// How long an oversized body is drained before the error is sent.
const REFUSED_BODY_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the decoded path with the current prefix, or `None` if it is not a gateway path.
pub(super) fn path_of(head: &Parts) -> Option<String> {
    let path = percent::decode(head.uri.path().as_bytes());
    if path.starts_with(PREFIX) {
        return Some(path);
    }
    OLD_PREFIXES.iter().find_map(|old| path.strip_prefix(old)).map(|rest| format!("{PREFIX}{rest}"))
}

/// The gateway of one client's connection.
#[derive(Debug)]
pub(super) struct Gateway {
    channel: transport::Channel,
    /// Size limit for one JSON value.
    json_bytes_max: usize,
}

impl Gateway {
    pub(super) fn new(api: Services, remote: Option<SocketAddr>, options: Options, stop: Stop) -> Gateway {
        let json_bytes_max = options.receive_limit.saturating_mul(JSON_SIZE_FACTOR);
        let channel = transport::Channel { api, remote, options, stop, pipe: RefCell::default() };
        Gateway { channel, json_bytes_max }
    }

    /// Answers a request for this path.
    pub(super) async fn answer(
        &self,
        path: &str,
        head: &Parts,
        body: &mut RequestBody,
    ) -> Response<ResponseBody> {
        self.call(path, head, body).await.unwrap_or_else(|status| errors::answer(&status))
    }

    async fn call(
        &self,
        path: &str,
        head: &Parts,
        body: &mut RequestBody,
    ) -> Result<Response<ResponseBody>, Status> {
        let method = json::method(path).ok_or(errors::NOT_FOUND)?;
        if head.method != Method::POST {
            return Err(errors::METHOD_NOT_ALLOWED);
        }
        let metadata = transport::metadata(&head.headers)?;
        if method.client_streams {
            let (requests, replies) = self.channel.open(&method.path, metadata).await?;
            let requests =
                streams::send_requests(method, std::mem::take(body), requests, self.json_bytes_max);
            return Ok(Lines::new(method, Some(Box::pin(requests)), replies).answer().await);
        }
        let json = self.read(body).await?;
        let request = method.request(&json).map_err(invalid)?;
        drop(json);
        let (requests, mut replies) = self.channel.open(&method.path, metadata).await?;
        requests.send_only(request)?;
        if method.server_streams {
            return Ok(Lines::new(method, None, replies).answer().await);
        }
        let reply = replies.next_bytes().await?.unwrap_or_default();
        replies.next_bytes().await?;
        let mut json = Vec::with_capacity(2 * reply.len());
        method.response(&reply, &mut json).map_err(Status::internal)?;
        Ok(success(ResponseBody::Whole(json.into())))
    }

    /// Reads the first JSON value of a body. As in etcd, an empty body is an empty request, and trailing data is
    /// ignored.
    async fn read(&self, body: &mut RequestBody) -> Result<Bytes, Status> {
        let mut json = BytesMut::new();
        while let Some(part) = body.next().await.map_err(|_| truncated_body())? {
            json.extend_from_slice(&part);
            if json.len() > self.json_bytes_max {
                // A client that is still sending would not see an answer.
                let _ = timeout(REFUSED_BODY_TIMEOUT, async { while let Ok(Some(_)) = body.next().await {} })
                    .await;
                return Err(Status {
                    code: Code::ResourceExhausted,
                    message: format!("the request's body is larger than max ({} bytes)", self.json_bytes_max)
                        .into(),
                });
            }
            if matches!(body, RequestBody::Messages(_)) {
                // The call takes no further messages: stop reading the body.
                *body = RequestBody::Empty;
                break;
            }
        }
        Ok(json::next_value(&mut json, true).map_err(invalid)?.unwrap_or_default())
    }
}

fn invalid(error: json::Invalid) -> Status {
    Status { code: Code::InvalidArgument, message: error.to_string().into() }
}

/// Reaches the client only if the connection still works and just the body was malformed.
fn truncated_body() -> Status {
    Status::new(Code::InvalidArgument, "unexpected EOF")
}

/// Adds the headers of a successful call.
fn success(body: ResponseBody) -> Response<ResponseBody> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    response.headers_mut().insert(GRPC_CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}
