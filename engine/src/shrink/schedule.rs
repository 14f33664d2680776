//! Decides when to shrink the file, and tracks the progress.
//!
//! A *pass* over the trees is a series of scans (`scan.rs`). After each scan the writer relocates pages in small
//! steps (`relocate.rs`), and a checkpoint writes them. The old pages are free two checkpoints later, which ends the
//! pass. After a pass that gains little, the next one waits until there is clearly more to gain: an old reader or a
//! busy writer may be what keeps the file large.
//!
//! A scan may dirty only a fraction of the memory budget, and little more than fits before the target end of the
//! file. This module uses no clock: the caller paces steps and checkpoints.

use std::collections::VecDeque;
use std::sync::Arc;

use super::position::ScanPosition;
use super::scan::{Group, PagePlan, PageScan, Round};
use super::select::{PACKED_BYTES, ShrinkTarget};
use crate::error::StoreError;
use crate::file::space::Occupancy;
use crate::page::{PAGE, Sums};
use crate::root::State;
use crate::tree::search::TreeRoot;
use crate::tree_id::TreeId;

/// Any file may be this much larger than necessary: 2 MiB.
const SLACK_PAGES: u64 = 512;
/// It may also exceed the necessary size by that size divided by this.
const SLACK_DIVISOR: u64 = 6;
/// Under load, the file may hold this many packed copies of the index in addition. Random puts split packed leaves at
/// once, and each full checkpoint needs room for a second index. Shrinking that space would only fight the writer.
const BUSY_INDEX_COPIES: u64 = 3;
/// Checkpoints until relocated pages can be truncated: the first frees them, the second makes them unnecessary for
/// recovery, and the third reclaims them.
pub(crate) const RECLAIM_CHECKPOINTS: u8 = 3;
/// Without free space before the target end, a scan may grow the file by this many pages, plus its size divided by
/// [`GROW_DIVISOR`]. Packing needs space before it frees any.
const GROW_PAGES: u64 = 16;
const GROW_DIVISOR: u64 = 64;
/// The most pages that one scan may dirty: 32 MiB. After the checkpoint, the writer has to visit each of them.
const SCAN_PAGES_MAX: u64 = 8192;
/// Divisors of the budget for dirty nodes: the share that one scan may fill, and the level at which steps pause.
const DIRTY_SCAN_DIVISOR: usize = 4;
const DIRTY_PAUSE_DIVISOR: usize = 2;
/// Another pass follows only if the last one gained this many pages, and the file's size divided by [`GAIN_DIVISOR`].
const GAIN_PAGES: u64 = 64;
const GAIN_DIVISOR: u64 = 32;

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    /// Waiting for this many checkpoints.
    AwaitCheckpoints(u8),
    /// A scan is due.
    Ready,
    /// A scan is running.
    Scanning,
    /// The writer has work.
    Working,
}

/// The values to which a requested pass gives the current dictionary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Recompression {
    All,
    /// For a store whose values need different dictionaries.
    None,
}

/// Two rounds over all trees.
#[derive(Debug)]
struct Pass {
    /// The page at which the file should end.
    target_end: u64,
    /// The occupancy when the pass began.
    occupancy: Occupancy,
    /// Where the next scan begins. None once both rounds have reached the end.
    next: Option<(Round, ScanPosition)>,
    /// Whether any scan has found work.
    found: bool,
}

/// The state machine that schedules shrinking.
#[derive(Debug, Default)]
pub(crate) struct Shrink {
    phase: Phase,
    /// Set if shrinking was requested, so that even a small gain counts.
    request: Option<Recompression>,
    /// A request arrived during a pass, which may have missed its pages. Another pass follows.
    requested_again: bool,
    pass: Option<Pass>,
    work: VecDeque<Group>,
    /// As of the newest checkpoint.
    occupancy: Occupancy,
    /// Pages that the content would need if all pages were well filled.
    ideal: u64,
    /// The excess pages after the last pass that could not remove them.
    stuck_excess: Option<u64>,
    /// The spare pages as of the newest checkpoint, and their minimum since the last pass began.
    spare_pages: u64,
    stuck_spare_pages: u64,
    /// The other used pages for each page of uncompressed content, and the minimum since the last pass began. Nothing
    /// counts the removed values that share an extent with live ones, but they raise this ratio.
    storage_ratio: f64,
    stuck_storage_ratio: f64,
    /// Whether the file could not get all of its reserve.
    pub(crate) is_disk_full: bool,
}

/// Estimates the pages that the frozen trees would need if they were well packed.
fn ideal_pages(trees: &[TreeRoot]) -> u64 {
    trees.iter().map(cached_sums).fold(0, |pages, sums| {
        let leaves = sums.leaf_bytes().div_ceil(PACKED_BYTES as u64);
        pages + leaves + leaves / 40
    })
}

/// The sums of a frozen tree, which the checkpoint has cached.
fn cached_sums(root: &TreeRoot) -> Sums {
    match root {
        TreeRoot::Empty => Sums::default(),
        TreeRoot::Disk(link) => link.sums,
        TreeRoot::Memory(node) => node.sums.get().copied().unwrap_or_default(),
    }
}

impl Shrink {
    /// Requests a pass in which even a small gain counts.
    pub(crate) fn request(&mut self, recompression: Recompression) {
        (self.request, self.stuck_excess) = (Some(recompression), None);
        match self.phase {
            Phase::Idle => self.phase = Phase::AwaitCheckpoints(RECLAIM_CHECKPOINTS),
            _ => self.requested_again = true,
        }
    }

    pub(crate) fn is_requested(&self) -> bool {
        self.request.is_some()
    }

    /// Whether all values are to get the current dictionary.
    pub(crate) fn merges_dictionaries(&self) -> bool {
        self.request == Some(Recompression::All)
    }

    /// Like [`Shrink::request`], unless a requested pass is still to come.
    pub(crate) fn request_once(&mut self) {
        if !self.is_requested() {
            self.request(Recompression::All);
        }
    }

    /// Whether a requested pass has begun, and no further one is requested.
    pub(crate) fn is_recompressing(&self) -> bool {
        self.is_requested() && self.pass.is_some() && !self.requested_again
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.phase == Phase::Idle
    }

    /// Whether a pass is running or requested. Checkpoints must then write every tree.
    pub(crate) fn is_active(&self) -> bool {
        self.pass.is_some() || self.is_requested() || self.requested_again
    }

    /// Whether the writer has pages to relocate, and memory for them.
    pub(crate) fn has_work(&self, dirty_bytes: usize, dirty_bytes_max: usize) -> bool {
        self.phase == Phase::Working && dirty_bytes <= dirty_bytes_max / DIRTY_PAUSE_DIVISOR
    }

    pub(crate) fn wants_checkpoint(&self, dirty_bytes: usize, dirty_bytes_max: usize) -> bool {
        match self.phase {
            Phase::AwaitCheckpoints(_) => true,
            Phase::Working => !self.has_work(dirty_bytes, dirty_bytes_max),
            Phase::Idle | Phase::Ready | Phase::Scanning => false,
        }
    }

    /// Creates the next scan, if one is due.
    pub(crate) fn begin_scan(&mut self, state: Arc<State>, dirty_bytes_max: usize) -> Option<PageScan> {
        let target = self.target(&state).filter(|_| self.phase == Phase::Ready)?;
        let pass = self.pass.as_mut()?;
        let (round, from) = pass.next.clone().expect("no scan is due in a complete pass");
        // Dictionaries move first, while the free space still has long runs.
        if round == Round::Branches && from == ScanPosition::default() {
            pass.found |= state.dictionaries.request_moves(target.end);
        }

        let free = self.occupancy.free.max(GROW_PAGES + self.occupancy.high_water / GROW_DIVISOR);
        let pages_max =
            free.min((dirty_bytes_max / DIRTY_SCAN_DIVISOR / PAGE) as u64).min(SCAN_PAGES_MAX) as usize;
        self.phase = Phase::Scanning;
        Some(PageScan { state, target, pages_max, round, from })
    }

    /// The page at which the running pass wants the file to end.
    pub(crate) fn target_end(&self) -> u64 {
        self.pass.as_ref().map_or(u64::MAX, |pass| pass.target_end)
    }

    /// The target of the running pass.
    pub(crate) fn target(&self, state: &State) -> Option<ShrinkTarget> {
        let current = state.dictionaries.current(&state.source).filter(|_| self.merges_dictionaries());
        let dictionary = current.map(|current| current.number);
        self.pass.as_ref().map(|pass| ShrinkTarget {
            end: pass.target_end,
            dictionary,
            dirty_bytes_max: usize::MAX,
        })
    }

    pub(crate) fn next_work(&mut self) -> Option<Group> {
        self.work.pop_front()
    }

    /// Returns a group whose extents have not all had their turn.
    pub(crate) fn resume_later(&mut self, group: Group) {
        self.work.push_front(group);
    }

    /// Advances the state after a step of the writer.
    pub(crate) fn finish_step(&mut self, is_checkpointing: bool) {
        if self.work.is_empty() {
            self.finish_plan(u8::from(is_checkpointing));
        }
    }

    /// Ends the pass after a read error.
    pub(crate) fn give_up(&mut self, error: &StoreError) {
        log::warn!("cannot move pages to shrink the store's file; trying again later: {error}");
        self.requested_again = false;
        self.end_pass();
    }

    /// The pages of the file that are neither needed nor held.
    fn excess(&self) -> u64 {
        self.occupancy.high_water.saturating_sub(self.ideal + self.occupancy.held)
    }

    /// Whether the file is clearly larger than necessary. `spare_pages` count as necessary.
    fn is_oversized(&self, spare_pages: u64) -> bool {
        let needed = self.ideal + spare_pages;
        self.occupancy.high_water > needed + needed / SLACK_DIVISOR + SLACK_PAGES
    }

    /// Whether a full disk needs the space of replaced leaves and removed values. Unlike free pages, it is of no use
    /// to the reserve.
    fn needs_spare_pages(&self) -> bool {
        let gain_min = GAIN_PAGES.max(self.occupancy.used / GAIN_DIVISOR);
        let leaves = self.spare_pages - self.stuck_spare_pages;
        let values = self.occupancy.used as f64 * (1.0 - self.stuck_storage_ratio / self.storage_ratio);
        self.is_disk_full && leaves.max(values as u64) > gain_min
    }

    /// Advances the state after a durable checkpoint of `trees`. `spare_pages` are those of its roots, and `is_busy`
    /// says that write load caused it.
    pub(crate) fn checkpoint(
        &mut self,
        occupancy: Occupancy,
        trees: &[TreeRoot],
        spare_pages: u64,
        is_busy: bool,
    ) {
        self.occupancy = occupancy;
        self.spare_pages = spare_pages;
        self.stuck_spare_pages = self.stuck_spare_pages.min(spare_pages);

        let content = ideal_pages(trees);
        let packed = occupancy.used.saturating_sub(spare_pages);
        self.storage_ratio = packed.max(1) as f64 / content.max(1) as f64;
        self.stuck_storage_ratio = self.stuck_storage_ratio.min(self.storage_ratio);
        self.ideal = content.min(packed);
        if !self.is_oversized(0) {
            self.stuck_excess = None;
        }

        match self.phase {
            Phase::Idle => {
                let more =
                    self.stuck_excess.is_none_or(|excess| self.excess() > excess + occupancy.high_water / 10);
                let index = ideal_pages(&trees[TreeId::Index as usize..][..1]);
                let is_oversized = self.is_oversized(if is_busy { BUSY_INDEX_COPIES * index } else { 0 });
                if (is_oversized && more) || self.needs_spare_pages() {
                    self.phase = Phase::AwaitCheckpoints(RECLAIM_CHECKPOINTS - 1);
                }
            }
            Phase::AwaitCheckpoints(1) => self.after_checkpoints(),
            Phase::AwaitCheckpoints(checkpoints) => self.phase = Phase::AwaitCheckpoints(checkpoints - 1),
            Phase::Ready | Phase::Scanning | Phase::Working => {}
        }
    }

    /// Continues, repeats or ends the pass after the awaited checkpoints.
    fn after_checkpoints(&mut self) {
        self.phase = Phase::Ready;
        match self.pass.take() {
            Some(pass) if pass.next.is_some() => self.pass = Some(pass),
            Some(pass) => {
                let shorter = pass.occupancy.high_water.saturating_sub(self.occupancy.high_water);
                let emptier = pass.occupancy.used.saturating_sub(self.occupancy.used);
                let enough = GAIN_PAGES.max(pass.occupancy.high_water / GAIN_DIVISOR);
                if shorter.max(emptier) >= enough { self.begin_pass() } else { self.end_pass() }
            }
            None => self.begin_pass(),
        }
    }

    fn begin_pass(&mut self) {
        let shortens = self.is_requested() || self.is_oversized(2 * self.occupancy.held);
        if !shortens && !self.needs_spare_pages() {
            return self.end_pass();
        }

        // Writes may add spare pages during the pass, so only those that it has found count as stuck.
        self.stuck_spare_pages = self.spare_pages;
        self.stuck_storage_ratio = self.storage_ratio;

        self.pass = Some(Pass {
            // Moving pages frees none.
            target_end: if shortens { self.occupancy.target_end } else { u64::MAX },
            occupancy: self.occupancy,
            next: Some((Round::Branches, ScanPosition::default())),
            found: false,
        });
    }

    fn end_pass(&mut self) {
        if std::mem::take(&mut self.requested_again) {
            (self.phase, self.pass) = (Phase::AwaitCheckpoints(RECLAIM_CHECKPOINTS), None);
            return self.work.clear();
        }
        self.stuck_excess = self.is_oversized(0).then(|| self.excess());
        // The reserve has counted on the leaves that puts replaced behind the pass. If shrinking were idle until the
        // next checkpoint, a large delete would not wait for their room.
        let goes_on = !self.is_requested() && self.needs_spare_pages();
        self.phase = if goes_on { Phase::AwaitCheckpoints(1) } else { Phase::Idle };
        (self.request, self.pass) = (None, None);
        self.work.clear();
    }

    pub(crate) fn finish_scan(&mut self, plan: PagePlan) {
        let Some(pass) = &mut self.pass else { return self.end_pass() };
        pass.found |= !plan.work.is_empty();
        (self.work, pass.next) = (plan.work, plan.next);

        if self.work.is_empty() {
            self.finish_plan(0);
        } else {
            self.phase = Phase::Working;
        }
    }

    /// Advances the state after a plan is done. `running` counts checkpoints that began too early to include all of
    /// it.
    fn finish_plan(&mut self, running: u8) {
        let Some(pass) = &self.pass else { return self.end_pass() };
        self.phase = match (pass.next.is_none(), pass.found, self.phase) {
            (true, true, _) => Phase::AwaitCheckpoints(RECLAIM_CHECKPOINTS + running),
            (true, false, _) => return self.end_pass(),
            (false, _, Phase::Scanning) => Phase::Ready,
            (false, ..) => Phase::AwaitCheckpoints(1 + running),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::page::Link;
    use crate::tree_id::TREES;

    #[test]
    fn a_full_disk_tolerates_fewer_spare_pages() {
        let mut trees: [TreeRoot; TREES] = Default::default();
        let sums = Sums { bytes: 10_000 * PACKED_BYTES as u64, ..Sums::default() };
        trees[TreeId::Index as usize] = TreeRoot::Disk(Link { page: 9, sums, ..Link::default() });
        let occupancy = Occupancy { high_water: 10_000, used: 10_000, ..Occupancy::default() };

        for is_disk_full in [false, true] {
            let mut shrink = Shrink { is_disk_full, ..Shrink::default() };
            (0..RECLAIM_CHECKPOINTS).for_each(|_| shrink.checkpoint(occupancy, &trees, 1000, false));
            assert_eq!(shrink.is_active(), is_disk_full);

            shrink.end_pass();
            shrink.checkpoint(occupancy, &trees, 1000, false);
            assert!(shrink.is_idle(), "a pass without gain is not repeated");
        }
    }

    #[test]
    fn room_for_rewriting_the_index_stays_only_under_load() {
        let mut trees: [TreeRoot; TREES] = Default::default();
        let sums = Sums { bytes: 10_000 * PACKED_BYTES as u64, ..Sums::default() };
        trees[TreeId::Index as usize] = TreeRoot::Disk(Link { page: 9, sums, ..Link::default() });
        let shrinks = |high_water, is_busy| {
            let mut shrink = Shrink::default();
            shrink.checkpoint(
                Occupancy { high_water, used: 15_000, ..Occupancy::default() },
                &trees,
                0,
                is_busy,
            );
            !shrink.is_idle()
        };
        assert!(!shrinks(30_000, true));
        assert!(shrinks(30_000, false));
        assert!(shrinks(60_000, true));
    }
}
