//! A simple model of etcd's semantics: computes the changes and the answer of a request with ordinary maps.
//!
//! Answers have no headers. A request is evaluated on the state before its revision.

use std::collections::BTreeMap;

use bytes::Bytes;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::response_op::Response;
use trilith_proto::mvccpb::KeyValue;

use super::history::{History, range_contains};

/// The evaluation of one request.
#[derive(Debug)]
pub(super) struct Model<'t> {
    history: &'t History,
    /// The revision of the initial state. Changes get the next one.
    base_revision: i64,
    /// Keys that the request has changed so far, with their new pairs.
    overlay: BTreeMap<Bytes, Option<KeyValue>>,
    /// All changes in order: each key with its new pair.
    pub(super) changes: Vec<(Bytes, Option<KeyValue>)>,
}

impl<'t> Model<'t> {
    /// Starts with the state of a revision.
    pub(super) fn on(history: &'t History, base_revision: i64) -> Model<'t> {
        Model { history, base_revision, overlay: BTreeMap::new(), changes: Vec::new() }
    }

    fn get(&self, key: &[u8]) -> Option<KeyValue> {
        match self.overlay.get(key) {
            Some(changed) => changed.clone(),
            None => self.history.get(key, self.base_revision).cloned(),
        }
    }

    fn interval(&self, key: &[u8], end: &[u8]) -> Vec<KeyValue> {
        let old = self.history.range(key, end, self.base_revision).into_iter();
        let mut pairs: BTreeMap<Bytes, KeyValue> = old.map(|kv| (kv.key.clone(), kv.clone())).collect();
        for (changed, kv) in self.overlay.iter().filter(|(changed, _)| range_contains(key, end, changed)) {
            match kv {
                Some(kv) => drop(pairs.insert(changed.clone(), kv.clone())),
                None => drop(pairs.remove(changed)),
            }
        }
        pairs.into_values().collect()
    }

    fn change(&mut self, key: Bytes, kv: Option<KeyValue>) {
        self.overlay.insert(key.clone(), kv.clone());
        self.changes.push((key, kv));
    }

    /// Evaluates a put.
    pub(super) fn put(&mut self, request: &pb::PutRequest) -> pb::PutResponse {
        let old = self.get(&request.key);
        let revision = self.base_revision + 1;
        self.change(
            request.key.clone(),
            Some(KeyValue {
                key: request.key.clone(),
                value: request.value.clone(),
                create_revision: old.as_ref().map_or(revision, |old| old.create_revision),
                mod_revision: revision,
                version: old.as_ref().map_or(0, |old| old.version) + 1,
                lease: request.lease,
            }),
        );
        pb::PutResponse { header: None, prev_kv: old.filter(|_| request.prev_kv) }
    }

    /// Evaluates a DeleteRange.
    pub(super) fn delete(&mut self, request: &pb::DeleteRangeRequest) -> pb::DeleteRangeResponse {
        let removed = self.interval(&request.key, &request.range_end);
        for kv in &removed {
            self.change(kv.key.clone(), None);
        }
        let deleted = removed.len() as i64;
        pb::DeleteRangeResponse {
            header: None,
            deleted,
            prev_kvs: if request.prev_kv { removed } else { Vec::new() },
        }
    }

    /// Evaluates a range request without sorting and filters, on the current state.
    pub(super) fn range(&self, request: &pb::RangeRequest) -> pb::RangeResponse {
        let mut kvs = self.interval(&request.key, &request.range_end);
        let count = kvs.len() as i64;
        if request.count_only {
            return pb::RangeResponse { count, ..Default::default() };
        }
        if request.limit > 0 {
            kvs.truncate(request.limit as usize);
        }
        if request.keys_only {
            // etcd 3.7 answers these from its index, which has no leases.
            kvs.iter_mut().for_each(|kv| (kv.value, kv.lease) = (Bytes::new(), 0));
        }
        pb::RangeResponse { header: None, more: (kvs.len() as i64) < count, kvs, count }
    }

    /// Evaluates a transaction. All comparisons, also those of nested transactions, use the state before it.
    pub(super) fn txn(&mut self, request: &pb::TxnRequest) -> pb::TxnResponse {
        let path = self.choose_branches(request);
        self.run(request, &mut path.into_iter())
    }

    /// Which branches are taken: of the transaction, then of those nested in its taken branch, in order.
    fn choose_branches(&self, request: &pb::TxnRequest) -> Vec<bool> {
        let succeeded = request.compare.iter().all(|compare| self.evaluate_compare(compare));
        let mut path = vec![succeeded];
        for op in if succeeded { &request.success } else { &request.failure } {
            if let Some(Op::RequestTxn(nested)) = &op.request {
                path.extend(self.choose_branches(nested));
            }
        }
        path
    }

    fn run(&mut self, request: &pb::TxnRequest, path: &mut impl Iterator<Item = bool>) -> pb::TxnResponse {
        let succeeded = path.next().unwrap_or_default();
        let ops = if succeeded { &request.success } else { &request.failure };
        let answer = |op: &pb::RequestOp| {
            let response = match op.request.as_ref()? {
                Op::RequestPut(put) => Response::ResponsePut(self.put(put)),
                Op::RequestDeleteRange(delete) => Response::ResponseDeleteRange(self.delete(delete)),
                Op::RequestRange(range) => Response::ResponseRange(self.range(range)),
                Op::RequestTxn(txn) => Response::ResponseTxn(self.run(txn, path)),
            };
            Some(pb::ResponseOp { response: Some(response) })
        };
        let responses = ops.iter().filter_map(answer).collect();
        pb::TxnResponse { header: None, succeeded, responses }
    }

    /// Evaluates a comparison on a single key.
    fn evaluate_compare(&self, compare: &pb::Compare) -> bool {
        let kv = self.get(&compare.key);
        let number = |field: fn(&KeyValue) -> i64| kv.as_ref().map_or(0, field);
        let ordering = match (CompareTarget::try_from(compare.target), &compare.target_union) {
            (Ok(CompareTarget::Version), Some(TargetUnion::Version(v))) => number(|kv| kv.version).cmp(v),
            (Ok(CompareTarget::Create), Some(TargetUnion::CreateRevision(v))) => {
                number(|kv| kv.create_revision).cmp(v)
            }
            (Ok(CompareTarget::Mod), Some(TargetUnion::ModRevision(v))) => {
                number(|kv| kv.mod_revision).cmp(v)
            }
            (Ok(CompareTarget::Value), Some(TargetUnion::Value(v))) => match &kv {
                Some(kv) => kv.value.cmp(v),
                None => return false,
            },
            other => panic!("the model does not support the comparison {other:?}"),
        };
        match CompareResult::try_from(compare.result) {
            Ok(CompareResult::Equal) => ordering.is_eq(),
            Ok(CompareResult::NotEqual) => ordering.is_ne(),
            Ok(CompareResult::Greater) => ordering.is_gt(),
            Ok(CompareResult::Less) => ordering.is_lt(),
            Err(_) => false,
        }
    }
}

/// Removes the headers, which depend on the member that answered.
pub(crate) fn without_headers(mut response: pb::TxnResponse) -> pb::TxnResponse {
    response.header = None;
    for op in &mut response.responses {
        match &mut op.response {
            Some(Response::ResponsePut(put)) => put.header = None,
            Some(Response::ResponseDeleteRange(delete)) => delete.header = None,
            Some(Response::ResponseRange(range)) => range.header = None,
            Some(Response::ResponseTxn(txn)) => *txn = without_headers(std::mem::take(txn)),
            None => {}
        }
    }
    response
}
