//! Scans a client's HTTP/2 frames between the socket and h2.
//!
//! One pass does four things that h2 has no hook for:
//!
//! - It replaces `:authority` values that h2 would reject (`authority.rs`).
//! - It counts pings, which h2 acknowledges without reporting them (`pings.rs`).
//! - It counts calls and frames before h2 has queued them all (`throttle.rs`, `tables.rs`).
//! - While memory is scarce, it splits long DATA frames. h2 collects each frame in its read buffer, which no budget
//!   counts, and which may keep that size for good.
//!
//! Input is read into h2's buffer and scanned in place. It is copied only when it must be changed, when a read ends
//! inside a frame header or a HEADERS frame, or when h2 has enough frames for now.
//!
//! The output is scanned too, for the ends of streams (`written_frames.rs`).

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::authority::{self, REPLACEMENT};
use super::pings::{GoAway, PingPolicy};
use super::tables::Tables;
use super::throttle::{CALL_COST_BYTES, Turn};
use super::written_frames::{DATA, FRAME_HEADER_BYTES, HEADERS, OutputScanner, RST_STREAM};

/// Length of the client connection preface.
const PREFACE_BYTES: usize = 24;
const FLAGS_OFFSET: usize = 4;
/// HTTP/2's default limit. The server announces no other.
const PAYLOAD_BYTES_MAX: usize = 16 << 10;
const READ_BYTES: usize = 4 << 10;
/// h2's read buffer begins with 8 KiB, and does not grow for a frame of half that size.
const SHORT_PAYLOAD_BYTES_MAX: usize = (4 << 10) - FRAME_HEADER_BYTES;

/// The flags of a HEADERS frame.
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
/// Length of the priority fields before the header block.
const PRIORITY_BYTES: usize = 5;

/// The type of a PING frame, and its flag.
const PING: u8 = 6;
const ACK: u8 = 0x1;
const PING_FRAME_BYTES: usize = FRAME_HEADER_BYTES + 8;

type FrameHeader = [u8; FRAME_HEADER_BYTES];

/// A change that the input needs where a scan has stopped.
#[derive(Debug)]
enum Edit {
    /// The range locates the authority within its frame.
    ReplaceAuthority(Range<usize>),
    SplitData,
    /// The rest of a split frame needs this header.
    InsertHeader(FrameHeader),
}

/// Tracks frame boundaries across reads.
#[derive(Debug)]
struct Scanner {
    /// Distance to the next frame header.
    skip_bytes: usize,
    /// Pings not yet reported to the policy. Acknowledgements do not count.
    pings: u32,
    turn: Turn,
    tables: Rc<Tables>,
    /// The last scan has stopped at a frame that h2 must not get yet.
    is_held: bool,
    /// The header for the rest of a split frame, which follows after `skip_bytes`.
    rest_header: Option<FrameHeader>,
}

impl Scanner {
    /// Returns how many bytes pass unchanged. The rest begins with a frame that is incomplete, is held back, or
    /// needs an edit.
    fn scan(&mut self, bytes: &[u8]) -> (usize, Option<Edit>) {
        self.is_held = false;
        let mut at = 0;
        loop {
            let passed = self.skip_bytes.min(bytes.len() - at);
            self.skip_bytes -= passed;
            at += passed;
            if let Some(header) = self.rest_header.filter(|_| self.skip_bytes == 0) {
                return (at, Some(Edit::InsertHeader(header)));
            }

            let Some(header @ &[_, _, _, kind, flags, ..]) = bytes[at..].first_chunk::<FRAME_HEADER_BYTES>()
            else {
                return (at, None);
            };

            let is_queued = matches!(kind, HEADERS | DATA);
            let is_long = (SHORT_PAYLOAD_BYTES_MAX + 1..=PAYLOAD_BYTES_MAX).contains(&payload_bytes(header));
            if is_queued && self.tables.has_enough_frames(is_long) {
                self.tables.calls_wait(|| count_calls(&bytes[at..]));
                self.is_held = true;
                return (at, None);
            }

            let frame_bytes = FRAME_HEADER_BYTES + payload_bytes(header);
            if kind == HEADERS && frame_bytes <= FRAME_HEADER_BYTES + PAYLOAD_BYTES_MAX {
                let Some(frame) = bytes.get(at..at + frame_bytes) else { return (at, None) };
                if let Some(value) = invalid_authority(frame, flags) {
                    return (at, Some(Edit::ReplaceAuthority(value)));
                }
            }

            if is_long && kind == DATA && flags & PADDED == 0 && self.tables.is_memory_scarce() {
                return (at, Some(Edit::SplitData));
            }

            if is_queued {
                self.tables.add_frame();
            }
            if kind == HEADERS {
                self.turn.update(|bytes| bytes + CALL_COST_BYTES);
            }
            if kind == RST_STREAM {
                self.tables.streams_ended(1);
            }
            self.pings += u32::from(kind == PING && flags & ACK == 0);
            self.skip_bytes = frame_bytes;
        }
    }

    /// Shortens the DATA frame at which the scan has stopped, and passes its header.
    fn split(&mut self, header: &mut FrameHeader) {
        let mut rest_header = *header;
        set_payload_bytes(&mut rest_header, payload_bytes(header) - SHORT_PAYLOAD_BYTES_MAX);
        self.rest_header = Some(rest_header);

        // Only the last piece may end the stream.
        header[FLAGS_OFFSET] = 0;
        set_payload_bytes(header, SHORT_PAYLOAD_BYTES_MAX);
        self.tables.add_frame();
        self.skip_bytes = FRAME_HEADER_BYTES + SHORT_PAYLOAD_BYTES_MAX;
    }
}

/// The number of calls that begin in these frames.
fn count_calls(mut frames: &[u8]) -> usize {
    let mut calls = 0;
    while let Some(header @ &[_, _, _, kind, ..]) = frames.first_chunk::<FRAME_HEADER_BYTES>() {
        calls += usize::from(kind == HEADERS);
        frames = frames.get(FRAME_HEADER_BYTES + payload_bytes(header)..).unwrap_or_default();
    }
    calls
}

fn payload_bytes(header: &[u8]) -> usize {
    u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize
}

fn set_payload_bytes(header: &mut [u8], bytes: usize) {
    header[..3].copy_from_slice(&(bytes as u32).to_be_bytes()[1..]);
}

/// Locates an invalid authority in a HEADERS frame. A padded or continued header block is left to h2.
fn invalid_authority(frame: &[u8], flags: u8) -> Option<Range<usize>> {
    if flags & END_HEADERS == 0 || flags & PADDED != 0 {
        return None;
    }
    let priority_bytes = if flags & PRIORITY != 0 { PRIORITY_BYTES } else { 0 };
    authority::find_invalid(frame, FRAME_HEADER_BYTES + priority_bytes)
}

/// Whether a write consists of PING frames.
fn is_only_pings(parts: &[io::IoSlice<'_>]) -> bool {
    let is_ping = |frame: &[u8]| frame.len() == PING_FRAME_BYTES && frame[3] == PING;
    let mut parts = parts.iter().filter(|part| !part.is_empty());
    parts.next().is_none_or(|first| first.chunks(PING_FRAME_BYTES).all(is_ping) && parts.next().is_none())
}

/// A client connection that accepts any authority and enforces the ping policy.
#[derive(Debug)]
pub(super) struct FrameFilter<S> {
    socket: S,
    scanner: Scanner,
    /// Input that h2 has not read yet. The first `ready_bytes` are scanned.
    buffered: Vec<u8>,
    ready_bytes: usize,
    policy: PingPolicy,
    /// Set once the client violates the policy. From then on h2's writes are discarded.
    go_away: Option<GoAway>,
    output: OutputScanner,
}

impl<S: AsyncRead + Unpin> FrameFilter<S> {
    pub(super) fn new(socket: S, policy: PingPolicy, turn: Turn, tables: Rc<Tables>) -> FrameFilter<S> {
        let scanner =
            Scanner { skip_bytes: PREFACE_BYTES, pings: 0, turn, tables, is_held: false, rest_header: None };
        FrameFilter {
            socket,
            scanner,
            buffered: Vec::new(),
            ready_bytes: 0,
            policy,
            go_away: None,
            output: OutputScanner::default(),
        }
    }

    /// Advances `ready_bytes` as far as possible, and makes the edits on its way.
    fn scan_buffered(&mut self) {
        loop {
            let (passed, edit) = self.scanner.scan(&self.buffered[self.ready_bytes..]);
            self.ready_bytes += passed;

            let frame = self.ready_bytes;
            match edit {
                None => return,
                Some(Edit::ReplaceAuthority(value)) => {
                    let new_len = payload_bytes(&self.buffered[frame..]) - value.len() + REPLACEMENT.len();
                    set_payload_bytes(&mut self.buffered[frame..], new_len);
                    self.buffered.splice(frame + value.start..frame + value.end, REPLACEMENT);
                }
                Some(Edit::SplitData) => {
                    let header = self.buffered[frame..].first_chunk_mut();
                    self.scanner.split(header.expect("the scan has read this header"));
                }
                Some(Edit::InsertHeader(header)) => {
                    self.scanner.rest_header = None;
                    self.buffered.reserve_exact(FRAME_HEADER_BYTES);
                    self.buffered.splice(frame..frame, header);
                }
            }
        }
    }

    /// Appends scanned input to `buffer`.
    fn poll_scanned(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.scanner.is_held {
            self.scan_buffered();
        }

        while self.ready_bytes == 0 {
            if self.scanner.is_held {
                // The connection's task runs the calls that h2 has, and then reads on.
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            if self.buffered.is_empty() {
                // Fast path: scan in the caller's buffer.
                let before = buffer.filled().len();
                ready!(Pin::new(&mut self.socket).poll_read(context, buffer))?;
                let read = &buffer.filled()[before..];
                let (passed, _) = self.scanner.scan(read);
                if passed == read.len() {
                    return Poll::Ready(Ok(()));
                }
                self.buffered.extend_from_slice(&read[passed..]);
                buffer.set_filled(before + passed);
                self.scan_buffered();
                if passed > 0 {
                    return Poll::Ready(Ok(()));
                }
                continue;
            }

            // Slow path: the buffer ends inside a frame, whose rest must be read before it can be scanned.
            let mut bytes = [0; READ_BYTES];
            let mut read = ReadBuf::new(&mut bytes);
            ready!(Pin::new(&mut self.socket).poll_read(context, &mut read))?;
            if read.filled().is_empty() {
                // The stream ends inside a frame. Let h2 report that.
                self.ready_bytes = self.buffered.len();
                break;
            }
            self.buffered.extend_from_slice(read.filled());
            self.scan_buffered();
        }

        let len = self.ready_bytes.min(buffer.remaining());
        buffer.put_slice(&self.buffered[..len]);
        self.buffered.drain(..len);
        self.ready_bytes -= len;
        if self.buffered.is_empty() {
            // An idle connection keeps no buffer.
            self.buffered = Vec::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for FrameFilter<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.go_away.is_none() {
            let before = buffer.filled().len();
            ready!(this.poll_scanned(context, buffer))?;
            for _ in 0..std::mem::take(&mut this.scanner.pings) {
                this.policy.on_ping();
            }
            if !this.policy.is_violated() {
                return Poll::Ready(Ok(()));
            }
            buffer.set_filled(before);
        }
        this.go_away.get_or_insert_with(GoAway::new).poll(&mut this.socket, context).map(Err)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for FrameFilter<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.go_away.is_some() {
            return Poll::Ready(Ok(parts.iter().map(|part| part.len()).sum()));
        }
        if !is_only_pings(parts) {
            self.policy.on_data_sent();
        }

        let written = ready!(Pin::new(&mut self.socket).poll_write_vectored(context, parts))?;
        let frames = self.output.after_write(parts, written);
        self.scanner.tables.streams_ended(frames.ends);
        self.scanner.tables.streams_reset(frames.resets);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use trilith_rpc::lasting::LastingHolder;
    use trilith_rpc::pool::Pool;

    use super::*;
    use crate::grpc::server::Stop;
    use crate::grpc::server::authority::HUFFMAN;
    use crate::grpc::server::authority::tests::WITH_SCHEME;
    use crate::grpc::server::call::Connection;
    use crate::grpc::server::tests::options;

    fn filter<S: AsyncRead + Unpin>(socket: S) -> FrameFilter<S> {
        let connection = Rc::new(Connection::new(&options(), None, Stop::new().1));
        let tables = Rc::clone(&connection.account.tables);
        FrameFilter::new(socket, PingPolicy::new(Some(Duration::ZERO), connection), Turn::default(), tables)
    }

    fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        let mut frame = (payload.len() as u32).to_be_bytes()[1..].to_vec();
        frame.extend_from_slice(&[kind, flags, 0, 0, 0, stream]);
        frame.extend_from_slice(payload);
        frame
    }

    /// The header block of `POST /a`, with an indexed authority and one more header.
    fn block(authority: &[u8], huffman: u8) -> Vec<u8> {
        let mut block = vec![0x83, 0x86, 0x04, 2, b'/', b'a', 0x41, huffman | authority.len() as u8];
        block.extend_from_slice(authority);
        block.extend_from_slice(&[0x40, 1, b'x', 1, b'y']);
        block
    }

    fn client(requests: &[Vec<u8>]) -> Vec<u8> {
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        bytes.extend(frame(4, 0, 0, &[]));
        for (number, request) in requests.iter().enumerate() {
            let stream = number as u8 * 2 + 1;
            bytes.extend(frame(HEADERS, END_HEADERS, stream, request));
            bytes.extend(frame(0, 1, stream, b"body"));
        }
        bytes
    }

    /// Returns the authorities that h2 sees when the input arrives in chunks.
    async fn authorities(bytes: Vec<u8>, chunk_bytes: usize) -> Vec<String> {
        let (mut ours, theirs) = tokio::io::duplex(1 << 16);
        let sending = async move {
            for part in bytes.chunks(chunk_bytes) {
                ours.write_all(part).await.unwrap();
                tokio::task::yield_now().await;
            }
            ours.shutdown().await.unwrap();
            let mut answers = Vec::new();
            ours.read_to_end(&mut answers).await.unwrap();
        };
        let serving = async {
            let mut connection = h2::server::handshake(filter(theirs)).await.unwrap();
            let mut authorities = Vec::new();
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                assert_eq!(request.headers()["x"], "y");
                authorities.push(request.uri().authority().unwrap().to_string());
                respond.send_response(http::Response::new(()), true).unwrap();
            }
            authorities
        };
        tokio::join!(sending, serving).1
    }

    #[tokio::test]
    async fn invalid_authorities_are_replaced_at_any_read_size() {
        // Refers to the dynamic table entries of the previous request.
        let again = vec![0x83, 0x86, 0x04, 2, b'/', b'a', 0xbf, 0xbe];
        let mut with_named_authority = vec![0x83, 0x86, 0x04, 2, b'/', b'a', 0x40, 10];
        with_named_authority.extend_from_slice(b":authority\x0f%2Ftmp%2Fx.sock\x40\x01x\x01y");
        let requests = [
            block(&WITH_SCHEME, HUFFMAN),
            again.clone(),
            block(b"localhost:2379", 0),
            again,
            block(b"/tmp/x.sock", 0),
            block(b"svc%2Ffoo", 0),
            block(b"a b", 0),
            block("\u{fc}".as_bytes(), 0),
            block(b"x", 0),
            block(b"", 0),
            with_named_authority,
        ];
        for chunk_bytes in [1, 2, 7, 40, 1000] {
            let authorities = authorities(client(&requests), chunk_bytes).await;
            let expected = ["-", "-", "localhost:2379", "localhost:2379", "-", "-", "-", "-", "x", "-", "-"];
            assert_eq!(authorities, expected, "{chunk_bytes} at a time");
        }
    }

    #[tokio::test]
    async fn valid_authorities_and_unparsable_blocks_pass_unchanged() {
        let mut payloads = vec![block(b"localhost:2379", 0), block(b"[::1]:2379", 0)];
        payloads.extend(
            [&[0x41][..], &[0x41, 0xff, 0xff, 0xff, 0xff, 0xff], &[0x00, 0x7f], &[0x41, 5, b'h']]
                .map(Vec::from),
        );
        let mut bytes = client(&payloads);
        bytes.extend(frame(HEADERS, 0, 9, &block(b"a b", 0)));
        bytes.extend(frame(HEADERS, END_HEADERS | PADDED, 9, &block(b"a b", 0)));
        for cut in 0..=bytes.len() {
            let mut passed = Vec::new();
            filter(tokio::io::join(&bytes[..cut], tokio::io::sink())).read_to_end(&mut passed).await.unwrap();
            assert_eq!(passed, bytes[..cut]);
        }
    }

    #[tokio::test]
    async fn pings_are_counted_once_at_any_read_size() {
        let bytes = [
            vec![b'P'; PREFACE_BYTES],
            frame(4, 0, 0, &[]),
            frame(PING, 0, 0, &[PING; 8]),
            frame(0, 1, 0, &[PING; 300]),
            frame(HEADERS, END_HEADERS, 1, &block(b"a b", 0)),
            frame(PING, ACK, 0, &[PING; 8]),
            frame(PING, 0, 0, &[PING; 8]),
        ]
        .concat();
        for size in 1..=bytes.len() {
            let (mut ours, theirs) = tokio::io::duplex(size);
            let mut filter = filter(theirs);
            let sending = async {
                ours.write_all(&bytes).await.unwrap();
                ours.shutdown().await.unwrap();
            };
            let scanning = async {
                let mut storage = [0; 1024];
                loop {
                    let mut buffer = ReadBuf::new(&mut storage);
                    poll_fn(|cx| filter.poll_scanned(cx, &mut buffer)).await.unwrap();
                    if buffer.filled().is_empty() {
                        break;
                    }
                }
            };
            tokio::join!(sending, scanning);
            assert_eq!(filter.scanner.pings, 2, "{size}");
        }
    }

    #[tokio::test]
    async fn long_data_frames_are_split_at_any_read_size_while_memory_is_scarce() {
        const END_STREAM: u8 = 1;
        let body = Vec::from_iter((0..10_000).map(|position| (position % 251) as u8));
        let ping = frame(PING, ACK, 0, &[0; 8]);
        let input = [client(&[]), frame(DATA, END_STREAM, 1, &body), ping.clone()].concat();
        let pieces = Vec::from_iter(body.chunks(SHORT_PAYLOAD_BYTES_MAX));
        let split = [
            frame(DATA, 0, 1, pieces[0]),
            frame(DATA, 0, 1, pieces[1]),
            frame(DATA, END_STREAM, 1, pieces[2]),
        ];
        let expected = [client(&[]), split.concat(), ping].concat();

        for size in [1, 5, 41, 4096, 4097, 1 << 16] {
            let holder = LastingHolder::new(&Pool::new(1 << 20), None);
            let _connections = holder.charge(1 << 19);
            let (mut ours, theirs) = tokio::io::duplex(size);
            let mut filter = filter(theirs);
            filter.scanner.tables = Tables::new(&holder);

            let sending = async {
                ours.write_all(&input).await.unwrap();
                ours.shutdown().await.unwrap();
            };
            let mut output = Vec::new();
            let reading = async {
                while filter.read_buf(&mut output).await.unwrap() > 0 {
                    filter.scanner.tables.frames_taken();
                }
            };
            tokio::join!(sending, reading);
            assert!(output == expected, "{size} at a time");
        }
    }

    #[tokio::test]
    async fn each_call_counts_for_the_turn() {
        let bytes = client(&vec![block(b"x", 0); 3]);
        let mut filter = filter(tokio::io::join(&bytes[..], tokio::io::sink()));
        filter.read_to_end(&mut Vec::new()).await.unwrap();
        assert_eq!(filter.scanner.turn.get(), 3 * CALL_COST_BYTES);
    }

    #[test]
    fn data_behind_a_ping_counts_as_data_whatever_its_length() {
        let ping = frame(PING, 1, 0, &[0; 8]);
        assert!(is_only_pings(&[io::IoSlice::new(&ping.repeat(2))]));

        for len in 0..=2 * PING_FRAME_BYTES {
            let write = [ping.clone(), frame(DATA, 0, 1, &vec![0; len])].concat();
            assert!(!is_only_pings(&[io::IoSlice::new(&write)]), "{len}");
        }
    }
}
