//! The checker checks all guarantees, after every step of every member and at every answer:
//!
//! - Each term has at most one leader, and each entry has the same term on all members.
//! - Each revision has the same changes on all members ([`history`]), also after a crash. So no acknowledged write is
//!   ever lost.
//! - Answers are strictly serializable: one order of all requests, which agrees with real time, explains them
//!   ([`requests`]).
//! - Leases end neither too early nor too late ([`leases`]).
//! - Members have equal HashKV at equal revisions, and equal membership, leases and alarms at equal entries.
//!
//! A violation ends the run with a panic that describes it.

mod history;
mod leases;
mod model;
mod requests;

use std::collections::BTreeMap;
use std::time::Duration;

use trilith_engine::{TreeId, View};
use trilith_member::core::{Core, Handle};
use trilith_state::apply::members;

use crate::trace::Trace;

pub use history::{History, range_contains};
pub use leases::Leases;
pub(crate) use model::without_headers;
pub use requests::{Answer, Outcome, Request, Requests};

/// The first key whose requests are checked individually. Keys of locks and elections sort before it.
pub(crate) const FIRST_KEY: &[u8] = b"k";

/// Up to where a member was checked.
#[derive(Debug, Clone, Copy, Default)]
struct CheckedUpTo {
    applied: u64,
    revision: i64,
}

/// What was observed in a run so far.
#[derive(Debug, Default)]
pub struct Checker {
    /// The history of the keyspace.
    pub history: History,
    /// The requests of all clients.
    pub requests: Requests,
    /// When each lease may end.
    pub leases: Leases,
    /// The number of the leader of each term.
    leaders: BTreeMap<u64, u64>,
    /// The term of each applied entry, by index; 0 if no member was observed there.
    terms: Vec<u64>,
    seen: BTreeMap<u64, CheckedUpTo>,
    /// HashKV by compacted and current revision, and the member that had it first.
    hashes: BTreeMap<(i64, i64), (u32, u64)>,
    /// Membership, leases and alarms by the index of the last applied entry, and the member that had them first.
    metadata_by_index: BTreeMap<u64, (Vec<u8>, u64)>,
}

impl Checker {
    /// A member has started: check its whole store again.
    pub fn forget(&mut self, member: u64) {
        self.seen.remove(&member);
    }

    /// The index of the newest applied entry.
    pub fn applied(&self) -> u64 {
        self.terms.len().saturating_sub(1) as u64
    }

    /// The number of the leader of each term.
    pub fn leaders(&self) -> &BTreeMap<u64, u64> {
        &self.leaders
    }

    /// Checks a member after a step. A `damaged` member may be unable to read its store.
    pub fn observe(&mut self, now: Duration, member: u64, core: &Core, handle: &Handle, damaged: bool) {
        let facts = handle.status();
        if core.is_leader() {
            if !self.leaders.contains_key(&facts.term) {
                self.leases.leader_changed(now);
            }
            let leader = *self.leaders.entry(facts.term).or_insert(member);
            assert_eq!(leader, member, "two members lead in term {}", facts.term);
        }
        let seen = self.seen.get(&member).copied();
        if seen.is_some_and(|seen| seen.applied == facts.applied) {
            return;
        }
        let root = handle.root();
        let (index, term) = root.applied();
        self.check_term(member, index, term);
        let view = root.view();
        let from = seen.map_or(1, |seen| seen.revision) + 1;
        if !self.check_revisions(now, member, view, from) {
            assert!(damaged, "member {member} cannot read its store");
            // It may be the first to answer with the newest revisions, and those may still be readable.
            let new = self.history.revision() + 1;
            if view.revision() >= new && !self.check_revisions(now, member, view, new) {
                return;
            }
        }
        self.leases.observe(now, index, view);
        self.seen.insert(member, CheckedUpTo { applied: facts.applied, revision: view.revision() });
    }

    fn check_term(&mut self, member: u64, index: u64, term: u64) {
        if self.terms.len() <= index as usize {
            self.terms.resize(index as usize + 1, 0);
        }
        let known = &mut self.terms[index as usize];
        if *known == 0 {
            *known = term;
        }
        assert_eq!(*known, term, "member {member} has a different term at entry {index}");
    }

    /// Compares a member's new revisions with the history, and adds those that no other member had. Returns false and
    /// changes nothing if the member cannot read them.
    fn check_revisions(&mut self, now: Duration, member: u64, view: View<'_>, from: i64) -> bool {
        let (revision, compacted) = (view.revision(), view.compact_revision());
        let new_from = self.history.revision() + 1;
        // A compaction may have removed some of the older changes.
        let uncompacted_from = from.max(compacted + 1);
        let mut expected = self.history.since(uncompacted_from).len();
        let expected_end = self.history.since(revision + 1).len();
        let Ok(changes) = view.changes(from, revision).and_then(Iterator::collect::<Result<Vec<_>, _>>)
        else {
            return false;
        };
        for change in changes {
            let main = change.revision.main;
            if main >= new_from {
                self.history.add(now, change);
            } else if main < uncompacted_from {
                let known = self.history.changes_at(main).contains(&change);
                assert!(known, "member {member} holds {change:?}, which no other member has");
            } else {
                let all = self.history.since(uncompacted_from);
                // Counted from the end: no change is added to the history until all old ones were compared.
                let known = all.get(all.len() - expected);
                assert_eq!(
                    known,
                    Some(&change),
                    "member {member} has a change that differs from the history"
                );
                expected -= 1;
            }
        }
        let missing = if new_from <= revision { expected } else { expected - expected_end };
        assert_eq!(missing, 0, "member {member} is missing changes up to revision {revision}");
        for revision in new_from..=self.history.revision() {
            self.requests.explain(&self.history, revision);
        }
        true
    }

    /// Compares a member's hash, membership, leases and alarms with those of other members in the same state.
    pub fn sample(&mut self, member: u64, handle: &Handle, damaged: bool, trace: &mut Trace) {
        let root = handle.root();
        let view = root.view();
        let (Ok((hash, compacted, revision)), Ok(metadata)) = (view.hash_kv(0), metadata(view)) else {
            assert!(damaged, "member {member} cannot read its store");
            return;
        };
        trace.number(&[u64::from(hash), revision as u64]);
        let (known, first_member) = *self.hashes.entry((compacted, revision)).or_insert((hash, member));
        assert_eq!(
            known, hash,
            "HashKV differs on members {first_member} and {member} at revision {revision}"
        );
        let index = root.applied().0;
        let (known, first_member) =
            self.metadata_by_index.entry(index).or_insert_with(|| (metadata.clone(), member));
        assert!(
            *known == metadata,
            "members {first_member} and {member} hold different members, leases or alarms at entry {index}:\n{}\n{}",
            known.escape_ascii(),
            metadata.escape_ascii()
        );
        while self.metadata_by_index.len() > 64 {
            self.metadata_by_index.pop_first();
        }
    }
}

/// The membership, leases and alarms of a member as text. Panics if raft's configuration differs from the list of
/// members.
fn metadata(view: View<'_>) -> Result<Vec<u8>, trilith_engine::StoreError> {
    let mut conf_state = members::conf_state(view)?;
    conf_state.voters.sort_unstable();
    conf_state.learners.sort_unstable();
    let list = members::list(view)?;
    let ids = |learners| list.iter().filter(|m| m.is_learner == learners).map(|m| m.id).collect::<Vec<_>>();
    assert_eq!(
        (&conf_state.voters, &conf_state.learners),
        (&ids(false), &ids(true)),
        "raft's conf state differs from the member list"
    );
    let mut all = format!("compacted {}\n", view.compact_revision()).into_bytes();
    for tree in [TreeId::Members, TreeId::MembersRemoved, TreeId::Lease, TreeId::Alarm, TreeId::Cluster] {
        let mut cursor = view.seek(tree, b"")?;
        while let Some(key) = cursor.key() {
            all.extend_from_slice(key);
            all.extend_from_slice(cursor.value()?.as_deref().unwrap_or_default());
            all.push(b'\n');
            cursor.next()?;
        }
    }
    Ok(all)
}
