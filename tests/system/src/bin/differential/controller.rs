//! Requests in the form that Kubernetes and etcd's client libraries use: optimistic creates, updates and deletes,
//! paged lists at one revision, counts, and transactions over all keys that were read before.

use std::collections::VecDeque;

use bytes::Bytes;
use trilith_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use trilith_proto::etcdserverpb::response_op::Response as Inner;
use trilith_proto::etcdserverpb::*;
use trilith_proto::mvccpb::KeyValue;
use trilith_testkit::Rng;

use crate::op::{Op, Response, prefix_end};

/// The number of keys to remember.
const KNOWN_MAX: usize = 64;
const RESOURCES: [&str; 3] = ["pods", "events", "leases"];
/// The key with which API servers agree on the one that compacts.
const COMPACTION_KEY: &str = "compact_rev_key";

/// What a controller remembers from earlier answers.
#[derive(Debug, Default)]
pub(crate) struct Controller {
    /// Keys with their revisions, newest last.
    known: VecDeque<(Bytes, i64)>,
    /// The first key of the next page of a list, and the list's revision.
    page: Option<(Bytes, i64)>,
}

impl Controller {
    /// Remembers the keys of an answer.
    pub(crate) fn learn(&mut self, op: &Op, response: &Response) {
        match (op, response) {
            (Op::Range(request), Response::Range(range)) => {
                let pages = request.range_end.starts_with(b"/registry/") && range.more;
                if let (true, Some(last)) = (pages, range.kvs.last()) {
                    let revision = range.header.map_or(0, |header| header.revision);
                    let pinned = if request.revision > 0 { request.revision } else { revision };
                    self.page = Some(([&last.key[..], &[0]].concat().into(), pinned));
                }
                self.remember(&range.kvs);
            }
            (_, Response::Txn(txn)) => {
                for response in &txn.responses {
                    if let Some(Inner::ResponseRange(range)) = &response.response {
                        self.remember(&range.kvs);
                    }
                }
            }
            _ => {}
        }
    }

    fn remember(&mut self, kvs: &[KeyValue]) {
        for kv in kvs.iter().take(KNOWN_MAX / 4).filter(|kv| kv.key.starts_with(b"/registry/")) {
            self.known.retain(|(key, _)| *key != kv.key);
            self.known.push_back((kv.key.clone(), kv.mod_revision));
        }
        let excess = self.known.len().saturating_sub(KNOWN_MAX);
        self.known.drain(..excess);
    }

    /// A known key with its revision, or a key that may not exist.
    fn object(&self, rng: &mut Rng) -> (Bytes, i64) {
        if !self.known.is_empty() && rng.chance(75) {
            return self.known[rng.below(self.known.len())].clone();
        }
        let (resource, object) = (rng.pick(&RESOURCES), rng.below(60));
        (format!("/registry/{resource}/default/{object}").into(), 0)
    }

    /// Creates the next request. Puts use this value, and sometimes this lease.
    pub(crate) fn next(&mut self, rng: &mut Rng, value: Bytes, lease: i64) -> Op {
        let (key, revision) = self.object(rng);
        let lease = if rng.chance(20) { lease } else { 0 };
        let put = |key: &Bytes| {
            let put = PutRequest { key: key.clone(), value: value.clone(), lease, ..Default::default() };
            request_op::Request::RequestPut(put)
        };
        let get = |key: &Bytes| {
            request_op::Request::RequestRange(RangeRequest { key: key.clone(), ..Default::default() })
        };
        let unchanged = vec![equal(&key, CompareTarget::Mod, TargetUnion::ModRevision(revision))];
        match rng.below(100) {
            0..45 => txn(unchanged, vec![put(&key)], vec![get(&key)]),
            45..60 => {
                let delete = DeleteRangeRequest { key: key.clone(), ..Default::default() };
                txn(unchanged, vec![request_op::Request::RequestDeleteRange(delete)], vec![get(&key)])
            }
            60..65 => {
                let absent = equal(&key, CompareTarget::Create, TargetUnion::CreateRevision(0));
                txn(vec![absent], vec![put(&key)], vec![get(&key)])
            }
            65..70 => {
                let turn = TargetUnion::Version(rng.between(0, 5));
                let marker = Bytes::from_static(COMPACTION_KEY.as_bytes());
                let own_turn = equal(&marker, CompareTarget::Version, turn);
                txn(vec![own_turn], vec![put(&marker)], vec![get(&marker)])
            }
            70..78 => self.software_transaction(rng, &put, &get),
            _ => Op::Range(self.list(rng)),
        }
    }

    /// Writes some of the keys that were read, if none of them has changed. Otherwise reads them again.
    fn software_transaction(
        &self,
        rng: &mut Rng,
        put: &dyn Fn(&Bytes) -> request_op::Request,
        get: &dyn Fn(&Bytes) -> request_op::Request,
    ) -> Op {
        let mut read: Vec<(Bytes, i64)> = (0..rng.between(1, 5)).map(|_| self.object(rng)).collect();
        read.sort();
        read.dedup_by(|a, b| a.0 == b.0);
        let mut compare: Vec<Compare> = read
            .iter()
            .map(|(key, revision)| equal(key, CompareTarget::Mod, TargetUnion::ModRevision(*revision)))
            .collect();
        let written: Vec<&Bytes> = read.iter().map(|(key, _)| key).filter(|_| rng.chance(60)).collect();
        // With serializable snapshots, the client also requires that nothing was written since its first read.
        let first = read.iter().map(|(_, revision)| *revision).max().unwrap_or_default() + 1;
        compare.extend(written.iter().map(|key| Compare {
            result: CompareResult::Less as i32,
            ..equal(key, CompareTarget::Mod, TargetUnion::ModRevision(first))
        }));
        let rereads = read.iter().map(|(key, _)| get(key)).collect();
        txn(compare, written.into_iter().map(put).collect(), rereads)
    }

    fn list(&mut self, rng: &mut Rng) -> RangeRequest {
        let prefix = format!("/registry/{}/", rng.pick(&RESOURCES));
        let all = RangeRequest {
            range_end: prefix_end(prefix.as_bytes()),
            key: prefix.into(),
            ..Default::default()
        };
        match rng.below(10) {
            0..2 => RangeRequest { count_only: true, ..all },
            2..4 => RangeRequest { keys_only: true, ..all },
            4..8 if self.page.is_some() => {
                let (key, revision) = self.page.take().unwrap_or_default();
                let end = key.iter().rposition(|byte| *byte == b'/').map_or(&key[..], |slash| &key[..=slash]);
                RangeRequest { range_end: prefix_end(end), limit: 5, revision, key, ..all }
            }
            _ => RangeRequest { limit: rng.between(1, 12), ..all },
        }
    }
}

fn equal(key: &Bytes, target: CompareTarget, union: TargetUnion) -> Compare {
    Compare {
        result: CompareResult::Equal as i32,
        target: target as i32,
        key: key.clone(),
        target_union: Some(union),
        ..Default::default()
    }
}

fn txn(compare: Vec<Compare>, success: Vec<request_op::Request>, failure: Vec<request_op::Request>) -> Op {
    let ops = |requests: Vec<request_op::Request>| {
        requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect()
    };
    Op::Txn(TxnRequest { compare, success: ops(success), failure: ops(failure) })
}
