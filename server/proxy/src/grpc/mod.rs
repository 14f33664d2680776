//! The gRPC proxy, `etcd grpc-proxy start`: another set of routes on the member's gRPC server.
//!
//! `routes` picks the handler of a call, `forward` passes calls through, and `upstream` connects to the cluster.
//! `watch` and `keep_alive` share streams between clients. `kv` has the cache and the flags that concern keys.
//! Callers keep their own credentials: nothing is shared or cached across different tokens.
//!
//! A response that does not fit the memory budget passes through in parts (`messages`, `rewrite`). `windows`
//! bounds how many do so at once.

mod flags;
mod forward;
mod identity;
mod keep_alive;
mod kv;
mod leader;
mod messages;
mod metrics;
mod namespace;
mod pages;
mod registry;
mod rewrite;
mod routes;
mod run;
mod upstream;
mod watch;
mod watermark;
mod windows;

pub use pages::site_of;
pub use run::main;
pub use upstream::{Options as UpstreamOptions, Upstream};
