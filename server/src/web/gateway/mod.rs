//! The JSON gateway: requests at `/v3/` become calls of the member's own gRPC services, as with etcd's grpc-gateway.
//!
//! `crate::json` knows the methods and translates messages; `transport` makes the calls, `streams` serves those with
//! more than one message, `websocket` carries any of them over a WebSocket, and `errors` tells what went wrong.
//!
//! Promises: what a request may hold is bounded by the member's limit for messages; a client that goes away ends its
//! call; nothing is decided here about who may do what.

mod errors;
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

use super::body::{Download, Upload};
use crate::rpc::{Api, Options, Stop};
use crate::{json, percent};

pub(crate) use streams::Lines;
pub(super) use websocket::{WebSocket, accept, is_asked_for as is_websocket};

const JSON: HeaderValue = HeaderValue::from_static("application/json");
/// Every header of gRPC's answers comes through with a prefix, and this is the only one.
const GRPC_CONTENT_TYPE: HeaderName = HeaderName::from_static("grpc-metadata-content-type");

/// The prefix of all methods, and those of earlier versions that mean the same.
const PREFIX: &str = "/v3/";
const OLD_PREFIXES: [&str; 2] = ["/v3beta/", "/v3alpha/"];

/// JSON for a message: bytes take a third more in base64, and names and numbers come on top.
const JSON_PER_MESSAGE: usize = 2;
/// How long a client may go on sending a body that is refused, until it reads the answer.
const REFUSED_BODY_TIMEOUT: Duration = Duration::from_secs(5);

/// The gateway's path for a request's, with the prefix of today; None for other pages.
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
    /// Largest JSON value that is taken, in bytes.
    json_bytes_max: usize,
}

impl Gateway {
    pub(super) fn new(api: Api, remote: Option<SocketAddr>, options: Options, stop: Stop) -> Gateway {
        let json_bytes_max = options.receive_limit.saturating_mul(JSON_PER_MESSAGE);
        let channel = transport::Channel { api, remote, options, stop, pipe: RefCell::default() };
        Gateway { channel, json_bytes_max }
    }

    /// Answers a request for this path.
    pub(super) async fn answer(&self, path: &str, head: &Parts, body: &mut Upload) -> Response<Download> {
        self.call(path, head, body).await.unwrap_or_else(|status| errors::answer(&status))
    }

    async fn call(&self, path: &str, head: &Parts, body: &mut Upload) -> Result<Response<Download>, Status> {
        let method = json::method(path).ok_or(errors::NOT_FOUND)?;
        if head.method != Method::POST {
            return Err(errors::METHOD_NOT_ALLOWED);
        }
        let call = transport::head(&method.path, &head.headers)?;
        if method.client_streams {
            let (requests, replies) = self.channel.open(call).await?;
            let requests =
                streams::send_requests(method, std::mem::take(body), requests, self.json_bytes_max);
            return Ok(Lines::new(method, Some(Box::pin(requests)), replies).answer().await);
        }
        let json = self.read(body).await?;
        let request = method.request(&json).map_err(invalid)?;
        drop(json);
        let (mut requests, mut replies) = self.channel.open(call).await?;
        // Fails only when the call is over, which its replies tell.
        let _ = requests.send_data(transport::frame(&request), true);
        if method.server_streams {
            return Ok(Lines::new(method, None, replies).answer().await);
        }
        let reply = replies.next().await?.unwrap_or_default();
        replies.next().await?;
        let mut json = Vec::with_capacity(2 * reply.len());
        method.response(&reply, &mut json).map_err(Status::internal)?;
        Ok(success(Download::Whole(json.into())))
    }

    /// The JSON value that a body begins with. As in etcd, none stands for a request without fields, and what follows
    /// is thrown away.
    async fn read(&self, body: &mut Upload) -> Result<Bytes, Status> {
        let mut json = BytesMut::new();
        while let Some(part) = body.next().await.map_err(|_| broken_off())? {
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
            if matches!(body, Upload::Messages(_)) {
                // The call takes no further messages: stop reading the body.
                *body = Upload::Empty;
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
fn broken_off() -> Status {
    Status::new(Code::InvalidArgument, "unexpected EOF")
}

/// The head of what a call answered.
fn success(body: Download) -> Response<Download> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    response.headers_mut().insert(GRPC_CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}
