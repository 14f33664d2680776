//! The peer port of a member that waits before it opens: for its cluster, or for a repair.
//!
//! A member without data refuses every request, and says so. Other members can then tell it from one that is slow or
//! unreachable, which may have data. In both cases, a peer that asks for a report gets the reason for the wait.

use std::convert::Infallible;
use std::future::{pending, ready};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use trilith_membership::poll::{EMPTY_BODY, EMPTY_HEADER};
use trilith_net::socket::Socket;
use trilith_net::tls::{Acceptor, Stream};

use super::headers::SERVER_FROM;
use super::port::{BUFFER_BYTES, Listener, accept_all};
use super::report;
use super::response::{ErrorResponse, add};
use super::stream::ResponseBody;

/// Longer than any election timeout, so that the sender's own limit decides.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// A client reads 4 KiB of an error, and a character has up to four bytes.
const REASON_CHARS_MAX: usize = 900;

/// The status with which a member refuses a report while it repairs its data directory.
pub(crate) const REPAIRING: StatusCode = StatusCode::TOO_EARLY;

impl Listener {
    /// Completes at the next raft request that [`Listener::refuse_all`] receives. Only a member with data sends one.
    pub(crate) async fn dialed_by_a_member(&self) {
        self.dialed.notified().await;
    }

    /// Sets what a peer gets in place of this member's report.
    pub(crate) fn set_wait_reason(&self, reason: &str) {
        self.wait_reason.send_replace(reason.chars().take(REASON_CHARS_MAX).collect());
    }

    /// Refuses requests as a member without data, until the future is dropped. The port stays bound.
    pub(crate) async fn refuse_all(&self) -> Infallible {
        let dialed = Arc::clone(&self.dialed);
        let reason = self.wait_reason.subscribe();
        self.serve(move |request| Ok(refuse_while_empty(request, &dialed, &reason))).await
    }

    /// Answers only requests for a report, until the future is dropped. The port stays bound.
    pub(crate) async fn report_repair(&self) -> Infallible {
        let reason = self.wait_reason.subscribe();
        self.serve(move |request| match request.uri().path() {
            report::PATH => Ok(ErrorResponse::new(REPAIRING, reason.borrow().as_str()).into_response()),
            // Each status has a meaning for some peer. A closed connection leaves this member unreachable.
            _ => Err(io::ErrorKind::ConnectionAborted.into()),
        })
        .await
    }

    async fn serve(&self, respond: impl Respond) -> Infallible {
        let ports = self.bound.iter().map(|(bound, acceptor)| {
            let respond = &respond;
            let serve = move |socket| {
                timeout(CONNECTION_TIMEOUT, connection(socket, acceptor.clone(), respond.clone()))
            };
            accept_all(bound, serve, drop)
        });
        join_all(ports).await;
        pending().await
    }
}

/// Makes the response to a request. An error closes the connection.
trait Respond:
    Fn(&Request<Incoming>) -> io::Result<Response<ResponseBody>> + Clone + Send + Sync + 'static
{
}

impl<F> Respond for F where
    F: Fn(&Request<Incoming>) -> io::Result<Response<ResponseBody>> + Clone + Send + Sync + 'static
{
}

async fn connection(socket: Socket, acceptor: Option<Acceptor>, respond: impl Respond) -> Option<()> {
    let stream = match acceptor {
        None => Stream::from(socket),
        Some(acceptor) => acceptor.accept_within(socket, CONNECTION_TIMEOUT).await?,
    };
    let service = service_fn(move |request| ready(respond(&request)));
    let mut builder = http1::Builder::new();
    builder.keep_alive(false).max_buf_size(BUFFER_BYTES);
    builder.serve_connection(TokioIo::new(stream), service).await.ok()
}

fn refuse_while_empty(
    request: &Request<Incoming>,
    dialed: &Notify,
    reason: &watch::Receiver<String>,
) -> Response<ResponseBody> {
    if request.headers().contains_key(SERVER_FROM) {
        dialed.notify_waiters();
    }

    // At other paths, release 0.2 recognises an empty member by the exact body.
    let reason = reason.borrow();
    let text = if request.uri().path() == report::PATH && !reason.is_empty() {
        format!("{EMPTY_BODY}: {}", *reason)
    } else {
        EMPTY_BODY.to_owned()
    };

    let mut response = ErrorResponse::new(StatusCode::SERVICE_UNAVAILABLE, text).into_response();
    add(&mut response, EMPTY_HEADER, "true");
    response
}
