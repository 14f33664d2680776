//! The HTTP endpoints of the client and metrics ports.

mod debug;
mod endpoints;
mod json_gateway;
mod metrics;
