//! Traces: log lines that show which steps made a request slow, in etcd's format.
//!
//! Each request that took longer than [`THRESHOLD`] gets a line with the steps that took a significant part of the
//! time. Unlike etcd's, it names the caller, and the first key of a transaction.

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest};
use trilith_rpc::activity::{self, Breakdown, TRACE_THRESHOLD as THRESHOLD};
use trilith_rpc::response::Body;
use trilith_rpc::status::Status;
use trilith_state::apply::command::{self, Command};

/// The step in which a read waits for its read index.
pub(crate) const READ_INDEX: &str = "agreement among raft nodes before linearized reading";

/// The name and duration of a step.
pub(crate) type Step = (&'static str, Duration);

/// The details of a request, each as `name:value; `.
#[derive(Debug, Default)]
struct Detail(String);

impl Detail {
    fn field(self, name: &str, value: impl Display) -> Detail {
        Detail(format!("{}{name}:{value}; ", self.0))
    }

    fn text(self, name: &str, value: &[u8]) -> Detail {
        self.field(name, String::from_utf8_lossy(value))
    }

    fn caller(self) -> Detail {
        match activity::current_caller() {
            Some(caller) => self.field("caller", caller),
            None => self,
        }
    }
}

/// The key of a transaction's first operation, or else of its first comparison.
fn first_key(txn: &TxnRequest) -> &[u8] {
    match txn.success.iter().chain(&txn.failure).find_map(|op| op.request.as_ref()) {
        Some(Op::RequestRange(range)) => &range.key,
        Some(Op::RequestPut(put)) => &put.key,
        Some(Op::RequestDeleteRange(delete)) => &delete.key,
        Some(Op::RequestTxn(nested)) => first_key(nested),
        None => txn.compare.first().map_or(&[], |compare| &compare.key),
    }
}

/// Logs a range if it was slow.
pub(crate) fn range(steps: &[Step], request: &RangeRequest, body: &Result<Body, Status>) {
    if total(steps) <= THRESHOLD {
        return;
    }
    let detail = Detail::default().text("range_begin", &request.key).text("range_end", &request.range_end);
    let detail = match body {
        Ok(Body::Whole(whole)) => {
            let response = RangeResponse::decode(whole.message()).unwrap_or_default();
            let revision = response.header.map_or(0, |header| header.revision);
            detail.field("response_count", response.kvs.len()).field("response_revision", revision)
        }
        Ok(Body::Parts(parts)) => detail.field("response_count", parts.range_size().pairs),
        Err(_) => detail,
    };
    log("range", &detail.caller(), steps, true);
}

/// Logs a read-only transaction if it was slow.
pub(crate) fn read_only_txn(steps: &[Step], request: &TxnRequest) {
    if total(steps) > THRESHOLD {
        let detail = Detail::default().field("read_only", true).text("key", first_key(request));
        log("transaction", &detail.caller(), steps, true);
    }
}

/// Logs the confirmation of a read index if it was slow. All reads of the same round waited for it.
pub(crate) fn read_index(steps: &[Step], read_index: u64, applied: u64) {
    if total(steps) > THRESHOLD {
        let detail = Detail::default().field("readStateIndex", read_index).field("appliedIndex", applied);
        log("linearizableReadLoop", &detail, steps, false);
    }
}

/// Logs a request of the KV service that went through the log, if it was slow.
pub(crate) fn entry(breakdown: &Breakdown, data: Bytes) {
    let steps = &[
        ("wait for the leader to take the request", breakdown.queue),
        ("write and sync the log", breakdown.log),
        ("agreement among raft nodes", breakdown.quorum),
        ("apply earlier requests", breakdown.earlier),
        ("apply the request", breakdown.apply),
    ];
    if total(steps) <= THRESHOLD {
        return;
    }

    let Some(command) = command::decode(data).ok().and_then(|request| request.command) else { return };
    let detail = Detail::default();
    let (operation, detail) = match &command {
        Command::Put(put) => ("put", detail.text("key", &put.key).field("req_size", put.encoded_len())),
        Command::DeleteRange(delete) => {
            ("delete_range", detail.text("key", &delete.key).text("range_end", &delete.range_end))
        }
        Command::Txn(txn) => ("transaction", detail.field("read_only", false).text("key", first_key(txn))),
        Command::Compaction(compaction) => ("compact", detail.field("revision", compaction.revision)),
        _ => return,
    };
    log(operation, &detail.field("response_revision", breakdown.revision).caller(), steps, true);
}

fn total(steps: &[Step]) -> Duration {
    steps.iter().map(|(_, took)| *took).sum()
}

fn log(operation: &str, detail: &Detail, steps: &[Step], only_long: bool) {
    activity::log_trace(operation, &detail.0, steps, only_long);
}
