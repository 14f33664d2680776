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
    created: Option<i64>,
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
            created: None,
        });
        self.records.len() - 1
    }

    /// A request has failed, or its client gave up.
    pub fn fail(&mut self, number: usize, outcome: Outcome) {
        let record = &mut self.records[number];
        record.outcome = outcome;
        self.unknown += u64::from(outcome == Outcome::Unknown);
        let Record { request, created, .. } = record;
        assert!(
            outcome != Outcome::Refused || created.is_none(),
            "request {number} was refused, but created revision {created:?}: {request:?}"
        );
    }

    /// Finds the request that created a new revision, by the values that it has put.
    pub fn explain(&mut self, history: &History, revision: i64) {
        let changes = history.changes_at(revision);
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
        let before = record.created.replace(revision);
        assert_eq!(before, None, "request {number} was executed again at revision {revision}");
        assert!(
            record.outcome != Outcome::Refused,
            "request {number} was refused, but created revision {revision}"
        );
        assert!(
            record.min_revision < revision,
            "request {number} created revision {revision}, but began after revision {}",
            record.min_revision
        );
        let (changed, _) = evaluate(history, &record.request, revision - 1);
        assert_changes(number, revision, changes, &changed);
    }

    /// Checks an answer. `revision` is that of its header.
    pub fn answer(&mut self, history: &History, number: usize, revision: i64, answer: &Answer) {
        let newest = history.revision();
        assert!(
            revision <= newest,
            "request {number} was answered at revision {revision}, but the newest is {newest}"
        );
        self.answered += 1;
        let record = &mut self.records[number];
        record.outcome = Outcome::Done;
        if let Request::Range(range) = &record.request {
            let fresh = range.serializable || revision >= record.min_revision;
            assert!(
                fresh,
                "stale read: request {number} saw revision {revision}, but began after revision {}",
                record.min_revision
            );
            let at = if range.revision > 0 { range.revision } else { revision };
            let (_, expected) = evaluate(history, &record.request, at);
            assert_eq!(*answer, expected, "read {number} at revision {at}: {:?}", record.request);
            self.observe(revision);
            return;
        }
        if record.created.is_none() && self.unclaimed.contains(&revision) && record.min_revision < revision {
            let (changed, expected) = evaluate(history, &record.request, revision - 1);
            if expected == *answer && changes_match(history.changes_at(revision), &changed) {
                record.created = Some(revision);
                self.unclaimed.retain(|unclaimed| *unclaimed != revision);
            }
        }
        let before = if record.created.is_some() { revision - 1 } else { revision };
        let (changed, expected) = evaluate(history, &record.request, before);
        assert_eq!(*answer, expected, "request {number} on revision {before}: {:?}", record.request);
        match record.created {
            Some(created) => {
                assert_eq!(created, revision, "request {number} was answered with the wrong revision")
            }
            None => {
                assert!(
                    changed.is_empty(),
                    "request {number} created no revision, but its answer implies a change: {answer:?}"
                );
                let min_revision = record.min_revision;
                assert!(
                    revision >= min_revision,
                    "request {number} saw revision {revision}, but began after revision {min_revision}"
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
            unclaimed.iter().map(|revision| self.candidates_for(history, *revision)).collect();
        let mut matching = BTreeMap::new();
        for (at, revision) in unclaimed.iter().enumerate() {
            let found = match_one(at, &candidates, &mut matching, &mut BTreeSet::new());
            let (changes, candidates) = (history.changes_at(*revision), &candidates[at]);
            assert!(
                found,
                "no request explains revision {revision}; candidates {candidates:?} created others: {changes:?}"
            );
        }
        for (number, at) in matching {
            self.records[number].created = Some(unclaimed[at]);
        }
    }

    /// The requests without an answer whose changes are those of this revision.
    fn candidates_for(&self, history: &History, revision: i64) -> Vec<usize> {
        let changes = history.changes_at(revision);
        let candidates = |record: &Record| {
            let open = matches!(record.outcome, Outcome::Unknown | Outcome::Open) && record.created.is_none();
            open && record.min_revision < revision
                // A cheap test that excludes most requests before the full comparison.
                && may_delete(&record.request, &changes[0].key)
                && changes_match(changes, &evaluate(history, &record.request, revision - 1).0)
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
/// `candidates` has the candidates of each revision, `matching` the revision of each assigned request.
fn match_one(
    revision: usize,
    candidates: &[Vec<usize>],
    matching: &mut BTreeMap<usize, usize>,
    tried: &mut BTreeSet<usize>,
) -> bool {
    candidates[revision].iter().any(|request| {
        if !tried.insert(*request) {
            return false;
        }
        let free =
            matching.get(request).copied().is_none_or(|other| match_one(other, candidates, matching, tried));
        if free {
            matching.insert(*request, revision);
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

fn changes_match(changes: &[Change], expected: &[(bytes::Bytes, Option<KeyValue>)]) -> bool {
    let same = |(change, (key, kv)): (&Change, &(bytes::Bytes, Option<KeyValue>))| {
        let found = (!change.deleted).then(|| KeyValue::decode(change.kv.clone()).ok()).flatten();
        change.key == *key && found == *kv
    };
    changes.len() == expected.len() && changes.iter().zip(expected).all(same)
}

fn assert_changes(
    number: usize,
    revision: i64,
    changes: &[Change],
    expected: &[(bytes::Bytes, Option<KeyValue>)],
) {
    let same = changes_match(changes, expected);
    assert!(same, "request {number} created revision {revision} with {changes:?}, expected {expected:?}");
}

/// Whether a revision deletes the keys of a lease that has ended.
fn is_end_of_lease(history: &History, leases: &Leases, revision: i64) -> bool {
    let deleted: Vec<_> = history.changes_at(revision).iter().map(|change| change.key.clone()).collect();
    let lease = deleted.first().and_then(|key| history.get(key, revision - 1)).map_or(0, |kv| kv.lease);
    let attached = history.range(b"\0", b"\0", revision - 1).into_iter().filter(|kv| kv.lease == lease);
    lease != 0 && leases.has_ended(lease) && attached.map(|kv| kv.key.clone()).eq(deleted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matching_reassigns_requests_to_cover_all_revisions() {
        let candidates = [vec![0, 1], vec![0], vec![0, 2], vec![0, 1, 2]];
        let mut matching = BTreeMap::new();
        let found = |at, matching: &mut _| match_one(at, &candidates, matching, &mut BTreeSet::new());
        assert!((0..3).all(|at| found(at, &mut matching)));
        assert_eq!(matching, BTreeMap::from([(1, 0), (0, 1), (2, 2)]));
        assert!(!found(3, &mut matching));
    }
}
