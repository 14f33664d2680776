//! Keeps the receive window of each stream narrow until the server has memory for its message.
//!
//! A client may fill the initial window of every new stream unasked, so that window must be narrow. But a large
//! message needs a wide one, or it takes many round trips, and h2 cannot widen the window of a single stream. So h2 is
//! configured with the wide window, while the client is told the narrow one. The difference is each stream's
//! [`Credit`], which the server grants with WINDOW_UPDATE frames of its own. The client's window thus never exceeds
//! the one that h2 enforces, and equals it once the credit is spent.

use std::cell::{Cell, RefCell};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The initial window that clients are told.
pub(super) const NARROW_BYTES: usize = 16 << 10;
/// The initial window that h2 assumes.
pub(super) const WIDE_BYTES: usize = 1 << 20;

const FRAME_HEADER_BYTES: usize = 9;
/// The length, type and flags of a WINDOW_UPDATE frame.
const WINDOW_UPDATE: [u8; 5] = [0, 0, 4, 8, 0];
const SETTINGS_INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];
const SETTING_BYTES: usize = 6;

/// The grants of a connection that are not written yet.
#[derive(Debug, Default)]
pub(super) struct Windows {
    frames: RefCell<Vec<u8>>,
    writer: RefCell<Option<Waker>>,
    /// The client pads DATA frames. h2 hides the padding, so the server cannot keep track of narrow windows.
    pub(super) is_padded: Cell<bool>,
}

/// The part of a stream's window that the client has not been granted.
#[derive(Debug)]
pub(super) struct Credit(usize);

impl Credit {
    pub(super) fn new() -> Credit {
        Credit(WIDE_BYTES - NARROW_BYTES)
    }

    /// Lets the client send up to `bytes` more. Beyond the credit, h2's own updates take over.
    pub(super) fn grant(&mut self, windows: &Windows, stream: &h2::RecvStream, bytes: usize) {
        let bytes = bytes.min(self.0);
        if bytes == 0 {
            return;
        }
        self.0 -= bytes;
        let frame =
            [&WINDOW_UPDATE[..], &stream.stream_id().as_u32().to_be_bytes(), &(bytes as u32).to_be_bytes()];
        windows.frames.borrow_mut().extend(frame.into_iter().flatten());
        if let Some(writer) = &*windows.writer.borrow() {
            writer.wake_by_ref();
        }
    }
}

/// The socket of a connection with narrow windows.
#[derive(Debug)]
pub(super) struct Narrowed<S> {
    socket: S,
    windows: Rc<Windows>,
    has_sent_settings: bool,
    /// Whole frames that must be written before h2's next ones.
    unwritten: Vec<u8>,
}

impl<S: AsyncWrite + Unpin> Narrowed<S> {
    pub(super) fn new(socket: S, windows: Rc<Windows>) -> Narrowed<S> {
        Narrowed { socket, windows, has_sent_settings: false, unwritten: Vec::new() }
    }

    /// Takes h2's first write, which is its SETTINGS frame, and replaces the window in it.
    fn take_settings(&mut self, parts: &[IoSlice<'_>]) -> usize {
        self.has_sent_settings = true;
        parts.iter().for_each(|part| self.unwritten.extend_from_slice(part));
        let settings = self.unwritten.get_mut(FRAME_HEADER_BYTES..).unwrap_or_default();
        for setting in settings.chunks_exact_mut(SETTING_BYTES) {
            if setting.starts_with(&SETTINGS_INITIAL_WINDOW_SIZE) {
                setting[2..].copy_from_slice(&(NARROW_BYTES as u32).to_be_bytes());
            }
        }
        self.unwritten.len()
    }

    fn poll_unwritten(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unwritten.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(cx, &self.unwritten))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => drop(self.unwritten.drain(..written)),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Narrowed<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Narrowed<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if !self.has_sent_settings {
            return Poll::Ready(Ok(self.take_settings(parts)));
        }
        ready!(self.poll_unwritten(cx))?;
        Pin::new(&mut self.socket).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    /// h2 flushes in every poll, and only between two frames. So this is the place for the server's own frames.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        this.windows.writer.borrow_mut().get_or_insert_with(|| cx.waker().clone()).clone_from(cx.waker());
        this.unwritten.append(&mut this.windows.frames.borrow_mut());
        ready!(this.poll_unwritten(cx))?;
        Pin::new(&mut this.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_unwritten(cx))?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
