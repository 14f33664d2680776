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

use crate::file::space::Room;
use crate::page::{LEAF_CELL_HEAD, PAGE, SLOT_BYTES, Sums};
use crate::shrink::scan::{FULL, Position, ShrinkPlan, ShrinkScan, Work};
use crate::tree::search::TreeRoot;
use crate::{Store, StoreError};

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

    fn found(&mut self, plan: ShrinkPlan) {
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

impl Store {
    /// Asks for the file to be made as short as it gets: `shrink_rests` says when that is done.
    pub fn shrink_now(&mut self) {
        let shrink = &mut self.shrink;
        (shrink.eager, shrink.in_vain) = (true, None);
        match shrink.phase {
            Phase::Rest => shrink.phase = Phase::Settle(SETTLE),
            _ => shrink.again = true,
        }
    }

    /// Whether the file is as short as it gets, or as short as it need be.
    pub fn shrink_rests(&self) -> bool {
        self.shrink.phase == Phase::Rest
    }

    /// Whether the file is being made shorter, for which every tree has to be written anew.
    pub(crate) fn is_shrinking(&self) -> bool {
        self.shrink.pass.is_some() || self.shrink.eager || self.shrink.again
    }

    /// Whether `shrink_step` has something to do.
    pub fn shrink_has_work(&self) -> bool {
        self.shrink.phase == Phase::Working && !self.shrink_waits()
    }

    /// Whether a checkpoint is what keeps the file from getting shorter.
    pub fn shrink_wants_checkpoint(&self) -> bool {
        match self.shrink.phase {
            Phase::Settle(_) => true,
            Phase::Working => self.shrink_waits(),
            Phase::Rest | Phase::Ready | Phase::Scanning => false,
        }
    }

    fn shrink_waits(&self) -> bool {
        self.dirty_bytes() > self.dirty_bytes_max / DIRTY_WAIT
    }

    /// A walk to be run on a thread that may block, if one is due. Its outcome goes to `finish_shrink_scan`.
    pub fn begin_shrink_scan(&mut self) -> Option<ShrinkScan> {
        let state = self.published();
        let shrink = &mut self.shrink;
        let pass = shrink.pass.as_mut().filter(|_| shrink.phase == Phase::Ready)?;
        let room = shrink.room.free.max(GROW_PAGES + shrink.room.high_water / GROW_PART);
        let pages_max = room.min((self.dirty_bytes_max / DIRTY_PART / PAGE) as u64).min(WORK_PAGES);
        shrink.phase = Phase::Scanning;
        Some(ShrinkScan {
            state,
            cut: pass.cut,
            pages_max: pages_max as usize,
            leaves: pass.leaves,
            from: pass.from.clone(),
        })
    }

    /// Takes note of what a walk found. An error ends the pass: what cannot be read stays where it is, and whoever
    /// needs it gets the error.
    pub fn finish_shrink_scan(&mut self, outcome: Result<ShrinkPlan, StoreError>) {
        match outcome {
            Ok(plan) => self.shrink.found(plan),
            Err(error) => self.give_up_shrinking(&error),
        }
    }

    fn give_up_shrinking(&mut self, error: &StoreError) {
        log::warn!("cannot move pages to shrink the store's file; trying again later: {error}");
        self.shrink.again = false;
        self.shrink.rest();
    }

    /// Takes up to so many pages into memory, or a few more, for the next checkpoint to write to better places. Whether
    /// there is something to be published. Errors: Stopped; what cannot be read ends the pass instead.
    pub fn shrink_step(&mut self, pages: usize) -> Result<bool, StoreError> {
        self.state.source.check_running()?;
        let Some(cut) = self.shrink.pass.as_ref().filter(|_| self.shrink_has_work()).map(|pass| pass.cut)
        else {
            return Ok(false);
        };
        let mut taken = 0;
        while taken < pages
            && let Some(work) = self.shrink.work.pop_front()
        {
            let (mut edit, root) = self.edit(work.tree);
            match edit.rearrange(root, &work, cut) {
                Ok(count) => taken += count,
                Err(error) => {
                    self.give_up_shrinking(&error);
                    return Ok(true);
                }
            }
        }
        if self.shrink.work.is_empty() {
            self.shrink.worked(u8::from(self.is_checkpointing()));
        }
        Ok(true)
    }
}
