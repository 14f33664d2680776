//! The metrics that the server adds to those of its member: gRPC calls, and facts about the process.

mod calls;
pub(crate) mod process;

use std::sync::Arc;

use trilith_tls::Source;

pub use calls::Calls;
pub(crate) use calls::{Counting, Sending};

/// The server's own metrics.
#[derive(Debug, Default)]
pub struct ServerMetrics {
    /// The counters of gRPC calls.
    pub calls: Arc<Calls>,
    /// Feature gates: name, stage, and whether it is enabled.
    pub features: Vec<(&'static str, &'static str, bool)>,
    /// The certificates of the listeners, by port.
    pub certificates: Vec<(&'static str, Arc<Source>)>,
}
