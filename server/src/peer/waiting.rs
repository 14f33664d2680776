//! The peer port of a member that has no data yet: it refuses every request, and says why.
//!
//! Other members can then tell such a member from one that is slow or unreachable, which may have data.

use std::convert::Infallible;
use std::future::{pending, ready};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use http::{Request, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::sync::Notify;
use tokio::time::timeout;
use trilith_membership::poll::{EMPTY_BODY, EMPTY_HEADER};
use trilith_net::socket::Socket;
use trilith_net::tls::{Acceptor, Stream};

use super::headers::SERVER_FROM;
use super::port::{BUFFER_BYTES, Listener, accept_all};
use super::response::{ErrorResponse, add};

/// Longer than any election timeout, so that the sender's own limit decides.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);

impl Listener {
    /// Completes at the next raft request that [`Listener::refuse_all`] receives. Only a member with data sends one.
    pub(crate) async fn dialed_by_a_member(&self) {
        self.dialed.notified().await;
    }

    /// Refuses requests until the future is dropped. The port stays bound.
    pub(crate) async fn refuse_all(&self) -> Infallible {
        let ports = self.bound.iter().map(|(bound, acceptor)| {
            let serve =
                |socket| timeout(CONNECTION_TIMEOUT, refuse(socket, acceptor.clone(), self.dialed.clone()));
            accept_all(bound, serve, drop)
        });
        join_all(ports).await;
        pending().await
    }
}

async fn refuse(socket: Socket, acceptor: Option<Acceptor>, dialed: Arc<Notify>) -> Option<()> {
    let stream = match acceptor {
        None => Stream::from(socket),
        Some(acceptor) => acceptor.accept_within(socket, CONNECTION_TIMEOUT).await?,
    };
    let service = service_fn(move |request: Request<Incoming>| {
        if request.headers().contains_key(SERVER_FROM) {
            dialed.notify_waiters();
        }
        let mut response = ErrorResponse::new(StatusCode::SERVICE_UNAVAILABLE, EMPTY_BODY).into_response();
        add(&mut response, EMPTY_HEADER, "true");
        ready(Ok::<_, Infallible>(response))
    });
    let mut builder = http1::Builder::new();
    builder.keep_alive(false).max_buf_size(BUFFER_BYTES);
    builder.serve_connection(TokioIo::new(stream), service).await.ok()
}
