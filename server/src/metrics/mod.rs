//! The metrics that the server adds to those of its member: gRPC calls, and facts about the process.

mod calls;
pub(crate) mod process;

use std::sync::Arc;

use trilith_tls::Source;

pub use calls::CallMetrics;
pub(crate) use calls::{CallRecorder, SendRecorder};

/// The server's own metrics.
#[derive(Debug, Default)]
pub struct ServerMetrics {
    /// The counters of gRPC calls.
    pub calls: Arc<CallMetrics>,
    /// Feature gates: name, stage, and whether it is enabled.
    pub features: Vec<(&'static str, &'static str, bool)>,
    /// The certificates of the listeners, by port.
    pub certificates: Vec<(&'static str, Arc<Source>)>,
}
