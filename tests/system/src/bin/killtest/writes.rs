//! The clients of a round, and the record of their requests and answers for the check.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bytes::Bytes;
use trilith_load::{Schedule, Turn, drive};
use trilith_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use trilith_proto::etcdserverpb::request_op::Request;
use trilith_proto::etcdserverpb::response_op;
use trilith_proto::etcdserverpb::*;
use trilith_system::Result;
use trilith_system::client::{Client, path};
use trilith_testkit::Rng;

/// The number of keys, which all clients share.
const KEYS: u64 = 300;
/// The maximum size of a value. A few are much longer.
const VALUE_BYTES_MAX: u64 = 400;
const LARGE_VALUE_BYTES: u64 = 60_000;

/// A change that a write requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    /// A put. Each value is unique within a run.
    Put { key: Bytes, value: Bytes },
    /// A deletion of the keys from `key` up to, but not including, `end`.
    Delete { key: Bytes, end: Bytes },
}

/// A write that was sent.
#[derive(Debug)]
pub(crate) struct Write {
    /// The changes if the comparison holds, and if it does not. They are equal if the write is not a transaction.
    pub(crate) branches: [Vec<Change>; 2],
    /// None if the server was killed before it answered.
    pub(crate) answer: Option<Acknowledged>,
}

/// The answer to a write.
#[derive(Debug)]
pub(crate) struct Acknowledged {
    pub(crate) revision: i64,
    /// The number of the branch that was executed.
    pub(crate) branch: usize,
    /// The number of keys that each deletion removed.
    pub(crate) deleted: Vec<i64>,
}

/// The answer to a linearizable read.
#[derive(Debug)]
pub(crate) struct Read {
    pub(crate) key: Bytes,
    pub(crate) revision: i64,
    pub(crate) value: Option<Bytes>,
}

/// The state that all clients of a round share.
#[derive(Debug, Default)]
pub(crate) struct Round {
    /// The greatest revision in any answer. Requests that are sent later must get a greater one.
    pub(crate) max_revision: Cell<i64>,
    pub(crate) writes: RefCell<Vec<Write>>,
    pub(crate) reads: RefCell<Vec<Read>>,
    /// The first answer that violated this order.
    pub(crate) violation: RefCell<Option<String>>,
}

impl Round {
    fn observe(&self, what: &str, floor: i64, revision: i64) {
        if revision < floor {
            self.violation.borrow_mut().get_or_insert_with(|| {
                format!("{what} was answered at revision {revision} instead of at least {floor}")
            });
        }
        self.max_revision.set(self.max_revision.get().max(revision));
    }
}

/// Runs each client of the round with this number until its connection ends with the server.
pub(crate) async fn run(clients: Vec<Client>, round: Rc<Round>, mut rng: Rng, number: usize) -> Result<()> {
    let mut clients =
        Vec::from_iter(clients.into_iter().map(|client| (client, Rng::new(rng.next()), Ok(()))));
    let step = async |(client, rng, outcome): &mut (Client, Rng, Result<()>), turn: Turn| {
        // An error ends only this client: the others may still have acknowledgements to read.
        *outcome = if rng.chance(12) {
            read(client, &round, rng).await
        } else {
            write(client, &round, rng, &format!("r{number}c{}-{}", turn.client, turn.number)).await
        };
        Ok(())
    };
    drive(&mut clients, Schedule::Unlimited, |(.., outcome), _| outcome.is_ok(), step).await
}

fn key(number: u64) -> Bytes {
    Bytes::from(format!("k{number:03}"))
}

fn put(rng: &mut Rng, key: Bytes, name: &str) -> Change {
    let len = if rng.below(300) == 0 { LARGE_VALUE_BYTES } else { rng.below_u64(VALUE_BYTES_MAX) };
    let mut value = name.as_bytes().to_vec();
    value.push(b' ');
    value.resize(value.len().max(len as usize), b'.');
    Change::Put { key, value: value.into() }
}

fn delete(rng: &mut Rng) -> Change {
    let first = rng.below_u64(KEYS);
    let last = first + if rng.chance(70) { 1 } else { 3 };
    Change::Delete { key: key(first), end: key(last) }
}

async fn read(client: &mut Client, round: &Round, rng: &mut Rng) -> Result<()> {
    let request = RangeRequest { key: key(rng.below_u64(KEYS)), ..Default::default() };
    let floor = round.max_revision.get();
    let response: RangeResponse = client.call(path::RANGE, &request).await?;
    let revision = response.header.map_or(0, |header| header.revision);
    round.observe("a read", floor, revision);
    let value = response.kvs.into_iter().next().map(|kv| kv.value);
    round.reads.borrow_mut().push(Read { key: request.key, revision, value });
    Ok(())
}

async fn write(client: &mut Client, round: &Round, rng: &mut Rng, name: &str) -> Result<()> {
    let first = rng.below_u64(KEYS);
    let one = put(rng, key(first), name);
    let branches = match rng.below(10) {
        0..6 => [vec![one.clone()], vec![one]],
        6 => {
            let one = delete(rng);
            [vec![one.clone()], vec![one]]
        }
        // etcd refuses to put a key twice in one transaction.
        _ => {
            let second = put(rng, key(first + KEYS), &format!("{name}b"));
            let other = Change::Delete { key: key(first), end: key(first + 2) };
            [vec![one.clone(), second.clone()], vec![second, other]]
        }
    };
    let at = round.writes.borrow().len();
    let plain = branches[0] == branches[1];
    let compared = key(first);
    round.writes.borrow_mut().push(Write { branches: branches.clone(), answer: None });
    let floor = round.max_revision.get();
    let answer = if plain {
        send_plain(client, &branches[0][0]).await?
    } else {
        send_txn(client, compared, &branches).await?
    };
    let changed = !answer.deleted.iter().all(|n| *n == 0) || branches[answer.branch].iter().any(is_put);
    // A write that changes something creates a new revision.
    round.observe("a write", floor + i64::from(changed), answer.revision);
    round.writes.borrow_mut()[at].answer = Some(answer);
    Ok(())
}

pub(crate) fn is_put(change: &Change) -> bool {
    matches!(change, Change::Put { .. })
}

fn put_request(key: &Bytes, value: &Bytes) -> PutRequest {
    PutRequest { key: key.clone(), value: value.clone(), ..Default::default() }
}

fn delete_request(key: &Bytes, end: &Bytes) -> DeleteRangeRequest {
    DeleteRangeRequest { key: key.clone(), range_end: end.clone(), ..Default::default() }
}

fn revision(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

async fn send_plain(client: &mut Client, change: &Change) -> Result<Acknowledged> {
    match change {
        Change::Put { key, value } => {
            let r: PutResponse = client.call(path::PUT, &put_request(key, value)).await?;
            Ok(Acknowledged { revision: revision(r.header), branch: 0, deleted: Vec::new() })
        }
        Change::Delete { key, end } => {
            let r: DeleteRangeResponse = client.call(path::DELETE_RANGE, &delete_request(key, end)).await?;
            Ok(Acknowledged { revision: revision(r.header), branch: 0, deleted: vec![r.deleted] })
        }
    }
}

/// Sends a transaction. It executes the first branch if the key exists.
async fn send_txn(client: &mut Client, key: Bytes, branches: &[Vec<Change>; 2]) -> Result<Acknowledged> {
    let op = |change: &Change| RequestOp {
        request: Some(match change {
            Change::Put { key, value } => Request::RequestPut(put_request(key, value)),
            Change::Delete { key, end } => Request::RequestDeleteRange(delete_request(key, end)),
        }),
    };
    let request = TxnRequest {
        compare: vec![Compare {
            result: CompareResult::Greater as i32,
            target: CompareTarget::Create as i32,
            key,
            target_union: Some(TargetUnion::CreateRevision(0)),
            ..Default::default()
        }],
        success: branches[0].iter().map(op).collect(),
        failure: branches[1].iter().map(op).collect(),
    };
    let response: TxnResponse = client.call(path::TXN, &request).await?;
    let deleted = response.responses.iter().filter_map(|op| match &op.response {
        Some(response_op::Response::ResponseDeleteRange(r)) => Some(r.deleted),
        _ => None,
    });
    Ok(Acknowledged {
        revision: revision(response.header),
        branch: usize::from(!response.succeeded),
        deleted: deleted.collect(),
    })
}
