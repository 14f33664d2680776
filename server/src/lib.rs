//! The etcd server: connects a member (`trilith_member`) to the outside world.
//!
//! `run` is the process, `config` reads its flags, and `driver` steps the member's core on tokio. `rpc` is gRPC on h2,
//! `web` is plain HTTP beside it, and `peer` talks to other members; all three build on `socket` and `tls`.
//! `corruption` compares members; `json` translates between JSON and messages; `debug` has profiles and variables of
//! the process; `tracing` sends spans of calls to a collector.
#![forbid(unsafe_code)]

pub mod auth;
mod backup;
mod bootstrap;
// The fields of its enum variants are self-explanatory.
#[allow(missing_docs)]
pub mod config;
mod cork;
pub mod corruption;
pub mod debug;
mod default_host;
pub mod discovery;
mod disk_space;
mod dispatch;
pub mod driver;
mod event_fd;
mod flow_control;
mod gateway;
pub mod grpc_client;
mod grpc_frame;
mod half_close;
mod http_text;
mod json;
pub mod logging;
pub mod memory;
pub mod metrics;
mod outbound;
mod page_loads;
pub mod peer;
mod percent;
mod ports;
mod proxy;
pub mod rpc;
pub mod run;
pub mod runtime;
mod signals;
pub mod socket;
mod systemd;
pub mod tls;
pub mod tracing;
pub mod versions;
pub mod web;
mod worker;
