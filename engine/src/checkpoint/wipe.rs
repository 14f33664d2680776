//! The wipe: overwrites with zeros every page that one checkpoint does not use.
//!
//! It runs at the end of that checkpoint and of the following ones, since a checkpoint has the space manager. It
//! writes only free pages, so no crash can harm. A held page waits until it is free. A page that is in use again was
//! overwritten completely, so concurrent writes add no work.

use std::collections::VecDeque;
use std::ops::Range;

use super::pages::{SYNC_BYTES_MAX, WRITE_BYTES};
use crate::error::StoreError;
use crate::file::source::Source;
use crate::file::space::{REGION_PAGES, RESERVED_PAGES, Space};
use crate::file::spare_meta;
use crate::page::PAGE;

/// The most free pages that one checkpoint reads, so that the next one is not late: 32 MiB.
const ROUND_PAGES_MAX: u64 = if cfg!(test) { 300 } else { 8192 };
/// Without readers, a page that one checkpoint frees is free during the third, counting that one.
const RELEASE_ROUNDS: u32 = 3;
static ZEROS: [u8; PAGE] = [0; PAGE];

#[derive(Debug, Default)]
pub(crate) struct Wipe {
    /// The pages that may still have old content, in ascending order. None before the first round.
    pending: Option<VecDeque<Range<u64>>>,
    /// The rounds that have left only held pages.
    complete_rounds: u32,
    /// A lack of space, which a copy-on-write file system needs even for zeros.
    pub(crate) error: Option<StoreError>,
}

/// Adds a page to ascending runs, each of which fits one write.
fn push(runs: &mut VecDeque<Range<u64>>, page: u64) {
    match runs.back_mut() {
        Some(run) if run.end == page && page - run.start < (WRITE_BYTES / PAGE) as u64 => run.end += 1,
        _ => runs.push_back(page..page + 1),
    }
}

impl Wipe {
    pub(crate) fn is_done(&self) -> bool {
        self.error.is_some() || self.pending.as_ref().is_some_and(VecDeque::is_empty)
    }

    /// Whether old roots pin all the pages that are left.
    pub(crate) fn awaits_reader(&self) -> bool {
        self.complete_rounds >= RELEASE_ROUNDS
    }

    /// Runs one round, after a checkpoint has become durable. The first must be a full one. Errors: Io.
    pub(super) fn run(&mut self, source: &Source, space: &Space) -> Result<(), StoreError> {
        let (end, high_water) = (source.file_pages(), space.high_water());
        // The checkpoint has just written its spare meta page, unless the store is empty.
        let spare = (high_water > RESERVED_PAGES).then(|| spare_meta::position(high_water));
        let pending = self.pending.take().unwrap_or_else(|| std::iter::once(0..end).collect());
        let is_unused = |page: &u64| {
            *page < end
                && Some(*page) != spare
                && page % REGION_PAGES >= RESERVED_PAGES
                && !space.is_used(*page)
        };

        let (mut free, mut left, mut budget) = (VecDeque::new(), VecDeque::new(), ROUND_PAGES_MAX);
        for page in pending.into_iter().flatten().filter(is_unused) {
            if budget == 0 || space.is_held(page) {
                push(&mut left, page);
            } else {
                push(&mut free, page);
                budget -= 1;
            }
        }
        self.pending = Some(left);
        self.complete_rounds = if budget == 0 { 0 } else { self.complete_rounds.saturating_add(1) };

        match write_zeros(source, free) {
            Err(error) if error.is_no_space() && source.check_not_stopped().is_ok() => {
                self.error = Some(error)
            }
            result => result?,
        }

        // An operator who looks after the defragmentation must see its whole gain.
        if self.is_done() && source.allocation.has_reserve() {
            source.fill_reserve();
        }
        Ok(())
    }
}

/// Overwrites the runs that have any content, or cannot be read.
fn write_zeros(source: &Source, runs: VecDeque<Range<u64>>) -> Result<(), StoreError> {
    let mut unsynced = 0;
    for run in runs {
        let len = run.end.min(source.file_pages()).saturating_sub(run.start) as usize * PAGE;
        if len == 0 || source.read(run.start, len).is_ok_and(|old| old.chunks(PAGE).all(|page| page == ZEROS))
        {
            continue;
        }

        source.write(&vec![0; len], run.start)?;
        unsynced += len;
        if unsynced >= SYNC_BYTES_MAX {
            source.sync()?;
            unsynced = 0;
        }
    }

    // This also makes the last truncation durable. Otherwise a crash could bring the end of the file back.
    source.sync()
}
