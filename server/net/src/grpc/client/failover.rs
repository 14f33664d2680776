//! A [`Channel`] with a time limit for every step, for discovery, joining and trace export.
//!
//! If a request fails on one endpoint, the client sends it to the next, so requests must be idempotent. Streams are
//! not resumed: if one breaks, its reader must open another.

use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use prost::Message;
use tokio::task::JoinSet;
use tokio::time::timeout;
use trilith_rpc::status::{Code, DEADLINE_EXCEEDED, Status};

use super::{
    Channel, ChannelOptions, Dialer, Endpoint, Keepalive, Receiver, Settings, Subchannel, unavailable,
};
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
    connector: Connector,
    /// The error says why no endpoint is valid.
    channel: Result<Arc<Channel>, Status>,
    /// The search in progress. It outlasts a request, whose time limit may be too short to reach a working endpoint.
    search: JoinSet<Result<Arc<Subchannel>, Status>>,
}

async fn with_timeout<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    timeout(limit, call).await.map_err(|_| DEADLINE_EXCEEDED)?
}

impl Client {
    /// Creates a client. It connects with its first request.
    pub fn new(options: Options) -> Client {
        let connector = Connector::new(options.tls.clone(), Handshakes::default());
        let keepalive = Keepalive {
            interval: options.keepalive_time,
            timeout: options.keepalive_timeout,
            without_calls: false,
        };
        let dialer = Dialer {
            connector: connector.clone(),
            settings: Settings {
                keepalive: Some(keepalive),
                receive_limit: RESPONSE_BYTES_MAX,
                ..Settings::default()
            },
            socket_timeout: None,
            write_timeout: Some(options.request_timeout),
        };

        let mut parsed = options.endpoints.iter().map(|name| Endpoint::parse(name, options.secure));
        let (probe_timeout, user) = (options.dial_timeout, options.user.clone());
        let login_timeout = Some(probe_timeout);
        let channel_options =
            ChannelOptions { dialer, probe_timeout, user, login_timeout, ..Default::default() };
        let channel = Channel::new(parsed.clone().flatten().collect(), channel_options)
            .ok_or_else(|| unavailable(parsed.find_map(Result::err).as_deref().unwrap_or("no endpoint")));
        Client { options, connector, channel, search: JoinSet::new() }
    }

    /// Checks the TLS files and the credentials, so that errors in them are reported at once. Connects only if there
    /// are credentials.
    pub async fn sign_in(&mut self) -> Result<(), Status> {
        if self.options.secure {
            let invalid =
                |error: std::io::Error| Status { code: Code::Unknown, message: error.to_string().into() };
            self.connector.check().map_err(invalid)?;
        }
        if self.options.user.is_none() {
            return Ok(());
        }
        let limit = self.options.dial_timeout;
        with_timeout(limit, self.connect()).await.map(drop)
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
            self.disconnect();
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
            let subchannel = self.connect().await?;
            let attempt = async {
                let (sender, receiver) = subchannel.open(path, HeaderMap::new())?;
                sender.send_only(request.encode_to_vec().into())?;
                receiver.single().await
            };
            outcome = attempt.await;

            match &outcome {
                Err(error) if matches!(error.code, Code::Unavailable | Code::Unauthenticated) => {
                    self.disconnect();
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
            let (mut sender, mut receiver) = self.connect().await?.open(path, HeaderMap::new())?;
            // Does not half-close the call, because a server may then end it.
            sender.send(first).await?;
            receiver.headers().await;
            Ok(receiver)
        });
        opened.await
    }

    /// Closes the connection. The next request goes to another endpoint.
    pub fn disconnect(&mut self) {
        if let Ok(channel) = &self.channel
            && let Some(connection) = channel.abandon_current("disconnected")
        {
            connection.abort();
        }
    }

    async fn connect(&mut self) -> Result<Arc<Subchannel>, Status> {
        // The result of a search that has ended since the last request may be out of date.
        if self.search.try_join_next().is_some() || self.search.is_empty() {
            let channel = self.channel.clone()?;
            self.search.spawn(async move { channel.connect().await });
        }
        self.search.join_next().await.expect("a search is in progress").map_err(Status::internal)?
    }
}
