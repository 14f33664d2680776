//! gRPC, built directly on h2.
//!
//! [`server`] and [`client`] share the message [`frame`] and `flow_control`. [`metrics`] counts the calls that a
//! server receives, and [`tracing`] sends a span for each to a collector.

pub mod client;
pub(crate) mod flow_control;
pub mod frame;
pub mod metrics;
pub mod server;
pub mod tracing;
