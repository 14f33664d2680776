//! The thread that accepts connections. It serves HTTP/1.1 itself, and hands HTTP/2 to the runtimes that serve gRPC.
//!
//! Probes and Prometheus speak HTTP/1.1. So health and metrics answer at once while a long apply blocks the core's
//! thread, which also serves a share of the gRPC calls.
//!
//! Promises: nothing here waits for the core, and no connection for another one's handshake or first bytes.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;

use super::server::{GRACE, Port};
use super::{Options, Routes, Stop, conn};
use crate::socket::Socket;
use crate::tls::{Acceptor, Parked, Stream};

/// How long a client may take until its first bytes show what it speaks.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(120);
/// The type of the TLS record that a client begins with. No request of HTTP begins with this byte.
const TLS_HANDSHAKE: u8 = 0x16;
/// After a failure to accept, such as having no descriptors left.
const PAUSE: Duration = Duration::from_millis(100);

/// A connection's place among those that may be open; it is free again when this is dropped.
type Place = OwnedSemaphorePermit;

/// Where a runtime gets its share of the connections of HTTP/2.
pub(super) type Share = mpsc::UnboundedSender<(Parked, Place)>;
/// The other end.
pub(super) type Incoming = mpsc::UnboundedReceiver<(Parked, Place)>;

/// What all connections need. Each task holds a reference.
struct Front<R> {
    routes: R,
    options: Options,
    stop: Stop,
    places: Arc<Semaphore>,
    /// Without any, this thread serves HTTP/2 too.
    shares: Vec<Share>,
    /// The share that gets the next connection.
    turn: Cell<usize>,
    /// Goes with the last task.
    _alive: mpsc::Sender<()>,
}

/// Accepts until `stop`, then waits for the connections that are served here, at most for the grace period.
pub(super) async fn run<R: Routes>(
    ports: Vec<Port>,
    shares: Vec<Share>,
    routes: R,
    options: Options,
    stop: Stop,
) -> io::Result<()> {
    let (alive, mut ended) = mpsc::channel(1);
    let places = Arc::new(Semaphore::new(options.max_connections.min(Semaphore::MAX_PERMITS)));
    let stopped = stop.clone_wait();
    let front = Front { routes, options, stop, places, shares, turn: Cell::new(0), _alive: alive };
    let front = Rc::new(front);
    for port in ports {
        let port = Port { listener: port.listener.move_here()?, ..port };
        tokio::task::spawn_local(accept(port, Rc::clone(&front)));
    }
    stopped.await;
    drop(front);
    let _ = timeout(GRACE, ended.recv()).await;
    Ok(())
}

/// Waits for a free place, if there is none.
async fn place(places: &Arc<Semaphore>) -> Option<Place> {
    if places.available_permits() == 0 {
        log::warn!(
            "too many open files: new clients wait until a connection closes; raise the limit (ulimit -n)"
        );
    }
    places.clone().acquire_owned().await.ok()
}

/// Accepts until the stop. Running out of descriptors is waited out, not fatal.
async fn accept<R: Routes>(port: Port, front: Rc<Front<R>>) {
    let mut stopped = std::pin::pin!(front.stop.clone_wait());
    loop {
        let next = async {
            let place = place(&front.places).await;
            (port.listener.accept().await, place)
        };
        let (accepted, place) = tokio::select! {
            accepted = next => accepted,
            () = &mut stopped => return,
        };
        let Some(place) = place else { return };
        match accepted {
            Ok(socket) => {
                let (front, acceptor, plain) = (Rc::clone(&front), port.acceptor.clone(), port.plain);
                tokio::task::spawn_local(async move {
                    let identified = tokio::select! {
                        identified = identify(socket, acceptor.as_ref(), plain) => identified,
                        () = front.stop.clone_wait() => None,
                    };
                    if let Some((stream, speaks_http2)) = identified {
                        front.serve(stream, speaks_http2, place).await;
                    }
                });
            }
            Err(error) => {
                log::warn!(error:% = error; "failed to accept a client connection");
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

/// Shakes hands, if the port has TLS, and finds out whether the client speaks HTTP/2. None when the connection or the
/// handshake fails.
async fn identify(socket: Socket, acceptor: Option<&Acceptor>, plain: bool) -> Option<(Stream, bool)> {
    let mut stream = match acceptor {
        Some(acceptor) => secure(socket, acceptor, plain).await?,
        None => socket.into(),
    };
    let mut first = [0; 3];
    let first = timeout(FIRST_BYTES_TIMEOUT, stream.peek(&mut first)).await.ok()?.ok()?;
    // Fewer than three bytes that could still be HTTP/2's preface are left to h2 to judge.
    let speaks_http2 = b"PRI".starts_with(first);
    (!first.is_empty()).then_some((stream, speaks_http2))
}

/// Shakes hands with a client. With `plain`, a client whose first byte begins no handshake is served without TLS. None
/// when the connection or the handshake fails.
async fn secure(socket: Socket, acceptor: &Acceptor, plain: bool) -> Option<Stream> {
    let mut first = [0];
    if plain && timeout(FIRST_BYTES_TIMEOUT, socket.peek(&mut first)).await.ok()?.ok()? == 0 {
        return None;
    }
    if plain && first != [TLS_HANDSHAKE] { Some(socket.into()) } else { acceptor.accept(socket).await }
}

impl<R: Routes> Front<R> {
    /// Serves the connection here to its end, or hands it over.
    async fn serve(&self, stream: Stream, speaks_http2: bool, place: Place) {
        let (routes, stop) = (self.routes.clone(), self.stop.clone());
        if !speaks_http2 {
            if let Some(pages) = routes.pages() {
                pages.serve_http1(stream, self.options, stop).await;
            }
        } else if self.shares.is_empty() {
            conn::serve(stream, routes, self.options, stop).await;
        } else {
            let turn = self.turn.get();
            self.turn.set((turn + 1) % self.shares.len());
            // Both fail only when the socket or the share has just ended, and the connection with it.
            if let Ok(parked) = stream.park() {
                let _ = self.shares[turn].send((parked, place));
            }
        }
    }
}
