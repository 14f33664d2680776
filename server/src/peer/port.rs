//! The peer port: accepts connections and serves HTTP/1.1 on them.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use trilith_net::http::half_close::{HalfClosable, HalfClose};
use trilith_net::socket::{self, Socket};
use trilith_net::tls::{Acceptor, HANDSHAKE_TIMEOUT, Stream};
use trilith_rpc::url::Url;

use super::registry::Registry;
use super::{Options, route};

/// Buffer size per connection, which also limits the request headers.
pub(super) const BUFFER_BYTES: usize = 64 << 10;
/// Delay after a failed accept, for example when file descriptors run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// The pages that a probe may ask for. Any other request ends when its sender closes.
const PROBE_PATHS: [&str; 3] = ["/version", "/members", "/raft/probing"];

/// The peer port. It is bound before the core opens, so that a bad address fails fast.
#[derive(Debug)]
pub struct Listener {
    pub(super) bound: Vec<(socket::Listener, Option<Acceptor>)>,
    /// Signals each raft request that arrives while the member has no data.
    pub(super) dialed: Arc<Notify>,
    /// What the member waits for before it opens.
    pub(super) wait_reason: watch::Sender<String>,
}

impl Listener {
    /// Binds all URLs. TLS URLs use `acceptor`, and `reuse_port` sets `SO_REUSEPORT`. Runs inside a runtime.
    ///
    /// # Errors
    /// The error includes the address.
    pub fn bind(urls: &[Url], acceptor: Option<&Acceptor>, reuse_port: bool) -> io::Result<Listener> {
        let bound = urls.iter().map(|url| {
            let acceptor = match (url.is_tls(), acceptor) {
                (false, _) => None,
                (true, Some(acceptor)) => Some(acceptor.clone()),
                (true, None) => {
                    let text =
                        format!("cannot listen on TLS for {url}: KeyFile and CertFile are not presented");
                    return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
                }
            };
            Ok((socket::Listener::bind(url, reuse_port)?, acceptor))
        });
        let bound = bound.collect::<io::Result<_>>()?;
        Ok(Listener { bound, dialed: Arc::default(), wait_reason: watch::Sender::default() })
    }

    /// The bound TCP addresses, with the port that the system chose for port 0.
    pub fn local_addrs(&self) -> io::Result<Vec<SocketAddr>> {
        self.bound.iter().filter_map(|(listener, _)| listener.local_addr().transpose()).collect()
    }
}

/// Serves the port. Dropping the future closes all connections.
pub(super) async fn serve(listener: Listener, registry: Arc<Registry>) {
    let mut ports = JoinSet::new();
    for (bound, acceptor) in listener.bound {
        let registry = registry.clone();
        let serve = move |socket| connection(socket, acceptor.clone(), registry.clone());
        let report = |error: io::Error| log::warn!(error:%; "failed to accept a peer's connection");
        ports.spawn(async move { accept_all(&bound, serve, report).await });
    }
    while ports.join_next().await.is_some() {}
}

/// Serves each connection in a task, until the future is dropped. `report` gets the error of a failed accept.
pub(super) async fn accept_all<F>(
    bound: &socket::Listener,
    serve: impl Fn(Socket) -> F,
    report: fn(io::Error),
) where
    F: Future<Output: Send> + Send + 'static,
{
    let mut connections = JoinSet::new();
    loop {
        match bound.accept().await {
            Ok(socket) => drop(connections.spawn(serve(socket))),
            Err(error) => {
                report(error);
                sleep_until(Instant::now() + ACCEPT_BACKOFF).await;
            }
        }
        while connections.try_join_next().is_some() {}
    }
}

async fn connection(socket: Socket, acceptor: Option<Acceptor>, registry: Arc<Registry>) {
    let Options { read_timeout, write_timeout, .. } = registry.link.options;
    let address = socket.peer_addr().ok().flatten();
    let socket = socket.with_write_timeout(write_timeout);
    let stream = match &acceptor {
        None => Stream::from(socket),
        Some(acceptor) => {
            match acceptor.accept_within(socket, registry.link.timeout(HANDSHAKE_TIMEOUT)).await {
                Some(stream) => stream,
                None => return,
            }
        }
    };

    let half_close = &Arc::new(HalfClose::default());
    let service = service_fn(move |request: Request<Incoming>| {
        half_close.tolerate(PROBE_PATHS.contains(&request.uri().path()));
        let registry = registry.clone();
        async move { Ok::<_, Infallible>(route::respond(registry, address, request).await) }
    });
    let serving = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(read_timeout)
        .max_buf_size(BUFFER_BYTES)
        .title_case_headers(true)
        .serve_connection(TokioIo::new(HalfClosable(stream, Arc::clone(half_close))), service);

    let mut serving = pin!(serving);
    let ended = tokio::select! {
        ended = &mut serving => ended,
        () = half_close.happened() => {
            serving.as_mut().graceful_shutdown();
            serving.await
        }
    };
    if let Err(error) = ended {
        log::debug!(error:% = error; "peer connection ended with an error");
    }
}
