//! The network stack of a member and the proxies.
//!
//! | module | job |
//! | --- | --- |
//! | [`feed`] | shares watches on a cluster among the clients of a proxy |
//! | [`http`](mod@http) | plain HTTP: pages, access rules, and the HTTP/1.1 client |
//! | `json_gateway` | etcd's JSON gateway at `/v3/`, which turns HTTP requests into gRPC calls |
//! | [`grpc`] | the gRPC server and client, their metrics and their traces |
//! | [`overload`] | the timeouts that apply while memory is short |
//! | [`tls`] | TLS handshakes and streams |
//! | [`socket`], [`outbound`] | TCP and unix sockets, and dialing through an HTTP proxy |
//! | [`tcp`] | connects to one of a host's addresses |
//!
//! Each module uses only those below it in the table. The crate reads no flags and serves no method of its own: its
//! user fills in the options, and provides [`grpc::server::Routes`] and a [`http::Site`].
#![forbid(unsafe_code)]

mod cork;
mod error_text;
pub mod feed;
pub mod grpc;
pub mod http;
mod input_turns;
mod json_gateway;
mod lookup;
pub mod outbound;
pub mod overload;
mod payload;
mod percent;
mod rope;
pub mod socket;
mod stream_output;
pub mod tcp;
pub mod tls;
