//! Formats the JSON lines of the audit log. `docs/audit.md` describes their fields.

use std::fmt::Write as _;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use prost::Message;
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::{RequestOp, TxnRequest};
use trilith_telemetry::log_value::{Timestamp, push_json_string, unix_time};

use crate::activity::caller::CallerName;
use crate::activity::clipped;
use crate::activity::methods::{Class, Field, Format, Method};
use crate::fields;
use crate::status::{self, Code, Status};

/// Longer keys and names are cut off, so that a few requests cannot crowd the lines of others out of the queue.
const TEXT_BYTES_MAX: usize = 1 << 10;
const LIST_ITEMS_MAX: usize = 16;
/// A thread keeps a buffer of this size between lines.
const KEPT_BYTES_MAX: usize = 16 << 10;

/// Errors are matched by their messages, because locks, elections and watchers report them under other codes.
static DENIALS: [Status; 6] = [
    status::PERMISSION_DENIED,
    status::INVALID_AUTH_TOKEN,
    status::USER_EMPTY,
    status::AUTH_FAILED,
    status::AUTH_OLD_REVISION,
    status::NO_PASSWORD_USER,
];
/// After these errors, a proposal may still be applied.
static INTERRUPTIONS: [Status; 7] = [
    status::TIMEOUT,
    status::TIMEOUT_CONNECTION_LOST,
    status::TIMEOUT_LEADER_FAIL,
    status::TIMEOUT_LEADER_TRANSFER,
    status::DEADLINE_EXCEEDED,
    status::CANCELED,
    status::STOPPED,
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Ok,
    Denied,
    Failed,
    Unknown,
}

/// What a handler knows about a call apart from its response, which may be too large to be read here, or be lost.
#[derive(Debug, Default)]
pub(in crate::activity) struct Effect {
    pub(in crate::activity) is_applied: bool,
    /// 0 if it is not known.
    pub(in crate::activity) revision: i64,
    /// Whether a transaction and each nested one succeeded, in the order of their execution. Empty if not known.
    pub(in crate::activity) branches: Vec<bool>,
}

/// A call with its outcome.
#[derive(Debug)]
pub(in crate::activity) struct Record<'c> {
    pub(in crate::activity) caller: &'c CallerName,
    pub(in crate::activity) method: &'c Method,
    pub(in crate::activity) class: Class,
    /// None if no handler has seen a request.
    pub(in crate::activity) request: Option<&'c Bytes>,
    /// Empty unless the response is one encoded message.
    pub(in crate::activity) response: &'c [u8],
    pub(in crate::activity) status: &'c Status,
    pub(in crate::activity) effect: &'c Effect,
}

impl Record<'_> {
    pub(super) fn outcome(&self) -> Outcome {
        let is_one_of =
            |errors: &[Status]| errors.iter().any(|error| self.status.message.ends_with(&*error.message));
        if self.status.code == Code::Ok || (self.effect.is_applied && self.method.is_kv()) {
            Outcome::Ok
        } else if is_one_of(&DENIALS) {
            Outcome::Denied
        } else if self.class.mutates() && self.request.is_some() && is_one_of(&INTERRUPTIONS) {
            Outcome::Unknown
        } else {
            Outcome::Failed
        }
    }
}

/// The buffer in which a thread formats its lines.
#[derive(Debug, Default)]
pub(super) struct Line {
    text: String,
    /// A second of Unix time, and the start of its lines up to the fraction.
    second: (u64, String),
}

impl Line {
    pub(super) fn of_call(&mut self, record: &Record<'_>, outcome: Outcome) -> &str {
        let request = record.request.map_or(&[][..], |request| request);
        self.begin(record.class.name());
        self.word("method", record.method.name());
        self.name("user");
        match record.class {
            // A client that logs in has no identity but the one that it claims.
            Class::Login => self.lossy(fields::bytes(request, &[1])),
            _ => push_json_string(&mut self.text, &record.caller.user),
        }
        self.text.push_str(&record.caller.audit_fields);

        for (message, shown) in [(request, record.method.request), (record.response, record.method.response)]
        {
            if !message.is_empty() {
                shown.iter().for_each(|field| self.field(message, field));
            }
        }
        if let Some(request) = record.request.filter(|_| record.method.is_txn()) {
            self.txn(&TxnRequest::decode(request.clone()).unwrap_or_default(), record);
        }

        self.outcome(record, outcome);
        self.end()
    }

    pub(super) fn of_loss(&mut self, count: u64) -> &str {
        self.begin("lost");
        self.number("lines", count as i64);
        self.end()
    }

    fn begin(&mut self, class: &str) {
        let now = unix_time();
        if self.second.0 != now.as_secs() || self.second.1.is_empty() {
            let time = Timestamp::utc(Duration::from_secs(now.as_secs())).to_string();
            self.second = (now.as_secs(), format!("{{\"time\":\"{}", time.trim_end_matches(['0', 'Z'])));
        }

        self.text.clear();
        self.text.shrink_to(KEPT_BYTES_MAX);
        self.text.push_str(&self.second.1);
        let _ = write!(self.text, "{:06}Z\"", now.subsec_micros());
        self.word("class", class);
    }

    fn end(&mut self) -> &str {
        self.text.push_str("}\n");
        &self.text
    }

    fn outcome(&mut self, record: &Record<'_>, outcome: Outcome) {
        let name = match outcome {
            Outcome::Ok => "ok",
            Outcome::Denied => "denied",
            Outcome::Failed => "failed",
            Outcome::Unknown => "unknown",
        };
        self.word("outcome", name);
        self.bytes("error", record.status.message.as_bytes());

        // Each response begins with its header.
        let revision = match fields::number(record.response, &[1, 3]) {
            0 => record.effect.revision,
            revision => revision as i64,
        };
        if outcome == Outcome::Ok && revision != 0 {
            self.number("revision", revision);
        }
    }

    /// Appends a field, unless it is empty or zero.
    fn field(&mut self, message: &[u8], &(name, path, format): &Field) {
        match format {
            Format::Key | Format::RangeEnd | Format::Text => self.bytes(name, fields::bytes(message, path)),
            Format::Id => self.id(name, fields::number(message, path)),
            Format::Number => match fields::number(message, path) {
                0 => {}
                number => self.number(name, number as i64),
            },
            // The decoder keeps the low 32 bits of an enum.
            Format::Choice(choices) => {
                self.name(name);
                self.text
                    .push_str(choices.get(fields::number(message, path) as u32 as usize).unwrap_or(&"null"));
            }
            Format::Texts => self.list(name, |line| {
                for item in fields::repeated(message, path[0]).take(LIST_ITEMS_MAX) {
                    line.separate();
                    line.lossy(item);
                }
            }),
        }
    }

    /// Appends the operations that ran, or both branches if that is not known.
    fn txn(&mut self, txn: &TxnRequest, record: &Record<'_>) {
        let mut branches = record.effect.branches.clone();
        if branches.is_empty() && !record.response.is_empty() {
            add_branches(record.response, &mut branches);
        }

        let Some((&succeeded, nested)) = branches.split_first() else {
            self.list("success", |line| line.ops(&txn.success, &mut [].iter()));
            return self.list("failure", |line| line.ops(&txn.failure, &mut [].iter()));
        };
        self.name("succeeded");
        self.text.push_str(if succeeded { "true" } else { "false" });
        self.list("ops", |line| {
            line.ops(if succeeded { &txn.success } else { &txn.failure }, &mut nested.iter())
        });
    }

    /// Appends operations, and those of nested transactions in their place.
    fn ops(&mut self, ops: &[RequestOp], branches: &mut std::slice::Iter<'_, bool>) {
        for op in ops.iter().filter_map(|op| op.request.as_ref()) {
            let (kind, key, range_end, lease) = match op {
                Op::RequestRange(range) => ("range", &range.key, &range.range_end[..], 0),
                Op::RequestPut(put) => ("put", &put.key, &[][..], put.lease),
                Op::RequestDeleteRange(delete) => ("delete", &delete.key, &delete.range_end[..], 0),
                Op::RequestTxn(txn) => {
                    let succeeded = branches.next();
                    if succeeded != Some(&false) {
                        self.ops(&txn.success, branches);
                    }
                    if succeeded != Some(&true) {
                        self.ops(&txn.failure, branches);
                    }
                    continue;
                }
            };

            self.separate();
            self.text.push('{');
            self.word("op", kind);
            self.bytes("key", key);
            self.bytes("range_end", range_end);
            self.id("lease", lease as u64);
            self.text.push('}');
        }
    }

    /// Appends the comma before an element or a field, unless it is the first.
    fn separate(&mut self) {
        if !matches!(self.text.as_bytes().last(), Some(b'{' | b'[')) {
            self.text.push(',');
        }
    }

    fn name(&mut self, name: &str) {
        self.separate();
        self.text.push('"');
        self.text.push_str(name);
        self.text.push_str("\":");
    }

    /// Appends a string that needs no escapes.
    fn word(&mut self, name: &str, word: &str) {
        self.name(name);
        self.text.push('"');
        self.text.push_str(word);
        self.text.push('"');
    }

    fn number(&mut self, name: &str, number: i64) {
        self.name(name);
        let _ = write!(self.text, "{number}");
    }

    fn id(&mut self, name: &str, id: u64) {
        if id != 0 {
            self.name(name);
            let _ = write!(self.text, "\"{id:016x}\"");
        }
    }

    fn list(&mut self, name: &str, items: impl FnOnce(&mut Line)) {
        self.name(name);
        self.text.push('[');
        items(self);
        self.text.push(']');
    }

    fn lossy(&mut self, bytes: &[u8]) {
        push_json_string(&mut self.text, &String::from_utf8_lossy(clipped(bytes, TEXT_BYTES_MAX)));
    }

    /// Appends bytes as text, unless they are empty. Further fields say what the text cannot.
    fn bytes(&mut self, name: &str, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }

        let shown = clipped(bytes, TEXT_BYTES_MAX);
        self.name(name);
        if let Ok(text) = std::str::from_utf8(shown) {
            push_json_string(&mut self.text, text);
        } else {
            self.lossy(shown);
            self.word(&format!("{name}_base64"), &STANDARD.encode(shown));
        }
        if shown.len() < bytes.len() {
            self.number(&format!("{name}_length"), bytes.len() as i64);
        }
    }
}

/// Reads from a TxnResponse whether it and each nested one succeeded.
fn add_branches(response: &[u8], branches: &mut Vec<bool>) {
    branches.push(fields::number(response, &[2]) != 0);
    for nested in fields::repeated(response, 3).flat_map(|op| fields::repeated(op, 4)) {
        add_branches(nested, branches);
    }
}
