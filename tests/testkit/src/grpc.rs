//! A minimal gRPC client on top of h2: unary calls that return code, message and bytes, and streams.
//!
//! It has no retries, load balancing or interceptors, so a test sees exactly what the server sent. Clones of a
//! client share its connection.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, HeaderName, HeaderValue, Request};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};

/// A failure of the connection, or a response that breaks the protocol.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// The result of an operation of the client.
pub type Result<T> = std::result::Result<T, Error>;

/// The flag and the length before each message.
const FRAME_HEADER_BYTES: usize = 5;
/// The timeout of a unary call.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// A connection to a server.
#[derive(Debug, Clone)]
pub struct Client {
    requests: SendRequest<Bytes>,
    authority: String,
    /// The headers that each call adds to those of gRPC.
    metadata: HeaderMap,
}

/// The result of a unary call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// The gRPC status code; 0 is OK.
    pub code: u32,
    /// The decoded error text.
    pub message: String,
    /// The encoded response without its frame; empty on an error.
    pub body: Bytes,
}

impl Answer {
    /// Decodes the response. If the call failed, returns an error with its code and text.
    pub fn decode<M: Message + Default>(&self) -> Result<M> {
        if self.code != 0 {
            return Err(format!("grpc-status {}: {}", self.code, self.message).into());
        }
        Ok(M::decode(self.body.clone())?)
    }
}

/// Encodes a message with its gRPC frame.
pub fn frame<M: Message>(message: &M) -> Bytes {
    let len = message.encoded_len();
    let mut buf = BytesMut::with_capacity(FRAME_HEADER_BYTES + len);
    buf.put_u8(0);
    buf.put_u32(len as u32);
    message.encode_raw(&mut buf);
    buf.freeze()
}

impl Client {
    /// Connects. A task drives the connection until the last clone is dropped.
    pub async fn connect(address: SocketAddr) -> Result<Client> {
        Client::connect_with_window(address, 8 << 20).await
    }

    /// Like [`Client::connect`]. Each stream accepts this many bytes that the caller has not read.
    pub async fn connect_with_window(address: SocketAddr, window_bytes: u32) -> Result<Client> {
        let socket = tokio::net::TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let mut settings = h2::client::Builder::new();
        settings
            .initial_window_size(window_bytes)
            .initial_connection_window_size(64 << 20)
            .max_frame_size(1 << 20);
        Client::handshake(&settings, socket, address.to_string()).await
    }

    /// Uses an established connection, such as one with TLS. The windows have HTTP/2's default of 64 KiB.
    pub async fn over(io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Result<Client> {
        let mut settings = h2::client::Builder::new();
        // By default, h2 closes a connection with about a hundred small responses that are not read yet.
        settings.data_frame_budget(usize::MAX / 2);
        Client::handshake(&settings, io, "h".to_owned()).await
    }

    async fn handshake(
        settings: &h2::client::Builder,
        io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        authority: String,
    ) -> Result<Client> {
        let (requests, connection) = settings.handshake::<_, Bytes>(io).await?;
        // Pending calls report the end of the connection.
        tokio::spawn(async move { drop(connection.await) });
        Ok(Client { requests, authority, metadata: HeaderMap::new() })
    }

    /// A client on the same connection that adds this header to each call, after any earlier ones of that name.
    /// Panics if HTTP forbids the name or the value.
    pub fn with_metadata(&self, name: &str, value: &[u8]) -> Client {
        let name = HeaderName::try_from(name).expect("a valid header name");
        let mut client = self.clone();
        client.metadata.append(name, HeaderValue::from_bytes(value).expect("a valid header value"));
        client
    }

    /// A client on the same connection that sends this authentication token, or none if it is empty.
    pub fn with_token(&self, token: &str) -> Client {
        let client = self.without_metadata("token");
        if token.is_empty() { client } else { client.with_metadata("token", token.as_bytes()) }
    }

    /// A client on the same connection that announces this deadline with each call. It does not enforce it.
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        let value = format!("{}m", timeout.as_millis());
        self.without_metadata("grpc-timeout").with_metadata("grpc-timeout", value.as_bytes())
    }

    fn without_metadata(&self, name: &str) -> Client {
        let mut client = self.clone();
        client.metadata.remove(name);
        client
    }

    async fn open(&mut self, path: &str) -> Result<(ResponseFuture, SendStream<Bytes>)> {
        let mut request = Request::post(format!("http://{}{path}", self.authority))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())?;
        request.headers_mut().extend(self.metadata.clone());

        std::future::poll_fn(|cx| self.requests.poll_ready(cx)).await?;
        Ok(self.requests.send_request(request, false)?)
    }

    /// Makes a unary call. The request is already encoded: see [`frame`].
    pub async fn unary_frame(&mut self, path: &str, request: Bytes) -> Result<Answer> {
        match tokio::time::timeout(CALL_TIMEOUT, self.exchange(path, request)).await {
            Ok(answer) => answer,
            Err(_) => Err(format!("{path}: timed out after {CALL_TIMEOUT:?}").into()),
        }
    }

    async fn exchange(&mut self, path: &str, request: Bytes) -> Result<Answer> {
        let (response, mut send) = self.open(path).await?;
        // A server that refuses a request because of its size may end the stream before it has read everything.
        let sent = send.send_data(request, true);
        let response = response.await?;
        sent?;
        let headers = response.headers().clone();
        let mut body = Body::new(response.into_body());
        let message = body.message().await?;
        let trailers = match message {
            // A unary answer has only one message.
            Some(_) => body.end().await?,
            None => body.trailers.take(),
        };
        let (code, text) = status(trailers.as_ref(), &headers)?;
        Ok(Answer { code, message: text, body: message.unwrap_or_default() })
    }

    /// Makes a unary call.
    pub async fn unary<M: Message>(&mut self, path: &str, request: &M) -> Result<Answer> {
        self.unary_frame(path, frame(request)).await
    }

    /// Makes a unary call. Returns an error if the call fails.
    pub async fn call<Req: Message, Resp: Message + Default>(
        &mut self,
        path: &str,
        request: &Req,
    ) -> Result<Resp> {
        self.unary(path, request).await?.decode().map_err(|e| format!("{path}: {e}").into())
    }

    /// Makes a call and discards the answer while it arrives. Returns its size in bytes. For answers that are too
    /// large for memory.
    pub async fn drain<M: Message>(&mut self, path: &str, request: &M) -> Result<u64> {
        self.drain_frame(path, frame(request)).await
    }

    /// Like [`Client::drain`], for an encoded request.
    pub async fn drain_frame(&mut self, path: &str, request: Bytes) -> Result<u64> {
        let (response, mut send) = self.open(path).await?;
        send.send_data(request, true)?;
        let response = response.await?;
        let headers = response.headers().clone();
        let mut stream = response.into_body();
        let mut bytes = 0;
        while let Some(data) = stream.data().await {
            let len = data?.len();
            bytes += len as u64;
            stream.flow_control().release_capacity(len)?;
        }
        match status(stream.trailers().await?.as_ref(), &headers)? {
            (0, _) => Ok(bytes),
            (code, text) => Err(format!("{path}: grpc-status {code}: {text}").into()),
        }
    }

    /// Opens a bidirectional stream.
    pub async fn stream(&mut self, path: &str) -> Result<Stream> {
        let (response, send) = self.open(path).await?;
        Ok(Stream { send, response: Some(response), body: None })
    }
}

/// A bidirectional stream. Dropping it resets the stream.
#[derive(Debug)]
pub struct Stream {
    send: SendStream<Bytes>,
    response: Option<ResponseFuture>,
    body: Option<(Body, HeaderMap)>,
}

impl Stream {
    /// Sends a message.
    pub fn send<M: Message>(&mut self, message: &M) -> Result<()> {
        self.send_bytes(frame(message), false)
    }

    /// Sends bytes as they are. `last` closes the sending direction.
    pub fn send_bytes(&mut self, bytes: Bytes, last: bool) -> Result<()> {
        Ok(self.send.send_data(bytes, last)?)
    }

    /// Closes the sending direction.
    pub fn finish(&mut self) -> Result<()> {
        self.send_bytes(Bytes::new(), true)
    }

    /// Waits for the response's headers. Returns the status if the call ends with them, as a refused call does.
    pub async fn early_status(&mut self) -> Result<Option<Answer>> {
        let (_, headers) = self.received().await?;
        if !headers.contains_key("grpc-status") {
            return Ok(None);
        }
        let (code, message) = status(None, headers)?;
        Ok(Some(Answer { code, message, body: Bytes::new() }))
    }

    /// The body and the headers of the response, once the headers have arrived.
    async fn received(&mut self) -> Result<&mut (Body, HeaderMap)> {
        if let Some(response) = self.response.take() {
            let response = response.await?;
            let headers = response.headers().clone();
            self.body = Some((Body::new(response.into_body()), headers));
        }
        self.body.as_mut().ok_or_else(|| "the stream has already failed".into())
    }

    /// Receives the next message. The inner result is the end of the stream: `Ok(None)` for the status OK, or the
    /// error status.
    pub async fn next<M: Message + Default>(&mut self) -> Result<std::result::Result<Option<M>, Answer>> {
        match self.next_bytes().await? {
            Ok(message) => Ok(Ok(message.map(M::decode).transpose()?)),
            Err(answer) => Ok(Err(answer)),
        }
    }

    /// Like [`Stream::next`], without decoding.
    pub async fn next_bytes(&mut self) -> Result<std::result::Result<Option<Bytes>, Answer>> {
        let (body, headers) = self.received().await?;
        if let Some(message) = body.message().await? {
            return Ok(Ok(Some(message)));
        }
        let (code, message) = status(body.trailers.as_ref(), headers)?;
        if code == 0 { Ok(Ok(None)) } else { Ok(Err(Answer { code, message, body: Bytes::new() })) }
    }
}

/// The received part of a stream.
#[derive(Debug)]
struct Body {
    stream: RecvStream,
    buf: BytesMut,
    trailers: Option<HeaderMap>,
}

impl Body {
    fn new(stream: RecvStream) -> Body {
        Body { stream, buf: BytesMut::new(), trailers: None }
    }

    async fn message(&mut self) -> Result<Option<Bytes>> {
        loop {
            if let Some(message) = self.take_message()? {
                return Ok(Some(message));
            }
            match self.stream.data().await {
                Some(data) => {
                    let data = data?;
                    self.stream.flow_control().release_capacity(data.len())?;
                    self.buf.extend_from_slice(&data);
                }
                None if !self.buf.is_empty() => return Err("the stream ended inside a message".into()),
                None => {
                    self.trailers = self.stream.trailers().await?;
                    return Ok(None);
                }
            }
        }
    }

    fn take_message(&mut self) -> Result<Option<Bytes>> {
        if self.buf.len() < FRAME_HEADER_BYTES {
            return Ok(None);
        }
        if self.buf[0] != 0 {
            return Err(format!("frame has flag {}, but compression was not requested", self.buf[0]).into());
        }
        let len = u32::from_be_bytes([self.buf[1], self.buf[2], self.buf[3], self.buf[4]]) as usize;
        if self.buf.len() < FRAME_HEADER_BYTES + len {
            self.buf.reserve(FRAME_HEADER_BYTES + len - self.buf.len());
            return Ok(None);
        }
        self.buf.advance(FRAME_HEADER_BYTES);
        Ok(Some(self.buf.split_to(len).freeze()))
    }

    async fn end(&mut self) -> Result<Option<HeaderMap>> {
        match self.message().await? {
            None => Ok(self.trailers.take()),
            Some(_) => Err("a unary call returned two messages".into()),
        }
    }
}

/// The status code and text. They are in the trailers, or in the headers if the answer has nothing else.
fn status(trailers: Option<&HeaderMap>, headers: &HeaderMap) -> Result<(u32, String)> {
    let map = trailers.filter(|map| map.contains_key("grpc-status")).unwrap_or(headers);
    let code = map.get("grpc-status").ok_or_else(|| Error::from("the response has no grpc-status"))?;
    let code = code.to_str()?.parse()?;
    let text = map.get("grpc-message").map(|text| percent_decode(text.as_bytes())).unwrap_or_default();
    Ok((code, text))
}

fn percent_decode(text: &[u8]) -> String {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((&byte, tail)) = rest.split_first() {
        let hex = tail.get(..2).and_then(|two| std::str::from_utf8(two).ok());
        match hex.and_then(|two| u8::from_str_radix(two, 16).ok()) {
            Some(value) if byte == b'%' => {
                out.push(value);
                rest = &tail[2..];
            }
            _ => {
                out.push(byte);
                rest = tail;
            }
        }
    }
    String::from_utf8_lossy(&out).into_owned()
}

/// The paths of gRPC methods.
#[allow(missing_docs, reason = "each value names its method")]
pub mod path {
    pub const RANGE: &str = "/etcdserverpb.KV/Range";
    pub const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
    pub const PUT: &str = "/etcdserverpb.KV/Put";
    pub const DELETE_RANGE: &str = "/etcdserverpb.KV/DeleteRange";
    pub const TXN: &str = "/etcdserverpb.KV/Txn";
    pub const COMPACT: &str = "/etcdserverpb.KV/Compact";
    pub const WATCH: &str = "/etcdserverpb.Watch/Watch";
    pub const LEASE_GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
    pub const LEASE_REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";
    pub const LEASE_KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
    pub const LEASE_TIME_TO_LIVE: &str = "/etcdserverpb.Lease/LeaseTimeToLive";
    pub const LEASE_LEASES: &str = "/etcdserverpb.Lease/LeaseLeases";
    pub const MEMBER_ADD: &str = "/etcdserverpb.Cluster/MemberAdd";
    pub const MEMBER_REMOVE: &str = "/etcdserverpb.Cluster/MemberRemove";
    pub const AUTH_ENABLE: &str = "/etcdserverpb.Auth/AuthEnable";
    pub const AUTH_DISABLE: &str = "/etcdserverpb.Auth/AuthDisable";
    pub const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";
    pub const USER_ADD: &str = "/etcdserverpb.Auth/UserAdd";
    pub const USER_GRANT_ROLE: &str = "/etcdserverpb.Auth/UserGrantRole";
    pub const LOCK: &str = "/v3lockpb.Lock/Lock";
    pub const UNLOCK: &str = "/v3lockpb.Lock/Unlock";
    pub const CAMPAIGN: &str = "/v3electionpb.Election/Campaign";
    pub const PROCLAIM: &str = "/v3electionpb.Election/Proclaim";
    pub const RESIGN: &str = "/v3electionpb.Election/Resign";
    pub const LEADER: &str = "/v3electionpb.Election/Leader";
    pub const OBSERVE: &str = "/v3electionpb.Election/Observe";
    pub const ALARM: &str = "/etcdserverpb.Maintenance/Alarm";
    pub const DOWNGRADE: &str = "/etcdserverpb.Maintenance/Downgrade";
    pub const MOVE_LEADER: &str = "/etcdserverpb.Maintenance/MoveLeader";
    pub const STATUS: &str = "/etcdserverpb.Maintenance/Status";
    pub const HASH_KV: &str = "/etcdserverpb.Maintenance/HashKV";
    pub const DEFRAGMENT: &str = "/etcdserverpb.Maintenance/Defragment";
    pub const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";
}
