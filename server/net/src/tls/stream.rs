//! An established connection, with or without TLS, that can move between runtimes.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsStream;

use crate::socket::{self, Socket};

/// The socket under a TLS session. It can change runtimes without ending the session.
#[derive(Debug)]
pub(super) enum MovableSocket {
    Live(Socket),
    Parked(socket::Parked),
    /// During a move, or after a failed one.
    Lost,
}

impl MovableSocket {
    fn live(&mut self) -> io::Result<&mut Socket> {
        match self {
            MovableSocket::Live(socket) => Ok(socket),
            _ => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    fn park(&mut self) -> io::Result<()> {
        if let MovableSocket::Live(socket) = std::mem::replace(self, MovableSocket::Lost) {
            *self = MovableSocket::Parked(socket.park()?);
        }
        Ok(())
    }

    fn adopt(&mut self) -> io::Result<()> {
        if let MovableSocket::Parked(socket) = std::mem::replace(self, MovableSocket::Lost) {
            *self = MovableSocket::Live(socket.adopt()?);
        }
        Ok(())
    }
}

impl AsyncRead for MovableSocket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.get_mut().live()?).poll_read(cx, buf)
    }
}

impl AsyncWrite for MovableSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(self.get_mut().live()?).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(self.get_mut().live()?).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.get_mut().live()?).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.get_mut().live()?).poll_shutdown(cx)
    }
}

/// A connection that has completed its TLS handshake, if it needs one.
#[derive(Debug)]
pub struct Stream {
    io: Io,
    common_name: Option<Arc<str>>,
    /// See [`Stream::put_back`].
    unread: Bytes,
}

#[derive(Debug)]
enum Io {
    Plain(Socket),
    Tls(Box<TlsStream<MovableSocket>>),
}

impl From<Socket> for Stream {
    fn from(socket: Socket) -> Stream {
        Stream { io: Io::Plain(socket), common_name: None, unread: Bytes::new() }
    }
}

impl Stream {
    pub(super) fn tls(stream: TlsStream<MovableSocket>, common_name: Option<Arc<str>>) -> Stream {
        Stream { io: Io::Tls(Box::new(stream)), common_name, unread: Bytes::new() }
    }

    /// Whether the connection uses TLS. A port may serve clients with and without it.
    pub fn is_tls(&self) -> bool {
        matches!(self.io, Io::Tls(_))
    }

    /// The remote address; `None` on a unix socket.
    pub fn peer_addr(&mut self) -> Option<SocketAddr> {
        self.socket()?.peer_addr().ok()?
    }

    /// The local address; `None` on a unix socket.
    pub fn local_addr(&mut self) -> Option<SocketAddr> {
        self.socket()?.local_addr().ok()?
    }

    /// See [`Socket::sever`].
    pub(crate) fn sever(&mut self) {
        if let Some(socket) = self.socket() {
            socket.sever();
        }
    }

    /// Makes the next reads return this input again. The caller must not peek or park afterwards.
    pub(crate) fn put_back(&mut self, input: Bytes) {
        self.unread = input;
    }

    fn socket(&mut self) -> Option<&mut Socket> {
        match &mut self.io {
            Io::Plain(socket) => Some(socket),
            Io::Tls(tls) => tls.get_mut().0.live().ok(),
        }
    }

    /// The common name of the client's certificate. Requires `--client-cert-auth`; a trusted CA file alone is not
    /// enough.
    pub fn common_name(&self) -> Option<&Arc<str>> {
        self.common_name.as_ref()
    }

    /// Waits for input and copies it without consuming it. The result is empty at the end of the stream.
    pub async fn peek<'a>(&mut self, first: &'a mut [u8]) -> io::Result<&'a [u8]> {
        let n = match &mut self.io {
            Io::Plain(socket) => socket.peek(first).await?,
            Io::Tls(tls) => {
                let buffered = tls.fill_buf().await?;
                let n = buffered.len().min(first.len());
                first[..n].copy_from_slice(&buffered[..n]);
                n
            }
        };
        Ok(&first[..n])
    }

    /// Detaches the connection from its runtime. No task may be waiting on it.
    pub fn park(mut self) -> io::Result<Parked> {
        match self.io {
            Io::Plain(socket) => Ok(Parked(ParkedIo::Plain(socket.park()?))),
            Io::Tls(ref mut tls) => {
                tls.get_mut().0.park()?;
                Ok(Parked(ParkedIo::Tls(self)))
            }
        }
    }
}

/// A connection that is detached from its runtime, so that it can move to another.
#[derive(Debug)]
pub struct Parked(ParkedIo);

#[derive(Debug)]
enum ParkedIo {
    Plain(socket::Parked),
    Tls(Stream),
}

impl Parked {
    /// Attaches the connection to the current runtime.
    pub fn adopt(self) -> io::Result<Stream> {
        match self.0 {
            ParkedIo::Plain(socket) => socket.adopt().map(Stream::from),
            ParkedIo::Tls(mut stream) => {
                if let Io::Tls(tls) = &mut stream.io {
                    tls.get_mut().0.adopt()?;
                }
                Ok(stream)
            }
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Stream { io, unread, .. } = self.get_mut();
        if !unread.is_empty() {
            buf.put_slice(&unread.split_to(unread.len().min(buf.remaining())));
            return Poll::Ready(Ok(()));
        }
        match io {
            Io::Plain(socket) => Pin::new(socket).poll_read(cx, buf),
            Io::Tls(tls) => Pin::new(tls.as_mut()).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match &mut self.get_mut().io {
            Io::Plain(socket) => Pin::new(socket).poll_write(cx, buf),
            Io::Tls(tls) => Pin::new(tls.as_mut()).poll_write(cx, buf),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut self.get_mut().io {
            Io::Plain(socket) => Pin::new(socket).poll_write_vectored(cx, bufs),
            Io::Tls(tls) => Pin::new(tls.as_mut()).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().io {
            Io::Plain(socket) => Pin::new(socket).poll_flush(cx),
            Io::Tls(tls) => Pin::new(tls.as_mut()).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().io {
            Io::Plain(socket) => Pin::new(socket).poll_shutdown(cx),
            Io::Tls(tls) => Pin::new(tls.as_mut()).poll_shutdown(cx),
        }
    }
}
