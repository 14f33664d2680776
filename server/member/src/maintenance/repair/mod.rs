//! Repairs a damaged store while the member runs: see docs/internals/repair.md.
//!
//! The store counts as damaged from the first damaged page until a pass of the scrub finds nothing and all patches
//! are durable. `pages` rebuilds single pages, and `whole_store` fetches a snapshot if that fails. This file decides
//! when to move from one to the other, and when to report data as lost. The attempts never end.

mod call;
mod job;
mod pages;
mod whole_store;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use trilith_engine::{Damage, Store, StoreError, Sweep};

use self::call::Outbox;
pub use self::call::RepairCall;
pub(crate) use self::call::Request;
use self::job::Task;
pub use self::job::{RepairJob, RepairResult};
use trilith_telemetry::metrics::Metrics;

use self::pages::PageRepair;
use self::whole_store::{StoreFetch, StoreTransfers};
use super::scrub::Scrubber;
use crate::config::{Config, peer_timeout};

/// A round holds at most the memory budget divided by this.
const ROUND_MEMORY_DIVISOR: usize = 8;
const PATCHES_PER_STEP: usize = 8;
/// How long pages are retried before the whole store is fetched. A peer may only be lagging or compacting. A member
/// that cannot apply entries has less to gain from waiting.
const STORE_FETCH_DELAY: Duration = Duration::from_secs(10);
const STALLED_STORE_FETCH_DELAY: Duration = Duration::from_secs(1);
/// How long the peers are tried before a member scans its own trees for a compaction, which costs much more.
const OWN_REPAIR_DELAY: Duration = Duration::from_secs(5);
/// How long attempts must fail, with a leader that offers no snapshot, before the data counts as lost.
const DATA_LOSS_DELAY: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub(crate) struct Repairer {
    /// None while the store is intact.
    episode: Option<Episode>,
    pages: PageRepair,
    pub(crate) fetch: StoreFetch,
    pub(crate) transfers: StoreTransfers,
    pub(crate) outbox: Outbox,
    data_loss_delay: Duration,
    /// The sweep for leaked pages between two of its jobs.
    sweep: Option<Box<Sweep>>,
    round_bytes: usize,
    metrics: Arc<Metrics>,
}

/// The time from the first damaged page until the store is intact again.
#[derive(Debug, Default)]
struct Episode {
    /// Damage was found since the last fast pass of the scrub began.
    needs_pass: bool,
    repaired_pages: u64,
    /// The page of the last installed patch, so that each page counts once.
    last_page: u64,
    /// Failures before this time do not show that data is lost.
    excused_until: Duration,
    /// No peer has supplied the data of some page for too long.
    is_lost: bool,
    /// Data counted as lost, and a peer has supplied it since.
    is_recovered: bool,
    must_report_lost_data: bool,
}

impl Repairer {
    pub(super) fn new(config: &Config) -> Repairer {
        Repairer {
            episode: None,
            pages: PageRepair::default(),
            fetch: StoreFetch::default(),
            transfers: StoreTransfers::default(),
            outbox: Outbox::new(peer_timeout(RepairCall::TIMEOUT, config.election)),
            data_loss_delay: peer_timeout(DATA_LOSS_DELAY, config.election),
            sweep: None,
            round_bytes: config.memory_budget / ROUND_MEMORY_DIVISOR,
            metrics: Arc::clone(&config.metrics),
        }
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.episode.is_some()
    }

    /// Whether at least one attempt to rebuild a page has failed.
    pub(crate) fn is_failing(&self) -> bool {
        self.pages.failing().is_some()
    }

    /// Whether a page is known to be damaged, and not repaired yet.
    pub(crate) fn is_pending(&self, page: u64) -> bool {
        self.pages.is_pending(page)
    }

    /// Records that a compaction has met damage in this page.
    pub(super) fn block_compaction(&mut self, page: u64) {
        self.pages.block_compaction(page);
    }

    /// Whether every way to repair the page that blocks a compaction has failed.
    pub(crate) fn has_given_up(&self, page: u64) -> bool {
        self.pages.has_given_up(page)
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.episode.as_ref().is_some_and(|episode| episode.is_lost)
    }

    /// Whether an alarm for lost data may end. That does not wait for the scrub, which can take hours. Only after a
    /// restart, when the lost pages are unknown, must the whole store prove intact.
    pub(crate) fn may_disarm(&self) -> bool {
        self.episode.as_ref().is_none_or(|episode| episode.is_recovered)
    }

    /// Whether the scrub should wait for the repair.
    pub(crate) fn has_backlog(&self) -> bool {
        self.pages.has_backlog()
    }

    /// Counts the store as damaged until the scrub proves otherwise.
    pub(crate) fn suspect(&mut self, scrubber: &mut Scrubber) {
        if !self.is_damaged() {
            scrubber.begin_fast_pass();
        }
        self.episode.get_or_insert_default().needs_pass = true;
    }

    /// Logs a damaged page, and queues it for repair.
    pub(crate) fn add(&mut self, damage: Damage, scrubber: &mut Scrubber) {
        let (tree, page, error) = (damage.tree.name(), damage.page, damage.message.as_str());
        log::error!(tree, page, error; "found damaged data in the database file; check the disk");
        self.suspect(scrubber);
        self.pages.add(damage);
    }

    /// Handles the end of a call. `response` is None if it failed.
    pub(crate) fn receive(&mut self, now: Duration, id: u64, response: Option<Bytes>) {
        self.fetch.receive(now, id, response.is_some());
        self.pages.receive(id, response);
    }

    /// Sends requests, and installs a few patches. Returns whether reads that met damage should try again.
    pub(crate) fn step(
        &mut self,
        now: Duration,
        store: &mut Store,
        peers: impl FnOnce() -> Vec<u64>,
    ) -> Result<bool, StoreError> {
        let Some(episode) = &mut self.episode else { return Ok(false) };
        let round_ended = self.pages.step(now, peers, &mut self.outbox);

        let patches = self.pages.patches.len().min(PATCHES_PER_STEP);
        for patch in self.pages.patches.drain(..patches) {
            let page = patch.page();
            match store.install_patch(patch) {
                // An extent has one patch for each of its values.
                Ok(true) if std::mem::replace(&mut episode.last_page, page) == page => {}
                Ok(true) => {
                    episode.repaired_pages += 1;
                    self.metrics.repaired_pages.inc();
                }
                Err(error) if error.damaged_page().is_none() => return Err(error),
                // The page is reported again if it still matters.
                Ok(false) | Err(_) => {}
            }
        }

        if !self.pages.needs_store() {
            self.fetch = StoreFetch::default();
        }
        Ok((round_ended || patches > 0) && self.pages.patches.is_empty())
    }

    /// Whether to ask for the leader's whole store. `is_stalled` means that committed entries wait for the repair.
    pub(crate) fn wants_store(&self, is_stalled: bool) -> bool {
        let delay = if is_stalled { STALLED_STORE_FETCH_DELAY } else { STORE_FETCH_DELAY };
        self.pages.needs_store()
            && (self.fetch.is_waiting()
                || self.pages.failing().is_some_and(|(first, last)| last >= first + delay))
    }

    /// Returns whether data has just come to count as lost. While `is_excused`, failures prove nothing.
    pub(crate) fn check_data_loss(&mut self, now: Duration, has_peers: bool, is_excused: bool) -> bool {
        let Some(episode) = &mut self.episode else { return false };
        if is_excused || self.fetch.is_offered() {
            episode.excused_until = now;
        }

        let Some((first, last)) = self.pages.failing() else {
            episode.is_recovered |= std::mem::take(&mut episode.is_lost) && has_peers;
            return false;
        };

        if episode.is_lost || (has_peers && last < first.max(episode.excused_until) + self.data_loss_delay) {
            return false;
        }
        (episode.is_lost, episode.is_recovered, episode.must_report_lost_data) = (true, false, true);
        true
    }

    /// Whether a pass of the scrub has ended, and all known damage is repaired.
    pub(crate) fn has_caught_up(&self, scrubber: &Scrubber) -> bool {
        self.pages.is_done() && !scrubber.is_fast()
    }

    /// Starts a pass that must find nothing, or ends the episode after one. The repair must have caught up.
    pub(crate) fn verify(&mut self, store: &mut Store, scrubber: &mut Scrubber) {
        assert!(self.has_caught_up(scrubber), "a store with known damage is not verified");

        let Some(episode) = &mut self.episode else { return };
        if std::mem::take(&mut episode.needs_pass) {
            store.rewrite_checkpoints();
            scrubber.begin_fast_pass();
        } else if store.repair_is_settled() {
            log::info!(pages = episode.repaired_pages; "the database file is intact again");
            self.episode = None;
        }
    }

    pub(super) fn deadline(&self) -> Option<Duration> {
        (!self.pages.patches.is_empty()).then_some(Duration::ZERO)
    }

    /// Returns the next job, if there is any work for one. `urgent_page` is the one that committed entries wait for.
    pub(crate) fn begin_job(
        &mut self,
        now: Duration,
        store: &mut Store,
        scrubber: &Scrubber,
        urgent_page: Option<u64>,
    ) -> Option<RepairJob> {
        let peers_have_failed =
            self.is_lost() || self.pages.failing().is_some_and(|(first, _)| now >= first + OWN_REPAIR_DELAY);
        let task = if self.pages.is_done() {
            Task::Sweep(match self.sweep.take() {
                Some(sweep) => sweep,
                None if scrubber.is_fast() => return None,
                None => Box::new(store.begin_sweep()?),
            })
        } else if let Some(task) = self.pages.begin_task(now, urgent_page, peers_have_failed) {
            task
        // The report waits for the scrub, so that it is complete.
        } else if !scrubber.is_fast() && std::mem::take(&mut self.episode.as_mut()?.must_report_lost_data) {
            Task::ReportLostData(self.pages.failed())
        } else {
            return None;
        };

        Some(RepairJob { task, root: store.reader().root(), max_bytes: self.round_bytes })
    }

    pub(crate) fn finish_job(&mut self, result: RepairResult, store: &mut Store) {
        match result {
            RepairResult::Advanced(repair) => self.pages.finish_task(repair, false),
            RepairResult::Rejected(repair) => self.pages.finish_task(repair, true),
            RepairResult::Reported => {}
            RepairResult::Swept(sweep, true) if !store.is_forked() => store.finish_sweep(*sweep),
            RepairResult::Swept(sweep, _) => self.sweep = Some(sweep),
        }
    }

    /// Forgets the damaged pages. The new store is on the same disk, so it is verified too.
    pub(super) fn store_replaced(&mut self) {
        (self.pages, self.fetch, self.sweep) = Default::default();
        if let Some(episode) = &mut self.episode {
            episode.needs_pass = true;
            self.metrics.repaired_stores.inc();
        }
    }
}
