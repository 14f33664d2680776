//! Remembers the revisions in which rounds have found no change for a selector.
//!
//! After a restart, thousands of streams may resume one quiet prefix. The index does not help if that has many keys.
//! With this cache, each round continues where the rounds of all those streams have come to. It also has the bounds of
//! the latest large revisions, which each of those streams would otherwise search.

use std::collections::{BTreeMap, HashMap};
use std::ops::{Range, RangeInclusive};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use crate::delivery::Selector;

/// With this many selectors, the cache starts over. Together with the next two limits, this keeps it below 1 MiB.
const SELECTORS_MAX: usize = 512;
const KEY_BYTES_MAX: usize = 512;
const RANGES_PER_SELECTOR_MAX: usize = 8;
const LARGE_REVISIONS_MAX: usize = 64;

/// History never changes, so all of this stays true.
#[derive(Debug, Default)]
pub(super) struct QuietRevisions(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    /// For each selector, ranges of revisions that neither overlap nor touch.
    ranges: HashMap<Selector, Vec<Range<i64>>>,
    /// For each large revision, its smallest and largest key.
    bounds: BTreeMap<i64, RangeInclusive<Bytes>>,
}

impl QuietRevisions {
    fn lock(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The first revision from `next` on that may have a change for the selector.
    pub(super) fn skip(&self, selector: &Selector, next: i64) -> i64 {
        let known = self.lock();
        let mut ranges = known.ranges.get(selector).into_iter().flatten();
        let mut next = ranges.find(|range| range.contains(&next)).map_or(next, |range| range.end);
        while known.bounds.get(&next).is_some_and(|keys| !selector.interval.overlaps(keys)) {
            next += 1;
        }
        next
    }

    /// Records that a large revision changes only keys within these bounds.
    pub(super) fn record_bounds(&self, revision: i64, keys: &RangeInclusive<Bytes>) {
        if keys.start().len().max(keys.end().len()) > KEY_BYTES_MAX {
            return;
        }
        let bounds = &mut self.lock().bounds;
        bounds.insert(revision, keys.clone());
        if bounds.len() > LARGE_REVISIONS_MAX {
            bounds.pop_first();
        }
    }

    pub(super) fn record(&self, selector: &Selector, mut quiet: Range<i64>) {
        // The index finds the revisions of a single key.
        let Some(end) = &selector.interval.end else { return };
        if quiet.is_empty() || selector.interval.start.len().max(end.len()) > KEY_BYTES_MAX {
            return;
        }

        let known = &mut self.lock().ranges;
        if known.len() == SELECTORS_MAX && !known.contains_key(selector) {
            known.clear();
        }

        let ranges = known.entry(selector.clone()).or_default();
        ranges.retain(|range| {
            let is_apart = range.end < quiet.start || quiet.end < range.start;
            if !is_apart {
                quiet = quiet.start.min(range.start)..quiet.end.max(range.end);
            }
            is_apart
        });

        // The range that has not grown for the longest time gives way.
        if ranges.len() == RANGES_PER_SELECTOR_MAX {
            ranges.remove(0);
        }
        ranges.push(quiet);
    }
}
