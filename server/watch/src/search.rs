//! Finds a watcher's changes in a large revision through the index, at the cost of the watcher's range instead of the
//! revision's size.

use bytes::Bytes;
use trilith_engine::{Revision, StoreError, View};

use super::matcher::Interval;

/// A search that proceeds in steps.
#[derive(Debug, Clone)]
pub(super) struct Search {
    main: i64,
    /// The next entry of the index.
    next: (Bytes, Revision),
    /// The first and the last change found.
    pub(super) found: Option<(Revision, Revision)>,
}

impl Search {
    /// Begins a search for the changes of revision `main`. None if it is the revision of the last compaction, whose
    /// changes the index need not list.
    pub(super) fn new(view: &View<'_>, interval: &Interval, main: i64) -> Option<Search> {
        let next = (interval.start.clone(), Revision { main, sub: 0 });
        (main > view.compact_revision()).then_some(Search { main, next, found: None })
    }

    /// Visits entries of the index, and subtracts them from `entries`. Returns whether the search is complete.
    pub(super) fn advance(
        &mut self,
        view: &View<'_>,
        interval: &Interval,
        entries: &mut usize,
    ) -> Result<bool, StoreError> {
        let mut next = None;
        view.scan_index(&self.next.0, self.next.1, &mut |key, revision| {
            if !interval.contains(key) || (interval.end.is_none() && revision.main > self.main) {
                return false;
            }
            if *entries == 0 {
                next = Some((Bytes::copy_from_slice(key), revision));
                return false;
            }

            *entries -= 1;
            if revision.main == self.main {
                let (first, last) = self.found.unwrap_or((revision, revision));
                self.found = Some((first.min(revision), last.max(revision)));
            }
            true
        })?;

        let Some(next) = next else { return Ok(true) };
        self.next = next;
        Ok(false)
    }
}
