//! The HTTP endpoints of the client and metrics ports.

mod debug;
mod endpoints;
mod gateway_memory;
mod json_gateway;
mod metrics;
mod probes;
