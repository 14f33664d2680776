//! Catching up: a bounded read of the store's history for the lagging watchers of a stream.
//!
//! A round moves each watcher forward by whole revisions, and finds all of the watcher's changes in them. It
//! reads the history in order. Watchers of a few keys skip the revisions of all other keys, with the help of the
//! index. Otherwise each of thousands of streams that resume would read the whole history.

use std::collections::{BTreeSet, HashMap};
use std::ops::RangeInclusive;

use trilith_engine::{Change, ChangeRef, Revision, StoreError};

use super::delivery::{Delivery, OVERHEAD_BYTES, Payload, Selector, Span};
use super::history::History;
use super::matcher::Matcher;
use super::quiet::QuietRevisions;

/// A round ends before the next revision once it has read this many changes, which takes about a millisecond, or this
/// many bytes. It leaves a revision that would take it beyond twice its limits to the next round.
const ROUND_CHANGES_MAX: usize = 1000;
const ROUND_READ_BYTES_MAX: usize = 8 << 20;
/// A response ends with the revision that takes it to this size. If memory allows, the round then begins another.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// The searches of one catch-up may visit an entry of the index for this many missing revisions. So those that fail,
/// or are repeated, add little to the cost of reading the history in order.
const REVISIONS_PER_SEARCHED_ENTRY: usize = 4;
/// Even a few revisions may be large. So from this many missing ones for each watcher, the searches may visit at least
/// [`SEARCHED_ENTRIES_MIN`] entries for each.
const REVISIONS_PER_SEARCH_MIN: usize = 32;
const SEARCHED_ENTRIES_MIN: usize = 512;
/// A round's search ends after this many entries, which takes a few milliseconds.
const ROUND_SEARCHED_ENTRIES_MAX: usize = 64 << 10;
/// Finding a watcher's first entry costs about as much as visiting this many.
const SEEK_ENTRIES: usize = 8;

/// The part of a lagging watcher that a round needs.
#[derive(Debug, Clone)]
pub(super) struct RoundWatcher {
    pub(super) watch_id: i64,
    pub(super) serial: u64,
    pub(super) next: i64,
    pub(super) selector: Selector,
    pub(super) prev_kv: bool,
    pub(super) fragment: bool,
}

/// A round of catching up that has not run yet.
#[derive(Debug)]
pub(super) struct Round {
    watchers: Vec<RoundWatcher>,
    /// The entries of the index that the earlier rounds of this catch-up have visited.
    searched_entries: usize,
}

/// The result of a round.
#[derive(Debug, Default)]
pub(super) struct RoundResult {
    pub(super) advances: Vec<Advance>,
    /// The entries of the index that this round has visited.
    pub(super) searched_entries: usize,
}

/// The result of a round for one watcher.
#[derive(Debug)]
pub(super) struct Advance {
    pub(super) watch_id: i64,
    pub(super) serial: u64,
    /// The revision that the watcher needed when the round began.
    pub(super) from: i64,
    /// The next revision that the watcher needs. None if it was compacted, which ends the watcher.
    pub(super) next: Option<i64>,
    /// Empty if the round found no change for the watcher.
    pub(super) deliveries: Vec<Delivery>,
}

impl Round {
    pub(super) fn new(watchers: Vec<RoundWatcher>, searched_entries: usize) -> Round {
        Round { watchers, searched_entries }
    }

    /// Whether so few revisions are missing that the round may run on a thread that drives connections.
    pub(super) fn is_short(&self, revision: i64) -> bool {
        let from = self.watchers.iter().map(|watcher| watcher.next).min();
        from.is_none_or(|from| revision - from < ROUND_CHANGES_MAX as i64)
    }

    /// The entries of the index that this round may visit.
    fn search_allowance(&self, missing_revisions: i64) -> usize {
        let missing_revisions = usize::try_from(missing_revisions).unwrap_or(0);
        if missing_revisions < REVISIONS_PER_SEARCH_MIN * self.watchers.len() {
            return 0;
        }

        let total = (missing_revisions / REVISIONS_PER_SEARCHED_ENTRY)
            .max(SEARCHED_ENTRIES_MIN * self.watchers.len());
        total.saturating_sub(self.searched_entries).min(ROUND_SEARCHED_ENTRIES_MAX)
    }

    /// Runs the round, from the oldest revision that a watcher needs. Finds about `bytes_max` at most. Skips the
    /// revisions that `quiet` rules out, and adds to them.
    pub(super) fn run(
        &self,
        history: &impl History,
        quiet: &QuietRevisions,
        bytes_max: usize,
    ) -> Result<RoundResult, StoreError> {
        // As in etcd, a watcher that starts at a compacted revision ends, however quiet that was.
        let readable = history.compact_revision()..=history.revision();
        let mut skipping = Round::new(self.watchers.clone(), self.searched_entries);
        for watcher in skipping.watchers.iter_mut().filter(|watcher| readable.contains(&watcher.next)) {
            watcher.next = quiet.skip(&watcher.selector, watcher.next).min(readable.end() + 1);
        }

        let mut result = skipping.read_history(history, bytes_max)?;
        let watchers: HashMap<_, _> =
            self.watchers.iter().map(|watcher| (watcher.watch_id, watcher)).collect();
        for advance in &mut result.advances {
            let watcher = watchers[&advance.watch_id];
            advance.from = watcher.next;
            if let Some(next) = advance.next.filter(|_| advance.deliveries.is_empty()) {
                quiet.record(&watcher.selector, advance.from..next);
            }
        }
        Ok(result)
    }

    fn read_history(&self, history: &impl History, bytes_max: usize) -> Result<RoundResult, StoreError> {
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
        let entries_max = self.search_allowance(revision - from);
        let mut entries = entries_max;
        let source = Source { history, relevant: relevant_revisions(history, &watchers, &mut entries) };
        result.searched_entries = entries_max - entries;

        let mut work = Work::default();
        match read(&source, &watchers, from..=revision, bytes_max.min(RESPONSE_BYTES_MAX), &mut work)? {
            Read::Changes(found, mut read_to) => {
                let mut payloads: Vec<Vec<_>> =
                    found.into_iter().map(|changes| Vec::from_iter(payload(revision, changes))).collect();
                while read_to < revision
                    && !work.is_spent()
                    && work.found_bytes + 2 * RESPONSE_BYTES_MAX <= bytes_max
                    && let Read::Changes(found, to) =
                        read(&source, &watchers, read_to + 1..=revision, RESPONSE_BYTES_MAX, &mut work)?
                {
                    payloads
                        .iter_mut()
                        .zip(found)
                        .for_each(|(own, changes)| own.extend(payload(revision, changes)));
                    read_to = to;
                }
                for (watcher, payloads) in watchers.into_iter().zip(payloads) {
                    result.advances.push(watcher.advance(Some(watcher.next.max(read_to + 1)), payloads));
                }
            }
            Read::TooLarge(main) => {
                let (first, last) =
                    (Revision { main, sub: 0 }, Revision { main, sub: history.last_sub(main)? });
                for watcher in watchers.into_iter().filter(|watcher| watcher.next <= main) {
                    let stored = history.may_change(main, &watcher.selector.interval)?.then(|| {
                        let selector = watcher.selector.clone();
                        let span = Span { first, last, selector, revisions: None, pin: None };
                        Payload::Stored { revision, span: Box::new(span) }
                    });
                    result.advances.push(watcher.advance(Some(main + 1), stored));
                }
            }
        }
        Ok(result)
    }
}

impl RoundResult {
    /// The estimated memory that the result takes, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.advances.iter().flat_map(|advance| &advance.deliveries).map(Delivery::bytes).sum()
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

/// The work of a round so far.
#[derive(Default)]
struct Work {
    changes: usize,
    read_bytes: usize,
    found_bytes: usize,
}

impl Work {
    fn is_spent(&self) -> bool {
        self.changes >= ROUND_CHANGES_MAX || self.read_bytes >= ROUND_READ_BYTES_MAX
    }
}

/// All revisions that can concern these watchers. None if that takes more than `entries` of the index.
fn relevant_revisions(
    history: &impl History,
    watchers: &[&RoundWatcher],
    entries: &mut usize,
) -> Option<BTreeSet<i64>> {
    *entries = entries.checked_sub(SEEK_ENTRIES * watchers.len())?;

    // The index need not list the changes of the last compaction's revision.
    let mut relevant = BTreeSet::from([history.compact_revision()]);
    for watcher in watchers {
        relevant.extend(history.revisions_of(&watcher.selector.interval, watcher.next, entries)?);
    }
    Some(relevant)
}

/// The part of the history that a round reads.
struct Source<'h, H> {
    history: &'h H,
    /// None stands for all revisions.
    relevant: Option<BTreeSet<i64>>,
}

impl<H: History> Source<'_, H> {
    /// Like [`History::scan`], for the relevant revisions.
    fn scan(
        &self,
        from: i64,
        to: i64,
        each: &mut dyn FnMut(ChangeRef<'_>) -> bool,
    ) -> Result<(), StoreError> {
        let Some(relevant) = &self.relevant else { return self.history.scan(from, to, each) };
        for &main in relevant.range(from..=to) {
            let mut goes_on = true;
            self.history.scan(main, main, &mut |change| {
                goes_on = each(change);
                goes_on
            })?;
            if !goes_on {
                break;
            }
        }
        Ok(())
    }
}

/// What a round has read for one response.
enum Read {
    /// The changes for each watcher, and the last revision that was read completely.
    Changes(Vec<Vec<Change>>, i64),
    /// The first revision with changes, which exceeds the limits of a round.
    TooLarge(i64),
}

/// Reads the changes of some revisions for these watchers, until it has found `bytes_max` or the work is spent.
fn read(
    source: &Source<'_, impl History>,
    watchers: &[&RoundWatcher],
    revisions: RangeInclusive<i64>,
    bytes_max: usize,
    work: &mut Work,
) -> Result<Read, StoreError> {
    let (from, to) = revisions.into_inner();
    let mut found: Vec<Vec<Change>> = vec![Vec::new(); watchers.len()];
    if from > to {
        return Ok(Read::Changes(found, to));
    }
    if source.history.last_sub(from)? >= 2 * ROUND_CHANGES_MAX as i64 {
        return Ok(Read::TooLarge(from));
    }

    let mut matcher = Matcher::new();
    for (n, watcher) in watchers.iter().enumerate() {
        matcher.insert(n, &watcher.selector.interval);
    }
    // One small change for all watchers always fits.
    let bytes_max = bytes_max + watchers.len() * OVERHEAD_BYTES;
    let mut found_bytes = 0;
    let (mut first, mut reading, mut is_complete) = (None, None, true);

    source.scan(from, to, &mut |change| {
        let main = change.revision.main;
        first.get_or_insert(main);
        let begins_revision = reading.replace(main).is_some_and(|before| before != main);
        if begins_revision && (work.is_spent() || found_bytes >= bytes_max) {
            is_complete = false;
            return false;
        }

        work.changes += 1;
        work.read_bytes += change.kv.len();
        // All watchers of a change share one copy of it.
        let mut copy = None;
        matcher.matches(change.key, |n| {
            if main >= watchers[n].next && watchers[n].selector.passes(change.deleted) {
                found_bytes += OVERHEAD_BYTES + if copy.is_none() { change.kv.len() } else { 0 };
                if found_bytes <= 2 * bytes_max {
                    found[n].push(copy.get_or_insert_with(|| change.to_change()).clone());
                }
            }
        });

        is_complete = work.changes <= 2 * ROUND_CHANGES_MAX
            && work.read_bytes <= 2 * ROUND_READ_BYTES_MAX
            && found_bytes <= 2 * bytes_max;
        is_complete
    })?;
    work.found_bytes += found_bytes;

    let Some(unfinished) = reading.filter(|_| !is_complete) else { return Ok(Read::Changes(found, to)) };
    if first == reading {
        return Ok(Read::TooLarge(unfinished));
    }
    // A revision is delivered whole or not at all, so the next round reads this one again.
    for changes in &mut found {
        changes.truncate(changes.partition_point(|change| change.revision.main < unfinished));
    }
    Ok(Read::Changes(found, unfinished - 1))
}

impl RoundWatcher {
    fn advance(&self, next: Option<i64>, payloads: impl IntoIterator<Item = Payload>) -> Advance {
        let (watch_id, prev_kv, fragment) = (self.watch_id, self.prev_kv, self.fragment);
        let deliveries =
            payloads.into_iter().map(|payload| Delivery { watch_id, prev_kv, fragment, payload }).collect();
        Advance { watch_id, serial: self.serial, from: self.next, next, deliveries }
    }
}
