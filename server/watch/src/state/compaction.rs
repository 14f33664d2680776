//! Lets lagging watchers survive a compaction that removes none of their events.
//!
//! A watcher may lag without having missed anything, as after a large delete of other keys. Only the history can tell,
//! and the watcher's stream does not read it while the client pauses. So the hub checks the revisions of each
//! compaction once for all lagging watchers, in a root that still has them. Those watchers wait for the result.
//!
//! A check costs time for each watcher, and each waiting compaction pins a root. So one check takes all that wait, or
//! frequent compactions would outrun the checks.

use std::collections::VecDeque;
use std::ops::Range;
use std::task::Waker;

use super::{State, Watcher, WatcherKey};
use crate::delivery::Selector;
use crate::history::History;
use crate::matcher::Matcher;

/// The compactions that are announced and not checked yet, oldest first.
#[derive(Debug, Default)]
pub(super) struct UncheckedCompactions(VecDeque<Compaction>);

#[derive(Debug)]
struct Compaction {
    revisions: Range<i64>,
    /// The newest watcher at the time. As in etcd, a later one must not start at a compacted revision.
    last_serial: u64,
}

impl Compaction {
    fn concerns(&self, watcher: &Watcher) -> bool {
        watcher.serial <= self.last_serial && self.revisions.contains(&watcher.next)
    }
}

impl UncheckedCompactions {
    /// Whether a check has yet to decide on this lagging watcher.
    pub(super) fn concern(&self, watcher: &Watcher) -> bool {
        self.0.iter().any(|compaction| compaction.concerns(watcher))
    }

    /// Up to `count` of the oldest compactions. They end at a gap, which a snapshot from the leader may have left.
    fn consecutive(&self, count: usize) -> Vec<&Compaction> {
        let mut run: Vec<&Compaction> = Vec::new();
        for compaction in self.0.iter().take(count) {
            if run.last().is_some_and(|previous| previous.revisions.end != compaction.revisions.start) {
                break;
            }
            run.push(compaction);
        }
        run
    }
}

/// The search of consecutive compactions for the events of lagging watchers.
#[derive(Debug)]
pub(crate) struct CompactionCheck {
    /// The revisions of each compaction. Each range begins where the previous one ends.
    compacted: Vec<Range<i64>>,
    watchers: Vec<CheckedWatcher>,
}

#[derive(Debug)]
struct CheckedWatcher {
    key: WatcherKey,
    serial: u64,
    next: i64,
    selector: Selector,
    has_event: bool,
}

impl CompactionCheck {
    /// The number of compactions in this check.
    pub(crate) fn compactions(&self) -> usize {
        self.compacted.len()
    }

    /// Finds the watchers that lose an event. For each compaction, `histories` has one that still has its revisions.
    pub(crate) fn run(&mut self, histories: &[&impl History]) {
        assert_eq!(histories.len(), self.compactions());
        let Some(oldest) = self.watchers.iter().map(|watcher| watcher.next).min() else { return };
        let mut undecided = Matcher::new();
        for (position, watcher) in self.watchers.iter().enumerate() {
            undecided.insert(position, &watcher.selector.interval);
        }

        let mut hits = Vec::new();
        for (revisions, history) in self.compacted.iter().zip(histories) {
            if revisions.end <= oldest || undecided.is_empty() {
                continue;
            }

            let scanned = history.scan(revisions.start.max(oldest), revisions.end - 1, &mut |change| {
                undecided.matches(change.key, |position| hits.push(position));
                for position in hits.drain(..) {
                    let watcher = &mut self.watchers[position];
                    if change.revision.main >= watcher.next && watcher.selector.passes(change.deleted) {
                        watcher.has_event = true;
                        undecided.remove(position, &watcher.selector.interval);
                    }
                }
                !undecided.is_empty()
            });

            // A damaged page may have had an event for any watcher.
            if scanned.is_err() {
                self.watchers.clear();
                return;
            }
        }
    }
}

impl State {
    /// Announces that these revisions are about to be compacted. A check must follow.
    pub(crate) fn expect_compaction(&mut self, revisions: Range<i64>) {
        self.unchecked.0.push_back(Compaction { revisions, last_serial: self.next_serial });
    }

    /// Forgets the announced compaction if it concerns no watcher, and no earlier check can change that.
    pub(crate) fn skip_needless_check(&mut self) -> bool {
        let mut lagging =
            self.streams.values().flat_map(|stream| stream.lagging.iter().map(|id| &stream.watchers[id]));
        let is_needless =
            self.unchecked.0.len() == 1 && !lagging.any(|watcher| self.unchecked.concern(watcher));
        if is_needless {
            self.unchecked.0.clear();
        }
        is_needless
    }

    /// Begins one check of the oldest compactions, of which the caller has `roots`. Only one check may run at a time.
    pub(crate) fn begin_check(&self, roots: usize) -> CompactionCheck {
        let compactions = self.unchecked.consecutive(roots);
        assert!(!compactions.is_empty(), "a compaction is announced before its check");

        let mut watchers = Vec::new();
        for (&key, stream) in &self.streams {
            for &id in &stream.lagging {
                let watcher = &stream.watchers[&id];
                if compactions.iter().any(|compaction| compaction.concerns(watcher)) {
                    let Watcher { serial, next, .. } = *watcher;
                    let selector = watcher.selector.clone();
                    watchers.push(CheckedWatcher {
                        key: (key, id),
                        serial,
                        next,
                        selector,
                        has_event: false,
                    });
                }
            }
        }

        let compacted = compactions.iter().map(|compaction| compaction.revisions.clone()).collect();
        CompactionCheck { compacted, watchers }
    }

    /// Moves the watchers that lose no event past the compactions. The next round ends the others. Returns the wakers
    /// of the tasks that must continue.
    pub(crate) fn finish_check(&mut self, check: CompactionCheck) -> Vec<Waker> {
        let checked = self.unchecked.0.drain(..check.compactions()).map(|compaction| compaction.revisions);
        assert!(checked.eq(check.compacted.iter().cloned()), "compactions are checked in order");
        let compact_revision = check.compacted.last().expect("a check has a compaction").end;

        for quiet in check.watchers.iter().filter(|watcher| !watcher.has_event) {
            let (key, id) = quiet.key;
            // During the check, the client may have replaced the watcher, or its stream may have rewound it.
            if let Some(watcher) = self.streams.get_mut(&key).and_then(|stream| stream.watchers.get_mut(&id))
                && watcher.serial == quiet.serial
                && (quiet.next..compact_revision).contains(&watcher.next)
            {
                watcher.next = compact_revision;
            }
        }
        self.take_lagging_wakers()
    }

    /// The wakers of the tasks that may wait for a check.
    pub(crate) fn take_lagging_wakers(&mut self) -> Vec<Waker> {
        let waiting = self.streams.values_mut().filter(|stream| !stream.lagging.is_empty());
        waiting.filter_map(|stream| stream.waker.take()).collect()
    }
}
