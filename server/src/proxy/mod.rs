//! The gRPC proxy, `etcd grpc-proxy start`: another set of routes on the member's gRPC server.
//!
//! `routes` picks the handler of a call, `forward` passes calls through, and `upstream` connects to the cluster.
//! Callers keep their own credentials: nothing is shared or cached across different tokens.

mod flags;
pub mod forward;
mod identity;
mod keep_alive;
mod kv;
mod leader;
pub mod metrics;
mod namespace;
mod pages;
mod registry;
pub mod routes;
pub(crate) mod run;
pub mod seen;
pub mod upstream;
mod watch;
