//! Checks strict serializability: one order of all requests, which agrees with real time, must explain all answers and
//! changes.
//!
//! Revisions determine the order. If a request created a revision, it comes after every revision that any client had
//! seen when the request began. If it created none, it must have read a state at least that new. So most requests are
//! checked directly: the model evaluates the request on the state before its revision, and the changes and the answer
//! must match.
//!
//! Only requests without an answer need a search. Each may have been executed once, at any time since it began, or
//! never. The value of a put contains the number of its request. Revisions that only delete are matched with requests
//! that may have created them.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use trilith_engine::Change;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::mvccpb::KeyValue;

use super::history::{History, range_contains};
use super::leases::Leases;
use super::model::{Model, without_headers};

/// A client's request to the keyspace.
#[derive(Debug, Clone, PartialEq)]
pub enum Request {
    /// Writes a pair.
    Put(pb::PutRequest),
    /// Reads a key range.
    Range(pb::RangeRequest),
    /// Deletes a key range.
    Delete(pb::DeleteRangeRequest),
    /// Executes several requests atomically.
    Txn(pb::TxnRequest),
}

/// The answer to a request.
#[derive(Debug, Clone, PartialEq)]
#[allow(missing_docs, reason = "each is the answer to the request of its name")]
pub enum Answer {
    Put(pb::PutResponse),
    Range(pb::RangeResponse),
    Delete(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
}

/// The outcome of a request, as far as its client knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// No answer yet.
    Open,
    /// It was executed.
    Done,
    /// It was not executed, and never will be.
    Refused,
    /// The client cannot know.
    Unknown,
}

#[derive(Debug)]
struct Record {
    request: Request,
    /// The newest revision that any client had seen when the request began.
    min_revision: i64,
    outcome: Outcome,
    /// The revision that the request created.
    made: Option<i64>,
}

/// All requests of a run.
#[derive(Debug, Default)]
pub struct Requests {
    records: Vec<Record>,
    /// The newest revision that any client has seen.
    seen_revision: i64,
    /// Revisions that only delete, and that no answer has explained.
    unclaimed: Vec<i64>,
    /// How many requests were answered.
    pub answered: u64,
    /// How many requests have an unknown outcome.
    pub unknown: u64,
}

impl Requests {
    /// The number of the next request. The values of its puts begin with it.
    pub fn next(&self) -> usize {
        self.records.len()
    }

    /// The newest revision that any client has seen.
    pub fn seen_revision(&self) -> i64 {
        self.seen_revision
    }

    /// A client has seen a revision.
    pub fn observe(&mut self, revision: i64) {
        self.seen_revision = self.seen_revision.max(revision);
    }

    /// A client sends a request. Returns its number.
    pub fn register(&mut self, request: Request) -> usize {
        self.records.push(Record {
            request,
            min_revision: self.seen_revision,
            outcome: Outcome::Open,
            made: None,
        });
        self.records.len() - 1
    }

    /// A request has failed, or its client gave up.
    pub fn fail(&mut self, number: usize, outcome: Outcome) {
        let record = &mut self.records[number];
        record.outcome = outcome;
        self.unknown += u64::from(outcome == Outcome::Unknown);
        let Record { request, made, .. } = record;
        assert!(
            outcome != Outcome::Refused || made.is_none(),
            "request {number} was refused, and made revision {made:?}: {request:?}"
        );
    }

    /// Finds the request that created a new revision, by the values that it has put.
    pub fn explain(&mut self, history: &History, revision: i64) {
        let changes = history.of(revision);
        // Tests that drive the world call members directly. Locks and elections have their own checks.
        if self.records.is_empty() || changes.iter().all(|change| change.key < super::FIRST_KEY) {
            return;
        }
        let Some(number) = changes.iter().find_map(origin) else {
            assert!(changes.iter().all(|change| change.deleted), "no request explains {changes:?}");
            self.unclaimed.push(revision);
            return;
        };
        let record =
            self.records.get_mut(number).unwrap_or_else(|| panic!("no request explains {changes:?}"));
        let before = record.made.replace(revision);
        assert_eq!(before, None, "request {number} was executed again at revision {revision}");
        assert!(
            record.outcome != Outcome::Refused,
            "request {number} was refused, and makes revision {revision}"
        );
        assert!(
            record.min_revision < revision,
            "request {number} made {revision}, and began after {}",
            record.min_revision
        );
        let (changed, _) = evaluate(history, &record.request, revision - 1);
        same_changes(number, revision, changes, &changed);
    }

    /// Checks an answer. `revision` is that of its header.
    pub fn answer(&mut self, history: &History, number: usize, revision: i64, answer: &Answer) {
        let newest = history.revision();
        assert!(revision <= newest, "request {number} was answered from revision {revision} of {newest}");
        self.answered += 1;
        let record = &mut self.records[number];
        record.outcome = Outcome::Done;
        if let Request::Range(range) = &record.request {
            let fresh = range.serializable || revision >= record.min_revision;
            assert!(
                fresh,
                "read {number} is of revision {revision}, and began after {}",
                record.min_revision
            );
            let at = if range.revision > 0 { range.revision } else { revision };
            let (_, expected) = evaluate(history, &record.request, at);
            assert_eq!(*answer, expected, "read {number} at revision {at}: {:?}", record.request);
            self.observe(revision);
            return;
        }
        if record.made.is_none() && self.unclaimed.contains(&revision) && record.min_revision < revision {
            let (changed, expected) = evaluate(history, &record.request, revision - 1);
            if expected == *answer && changes_are(history.of(revision), &changed) {
                record.made = Some(revision);
                self.unclaimed.retain(|unclaimed| *unclaimed != revision);
            }
        }
        let before = if record.made.is_some() { revision - 1 } else { revision };
        let (changed, expected) = evaluate(history, &record.request, before);
        assert_eq!(*answer, expected, "request {number} on revision {before}: {:?}", record.request);
        match record.made {
            Some(made) => {
                assert_eq!(made, revision, "request {number} made another revision than its answer says")
            }
            None => {
                assert!(
                    changed.is_empty(),
                    "request {number} changes nothing, and answers as if: {answer:?}"
                );
                let min_revision = record.min_revision;
                assert!(
                    revision >= min_revision,
                    "request {number} saw revision {revision}, and began after {min_revision}"
                );
            }
        }
        self.observe(revision);
    }

    /// At the end of a run, finds a request for each revision that only deletes.
    pub fn claim_all(&mut self, history: &History, leases: &Leases) {
        let mut unclaimed = std::mem::take(&mut self.unclaimed);
        unclaimed.retain(|revision| !is_end_of_lease(history, leases, *revision));
        let candidates: Vec<Vec<usize>> =
            unclaimed.iter().map(|revision| self.may_have_made(history, *revision)).collect();
        let mut made = BTreeMap::new();
        for (at, revision) in unclaimed.iter().enumerate() {
            let found = match_one(at, &candidates, &mut made, &mut BTreeSet::new());
            let (changes, candidates) = (history.of(*revision), &candidates[at]);
            assert!(
                found,
                "no request explains revision {revision}, requests {candidates:?} made others: {changes:?}"
            );
        }
        for (number, at) in made {
            self.records[number].made = Some(unclaimed[at]);
        }
    }

    /// The requests without an answer whose changes are those of this revision.
    fn may_have_made(&self, history: &History, revision: i64) -> Vec<usize> {
        let changes = history.of(revision);
        let candidates = |record: &Record| {
            let open = matches!(record.outcome, Outcome::Unknown | Outcome::Open) && record.made.is_none();
            open && record.min_revision < revision
                // A cheap test that excludes most requests before the full comparison.
                && may_delete(&record.request, &changes[0].key)
                && changes_are(changes, &evaluate(history, &record.request, revision - 1).0)
        };
        self.records
            .iter()
            .enumerate()
            .filter(|(_, record)| candidates(record))
            .map(|(number, _)| number)
            .collect()
    }
}

/// Whether the request deletes the key in any state.
fn may_delete(request: &Request, key: &[u8]) -> bool {
    match request {
        Request::Delete(delete) => range_contains(&delete.key, &delete.range_end, key),
        Request::Txn(txn) => txn_may_delete(txn, key),
        Request::Put(_) | Request::Range(_) => false,
    }
}

fn txn_may_delete(txn: &pb::TxnRequest, key: &[u8]) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(pb::request_op::Request::RequestDeleteRange(delete)) => {
            range_contains(&delete.key, &delete.range_end, key)
        }
        Some(pb::request_op::Request::RequestTxn(txn)) => txn_may_delete(txn, key),
        _ => false,
    })
}

/// Assigns a request to a revision. If all candidates are taken, reassigns other revisions (bipartite matching).
/// `candidates` has the candidates of each revision, `made` the revision of each assigned request.
fn match_one(
    revision: usize,
    candidates: &[Vec<usize>],
    made: &mut BTreeMap<usize, usize>,
    tried: &mut BTreeSet<usize>,
) -> bool {
    candidates[revision].iter().any(|request| {
        if !tried.insert(*request) {
            return false;
        }
        let free = made.get(request).copied().is_none_or(|other| match_one(other, candidates, made, tried));
        if free {
            made.insert(*request, revision);
        }
        free
    })
}

/// The number of the request that has put this value.
fn origin(change: &Change) -> Option<usize> {
    if change.deleted {
        return None;
    }
    let kv = KeyValue::decode(change.kv.clone()).ok()?;
    std::str::from_utf8(&kv.value).ok()?.split_once(' ')?.0.parse().ok()
}

/// The changes of a request, and its answer without headers.
fn evaluate(
    history: &History,
    request: &Request,
    before: i64,
) -> (Vec<(bytes::Bytes, Option<KeyValue>)>, Answer) {
    let mut model = Model::on(history, before);
    let answer = match request {
        Request::Put(put) => Answer::Put(model.put(put)),
        Request::Range(range) => Answer::Range(model.range(range)),
        Request::Delete(delete) => Answer::Delete(model.delete(delete)),
        Request::Txn(txn) => Answer::Txn(without_headers(model.txn(txn))),
    };
    (model.changes, answer)
}

fn changes_are(changes: &[Change], expected: &[(bytes::Bytes, Option<KeyValue>)]) -> bool {
    let same = |(change, (key, kv)): (&Change, &(bytes::Bytes, Option<KeyValue>))| {
        let found = (!change.deleted).then(|| KeyValue::decode(change.kv.clone()).ok()).flatten();
        change.key == *key && found == *kv
    };
    changes.len() == expected.len() && changes.iter().zip(expected).all(same)
}

fn same_changes(
    number: usize,
    revision: i64,
    changes: &[Change],
    expected: &[(bytes::Bytes, Option<KeyValue>)],
) {
    let same = changes_are(changes, expected);
    assert!(same, "request {number} made revision {revision} with {changes:?}, and should with {expected:?}");
}

/// Whether a revision deletes the keys of a lease that has ended.
fn is_end_of_lease(history: &History, leases: &Leases, revision: i64) -> bool {
    let deleted: Vec<_> = history.of(revision).iter().map(|change| change.key.clone()).collect();
    let lease = deleted.first().and_then(|key| history.get(key, revision - 1)).map_or(0, |kv| kv.lease);
    let attached = history.range(b"\0", b"\0", revision - 1).into_iter().filter(|kv| kv.lease == lease);
    lease != 0 && leases.has_ended(lease) && attached.map(|kv| kv.key.clone()).eq(deleted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_given_to_revisions_so_that_all_have_one() {
        let candidates = [vec![0, 1], vec![0], vec![0, 2], vec![0, 1, 2]];
        let mut made = BTreeMap::new();
        let found = |at, made: &mut _| match_one(at, &candidates, made, &mut BTreeSet::new());
        assert!((0..3).all(|at| found(at, &mut made)));
        assert_eq!(made, BTreeMap::from([(1, 0), (0, 1), (2, 2)]));
        assert!(!found(3, &mut made));
    }
}
