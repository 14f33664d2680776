//! The gRPC client of discovery, trace export, the JSON gateway and the proxy, built directly on h2.
//!
//! A [`Connection`] carries calls, each with a [`Sender`] and a [`Receiver`]. A call that is not read blocks no other.
//! The client never repeats a request: choosing endpoints and retrying is up to its users, or to
//! [`failover`].

mod call;
mod connection;
pub mod endpoint;
pub mod failover;

pub use call::{Receiver, Sender};
pub use connection::{Connection, Keepalive, Settings};
use trilith_rpc::status::{Code, Status};

/// The status of a call that cannot reach its server.
pub fn unavailable(cause: impl std::fmt::Display) -> Status {
    Status { code: Code::Unavailable, message: cause.to_string().into() }
}
