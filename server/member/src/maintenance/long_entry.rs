//! The job that applies a long entry to a fork of the store.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use trilith_engine::{ChangeRef, Fork, Revision, View};
use trilith_state::apply::ApplyError;
use trilith_state::apply::write::{Write, Written};
use trilith_telemetry::metrics::Stopwatch;

/// A heavy write, and the fork to run it on.
#[derive(Debug)]
pub struct LongEntryJob {
    pub(crate) write: Box<Write>,
    pub(crate) fork: Fork,
}

/// The result of a [`LongEntryJob`].
#[derive(Debug)]
pub struct LongEntryResult {
    pub(crate) written: Result<Written, ApplyError>,
    pub(crate) fork: Fork,
    pub(crate) took: Duration,
    /// From the smallest to the largest key that the entry has changed, if that is known.
    pub(crate) changed_keys: Option<RangeInclusive<Bytes>>,
}

impl LongEntryJob {
    pub(super) fn run(mut self) -> LongEntryResult {
        let stopwatch = Stopwatch::start();
        let store = self.fork.store();
        let revision = store.view().revision() + 1;
        let written = self.write.run(store);
        let changed_keys =
            if written.is_ok() { changed_keys(store.view().scanning(), revision) } else { None };
        LongEntryResult { written, fork: self.fork, took: stopwatch.elapsed(), changed_keys }
    }
}

/// Bounds the keys of a revision. One scan here spares each of thousands of unconcerned watchers a search. None if the
/// revision does not exist, or cannot be read.
fn changed_keys(view: View<'_>, main: i64) -> Option<RangeInclusive<Bytes>> {
    let mut bounds: Option<(Vec<u8>, Vec<u8>)> = None;
    let mut widen = |change: ChangeRef<'_>| {
        let (smallest, largest) = bounds.get_or_insert_with(|| (change.key.to_vec(), change.key.to_vec()));
        if change.key > largest.as_slice() {
            change.key.clone_into(largest);
        } else if change.key < smallest.as_slice() {
            change.key.clone_into(smallest);
        }
        Ok(true)
    };

    view.scan_changes(Revision { main, sub: 0 }, Revision { main, sub: i64::MAX }, &mut widen).ok()?;
    bounds.map(|(smallest, largest)| smallest.into()..=largest.into())
}
