//! Remembers the revisions in which rounds have found no change for a selector.
//!
//! After a restart, thousands of streams may resume one quiet prefix. The index does not help if that has many keys.
//! With this cache, each round continues where the rounds of all those streams have come to.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::delivery::Selector;

/// With this many selectors, the cache starts over. Together with the next two limits, this keeps it below 1 MiB.
const SELECTORS_MAX: usize = 512;
const KEY_BYTES_MAX: usize = 512;
const RANGES_PER_SELECTOR_MAX: usize = 8;

/// For each selector, ranges of revisions that neither overlap nor touch. History never changes, so they stay true.
#[derive(Debug, Default)]
pub(super) struct QuietRevisions(Mutex<HashMap<Selector, Vec<Range<i64>>>>);

impl QuietRevisions {
    fn lock(&self) -> MutexGuard<'_, HashMap<Selector, Vec<Range<i64>>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The first revision from `next` on that may have a change for the selector.
    pub(super) fn skip(&self, selector: &Selector, next: i64) -> i64 {
        let known = self.lock();
        let mut ranges = known.get(selector).into_iter().flatten();
        ranges.find(|range| range.contains(&next)).map_or(next, |range| range.end)
    }

    pub(super) fn record(&self, selector: &Selector, mut quiet: Range<i64>) {
        // The index finds the revisions of a single key.
        let Some(end) = &selector.interval.end else { return };
        if quiet.is_empty() || selector.interval.start.len().max(end.len()) > KEY_BYTES_MAX {
            return;
        }

        let mut known = self.lock();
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
