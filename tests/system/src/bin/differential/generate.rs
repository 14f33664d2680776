//! Random requests: mostly valid ones on few keys, so that they interact, and some of every invalid kind.

use std::collections::BTreeSet;

use bytes::Bytes;
use trilith_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use trilith_proto::etcdserverpb::*;
use trilith_proto::v3electionpb::*;
use trilith_proto::v3lockpb::*;
use trilith_testkit::Rng;

use crate::controller::Controller;
use crate::op::{Op, Response, prefix_end};

/// Lease ids that are granted and revoked repeatedly, including a negative and the greatest one.
const LEASES: [i64; 9] = [1, 2, 3, 4, 5, 77, 1 << 40, -5, i64::MAX];
/// The shortest TTL. No lease expires during a run.
const TTL_MIN_SECONDS: i64 = 3600;
/// etcd's limit for operations in a transaction.
const TXN_OPS_MAX: usize = 128;
/// etcd's limit for the size of a request.
const REQUEST_BYTES_MAX: usize = 1_572_864;

/// Generates requests, and follows the revisions of the store.
#[derive(Debug)]
pub(crate) struct Generator {
    rng: Rng,
    /// The current revision of the store.
    pub(crate) revision: i64,
    /// The revision of the newest compaction; 0 before the first.
    pub(crate) compacted: i64,
    /// The revision of the previous compaction.
    compacted_before: i64,
    /// Whether both servers have stored the hash of the newest compaction. A restart loses it.
    hash_is_kept: bool,
    /// Whether the newest compaction has finished. If another one begins before that, etcd stores no hash for it.
    compaction_ended: bool,
    pending: Vec<Op>,
    /// The last elected leader.
    leader: Option<LeaderKey>,
    controller: Controller,
    values: u64,
    /// Whether the current transaction contains deletions. If not, its puts may keep the value or lease of their keys.
    /// Both in one transaction would crash etcd: it checks that the key exists, then deletes it, then fails in the
    /// put.
    deleting: bool,
    /// Revisions whose transaction may have deleted a key and put it again. A compaction at such a revision makes
    /// etcd lose the key, and crash when it is read.
    recreating: BTreeSet<i64>,
}

impl Generator {
    pub(crate) fn new(seed: u64) -> Generator {
        Generator {
            rng: Rng::new(seed),
            revision: 1,
            compacted: 0,
            compacted_before: 0,
            hash_is_kept: false,
            compaction_ended: true,
            pending: Vec::new(),
            leader: None,
            controller: Controller::default(),
            values: 0,
            deleting: false,
            recreating: BTreeSet::new(),
        }
    }

    /// Learns revisions from an answer.
    pub(crate) fn learn(&mut self, op: &Op, response: &Response) {
        self.revision = self.revision.max(response.revision());
        self.controller.learn(op, response);
        if let Response::Campaign(elected) = response {
            self.leader = elected.leader.clone();
        }
        if let Response::Txn(txn) = response
            && puts_after_deleting(txn, &mut false)
        {
            self.recreating.insert(response.revision());
        }
        if let Op::Compact(request) = op {
            if matches!(response, Response::Compact(_)) && request.revision > self.compacted {
                self.compacted_before = self.compacted;
                self.compacted = request.revision;
                self.hash_is_kept = self.compaction_ended;
                self.compaction_ended = false;
            }
            // A physical compaction is answered when the compaction has finished, even if it is a repetition.
            self.compaction_ended |= request.physical && request.revision == self.compacted;
        }
        if matches!(op, Op::Restart) {
            self.hash_is_kept = false;
        }
    }

    pub(crate) fn next_op(&mut self) -> Op {
        if let Some(op) = self.pending.pop() {
            return op;
        }
        match self.rng.below(1000) {
            0 => self.many_versions(),
            1..230 => Op::Put(self.put()),
            230..300 => Op::Delete(self.delete()),
            300..400 => {
                let (value, lease) = (self.value(), self.lease());
                self.controller.next(&mut self.rng, value, lease)
            }
            400..600 => {
                self.deleting = self.rng.chance(60);
                Op::Txn(self.txn(2))
            }
            600..850 => Op::Range(self.range()),
            850..875 => Op::RangeStream(self.streamed_range()),
            // Most of these are refused.
            875..880 => Op::RangeStream(self.range()),
            880..910 => Op::Grant(self.grant()),
            910..925 => Op::Revoke(LeaseRevokeRequest { id: self.lease() }),
            925..955 => {
                Op::TimeToLive(LeaseTimeToLiveRequest { id: self.lease(), keys: self.rng.chance(70) })
            }
            955..970 => self.lock_or_election(),
            970..980 => Op::KeepAlive(LeaseKeepAliveRequest { id: self.lease() }),
            980..992 => Op::Leases,
            992..996 => self.short_lease(),
            996..998 => Op::Compact(self.compaction()),
            _ => Op::Put(self.large_put()),
        }
    }

    /// Requests that compare hashes at several revisions, after both servers have finished their compactions. The
    /// revision of the newest compaction is among them, unless Trilith `restarts` right before.
    pub(crate) fn hash(&mut self, restarts: bool) -> Vec<Op> {
        let settle = CompactionRequest { revision: self.compacted, physical: true };
        let end = PutRequest { key: "hash".into(), value: self.value(), ..Default::default() };
        let mut ops = if self.compacted > 0 { vec![Op::Compact(settle)] } else { Vec::new() };
        ops.extend([Op::Put(end), Op::HashKv(HashKvRequest { revision: 0 })]);
        if self.revision > self.compacted + 1 {
            let revision = self.rng.between(self.compacted + 1, self.revision);
            ops.push(Op::HashKv(HashKvRequest { revision }));
        }
        if self.compacted > 1 && self.compacted - 1 != self.compacted_before {
            ops.push(Op::HashKv(HashKvRequest { revision: self.compacted - 1 }));
        }
        if self.hash_is_kept && !restarts {
            ops.push(Op::HashKv(HashKvRequest { revision: self.compacted }));
        }
        ops.push(Op::HashKv(HashKvRequest { revision: self.revision + 1000 }));
        ops
    }

    /// A run of puts to one key, which may be long. Among other requests, a delete would soon end its versions.
    fn many_versions(&mut self) -> Op {
        let mut key = self.key().to_vec();
        key.resize(self.rng.pick(&[3, 500, 1100, 4096]), b'k');
        for _ in 0..self.rng.between(15, 150) {
            let put = PutRequest { key: key.clone().into(), value: self.value(), ..Default::default() };
            self.pending.push(Op::Put(put));
        }
        self.next_op()
    }

    fn key(&mut self) -> Bytes {
        const FIRST: &[u8] = b"abcde";
        const LATER: &[u8] = &[b'a', b'b', 0, 0xff, b'/'];
        let mut key = vec![self.rng.pick(FIRST)];
        for _ in 0..self.rng.below(3) {
            key.push(self.rng.pick(LATER));
        }
        match self.rng.below(1000) {
            0..8 => return Bytes::new(),
            8..14 => key.resize(3000, b'k'),
            14..16 => key.resize(20_000, b'k'),
            _ => {}
        }
        key.into()
    }

    fn value(&mut self) -> Bytes {
        self.values += 1;
        let len = match self.rng.below(1000) {
            0..50 => return Bytes::new(),
            50..150 => return Bytes::from_static(b"same"),
            150..960 => self.rng.below(40),
            960..999 => self.rng.below(9000),
            _ => self.rng.below(300_000),
        };
        let mut value = format!("{}-", self.values).into_bytes();
        value.resize(len.max(value.len()), b'v');
        value.into()
    }

    /// A key and a range end, of every valid kind.
    fn interval(&mut self, single_percent: u64) -> (Bytes, Bytes) {
        let key = self.key();
        if self.rng.chance(single_percent) {
            return (key, Bytes::new());
        }
        match self.rng.below(100) {
            0..45 => (key, self.key()),
            45..80 => {
                let end = prefix_end(&key);
                (key, end)
            }
            80..93 => (key, Bytes::from_static(&[0])),
            _ => (Bytes::from_static(&[0]), Bytes::from_static(&[0])),
        }
    }

    fn past_revision(&mut self) -> i64 {
        match self.rng.below(100) {
            0..70 => self.rng.between(self.compacted, self.revision.max(self.compacted)),
            70..80 => self.compacted,
            80..88 => self.rng.between(0, self.compacted),
            88..96 => self.revision + self.rng.between(1, 100),
            _ => -self.rng.between(1, 3),
        }
    }

    fn bound(&mut self) -> i64 {
        if self.rng.chance(90) { 0 } else { self.revision - self.rng.between(-2, 60) }
    }

    pub(crate) fn range(&mut self) -> RangeRequest {
        let (key, range_end) = self.interval(35);
        let rng = &mut self.rng;
        let limit = if rng.chance(35) { rng.between(-1, 8) } else { 0 };
        let (mut sort_order, mut sort_target) = (0, 0);
        if rng.chance(30) {
            sort_order = rng.between(0, 2) as i32;
            sort_target = rng.between(0, 4) as i32;
        }
        // Values that no version defines.
        match rng.below(200) {
            0 => sort_order = 9,
            1 => sort_target = 9,
            _ => {}
        }
        let serializable = rng.chance(50);
        let keys_only = rng.chance(15);
        let count_only = rng.chance(10);
        let revision = if self.rng.chance(60) { 0 } else { self.past_revision() };
        RangeRequest {
            key,
            range_end,
            limit,
            revision,
            sort_order,
            sort_target,
            serializable,
            keys_only,
            count_only,
            min_mod_revision: self.bound(),
            max_mod_revision: self.bound(),
            min_create_revision: self.bound(),
            max_create_revision: self.bound(),
        }
    }

    /// A range that is also valid as a stream.
    pub(crate) fn streamed_range(&mut self) -> RangeRequest {
        let range = self.range();
        let by_key = range.sort_target == 0;
        RangeRequest {
            sort_order: if by_key { range.sort_order.min(1) } else { 0 },
            min_mod_revision: 0,
            max_mod_revision: 0,
            min_create_revision: 0,
            max_create_revision: 0,
            ..range
        }
    }

    fn lease(&mut self) -> i64 {
        if self.rng.chance(3) { self.rng.between(100, 110) } else { self.rng.pick(&LEASES) }
    }

    fn put(&mut self) -> PutRequest {
        let mut request = PutRequest { key: self.key(), value: self.value(), ..Default::default() };
        request.prev_kv = self.rng.chance(25);
        if self.rng.chance(20) {
            request.lease = self.lease();
        }
        if self.rng.chance(6) {
            request.ignore_value = true;
            if self.rng.chance(90) {
                request.value = Bytes::new();
            }
        }
        if self.rng.chance(6) {
            request.ignore_lease = true;
            if self.rng.chance(90) {
                request.lease = 0;
            }
        }
        request
    }

    /// Puts with sizes near the limits of etcd and of gRPC.
    fn large_put(&mut self) -> PutRequest {
        let len = match self.rng.below(10) {
            0 => REQUEST_BYTES_MAX + 600_000,
            1..4 => REQUEST_BYTES_MAX + 1000,
            _ => self.rng.below(100_000),
        };
        PutRequest { key: self.key(), value: vec![b'V'; len].into(), ..Default::default() }
    }

    fn delete(&mut self) -> DeleteRangeRequest {
        let (key, range_end) =
            if self.rng.chance(80) { (self.key(), Bytes::new()) } else { self.interval(0) };
        DeleteRangeRequest { key, range_end, prev_kv: self.rng.chance(30) }
    }

    /// The first compaction never has revision 0: after such a one, etcd answers HashKV with the hash of an empty
    /// store.
    fn compaction(&mut self) -> CompactionRequest {
        let revision = match self.rng.below(100) {
            0..60 => self.rng.between(self.compacted.max(1), self.revision),
            60..80 => self.revision,
            80..92 if self.compacted > 0 => self.rng.between(-1, self.compacted),
            80..92 => -1,
            _ => self.revision + self.rng.between(1, 10),
        };
        let revision = (revision..).find(|revision| !self.recreating.contains(revision)).unwrap_or(revision);
        CompactionRequest { revision, physical: self.rng.chance(60) }
    }

    fn grant(&mut self) -> LeaseGrantRequest {
        let ttl = match self.rng.below(20) {
            0 => 9_000_000_001,
            1 => 9_000_000_000,
            _ => TTL_MIN_SECONDS + self.rng.between(0, 100_000),
        };
        LeaseGrantRequest { ttl, id: self.lease() }
    }

    /// Grants a lease with a TTL below the minimum, which the server raises. Revokes it at once, since it would expire
    /// at an unpredictable time.
    fn short_lease(&mut self) -> Op {
        let id = 1_000_000 + self.rng.between(0, 100);
        let ttl = self.rng.pick(&[0, -1, 1, 2]);
        self.pending.push(Op::Revoke(LeaseRevokeRequest { id }));
        Op::Grant(LeaseGrantRequest { ttl, id })
    }

    /// Locks and elections. Each lease uses its own name, so no request waits.
    fn lock_or_election(&mut self) -> Op {
        let lease = self.lease();
        let name = Bytes::from(format!("L{lease}"));
        let sign = if lease < 0 { "-" } else { "" };
        let key = Bytes::from(format!("L{lease}/{sign}{:x}", lease.unsigned_abs()));
        let rev = self.revision - self.rng.between(0, 20);
        let random = LeaderKey { name: name.clone(), key: key.clone(), rev, lease };
        let known = self.leader.clone().filter(|_| self.rng.chance(80));
        let leader = self.rng.chance(95).then_some(known.unwrap_or(random));
        match self.rng.below(12) {
            0..3 => Op::Lock(LockRequest { name, lease }),
            3 => Op::Unlock(UnlockRequest { key: if self.rng.chance(95) { key } else { Bytes::new() } }),
            4..8 => Op::Campaign(CampaignRequest { name, lease, value: self.value() }),
            8 => Op::Resign(ResignRequest { leader }),
            9 => Op::Proclaim(ProclaimRequest { leader, value: self.value() }),
            _ => Op::Leader(LeaderRequest { name }),
        }
    }

    fn txn(&mut self, depth: u32) -> TxnRequest {
        if self.rng.below(2000) == 0 {
            return self.long_txn();
        }
        let compare = (0..self.rng.below(3)).map(|_| self.compare()).collect();
        let mut branch = || (0..self.rng.below(4)).map(|_| self.request_op(depth)).collect();
        let (success, failure) = (branch(), branch());
        TxnRequest { compare, success, failure }
    }

    fn long_txn(&mut self) -> TxnRequest {
        let len = TXN_OPS_MAX + self.rng.below(2);
        let op = |i: usize| {
            let put = PutRequest { key: format!("long{i}").into(), value: "x".into(), ..Default::default() };
            RequestOp { request: Some(request_op::Request::RequestPut(put)) }
        };
        TxnRequest { success: (0..len).map(op).collect(), ..Default::default() }
    }

    fn request_op(&mut self, depth: u32) -> RequestOp {
        use request_op::Request;
        let request = match self.rng.below(1000) {
            0..5 => None,
            5..400 if self.deleting => Some(Request::RequestPut(PutRequest {
                ignore_value: false,
                ignore_lease: false,
                ..self.put()
            })),
            400..600 if self.deleting => Some(Request::RequestDeleteRange(self.delete())),
            5..540 if !self.deleting => Some(Request::RequestPut(self.put())),
            540..850 => Some(Request::RequestRange(self.range())),
            _ if depth > 0 => Some(Request::RequestTxn(self.txn(depth - 1))),
            _ => Some(Request::RequestRange(self.range())),
        };
        RequestOp { request }
    }

    fn compare(&mut self) -> Compare {
        let (key, range_end) = self.interval(80);
        const TARGETS: [CompareTarget; 5] = [
            CompareTarget::Version,
            CompareTarget::Create,
            CompareTarget::Mod,
            CompareTarget::Value,
            CompareTarget::Lease,
        ];
        let target = self.rng.pick(&TARGETS);
        let result = self.rng.pick(&[
            CompareResult::Equal,
            CompareResult::Greater,
            CompareResult::Less,
            CompareResult::NotEqual,
        ]);
        let number = match self.rng.below(4) {
            0 => 0,
            1 => self.rng.between(0, 4),
            _ => self.revision - self.rng.between(0, 30),
        };
        // Sometimes the value does not fit the target.
        let given = if self.rng.chance(3) { self.rng.pick(&TARGETS) } else { target };
        let target_union = match given {
            _ if self.rng.chance(5) => None,
            CompareTarget::Version => Some(TargetUnion::Version(self.rng.between(0, 5))),
            CompareTarget::Create => Some(TargetUnion::CreateRevision(number)),
            CompareTarget::Mod => Some(TargetUnion::ModRevision(number)),
            CompareTarget::Value => Some(TargetUnion::Value(self.value())),
            CompareTarget::Lease => Some(TargetUnion::Lease(self.lease())),
        };
        // Sometimes uses numbers that no version defines.
        let maybe_undefined = |rng: &mut Rng, number: i32| if rng.chance(1) { 9 } else { number };
        let (target, result) =
            (maybe_undefined(&mut self.rng, target as i32), maybe_undefined(&mut self.rng, result as i32));
        Compare { result, target, key, range_end, target_union }
    }
}

/// Whether a transaction put a key after it had deleted some. `deleted` says whether its earlier part did.
fn puts_after_deleting(txn: &TxnResponse, deleted: &mut bool) -> bool {
    use response_op::Response as Inner;
    txn.responses.iter().any(|op| match &op.response {
        Some(Inner::ResponsePut(_)) => *deleted,
        Some(Inner::ResponseTxn(inner)) => puts_after_deleting(inner, deleted),
        Some(Inner::ResponseDeleteRange(delete)) => {
            *deleted |= delete.deleted > 0;
            false
        }
        Some(Inner::ResponseRange(_)) | None => false,
    })
}
