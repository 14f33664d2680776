//! The gRPC server, built directly on h2. It shares its ports with plain HTTP.
//!
//! [`accept`] accepts connections on a dedicated thread, [`server`] runs the single-threaded runtimes that serve
//! HTTP/2, and [`conn`] drives one connection. [`Routes`] maps a path to a handler, which reads and writes messages
//! through a [`Call`]. All other requests go to the port's [`PlainHttp`], if it has one.
//!
//! Streaming replies respect the client's flow-control window, so a slow reader uses bounded memory. Cancellation or
//! an expired deadline drops the handler. A broken or hostile connection affects no other. The transport does not
//! interpret messages.
//!
//! All memory of calls is accounted for: [`account`] has the calls themselves, [`inflow`] their requests, and
//! [`unary`] and [`delivery`] their responses. [`throttle`] and [`windows`] slow a client down, and [`patience`]
//! decides when waiting does not help.

mod accept;
mod account;
mod authority;
mod call;
mod call_log;
mod class;
mod conn;
mod delivery;
mod frame_filter;
mod gzip;
mod health;
mod idle;
mod inflow;
mod outlet;
mod patience;
mod pings;
mod router;
mod server;
mod throttle;
mod txn_size;
mod unary;
mod watch;
mod windows;
mod wire;

#[cfg(test)]
mod tests;

use std::fmt::Debug;
use std::pin::Pin;

use crate::tls::Stream;

pub use call::{Call, ClientGone, PlainRequest, Replies, Requests};
pub use conn::serve_local;
pub use idle::IdleTimer;
pub(crate) use outlet::{CHUNK_BYTES_MAX, Outlet};
pub use router::Api;
pub(crate) use router::{no_such_method, requires_leader};
pub use server::{IDLE_TIMEOUT, Options, Server, Stop};

/// Maps calls to handlers. Each thread and connection gets a clone.
pub trait Routes: Clone + Send + 'static {
    /// Starts the handler of a call, or refuses it. `path` is `/package.Service/Method`. Runs inside a `LocalSet`.
    fn route(&self, path: &str, call: Call);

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
}
