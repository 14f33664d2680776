//! Opens a connection to an endpoint: over TCP, an HTTP proxy or a Unix socket, with or without TLS.
//!
//! A dial succeeds only when the server has sent its HTTP/2 preface. A load balancer without a backend also accepts
//! connections, and so does a stalled member, but both then close them. Errors have Go's wording.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http::uri::Authority;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;
use tokio::time::timeout;
use trilith_rpc::url::Url;
use trilith_tls::error_text;

use super::connection::{Connection, Settings};
use super::endpoint;
use crate::outbound::{self, proxy_for_grpc};
use crate::tls::{Connector, Stream};

/// The frame type SETTINGS of HTTP/2.
const SETTINGS_FRAME: u8 = 4;
const PREFACE_ERROR: &str = "error reading server preface";

/// A parsed endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The endpoint as the user wrote it.
    pub name: String,
    /// The address to dial.
    pub url: Url,
    /// The authority of requests. `None` derives it from `url`.
    pub authority: Option<Authority>,
}

impl Endpoint {
    /// See [`endpoint::parse`].
    pub fn parse(name: &str, secure: bool) -> Result<Endpoint, String> {
        Ok(Endpoint { name: name.to_owned(), url: endpoint::parse(name, secure)?, authority: None })
    }
}

/// How to connect to any endpoint of a service.
#[derive(Clone, Debug, Default)]
pub struct Dialer {
    /// Performs the TLS handshakes. It must offer the protocol `h2`.
    pub connector: Connector,
    /// The limits of each connection.
    pub settings: Settings,
    /// Time limit for opening the socket.
    pub socket_timeout: Option<Duration>,
    /// A connection fails when it cannot be written for this long.
    pub write_timeout: Option<Duration>,
}

impl Dialer {
    /// Connects. `even_if_stalled` also reaches a stalled member, which still serves `endpoint status` and `defrag`.
    pub(super) async fn dial(
        &self,
        endpoint: &Endpoint,
        even_if_stalled: bool,
    ) -> Result<Connection, String> {
        match self.connect(endpoint, false).await {
            Err(error) if even_if_stalled && error.starts_with(PREFACE_ERROR) => {
                self.connect(endpoint, true).await.map_err(|_| error)
            }
            connected => connected,
        }
    }

    /// A stalled member sends its preface only to a client that `asks_first`.
    async fn connect(&self, endpoint: &Endpoint, asks_first: bool) -> Result<Connection, String> {
        let (report, preface) = oneshot::channel();
        let stream = PrefaceCheck { stream: self.open_stream(&endpoint.url).await?, report: Some(report) };
        let started = Connection::start(stream, Some(&endpoint.url), self.settings.clone()).await;
        let mut connection = started.map_err(|status| status.to_string())?;
        if let Some(authority) = &endpoint.authority {
            connection.authority = authority.clone();
        }

        let _request = asks_first.then(|| connection.request_options());
        match preface.await.unwrap_or_else(|_| Err("the connection ended".to_owned())) {
            Ok(()) => Ok(connection),
            Err(reason) => Err(format!("{PREFACE_ERROR}: {reason}")),
        }
    }

    async fn open_stream(&self, url: &Url) -> Result<Stream, String> {
        let (proxy, limit) = (proxy_for_grpc(url), self.socket_timeout.unwrap_or(Duration::MAX));
        let opened = timeout(limit, outbound::connect(url, proxy.as_ref(), None)).await;
        let mut socket = opened.map_err(|_| "timed out")?.map_err(|error| describe(&error))?;
        if let Some(limit) = self.write_timeout {
            socket = socket.with_write_timeout(limit);
        }

        if !url.is_tls() {
            return Ok(socket.into());
        }
        let secured = self.connector.connect(url.host(), socket).await;
        secured.map_err(|error| format!("authentication handshake failed: {error}"))
    }
}

fn describe(error: &io::Error) -> String {
    // Scripts search for Go's spelling, such as `connection refused`.
    if error.raw_os_error().is_some() { error.to_string().to_lowercase() } else { error_text(error) }
}

/// A stream that reports once, after its first read, whether the server speaks HTTP/2.
struct PrefaceCheck {
    stream: Stream,
    report: Option<oneshot::Sender<Result<(), String>>>,
}

impl PrefaceCheck {
    /// Hides write errors before the first read. With TLS 1.3, a server rejects a certificate after the handshake: a
    /// write then sees only a broken pipe, while the read gets the alert with the cause.
    fn defer_error<T>(&self, written: io::Result<T>, success: T) -> Poll<io::Result<T>> {
        Poll::Ready(if self.report.is_some() { written.or(Ok(success)) } else { written })
    }
}

impl AsyncRead for PrefaceCheck {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buf.filled().len();
        let read = ready!(Pin::new(&mut this.stream).poll_read(cx, buf));
        if let Some(report) = this.report.take() {
            let outcome = match (&read, &buf.filled()[before..]) {
                (Err(error), _) => Err(describe(error)),
                (Ok(()), []) => Err("EOF".to_owned()),
                // The fourth byte of a frame is its type. A server must send SETTINGS first.
                (Ok(()), [_, _, _, kind, ..]) if *kind != SETTINGS_FRAME => {
                    Err("this is not HTTP/2".to_owned())
                }
                (Ok(()), _) => Ok(()),
            };
            // Fails if the caller's deadline has passed.
            let _ = report.send(outcome);
        }
        Poll::Ready(read)
    }
}

impl AsyncWrite for PrefaceCheck {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, parts));
        self.defer_error(written, parts.iter().map(|part| part.len()).sum())
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = ready!(Pin::new(&mut self.stream).poll_flush(cx));
        self.defer_error(flushed, ())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Connects to a server that answers the client's first bytes with `preface` and closes the connection.
    async fn connect_to(preface: &'static [u8]) -> Result<(), String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        let server = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            if !preface.is_empty() {
                let _ = socket.read(&mut [0; 100]).await;
                socket.write_all(preface).await.unwrap();
            }
        };
        let (dialer, endpoint) = (Dialer::default(), Endpoint::parse(&endpoint, false).unwrap());
        tokio::join!(server, Box::pin(dialer.dial(&endpoint, false))).1.map(drop)
    }

    #[tokio::test]
    async fn only_a_server_that_speaks_http_2_is_connected() {
        assert_eq!(connect_to(b"\0\0\0\x04\0\0\0\0\0").await, Ok(()));
        let preface_error = connect_to(b"").await.unwrap_err();
        assert!(preface_error.starts_with("error reading server preface: "), "{preface_error}");
        let other = connect_to(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
        assert_eq!(other, Err("error reading server preface: this is not HTTP/2".to_owned()));
    }
}
