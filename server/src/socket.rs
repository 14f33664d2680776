//! Sockets that members listen on and dial: TCP, and those that have a place among the files.
//!
//! Promises: what an earlier process left at a unix socket's path is replaced and anything else there is not touched;
//! the file goes with its listener. How long a read may take depends on what is read, so whoever reads says so. A
//! connection moves between runtimes as long as no task waits on it.

use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream as StdTcpStream};
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use rustix::net::RecvFlags;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener, UnixStream};
use tokio::time::{Instant, Sleep, sleep_until};
use trilith_member::url::Url;

/// Connections that the system holds until they are accepted. Whoever comes when there are that many waits a second
/// for its next attempt, and all clients of a member may reconnect at once. The system's own limit (somaxconn) is the
/// same.
const LISTEN_QUEUE: u16 = 4096;
/// How long a dialed connection is silent before the system asks whether the other end is still there, and from then
/// on between two questions: an answer may take minutes to make, and a machine that lost its power ends no connection.
const KEEP_ALIVE: Duration = Duration::from_secs(15);

/// A bound socket, on one runtime.
#[derive(Debug)]
pub struct Listener(Bound);

#[derive(Debug)]
enum Bound {
    Tcp(TcpListener),
    Unix { listener: UnixListener, _file: Unlinks },
}

/// Removes a socket's file.
#[derive(Debug)]
struct Unlinks(PathBuf);

impl Drop for Unlinks {
    fn drop(&mut self) {
        // Somebody may have removed it already.
        let _ = std::fs::remove_file(&self.0);
    }
}

impl Listener {
    /// Binds the address of a URL, whatever is spoken there. With `reuse_port`, other listeners that have the option
    /// may have the same port, and the system deals connections out among them. Runs inside a runtime.
    ///
    /// # Errors
    /// The text names the address.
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

    /// Moves it to the runtime that runs this, from the one that bound it.
    pub fn move_here(self) -> io::Result<Listener> {
        Ok(Listener(match self.0 {
            Bound::Tcp(listener) => Bound::Tcp(TcpListener::from_std(listener.into_std()?)?),
            Bound::Unix { listener, _file } => {
                Bound::Unix { listener: UnixListener::from_std(listener.into_std()?)?, _file }
            }
        }))
    }

    /// Waits for somebody who dials in.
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

    /// With the port that the system chose for port 0; none for a unix socket.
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
    socket.bind(address)?;
    socket.listen(LISTEN_QUEUE.into())
}

/// Connects from an address of this machine to the first address of the host that answers.
async fn connect_from(from: IpAddr, (host, port): (&str, u16)) -> io::Result<TcpStream> {
    let mut failure = io::Error::new(
        io::ErrorKind::AddrNotAvailable,
        format!("{host} has no address that can be reached from {from}"),
    );
    for to in tokio::net::lookup_host((host, port)).await? {
        let socket = match (from, to) {
            (IpAddr::V4(_), SocketAddr::V4(_)) => TcpSocket::new_v4()?,
            (IpAddr::V6(_), SocketAddr::V6(_)) => TcpSocket::new_v6()?,
            _ => continue,
        };
        socket.bind(SocketAddr::new(from, 0))?;
        match socket.connect(to).await {
            Ok(connection) => return Ok(connection),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

fn keep_alive(socket: &TcpStream) -> io::Result<()> {
    rustix::net::sockopt::set_tcp_keepidle(socket, KEEP_ALIVE)?;
    rustix::net::sockopt::set_tcp_keepintvl(socket, KEEP_ALIVE)?;
    Ok(rustix::net::sockopt::set_socket_keepalive(socket, true)?)
}

/// Gives a listener that was bound otherwise, with a short queue, the same queue as all others.
pub(crate) fn lengthen_queue(listener: impl AsFd) -> io::Result<()> {
    Ok(rustix::net::listen(listener, LISTEN_QUEUE.into())?)
}

/// A listener for both families maps the addresses of IPv4 to IPv6.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

fn bind_unix(path: &Path) -> io::Result<Bound> {
    if std::fs::symlink_metadata(path).is_ok_and(|found| found.file_type().is_socket()) {
        std::fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    lengthen_queue(&listener)?;
    Ok(Bound::Unix { listener, _file: Unlinks(path.to_owned()) })
}

/// A connection. Its writes fail when the other end takes nothing for too long, if a limit was set.
#[derive(Debug)]
pub struct Socket {
    kind: Kind,
    stall_max: Option<Duration>,
    /// Since when a write waits.
    stalled: Option<Pin<Box<Sleep>>>,
}

#[derive(Debug)]
enum Kind {
    Tcp(TcpStream),
    Unix(UnixStream),
}

/// A connection between two runtimes.
#[derive(Debug)]
pub struct Parked {
    kind: ParkedKind,
    stall_max: Option<Duration>,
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
    fn new(kind: Kind, stall_max: Option<Duration>) -> Socket {
        Socket { kind, stall_max, stalled: None }
    }

    /// Dials the address of a URL, whatever is spoken there. With `from`, TCP connections have that address of this
    /// machine.
    pub async fn connect(url: &Url, from: Option<IpAddr>) -> io::Result<Socket> {
        match url.host_port() {
            None => UnixStream::connect(&url.address).await.map(Socket::from),
            Some(address) => {
                let socket = match from {
                    Some(from) => connect_from(from, address).await?,
                    None => TcpStream::connect(address).await?,
                };
                socket.set_nodelay(true)?;
                keep_alive(&socket)?;
                Ok(Socket::from(socket))
            }
        }
    }

    /// From now on writes fail when nothing goes on for so long.
    #[must_use]
    pub fn with_stall_limit(self, limit: Duration) -> Socket {
        Socket { stall_max: Some(limit), ..self }
    }

    /// Who dialed in, if that has an address.
    pub fn peer_addr(&self) -> io::Result<Option<SocketAddr>> {
        match &self.kind {
            Kind::Tcp(socket) => socket.peer_addr().map(canonical).map(Some),
            Kind::Unix(_) => Ok(None),
        }
    }

    /// The address that was dialed, if there is one.
    pub fn local_addr(&self) -> io::Result<Option<SocketAddr>> {
        match &self.kind {
            Kind::Tcp(socket) => socket.local_addr().map(canonical).map(Some),
            Kind::Unix(_) => Ok(None),
        }
    }

    /// Takes the connection off its runtime.
    pub fn park(self) -> io::Result<Parked> {
        let kind = match self.kind {
            Kind::Tcp(socket) => ParkedKind::Tcp(socket.into_std()?),
            Kind::Unix(socket) => ParkedKind::Unix(socket.into_std()?),
        };
        Ok(Parked { kind, stall_max: self.stall_max })
    }

    /// Waits for the first bytes and looks at some of them; they are read again later. None at the end of the stream.
    pub async fn peek(&self, first: &mut [u8]) -> io::Result<usize> {
        match &self.kind {
            Kind::Tcp(socket) => socket.peek(first).await,
            Kind::Unix(socket) => {
                let look = || {
                    let seen = rustix::net::recv(socket, &mut *first, RecvFlags::PEEK | RecvFlags::DONTWAIT);
                    seen.map(|(n, _)| n).map_err(io::Error::from)
                };
                socket.async_io(Interest::READABLE, look).await
            }
        }
    }

    /// Passes on what a write came to, and turns waiting for too long into an error.
    fn limit<T>(&mut self, outcome: Poll<io::Result<T>>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        let Some(stall_max) = self.stall_max else { return outcome };
        if outcome.is_ready() {
            self.stalled = None;
            return outcome;
        }
        let until = Instant::now() + stall_max;
        let stalled = self.stalled.get_or_insert_with(|| Box::pin(sleep_until(until)));
        match stalled.as_mut().poll(cx) {
            Poll::Ready(()) => Poll::Ready(Err(io::ErrorKind::TimedOut.into())),
            Poll::Pending => Poll::Pending,
        }
    }
}

impl Parked {
    /// Puts the connection on the runtime that runs this.
    pub fn adopt(self) -> io::Result<Socket> {
        let kind = match self.kind {
            ParkedKind::Tcp(socket) => Kind::Tcp(TcpStream::from_std(socket)?),
            ParkedKind::Unix(socket) => Kind::Unix(UnixStream::from_std(socket)?),
        };
        Ok(Socket::new(kind, self.stall_max))
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().kind {
            Kind::Tcp(socket) => Pin::new(socket).poll_read(cx, buf),
            Kind::Unix(socket) => Pin::new(socket).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let own = self.get_mut();
        let outcome = match &mut own.kind {
            Kind::Tcp(socket) => Pin::new(socket).poll_write(cx, buf),
            Kind::Unix(socket) => Pin::new(socket).poll_write(cx, buf),
        };
        own.limit(outcome, cx)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let own = self.get_mut();
        let outcome = match &mut own.kind {
            Kind::Tcp(socket) => Pin::new(socket).poll_write_vectored(cx, bufs),
            Kind::Unix(socket) => Pin::new(socket).poll_write_vectored(cx, bufs),
        };
        own.limit(outcome, cx)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().kind {
            Kind::Tcp(socket) => Pin::new(socket).poll_flush(cx),
            Kind::Unix(socket) => Pin::new(socket).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().kind {
            Kind::Tcp(socket) => Pin::new(socket).poll_shutdown(cx),
            Kind::Unix(socket) => Pin::new(socket).poll_shutdown(cx),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_connection_has_the_address_that_it_was_to_come_from() {
        let url = |text: &str| trilith_member::url::Url::parse(text).unwrap();
        let listener = Listener::bind(&url("http://127.0.0.1:0"), false).unwrap();
        let there = url(&format!("http://{}", listener.local_addr().unwrap().unwrap()));
        let from: IpAddr = "127.7.7.7".parse().unwrap();
        let _dialed = Socket::connect(&there, Some(from)).await.unwrap();
        let accepted = listener.accept().await.unwrap();
        assert_eq!(accepted.peer_addr().unwrap().unwrap().ip(), from);
        let error = Socket::connect(&there, Some(Ipv6Addr::LOCALHOST.into())).await.unwrap_err();
        assert_eq!(error.to_string(), "127.0.0.1 has no address that can be reached from ::1");
    }

    #[tokio::test]
    async fn clients_that_come_all_at_once_need_not_wait() {
        let url = |text: &str| trilith_member::url::Url::parse(text).unwrap();
        let listener = Listener::bind(&url("http://127.0.0.1:0"), false).unwrap();
        let address = listener.local_addr().unwrap().unwrap();
        // With a full queue the system ignores a client's first packet, and the client repeats it after a second.
        let connect = |_| StdTcpStream::connect_timeout(&address, Duration::from_millis(900));
        let clients: Vec<_> = (0..400).map(connect).collect::<io::Result<_>>().unwrap();
        assert_eq!(clients.len(), 400);
    }

    #[tokio::test]
    async fn listeners_share_a_port_if_all_of_them_may() {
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
