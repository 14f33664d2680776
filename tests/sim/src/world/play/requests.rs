//! Turns the actions of a script into requests, using what clients know at that time.

use bytes::Bytes;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use trilith_proto::etcdserverpb::request_op::Request as Op;

use crate::checker::{Checker, Request};
use crate::random::Random;
use crate::script;

/// The key with this number.
pub(super) fn key(number: u64) -> Bytes {
    format!("k{number:02}").into()
}

/// Both ends of a key range, in the wire format.
pub(super) fn interval(from: u64, to: Option<u64>) -> (Bytes, Bytes) {
    match to {
        None => (key(from), Bytes::new()),
        // An open end: this key and all after it.
        Some(to) if to <= from => (key(from), Bytes::from_static(b"\0")),
        Some(to) => (key(from), key(to)),
    }
}

/// Builds the next request. The values of its puts contain its number.
pub(super) fn request(checker: &Checker, op: &script::Op, lease: i64) -> Option<Request> {
    let number = checker.requests.next();
    let seen_revision = checker.requests.seen_revision();
    Some(match op {
        script::Op::Put { key: k, size, leased, prev_kv } => Request::Put(pb::PutRequest {
            key: key(*k),
            value: value(number, *size),
            lease: if *leased { lease } else { 0 },
            prev_kv: *prev_kv,
            ..Default::default()
        }),
        script::Op::Get { key: k, serializable } => Request::Range(pb::RangeRequest {
            key: key(*k),
            serializable: *serializable,
            ..Default::default()
        }),
        script::Op::Range { from, to, back, limit, count_only, serializable } => {
            let (key, range_end) = interval(*from, Some(*to));
            Request::Range(pb::RangeRequest {
                key,
                range_end,
                revision: if *back > 0 { (seen_revision - back).max(1) } else { 0 },
                limit: *limit,
                count_only: *count_only,
                serializable: *serializable,
                ..Default::default()
            })
        }
        script::Op::Delete { from, to, prev_kv } => {
            let (key, range_end) = interval(*from, *to);
            Request::Delete(pb::DeleteRangeRequest { key, range_end, prev_kv: *prev_kv })
        }
        script::Op::Txn { seed } => {
            let mut random = Random::new(*seed, 5);
            // Each key is written only once, since etcd refuses duplicates.
            let mut keys: Vec<u64> = (0..script::KEYS).collect();
            for i in (1..keys.len()).rev() {
                keys.swap(i, random.below(i as u64 + 1) as usize);
            }
            Request::Txn(Txn { checker, number, random, keys }.generate(2))
        }
        _ => return None,
    })
}

fn value(number: usize, size: usize) -> Bytes {
    let mut value = format!("{number} ").into_bytes();
    let mut random = Random::new(number as u64, 7);
    value.extend((0..size).map(|_| b'a' + random.below(26) as u8));
    value.into()
}

struct Txn<'j> {
    checker: &'j Checker,
    number: usize,
    random: Random,
    keys: Vec<u64>,
}

impl Txn<'_> {
    /// Generates a transaction with at most `depth` levels of nested ones.
    fn generate(&mut self, depth: u32) -> pb::TxnRequest {
        let compare = (0..self.random.below(3)).map(|_| self.compare()).collect();
        let success = (0..=self.random.below(3)).filter_map(|_| self.op(depth)).collect();
        let failure = (0..self.random.below(3)).filter_map(|_| self.op(depth)).collect();
        pb::TxnRequest { compare, success, failure }
    }

    /// Generates a comparison that is true about half of the time, as far as clients know.
    fn compare(&mut self) -> pb::Compare {
        let key = key(self.random.below(script::KEYS));
        let known = self.checker.history.get(&key, self.checker.requests.seen_revision());
        let offset = self.random.below(2) as i64;
        let (target, union) = match self.random.below(4) {
            0 => (CompareTarget::Version, TargetUnion::Version(known.map_or(0, |kv| kv.version) + offset)),
            1 => {
                (CompareTarget::Create, TargetUnion::CreateRevision(known.map_or(0, |kv| kv.create_revision)))
            }
            2 => {
                (CompareTarget::Mod, TargetUnion::ModRevision(known.map_or(0, |kv| kv.mod_revision) + offset))
            }
            _ => {
                let value = known.map(|kv| kv.value.clone()).unwrap_or_default();
                (CompareTarget::Value, TargetUnion::Value(value))
            }
        };
        let results =
            [CompareResult::Equal, CompareResult::Equal, CompareResult::Less, CompareResult::NotEqual];
        let result = *self.random.pick(&results) as i32;
        pb::Compare { result, target: target as i32, key, target_union: Some(union), ..Default::default() }
    }

    fn op(&mut self, depth: u32) -> Option<pb::RequestOp> {
        let prev_kv = self.random.one_in(3);
        let request = match self.random.below(10) {
            0..5 => {
                let (key, size) = (key(self.keys.pop()?), self.random.below(100) as usize);
                Op::RequestPut(pb::PutRequest {
                    key,
                    value: value(self.number, size),
                    prev_kv,
                    ..Default::default()
                })
            }
            5 | 6 => {
                let key = key(self.keys.pop()?);
                Op::RequestDeleteRange(pb::DeleteRangeRequest { key, prev_kv, ..Default::default() })
            }
            7 if depth > 0 => Op::RequestTxn(self.generate(depth - 1)),
            _ => {
                let (key, range_end) =
                    interval(self.random.below(script::KEYS), self.random.one_in(2).then_some(6));
                Op::RequestRange(pb::RangeRequest {
                    key,
                    range_end,
                    keys_only: prev_kv,
                    ..Default::default()
                })
            }
        };
        Some(pb::RequestOp { request: Some(request) })
    }
}
