//! A client with several endpoints, one connection at a time, and a time limit for every step.
//!
//! If a request fails on one endpoint, the client sends it to the next, so requests must be idempotent. Streams are
//! not resumed: if one breaks, its reader must open another.

use std::time::Duration;

use http::HeaderMap;
use prost::Message;
use tokio::time::timeout;
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::status::{AUTH_NOT_ENABLED, Code, Status};

use super::{Keepalive, Receiver, Settings, endpoint, unavailable};
use crate::outbound::proxy_for_grpc;
use crate::tls::{Connector, Handshakes};

/// Largest message that the client accepts.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// Where and how to connect. It has no `Debug`, because it may hold a password.
pub struct Options {
    /// URLs or `host:port`; tried in turn.
    pub endpoints: Vec<String>,
    /// Whether to use TLS for endpoints without a scheme.
    pub secure: bool,
    /// Certificate, key and certificate authorities.
    pub tls: trilith_tls::Settings,
    /// Time limit for connecting to one endpoint.
    pub dial_timeout: Duration,
    /// Time limit for one request.
    pub request_timeout: Duration,
    /// Time without data after which the client pings the server.
    pub keepalive_time: Duration,
    /// Time limit for the acknowledgement of a ping.
    pub keepalive_timeout: Duration,
    /// User name and password, if the server requires authentication.
    pub user: Option<(String, String)>,
}

/// The endpoints of a service, and the connection to one of them.
pub struct Client {
    options: Options,
    dialer: Connector,
    connection: Option<Connection>,
    /// The endpoint to try first.
    next: usize,
}

struct Connection {
    grpc: super::Connection,
    /// The authentication token, if the client has credentials.
    metadata: HeaderMap,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.grpc.abort();
    }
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

impl Client {
    /// Creates a client. It connects with its first request.
    pub fn new(options: Options) -> Client {
        let dialer = Connector::new(options.tls.clone(), Handshakes::default());
        Client { options, dialer, connection: None, next: 0 }
    }

    /// Checks the TLS files and the credentials, so that errors in them are reported at once. Connects only if there
    /// are credentials.
    pub async fn sign_in(&mut self) -> Result<(), Status> {
        if self.options.secure {
            let invalid =
                |error: std::io::Error| Status { code: Code::Unknown, message: error.to_string().into() };
            self.dialer.check().map_err(invalid)?;
        }
        if self.options.user.is_none() {
            return Ok(());
        }
        let limit = self.options.dial_timeout;
        with_timeout(limit, self.connect_any()).await
    }

    /// Sends a unary request to the endpoints in turn, until one answers.
    pub async fn call<R: Message + Default>(
        &mut self,
        path: &str,
        request: &impl Message,
    ) -> Result<R, Status> {
        let limit = self.options.request_timeout;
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
        for _ in 0..self.options.endpoints.len() {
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
    pub async fn open(&mut self, path: &str, first: &impl Message) -> Result<Receiver, Status> {
        let limit = self.options.request_timeout;
        let opened = with_timeout(limit, async {
            self.connect_any().await?;
            match &self.connection {
                Some(connection) => connection.open(path, first).await,
                None => Err(unavailable("no endpoint")),
            }
        });
        opened.await
    }

    /// Closes the connection. The next request goes to another endpoint.
    pub fn disconnect(&mut self) {
        self.connection = None;
    }

    /// Connects if there is no connection. Tries each endpoint once.
    async fn connect_any(&mut self) -> Result<(), Status> {
        if self.connection.is_some() {
            return Ok(());
        }

        let mut last = unavailable("no endpoint");
        for _ in 0..self.options.endpoints.len() {
            let endpoint = &self.options.endpoints[self.next % self.options.endpoints.len()];
            self.next += 1;
            let Ok(connected) = timeout(self.options.dial_timeout, self.connect(endpoint)).await else {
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
        let url = endpoint::parse(endpoint, self.options.secure).map_err(unavailable)?;
        let (limit, stall) = (self.options.dial_timeout, self.options.request_timeout);
        let proxy = proxy_for_grpc(&url);
        let stream = self.dialer.dial(&url, proxy.as_ref(), limit, stall).await.map_err(unavailable)?;

        let keepalive = Keepalive {
            interval: self.options.keepalive_time,
            timeout: self.options.keepalive_timeout,
            without_calls: false,
        };
        let settings =
            Settings { keepalive: Some(keepalive), receive_limit: RESPONSE_BYTES_MAX, ..Settings::default() };
        let grpc = super::Connection::start(stream, Some(&url), settings).await?;
        let mut connection = Connection { grpc, metadata: HeaderMap::new() };

        if let Some((name, password)) = &self.options.user {
            let request = pb::AuthenticateRequest { name: name.clone(), password: password.clone() };
            let response: Result<pb::AuthenticateResponse, Status> =
                connection.call("/etcdserverpb.Auth/Authenticate", &request).await;
            match response {
                Ok(response) => {
                    connection.metadata.insert("token", response.token.parse().map_err(unavailable)?);
                }
                // Without authentication, the server accepts all clients.
                Err(error) if error == AUTH_NOT_ENABLED => {}
                Err(error) => return Err(error),
            }
        }
        Ok(connection)
    }
}

impl Connection {
    async fn call<R: Message + Default>(&self, path: &str, request: &impl Message) -> Result<R, Status> {
        let (sender, receiver) = self.grpc.open(path, self.metadata.clone())?;
        sender.send_only(request.encode_to_vec().into())?;
        receiver.single().await
    }

    /// Does not half-close the call, because a server may then end it.
    async fn open(&self, path: &str, first: &impl Message) -> Result<Receiver, Status> {
        let (mut sender, mut receiver) = self.grpc.open(path, self.metadata.clone())?;
        sender.send(first).await?;
        receiver.headers().await;
        Ok(receiver)
    }
}
