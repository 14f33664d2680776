//! The thread that accepts connections. It serves HTTP/1.1 itself, and hands HTTP/2 to the runtimes that serve gRPC.
//!
//! Probes and Prometheus speak HTTP/1.1. So health and metrics answer at once while a long apply blocks the core's
//! thread, which may also serve the gRPC calls.
//!
//! This thread never waits for the core. A slow handshake or a silent client delays no other connection.

use std::cell::Cell;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{sleep, timeout};
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::pool::{Pool, Reservation};
use trilith_rpc::url::Url;

use super::shed::{relieve, unless_shed};
use super::stop::SHUTDOWN_GRACE;
use super::{IdleTimer, Options, Routes, Stop, conn};
use crate::overload;
use crate::socket::{Listener, Socket};
use crate::tls::{Acceptor, Parked, Stream};

/// The first byte of a TLS handshake. No HTTP request begins with it.
const TLS_HANDSHAKE: u8 = 0x16;
/// Delay after a failed accept, for example when file descriptors run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The memory of an idle connection, and what TLS adds.
const CONNECTION_BYTES: usize = 24 << 10;
const TLS_BYTES: usize = 12 << 10;
/// The memory of a connection that has sent nothing yet, with its socket.
const SILENT_BYTES: usize = 5 << 10;
/// A client that has sent nothing for this long is charged as silent.
const SILENCE_DELAY: Duration = Duration::from_secs(1);
/// What HTTP/2 adds once a client has made a call.
const HTTP2_BYTES: usize = 8 << 10;
/// The output that the kernel keeps for a client that does not read. By default that is up to 4 MiB, outside any pool.
const UNSENT_BYTES_MAX: u32 = 256 << 10;

/// One bound address, which may serve clients with and without TLS.
#[derive(Debug)]
pub(super) struct Port {
    pub(super) listener: Listener,
    /// The first URL with this address.
    pub(super) url: Url,
    /// Set if TLS clients are served.
    pub(super) acceptor: Option<Acceptor>,
    /// Whether clients without TLS are served.
    pub(super) plain: bool,
}

impl Port {
    /// The bound address as a string.
    pub(super) fn address(&self) -> io::Result<String> {
        Ok(self.listener.local_addr()?.map_or_else(|| self.url.address.clone(), |own| own.to_string()))
    }
}

/// Counts against the limits of files and memory until it is dropped.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    _file: OwnedSemaphorePermit,
    memory: Reservation,
}

/// Hands HTTP/2 connections to one runtime.
pub(super) type Worker = mpsc::UnboundedSender<(Parked, ConnectionPermit)>;
/// The receiving end of a [`Worker`].
pub(super) type Incoming = mpsc::UnboundedReceiver<(Parked, ConnectionPermit)>;

/// State shared by all connection tasks.
struct Dispatcher<R> {
    routes: R,
    options: Options,
    stop: Stop,
    permits: Arc<Semaphore>,
    idle: IdleTimer,
    /// If empty, this thread also serves HTTP/2.
    workers: Vec<Worker>,
    /// Round-robin position in `workers`.
    next_worker: Cell<usize>,
    /// Dropped with the last task, which `run` waits for.
    _alive: mpsc::Sender<()>,
}

/// Accepts until `stop`, then waits for the connections that are served here, at most for the grace period.
pub(super) async fn run<R: Routes>(
    ports: Vec<Port>,
    workers: Vec<Worker>,
    routes: R,
    options: Options,
    stop: Stop,
) -> io::Result<()> {
    let (alive, mut ended) = mpsc::channel(1);
    let permits = Arc::new(Semaphore::new(options.max_connections.min(Semaphore::MAX_PERMITS)));
    let mut stopped = pin!(stop.wait_owned());
    let idle = IdleTimer::new(options.idle_timeout);
    let dispatcher = Dispatcher {
        routes,
        options,
        stop,
        permits,
        idle,
        workers,
        next_worker: Cell::new(0),
        _alive: alive,
    };

    let dispatcher = Rc::new(dispatcher);
    for port in ports {
        let port = Port { listener: port.listener.move_to_current_runtime()?, ..port };
        tokio::task::spawn_local(accept(port, Rc::clone(&dispatcher)));
    }

    tokio::select! {
        () = &mut stopped => {}
        () = relieve(&options.pools.connections) => {}
        () = overload::announce_shortages(options.pools.budget()) => {}
    }
    drop(dispatcher);
    let _ = timeout(SHUTDOWN_GRACE, ended.recv()).await;
    Ok(())
}

/// Waits until the limits allow another client.
async fn acquire_permit(
    permits: &Arc<Semaphore>,
    pool: &Arc<Pool>,
    idle: &IdleTimer,
) -> Option<ConnectionPermit> {
    let file = permits.clone().acquire_owned();
    let _file = if permits.available_permits() == 0 {
        log::warn!(
            "too many open files: new clients wait until a connection closes; raise the limit (ulimit -n)"
        );
        idle.make_room(file).await.ok()?
    } else {
        file.await.ok()?
    };

    if let Some(memory) = pool.try_reserve(CONNECTION_BYTES) {
        return Some(ConnectionPermit { _file, memory });
    }
    log::warn!("no memory for more connections: new clients wait until one closes; raise the memory limit");
    Some(ConnectionPermit { _file, memory: idle.make_room(pool.reserve(CONNECTION_BYTES)).await })
}

/// Accepts until the stop. Running out of descriptors is waited out, not fatal.
async fn accept<R: Routes>(port: Port, dispatcher: Rc<Dispatcher<R>>) {
    let mut stopped = pin!(dispatcher.stop.wait_owned());
    loop {
        // The permit comes first, so that clients beyond the limits wait in the listen backlog.
        let next = async {
            let Dispatcher { permits, options, idle, .. } = &*dispatcher;
            let permit = acquire_permit(permits, &options.pools.connections, idle).await;
            (port.listener.accept().await, permit)
        };
        let (accepted, permit) = tokio::select! {
            accepted = next => accepted,
            () = &mut stopped => return,
        };

        let Some(mut permit) = permit else { return };
        match accepted {
            Ok(socket) => {
                socket.limit_unsent(UNSENT_BYTES_MAX);
                let (dispatcher, acceptor, plain) =
                    (Rc::clone(&dispatcher), port.acceptor.clone(), port.plain);
                tokio::task::spawn_local(async move {
                    let detection = async {
                        // On a port with only TLS, the handshake's time limit ends a silent connection.
                        if plain {
                            dispatcher
                                .idle
                                .wait_for(dispatcher.wait_for_input(&socket, &mut permit))
                                .await??;
                        }
                        detect_protocol(socket, acceptor.as_ref(), plain, &dispatcher.idle).await
                    };
                    let detected = tokio::select! {
                        detected = detection => detected,
                        () = dispatcher.stop.wait_owned() => None,
                    };
                    if let Some((stream, speaks_http2)) = detected {
                        dispatcher.serve(stream, speaks_http2, permit).await;
                    }
                });
            }
            Err(error) => {
                log::warn!(error:% = error; "failed to accept a client connection");
                sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

/// Performs the TLS handshake, if any, and detects HTTP/2. Returns `None` if the connection or the handshake fails.
async fn detect_protocol(
    socket: Socket,
    acceptor: Option<&Acceptor>,
    plain: bool,
    idle: &IdleTimer,
) -> Option<(Stream, bool)> {
    let mut stream = match acceptor {
        Some(acceptor) => secure(socket, acceptor, plain, idle).await?,
        None => socket.into(),
    };

    let mut first = [0; 3];
    let first = idle.wait_for(stream.peek(&mut first)).await?.ok()?;
    // Fewer than three bytes that could still be HTTP/2's preface are left to h2 to judge.
    let speaks_http2 = b"PRI".starts_with(first);
    (!first.is_empty()).then_some((stream, speaks_http2))
}

/// Performs the TLS handshake. With `plain`, a client that does not start one is served without TLS. Returns `None` on
/// failure.
async fn secure(socket: Socket, acceptor: &Acceptor, plain: bool, idle: &IdleTimer) -> Option<Stream> {
    let mut first = [0];
    if plain && idle.wait_for(socket.peek(&mut first)).await?.ok()? == 0 {
        return None;
    }
    if plain && first != [TLS_HANDSHAKE] { Some(socket.into()) } else { acceptor.accept(socket).await }
}

impl<R: Routes> Dispatcher<R> {
    /// Waits for a client's first byte. Returns `None` if the connection fails, or if others have taken its memory
    /// while it was silent. To wait for that memory could deadlock, since the other silent ones may hold it.
    async fn wait_for_input(&self, socket: &Socket, permit: &mut ConnectionPermit) -> Option<()> {
        if timeout(SILENCE_DELAY, socket.peek(&mut [0])).await.is_ok() {
            return Some(());
        }

        permit.memory.resize(SILENT_BYTES);
        socket.peek(&mut [0]).await.ok()?;
        permit.memory = self.options.pools.connections.try_reserve(CONNECTION_BYTES)?;
        Some(())
    }

    /// Serves the connection on this thread, or hands it to a worker.
    async fn serve(&self, stream: Stream, speaks_http2: bool, mut permit: ConnectionPermit) {
        let tls_bytes = if stream.is_tls() { TLS_BYTES } else { 0 };
        let http2_bytes = if speaks_http2 { HTTP2_BYTES } else { 0 };
        permit.memory.resize(CONNECTION_BYTES + tls_bytes + http2_bytes);

        let (routes, stop) = (self.routes.clone(), self.stop.clone());
        if !speaks_http2 {
            if let Some(pages) = routes.pages() {
                let serving = pin!(pages.serve_http1(stream, self.options, self.idle.clone(), stop));
                // The gateway has the real holder, so this connection counts as one without streams.
                let serving = unless_shed(LastingHolder::new(&self.options.pools.connections, None), serving);
                let Some(diversion) = routes.diversion() else { return serving.await };
                tokio::select! {
                    biased;
                    () = diversion.begins() => {}
                    () = serving => {}
                }
            }
        } else if routes.diversion().is_some_and(|diversion| diversion.reason().is_some()) {
            Box::pin(conn::serve_diverted(stream, routes, self.options, stop)).await;
        } else if self.workers.is_empty() {
            // Without the box, the task of each HTTP/1.1 connection would have room for this future.
            Box::pin(conn::serve(stream, routes, self.options, stop)).await;
        } else {
            let next_worker = self.next_worker.get();
            self.next_worker.set((next_worker + 1) % self.workers.len());
            // Both fail only if the socket or the worker is gone. The connection is then dropped.
            if let Ok(parked) = stream.park() {
                let _ = self.workers[next_worker].send((parked, permit));
            }
        }
    }
}
