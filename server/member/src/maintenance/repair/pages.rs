//! Rebuilds damaged pages from the entries of peers.
//!
//! A round takes a batch of damaged pages, locates them, and asks one peer after another for what is still missing.
//! The engine checks each response against this member's own tree, so any peer will do, however far ahead or behind it
//! is. Pages that a round leaves unresolved are tried again, with a growing delay.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use trilith_engine::{Damage, Patch, Repair, Unresolved};

use super::call::{Outbox, PendingCall, RepairCall, Request};
use super::job::Task;

/// Keeps a round short, since a request may be waiting for the next one.
const ROUND_PAGES_MAX: usize = 32;
/// Further unresolved pages are forgotten. A later pass of the scrub finds them again.
const FAILED_PAGES_MAX: usize = 1024;
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);

/// How far the current round has come.
#[derive(Debug, Default)]
enum Stage {
    #[default]
    Idle,
    /// A background job owns the `Repair`.
    Working,
    /// The repair needs its next request, or ends.
    Ready(Box<Repair>),
    /// A request is on its way to the peer.
    Asking(Box<Repair>, PendingCall),
    /// The peer's response waits for a job that checks it.
    Responded(Box<Repair>, Bytes),
}

/// The times of the first and the last failed attempt to rebuild a page.
#[derive(Debug, Clone, Copy)]
pub(super) struct FailurePeriod {
    pub(super) first_at: Duration,
    pub(super) last_at: Duration,
}

impl FailurePeriod {
    pub(super) fn duration(&self) -> Duration {
        self.last_at - self.first_at
    }
}

/// A page that a round could not rebuild.
#[derive(Debug)]
struct FailedPage {
    damage: Damage,
    reason: Unresolved,
    period: FailurePeriod,
}

/// The attempt to repair the page that blocks a compaction from the member's own data. It scans whole trees, so it
/// runs once, after the peers have failed.
#[derive(Debug, Default, PartialEq, Eq)]
enum OwnRepair {
    Due(u64),
    Running,
    #[default]
    Ended,
}

#[derive(Debug, Default)]
pub(crate) struct PageRepair {
    own_repair: OwnRepair,
    stage: Stage,
    /// Damaged pages for the next rounds, the most urgent first.
    queue: VecDeque<Damage>,
    /// The pages of the current round, and the peers that it has finished with.
    round_pages: Vec<u64>,
    asked: Vec<u64>,
    /// The peer that is asked. It stays the same across rounds for as long as it supplies everything.
    peer: u64,
    /// The unresolved pages, by number.
    failed: BTreeMap<u64, FailedPage>,
    // Two summaries of `failed`, which every step needs.
    longest_failure: Option<FailurePeriod>,
    needs_store: bool,
    retry_at: Duration,
    /// When a call has last timed out. That peer may have the data.
    pub(super) timed_out_at: Duration,
    /// Verified content that the writer has not installed yet.
    pub(super) patches: VecDeque<Patch>,
}

impl PageRepair {
    /// Queues a damaged page at the front. The scrub pauses while there is a backlog, so the newest page is one that a
    /// request has met.
    pub(super) fn add(&mut self, damage: Damage) {
        self.queue.push_front(damage);
    }

    /// Records that a compaction has met damage in this page.
    pub(crate) fn block_compaction(&mut self, page: u64) {
        self.own_repair = OwnRepair::Due(page);
    }

    /// Whether neither the peers nor the member's own data could repair the page that blocks a compaction.
    pub(crate) fn has_given_up(&self, page: u64) -> bool {
        self.own_repair == OwnRepair::Ended && self.failed.contains_key(&page)
    }

    /// Whether the scrub should wait for the repair.
    pub(crate) fn has_backlog(&self) -> bool {
        self.queue.len() >= ROUND_PAGES_MAX
    }

    /// Whether all known damage is repaired.
    pub(super) fn is_done(&self) -> bool {
        matches!(self.stage, Stage::Idle)
            && self.queue.is_empty()
            && self.failed.is_empty()
            && self.patches.is_empty()
    }

    /// The period of the page that has failed for the longest time.
    pub(super) fn longest_failure(&self) -> Option<FailurePeriod> {
        self.longest_failure
    }

    /// Whether a page is known to be damaged, and not repaired yet.
    pub(crate) fn is_pending(&self, page: u64) -> bool {
        self.failed.contains_key(&page)
            || self.round_pages.contains(&page)
            || self.queue.iter().any(|damage| damage.page == page)
    }

    /// Whether peers respond, but their entries cannot rebuild some page.
    pub(super) fn needs_store(&self) -> bool {
        self.needs_store
    }

    pub(super) fn failed(&self) -> Vec<Damage> {
        self.failed.values().map(|failure| failure.damage.clone()).collect()
    }

    /// Returns the next task for a job: the check of a response, or the start of a new round.
    pub(super) fn begin_task(
        &mut self,
        now: Duration,
        urgent_page: Option<u64>,
        peers_have_failed: bool,
    ) -> Option<Task> {
        match std::mem::replace(&mut self.stage, Stage::Working) {
            Stage::Responded(repair, response) => return Some(Task::Accept(repair, response)),
            unchanged => self.stage = unchanged,
        }

        if !matches!(self.stage, Stage::Idle) || !self.patches.is_empty() {
            return None;
        }

        if let OwnRepair::Due(page) = self.own_repair
            && peers_have_failed
            && self.queue.is_empty()
            && self.failed.contains_key(&page)
        {
            let mut batch = self.failed();
            batch.sort_by_key(|damage| damage.page != page);
            self.own_repair = OwnRepair::Running;
            self.begin_round(&batch);
            return Some(Task::UnblockCompaction(batch));
        }

        // Failed pages return to the queue together, once their previous retry has left it.
        if now >= self.retry_at && !self.queue.iter().any(|damage| self.failed.contains_key(&damage.page)) {
            self.queue.extend(self.failed());
        }
        if self.queue.is_empty() {
            return None;
        }

        // An urgent page gets its first round to itself.
        let urgent_page = urgent_page.filter(|page| !self.failed.contains_key(page));
        let urgent = self.queue.iter().position(|damage| Some(damage.page) == urgent_page);
        let round = urgent.map_or(0..self.queue.len().min(ROUND_PAGES_MAX), |at| at..at + 1);
        let batch: Vec<Damage> = self.queue.drain(round).collect();
        self.begin_round(&batch);
        Some(Task::Locate(batch))
    }

    fn begin_round(&mut self, batch: &[Damage]) {
        assert!(self.round_pages.is_empty(), "one round runs at a time");
        self.round_pages = batch.iter().map(|damage| damage.page).collect();
        self.asked.clear();
        self.stage = Stage::Working;
    }

    /// Takes the repair back from a job. It is dropped if the store was replaced meanwhile.
    pub(super) fn finish_task(&mut self, mut repair: Box<Repair>, peer_failed: bool) {
        if matches!(self.stage, Stage::Working) {
            self.patches.extend(repair.take_patches());
            if peer_failed {
                self.leave_peer(&mut repair);
            }
            self.stage = Stage::Ready(repair);
        }
    }

    /// Handles the end of a call. `response` is None if it failed.
    pub(super) fn receive(&mut self, id: u64, response: Option<Bytes>) {
        self.stage = match (std::mem::take(&mut self.stage), response) {
            (Stage::Asking(repair, call), Some(response)) if call.id == id => {
                Stage::Responded(repair, response)
            }
            (Stage::Asking(mut repair, call), None) if call.id == id => {
                self.leave_peer(&mut repair);
                Stage::Ready(repair)
            }
            (unchanged, _) => unchanged,
        };
    }

    /// Sends the next request, if one is due. Returns whether a round has ended.
    pub(super) fn step(
        &mut self,
        now: Duration,
        peers: impl FnOnce() -> Vec<u64>,
        outbox: &mut Outbox,
    ) -> bool {
        if let Stage::Asking(_, call) = self.stage
            && now >= call.deadline
        {
            self.timed_out_at = now;
            self.receive(call.id, None);
        }

        let mut repair = match std::mem::take(&mut self.stage) {
            Stage::Ready(repair) => repair,
            unchanged => {
                self.stage = unchanged;
                return false;
            }
        };

        let peers = peers();
        while !repair.is_complete() {
            if self.asked.contains(&self.peer) || !peers.contains(&self.peer) {
                let Some(next) = peers.iter().find(|peer| !self.asked.contains(peer)) else { break };
                self.peer = *next;
            }
            if let Some(spans) = repair.request() {
                let mut call = outbox.send(now, self.peer, &Request::Entries(spans.into()));
                // Calls get more time for as long as they keep timing out.
                if let Some(failure) = self.longest_failure {
                    let timeout =
                        self.timed_out_at.saturating_sub(failure.first_at).min(RepairCall::TIMEOUT_MAX);
                    call.deadline = call.deadline.max(now + timeout);
                }
                self.stage = Stage::Asking(repair, call);
                return false;
            }
            self.leave_peer(&mut repair);
        }

        self.end_round(now, &repair);
        true
    }

    /// Asks the current peer nothing more in this round.
    fn leave_peer(&mut self, repair: &mut Repair) {
        self.asked.push(self.peer);
        repair.next_peer();
    }

    /// Records which pages the round has left unresolved, and schedules their retry.
    fn end_round(&mut self, now: Duration, repair: &Repair) {
        if self.own_repair == OwnRepair::Running {
            self.own_repair = OwnRepair::Ended;
        }

        let mut resolved = std::mem::take(&mut self.round_pages);
        for (damage, reason) in repair.unresolved() {
            resolved.retain(|&page| page != damage.page);
            let first_at = self.failed.get(&damage.page).map(|page| page.period.first_at);
            if matches!(reason, Unresolved::Deferred) {
                self.queue.push_back(damage);
            } else if first_at.is_some() || self.failed.len() < FAILED_PAGES_MAX {
                let period = FailurePeriod { first_at: first_at.unwrap_or(now), last_at: now };
                self.retry_at = now + (period.duration() / 4).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
                self.failed.insert(damage.page, FailedPage { damage, reason, period });
            }
        }

        self.failed.retain(|page, _| !resolved.contains(page));
        self.longest_failure =
            self.failed.values().map(|page| page.period).max_by_key(FailurePeriod::duration);
        self.needs_store =
            self.failed.values().any(|failure| !matches!(failure.reason, Unresolved::Unavailable));
    }
}
