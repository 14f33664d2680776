//! Drives one HTTP/2 connection: dispatches its requests, sends keepalive pings and shuts down gracefully.

use std::future::{pending, poll_fn};
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::OptionFuture;
use h2::server::Builder;
use h2::{Ping, PingPong, Reason};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{sleep, timeout};

use super::call::Connection;
use super::diversion::asks_first;
use super::frame_filter::FrameFilter;
use super::handlers::Handlers;
use super::pings::PingPolicy;
use super::resets;
use super::shed::unless_shed;
use super::throttle::{Throttled, Turn};
use super::uploads::{NARROW_WINDOW_BYTES, Uploads};
use super::{Call, Options, PlainAccount, PlainRequest, Routes, Stop};
use crate::cork::{Corked, with_corked};
use crate::grpc::tracing;
use crate::input_turns::InputTurns;
use crate::overload;
use crate::rope::Rope;
use crate::tls::Stream;

/// Time limit for the HTTP/2 handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a connection that arrives during a diversion takes new calls. Its client must then choose a server again.
const VISIT_TIME: Duration = Duration::from_secs(1);
/// How long the calls of an evicted connection may take to end. Its streams are not waited for: clients resume them.
const EVICTION_GRACE: Duration = Duration::from_millis(500);
/// Within these bounds, a stream's window holds the largest request, which then needs no further round trip.
const WINDOW_BYTES_MIN: usize = 2 << 20;
const WINDOW_BYTES_MAX: usize = 16 << 20;
/// The connection's window is the budget divided by this, but 1.5 to 8 windows of a stream. h2 restores it when a
/// third is used.
const CONNECTION_WINDOW_DIVISOR: usize = 32;
/// The memory of small DATA frames in h2 at which it closes the connection. It exceeds what one turn can bring.
const SMALL_FRAMES_BYTES_MAX: usize = 8 << 20;
const HEADER_LIST_BYTES_MAX: u32 = 256 << 10;
/// Limits the unsent output that h2 buffers per stream.
const SEND_BUFFER_BYTES_MAX: usize = 64 << 10;

/// Limits the streams that are reset before they are accepted. It is high because ordinary clients cancel many calls
/// at once when deadlines pass while this thread is busy.
const RESETS_BEFORE_ACCEPT_MAX: usize = 4096;

/// Serves a client's connection until it ends, or, after `stop`, until its calls have ended.
pub(super) fn serve<R: Routes>(
    stream: Stream,
    routes: R,
    options: Options,
    stop: Stop,
) -> impl Future<Output = ()> {
    serve_until(stream, routes, options, stop, None)
}

/// Serves a connection that arrives during a diversion, if it is from a probe or an operator.
pub(super) async fn serve_diverted<R: Routes>(mut stream: Stream, routes: R, options: Options, stop: Stop) {
    if !asks_first(&mut stream).await {
        return;
    }

    let (end_visit, visit_ends) = Stop::new();
    let mut serving = pin!(serve_until(stream, routes, options, stop, Some(visit_ends)));
    if timeout(VISIT_TIME, &mut serving).await.is_err() {
        drop(end_visit);
        serving.await;
    }
}

/// With `visit_ends`, that signal ends the connection instead of `stop` or a diversion.
async fn serve_until<R: Routes>(
    mut stream: Stream,
    routes: R,
    options: Options,
    stop: Stop,
    visit_ends: Option<Stop>,
) {
    let is_visit = visit_ends.is_some();
    let shared = Connection {
        common_name: stream.common_name().cloned(),
        local_addr: tracing::is_on().then(|| stream.local_addr()).flatten(),
        ..Connection::new(&options, stream.peer_addr(), visit_ends.unwrap_or_else(|| stop.clone()))
    };
    let shared = Rc::new(shared);
    let account = PlainAccount(Rc::clone(&shared.account));
    let plain_handler =
        routes.pages().map(|pages| pages.http2_handler_with(account, &mut stream, options, stop));
    stream.take_turns(InputTurns::new(options.pools, Arc::clone(&shared.account.tables.call_state)));

    let limits_pings = options.limits_pings_over_tls || !stream.is_tls();
    let policy = PingPolicy::new(limits_pings.then_some(options.ping_interval_min), Rc::clone(&shared));

    // rustls has a buffer of the same size.
    let buffers = if stream.is_tls() { 2 } else { 1 };
    let mut output_memory = shared.account.lasting.charge_overhead(0);
    let charge = move |bytes| output_memory.resize(buffers * bytes);

    let holder = shared.account.lasting.clone();
    let serving = pin!(async {
        let mut handlers = Handlers::default();
        let serve = |stream: Corked<Stream>| {
            if let Some(diversion) = routes.diversion().filter(|_| !is_visit) {
                diversion.register(stream.downgrade());
            }
            let turn = Turn::default();
            let filter = FrameFilter::new(stream, policy, turn.clone(), Rc::clone(&shared.account.tables));
            drive(filter, turn, &mut handlers, routes, plain_handler, &options, shared)
        };
        if let Err(error) = with_corked(stream, charge, serve).await {
            log::debug!(error:% = error; "failed to write to a client connection");
        }
        handlers.finish().await;
    });
    unless_shed(holder, serving).await;
}

/// Serves in-process calls over a pipe such as `tokio::io::duplex`. `remote` is the client on whose behalf they are
/// made. Runs inside a `LocalSet`.
pub async fn serve_local<R: Routes>(
    io: impl AsyncRead + AsyncWrite + Unpin,
    routes: R,
    remote: Option<SocketAddr>,
    options: Options,
    stop: Stop,
) {
    let shared = Connection::new(&options, remote, stop);
    shared.account.is_local.set(true);
    let mut handlers = Handlers::default();
    drive(io, Turn::default(), &mut handlers, routes, None, &options, Rc::new(shared)).await;
    handlers.finish().await;
}

async fn drive<R: Routes>(
    io: impl AsyncRead + AsyncWrite + Unpin,
    turn: Turn,
    handlers: &mut Handlers,
    routes: R,
    plain_handler: Option<Box<dyn Fn(PlainRequest)>>,
    options: &Options,
    shared: Rc<Connection>,
) {
    let io = Throttled::new(io, Rc::clone(&shared.account), turn);
    let mut serving = pin!(serve_calls(io, routes, plain_handler, options, &shared));
    poll_fn(|cx| handlers.poll_with(&shared.new_handlers, serving.as_mut(), cx)).await;
}

async fn serve_calls<R: Routes>(
    io: impl AsyncRead + AsyncWrite + Unpin,
    routes: R,
    plain_handler: Option<Box<dyn Fn(PlainRequest)>>,
    options: &Options,
    shared: &Rc<Connection>,
) {
    let (mut windows, uploads) = (Windows::new(options), &shared.account.uploads);
    let Ok(handshake) = timeout(HANDSHAKE_TIMEOUT, builder(options, &windows).handshake(io)).await else {
        return;
    };
    let mut connection = match handshake {
        Ok(connection) => connection,
        Err(error) => {
            return log::debug!(error:% = error; "client connection failed before its first call");
        }
    };

    let Some(ping) = connection.ping_pong() else {
        unreachable!("the handle of a new connection is taken once");
    };
    let mut lost = pin!(ping_until_timeout(ping, options));
    let mut stopped = pin!(shared.stop.wait_owned());
    let mut evicted = pin!(unread_output_eviction(shared));
    let mut displaced = pin!(shared.account.lasting.eviction());
    let mut calls_ended = None;
    let mut stopping = false;

    loop {
        let accept = poll_fn(|cx| {
            windows.announce(uploads, &mut connection);
            let next = connection.poll_accept(cx);
            if next.is_pending() {
                shared.account.tables.frames_taken();
                uploads.connection.register(cx.waker());
                // h2 may just have read the acknowledgement that a change has waited for.
                windows.announce(uploads, &mut connection);
            }
            next
        });
        let next = tokio::select! {
            biased;
            next = accept => next,
            () = &mut stopped, if !stopping => {
                stopping = true;
                connection.graceful_shutdown();
                continue;
            }
            // A connection of the JSON gateway serves many clients, so it is never evicted.
            () = &mut displaced, if calls_ended.is_none() && !shared.account.is_local.get() => {
                connection.graceful_shutdown();
                let is_idle = || !shared.account.tables.has_calls();
                calls_ended = Some(Box::pin(timeout(EVICTION_GRACE, overload::until(is_idle))));
                continue;
            }
            Some(_) = OptionFuture::from(calls_ended.as_mut()) => return close(&mut connection).await,
            () = &mut evicted => return,
            () = &mut lost => {
                return log::debug!("client connection does not answer keepalive pings: closing it");
            }
        };

        if shared.account.tables.has_overgrown.get() && !shared.account.is_local.get() {
            log_overgrown(shared.remote);
            return close(&mut connection).await;
        }
        match next {
            Some(Ok((request, respond))) => match Call::accept(request, respond, shared) {
                Ok(Some((path, call))) => routes.route(path.path(), call),
                Ok(None) => {}
                Err(other) => match plain_handler.as_ref().filter(|_| other.is_plain_http()) {
                    Some(plain_handler) => plain_handler(*other),
                    None => other.refuse(),
                },
            },
            Some(Err(error)) => return log::debug!(error:% = error; "client connection ended with an error"),
            None => return,
        }
    }
}

fn log_overgrown(remote: Option<SocketAddr>) {
    log::warn!(remote = remote.map(|address| address.to_string());
        "closing a connection, because no memory is left for its burst of calls; raise the memory limit");
}

/// Completes when the connection must close, because others need the memory of its unread output.
async fn unread_output_eviction(shared: &Connection) {
    let account = &shared.account;
    let budget = account.responses.budget();
    let unread = tokio::select! {
        biased;
        () = account.evicted.notified() => "responses",
        // The clients of the JSON gateway pay on their own connections.
        () = account.stream_output.eviction(budget, || account.awaits_turn()), if !account.is_local.get() => "events",
    };
    crate::stream_output::log_eviction(shared.remote, unread);
}

/// Sends a last GOAWAY, without waiting for the client. It names the last call that was read, so the client may repeat
/// later ones.
async fn close(connection: &mut h2::server::Connection<impl AsyncRead + AsyncWrite + Unpin, Rope>) {
    connection.abrupt_shutdown(Reason::NO_ERROR);
    let _ = poll_fn(|cx| Poll::Ready(connection.poll_closed(cx))).await;
}

/// The receive windows that h2 has been told.
struct Windows {
    stream_bytes: usize,
    connection_bytes: usize,
    is_narrow: bool,
    withheld_bytes: usize,
}

impl Windows {
    fn new(options: &Options) -> Windows {
        let stream_bytes = options.receive_limit.clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);
        let share = options.pools.budget().limit() / CONNECTION_WINDOW_DIVISOR;
        let connection_bytes = share.clamp(stream_bytes / 2 * 3, 8 * stream_bytes);
        Windows { stream_bytes, connection_bytes, is_narrow: false, withheld_bytes: 0 }
    }

    /// Tells h2 the windows that the uploads need now.
    fn announce(
        &mut self,
        uploads: &Uploads,
        connection: &mut h2::server::Connection<impl AsyncRead + AsyncWrite + Unpin, Rope>,
    ) {
        let bytes = if uploads.is_narrow.get() { NARROW_WINDOW_BYTES } else { self.stream_bytes };
        // Fails until the client has acknowledged the previous settings.
        if self.is_narrow != uploads.is_narrow.get()
            && connection.set_initial_window_size(bytes as u32).is_ok()
        {
            self.is_narrow = uploads.is_narrow.get();
            uploads.connection.wake();
        }

        if self.withheld_bytes != uploads.withheld_bytes.get() {
            self.withheld_bytes = uploads.withheld_bytes.get();
            let bytes = (self.connection_bytes + self.withheld_bytes).min(i32::MAX as usize);
            connection.set_target_window_size(bytes as u32);
        }
    }
}

fn builder(options: &Options, windows: &Windows) -> Builder {
    let mut builder = Builder::new();
    builder
        .initial_window_size(windows.stream_bytes as u32)
        .initial_connection_window_size(windows.connection_bytes as u32)
        .data_frame_budget(SMALL_FRAMES_BYTES_MAX)
        .max_header_list_size(HEADER_LIST_BYTES_MAX)
        .max_send_buffer_size(SEND_BUFFER_BYTES_MAX)
        .max_concurrent_reset_streams(resets::REMEMBERED_MAX)
        .reset_stream_duration(resets::REMEMBERED_TIME)
        .max_pending_accept_reset_streams(RESETS_BEFORE_ACCEPT_MAX);
    // `u32::MAX` means no limit, which is not announced.
    if options.max_concurrent_streams != u32::MAX {
        builder.max_concurrent_streams(options.max_concurrent_streams);
    }
    builder
}

/// Pings the client periodically to detect a dead connection. Completes when a ping times out.
async fn ping_until_timeout(mut pings: PingPong, options: &Options) {
    loop {
        sleep(options.keepalive_interval).await;
        match timeout(options.keepalive_timeout, pings.ping(Ping::opaque())).await {
            Ok(Ok(_)) => {}
            // The connection has closed; `serve_calls` handles that.
            Ok(Err(_)) => pending().await,
            Err(_) => return,
        }
    }
}
