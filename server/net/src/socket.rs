//! TCP and unix sockets behind one listener type and one connection type.
//!
//! Binding replaces a stale unix socket file, but no other kind of file. Dropping the listener removes the file. A
//! connection can have a write timeout; read timeouts depend on the protocol and are up to the caller. A connection
//! can move between runtimes while no task waits on it.

use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream as StdTcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::FutureExt;
use rustix::net::RecvFlags;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener, UnixStream};
use tokio::time::{Instant, Sleep, sleep_until};
use trilith_rpc::url::Url;

use crate::input_turns::InputTurns;

/// Equals Linux's default `somaxconn`. All clients may reconnect at once, and a client that finds the backlog full
/// retries only after a second.
const LISTEN_BACKLOG: u16 = 4096;
/// TCP keepalive idle time and probe interval. A connection may be silent for any time, and a host that loses power
/// does not close its connections.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// A bound socket, on one runtime.
#[derive(Debug)]
pub struct Listener(Bound);

#[derive(Debug)]
enum Bound {
    Tcp(TcpListener),
    Unix { listener: UnixListener, _file: UnlinkOnDrop },
}

/// Removes a socket's file.
#[derive(Debug)]
struct UnlinkOnDrop(PathBuf);

impl Drop for UnlinkOnDrop {
    fn drop(&mut self) {
        // The file may already be gone.
        let _ = std::fs::remove_file(&self.0);
    }
}

impl Listener {
    /// Binds the address of a URL. `reuse_port` sets `SO_REUSEPORT`. Runs inside a runtime.
    ///
    /// # Errors
    /// The error includes the address.
    pub fn bind(url: &Url, reuse_port: bool) -> io::Result<Listener> {
        let named = |kind: &str, address: &str, error: io::Error| {
            io::Error::new(error.kind(), format!("listen {kind} {address}: bind: {error}"))
        };
        if url.host_port().is_none() {
            let listener = bind_unix(Path::new(&url.address));
            return listener.map(Listener).map_err(|error| named("unix", &url.address, error));
        }

        let address = url.bind_address().map_err(|text| io::Error::new(io::ErrorKind::InvalidInput, text))?;
        match bind_tcp(address, reuse_port) {
            Ok(listener) => Ok(Listener(Bound::Tcp(listener))),
            Err(error) => Err(named("tcp", &address.to_string(), error)),
        }
    }

    /// Moves the listener to the current runtime.
    pub fn move_to_current_runtime(self) -> io::Result<Listener> {
        Ok(Listener(match self.0 {
            Bound::Tcp(listener) => Bound::Tcp(TcpListener::from_std(listener.into_std()?)?),
            Bound::Unix { listener, _file } => {
                Bound::Unix { listener: UnixListener::from_std(listener.into_std()?)?, _file }
            }
        }))
    }

    /// Waits for the next connection.
    pub async fn accept(&self) -> io::Result<Socket> {
        match &self.0 {
            Bound::Tcp(listener) => listener.accept().await.map(|(socket, _)| {
                // Fails only on a socket that is gone already.
                let _ = socket.set_nodelay(true);
                Socket::from(socket)
            }),
            Bound::Unix { listener, .. } => listener.accept().await.map(|(socket, _)| Socket::from(socket)),
        }
    }

    /// The bound address, with port 0 resolved; `None` for a unix socket.
    pub fn local_addr(&self) -> io::Result<Option<SocketAddr>> {
        match &self.0 {
            Bound::Tcp(listener) => listener.local_addr().map(Some),
            Bound::Unix { .. } => Ok(None),
        }
    }
}

/// Binds an address. As in Go, 0.0.0.0 and [::] both mean all addresses of the machine, IPv4 and IPv6.
fn bind_tcp(address: SocketAddr, reuse_port: bool) -> io::Result<TcpListener> {
    if !address.ip().is_unspecified() {
        return listen(address, reuse_port);
    }
    let all = SocketAddr::from((Ipv6Addr::UNSPECIFIED, address.port()));
    match listen(all, reuse_port) {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            // The kernel has no IPv6.
            listen(SocketAddr::from((Ipv4Addr::UNSPECIFIED, address.port())), reuse_port)
        }
        outcome => outcome,
    }
}

fn listen(address: SocketAddr, reuse_port: bool) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(address) => {
            let socket = TcpSocket::new_v6()?;
            rustix::net::sockopt::set_ipv6_v6only(&socket, !address.ip().is_unspecified())?;
            socket
        }
    };

    socket.set_reuseaddr(true)?;
    socket.set_reuseport(reuse_port)?;
    // Accepted connections inherit this.
    keep_alive(&socket)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG.into())
}

fn keep_alive(socket: &impl AsFd) -> io::Result<()> {
    rustix::net::sockopt::set_tcp_keepidle(socket, KEEPALIVE_INTERVAL)?;
    rustix::net::sockopt::set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL)?;
    Ok(rustix::net::sockopt::set_socket_keepalive(socket, true)?)
}

/// Applies [`LISTEN_BACKLOG`] to a listener that was bound with a shorter backlog.
pub fn raise_backlog(listener: impl AsFd) -> io::Result<()> {
    Ok(rustix::net::listen(listener, LISTEN_BACKLOG.into())?)
}

/// Converts the IPv4-mapped addresses of a dual-stack listener back to IPv4.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

fn bind_unix(path: &Path) -> io::Result<Bound> {
    if std::fs::symlink_metadata(path).is_ok_and(|found| found.file_type().is_socket()) {
        std::fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    raise_backlog(&listener)?;
    Ok(Bound::Unix { listener, _file: UnlinkOnDrop(path.to_owned()) })
}

/// A connection with an optional write timeout.
#[derive(Debug)]
pub struct Socket {
    kind: Kind,
    write_timeout: Option<Duration>,
    /// The timer of the write that is currently blocked.
    stalled: Option<Pin<Box<Sleep>>>,
    turns: Option<Box<InputTurns>>,
}

#[derive(Debug)]
enum Kind {
    Tcp(TcpStream),
    Unix(UnixStream),
    /// See [`Socket::detach`].
    Detached,
}

impl Kind {
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        match self {
            Kind::Tcp(socket) => Some(socket.as_fd()),
            Kind::Unix(socket) => Some(socket.as_fd()),
            Kind::Detached => None,
        }
    }

    /// The input that waits in the kernel. After an error it is 0, so that the next read reports the cause.
    fn queued_bytes(&self) -> usize {
        let queued = self.descriptor().and_then(|socket| rustix::io::ioctl_fionread(socket).ok());
        queued.unwrap_or(0) as usize
    }

    /// Whether the runtime has seen the other side close the connection. Its last input may still be queued.
    fn has_hung_up(&self) -> bool {
        let readiness = match self {
            Kind::Tcp(socket) => socket.ready(Interest::READABLE).now_or_never(),
            Kind::Unix(socket) => socket.ready(Interest::READABLE).now_or_never(),
            Kind::Detached => None,
        };
        matches!(readiness, Some(Ok(ready)) if ready.is_read_closed())
    }
}

/// Any kind of connection.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Unpin {}

impl<S: AsyncRead + AsyncWrite + Unpin> Duplex for S {}

/// A connection that is detached from its runtime, so that it can move to another.
#[derive(Debug)]
pub struct Parked {
    kind: ParkedKind,
    write_timeout: Option<Duration>,
}

#[derive(Debug)]
enum ParkedKind {
    Tcp(StdTcpStream),
    Unix(StdUnixStream),
}

impl From<TcpStream> for Socket {
    fn from(socket: TcpStream) -> Socket {
        Socket::new(Kind::Tcp(socket), None)
    }
}

impl From<UnixStream> for Socket {
    fn from(socket: UnixStream) -> Socket {
        Socket::new(Kind::Unix(socket), None)
    }
}

impl Socket {
    /// Makes writes wait while the kernel holds this much that it cannot send yet. Data in flight does not count.
    pub(crate) fn limit_unsent(&self, bytes: u32) {
        if let Kind::Tcp(socket) = &self.kind {
            // Fails only on a socket that is gone already.
            let _ = socket2::SockRef::from(socket).set_tcp_notsent_lowat(bytes);
        }
    }

    /// Makes large input wait for its turn.
    pub(crate) fn take_turns(&mut self, turns: InputTurns) {
        self.turns = Some(Box::new(turns));
    }

    /// Ends the connection in both directions. Both sides then read the end of the stream.
    pub(crate) fn sever(&self) {
        let Some(socket) = self.kind.descriptor() else { return };
        // Fails only on a socket that is gone already.
        let _ = socket2::SockRef::from(&socket).shutdown(std::net::Shutdown::Both);
    }

    fn new(kind: Kind, write_timeout: Option<Duration>) -> Socket {
        Socket { kind, write_timeout, stalled: None, turns: None }
    }

    /// Connects to the address of a URL, without TLS. `from` is the source address for TCP.
    pub async fn connect(url: &Url, from: Option<IpAddr>) -> io::Result<Socket> {
        match url.host_port() {
            None => UnixStream::connect(&url.address).await.map(Socket::from),
            Some(address) => {
                let socket = crate::tcp::connect(address, from).await?;
                keep_alive(&socket)?;
                Ok(Socket::from(socket))
            }
        }
    }

    /// Makes writes fail when they make no progress for `limit`.
    #[must_use]
    pub fn with_write_timeout(self, limit: Duration) -> Socket {
        Socket { write_timeout: Some(limit), ..self }
    }

    /// The remote address; `None` for a unix socket.
    pub fn peer_addr(&self) -> io::Result<Option<SocketAddr>> {
        match &self.kind {
            Kind::Tcp(socket) => socket.peer_addr().map(canonical).map(Some),
            Kind::Unix(_) | Kind::Detached => Ok(None),
        }
    }

    /// The local address; `None` for a unix socket.
    pub fn local_addr(&self) -> io::Result<Option<SocketAddr>> {
        match &self.kind {
            Kind::Tcp(socket) => socket.local_addr().map(canonical).map(Some),
            Kind::Unix(_) | Kind::Detached => Ok(None),
        }
    }

    /// Detaches the connection from its runtime.
    pub fn park(mut self) -> io::Result<Parked> {
        self.detach()
    }

    /// Like [`Socket::park`], for the socket under a TLS session. It has no connection until it is replaced.
    pub(crate) fn detach(&mut self) -> io::Result<Parked> {
        let kind = match std::mem::replace(&mut self.kind, Kind::Detached) {
            Kind::Tcp(socket) => ParkedKind::Tcp(socket.into_std()?),
            Kind::Unix(socket) => ParkedKind::Unix(socket.into_std()?),
            Kind::Detached => return Err(io::ErrorKind::NotConnected.into()),
        };
        Ok(Parked { kind, write_timeout: self.write_timeout })
    }

    /// Waits for input and copies it without consuming it. Returns 0 at the end of the stream.
    pub async fn peek(&self, first: &mut [u8]) -> io::Result<usize> {
        match &self.kind {
            Kind::Tcp(socket) => socket.peek(first).await,
            Kind::Unix(socket) => {
                let peek = || {
                    let seen = rustix::net::recv(socket, &mut *first, RecvFlags::PEEK | RecvFlags::DONTWAIT);
                    seen.map(|(n, _)| n).map_err(io::Error::from)
                };
                socket.async_io(Interest::READABLE, peek).await
            }
            Kind::Detached => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    fn io(&mut self) -> io::Result<Pin<&mut dyn Duplex>> {
        match &mut self.kind {
            Kind::Tcp(socket) => Ok(Pin::new(socket)),
            Kind::Unix(socket) => Ok(Pin::new(socket)),
            Kind::Detached => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    fn record_write(&mut self) {
        if let Some(turns) = &mut self.turns {
            turns.record_write(|| self.kind.queued_bytes());
        }
    }

    /// Turns a write that has been pending for too long into an error.
    fn limit<T>(&mut self, outcome: Poll<io::Result<T>>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        let Some(write_timeout) = self.write_timeout else { return outcome };
        if outcome.is_ready() {
            self.stalled = None;
            return outcome;
        }

        let until = Instant::now() + write_timeout;
        let stalled = self.stalled.get_or_insert_with(|| Box::pin(sleep_until(until)));
        match stalled.as_mut().poll(cx) {
            Poll::Ready(()) => Poll::Ready(Err(io::ErrorKind::TimedOut.into())),
            Poll::Pending => Poll::Pending,
        }
    }
}

impl Parked {
    /// Attaches the connection to the current runtime.
    pub fn adopt(self) -> io::Result<Socket> {
        let kind = match self.kind {
            ParkedKind::Tcp(socket) => Kind::Tcp(TcpStream::from_std(socket)?),
            ParkedKind::Unix(socket) => Kind::Unix(UnixStream::from_std(socket)?),
        };
        Ok(Socket::new(kind, self.write_timeout))
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if let Some(turns) = &mut this.turns {
            // Nobody would get the responses. After an overload, thousands of such connections can fill the queue.
            if turns.is_waiting() && this.kind.has_hung_up() {
                return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
            }
            ready!(turns.poll_read(|| this.kind.queued_bytes(), cx));
        }

        let before = buf.filled().len();
        ready!(this.io()?.poll_read(cx, buf))?;
        if let Some(turns) = &mut this.turns {
            turns.record_read(buf.filled().len() - before);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.record_write();
        let outcome = this.io()?.poll_write(cx, buf);
        this.limit(outcome, cx)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.record_write();
        let outcome = this.io()?.poll_write_vectored(cx, bufs);
        this.limit(outcome, cx)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().io()?.poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().io()?.poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use trilith_rpc::pool::Pools;

    use super::*;
    use crate::input_turns::FREE_INPUT_BYTES;

    #[tokio::test]
    async fn connect_uses_the_source_address() {
        let url = |text: &str| trilith_rpc::url::Url::parse(text).unwrap();
        let listener = Listener::bind(&url("http://127.0.0.1:0"), false).unwrap();
        let target = url(&format!("http://{}", listener.local_addr().unwrap().unwrap()));
        let from: IpAddr = "127.7.7.7".parse().unwrap();
        let _dialed = Socket::connect(&target, Some(from)).await.unwrap();
        let accepted = listener.accept().await.unwrap();
        assert_eq!(accepted.peer_addr().unwrap().unwrap().ip(), from);
        let error = Socket::connect(&target, Some(Ipv6Addr::LOCALHOST.into())).await.unwrap_err();
        assert_eq!(error.to_string(), "127.0.0.1 has no address that can be reached from ::1");
    }

    #[tokio::test]
    async fn the_kernel_keeps_little_output_for_a_client_that_does_not_read() {
        let listener = Listener::bind(&Url::parse("http://127.0.0.1:0").unwrap(), false).unwrap();
        let client = TcpSocket::new_v4().unwrap();
        client.set_recv_buffer_size(16 << 10).unwrap();
        let _client = client.connect(listener.local_addr().unwrap().unwrap()).await.unwrap();
        let accepted = listener.accept().await.unwrap();
        accepted.limit_unsent(16 << 10);

        let Kind::Tcp(socket) = &accepted.kind else { panic!("not a TCP socket") };
        let written: usize = std::iter::from_fn(|| rustix::io::write(socket, &[0; 4096]).ok()).sum();
        assert!((16 << 10..256 << 10).contains(&written), "{written}");
    }

    #[tokio::test]
    async fn input_is_dropped_if_its_client_leaves_while_it_waits_for_its_turn() {
        let pools = Pools::new(512 << 10);
        let _other_connections = pools.connections.charge(256 << 10);
        let listener = Listener::bind(&Url::parse("http://127.0.0.1:0").unwrap(), false).unwrap();
        let mut input = vec![0; 2 * FREE_INPUT_BYTES];

        for (leaves, expected) in [(false, Ok(input.len())), (true, Err(io::ErrorKind::ConnectionAborted))] {
            let other_turn = pools.budget().input_turns().charge(pools.budget().input_turns().limit());
            let mut client = TcpStream::connect(listener.local_addr().unwrap().unwrap()).await.unwrap();
            let mut accepted = listener.accept().await.unwrap();
            accepted.take_turns(InputTurns::new(&pools, Arc::default()));
            client.write_all(&input).await.unwrap();
            while accepted.kind.queued_bytes() < input.len() {
                tokio::task::yield_now().await;
            }
            assert!(accepted.read(&mut input).now_or_never().is_none());

            if leaves {
                drop(client);
                while !accepted.kind.has_hung_up() {
                    tokio::task::yield_now().await;
                }
            }
            drop(other_turn);
            assert_eq!(accepted.read(&mut input).await.map_err(|error| error.kind()), expected);
        }
    }

    #[tokio::test]
    async fn accepted_connections_notice_a_dead_host() {
        let listener = Listener::bind(&Url::parse("http://127.0.0.1:0").unwrap(), false).unwrap();
        let _dialed = TcpStream::connect(listener.local_addr().unwrap().unwrap()).await.unwrap();
        let Kind::Tcp(accepted) = listener.accept().await.unwrap().kind else { panic!("not TCP") };
        assert!(rustix::net::sockopt::socket_keepalive(&accepted).unwrap());
        assert_eq!(rustix::net::sockopt::tcp_keepidle(&accepted).unwrap(), KEEPALIVE_INTERVAL);
    }

    #[tokio::test]
    async fn backlog_absorbs_a_burst_of_connections() {
        let url = |text: &str| trilith_rpc::url::Url::parse(text).unwrap();
        let listener = Listener::bind(&url("http://127.0.0.1:0"), false).unwrap();
        let address = listener.local_addr().unwrap().unwrap();
        // With a full queue the system ignores a client's first packet, and the client repeats it after a second.
        let connect = |_| StdTcpStream::connect_timeout(&address, Duration::from_millis(900));
        let clients: Vec<_> = (0..400).map(connect).collect::<io::Result<_>>().unwrap();
        assert_eq!(clients.len(), 400);
    }

    #[tokio::test]
    async fn sharing_a_port_needs_reuse_port_on_both_listeners() {
        let bind = |port: u16, reuse_port| {
            Listener::bind(&Url::parse(&format!("http://127.0.0.1:{port}")).unwrap(), reuse_port)
        };
        for (first, second, shared) in
            [(true, true, true), (true, false, false), (false, true, false), (false, false, false)]
        {
            let listener = bind(0, first).unwrap();
            let port = listener.local_addr().unwrap().unwrap().port();
            let outcome = bind(port, second).map(drop).map_err(|error| error.kind());
            let expected = if shared { Ok(()) } else { Err(io::ErrorKind::AddrInUse) };
            assert_eq!(outcome, expected, "{first} {second}");
        }
    }
}
