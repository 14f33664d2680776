//! The gRPC server, built directly on h2. It shares its ports with plain HTTP.
//!
//! [`accept`] accepts connections on a dedicated thread, [`threads`] runs the single-threaded runtimes that serve
//! HTTP/2, and [`conn`] drives one connection. [`Routes`] maps a path to a handler, which reads and writes messages
//! through a [`Call`]. All other requests go to the port's [`PlainHttp`], if it has one.
//!
//! Each connection is one task, which also runs its unary calls. A streaming call has a task of its own. Cancellation
//! or an expired deadline drops the handler. A broken or hostile connection affects no other. The transport does not
//! interpret messages.
//!
//! All memory of calls is accounted for: [`account`] has the calls themselves, and [`receiver`] their requests. A
//! response stays in the [`backlog`] of its stream until it is written, so a slow reader uses bounded memory. A
//! [`unary`] or other [`large_response`] waits while the budget is full. The [`sender`] of a long-lived stream never
//! does, and takes smaller steps instead; [`crate::stream_output`] bounds what those leave unwritten. [`throttle`] and
//! [`uploads`] slow a client down, and [`crate::overload`] decides when waiting does not help. Streams that stay open,
//! and h2's [`tables`], are [`trilith_rpc::lasting`] memory.

mod accept;
mod account;
mod authority;
mod backlog;
mod call;
mod call_log;
mod class;
mod conn;
mod diversion;
mod frame_filter;
mod gateway_holder;
mod gzip;
mod handlers;
mod idle;
mod keep_alive;
mod large_response;
mod options;
mod outgoing;
mod pings;
mod plain_request;
mod queued_parts;
mod receiver;
mod resets;
mod sender;
mod share;
mod shed;
mod stop;
mod stream_turn;
mod tables;
mod threads;
mod throttle;
mod txn_size;
mod unary;
mod uploads;
mod wire;
mod written_frames;

#[cfg(test)]
mod tests;

use std::fmt::Debug;
use std::pin::Pin;

use http::HeaderMap;
use trilith_rpc::status::{Code, Status};

use super::metrics::is_known_service;
use crate::tls::Stream;

pub use call::{Call, Requests};
pub use conn::serve_local;
pub use diversion::Diversion;
pub use idle::IdleTimer;
pub use keep_alive::KeepAliveStreams;
pub use options::{IDLE_TIMEOUT, Options, max_connections, monitoring_options};
pub use outgoing::{ClientGone, Responses};
pub use plain_request::{PlainAccount, PlainRequest};
pub(crate) use plain_request::{PlainAdmission, Purpose, head_bytes};
pub use sender::{CHUNK_BYTES_MAX, ResponseSender};
pub use share::Portion;
pub use stop::Stop;
pub use stream_turn::StreamTurn;
pub use threads::Server;

// Former names.
pub use {ResponseSender as Outlet, Responses as Replies};

/// Maps calls to handlers. Each thread and connection gets a clone.
pub trait Routes: Clone + Send + 'static {
    /// Starts the handler of a call, or refuses it. `path` is `/package.Service/Method`. Runs inside a `LocalSet`.
    fn route(&self, path: &str, call: Call);

    /// Prepares a thread that serves nothing but HTTP/2 connections. Runs on it, inside a `LocalSet`.
    fn begin_thread(&self) {}

    /// The switch that sends the port's clients to other servers, if it has one. Some calls still arrive during a
    /// diversion, so [`Routes::route`] must refuse those that it cannot serve.
    fn diversion(&self) -> Option<&Diversion> {
        None
    }

    /// The handler for plain HTTP; `None` on a gRPC-only port.
    fn pages(&self) -> Option<&dyn PlainHttp> {
        None
    }
}

/// Serves requests that are not gRPC calls. Runs inside a `LocalSet`.
pub trait PlainHttp: Debug + Send + Sync {
    /// Serves an HTTP/1.1 connection until it closes.
    fn serve_http1(
        &self,
        stream: Stream,
        options: Options,
        idle: IdleTimer,
        stop: Stop,
    ) -> Pin<Box<dyn Future<Output = ()>>>;

    /// Returns the handler for the plain HTTP requests of one HTTP/2 connection.
    fn http2_handler(&self, stream: &mut Stream, options: Options, stop: Stop) -> Box<dyn Fn(PlainRequest)>;

    /// Like [`PlainHttp::http2_handler`], with the account that the connection's gRPC calls have.
    fn http2_handler_with(
        &self,
        _account: PlainAccount,
        stream: &mut Stream,
        options: Options,
        stop: Stop,
    ) -> Box<dyn Fn(PlainRequest)> {
        self.http2_handler(stream, options, stop)
    }
}

/// Returns gRPC's standard error for an unknown method or service.
pub fn no_such_method(path: &str) -> Status {
    let message = match path.strip_prefix('/').unwrap_or(path).rsplit_once('/') {
        None => format!("malformed method name: {path:?}"),
        Some((service, method)) if is_known_service(service) => {
            format!("unknown method {method} for service {service}")
        }
        Some((service, _)) => format!("unknown service {service}"),
    };
    Status { code: Code::Unimplemented, message: message.into() }
}

/// Whether the client wants its call to fail while the cluster has no leader (`WithRequireLeader` in etcd's client).
pub fn requires_leader(headers: &HeaderMap) -> bool {
    headers.get("hasleader").is_some_and(|value| value == "true")
}
