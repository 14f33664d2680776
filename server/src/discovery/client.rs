//! A small gRPC client with several endpoints, one connection at a time, and a time limit for every step.
//!
//! If a request fails on one endpoint, the client sends it to the next, so requests must be idempotent. Streams are
//! not resumed: if one breaks, its reader must open another.

use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use h2::{Ping, PingPong, RecvStream, SendStream};
use http::{HeaderMap, Request};
use prost::Message;
use tokio::time::{sleep, timeout};
use trilith_member::status::{AUTH_NOT_ENABLED, Code, Status};
use trilith_proto::etcdserverpb as pb;

use crate::config::discovery::Service;
use crate::grpc_frame::{Frames, HEADER_BYTES};
use crate::percent;
use crate::tls::{Connector, Handshakes};

/// Shortest interval between two pings. Servers close the connections of clients that ping more often.
const MIN_PING_INTERVAL: Duration = Duration::from_secs(10);
/// Largest message that the client accepts.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// The endpoints of a service, and the connection to one of them.
pub(crate) struct Client<'a> {
    service: &'a Service,
    dialer: Connector,
    connection: Option<Connection>,
    /// The endpoint to try first.
    next: usize,
}

struct Connection {
    requests: SendRequest<Bytes>,
    pings: PingPong,
    /// The authentication token, if the client has credentials.
    token: Option<String>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A call with a stream of answers.
pub(super) struct Stream {
    frames: Frames,
    responses: RecvStream,
    /// The sending side. It stays open, because a server ends the call when the client closes it.
    _requests: SendStream<Bytes>,
}

fn deadline_exceeded() -> Status {
    Status::new(Code::DeadlineExceeded, "context deadline exceeded")
}

async fn with_timeout<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    timeout(limit, call).await.map_err(|_| deadline_exceeded())?
}

fn unavailable(error: impl std::fmt::Display) -> Status {
    Status { code: Code::Unavailable, message: error.to_string().into() }
}

impl<'a> Client<'a> {
    pub(crate) fn new(service: &'a Service) -> Client<'a> {
        let dialer = Connector::new(service.tls.clone(), Handshakes::default());
        Client { service, dialer, connection: None, next: 0 }
    }

    /// Checks the TLS files and the credentials, so that errors in them are reported at once. Connects only if there
    /// are credentials.
    pub(super) async fn sign_in(&mut self) -> Result<(), Status> {
        if self.service.secure {
            let invalid =
                |error: std::io::Error| Status { code: Code::Unknown, message: error.to_string().into() };
            self.dialer.check().map_err(invalid)?;
        }
        if self.service.user.is_none() {
            return Ok(());
        }
        let limit = self.service.dial_timeout;
        with_timeout(limit, self.connect_any()).await
    }

    /// Sends a unary request to the endpoints in turn, until one answers.
    pub(crate) async fn call<R: Message + Default>(
        &mut self,
        path: &str,
        request: &impl Message,
    ) -> Result<R, Status> {
        let limit = self.service.request_timeout;
        let response = with_timeout(limit, self.call_any(path, request)).await;
        if response.is_err() {
            self.connection = None;
        }
        response
    }

    async fn call_any<R: Message + Default>(
        &mut self,
        path: &str,
        request: &impl Message,
    ) -> Result<R, Status> {
        let mut outcome = Err(unavailable("no endpoint"));
        for _ in 0..self.service.endpoints.len() {
            outcome = match self.connect_any().await {
                Ok(()) => match &self.connection {
                    Some(connection) => connection.call(path, request).await,
                    None => outcome,
                },
                Err(error) => return Err(error),
            };
            match &outcome {
                Err(error) if matches!(error.code, Code::Unavailable | Code::Unauthenticated) => {
                    self.connection = None;
                }
                _ => break,
            }
        }
        outcome
    }

    /// Opens a stream, and sends its first message.
    pub(super) async fn open(&mut self, path: &str, first: &impl Message) -> Result<Stream, Status> {
        let limit = self.service.request_timeout;
        let opened = with_timeout(limit, async {
            self.connect_any().await?;
            match &self.connection {
                Some(connection) => connection.open(path, first, false).await,
                None => Err(unavailable("no endpoint")),
            }
        });
        opened.await
    }

    /// Waits for the next message of a stream. Pings the server if the connection is idle.
    pub(super) async fn next<R: Message + Default>(&mut self, stream: &mut Stream) -> Result<R, Status> {
        let interval = self.service.keepalive_time.max(MIN_PING_INTERVAL);
        let Some(connection) = &mut self.connection else { return Err(unavailable("no connection")) };
        loop {
            tokio::select! {
                message = stream.next() => return message,
                () = sleep(interval) => {
                    let pong = timeout(self.service.keepalive_timeout, connection.pings.ping(Ping::opaque()));
                    if !pong.await.is_ok_and(|pong| pong.is_ok()) {
                        return Err(unavailable("keepalive ping failed to receive ACK within timeout"));
                    }
                }
            }
        }
    }

    /// Closes the connection. The next request goes to another endpoint.
    pub(super) fn disconnect(&mut self) {
        self.connection = None;
    }

    /// Connects if there is no connection. Tries each endpoint once.
    async fn connect_any(&mut self) -> Result<(), Status> {
        if self.connection.is_some() {
            return Ok(());
        }
        let mut last = unavailable("no endpoint");
        for _ in 0..self.service.endpoints.len() {
            let endpoint = &self.service.endpoints[self.next % self.service.endpoints.len()];
            self.next += 1;
            let Ok(connected) = timeout(self.service.dial_timeout, self.connect(endpoint)).await else {
                last = deadline_exceeded();
                continue;
            };
            match connected {
                Ok(connection) => {
                    self.connection = Some(connection);
                    return Ok(());
                }
                // Wrong credentials are wrong at every endpoint.
                Err(error) if error.code != Code::Unavailable => return Err(error),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    async fn connect(&self, endpoint: &str) -> Result<Connection, Status> {
        let url = self.service.url(endpoint).map_err(unavailable)?;
        let (limit, stall) = (self.service.dial_timeout, self.service.request_timeout);
        let stream = self.dialer.dial(&url, limit, stall).await.map_err(unavailable)?;
        let (requests, mut connection) = h2::client::handshake(stream).await.map_err(unavailable)?;
        let pings = connection.ping_pong().ok_or_else(|| unavailable("no pings"))?;
        let task = tokio::spawn(async move {
            // Requests fail when the connection ends, so its error is not needed.
            let _ = connection.await;
        });
        let mut connection = Connection { requests, pings, token: None, task };
        if let Some((name, password)) = &self.service.user {
            let request = pb::AuthenticateRequest { name: name.clone(), password: password.clone() };
            let response: Result<pb::AuthenticateResponse, Status> =
                connection.call("/etcdserverpb.Auth/Authenticate", &request).await;
            connection.token = match response {
                Ok(response) => Some(response.token),
                // Without authentication, the server accepts all clients.
                Err(error) if error == AUTH_NOT_ENABLED => None,
                Err(error) => return Err(error),
            };
        }
        Ok(connection)
    }
}

impl Connection {
    async fn call<R: Message + Default>(&self, path: &str, request: &impl Message) -> Result<R, Status> {
        let mut stream = self.open(path, request, true).await?;
        let response = stream.next().await?;
        match stream.next::<R>().await {
            Err(status) if status.code == Code::Ok => Ok(response),
            Err(status) => Err(status),
            Ok(_) => Err(unavailable("more than one answer to a request")),
        }
    }

    async fn open(&self, path: &str, first: &impl Message, last: bool) -> Result<Stream, Status> {
        let mut head = Request::post(format!("http://discovery{path}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        if let Some(token) = &self.token {
            head = head.header("token", token);
        }
        let head = head.body(()).map_err(unavailable)?;
        let mut requests = self.requests.clone().ready().await.map_err(unavailable)?;
        let (response, mut send) = requests.send_request(head, false).map_err(unavailable)?;
        // h2 buffers what exceeds the flow-control window. These messages are small.
        send.send_data(framed(first), last).map_err(unavailable)?;
        let response = response.await.map_err(unavailable)?;
        if !response.status().is_success() {
            return Err(unavailable(format_args!("unexpected HTTP status code {}", response.status())));
        }
        if response.headers().contains_key("grpc-status") {
            return Err(status_of(response.headers()));
        }
        Ok(Stream {
            frames: Frames::new(RESPONSE_BYTES_MAX),
            responses: response.into_body(),
            _requests: send,
        })
    }
}

impl Stream {
    /// Waits for the next message. At the end of the stream, the error is the call's status, even if that is `Ok`.
    async fn next<R: Message + Default>(&mut self) -> Result<R, Status> {
        loop {
            if let Some(bytes) = self.frames.take()? {
                return R::decode(bytes).map_err(unavailable);
            }
            match self.responses.data().await {
                Some(chunk) => {
                    let chunk = chunk.map_err(unavailable)?;
                    self.responses.flow_control().release_capacity(chunk.len()).map_err(unavailable)?;
                    self.frames.push(chunk);
                }
                None => {
                    let trailers = self.responses.trailers().await.map_err(unavailable)?;
                    return Err(status_of(&trailers.unwrap_or_default()));
                }
            }
        }
    }
}

fn framed(message: &impl Message) -> Bytes {
    let body = message.encode_to_vec();
    let mut bytes = Vec::with_capacity(HEADER_BYTES + body.len());
    bytes.push(0);
    bytes.extend_from_slice(&(body.len() as u32).to_be_bytes());
    bytes.extend_from_slice(&body);
    bytes.into()
}

/// Parses the gRPC status in headers or trailers.
fn status_of(headers: &HeaderMap) -> Status {
    let code = headers.get("grpc-status").and_then(|value| value.to_str().ok()?.parse::<u8>().ok());
    let message = headers.get("grpc-message").map_or(&b""[..], |value| value.as_bytes());
    let code = code.and_then(Code::from_number).unwrap_or(Code::Unknown);
    Status { code, message: percent::decode(message).into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statuses_are_parsed_from_headers() {
        let mut headers = HeaderMap::new();
        assert_eq!(status_of(&headers).code, Code::Unknown);
        headers.insert("grpc-status", "14".parse().unwrap());
        headers.insert("grpc-message", "no%20leader".parse().unwrap());
        assert_eq!(status_of(&headers), Status::new(Code::Unavailable, "no leader"));
    }
}
