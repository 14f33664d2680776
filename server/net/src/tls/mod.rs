//! TLS handshakes for incoming client and peer connections, and for dialing peers.
//!
//! Handshakes run on a dedicated thread, so cryptography and certificate reloads delay no requests. The finished
//! stream moves to the runtime that serves it. Each handshake is limited to [`HANDSHAKE_TIMEOUT`]. On a client port it
//! counts as a connection. A peer port has no limit on those, so beyond [`HANDSHAKES_MAX`] it aborts the oldest
//! handshake. Rejected connections are logged and closed.
//!
//! `trilith_tls` loads and verifies the certificates.

mod hello;
mod origin;
mod self_signed;
mod stream;

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use std::{fmt, io};

use tokio::runtime;
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinHandle};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;
use trilith_dns::HttpProxy;
use trilith_rpc::runtime::peer_timeout;
use trilith_rpc::url::Url;
use trilith_telemetry::log_value::List;
use trilith_tls::{CertificateInfo, Settings, Source, error_text};

use crate::outbound;
use crate::socket::Socket;
use hello::Hello;

pub use self_signed::self_signed;
pub use stream::{Parked, Stream};

/// How long a handshake may take.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum pending incoming handshakes on a peer port.
pub const HANDSHAKES_MAX: usize = 512;

/// The handshake thread. It starts with the first handshake and ends when the last clone is dropped.
#[derive(Debug, Clone, Default)]
pub struct Handshakes(Arc<Mutex<Option<Thread>>>);

#[derive(Debug)]
struct Thread {
    runtime: runtime::Handle,
    /// Dropping this ends the thread.
    _alive: oneshot::Sender<()>,
}

impl Thread {
    fn start() -> io::Result<Thread> {
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (alive, ended) = oneshot::channel::<()>();
        std::thread::Builder::new().name("tls".to_owned()).spawn(move || {
            // Returns when the sender is dropped.
            let _ = runtime.block_on(ended);
        })?;
        Ok(Thread { runtime: handle, _alive: alive })
    }
}

impl Handshakes {
    fn spawn<T: Send + 'static>(
        &self,
        handshake: impl Future<Output = T> + Send + 'static,
    ) -> io::Result<JoinHandle<T>> {
        let mut thread = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let thread = match &mut *thread {
            Some(thread) => thread,
            none => none.insert(Thread::start()?),
        };
        Ok(thread.runtime.spawn(handshake))
    }
}

/// Performs the server side of handshakes for a port.
#[derive(Debug, Clone)]
pub struct Acceptor(Arc<AcceptorState>);

#[derive(Debug)]
struct AcceptorState {
    source: Arc<Source>,
    handshakes: Handshakes,
    /// Whether the certificate must match the connection's source address.
    check_origin: bool,
    /// The log message for a rejected connection.
    rejection_message: &'static str,
    /// On a peer port: the handshakes in progress, oldest first.
    pending: Option<Mutex<VecDeque<AbortHandle>>>,
}

impl Acceptor {
    /// Creates the acceptor for the client port.
    pub fn for_clients(source: Arc<Source>, handshakes: Handshakes) -> Acceptor {
        let rejection_message = "rejected connection on client endpoint";
        Acceptor(Arc::new(AcceptorState {
            source,
            handshakes,
            check_origin: false,
            rejection_message,
            pending: None,
        }))
    }

    /// Creates the acceptor for the peer port. With `check_origin`, a peer's certificate must match its source
    /// address.
    pub fn for_peers(source: Arc<Source>, handshakes: Handshakes, check_origin: bool) -> Acceptor {
        let rejection_message = "rejected connection on peer endpoint";
        let pending = Some(Mutex::default());
        Acceptor(Arc::new(AcceptorState { source, handshakes, check_origin, rejection_message, pending }))
    }

    /// The source of the server certificate.
    pub fn source(&self) -> Arc<Source> {
        Arc::clone(&self.0.source)
    }

    /// Performs a handshake. If it fails, logs the reason and returns `None`.
    pub async fn accept(&self, socket: impl Into<Socket>) -> Option<Stream> {
        self.accept_within(socket, HANDSHAKE_TIMEOUT).await
    }

    /// Like [`Acceptor::accept`], with another time limit.
    pub async fn accept_within(&self, socket: impl Into<Socket>, limit: Duration) -> Option<Stream> {
        let socket = socket.into();
        let from = Origin(socket.peer_addr().ok()?);
        let socket = socket.park().ok()?;

        let shared = self.0.clone();
        let handshake = self.0.handshakes.spawn(async move {
            let mut server_name = String::new();
            let handshake = shared.handshake(socket.adopt()?, from, &mut server_name);
            let timed_out = |_| Err(Rejection::from(io::Error::from(io::ErrorKind::TimedOut)));
            let outcome = tokio::time::timeout(limit, handshake).await.unwrap_or_else(timed_out);
            outcome.map_err(|rejection| {
                shared.log(from, &server_name, &rejection);
                rejection.error
            })
        });
        let handshake = match handshake {
            Ok(handshake) => handshake,
            Err(error) => {
                self.0.log(from, "", &Rejection::from(error));
                return None;
            }
        };

        self.0.register(handshake.abort_handle());
        match handshake.await {
            Ok(done) => done.and_then(Parked::adopt).ok(),
            Err(_) => {
                let ended = io::Error::other("too many handshakes in progress; aborted the oldest");
                self.0.log(from, "", &Rejection::from(ended));
                None
            }
        }
    }
}

/// The source address of a connection; `None` on a unix socket.
#[derive(Debug, Clone, Copy)]
struct Origin(Option<SocketAddr>);

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(address) => address.fmt(f),
            None => f.write_str("@"),
        }
    }
}

/// Why an incoming connection is rejected.
struct Rejection {
    error: io::Error,
    /// The client's certificate, if the handshake got that far.
    certificate: Option<CertificateInfo>,
}

impl From<io::Error> for Rejection {
    fn from(error: io::Error) -> Rejection {
        Rejection { error, certificate: None }
    }
}

impl AcceptorState {
    /// Registers a handshake, and aborts the oldest one if that exceeds the port's limit.
    fn register(&self, handshake: AbortHandle) {
        let Some(pending) = &self.pending else { return };
        let mut pending = pending.lock().unwrap_or_else(PoisonError::into_inner);
        pending.retain(|other| !other.is_finished());
        pending.push_back(handshake);
        if pending.len() > HANDSHAKES_MAX
            && let Some(oldest) = pending.pop_front()
        {
            oldest.abort();
        }
    }

    async fn handshake(
        &self,
        mut socket: Socket,
        from: Origin,
        server_name: &mut String,
    ) -> Result<Parked, Rejection> {
        let hello = Hello::read(&mut socket).await?;
        *server_name = hello.server_name();
        let tls = hello.accept(socket, self.source.current(Instant::now())).await?;

        let certificate =
            tls.get_ref().1.peer_certificates().and_then(<[_]>::first).map(CertificateInfo::parse);
        let certificate = certificate.transpose().map_err(|error| io::Error::other(format!("{error:?}")))?;

        // A unix socket has no source address to check.
        if let (true, Some(info), Some(from)) = (self.check_origin, &certificate, from.0)
            && let Err(error) = origin::check(info, from.ip()).await
        {
            return Err(Rejection { error: io::Error::other(error), certificate });
        }

        let certificate = certificate.filter(|_| self.source.settings().client_cert_auth);
        let common_name = certificate.map(|info| info.common_name).filter(|name| !name.is_empty());
        Ok(Stream::tls(tls.into(), common_name.map(Arc::from)).park()?)
    }

    /// Logs a rejected connection. Load balancers and TCP probes close without sending data; as in etcd, they are
    /// logged at debug level.
    fn log(&self, from: Origin, server_name: &str, rejection: &Rejection) {
        let level = match rejection.error.kind() {
            io::ErrorKind::UnexpectedEof => log::Level::Debug,
            _ => log::Level::Warn,
        };
        let (from, error) = (from.to_string(), error_text(&rejection.error));
        match &rejection.certificate {
            Some(info) => {
                let addresses: Vec<_> = info.ip_addresses.iter().map(ToString::to_string).collect();
                log::log!(
                    level, "remote-addr" = from.as_str(), "server-name" = server_name,
                    "ip-addresses":% = List(&addresses), "dns-names":% = List(&info.dns_names),
                    error = error.as_str();
                    "{}", self.rejection_message
                );
            }
            None => log::log!(
                level, "remote-addr" = from.as_str(), "server-name" = server_name, error = error.as_str();
                "{}", self.rejection_message
            ),
        }
    }
}

/// Dials peers, over TLS where a URL says so. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Connector {
    state: Arc<ConnectorState>,
    /// The source address; `None` lets the system choose.
    from: Option<IpAddr>,
    /// See [`Connector::with_server_name`].
    server_name: Option<Arc<str>>,
    /// Zero unless the connector dials the peers of a member.
    election_timeout: Duration,
    /// Its HTTP requests ignore the proxy that the environment selects.
    pub(crate) is_direct: bool,
}

#[derive(Debug, Default)]
struct ConnectorState {
    settings: Settings,
    /// Opened before the first handshake.
    source: OnceLock<Source>,
    handshakes: Handshakes,
}

impl ConnectorState {
    fn config(&self) -> io::Result<Arc<ClientConfig>> {
        let source = match self.source.get() {
            Some(source) => source,
            None => {
                let source = Source::open(self.settings.clone()).map_err(io::Error::other)?;
                self.source.get_or_init(|| source)
            }
        };
        Ok(source.current(Instant::now()).client)
    }
}

impl Connector {
    /// Creates a connector. The certificate files are read on first use.
    pub fn new(settings: Settings, handshakes: Handshakes) -> Connector {
        let state = Arc::new(ConnectorState { settings, source: OnceLock::new(), handshakes });
        Connector { state, from: None, server_name: None, election_timeout: Duration::ZERO, is_direct: false }
    }

    /// Makes HTTP requests ignore the proxy that the environment selects.
    #[must_use]
    pub fn direct(self) -> Connector {
        Connector { is_direct: true, ..self }
    }

    /// Sets the source address.
    #[must_use]
    pub fn from_address(self, from: Option<IpAddr>) -> Connector {
        Connector { from, ..self }
    }

    /// Requires the certificates of all servers to match `name` instead of their host.
    #[must_use]
    pub fn with_server_name(self, name: Option<&str>) -> Connector {
        Connector { server_name: name.map(Arc::from), ..self }
    }

    /// Makes the time limits of connecting follow --election-timeout.
    #[must_use]
    pub fn with_election_timeout(self, election_timeout: Duration) -> Connector {
        Connector { election_timeout, ..self }
    }

    /// Adapts a time limit to the election timeout: see [`peer_timeout`].
    pub fn timeout(&self, default: Duration) -> Duration {
        peer_timeout(default, self.election_timeout)
    }

    /// Loads the certificate files now.
    ///
    /// # Errors
    /// A file is unreadable or invalid.
    pub fn check(&self) -> io::Result<()> {
        self.state.config().map(drop)
    }

    /// Connects within `limit`; the handshake has its own timeout. Writes fail when they make no progress for
    /// `write_timeout`.
    ///
    /// # Errors
    /// The connection or the handshake fails.
    pub async fn dial(
        &self,
        url: &Url,
        proxy: Option<&HttpProxy>,
        limit: Duration,
        write_timeout: Duration,
    ) -> io::Result<Stream> {
        let socket = match tokio::time::timeout(limit, outbound::connect(url, proxy, self.from)).await {
            Ok(socket) => socket?.with_write_timeout(write_timeout),
            Err(_) => return Err(io::ErrorKind::TimedOut.into()),
        };
        if url.is_tls() { self.connect(url.host(), socket).await } else { Ok(socket.into()) }
    }

    /// Performs the client side of a handshake; dropping the future aborts it. The server's certificate must match
    /// `host`, a name or an IP address with optional brackets.
    ///
    /// # Errors
    /// The messages match those of Go's TLS library.
    pub async fn connect(&self, host: &str, socket: impl Into<Socket>) -> io::Result<Stream> {
        let host = self.server_name.as_deref().unwrap_or(host);
        let bare = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
        let name = ServerName::try_from(bare.to_owned())
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;

        let socket = socket.into().park()?;
        let (shared, limit) = (self.state.clone(), self.timeout(HANDSHAKE_TIMEOUT));
        let handshake = self.state.handshakes.spawn(async move {
            let connector = TlsConnector::from(shared.config()?);
            let connecting = connector.connect(name, socket.adopt()?);
            let tls = tokio::time::timeout(limit, connecting)
                .await
                .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
                .map_err(|error| io::Error::new(error.kind(), error_text(&error)))?;
            Stream::tls(tls.into(), None).park()
        })?;

        let _guard = AbortOnDrop(handshake.abort_handle());
        handshake.await.map_err(io::Error::other)??.adopt()
    }
}

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}
