//! The history of the keyspace, as recorded from the first member that applied each revision.
//!
//! An applied revision was committed, so no member may ever have other changes at that revision.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use trilith_engine::Change;
use trilith_proto::mvccpb::KeyValue;

/// The history of the keyspace.
#[derive(Debug, Default)]
pub struct History {
    /// All changes in order.
    changes: Vec<Change>,
    /// Where the changes of each revision begin, from revision 2 on.
    offsets: Vec<usize>,
    /// When each revision was first applied.
    applied_at: Vec<Duration>,
    /// The versions of each key: revision, and the pair (None if deleted).
    keys: BTreeMap<Bytes, Vec<(i64, Option<KeyValue>)>>,
}

/// The first revision with changes; revision 1 is the empty store.
const FIRST_REVISION: i64 = 2;

fn position(revision: i64) -> usize {
    usize::try_from(revision - FIRST_REVISION).unwrap_or(0)
}

impl History {
    /// The newest revision that any member has applied.
    pub fn revision(&self) -> i64 {
        self.offsets.len() as i64 + FIRST_REVISION - 1
    }

    /// Adds a change. It belongs to the newest revision, or to the one after it.
    pub fn add(&mut self, now: Duration, change: Change) {
        if change.revision.main > self.revision() {
            assert_eq!(change.revision.main, self.revision() + 1, "a revision is missing before {change:?}");
            self.offsets.push(self.changes.len());
            self.applied_at.push(now);
        }
        let kv = KeyValue::decode(change.kv.clone()).expect("a stored pair decodes");
        let versions = self.keys.entry(change.key.clone()).or_default();
        versions.push((change.revision.main, (!change.deleted).then_some(kv)));
        self.changes.push(change);
    }

    /// The changes of a revision.
    pub fn changes_at(&self, revision: i64) -> &[Change] {
        if !(FIRST_REVISION..=self.revision()).contains(&revision) {
            return &[];
        }
        let end = self.offsets.get(position(revision) + 1).copied().unwrap_or(self.changes.len());
        &self.changes[self.offsets[position(revision)]..end]
    }

    /// All changes from a revision on.
    pub fn since(&self, revision: i64) -> &[Change] {
        let begin = self.offsets.get(position(revision)).copied().unwrap_or(self.changes.len());
        &self.changes[begin..]
    }

    /// When a revision was first applied.
    pub fn when(&self, revision: i64) -> Duration {
        self.applied_at.get(position(revision)).copied().unwrap_or_default()
    }

    /// The pair of a key at a revision.
    pub fn get(&self, key: &[u8], revision: i64) -> Option<&KeyValue> {
        newest(self.keys.get(key)?, revision)
    }

    /// The live pairs of a key range at a revision, in key order. `end` is in the wire format.
    pub fn range(&self, key: &[u8], end: &[u8], revision: i64) -> Vec<&KeyValue> {
        if end.is_empty() {
            return self.get(key, revision).into_iter().collect();
        }
        let from = self.keys.range(Bytes::copy_from_slice(key)..);
        let inside = from.take_while(|(key, _)| end == [0] || &key[..] < end);
        inside.filter_map(|(_, versions)| newest(versions, revision)).collect()
    }
}

fn newest(versions: &[(i64, Option<KeyValue>)], revision: i64) -> Option<&KeyValue> {
    let count = versions.partition_point(|(changed, _)| *changed <= revision);
    versions[..count].last()?.1.as_ref()
}

/// Whether a key range, in the wire format, contains a key.
pub fn range_contains(key: &[u8], end: &[u8], candidate: &[u8]) -> bool {
    match end {
        [] => candidate == key,
        [0] => candidate >= key,
        end => candidate >= key && candidate < end,
    }
}
