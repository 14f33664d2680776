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

use super::scan::{FULL, Position, ShrinkPlan, ShrinkScan, Work};
use crate::error::StoreError;
use crate::file::space::Room;
use crate::page::{LEAF_CELL_HEAD, PAGE, SLOT_BYTES, Sums};
use crate::root::State;
use crate::tree::search::TreeRoot;

/// Any file may be this much larger than necessary: 2 MiB.
const SLACK_PAGES: u64 = 512;
/// It may also exceed the necessary size by that size divided by this.
const SLACK_PART: u64 = 6;
/// Checkpoints until relocated pages can be truncated: the first frees them, the second makes them unnecessary for
/// recovery, and the third reclaims them.
const SETTLE: u8 = 3;
/// Without free space before the target end, a scan may grow the file by this many pages, plus its size divided by
/// [`GROW_DIVISOR`]. Packing needs space before it frees any.
const GROW_PAGES: u64 = 16;
const GROW_PART: u64 = 64;
/// The most pages that one scan may dirty: 32 MiB. After the checkpoint, the writer has to visit each of them.
const WORK_PAGES: u64 = 8192;
/// Divisors of the budget for dirty nodes: the share that one scan may fill, and the level at which steps pause.
const DIRTY_PART: usize = 4;
const DIRTY_WAIT: usize = 2;
/// Another pass follows only if the last one gained this many pages, and the file's size divided by [`GAIN_DIVISOR`].
const GAIN_PAGES: u64 = 64;
const GAIN_PART: u64 = 32;

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Phase {
    #[default]
    Rest,
    /// Waiting for this many checkpoints.
    Settle(u8),
    /// A scan is due.
    Ready,
    /// A scan is running.
    Scanning,
    /// The writer has work.
    Working,
}

/// One round over all trees.
#[derive(Debug)]
struct Pass {
    /// The page at which the file should end.
    cut: u64,
    /// The occupancy when the pass began.
    room: Room,
    /// The position of the next scan.
    from: Position,
    /// Whether this is the second round, which also reads leaves.
    leaves: bool,
    /// Whether any scan has found work.
    found: bool,
    /// Whether both rounds have reached the end.
    complete: bool,
}

/// The state machine that schedules shrinking.
#[derive(Debug, Default)]
pub(crate) struct Shrink {
    phase: Phase,
    /// Shrinking was requested, so even a small gain counts.
    eager: bool,
    /// A request arrived during a pass, which may have missed its pages. Another pass follows.
    again: bool,
    pass: Option<Pass>,
    work: VecDeque<Work>,
    /// As of the newest checkpoint.
    room: Room,
    /// Pages that the content would need if all pages were well filled.
    ideal: u64,
    /// The excess pages after the last pass that could not remove them.
    in_vain: Option<u64>,
}

/// Estimates the pages that the frozen trees would need if they were well packed.
pub(crate) fn ideal_pages(trees: &[TreeRoot]) -> u64 {
    trees.iter().map(noted_sums).fold(0, |pages, sums| {
        // The sums of a damaged root can have any value.
        let bytes =
            sums.bytes.saturating_add(sums.count.saturating_mul((SLOT_BYTES + LEAF_CELL_HEAD) as u64));
        let leaves = bytes.div_ceil(FULL as u64);
        pages + leaves + leaves / 40
    })
}

/// The sums of a frozen tree, which the checkpoint has cached.
fn noted_sums(root: &TreeRoot) -> Sums {
    match root {
        TreeRoot::Empty => Sums::default(),
        TreeRoot::Disk(link) => link.sums,
        TreeRoot::Memory(node) => node.sums.get().copied().unwrap_or_default(),
    }
}

impl Shrink {
    /// Requests a pass in which even a small gain counts.
    pub(crate) fn request(&mut self) {
        (self.eager, self.in_vain) = (true, None);
        match self.phase {
            Phase::Rest => self.phase = Phase::Settle(SETTLE),
            _ => self.again = true,
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.phase == Phase::Rest
    }

    /// Whether a pass is running or requested. Checkpoints must then write every tree.
    pub(crate) fn is_active(&self) -> bool {
        self.pass.is_some() || self.eager || self.again
    }

    /// Whether the writer has pages to relocate, and memory for them.
    pub(crate) fn has_work(&self, dirty_bytes: usize, dirty_bytes_max: usize) -> bool {
        self.phase == Phase::Working && dirty_bytes <= dirty_bytes_max / DIRTY_WAIT
    }

    pub(crate) fn wants_checkpoint(&self, dirty_bytes: usize, dirty_bytes_max: usize) -> bool {
        match self.phase {
            Phase::Settle(_) => true,
            Phase::Working => !self.has_work(dirty_bytes, dirty_bytes_max),
            Phase::Rest | Phase::Ready | Phase::Scanning => false,
        }
    }

    /// Creates the next scan, if one is due.
    pub(crate) fn begin_scan(&mut self, state: Arc<State>, dirty_bytes_max: usize) -> Option<ShrinkScan> {
        let pass = self.pass.as_ref().filter(|_| self.phase == Phase::Ready)?;
        let free = self.room.free.max(GROW_PAGES + self.room.high_water / GROW_PART);
        let pages_max = free.min((dirty_bytes_max / DIRTY_PART / PAGE) as u64).min(WORK_PAGES) as usize;
        self.phase = Phase::Scanning;
        Some(ShrinkScan { state, cut: pass.cut, pages_max, leaves: pass.leaves, from: pass.from.clone() })
    }

    /// The page at which the running pass wants the file to end.
    pub(crate) fn cut(&self) -> Option<u64> {
        self.pass.as_ref().map(|pass| pass.cut)
    }

    pub(crate) fn next_work(&mut self) -> Option<Work> {
        self.work.pop_front()
    }

    /// Advances the state after a step of the writer.
    pub(crate) fn finish_step(&mut self, is_checkpointing: bool) {
        if self.work.is_empty() {
            self.worked(u8::from(is_checkpointing));
        }
    }

    /// Ends the pass after a read error.
    pub(crate) fn give_up(&mut self, error: &StoreError) {
        log::warn!("cannot move pages to shrink the store's file; trying again later: {error}");
        self.again = false;
        self.rest();
    }

    /// The pages of the file that are neither needed nor held.
    fn excess(&self) -> u64 {
        self.room.high_water.saturating_sub(self.ideal.min(self.room.used) + self.room.held)
    }

    /// Whether the file is clearly larger than necessary. With `held`, held pages count as necessary.
    fn is_long(&self, held: bool) -> bool {
        let held = if held { 2 * self.room.held } else { 0 };
        let needed = self.ideal.min(self.room.used) + held;
        self.room.high_water > needed + needed / SLACK_PART + SLACK_PAGES
    }

    /// Advances the state after a durable checkpoint.
    pub(crate) fn checkpoint(&mut self, room: Room, ideal: u64) {
        (self.room, self.ideal) = (room, ideal);
        if !self.is_long(false) {
            self.in_vain = None;
        }
        match self.phase {
            Phase::Rest => {
                let more = self.in_vain.is_none_or(|excess| self.excess() > excess + room.high_water / 10);
                if self.is_long(false) && more {
                    self.phase = Phase::Settle(SETTLE - 1);
                }
            }
            Phase::Settle(1) => self.settled(),
            Phase::Settle(checkpoints) => self.phase = Phase::Settle(checkpoints - 1),
            Phase::Ready | Phase::Scanning | Phase::Working => {}
        }
    }

    /// Continues, repeats or ends the pass after the awaited checkpoints.
    fn settled(&mut self) {
        self.phase = Phase::Ready;
        match self.pass.take() {
            Some(pass) if !pass.complete => self.pass = Some(pass),
            Some(pass) => {
                let shorter = pass.room.high_water.saturating_sub(self.room.high_water);
                let emptier = pass.room.used.saturating_sub(self.room.used);
                let enough = GAIN_PAGES.max(pass.room.high_water / GAIN_PART);
                if shorter.max(emptier) < enough { self.rest() } else { self.begin_pass() }
            }
            None => self.begin_pass(),
        }
    }

    fn begin_pass(&mut self) {
        if !self.eager && !self.is_long(true) {
            return self.rest();
        }
        let (room, from) = (self.room, Position::default());
        self.pass = Some(Pass { cut: room.cut, room, from, leaves: false, found: false, complete: false });
    }

    fn rest(&mut self) {
        if std::mem::take(&mut self.again) {
            (self.phase, self.pass) = (Phase::Settle(SETTLE), None);
            return self.work.clear();
        }
        self.in_vain = self.is_long(false).then(|| self.excess());
        (self.phase, self.eager, self.pass) = (Phase::Rest, false, None);
        self.work.clear();
    }

    pub(crate) fn finish_scan(&mut self, plan: ShrinkPlan) {
        let Some(pass) = &mut self.pass else { return self.rest() };
        pass.found |= !plan.work.is_empty();
        self.work = plan.work;
        match plan.rest {
            Some(from) => pass.from = from,
            None if pass.leaves => pass.complete = true,
            None => (pass.from, pass.leaves) = (Position::default(), true),
        }
        if self.work.is_empty() {
            self.worked(0);
        } else {
            self.phase = Phase::Working;
        }
    }

    /// Advances the state after a plan is done. `running` counts checkpoints that began too early to include all of
    /// it.
    fn worked(&mut self, running: u8) {
        let Some(pass) = &self.pass else { return self.rest() };
        self.phase = match (pass.complete, pass.found, self.phase) {
            (true, true, _) => Phase::Settle(SETTLE + running),
            (true, false, _) => return self.rest(),
            (false, _, Phase::Scanning) => Phase::Ready,
            (false, ..) => Phase::Settle(1 + running),
        };
    }
}
