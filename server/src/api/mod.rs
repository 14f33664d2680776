//! The metrics that the server adds to those of its member: gRPC calls, and facts about the process.

mod calls;
pub(crate) mod disk_check;
pub(crate) mod process;

use std::sync::Arc;

use trilith_tls::Source;
use trilith_wal::disk_check::DiskCheck;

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
    /// The saved figures of `etcdutl disk check`; empty if there are none.
    pub disk_check: DiskCheck,
}
