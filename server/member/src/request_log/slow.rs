//! Log lines for slow requests. They have etcd's messages and keys, because alerts and dashboards depend on them.

use std::time::Duration;

use bytes::Bytes;
use trilith_gocompat::format_duration;
use trilith_proto::etcdserverpb::response_op::Response as OpResponse;
use trilith_proto::etcdserverpb::{RangeRequest, TxnRequest, TxnResponse};
use trilith_rpc::response::Body;
use trilith_rpc::slow_call::{decode_body, range_size};
use trilith_rpc::status::Status;
use trilith_rpc::text_format;
use trilith_state::apply::{Applied, command};
use trilith_telemetry::metrics::Metrics;

use super::entry_text;

pub use trilith_rpc::slow_call::Call;

/// Logs and counts a range that took longer than `--warning-apply-duration`.
pub(crate) fn range(
    metrics: &Metrics,
    took: Duration,
    expected: Duration,
    request: &RangeRequest,
    body: &Result<Body, Status>,
) {
    if took <= expected {
        return;
    }
    let response = body
        .as_ref()
        .map(|body| format!("range_response_count:{} size:{}", range_size(body).pairs, body.message_len()));
    let request = text_format::range(request);
    log_slow_apply(metrics, (took, expected), "read-only range ", &request, response);
}

/// Logs and counts a transaction that only reads and took longer than `--warning-apply-duration`.
pub(crate) fn read_only_txn(
    metrics: &Metrics,
    took: Duration,
    expected: Duration,
    request: &TxnRequest,
    body: &Result<Body, Status>,
) {
    if took <= expected {
        return;
    }
    let response = body.as_ref().map(|body| {
        let size = body.message_len();
        let responses = decode_body::<TxnResponse>(body).responses.into_iter();
        let counts = responses.filter_map(|response| match response.response {
            Some(OpResponse::ResponseRange(range)) => {
                Some(format!("range_response_count:{}", range.kvs.len()))
            }
            _ => None,
        });
        format!("responses:<{}> size:{size}", counts.collect::<Vec<_>>().join(" "))
    });
    let request = text_format::txn(request);
    log_slow_apply(metrics, (took, expected), "read-only txn ", &request, response);
}

/// Logs and counts an entry that took longer to apply than expected.
pub(crate) fn entry(metrics: &Metrics, took: Duration, expected: Duration, data: Bytes, outcome: &Applied) {
    let request = command::decode(data).map(|request| entry_text::entry(&request)).unwrap_or_default();
    let response = match outcome {
        Applied::Done(body) | Applied::AfterCompaction(body) => {
            body.as_ref().map(|whole| format!("size:{}", whole.message().len()))
        }
        Applied::Put(header) => Ok(format!("size:{}", prost::encoding::message::encoded_len(1, header))),
        Applied::OverQuota | Applied::Deferred(_) | Applied::Long(_) => Ok(String::new()),
    };
    log_slow_apply(metrics, (took, expected), "", &request, response);
}

fn log_slow_apply(
    metrics: &Metrics,
    (took, expected): (Duration, Duration),
    prefix: &str,
    request: &str,
    response: Result<String, &Status>,
) {
    metrics.slow_applies.inc();
    let (took, expected) = (format_duration(took), format_duration(expected));
    match response {
        Ok(response) => log::warn!(
            took = took.as_str(),
            "expected-duration" = expected.as_str(),
            prefix = prefix,
            request = request,
            response = response.as_str();
            "apply request took too long"
        ),
        Err(status) => log::warn!(
            took = took.as_str(),
            "expected-duration" = expected.as_str(),
            prefix = prefix,
            request = request,
            response = "",
            error = &*status.message;
            "apply request took too long"
        ),
    }
}
