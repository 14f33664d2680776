//! The time from the rollback of an entry that has met damage until that entry is published.
//!
//! A rollback undoes the earlier entries of the batch too. They need no repair, so they are applied again at once, and
//! published without the failed entry. The queue pauses only when the failed entry is the first of its batch.
//!
//! A response whose entry was rolled back is withheld until that entry is applied again and published.

use std::time::Duration;

use trilith_rpc::status;

use crate::responses::ResponseQueue;

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Stage {
    #[default]
    None,
    /// The entries are applied again.
    Retrying,
    /// No entry is applied until this page is repaired.
    AwaitingPage(u64),
}

#[derive(Debug, Default)]
pub(super) struct Stall {
    stage: Stage,
    /// The failed entry.
    index: u64,
    since: Duration,
    /// Responses to the entries up to `withheld_index`. They stay correct, because applying is deterministic, but must
    /// wait until those entries are published.
    withheld: ResponseQueue,
    withheld_index: u64,
}

impl Stall {
    /// Whether a committed entry has met damage and is not published yet.
    pub(super) fn is_active(&self) -> bool {
        self.stage != Stage::None
    }

    pub(super) fn has_lasted(&self, time: Duration, now: Duration) -> bool {
        self.is_active() && now >= self.since + time
    }

    /// Whether the entry at `index` is the one that has met damage.
    pub(super) fn is_at(&self, index: u64) -> bool {
        self.is_active() && self.index == index
    }

    /// The damaged page that committed entries wait for.
    pub(super) fn awaited_page(&self) -> Option<u64> {
        if let Stage::AwaitingPage(page) = self.stage { Some(page) } else { None }
    }

    /// Records that the entry at `index` has met damage in `page`. If the rollback has also undone earlier entries,
    /// up to `last_undone`, this withholds the queued responses.
    pub(super) fn begin(
        &mut self,
        now: Duration,
        index: u64,
        page: u64,
        last_undone: Option<u64>,
        responses: &mut ResponseQueue,
    ) {
        assert_eq!(self.awaited_page(), None, "no entry is applied while the queue waits for a page");
        if !self.is_active() {
            self.since = now;
        }

        (self.index, self.stage) = (index, Stage::AwaitingPage(page));
        if let Some(last_undone) = last_undone {
            assert!(last_undone < index, "a batch ends with the entry that fails");
            self.stage = Stage::Retrying;
            self.withheld_index = self.withheld_index.max(last_undone);
            self.withheld.append(responses);
        }
    }

    /// Records that all entries up to `index` are published, and releases the responses that waited for them.
    pub(super) fn entries_published(&mut self, index: u64, responses: &mut ResponseQueue) {
        if self.is_active() && index >= self.withheld_index {
            responses.append(&mut self.withheld);
            if index >= self.index {
                *self = Stall::default();
            }
        }
    }

    /// Lets the failed entry try again, unless its page is still damaged.
    pub(super) fn resume_entries(&mut self, is_damaged: impl FnOnce(u64) -> bool) {
        if self.awaited_page().is_some_and(|page| !is_damaged(page)) {
            self.stage = Stage::Retrying;
        }
    }

    /// Fails the withheld responses if the stall began at or before `cutoff`.
    pub(super) fn expire_responses(&mut self, cutoff: Duration) {
        if self.since <= cutoff {
            self.withheld.fail_all(&status::TIMEOUT);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn a_response_is_withheld_until_its_entry_is_published_again() {
        let (mut stall, mut responses) = (Stall::default(), ResponseQueue::default());
        let (responder, mut response) = oneshot::channel();
        responses.push(responder.into(), Err(status::NO_SPACE));
        stall.begin(Duration::ZERO, 10, 77, Some(9), &mut responses);
        assert_eq!(stall.awaited_page(), None, "the earlier entries need no repair");

        for (index, is_sent) in [(8, false), (9, true)] {
            stall.entries_published(index, &mut responses);
            responses.send_all();
            assert_eq!(response.try_recv().is_ok(), is_sent, "{index}");
        }

        stall.begin(Duration::ZERO, 10, 77, None, &mut responses);
        stall.resume_entries(|_| true);
        assert_eq!(stall.awaited_page(), Some(77));
        stall.resume_entries(|_| false);
        assert!(stall.awaited_page().is_none() && stall.is_at(10));
        stall.entries_published(10, &mut responses);
        assert!(!stall.is_active());
    }
}
