//! Gateway calls over a WebSocket (RFC 6455), which etcd offers for clients that cannot stream a request body.
//!
//! Each message of the client is a JSON request, and each line of the response a text message. Browsers cannot set
//! headers here, so the token comes as a subprotocol: `Sec-WebSocket-Protocol: Bearer, TOKEN`.
//!
//! The framing is our own, so that a frame is read in chunks and charged to the memory budget while it arrives.
//! tungstenite and fastwebsockets buffer a whole frame before they return it, outside the budget. The header codecs of
//! tungstenite and soketto can be used alone, but they parse a buffer, and filling that takes about as much code as
//! `read_header`.

use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf, Bytes};
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::{Method, Request, Response, StatusCode};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::{Mutex, mpsc};
use tokio::time::timeout;

use super::{Gateway, RequestBody, ResponseBody};

/// The GUID from which `Sec-WebSocket-Accept` is computed.
const KEY_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// How long a client has to close its side after ours.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum payload of a control frame.
const CONTROL_BYTES_MAX: u64 = 125;
/// A message is passed on in chunks of this size, so that the call decides when to read more.
const CHUNK_BYTES: usize = 4 << 10;

/// Opcodes.
const CONTINUATION: u8 = 0;
const TEXT: u8 = 1;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;
/// The FIN bit in a frame's first byte.
const FINAL: u8 = 0x80;
/// The MASK bit in a frame's second byte. Clients must set it.
const MASKED: u8 = 0x80;

/// Close codes.
const NORMAL: u16 = 1000;
const PROTOCOL_ERROR: u16 = 1002;
const TOO_BIG: u16 = 1009;
const INTERNAL_ERROR: u16 = 1011;

/// An accepted upgrade, which takes effect once the HTTP response is sent.
#[derive(Debug)]
pub(crate) struct WebSocket {
    upgrade: OnUpgrade,
    path: String,
    /// The request that the call is made with.
    head: Parts,
}

/// Whether a request asks for a WebSocket.
pub(crate) fn is_requested(head: &Parts) -> bool {
    has_token(&head.headers, &header::CONNECTION, "upgrade")
        && has_token(&head.headers, &header::UPGRADE, "websocket")
}

fn has_token(headers: &HeaderMap, name: &HeaderName, token: &str) -> bool {
    let lists = headers.get_all(name).iter().filter_map(|list| list.to_str().ok());
    lists.flat_map(|list| list.split(',')).any(|one| one.trim().eq_ignore_ascii_case(token))
}

/// Responds to an upgrade request. The error is the HTTP status for an invalid request.
pub(crate) fn accept(
    path: String,
    head: &mut Parts,
) -> Result<(Response<ResponseBody>, WebSocket), StatusCode> {
    if head.method != Method::GET {
        return Err(StatusCode::METHOD_NOT_ALLOWED);
    }

    let key = head.headers.get(header::SEC_WEBSOCKET_KEY).map(HeaderValue::as_bytes).unwrap_or_default();
    let key_is_valid = STANDARD.decode(key).is_ok_and(|key| key.len() == 16);
    let upgrade = head.extensions.remove::<OnUpgrade>();
    let (true, true, Some(upgrade)) =
        (key_is_valid, has_token(&head.headers, &header::SEC_WEBSOCKET_VERSION, "13"), upgrade)
    else {
        return Err(StatusCode::BAD_REQUEST);
    };

    let accepted = [key, KEY_SUFFIX.as_bytes()].concat();
    let accepted = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, &accepted);
    let accepted = HeaderValue::try_from(STANDARD.encode(accepted)).expect("base64 is a header's value");
    let mut response = Response::new(ResponseBody::Whole(Bytes::new()));
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(header::SEC_WEBSOCKET_ACCEPT, accepted);

    let protocols = text(&head.headers, &header::SEC_WEBSOCKET_PROTOCOL);
    if protocols.starts_with("Bearer") {
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
    }

    // The call gets no header of the upgrade request but the token and the user agent.
    let mut call = Request::post("/").body(()).expect("the path is valid").into_parts().0;
    if let Some(token) = token(&head.headers) {
        call.headers.insert(header::AUTHORIZATION, token);
    }
    call.headers
        .extend(head.headers.get(header::USER_AGENT).map(|agent| (header::USER_AGENT, agent.clone())));
    Ok((response, WebSocket { upgrade, path, head: call }))
}

fn text<'h>(headers: &'h HeaderMap, name: &HeaderName) -> &'h str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Reads the auth token from the cookie, or failing that from the subprotocols.
fn token(headers: &HeaderMap) -> Option<HeaderValue> {
    let mut cookies = text(headers, &header::COOKIE).split(';');
    let cookie = cookies.find_map(|cookie| cookie.trim().strip_prefix("token="));
    let protocol = || text(headers, &header::SEC_WEBSOCKET_PROTOCOL).split_once("Bearer,");
    let token = cookie.or_else(|| protocol().map(|(_, token)| token.trim()))?;
    HeaderValue::try_from(format!("Bearer {token}")).ok()
}

impl WebSocket {
    /// Serves the connection until the call ends or the client closes.
    pub(crate) async fn serve(self, gateway: &Gateway) {
        let Ok(io) = self.upgrade.await else { return };
        let (reader, writer) = tokio::io::split(TokioIo::new(io));
        let (mut reader, writer) = (BufReader::with_capacity(CHUNK_BYTES, reader), Mutex::new(writer));
        let (sender, messages) = mpsc::channel(1);

        let mut reading = pin!(async {
            loop {
                match read_message(&mut reader, &writer, gateway.json_bytes_max, &sender).await {
                    Ok(()) => {}
                    Err(Some(reason)) => return close(&writer, reason).await,
                    Err(None) => return,
                }
            }
        });
        let responding = async {
            let mut body = RequestBody::Messages(messages);
            let response = gateway.respond(&self.path, &self.head, &mut body).await.into_body();
            // Unblocks the reader if the call has failed before it took the body.
            drop(body);
            if let Ok(reason) = write_messages(&writer, response).await {
                close(&writer, reason).await;
            }
        };

        tokio::select! {
            () = &mut reading => return,
            () = responding => {}
        }
        // Closing with unread input would reset the connection, and the client could lose the response.
        let _ = timeout(CLOSE_TIMEOUT, reading).await;
    }
}

/// Sends each JSON value of a response as a message. Returns the close code.
async fn write_messages(writer: &Mutex<impl AsyncWrite + Unpin>, body: ResponseBody) -> std::io::Result<u16> {
    let mut responses = match body {
        ResponseBody::Whole(json) if json.is_empty() => return Ok(NORMAL),
        ResponseBody::Whole(json) => {
            return write_frame(writer, FINAL | TEXT, json.trim_ascii_end()).await.map(|()| NORMAL);
        }
        ResponseBody::Chunks(responses) => responses,
        ResponseBody::V2(_) => unreachable!("a WebSocket carries only calls of the gateway"),
    };

    let mut kind = TEXT;
    loop {
        match poll_fn(|cx| responses.poll_chunk(cx)).await {
            Ok(Some(chunk)) if chunk.ends_value => {
                write_frame(writer, FINAL | kind, chunk.json.trim_ascii_end()).await?;
                kind = TEXT;
            }
            Ok(Some(chunk)) => {
                write_frame(writer, kind, &chunk.json).await?;
                kind = CONTINUATION;
            }
            Ok(None) => return Ok(NORMAL),
            Err(_) => return Ok(INTERNAL_ERROR),
        }
    }
}

/// Sends a close frame, ignoring errors: the client may be gone.
async fn close(writer: &Mutex<impl AsyncWrite + Unpin>, reason: u16) {
    let _ = write_frame(writer, FINAL | CLOSE, &reason.to_be_bytes()).await;
}

/// Sends a frame with this first byte.
async fn write_frame(
    writer: &Mutex<impl AsyncWrite + Unpin>,
    first: u8,
    payload: &[u8],
) -> std::io::Result<()> {
    let mut header = vec![first];
    match payload.len() {
        short @ ..126 => header.push(short as u8),
        medium @ ..0x1_0000 => {
            header.push(126);
            header.extend_from_slice(&(medium as u16).to_be_bytes());
        }
        long => {
            header.push(127);
            header.extend_from_slice(&(long as u64).to_be_bytes());
        }
    }

    let mut writer = writer.lock().await;
    writer.write_all_buf(&mut Buf::chain(&header[..], payload)).await?;
    writer.flush().await
}

/// Passes the next message to `chunks`, and ends it with an empty chunk. Responds to pings meanwhile. The error is the
/// close code to send, or `None` if the connection is lost.
async fn read_message(
    reader: &mut (impl AsyncRead + Unpin),
    writer: &Mutex<impl AsyncWrite + Unpin>,
    bytes_max: usize,
    chunks: &mpsc::Sender<Bytes>,
) -> Result<(), Option<u16>> {
    // The length of the message so far, once it has begun.
    let mut taken: Option<usize> = None;
    loop {
        let (first, len, mask) = read_header(reader, bytes_max - taken.unwrap_or(0)).await?;
        match (first & !FINAL, taken) {
            (CLOSE, _) => {
                let payload = read_payload(reader, len, mask).await?;
                return Err(Some(payload.first_chunk().map_or(NORMAL, |reason| u16::from_be_bytes(*reason))));
            }
            (PING, _) => {
                let payload = read_payload(reader, len, mask).await?;
                write_frame(writer, FINAL | PONG, &payload).await.map_err(|_| None)?;
            }
            (PONG, _) => drop(read_payload(reader, len, mask).await?),
            (TEXT | BINARY, None) | (CONTINUATION, Some(_)) => {
                taken = Some(taken.unwrap_or(0) + len);
                // Sending fails when the call takes no further requests. Only the end of the connection matters then.
                for offset in (0..len).step_by(CHUNK_BYTES) {
                    let chunk = read_payload(reader, CHUNK_BYTES.min(len - offset), mask).await?;
                    let _ = chunks.send(chunk.into()).await;
                }
                if first & FINAL != 0 {
                    let _ = chunks.send(Bytes::new()).await;
                    return Ok(());
                }
            }
            _ => return Err(Some(PROTOCOL_ERROR)),
        }
    }
}

/// A frame's first byte, its length and its mask.
async fn read_header(
    reader: &mut (impl AsyncRead + Unpin),
    bytes_max: usize,
) -> Result<(u8, usize, [u8; 4]), Option<u16>> {
    let gone = |_| None;
    let (first, second) = (reader.read_u8().await.map_err(gone)?, reader.read_u8().await.map_err(gone)?);
    let length = match second & !MASKED {
        126 => u64::from(reader.read_u16().await.map_err(gone)?),
        127 => reader.read_u64().await.map_err(gone)?,
        short => u64::from(short),
    };

    let is_control = first & CLOSE != 0;
    let control_is_valid = length <= CONTROL_BYTES_MAX && first & FINAL != 0;
    if second & MASKED == 0 || is_control && !control_is_valid {
        return Err(Some(PROTOCOL_ERROR));
    }
    if !is_control && length > bytes_max as u64 {
        return Err(Some(TOO_BIG));
    }
    Ok((first, length as usize, reader.read_u32().await.map_err(gone)?.to_be_bytes()))
}

/// Reads and unmasks `len` bytes of a payload. They must begin at a multiple of the mask's length.
async fn read_payload(
    reader: &mut (impl AsyncRead + Unpin),
    len: usize,
    mask: [u8; 4],
) -> Result<Vec<u8>, Option<u16>> {
    let mut payload = vec![0; len];
    reader.read_exact(&mut payload).await.map_err(|_| None)?;
    payload.iter_mut().zip(mask.iter().cycle()).for_each(|(byte, mask)| *byte ^= mask);
    Ok(payload)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(first: u8, payload: &[u8]) -> Vec<u8> {
        let mut frame = vec![first, MASKED | payload.len() as u8, 1, 2, 3, 4];
        frame.extend(payload.iter().zip([1, 2, 3, 4].iter().cycle()).map(|(byte, mask)| byte ^ mask));
        frame
    }

    async fn read(frames: &[Vec<u8>]) -> (Result<Bytes, Option<u16>>, Vec<u8>) {
        let writer = Mutex::new(Vec::new());
        let (sender, mut chunks) = mpsc::channel(10);
        let read = read_message(&mut frames.concat().as_slice(), &writer, 10, &sender).await;
        let chunks: Vec<_> = std::iter::from_fn(|| chunks.try_recv().ok()).collect();
        assert_eq!(chunks.last().is_some_and(Bytes::is_empty), read.is_ok());
        (read.map(|()| chunks.concat().into()), writer.into_inner())
    }

    #[tokio::test]
    async fn messages_come_in_frames() {
        let parts = [frame(TEXT, b"one "), frame(FINAL | PING, b"?"), frame(FINAL, b"two")];
        assert_eq!(read(&parts).await, (Ok(Bytes::from("one two")), vec![FINAL | PONG, 1, b'?']));
        for (frames, reason) in [
            (vec![frame(FINAL | CLOSE, &[3, 0xe9, b'x'])], Some(1001)),
            (vec![frame(FINAL | CLOSE, b"")], Some(NORMAL)),
            (vec![frame(FINAL, b"no beginning")[..6].to_vec()], Some(TOO_BIG)),
            (vec![frame(FINAL, b"none")], Some(PROTOCOL_ERROR)),
            (vec![frame(TEXT, b"a"), frame(TEXT, b"b")], Some(PROTOCOL_ERROR)),
            (vec![frame(PING, b"in parts")], Some(PROTOCOL_ERROR)),
            (vec![frame(0xc1, b"compressed")], Some(PROTOCOL_ERROR)),
            (vec![vec![FINAL | TEXT, 1, b'a']], Some(PROTOCOL_ERROR)),
            (vec![frame(TEXT, b"123456"), frame(FINAL, b"78901")], Some(TOO_BIG)),
            (vec![frame(FINAL | TEXT, b"cut")[..7].to_vec()], None),
            (vec![vec![FINAL | TEXT, MASKED | 127, 0xff]], None),
            (vec![], None),
        ] {
            assert_eq!(read(&frames).await.0, Err(reason), "{frames:?}");
        }
    }

    #[tokio::test]
    async fn lengths_have_three_forms() {
        for (length, head) in [
            (125, vec![FINAL | TEXT, 125]),
            (126, vec![FINAL | TEXT, 126, 0, 126]),
            (0x1_0000, vec![FINAL | TEXT, 127, 0, 0, 0, 0, 0, 1, 0, 0]),
        ] {
            let writer = Mutex::new(Vec::new());
            write_frame(&writer, FINAL | TEXT, &vec![b'x'; length]).await.unwrap();
            let written = writer.into_inner();
            assert_eq!((&written[..head.len()], written.len()), (&head[..], head.len() + length));
        }
    }
}
