//! One HTTP/2 connection and its task. It closes when all its handles and calls are dropped.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use h2::client::{Builder, ResponseFuture, SendRequest};
use h2::{Ping, PingPong};
use http::header::{CONTENT_TYPE, TE};
use http::uri::{Authority, Scheme};
use http::{HeaderMap, HeaderValue, Method, Request, Uri};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use trilith_rpc::status::{Code, Status};
use trilith_rpc::url::Url;

use super::call::{Calls, Receiver, Sender};
use crate::cork::with_corked;

/// The default for [`Settings::window_bytes`].
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// The largest window, since the streams' own windows bound memory.
const CONNECTION_WINDOW_BYTES: u32 = i32::MAX as u32;
/// This many calls can neither fill the connection's window nor, if all are canceled, reach a member's reset limit.
const CALLS_MAX: usize = 1000;
/// A connection with more lasting calls than this is crowded.
const UNCROWDED_CALLS_MAX: usize = 128;
/// Limits consecutive calls that are canceled before their response. A busy server reads them in one burst, and takes
/// a larger one for a rapid reset attack.
const ABANDONED_CALLS_MAX: usize = 1000;
/// Servers close the connections of clients that ping more often.
const PING_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// The limits of a connection.
#[derive(Debug, Clone)]
pub struct Settings {
    /// `None` sends no pings.
    pub keepalive: Option<Keepalive>,
    /// Largest request message, in bytes.
    pub send_limit: usize,
    /// Largest response message, in bytes.
    pub receive_limit: usize,
    /// Limits the unread responses of one call.
    pub window_bytes: u32,
    /// The status of calls that the connection's failure interrupts.
    pub lost: Status,
}

impl Default for Settings {
    fn default() -> Settings {
        let lost = Status::new(Code::Unavailable, "the connection to the server was lost");
        Settings {
            keepalive: None,
            send_limit: i32::MAX as usize,
            receive_limit: i32::MAX as usize,
            window_bytes: STREAM_WINDOW_BYTES,
            lost,
        }
    }
}

/// When to ping the server, and how long it has to answer.
#[derive(Debug, Clone, Copy)]
pub struct Keepalive {
    /// Time between pings.
    pub interval: Duration,
    /// The connection fails if a ping is not acknowledged within this time, and no data arrives either.
    pub timeout: Duration,
    /// Whether to ping while no call is open.
    pub without_calls: bool,
}

/// A handle to a connection.
#[derive(Debug, Clone)]
pub struct Connection {
    requests: SendRequest<Bytes>,
    scheme: Scheme,
    pub(super) authority: Authority,
    send_limit: usize,
    calls: Arc<Calls>,
    task: AbortHandle,
}

impl Connection {
    /// Starts HTTP/2 on a socket that is connected to `url`, or on a pipe. Does not wait for the server.
    pub async fn start(
        socket: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        url: Option<&Url>,
        settings: Settings,
    ) -> Result<Connection, Status> {
        let Settings { keepalive, send_limit, receive_limit, window_bytes, lost } = settings;
        let calls = Arc::new(Calls::new(receive_limit, window_bytes, lost));
        let (started, requests) = oneshot::channel();
        let counted = Arc::clone(&calls);
        // The calls report the task's errors.
        let task = tokio::spawn(with_corked(socket, drop, move |socket| {
            drive(socket, started, keepalive, window_bytes, counted)
        }));

        let authority = url.filter(|url| url.host_port().is_some()).and_then(|url| url.address.parse().ok());
        Ok(Connection {
            requests: requests.await.map_err(|_| calls.lost.clone())?,
            scheme: if url.is_some_and(Url::is_tls) { Scheme::HTTPS } else { Scheme::HTTP },
            authority: authority.unwrap_or(Authority::from_static("localhost")),
            send_limit,
            calls,
            task: task.abort_handle(),
        })
    }

    /// Starts a call. Beyond the server's stream limit it waits in a queue. After an error nothing has been sent.
    pub fn open(&self, path: &str, mut metadata: HeaderMap) -> Result<(Sender, Receiver), Status> {
        let uri = Uri::builder().scheme(self.scheme.clone()).authority(self.authority.clone());
        for (name, value) in [(CONTENT_TYPE, "application/grpc"), (TE, "trailers")] {
            metadata.try_insert(name, HeaderValue::from_static(value)).map_err(Status::internal)?;
        }

        let mut head = Request::new(());
        *head.method_mut() = Method::POST;
        *head.uri_mut() = uri.path_and_query(path).build().map_err(Status::internal)?;
        *head.headers_mut() = metadata;

        match self.requests.clone().send_request(head, false) {
            Ok((response, stream)) => {
                Ok((Sender::new(stream, self.send_limit), Receiver::new(response, Arc::clone(&self.calls))))
            }
            Err(error) if self.is_usable() => Err(Status::internal(error)),
            Err(error) => Err(self.calls.interrupted(&error)),
        }
    }

    pub(super) async fn unary<R: Message + Default>(
        &self,
        path: &str,
        metadata: HeaderMap,
        request: &impl Message,
    ) -> Result<R, Status> {
        let (sender, receiver) = self.open(path, metadata)?;
        sender.send_only(request.encode_to_vec().into())?;
        receiver.single().await
    }

    /// Sends `OPTIONS /`, which has no effect. Dropping the result cancels it.
    pub(super) fn request_options(&self) -> Option<ResponseFuture> {
        let request = Request::options(format!("{}://{}/", self.scheme, self.authority)).body(()).ok()?;
        Some(self.requests.clone().send_request(request, true).ok()?.0)
    }

    /// Whether the connection takes new calls. One that does not may still complete its open calls.
    pub fn is_usable(&self) -> bool {
        // A new handle is ready unless the connection has failed, got a GOAWAY or run out of stream ids.
        let ready = self.requests.clone().poll_ready(&mut Context::from_waker(Waker::noop()));
        matches!(ready, Poll::Ready(Ok(()))) && self.calls.abandoned.load(Relaxed) < ABANDONED_CALLS_MAX
    }

    /// Whether another call would start at once, without endangering the open ones.
    pub fn has_room(&self) -> bool {
        self.open_calls() < self.requests.current_max_send_streams().min(CALLS_MAX) && self.is_usable()
    }

    /// The number of calls that have been started and not dropped.
    pub fn open_calls(&self) -> usize {
        self.calls.open.load(Relaxed)
    }

    /// Whether so many lasting calls are open that their common window would slow a short one down.
    pub fn is_crowded(&self) -> bool {
        self.calls.lasting.load(Relaxed) > UNCROWDED_CALLS_MAX
    }

    /// The limit on the unread responses of each call.
    pub fn window_bytes(&self) -> u32 {
        self.calls.window_bytes.load(Relaxed)
    }

    /// Changes the window of all calls. HTTP/2 cannot shrink that of a single one.
    pub fn set_window(&self, bytes: u32) {
        self.calls.window_bytes.store(bytes, Relaxed);
        self.calls.task.wake();
    }

    /// Closes the connection. Its calls fail.
    pub fn abort(&self) {
        self.task.abort();
    }
}

async fn drive(
    socket: impl AsyncRead + AsyncWrite + Unpin,
    started: oneshot::Sender<SendRequest<Bytes>>,
    keepalive: Option<Keepalive>,
    mut window_bytes: u32,
    calls: Arc<Calls>,
) -> Result<(), h2::Error> {
    let (requests, mut connection) = Builder::new()
        .enable_push(false)
        .initial_window_size(window_bytes)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        // Neither late responses to canceled calls nor many small unread responses may close the connection.
        .max_local_error_reset_streams(None)
        .data_frame_budget(usize::MAX / 2)
        .handshake(socket)
        .await?;
    drop(started.send(requests));

    let pings = connection.ping_pong();
    let connection = poll_fn(|cx| {
        calls.task.register(cx.waker());
        calls.arrivals.gather();
        let mut resize = |connection: &mut h2::client::Connection<_>| {
            let wanted = calls.window_bytes.load(Relaxed);
            if wanted != window_bytes && connection.set_initial_window_size(wanted).is_ok() {
                window_bytes = wanted;
                calls.task.wake();
            }
        };
        // The change precedes new calls, unless h2 must first read the acknowledgement of the previous one.
        resize(&mut connection);
        let polled = Pin::new(&mut connection).poll(cx);
        resize(&mut connection);
        polled
    });

    let Some((keepalive, pings)) = keepalive.zip(pings) else { return connection.await };
    tokio::select! {
        biased;
        ended = connection => ended,
        () = ping_until_timeout(keepalive, pings, &calls) => Ok(()),
    }
}

async fn ping_until_timeout(keepalive: Keepalive, mut pings: PingPong, calls: &Calls) {
    loop {
        sleep(keepalive.interval.max(PING_INTERVAL_MIN)).await;
        if !keepalive.without_calls && calls.open.load(Relaxed) == 0 {
            continue;
        }

        // On a slow link the acknowledgement waits behind the responses, which also prove that the server is alive.
        calls.has_received.store(false, Relaxed);
        let mut ping = pin!(pings.ping(Ping::opaque()));
        while timeout(keepalive.timeout, &mut ping).await.is_err() {
            if !calls.has_received.swap(false, Relaxed) {
                calls.has_timed_out.store(true, Relaxed);
                return log::warn!(
                    "keepalive ping failed to receive ACK within timeout; closing the connection"
                );
            }
        }
    }
}
