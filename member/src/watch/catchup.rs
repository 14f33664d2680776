//! Catching up: a bounded read of the store's history for the lagging watchers of a stream.

use trilith_engine::{Change, StoreError, View};

use super::matcher::{Interval, Matcher};
use super::state::{Delivery, Filters, Payload, change_bytes};

/// A round ends once it has read this many changes, which takes about a millisecond, or found this many bytes for
/// watchers. It never ends within a revision.
const ROUND_CHANGES_MAX: usize = 1000;
const ROUND_BYTES_MAX: usize = 1 << 20;

/// The history of the store.
pub(super) trait History {
    fn revision(&self) -> i64;
    /// The revision of the last compaction, or -1.
    fn compact_revision(&self) -> i64;
    /// Passes the changes of the revisions `from` to `to` to `each`, in order, until it returns false.
    fn scan(&self, from: i64, to: i64, each: &mut dyn FnMut(Change) -> bool) -> Result<(), StoreError>;
}

impl History for View<'_> {
    fn revision(&self) -> i64 {
        View::revision(self)
    }

    fn compact_revision(&self) -> i64 {
        View::compact_revision(self)
    }

    fn scan(&self, from: i64, to: i64, each: &mut dyn FnMut(Change) -> bool) -> Result<(), StoreError> {
        for change in self.changes(from, to)? {
            if !each(change?) {
                break;
            }
        }
        Ok(())
    }
}

/// The part of a lagging watcher that a round needs.
#[derive(Debug)]
pub(super) struct RoundWatcher {
    pub(super) watch_id: i64,
    pub(super) serial: u64,
    pub(super) next: i64,
    pub(super) interval: Interval,
    pub(super) filters: Filters,
    pub(super) prev_kv: bool,
    pub(super) fragment: bool,
}

/// A round of catching up that has not run yet.
#[derive(Debug)]
pub(super) struct Round {
    watchers: Vec<RoundWatcher>,
}

/// The result of a round.
#[derive(Debug, Default)]
pub(super) struct RoundResult {
    pub(super) advances: Vec<Advance>,
}

/// The result of a round for one watcher.
#[derive(Debug)]
pub(super) struct Advance {
    pub(super) watch_id: i64,
    pub(super) serial: u64,
    /// The next revision that the watcher needs. None if it was compacted, which ends the watcher.
    pub(super) next: Option<i64>,
    /// None if the round found no change for the watcher.
    pub(super) delivery: Option<Delivery>,
}

impl Round {
    pub(super) fn new(watchers: Vec<RoundWatcher>) -> Round {
        Round { watchers }
    }

    /// Whether so few revisions are missing that the round may run on a thread that drives connections.
    pub(super) fn is_short(&self, revision: i64) -> bool {
        let from = self.watchers.iter().map(|watcher| watcher.next).min();
        from.is_none_or(|from| revision - from < ROUND_CHANGES_MAX as i64)
    }

    /// Runs the round, from the oldest revision that a watcher needs.
    pub(super) fn run(&self, history: &impl History) -> Result<RoundResult, StoreError> {
        trilith_failpoint::hit("beforeSyncWatchers");
        let mut result = RoundResult::default();
        let compact_revision = history.compact_revision();
        let (compacted, watchers): (Vec<_>, Vec<_>) =
            self.watchers.iter().partition(|watcher| watcher.next < compact_revision);
        for watcher in compacted {
            result.advances.push(watcher.advance(None, Some(Payload::Compacted { compact_revision })));
        }
        let revision = history.revision();
        let Some(from) = watchers.iter().map(|watcher| watcher.next).min() else { return Ok(result) };
        let (found, read_to) = read(history, &watchers, from, revision)?;
        for (watcher, changes) in watchers.into_iter().zip(found) {
            let next = watcher.next.max(read_to + 1);
            result.advances.push(watcher.advance(Some(next), payload(revision, changes)));
        }
        Ok(result)
    }
}

/// The payload that delivers a watcher's changes. None if there are none.
fn payload(revision: i64, changes: Vec<Change>) -> Option<Payload> {
    trilith_failpoint::plant!(
        "bugDropEvent",
        (changes.len() > 1)
            .then(|| Payload::Changes { revision, changes: changes[..changes.len() - 1].to_vec() })
    );
    (!changes.is_empty()).then_some(Payload::Changes { revision, changes })
}

/// Returns the changes for each watcher, and the last revision that was read completely.
fn read(
    history: &impl History,
    watchers: &[&RoundWatcher],
    from: i64,
    to: i64,
) -> Result<(Vec<Vec<Change>>, i64), StoreError> {
    let mut found: Vec<Vec<Change>> = vec![Vec::new(); watchers.len()];
    if from > to {
        return Ok((found, to));
    }
    let mut matcher = Matcher::new();
    for (n, watcher) in watchers.iter().enumerate() {
        matcher.insert(n, &watcher.interval);
    }
    let (mut reading, mut changes, mut bytes) = (from, 0, 0);
    let mut read_to = to;
    history.scan(from, to, &mut |change| {
        let main = change.revision.main;
        if main != reading {
            if changes >= ROUND_CHANGES_MAX || bytes >= ROUND_BYTES_MAX {
                read_to = main - 1;
                return false;
            }
            reading = main;
        }
        changes += 1;
        matcher.matches(&change.key, |n| {
            if main >= watchers[n].next && watchers[n].filters.pass(&change) {
                bytes += change_bytes(&change);
                found[n].push(change.clone());
            }
        });
        true
    })?;
    Ok((found, read_to))
}

impl RoundWatcher {
    fn advance(&self, next: Option<i64>, payload: Option<Payload>) -> Advance {
        let (watch_id, prev_kv, fragment) = (self.watch_id, self.prev_kv, self.fragment);
        let delivery = payload.map(|payload| Delivery { watch_id, prev_kv, fragment, payload });
        Advance { watch_id, serial: self.serial, next, delivery }
    }
}
