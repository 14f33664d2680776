//! What lagging watchers read from the store.

use trilith_engine::{ChangeRef, Revision, StoreError, View};

use super::matcher::Interval;
use super::search::Search;

/// This many entries of the index are read to rule out that a large revision concerns a watcher.
const SEARCH_ENTRIES_MAX: usize = 16;

/// The history of the store. The model test has its own implementation.
pub(super) trait History {
    fn revision(&self) -> i64;
    /// The revision of the last compaction, or -1.
    fn compact_revision(&self) -> i64;
    /// Passes the changes of the revisions `from` to `to` to `each`, in order, until it returns false.
    fn scan(&self, from: i64, to: i64, each: &mut dyn FnMut(ChangeRef<'_>) -> bool)
    -> Result<(), StoreError>;
    /// The sub revision of a revision's last change, or 0.
    fn last_sub(&self, main: i64) -> Result<i64, StoreError>;
    /// False if a short search shows that a revision changes no key of the interval.
    fn may_change(&self, main: i64, interval: &Interval) -> Result<bool, StoreError>;
    /// The revisions from `from` on that change a key of the interval, in any order and possibly repeated. That of the
    /// last compaction may be missing. Subtracts the entries of the index that it visits from `entries`. None if those
    /// run out.
    fn revisions_of(&self, interval: &Interval, from: i64, entries: &mut usize) -> Option<Vec<i64>>;
}

impl History for View<'_> {
    fn revision(&self) -> i64 {
        View::revision(self)
    }

    fn compact_revision(&self) -> i64 {
        View::compact_revision(self)
    }

    fn scan(
        &self,
        from: i64,
        to: i64,
        each: &mut dyn FnMut(ChangeRef<'_>) -> bool,
    ) -> Result<(), StoreError> {
        let (first, last) = (Revision { main: from, sub: 0 }, Revision { main: to, sub: i64::MAX });
        self.scan_changes(first, last, &mut |change| Ok(each(change)))
    }

    fn last_sub(&self, main: i64) -> Result<i64, StoreError> {
        Ok(View::last_sub(self, main)?.unwrap_or(0))
    }

    fn may_change(&self, main: i64, interval: &Interval) -> Result<bool, StoreError> {
        let Some(mut search) = Search::new(self, interval, main) else { return Ok(true) };
        Ok(!search.advance(self, interval, &mut { SEARCH_ENTRIES_MAX })? || search.found.is_some())
    }

    fn revisions_of(&self, interval: &Interval, from: i64, entries: &mut usize) -> Option<Vec<i64>> {
        let mut revisions = Vec::new();
        let mut is_complete = true;
        let start = Revision { main: from, sub: 0 };
        let scanned = self.scan_index(&interval.start, start, &mut |key, revision| {
            if !interval.contains(key) {
                return false;
            }
            if *entries == 0 {
                is_complete = false;
                return false;
            }

            *entries -= 1;
            if revision.main >= from {
                revisions.push(revision.main);
            }
            true
        });

        // The history does not depend on the index, so a missing or damaged page of that is no reason to fail.
        (scanned.is_ok() && is_complete).then_some(revisions)
    }
}
