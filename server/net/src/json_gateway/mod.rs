//! The JSON gateway: requests at `/v3/` become calls of the member's own gRPC services, as with etcd's grpc-gateway.
//!
//! `trilith_json` transcodes messages, `requests` and `responses` apply that to bodies, and `memory` accounts for
//! their buffers. `transport` makes the calls, `websocket` carries them over a WebSocket, and `errors` formats
//! failures.
//!
//! A disconnect cancels the call. Authorization is left to the gRPC services.

mod errors;
mod memory;
mod request_body;
mod requests;
mod responses;
mod services;
mod shared_holders;
#[cfg(test)]
mod tests;
mod transport;
mod upload;
mod websocket;

use http::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use http::request::Parts;
use http::{Method, Response};
use tokio::sync::oneshot;
use trilith_json as json;
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::status::Status;

use crate::grpc::server::{Options, Stop};
use crate::percent;
use requests::Reader;
use responses::{Forwarding, Responses};
use shared_holders::SharedHolder;
use transport::Channel;

pub(crate) use errors::response as error_response;
pub use memory::{Lasting, Memory};
pub(crate) use request_body::{DRAIN_TIMEOUT, RequestBody};
pub(crate) use responses::ResponseBody;
pub(crate) use transport::{ClientName, Pipes};
pub(crate) use trilith_json::openapi;
pub(crate) use upload::Upload;
pub(crate) use websocket::{WebSocket, accept, is_requested as is_websocket};

const JSON: HeaderValue = HeaderValue::from_static("application/json");
/// grpc-gateway forwards gRPC response headers with a prefix. This is the only such header.
const GRPC_CONTENT_TYPE: HeaderName = HeaderName::from_static("grpc-metadata-content-type");

/// The path prefix of all methods, and its legacy aliases.
const PREFIX: &str = "/v3/";
const OLD_PREFIXES: [&str; 2] = ["/v3beta/", "/v3alpha/"];

/// How much larger JSON may be than its message: base64 adds a third, and field names and digits add more.
const JSON_SIZE_FACTOR: usize = 2;

/// Returns the decoded path with the current prefix, or `None` if it is not a gateway path.
pub(crate) fn path_of(head: &Parts) -> Option<String> {
    let path = percent::decode(head.uri.path().as_bytes());
    if path.starts_with(PREFIX) {
        return Some(path);
    }
    OLD_PREFIXES.iter().find_map(|old| path.strip_prefix(old)).map(|rest| format!("{PREFIX}{rest}"))
}

/// The gateway of one client's connection.
#[derive(Debug)]
pub(crate) struct Gateway {
    channel: Channel,
    memory: Memory,
    /// Size limit for one JSON value.
    json_bytes_max: usize,
}

impl Gateway {
    pub(crate) fn new(
        pipes: &Pipes,
        memory: Memory,
        client: ClientName,
        options: Options,
        stop: Stop,
    ) -> Gateway {
        let json_bytes_max = options.receive_limit.saturating_mul(JSON_SIZE_FACTOR);
        let channel = pipes.channel(client, options, stop);
        Gateway { channel, memory, json_bytes_max }
    }

    /// Charges the watchers and leases of all calls to one holder. Its eviction must close the connection.
    pub(crate) fn charge_to(&mut self, holder: LastingHolder) {
        self.channel.holder = Some(SharedHolder::new(holder));
    }

    /// Answers a request for this path.
    pub(crate) async fn respond(
        &self,
        path: &str,
        head: &Parts,
        body: &mut RequestBody,
    ) -> Response<ResponseBody> {
        self.call(path, head, body)
            .await
            .unwrap_or_else(|status| errors::response(&status).map(ResponseBody::Whole))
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

        let reader = Reader { method, memory: self.memory.clone(), json_bytes_max: self.json_bytes_max };
        let (replies, requests) = if method.client_streams {
            // The task takes the client's input while this call waits for a pipe.
            let (hand_over, opened) = oneshot::channel();
            let mut task = Forwarding::new();
            task.spawn_local(reader.send_all(std::mem::take(body), opened));

            let (requests, replies) = self.channel.open(&method.path, metadata).await?;
            // If the task has failed, the response reports that.
            let _ = hand_over.send(requests);
            (replies, Some(task))
        } else {
            let request = reader.single(body).await?;
            let (requests, replies) = self.channel.open(&method.path, metadata).await?;
            requests.send_only(request)?;
            (replies, None)
        };
        Ok(Responses::new(method, self.memory.clone(), replies, requests).respond().await)
    }
}

/// Adds the headers of a successful call.
fn success(body: ResponseBody) -> Response<ResponseBody> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    response.headers_mut().insert(GRPC_CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}
