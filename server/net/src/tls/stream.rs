//! An established connection, with or without TLS, that can move between runtimes.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio_rustls::TlsStream;

use crate::input_turns::InputTurns;
use crate::socket::{self, Duplex, Socket};

/// A connection that has completed its TLS handshake, if it needs one.
#[derive(Debug)]
pub struct Stream {
    io: Io,
    common_name: Option<Arc<str>>,
    /// See [`Stream::put_back`].
    unread: Bytes,
    read_bytes_max: u64,
}

#[derive(Debug)]
enum Io {
    Plain(Socket),
    Tls(Box<TlsStream<Socket>>),
}

impl From<Socket> for Stream {
    fn from(socket: Socket) -> Stream {
        Stream { io: Io::Plain(socket), common_name: None, unread: Bytes::new(), read_bytes_max: u64::MAX }
    }
}

impl Stream {
    pub(super) fn tls(stream: TlsStream<Socket>, common_name: Option<Arc<str>>) -> Stream {
        Stream { io: Io::Tls(Box::new(stream)), common_name, unread: Bytes::new(), read_bytes_max: u64::MAX }
    }

    /// Whether the connection uses TLS. A port may serve clients with and without it.
    pub fn is_tls(&self) -> bool {
        matches!(self.io, Io::Tls(_))
    }

    /// The remote address; `None` on a unix socket.
    pub fn peer_addr(&mut self) -> Option<SocketAddr> {
        self.socket().peer_addr().ok()?
    }

    /// The local address; `None` on a unix socket.
    pub fn local_addr(&mut self) -> Option<SocketAddr> {
        self.socket().local_addr().ok()?
    }

    /// See [`Socket::sever`].
    pub(crate) fn sever(&mut self) {
        self.socket().sever();
    }

    /// Makes the next reads return this input again. The caller must not peek or park afterwards.
    pub(crate) fn put_back(&mut self, input: Bytes) {
        self.unread = input;
    }

    /// Makes each read take at most this much from the connection.
    pub(crate) fn limit_reads(&mut self, bytes: u64) {
        self.read_bytes_max = bytes;
    }

    /// See [`Socket::take_turns`]. The caller must not park afterwards.
    pub(crate) fn take_turns(&mut self, turns: InputTurns) {
        self.socket().take_turns(turns);
    }

    /// Makes TLS keep at most this much output while the socket is full, instead of 64 KiB.
    pub(crate) fn limit_unsent(&mut self, bytes: usize) {
        if let Io::Tls(tls) = &mut self.io
            && let TlsStream::Server(tls) = &mut **tls
        {
            tls.get_mut().1.set_buffer_limit(Some(bytes));
        }
    }

    fn socket(&mut self) -> &mut Socket {
        match &mut self.io {
            Io::Plain(socket) => socket,
            Io::Tls(tls) => tls.get_mut().0,
        }
    }

    fn io(&mut self) -> Pin<&mut dyn Duplex> {
        match &mut self.io {
            Io::Plain(socket) => Pin::new(socket),
            Io::Tls(tls) => Pin::new(&mut **tls),
        }
    }

    /// The common name of the client's certificate. Requires `--client-cert-auth`; a trusted CA file alone is not
    /// enough.
    pub fn common_name(&self) -> Option<&Arc<str>> {
        self.common_name.as_ref()
    }

    /// When the other side's certificate expires, in seconds since 1970.
    pub fn peer_expiry(&self) -> Option<i64> {
        let Io::Tls(tls) = &self.io else { return None };
        trilith_tls::not_after(tls.get_ref().1.peer_certificates()?.first()?)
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
        Ok(Parked { socket: self.socket().detach()?, stream: self })
    }
}

/// A connection that is detached from its runtime, so that it can move to another.
#[derive(Debug)]
pub struct Parked {
    socket: socket::Parked,
    /// Keeps the TLS session, if there is one.
    stream: Stream,
}

impl Parked {
    /// Attaches the connection to the current runtime.
    pub fn adopt(mut self) -> io::Result<Stream> {
        *self.stream.socket() = self.socket.adopt()?;
        Ok(self.stream)
    }
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.unread.is_empty() {
            buf.put_slice(&this.unread.split_to(this.unread.len().min(buf.remaining())));
            return Poll::Ready(Ok(()));
        }
        let limit = this.read_bytes_max;
        pin!(this.io().take(limit)).poll_read(cx, buf)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().io().poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().io().poll_write_vectored(cx, bufs)
    }

    /// Otherwise hyper would copy each response into a buffer that it keeps.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().io().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().io().poll_shutdown(cx)
    }
}
