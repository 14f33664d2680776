//! The messages that the hub has for watchers, and the rule that selects a watcher's changes.

use std::sync::Arc;

use bytes::Bytes;
use trilith_engine::{Change, ChangeRef, Revision, StoreError, View};
use trilith_proto::etcdserverpb::WatchCreateRequest;
use trilith_proto::etcdserverpb::watch_create_request::FilterType;

use super::matcher::Interval;
use super::pins::HistoryPin;

/// The watcher id in responses that refer to no single watcher.
pub(super) const NO_WATCHER: i64 = -1;
/// The estimated memory of a queued change besides its pair, or of a delivery without changes.
pub(super) const OVERHEAD_BYTES: usize = 192;
/// A span lists at most this many revisions, because a stalled stream keeps them.
const SPAN_REVISIONS_MAX: usize = 512;

/// A message to send for a watcher.
#[derive(Debug, Clone)]
pub struct Delivery {
    /// The watcher's id, or -1 for the whole stream.
    pub watch_id: i64,
    /// The client wants the previous pair of each changed key.
    pub prev_kv: bool,
    /// The client accepts a response in fragments.
    pub fragment: bool,
    /// What the stream sends to this watcher.
    pub payload: Payload,
}

/// The content of a [`Delivery`].
#[derive(Debug, Clone)]
pub enum Payload {
    /// Changes in revision order. All changes of a revision come in the same delivery.
    Changes {
        /// The revision for the header: that of the last change, or the store's if the watcher was catching up.
        revision: i64,
        /// The changes; never empty.
        changes: Vec<Change>,
    },
    /// Changes that are too large for memory, and so stay in the store until they are sent.
    Stored {
        /// The revision for the header.
        revision: i64,
        /// Where the changes are. It may turn out to hold none for the watcher.
        span: Box<Span>,
    },
    /// The watcher needed revisions that were compacted, and has ended.
    Compacted {
        /// The revision of that compaction.
        compact_revision: i64,
    },
    /// All changes up to this revision have been delivered.
    Progress {
        /// The store's revision.
        revision: i64,
    },
}

/// A watcher's changes in a part of the history.
#[derive(Debug, Clone)]
pub struct Span {
    pub(super) first: Revision,
    pub(super) last: Revision,
    pub(super) selector: Selector,
    /// The main revisions that have the changes, in order, if they are known. Others are then not read.
    pub(super) revisions: Option<Arc<[i64]>>,
    /// Keeps the changes readable after a compaction. The hub sets it before the span leaves it.
    pub(super) pin: Option<HistoryPin>,
}

impl Span {
    /// Whether the span has lost its history, because a compaction has passed and memory was short.
    pub(super) fn is_evicted(&self) -> bool {
        self.pin.as_ref().is_some_and(HistoryPin::is_evicted)
    }

    /// The span of all of a watcher's changes in some revisions. None if there are none.
    pub(super) fn of(changes: &[Change], selector: Selector, pin: HistoryPin) -> Option<Span> {
        let first = changes.first()?.revision;
        let last = changes.last()?.revision;
        let mut revisions = Vec::from_iter(changes.iter().map(|change| change.revision.main));
        revisions.dedup();
        let revisions = (revisions.len() <= SPAN_REVISIONS_MAX).then(|| revisions.into());
        Some(Span { first, last, selector, revisions, pin: Some(pin) })
    }

    /// Passes the changes from `next` on to `each`, until it returns false. They may include those of other keys.
    pub(super) fn scan(
        &self,
        view: &View<'_>,
        next: Revision,
        each: &mut dyn FnMut(ChangeRef<'_>) -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        let Some(revisions) = &self.revisions else { return view.scan_changes(next, self.last, each) };
        for &main in &revisions[revisions.partition_point(|main| *main < next.main)..] {
            let first = next.max(Revision { main, sub: 0 });
            let last = self.last.min(Revision { main, sub: i64::MAX });
            let mut goes_on = true;
            view.scan_changes(first, last, &mut |change| {
                goes_on = each(change)?;
                Ok(goes_on)
            })?;
            if !goes_on {
                break;
            }
        }
        Ok(())
    }
}

/// The changes that a watcher wants.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Selector {
    pub(super) interval: Interval,
    no_put: bool,
    no_delete: bool,
}

impl Selector {
    /// Copies the keys out of the request's buffer.
    pub(super) fn of(request: &WatchCreateRequest) -> Selector {
        let start = match &*request.key {
            [] => Bytes::from_static(&[0]),
            key => Bytes::copy_from_slice(key),
        };
        let end = match &*request.range_end {
            [] => None,
            [0] => Some(Bytes::new()),
            end => Some(Bytes::copy_from_slice(end)),
        };
        Selector {
            interval: Interval { start, end },
            no_put: request.filters.contains(&(FilterType::Noput as i32)),
            no_delete: request.filters.contains(&(FilterType::Nodelete as i32)),
        }
    }

    /// Whether the filters let a deletion, or a put, pass.
    pub(super) fn passes(&self, deleted: bool) -> bool {
        if deleted { !self.no_delete } else { !self.no_put }
    }

    /// Whether the change is in the watcher's interval and passes its filters.
    pub(super) fn selects(&self, change: ChangeRef<'_>) -> bool {
        self.passes(change.deleted) && self.interval.contains(change.key)
    }
}

impl Delivery {
    /// Moves the changes of later revisions than the first to a delivery of their own, if there are any.
    pub fn split_after_first_revision(&mut self) -> Option<Delivery> {
        let Payload::Changes { revision, changes } = &mut self.payload else { return None };
        let end = changes.iter().position(|change| change.revision.main > changes[0].revision.main)?;
        let payload = Payload::Changes { revision: *revision, changes: changes.split_off(end) };
        Some(Delivery { payload, ..*self })
    }

    /// Whether its response has data from the store, and so may have any size.
    pub(super) fn reads_store(&self) -> bool {
        self.prev_kv || matches!(self.payload, Payload::Stored { .. })
    }

    /// The number of changes in memory.
    pub fn events(&self) -> usize {
        match &self.payload {
            Payload::Changes { changes, .. } => changes.len(),
            _ => 0,
        }
    }

    /// The revision from which the store can provide the delivery again. None if it has no changes.
    pub(super) fn first_revision(&self) -> Option<i64> {
        match &self.payload {
            Payload::Changes { changes, .. } => changes.first().map(|change| change.revision.main),
            Payload::Stored { span, .. } => Some(span.first.main),
            Payload::Compacted { .. } | Payload::Progress { .. } => None,
        }
    }

    /// The estimated memory that the delivery takes, in bytes.
    pub(super) fn bytes(&self) -> usize {
        match &self.payload {
            Payload::Changes { changes, .. } => changes.iter().map(change_bytes).sum(),
            _ => OVERHEAD_BYTES,
        }
    }
}

pub(super) fn change_bytes(change: &Change) -> usize {
    OVERHEAD_BYTES + change.kv.len()
}
