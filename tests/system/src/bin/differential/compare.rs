//! Compares two answers. Values that belong to each server, or that etcd leaves to chance, do not count.

use trilith_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use trilith_proto::etcdserverpb::*;
use trilith_proto::mvccpb::KeyValue;

use crate::op::{Op, Response};

/// Go's sort is stable up to this number of elements.
const STABLE_SORT_MAX: i64 = 12;
/// The number of keys in the first chunk of a streamed range.
const FIRST_CHUNK_KEYS: i64 = 10;

/// Removes what may differ between two correct servers.
fn normalize(op: &Op, response: &mut Response) {
    headers(response, &mut |h| *h = normalized_header(h));
    ranges(op, response, &mut order_ties);
    match response {
        // The keys of a lease have no defined order.
        Response::TimeToLive(r) => r.keys.sort(),
        // Leases are ordered by the time left, which two servers measure at different moments.
        Response::Leases(r) => r.leases.sort_by_key(|lease| lease.id),
        _ => {}
    }
}

/// Whether an answer is affected by an error in etcd: in a stream with a sort target but no order, etcd continues
/// after the last key of the sorted first chunk. So it loses, repeats or miscounts keys. In this case, Trilith's
/// stream is compared with its own Range instead.
fn is_broken_stream(op: &Op, ours: &Response) -> bool {
    let (Op::RangeStream(request), Response::Range(range)) = (op, ours) else { return false };
    let first_chunk = if request.limit > 0 { request.limit.min(FIRST_CHUNK_KEYS) } else { FIRST_CHUNK_KEYS };
    request.sort_target != SortTarget::Key as i32 && range.count > first_chunk
}

/// Returns None if the answers are equal, otherwise a description of the difference. The remaining time of a lease may
/// differ by `ttl_slack` seconds.
pub(crate) fn difference(op: &Op, etcd: &Response, ours: &Response, ttl_slack: i64) -> Option<String> {
    if etcd == ours || is_broken_stream(op, ours) {
        return None;
    }
    let (mut left, mut right) = (etcd.clone(), ours.clone());
    normalize(op, &mut left);
    normalize(op, &mut right);
    if let (Response::TimeToLive(l), Response::TimeToLive(r)) = (&mut left, &mut right)
        && l.ttl >= 0
        && r.ttl >= 0
        && (l.ttl - r.ttl).abs() <= ttl_slack
    {
        r.ttl = l.ttl;
    }
    (left != right).then(|| explain(&left, &right))
}

/// Describes the lines in which two values differ.
pub(crate) fn explain(etcd: &impl std::fmt::Debug, ours: &impl std::fmt::Debug) -> String {
    const LINES_MAX: usize = 40;
    let (left, right) = (format!("{etcd:#?}"), format!("{ours:#?}"));
    let (left, right): (Vec<&str>, Vec<&str>) = (left.lines().collect(), right.lines().collect());
    let same = left.iter().zip(&right).take_while(|(l, r)| l == r).count();
    let tail = left[same..].iter().rev().zip(right[same..].iter().rev()).take_while(|(l, r)| l == r).count();
    let mut out = format!("first difference at line {} of the answer:\n", same + 1);
    for line in &left[same.saturating_sub(3)..same] {
        out += &format!("        {line}\n");
    }
    let mut side = |name: &str, lines: &[&str]| {
        for line in lines.iter().take(LINES_MAX) {
            let line: String = line.chars().take(300).collect();
            out += &format!("  {name}  {line}\n");
        }
        if lines.len() > LINES_MAX {
            out += &format!("  {name}  ... {} more lines\n", lines.len() - LINES_MAX);
        }
    };
    side("etcd", &left[same..left.len() - tail]);
    side("ours", &right[same..right.len() - tail]);
    out
}

fn normalized_header(header: &ResponseHeader) -> ResponseHeader {
    // Zero stays zero: whether an inner header has an id must be equal.
    ResponseHeader {
        cluster_id: u64::from(header.cluster_id != 0),
        member_id: u64::from(header.member_id != 0),
        revision: header.revision,
        raft_term: u64::from(header.raft_term != 0),
    }
}

fn headers(response: &mut Response, apply: &mut dyn FnMut(&mut ResponseHeader)) {
    let header = match response {
        Response::Range(r) => &mut r.header,
        Response::Put(r) => &mut r.header,
        Response::Delete(r) => &mut r.header,
        Response::Txn(r) => return txn_headers(r, apply),
        Response::Compact(r) => &mut r.header,
        Response::Grant(r) => &mut r.header,
        Response::Revoke(r) => &mut r.header,
        Response::KeepAlive(r) => &mut r.header,
        Response::TimeToLive(r) => &mut r.header,
        Response::Leases(r) => &mut r.header,
        Response::HashKv(r) => &mut r.header,
        Response::Lock(r) => &mut r.header,
        Response::Unlock(r) => &mut r.header,
        Response::Campaign(r) => &mut r.header,
        Response::Proclaim(r) => &mut r.header,
        Response::Resign(r) => &mut r.header,
        Response::Leader(r) => &mut r.header,
        Response::Json(_) | Response::Restarted | Response::Error { .. } => return,
    };
    header.iter_mut().for_each(apply);
}

fn txn_headers(txn: &mut TxnResponse, apply: &mut dyn FnMut(&mut ResponseHeader)) {
    use response_op::Response as Inner;
    txn.header.iter_mut().for_each(&mut *apply);
    for op in &mut txn.responses {
        match &mut op.response {
            Some(Inner::ResponseRange(r)) => r.header.iter_mut().for_each(&mut *apply),
            Some(Inner::ResponsePut(r)) => r.header.iter_mut().for_each(&mut *apply),
            Some(Inner::ResponseDeleteRange(r)) => r.header.iter_mut().for_each(&mut *apply),
            Some(Inner::ResponseTxn(r)) => txn_headers(r, apply),
            None => {}
        }
    }
}

type OnRange<'a> = &'a mut dyn FnMut(&RangeRequest, &mut RangeResponse);

/// Calls a function for each range in an answer with its request, also within transactions.
fn ranges(op: &Op, response: &mut Response, apply: OnRange<'_>) {
    match (op, response) {
        (Op::Range(request) | Op::RangeStream(request), Response::Range(range)) => apply(request, range),
        (Op::Txn(request), Response::Txn(txn)) => txn_ranges(request, txn, apply),
        _ => {}
    }
}

fn txn_ranges(request: &TxnRequest, txn: &mut TxnResponse, apply: OnRange<'_>) {
    use request_op::Request;
    use response_op::Response as Inner;
    let branch = if txn.succeeded { &request.success } else { &request.failure };
    for (op, answer) in branch.iter().zip(&mut txn.responses) {
        match (&op.request, &mut answer.response) {
            (Some(Request::RequestRange(r)), Some(Inner::ResponseRange(a))) => apply(r, a),
            (Some(Request::RequestTxn(r)), Some(Inner::ResponseTxn(a))) => txn_ranges(r, a, apply),
            _ => {}
        }
    }
}

/// Sorts elements that compare equal by their keys, since etcd leaves their order to chance. If a limit cut through
/// such elements, only their number is compared.
fn order_ties(request: &RangeRequest, range: &mut RangeResponse) {
    let custom = request.sort_target != SortTarget::Key as i32;
    if !custom || range.kvs.is_empty() || range.count <= STABLE_SORT_MAX {
        return;
    }
    let tie = |kv: &KeyValue| match request.sort_target {
        t if t == SortTarget::Version as i32 => kv.version.to_be_bytes().to_vec(),
        t if t == SortTarget::Create as i32 => kv.create_revision.to_be_bytes().to_vec(),
        t if t == SortTarget::Mod as i32 => kv.mod_revision.to_be_bytes().to_vec(),
        // keys_only removes the values after the sort, so all elements look equal.
        _ => kv.value.to_vec(),
    };
    let bounds = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    // With order NONE and no filter, the limit applies in key order before the sort, so it cuts no equal elements.
    let by_key_first = request.sort_order == SortOrder::None as i32 && bounds.iter().all(|bound| *bound == 0);
    let cut = range.more && !by_key_first;
    let last = tie(&range.kvs[range.kvs.len() - 1]);
    let mut begin = 0;
    while begin < range.kvs.len() {
        let value = tie(&range.kvs[begin]);
        let len = range.kvs[begin..].iter().take_while(|kv| tie(kv) == value).count();
        let group = &mut range.kvs[begin..begin + len];
        if cut && value == last {
            group.iter_mut().for_each(|kv| *kv = KeyValue::default());
        } else {
            group.sort_by(|a, b| a.key.cmp(&b.key));
        }
        begin += len;
    }
}
