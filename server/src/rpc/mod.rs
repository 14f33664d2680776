//! gRPC straight on h2, and plain HTTP beside it.
//!
//! One mechanism carries every kind of call: [`Call`] reads gRPC frames from an h2 stream and writes frames and
//! trailers back. [`accept`] takes connections in on a thread of its own, [`server`] deals those of HTTP/2 out over
//! current-thread runtimes, [`conn`] drives one of them, and a [`Routes`] maps paths to handlers. What is no call, and
//! all of HTTP/1.1, goes to the port's [`PlainHttp`], if it has one.
//!
//! Promises: a reply of a streaming call waits for the client's flow-control window, so a slow reader bounds what
//! is held for it; a client that cancels, or whose deadline passes, drops its handler; a broken or hostile
//! connection ends alone. Nothing here knows a message's meaning.

mod accept;
mod authority;
mod call;
mod conn;
mod frame_filter;
mod health;
mod pings;
mod router;
mod server;
mod watch;
mod wire;

#[cfg(test)]
mod tests;

use std::fmt::Debug;
use std::pin::Pin;

use crate::tls::Stream;

pub(crate) use call::poll_send;
pub use call::{Call, Gone, NoCall, Replies, Requests};
pub use conn::serve_local;
pub use router::Api;
pub(crate) use router::no_such_method;
pub use server::{Options, Server, Stop};

/// What a server serves: all calls of all connections. Clones are handed to each thread and connection.
pub trait Routes: Clone + Send + 'static {
    /// Starts the handler of a call, or refuses it. `path` is `/package.Service/Method`. Runs inside a `LocalSet`.
    fn route(&self, path: &str, call: Call);

    /// What answers requests that are no calls; None where nothing but gRPC is spoken.
    fn pages(&self) -> Option<&dyn PlainHttp> {
        None
    }
}

/// Serves the requests that are no gRPC calls. Runs inside a `LocalSet`.
pub trait PlainHttp: Debug + Send + Sync {
    /// Serves a connection of HTTP/1.1 to its end.
    fn serve_http1(&self, stream: Stream, options: Options, stop: Stop) -> Pin<Box<dyn Future<Output = ()>>>;

    /// Returns the handler of such requests for one connection of HTTP/2.
    fn beside_calls(&self, stream: &mut Stream, options: Options, stop: Stop) -> Box<dyn Fn(NoCall)>;
}
