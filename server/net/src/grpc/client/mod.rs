//! The gRPC client of the tools, the proxies, the v2 API, discovery, joining, trace export and the JSON gateway.
//!
//! A [`Channel`] chooses among the endpoints of a service, and its [`Dialer`] opens each [`Connection`]. A connection
//! carries calls, each with a [`Sender`] and a [`Receiver`]. A call that is not read blocks no other.
//!
//! None of these repeats a request, because that rule differs: the proxies repeat nothing, the tools repeat reads, and
//! [`failover`] serves callers whose requests are all idempotent.
//!
//! Connections use h2 directly, since tonic's transport costs a relay more CPU per request. The tools run tonic's
//! stubs over them, with [`Receiver::into_response`].

mod call;
mod channel;
mod connection;
mod dial;
pub mod endpoint;
pub mod failover;
mod unread;

pub use call::{Receiver, Sender};
pub use channel::{Channel, ChannelOptions, Subchannel};
pub use connection::{Connection, Keepalive, Settings};
pub use dial::{Dialer, Endpoint};
use trilith_rpc::status::{Code, Status};
pub use unread::KEPT_FRAME_BYTES_MIN;

/// The status of a call that cannot reach its server.
pub fn unavailable(cause: impl std::fmt::Display) -> Status {
    Status { code: Code::Unavailable, message: cause.to_string().into() }
}
