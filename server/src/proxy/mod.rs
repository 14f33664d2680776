//! The gRPC proxy, `etcd grpc-proxy start`: another set of routes on the member's gRPC server.
//!
//! `routes` picks the handler of a call, `forward` passes calls through, and `upstream` connects to the cluster.
//! Callers keep their own credentials: nothing is shared or cached across different tokens.

pub mod forward;
pub mod metrics;
pub mod routes;
pub mod seen;
pub mod upstream;
