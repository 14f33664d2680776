//! What a server reports about itself: its metrics, and the values in its log lines. No decision depends on them.
#![forbid(unsafe_code)]

pub mod log_value;
pub mod metrics;
pub mod recent;
