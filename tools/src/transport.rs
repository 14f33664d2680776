//! Opens connections to endpoints: over TCP or a Unix socket, with or without TLS.
//!
//! Endpoints with the scheme `https` or `unixs` use TLS, and those with `http` do not. All others use TLS if a TLS
//! flag is set. Certificates are verified by `trilith-tls`, as in the server: rustls's own verifier accepts fewer
//! certificates than etcd.

use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Instant;

use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::oneshot;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;
use tonic::transport::{Channel, Endpoint, Uri};
use trilith_tls::{Settings, Source, words};

use crate::exit::Failure;
use crate::flags::Flags;

/// The frame type SETTINGS of HTTP/2.
const SETTINGS: u8 = 4;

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
    pub(crate) fn from_flags(flags: &Flags) -> Result<Tls, Failure> {
        let path = |name: &str| PathBuf::from(flags.text(name));
        let is_true = |name: &str| flags.has(name) && flags.bool(name);
        let settings = Settings {
            cert_file: path("cert"),
            key_file: path("key"),
            trusted_ca_file: path("cacert"),
            insecure_skip_verify: is_true("insecure-skip-tls-verify"),
            alpn: vec![b"h2".to_vec()],
            ..Settings::default()
        };
        let named = !settings.is_empty() || !settings.trusted_ca_file.as_os_str().is_empty();
        let wanted = flags.has("insecure-transport") && !flags.bool("insecure-transport");
        // Endpoints from DNS must have a certificate for the queried domain, unless insecure discovery is allowed. DNS
        // answers could be forged.
        let asked = flags.has("discovery-srv") && !flags.bool("insecure-discovery");
        let server_name = if asked { flags.text("discovery-srv").to_owned() } else { String::new() };
        let by_default = named || wanted || settings.insecure_skip_verify || !server_name.is_empty();
        let tls = Tls { settings, by_default, server_name, config: OnceLock::new() };
        if by_default {
            tls.config()?;
        }
        Ok(tls)
    }

    fn config(&self) -> Result<Arc<ClientConfig>, Failure> {
        if let Some(config) = self.config.get() {
            return Ok(config.clone());
        }
        let source = Source::open(self.settings.clone()).map_err(Failure::bad_args)?;
        Ok(self.config.get_or_init(|| source.current(Instant::now()).client).clone())
    }

    /// Parses an endpoint of the command line. `tune` sets the connection's options.
    ///
    /// # Errors
    /// Code 128: the endpoint is invalid, or a TLS file cannot be used.
    pub(crate) fn target(
        &self,
        endpoint: &str,
        tune: impl FnOnce(Endpoint) -> Endpoint,
    ) -> Result<Target, Failure> {
        let refuse = |why: &str| Failure::bad_args(format_args!("endpoint {endpoint:?}: {why}"));
        let (secure, place) = match endpoint.split_once("://") {
            Some(("http", rest)) => (false, Place::tcp(rest)),
            Some(("https", rest)) => (true, Place::tcp(rest)),
            // Three slashes (`unix:///run/a`) make an absolute path.
            Some(("unix", path)) => (self.by_default, Place::unix(path)),
            Some(("unixs", path)) => (true, Place::unix(path)),
            Some((scheme, _)) => return Err(refuse(&format!("the scheme {scheme} is not supported"))),
            None => match endpoint.split_once(':') {
                Some(("unix", path)) => (self.by_default, Place::unix(path)),
                Some(("unixs", path)) => (true, Place::unix(path)),
                _ => (self.by_default, Place::tcp(endpoint)),
            },
        };
        let scheme = if secure { "https" } else { "http" };
        let authority = match &place {
            Place::Tcp(authority) => authority,
            Place::Unix(_) => "localhost",
        };
        let inner = Endpoint::from_shared(format!("{scheme}://{authority}"));
        let inner = inner.map_err(|error| refuse(&error.to_string()))?;
        let Some(host) = inner.uri().host().filter(|host| !host.is_empty()) else {
            return Err(refuse("no host"));
        };
        let tls = match secure {
            true => {
                let name = match self.server_name.as_str() {
                    "" => place.server_name(host),
                    name => name,
                };
                let name = ServerName::try_from(name.to_owned());
                let name = name.map_err(|error| refuse(&error.to_string()))?;
                Some((name, self.config()?))
            }
            false => None,
        };
        Ok(Target { dial: Dial { place, tls }, endpoint: tune(inner) })
    }
}

#[derive(Clone, Debug)]
enum Place {
    /// A host and a port. A path after them is ignored.
    Tcp(String),
    Unix(PathBuf),
}

impl Place {
    fn tcp(text: &str) -> Place {
        Place::Tcp(text.to_owned())
    }

    fn unix(path: &str) -> Place {
        Place::Unix(PathBuf::from(path))
    }

    /// The name that the server's certificate must be valid for: the host, or for Unix sockets, as in etcd, the file
    /// name up to a colon.
    fn server_name<'a>(&'a self, host: &'a str) -> &'a str {
        match self {
            Place::Tcp(_) => host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host),
            Place::Unix(path) => {
                let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
                name.split_once(':').map_or(name, |(name, _)| name)
            }
        }
    }
}

/// A parsed endpoint that can be connected to.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    endpoint: Endpoint,
    dial: Dial,
}

impl Target {
    #[cfg(test)]
    pub(crate) fn shown(&self) -> String {
        match &self.dial.place {
            Place::Tcp(_) => self.endpoint.uri().to_string(),
            Place::Unix(path) => format!("{}{}", self.endpoint.uri(), path.display()),
        }
    }

    /// Connects, and waits for the server's first bytes: a load balancer without a backend also accepts connections,
    /// but then closes them. The error says why there is no connection.
    pub(crate) async fn connect(&self) -> Result<Channel, String> {
        let (greeted, greeting) = oneshot::channel();
        // Only the first connection reports its first bytes. The channel may reconnect later.
        let greeted = Arc::new(Mutex::new(Some(greeted)));
        let dial = self.dial.clone();
        let connector = tower::service_fn(move |uri: Uri| {
            let (dial, greeted) = (dial.clone(), greeted.clone());
            async move {
                let stream = dial.connect(&uri).await?;
                let greeted = greeted.lock().unwrap_or_else(PoisonError::into_inner).take();
                io::Result::Ok(TokioIo::new(Greeted { stream, greeted }))
            }
        });
        let channel = self.endpoint.connect_with_connector(connector).await.map_err(|error| {
            // Only the innermost error says why the connection failed.
            let mut inner: &dyn std::error::Error = &error;
            while let Some(source) = inner.source() {
                inner = source;
            }
            inner.to_string()
        })?;
        let unheard = |reason: &str| format!("error reading server preface: {reason}");
        match greeting.await {
            Ok(Ok(())) => Ok(channel),
            Ok(Err(reason)) => Err(unheard(&reason)),
            Err(_) => Err(unheard("the connection ended")),
        }
    }
}

/// A stream that reports once, after its first read, whether the server speaks HTTP/2.
struct Greeted {
    stream: Box<dyn Stream>,
    greeted: Option<oneshot::Sender<Result<(), String>>>,
}

impl AsyncRead for Greeted {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buf.filled().len();
        let read = ready!(Pin::new(&mut this.stream).poll_read(cx, buf));
        if let Some(greeted) = this.greeted.take() {
            let heard = match (&read, &buf.filled()[before..]) {
                (Err(error), _) => Err(error.to_string()),
                (Ok(()), []) => Err("EOF".to_owned()),
                // The fourth byte of a frame is its type. A server must send SETTINGS first.
                (Ok(()), [_, _, _, kind, ..]) if *kind != SETTINGS => Err("this is not HTTP/2".to_owned()),
                (Ok(()), _) => Ok(()),
            };
            // Fails if the caller's deadline has passed.
            let _ = greeted.send(heard);
        }
        Poll::Ready(read)
    }
}

impl AsyncWrite for Greeted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[derive(Clone, Debug)]
struct Dial {
    place: Place,
    tls: Option<(ServerName<'static>, Arc<ClientConfig>)>,
}

impl Dial {
    async fn connect(self, uri: &Uri) -> io::Result<Box<dyn Stream>> {
        match self.place {
            Place::Tcp(_) => {
                let host = uri.host().unwrap_or_default();
                let host = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
                let port = uri.port_u16().unwrap_or(if self.tls.is_some() { 443 } else { 80 });
                let socket = TcpStream::connect((host, port)).await?;
                socket.set_nodelay(true)?;
                shake(self.tls, socket).await
            }
            Place::Unix(path) => shake(self.tls, UnixStream::connect(path).await?).await,
        }
    }
}

async fn shake(
    tls: Option<(ServerName<'static>, Arc<ClientConfig>)>,
    socket: impl Stream + 'static,
) -> io::Result<Box<dyn Stream>> {
    let Some((name, config)) = tls else { return Ok(Box::new(socket)) };
    let shaken = TlsConnector::from(config).connect(name, socket).await;
    let stream = shaken.map_err(|error| {
        io::Error::new(error.kind(), format!("authentication handshake failed: {}", words(&error)))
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

    /// Connects to a server that answers the client's first bytes with `greeting` and closes the connection.
    async fn connect_to(greeting: &'static [u8]) -> Result<(), String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        let server = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            if !greeting.is_empty() {
                let _ = socket.read(&mut [0; 100]).await;
                socket.write_all(greeting).await.unwrap();
            }
        };
        let target = Tls::default().target(&endpoint, |inner| inner).unwrap();
        tokio::join!(server, target.connect()).1.map(drop)
    }

    #[tokio::test]
    async fn only_a_server_that_speaks_http_2_is_connected() {
        assert_eq!(connect_to(b"\0\0\0\x04\0\0\0\0\0").await, Ok(()));
        let unheard = connect_to(b"").await.unwrap_err();
        assert!(unheard.starts_with("error reading server preface: "), "{unheard}");
        let other = connect_to(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
        assert_eq!(other, Err("error reading server preface: this is not HTTP/2".to_owned()));
    }
}
