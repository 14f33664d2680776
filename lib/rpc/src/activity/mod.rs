//! What clients do on this member: the busiest callers and keys, slow requests, recent load, and the audit log.
//!
//! One [`Observation`] follows each call, and feeds all four. Memory does not grow with the number of callers or keys.
//! A fast call allocates nothing here, and takes only the lock of its own thread, unless it is audited. No decision
//! of the member depends on what is observed.

pub mod audit;
mod caller;
mod methods;
mod observation;
mod observe;
mod phases;
mod samples;
mod slow;
mod top;
mod trace;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

pub use caller::{CallerName, Origin};
pub use observation::{
    Observation, Observer, current_caller, end_proposal, enter_phase, enter_phase_at, log_trace, move_time,
    note_applied, note_end, note_events, note_proposal, note_received, note_response, note_revision,
    note_sent, note_start, note_watch,
};
pub use observe::{LastCaller, Observe};
pub use phases::Phase;
pub use slow::Breakdown;
pub use top::keep_busiest;

/// Requests that take longer get a trace in the log, as in etcd.
pub const TRACE_THRESHOLD: Duration = Duration::from_millis(100);

/// The observations of one member.
#[derive(Debug)]
pub struct Activity {
    /// The busiest callers and keys.
    pub top: top::Top,
    /// The recent load.
    pub samples: samples::Samples,
    /// The latest slow requests.
    pub slow: slow::SlowRequests,
    /// The audit log, if there is one.
    pub audit: Option<Arc<audit::Audit>>,
}

impl Activity {
    /// A request is slow if it takes longer than `slow_threshold`.
    pub fn new(slow_threshold: Duration, audit: Option<Arc<audit::Audit>>) -> Activity {
        Activity {
            top: top::Top::new(),
            samples: samples::Samples::new(),
            slow: slow::SlowRequests::new(slow_threshold),
            audit,
        }
    }
}

/// Statistics stay usable after a panic.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The first `bytes_max` bytes.
fn clipped(bytes: &[u8], bytes_max: usize) -> &[u8] {
    &bytes[..bytes.len().min(bytes_max)]
}
