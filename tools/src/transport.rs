//! Opens connections to endpoints: over TCP, an HTTP proxy or a Unix socket, with or without TLS.
//!
//! Endpoints with the scheme `https` or `unixs` use TLS, and those with `http` do not. All others use TLS if a TLS
//! flag is set. Certificates are verified by `trilith-tls`, as in the server: rustls's own verifier accepts fewer
//! certificates than etcd.

use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use http::Uri;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::oneshot;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;
use tonic::body::Body;
use trilith_dns::{HttpProxy, Protocol};
use trilith_gocompat::pflag::FlagSet;
use trilith_tls::{Settings, Source, error_text};

use crate::exit::Failure;

/// The frame type SETTINGS of HTTP/2.
const SETTINGS_FRAME: u8 = 4;
const PREFACE_ERROR: &str = "error reading server preface";
/// The largest window. Those of the streams bound the memory, and a few streams that are not read must not block the
/// other calls of their connection.
const CONNECTION_WINDOW_BYTES: u32 = i32::MAX as u32;

/// The TLS settings from the flags.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tls {
    settings: Settings,
    /// Whether endpoints use TLS if their scheme does not decide it.
    by_default: bool,
    /// The name that certificates must be valid for. If it is empty, this is the host name of the endpoint.
    server_name: String,
    /// Built when the first endpoint needs it.
    config: OnceLock<Arc<ClientConfig>>,
}

impl Tls {
    /// Reads `--cacert`, `--cert` and `--key`, and further TLS flags as far as the tool has them.
    ///
    /// # Errors
    /// Code 128: a file cannot be used.
    pub(crate) fn from_flags(flags: &FlagSet) -> Result<Tls, Failure> {
        Tls::from_prefixed_flags(flags, "")
    }

    /// Like [`Tls::from_flags`], for flags whose names begin with `prefix`.
    pub(crate) fn from_prefixed_flags(flags: &FlagSet, prefix: &str) -> Result<Tls, Failure> {
        let path = |name: &str| PathBuf::from(flags.string(&format!("{prefix}{name}")));
        let is = |name: &str, value: bool| {
            let name = format!("{prefix}{name}");
            flags.has(&name) && flags.bool(&name) == value
        };

        let settings = Settings {
            cert_file: path("cert"),
            key_file: path("key"),
            trusted_ca_file: path("cacert"),
            insecure_skip_verify: is("insecure-skip-tls-verify", true),
            alpn: vec![b"h2".to_vec()],
            ..Settings::default()
        };

        let has_files = !settings.is_empty() || !settings.trusted_ca_file.as_os_str().is_empty();
        let secure_transport = is("insecure-transport", false);
        // Endpoints from DNS must have a certificate for the queried domain, unless insecure discovery is allowed. DNS
        // answers could be forged.
        let secure_discovery = is("insecure-discovery", false);
        let server_name =
            if secure_discovery { flags.string("discovery-srv").to_owned() } else { String::new() };
        let by_default =
            has_files || secure_transport || settings.insecure_skip_verify || !server_name.is_empty();

        let tls = Tls { settings, by_default, server_name, config: OnceLock::new() };
        // Loads the TLS files now, so that an unusable one is reported before any connection.
        if by_default {
            tls.config()?;
        }
        Ok(tls)
    }

    /// The certificates, and whether endpoints without a scheme use them.
    pub(crate) fn settings(&self) -> (Settings, bool) {
        (self.settings.clone(), self.by_default)
    }

    fn config(&self) -> Result<Arc<ClientConfig>, Failure> {
        if let Some(config) = self.config.get() {
            return Ok(config.clone());
        }
        let source = Source::open(self.settings.clone()).map_err(Failure::bad_args)?;
        Ok(self.config.get_or_init(|| source.current(Instant::now()).client).clone())
    }

    /// Parses an endpoint of the command line.
    ///
    /// # Errors
    /// Code 128: the endpoint is invalid, or a TLS file cannot be used.
    pub(crate) fn target(&self, endpoint: &str, keep_alive: KeepAlive) -> Result<DialTarget, Failure> {
        let refuse = |reason: &str| Failure::bad_args(format_args!("endpoint {endpoint:?}: {reason}"));
        let (scheme, rest) = split_scheme(endpoint);
        let (secure, address) = match scheme.as_str() {
            "" => (self.by_default, Address::tcp(rest)),
            "http" => (false, Address::tcp(rest)),
            "https" => (true, Address::tcp(rest)),
            "unix" => (self.by_default, Address::unix(rest)),
            "unixs" => (true, Address::unix(rest)),
            _ => return Err(refuse(&format!("the scheme {scheme} is not supported"))),
        };

        let scheme = if secure { "https" } else { "http" };
        let authority = match &address {
            Address::Tcp(authority) => authority,
            Address::Unix(_) => "localhost",
        };
        let origin = Uri::try_from(format!("{scheme}://{authority}"));
        let origin = origin.map_err(|error| refuse(&error.to_string()))?;
        let Some(host) = origin.host().filter(|host| !host.is_empty()) else {
            return Err(refuse("no host"));
        };

        let tls = match secure {
            true => {
                let name = match self.server_name.as_str() {
                    "" => address.server_name(host),
                    name => name,
                };
                let name = ServerName::try_from(name.to_owned());
                let name = name.map_err(|error| refuse(&error.to_string()))?;
                Some((name, self.config()?))
            }
            false => None,
        };

        Ok(DialTarget { name: endpoint.to_owned(), origin, keep_alive, dialer: Dialer { address, tls } })
    }
}

/// Splits an endpoint into its scheme, in lower case or empty, and its address.
fn split_scheme(endpoint: &str) -> (String, &str) {
    // Three slashes (`unix:///run/a`) make an absolute path. Paths also follow a single colon.
    let with_path = || endpoint.split_once(':').filter(|(scheme, _)| ["unix", "unixs"].contains(scheme));
    let (scheme, rest) = endpoint.split_once("://").or_else(with_path).unwrap_or(("", endpoint));
    (scheme.to_ascii_lowercase(), rest)
}

#[derive(Clone, Debug)]
enum Address {
    /// A host and a port. A path after them is ignored.
    Tcp(String),
    Unix(PathBuf),
}

impl Address {
    /// As in Go, a port without a host means this machine.
    fn tcp(text: &str) -> Address {
        Address::Tcp(if text.starts_with(':') { format!("127.0.0.1{text}") } else { text.to_owned() })
    }

    fn unix(path: &str) -> Address {
        Address::Unix(PathBuf::from(path))
    }

    /// The name that the server's certificate must be valid for: the host, or for Unix sockets, as in etcd, the file
    /// name up to a colon.
    fn server_name<'a>(&'a self, host: &'a str) -> &'a str {
        match self {
            Address::Tcp(_) => without_brackets(host),
            Address::Unix(path) => {
                let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
                name.split_once(':').map_or(name, |(name, _)| name)
            }
        }
    }
}

/// The HTTP/2 pings that detect a dead connection while a request is open.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeepAlive {
    pub(crate) interval: Duration,
    pub(crate) timeout: Duration,
}

/// A parsed endpoint that can be connected to.
#[derive(Clone, Debug)]
pub(crate) struct DialTarget {
    /// The endpoint as the user wrote it.
    pub(crate) name: String,
    /// The scheme and authority of requests.
    pub(crate) origin: Uri,
    keep_alive: KeepAlive,
    dialer: Dialer,
}

impl DialTarget {
    #[cfg(test)]
    pub(crate) fn uri(&self) -> String {
        match &self.dialer.address {
            Address::Tcp(_) => self.origin.to_string(),
            Address::Unix(path) => format!("{}{}", self.origin, path.display()),
        }
    }

    pub(crate) fn is_unix(&self) -> bool {
        matches!(self.dialer.address, Address::Unix(_))
    }

    /// Connects, and waits for the server's first bytes: a load balancer without a backend also accepts connections,
    /// but then closes them. The error says why there is no connection.
    pub(crate) async fn connect(&self) -> Result<SendRequest<Body>, String> {
        self.connect_with(None).await
    }

    /// Like [`DialTarget::connect`], but also reaches a stalled member, which closes the connection of a client that
    /// waits for its preface.
    pub(crate) async fn connect_even_if_stalled(&self) -> Result<SendRequest<Body>, String> {
        match self.connect().await {
            Err(error) if error.starts_with(PREFACE_ERROR) => {
                let request = http::Request::options(self.origin.clone()).body(Body::empty());
                self.connect_with(request.ok()).await.map_err(|_| error)
            }
            connected => connected,
        }
    }

    /// Sends `first` without waiting for the server's preface, and ignores the response.
    async fn connect_with(&self, first: Option<http::Request<Body>>) -> Result<SendRequest<Body>, String> {
        let (report, preface) = oneshot::channel();
        let stream = self.dialer.clone().connect(&self.origin).await.map_err(|error| root_cause(&error))?;

        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .keep_alive_interval(self.keep_alive.interval)
            .keep_alive_timeout(self.keep_alive.timeout);
        let stream = TokioIo::new(PrefaceCheck { stream, report: Some(report) });
        let (mut sender, connection) = builder.handshake(stream).await.map_err(|error| root_cause(&error))?;
        tokio::spawn(connection);
        if let Some(request) = first {
            tokio::spawn(sender.send_request(request));
        }

        let preface_error = |reason: &str| format!("{PREFACE_ERROR}: {reason}");
        match preface.await {
            Ok(Ok(())) => Ok(sender),
            Ok(Err(reason)) => Err(preface_error(&reason)),
            Err(_) => Err(preface_error("the connection ended")),
        }
    }
}

/// The text of the innermost error: only that one says why a connection failed.
pub(crate) fn root_cause(mut error: &(dyn std::error::Error + 'static)) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    match error.downcast_ref::<io::Error>() {
        // Scripts search for Go's spelling, such as `connection refused`.
        Some(error) if error.raw_os_error().is_some() => error.to_string().to_lowercase(),
        Some(error) => error_text(error),
        None => error.to_string(),
    }
}

/// A stream that reports once, after its first read, whether the server speaks HTTP/2.
struct PrefaceCheck {
    stream: Box<dyn Stream>,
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
                (Err(error), _) => Err(root_cause(error)),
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
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, data));
        self.defer_error(written, data.len())
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = ready!(Pin::new(&mut self.stream).poll_flush(cx));
        self.defer_error(flushed, ())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[derive(Clone, Debug)]
struct Dialer {
    address: Address,
    tls: Option<(ServerName<'static>, Arc<ClientConfig>)>,
}

impl Dialer {
    async fn connect(self, uri: &Uri) -> io::Result<Box<dyn Stream>> {
        match self.address {
            Address::Tcp(_) => handshake(self.tls, connect_tcp(uri, Protocol::Grpc).await?.0).await,
            Address::Unix(path) => handshake(self.tls, UnixStream::connect(path).await?).await,
        }
    }
}

/// Connects to the host of a URI. Also returns the proxy, if the environment selects one.
pub(crate) async fn connect_tcp(uri: &Uri, protocol: Protocol) -> io::Result<(TcpStream, Option<HttpProxy>)> {
    let host = without_brackets(uri.host().unwrap_or_default());
    let port = uri.port_u16().unwrap_or(if uri.scheme_str() == Some("https") { 443 } else { 80 });
    let proxy = HttpProxy::for_target(protocol, host, port);
    let socket = match &proxy {
        Some(proxy) => Box::pin(proxy.connect(TcpStream::connect(proxy.address()))).await?,
        None => TcpStream::connect((host, port)).await?,
    };
    socket.set_nodelay(true)?;
    Ok((socket, proxy))
}

fn without_brackets(host: &str) -> &str {
    host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host)
}

async fn handshake(
    tls: Option<(ServerName<'static>, Arc<ClientConfig>)>,
    socket: impl Stream + 'static,
) -> io::Result<Box<dyn Stream>> {
    let Some((name, config)) = tls else { return Ok(Box::new(socket)) };
    let connected = TlsConnector::from(config).connect(name, socket).await;
    let stream = connected.map_err(|error| {
        io::Error::new(error.kind(), format!("authentication handshake failed: {}", error_text(&error)))
    })?;
    Ok(Box::new(stream))
}

/// A TCP, Unix or TLS connection.
trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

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
        let minute = Duration::from_secs(60);
        let target =
            Tls::default().target(&endpoint, KeepAlive { interval: minute, timeout: minute }).unwrap();
        tokio::join!(server, target.connect()).1.map(drop)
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
