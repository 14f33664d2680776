//! The log line for a slow call. It has etcd's message and keys, because alerts and dashboards depend on them.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use log::Level;
use prost::Message;
use trilith_gocompat::format_duration;
use trilith_proto::etcdserverpb::{DeleteRangeResponse, RangeResponse, RequestOp, TxnRequest, TxnResponse};
use trilith_telemetry::log_value;

use crate::response::{Body, RangeSize};
use crate::text_format;

/// This call waits for silent peers by design, and the console repeats it every few seconds.
const DIAGNOSE: &str = "/trilithpb.Inspect/Diagnose";

/// A finished unary call.
#[derive(Debug)]
pub struct Call {
    /// `/package.Service/Method`
    pub method: &'static str,
    /// The client's address, unless it came over a unix socket.
    pub remote: Option<SocketAddr>,
    /// The encoded request message.
    pub request: Bytes,
    /// How long the call took.
    pub took: Duration,
    /// `--warning-unary-request-duration`
    pub expected: Duration,
}

impl Call {
    /// Logs the call if it took longer than expected. At debug level, logs every call.
    pub fn log(self, body: Option<&Body>) {
        let level = match log::max_level() >= Level::Debug {
            true => Level::Debug,
            false if self.took > self.expected && self.method != DIAGNOSE => Level::Warn,
            false => return,
        };

        let stats = RequestStats::of(self.method, self.request, body);
        let remote = self.remote.map_or_else(|| "@".to_owned(), |remote| remote.to_string());
        log::log!(
            level,
            "start time" = log_value::time_before(self.took).as_str(),
            "time spent" = format_duration(self.took).as_str(),
            "remote" = remote.as_str(),
            "response type" = self.method,
            "request count" = stats.request_count,
            "request size" = stats.request_bytes,
            "response count" = stats.response_count,
            "response size" = stats.response_bytes,
            "request content" = stats.request.as_str();
            "request stats"
        );
    }
}

/// What a log line says about a call's request and response. Only the KV service has details.
#[derive(Debug, PartialEq)]
struct RequestStats {
    request_count: i64,
    request_bytes: i64,
    response_count: i64,
    response_bytes: i64,
    request: String,
}

impl RequestStats {
    fn of(method: &str, request: Bytes, body: Option<&Body>) -> RequestStats {
        let response_bytes = body.map_or(0, |body| body.message_len() as i64);
        let request_bytes = request.len() as i64;
        let (request_count, response_count, request) = match method {
            "/etcdserverpb.KV/Range" => {
                let count = body.map_or(0, |body| range_size(body).count);
                (0, count as i64, text_format::range(&decode(request)))
            }
            "/etcdserverpb.KV/Put" => (1, 0, text_format::put(&decode(request))),
            "/etcdserverpb.KV/DeleteRange" => {
                let deleted = body.map_or(0, |body| decode_body::<DeleteRangeResponse>(body).deleted);
                (0, deleted, text_format::delete_range(&decode(request)))
            }
            "/etcdserverpb.KV/Txn" => return RequestStats::of_txn(&decode(request), body, response_bytes),
            _ => {
                let (request_count, request_bytes, response_count, response_bytes) = (-1, -1, -1, -1);
                let request = String::new();
                return RequestStats {
                    request_count,
                    request_bytes,
                    response_count,
                    response_bytes,
                    request,
                };
            }
        };
        RequestStats { request_count, request_bytes, response_count, response_bytes, request }
    }

    /// Counts only the operations that were carried out.
    fn of_txn(request: &TxnRequest, body: Option<&Body>, response_bytes: i64) -> RequestStats {
        let executed: &[RequestOp] = match body.map(|body| decode_body::<TxnResponse>(body).succeeded) {
            Some(true) => &request.success,
            Some(false) => &request.failure,
            None => &[],
        };
        RequestStats {
            request_count: executed.len() as i64,
            request_bytes: executed.iter().map(|op| op.encoded_len() as i64).sum(),
            response_count: 0,
            response_bytes,
            request: body.map(|_| text_format::txn(request)).unwrap_or_default(),
        }
    }
}

/// Decodes a message that is known to be valid.
fn decode<M: Message + Default>(message: Bytes) -> M {
    M::decode(message).unwrap_or_default()
}

/// Decodes a response, unless it is streamed.
pub fn decode_body<M: Message + Default>(body: &Body) -> M {
    match body {
        Body::Whole(response) => decode(response.message()),
        Body::Parts(_) => M::default(),
    }
}

/// The numbers of pairs and of matching keys in the response to a range.
pub fn range_size(body: &Body) -> RangeSize {
    match body {
        Body::Whole(_) => {
            let response: RangeResponse = decode_body(body);
            RangeSize { pairs: response.kvs.len(), count: response.count as usize }
        }
        Body::Parts(parts) => parts.range_size(),
    }
}
