//! Tests that assert a limit on the peak memory of their own process, as every fuzzing loop does.
//!
//! They have a separate binary because the allocations of other tests would raise the peak.
#![allow(clippy::unwrap_used)]

#[allow(dead_code, reason = "this binary uses only some of the helpers")]
#[path = "../server/support/mod.rs"]
mod support;

mod peer_fuzz;
mod requests_fuzz;
mod stalled_stream;
