//! The log line that shows which steps made a request slow, in etcd's format.

use std::time::Duration;

use trilith_gocompat::format_duration;
use trilith_proto::trilithpb::SlowRequest;
use trilith_telemetry::log_value::{self, List};

use super::TRACE_THRESHOLD;
use super::caller::CallerName;

/// The name and duration of a step.
pub(super) type Step = (&'static str, Duration);

/// The step for each phase of a call, in the order of the phases.
const PHASE_STEPS: [&str; 6] = [
    "wait for memory or a thread",
    "write and sync the log",
    "agreement among raft nodes",
    "range keys from the store",
    "read pages from the disk",
    "send the response",
];

/// Writes the trace of a call that has sent many pairs, from the time of its phases.
pub(super) fn log_list(request: &SlowRequest, caller: &CallerName, micros: [u64; 6]) {
    let operation = match request.method.as_str() {
        "KV/Range" | "KV/RangeStream" => "range",
        "KV/Txn" => "transaction",
        "KV/DeleteRange" => "delete_range",
        _ => return,
    };
    let [begin, end] = [&request.key, &request.range_end].map(|key| String::from_utf8_lossy(key));
    let size = request.sent_bytes;
    let detail = format!("range_begin:{begin}; range_end:{end}; response_size:{size}; caller:{caller}; ");
    let steps = Vec::from_iter(PHASE_STEPS.into_iter().zip(micros.map(Duration::from_micros)));
    log(operation, &detail, &steps, true);
}

/// Writes a trace. `only_long` omits steps that took no significant part of the time.
pub(super) fn log(operation: &str, detail: &str, steps: &[Step], only_long: bool) {
    let min_duration = if only_long { TRACE_THRESHOLD / (steps.len() as u32 + 1) } else { Duration::ZERO };
    let long = steps.iter().filter(|(_, took)| *took > min_duration);
    let shown: Vec<String> =
        long.map(|(name, took)| format!("'{name}'  (duration: {})", format_duration(*took))).collect();
    let took: Duration = steps.iter().map(|(_, took)| *took).sum();
    let now = log_value::unix_time();
    log::info!(
        // etcd uses a random number. It only has to distinguish traces.
        trace_id = now.as_nanos() as u32 & i32::MAX as u32,
        operation,
        detail:% = format!("{{{detail}}}"),
        duration:% = format_duration(took),
        start:% = log_value::time_before(took),
        end:% = log_value::time_before(Duration::ZERO),
        steps:% = List(&shown),
        step_count = shown.len();
        "trace"
    );
}
