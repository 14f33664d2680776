//! Repairs a damaged store while the member runs. docs/internals/repair.md describes the whole design.
//!
//! ```text
//!         damage             all known damage is repaired,                the pass finds nothing,
//!         is found           and the scrub's fast pass has ended          and all patches are durable
//! Intact ---------> Damaged ------------------------------------> Verifying --------------------------> Intact
//!                      ^------- more damage, or a new store ----------'
//! ```
//!
//! The longer a page fails, the more expensive the remedy:
//!
//! 1. `pages` rebuilds the page from the entries of peers, and never stops trying.
//! 2. If the page blocks a compaction, `pages` also tries the member's own data.
//! 3. If peers respond but their entries do not fit, `whole_store` fetches the leader's snapshot.
//! 4. `data_loss` declares the data lost.
//!
//! `call` has the requests to peers, and `job` the steps that block.

mod call;
mod data_loss;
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

use self::data_loss::DataLoss;
use self::pages::{FailurePeriod, PageRepair};
use self::whole_store::{StoreFetch, StoreTransfers};
use super::scrub::Scrubber;
use crate::config::{Config, peer_timeout};

/// A round of `pages` holds at most the memory budget divided by this.
const ROUND_MEMORY_DIVISOR: usize = 8;
/// Patches are installed on the core's thread, so a step takes only a few.
const PATCHES_PER_STEP: usize = 8;
/// How long pages are retried before the whole store is fetched. A peer may only be lagging or compacting.
const STORE_FETCH_DELAY: Duration = Duration::from_secs(10);
/// The same for a member that cannot apply entries or is short of space, which has less to gain from waiting.
const URGENT_STORE_FETCH_DELAY: Duration = Duration::from_secs(1);
/// How long committed puts leave the last disk space to a repair: enough to try the pages, and to ask for the store.
/// The store may not fit, and the entries behind those puts may be what ends the damage.
const HEAD_START: Duration = Duration::from_secs(3);
/// How long the peers are tried before a member scans its own trees for a compaction, which costs much more.
const OWN_REPAIR_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Health {
    Intact,
    /// Damage was found, and no verifying pass of the scrub has begun since.
    Damaged,
    /// All known damage is repaired. A pass of the scrub must confirm that.
    Verifying,
}

#[derive(Debug)]
pub(crate) struct Repairer {
    health: Health,
    /// Since when some page has been waiting for its repair.
    pending_since: Option<Duration>,
    pub(crate) pages: PageRepair,
    pub(crate) fetch: StoreFetch,
    data_loss: DataLoss,
    /// Whether data has counted as lost since the store was last intact, or such a loss was suspected.
    may_have_lost_data: bool,
    /// The search for the pages that lost subtrees have leaked, between two of its jobs.
    sweep: Option<Box<Sweep>>,
    pub(crate) outbox: Outbox,
    /// The snapshots that this member sends to damaged peers.
    pub(crate) transfers: StoreTransfers,

    /// The number of pages that were repaired since the store was last intact.
    repaired_pages: u64,
    last_repaired_page: u64,
    round_bytes: usize,
    metrics: Arc<Metrics>,
}

impl Repairer {
    pub(super) fn new(config: &Config) -> Repairer {
        Repairer {
            health: Health::Intact,
            pending_since: None,
            pages: PageRepair::default(),
            fetch: StoreFetch::default(),
            data_loss: DataLoss::new(config.election),
            may_have_lost_data: false,
            sweep: None,
            outbox: Outbox::new(peer_timeout(RepairCall::TIMEOUT, config.election)),
            transfers: StoreTransfers::default(),
            repaired_pages: 0,
            last_repaired_page: 0,
            round_bytes: config.memory_budget / ROUND_MEMORY_DIVISOR,
            metrics: Arc::clone(&config.metrics),
        }
    }

    /// Whether the store has yet to prove intact.
    pub(crate) fn is_damaged(&self) -> bool {
        self.health != Health::Intact
    }

    /// Whether some page is still damaged after an attempt to rebuild it.
    pub(crate) fn is_failing(&self) -> bool {
        self.pages.longest_failure().is_some()
    }

    /// Whether the repair has only just begun. See [`HEAD_START`].
    pub(crate) fn has_head_start(&self, now: Duration) -> bool {
        self.pending_since.is_some_and(|since| now < since + HEAD_START)
    }

    /// Whether the data of some page counts as lost.
    pub(crate) fn is_lost(&self) -> bool {
        self.data_loss.is_lost()
    }

    /// Whether an alarm for lost data may end. That does not wait for the scrub, which can take hours. Only after a
    /// restart, when the lost pages are unknown, must the whole store prove intact.
    pub(crate) fn may_disarm(&self) -> bool {
        let was_harmless = !self.may_have_lost_data && self.pages.is_done();
        !self.is_damaged() || self.data_loss.is_recovered() || was_harmless
    }

    /// Like [`Repairer::suspect`], for damage whose pages this process may not have queued.
    pub(super) fn suspect_loss(&mut self, scrubber: &mut Scrubber) {
        self.may_have_lost_data = true;
        self.suspect(scrubber);
    }

    /// Counts the store as damaged until the scrub proves otherwise.
    fn suspect(&mut self, scrubber: &mut Scrubber) {
        if self.health == Health::Intact {
            scrubber.begin_fast_pass();
        }
        self.health = Health::Damaged;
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
        assert!(self.is_damaged(), "an intact store is not repaired");

        let round_ended = self.pages.step(now, peers, &mut self.outbox);
        let had_patches = !self.pages.patches.is_empty();
        self.install_patches(store)?;
        self.pending_since = (!self.pages.is_done()).then(|| self.pending_since.unwrap_or(now));

        // The pages that called for a snapshot may have been rebuilt meanwhile.
        if !self.pages.needs_store() {
            self.fetch = StoreFetch::default();
        }
        Ok((round_ended || had_patches) && self.pages.patches.is_empty())
    }

    fn install_patches(&mut self, store: &mut Store) -> Result<(), StoreError> {
        for patch in self.pages.patches.drain(..self.pages.patches.len().min(PATCHES_PER_STEP)) {
            let page = patch.page();
            let is_installed = match store.install_patch(patch) {
                // The page is reported again if it still matters.
                Err(error) if error.damaged_page().is_some() => false,
                result => result?,
            };

            // An extent has one patch for each of its values, but counts once.
            if is_installed && page != self.last_repaired_page {
                self.last_repaired_page = page;
                self.repaired_pages += 1;
                self.metrics.repaired_pages.inc();
            }
        }
        Ok(())
    }

    /// The next step is due at once while patches wait.
    pub(super) fn deadline(&self) -> Option<Duration> {
        (!self.pages.patches.is_empty()).then_some(Duration::ZERO)
    }

    /// Whether to ask for the leader's whole store. `is_urgent` means that committed entries wait for the repair, or
    /// are about to take the space for that store.
    pub(crate) fn wants_store(&self, is_urgent: bool) -> bool {
        let delay = if is_urgent { URGENT_STORE_FETCH_DELAY } else { STORE_FETCH_DELAY };
        let is_overdue = self.pages.longest_failure().is_some_and(|failure| failure.duration() >= delay);
        self.pages.needs_store() && (is_overdue || self.fetch.is_waiting())
    }

    /// Returns whether data has just come to count as lost. Unless a failure at this time `is_conclusive`, the timeout
    /// starts again.
    pub(crate) fn check_data_loss(&mut self, now: Duration, has_peers: bool, is_conclusive: bool) -> bool {
        assert!(self.is_damaged(), "an intact store has lost nothing");

        if !is_conclusive || self.fetch.is_offered() {
            self.data_loss.restart_timeout(now);
        }
        self.data_loss.restart_timeout(self.pages.timed_out_at);
        let is_new_loss = self.data_loss.update(self.pages.longest_failure(), has_peers);
        self.may_have_lost_data |= is_new_loss;
        is_new_loss
    }

    /// Whether a pass of the scrub has ended, and all known damage is repaired.
    pub(crate) fn has_caught_up(&self, scrubber: &Scrubber) -> bool {
        self.pages.is_done() && !scrubber.is_fast()
    }

    /// Starts a pass that must find nothing, or ends the repair after one. The repair must have caught up.
    pub(crate) fn verify(&mut self, store: &mut Store, scrubber: &mut Scrubber) {
        assert!(self.has_caught_up(scrubber), "a store with known damage is not verified");

        match self.health {
            Health::Intact => unreachable!("an intact store is not verified"),
            Health::Damaged => {
                store.rewrite_checkpoints();
                scrubber.begin_fast_pass();
                self.health = Health::Verifying;
            }
            Health::Verifying if store.repair_is_settled() => {
                log::info!(pages = self.repaired_pages; "the database file is intact again");
                (self.repaired_pages, self.last_repaired_page) = (0, 0);
                self.data_loss.reset();
                self.may_have_lost_data = false;
                self.health = Health::Intact;
            }
            Health::Verifying => {}
        }
    }

    /// Returns the next job, if there is any work for one. `urgent_page` is the one that committed entries wait for.
    pub(crate) fn begin_job(
        &mut self,
        now: Duration,
        store: &mut Store,
        scrubber: &Scrubber,
        urgent_page: Option<u64>,
    ) -> Option<RepairJob> {
        let task = match self.pages.is_done() {
            true => self.sweep_task(store, scrubber)?,
            false => self.page_task(now, urgent_page).or_else(|| self.report_task(scrubber))?,
        };
        Some(RepairJob { task, root: store.reader().root(), max_bytes: self.round_bytes })
    }

    fn page_task(&mut self, now: Duration, urgent_page: Option<u64>) -> Option<Task> {
        let is_overdue = |failure: FailurePeriod| now >= failure.first_at + OWN_REPAIR_DELAY;
        let peers_have_failed = self.is_lost() || self.pages.longest_failure().is_some_and(is_overdue);
        self.pages.begin_task(now, urgent_page, peers_have_failed)
    }

    /// The report of lost data waits for the scrub, so that it is complete.
    fn report_task(&mut self, scrubber: &Scrubber) -> Option<Task> {
        let is_due = !scrubber.is_fast() && self.data_loss.take_due_report();
        is_due.then(|| Task::ReportLostData(self.pages.failed()))
    }

    /// A new sweep waits for the scrub, which may find more damage.
    fn sweep_task(&mut self, store: &mut Store, scrubber: &Scrubber) -> Option<Task> {
        if self.sweep.is_none() && !scrubber.is_fast() {
            self.sweep = store.begin_sweep().map(Box::new);
        }
        self.sweep.take().map(Task::Sweep)
    }

    pub(crate) fn finish_job(&mut self, result: RepairResult, store: &mut Store) {
        match result {
            RepairResult::Advanced(repair) => self.pages.finish_task(repair, false),
            RepairResult::Rejected(repair) => self.pages.finish_task(repair, true),
            RepairResult::Reported => {}
            // A forked store takes no changes, so a later job ends the sweep.
            RepairResult::Swept(sweep, true) if !store.is_forked() => store.finish_sweep(*sweep),
            RepairResult::Swept(sweep, _) => self.sweep = Some(sweep),
        }
    }

    /// Forgets the damaged pages. The new store is on the same disk, so it is verified too.
    pub(super) fn store_replaced(&mut self) {
        (self.pages, self.fetch, self.sweep) = Default::default();
        if self.is_damaged() {
            self.health = Health::Damaged;
            self.metrics.repaired_stores.inc();
        }
    }
}
