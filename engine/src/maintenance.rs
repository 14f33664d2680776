//! Maintenance on the caller's thread, for tools and other programs that can wait for the disk.
//!
//! A server instead runs the jobs of checkpoints, compactions and shrinking on other threads, and paces the writer's
//! steps. This module runs the same jobs and steps, one after another.

use std::io;

use crate::checkpoint::CheckpointInfo;
use crate::error::StoreError;
use crate::store::{DefragmentProgress, RESERVE_BASE_BYTES, Store};
use crate::tree_id::TreeId;

/// The obsolete revisions to remove between two checks of the memory.
const COMPACTION_STEP_REVISIONS: usize = 10_000;
/// The revisions to remove and the pages to relocate in one step of shrinking, which may have little free space.
const STEP_REVISIONS: usize = 4096;
const STEP_PAGES: usize = 1024;
/// A defragmentation fails after this many checkpoints in a row that wait for an old root. The store's own roots last
/// for three at most, so the caller holds that one.
const READER_WAITS_MAX: u32 = 16;

/// How much [`Store::maintain`] does. Each level includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Maintenance {
    /// Removes the compacted revisions. Writes only the checkpoints that the limit on dirty nodes requires.
    Minimal,
    /// Makes all changes durable. Shrinks the file and trains a dictionary, if either is due.
    Routine,
    /// Shrinks the file as far as possible, and erases removed data from it. Fails while an old root is in the way.
    Defragment,
}

impl Store {
    /// Publishes the store, and does its maintenance on this thread. No job or fork of the store may be out.
    ///
    /// Errors: Io, Corrupt, Inconsistent, Stopped. The caller must then call [`Store::rollback`], or stop writing.
    pub fn maintain(&mut self, level: Maintenance) -> Result<(), StoreError> {
        self.try_publish()?;
        match level {
            Maintenance::Minimal => self.run_compaction()?,
            Maintenance::Routine => {
                self.run_compaction()?;
                self.checkpoint()?;
                self.run_shrinking()?;
            }
            Maintenance::Defragment => {
                self.begin_defragment();
                self.run_shrinking()?;
                self.checkpoint()?;
            }
        }
        self.try_publish()
    }

    /// Publishes the store, and makes it durable on this thread. Errors: Io, which may be a lack of space; Corrupt;
    /// Stopped.
    ///
    /// # Panics
    /// If a checkpoint's job or a fork is out.
    pub fn checkpoint(&mut self) -> Result<CheckpointInfo, StoreError> {
        self.try_publish()?;
        // The checkpoint truncates the file to its planned reserve, so that must fit the present content.
        if self.state.source.allocation.has_reserve() {
            self.plan_reserve(RESERVE_BASE_BYTES);
        }

        loop {
            let job = self.begin_checkpoint();
            self.state.source.check_running()?;
            match self.finish_checkpoint(job.expect("no other checkpoint or fork is out").run()?) {
                // It has released pages for the next attempt.
                Err(error) if error.is_no_space() && !self.no_space() => {}
                result => return result,
            }
        }
    }

    /// Calls [`Store::checkpoint`] if one is due, which bounds the memory of a tool.
    pub fn checkpoint_if_due(&mut self) -> Result<(), StoreError> {
        if self.checkpoint_due() && !self.is_forked() {
            self.checkpoint()?;
        }
        Ok(())
    }

    /// [`Store::insert`], followed by [`Store::checkpoint_if_due`].
    pub fn insert_blocking(&mut self, tree: TreeId, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        self.insert(tree, key, value).and_then(|()| self.checkpoint_if_due())
    }

    fn run_compaction(&mut self) -> Result<(), StoreError> {
        while !self.compact_step(COMPACTION_STEP_REVISIONS)? {
            self.checkpoint_if_due()?;
        }
        self.checkpoint_if_due()
    }

    /// Runs shrinking until it is idle, which includes a defragmentation that has begun.
    fn run_shrinking(&mut self) -> Result<(), StoreError> {
        let mut reader_waits = 0;
        while reader_waits < READER_WAITS_MAX {
            self.try_publish()?;
            if let Some(scan) = self.begin_shrink_scan() {
                self.finish_shrink_scan(scan.run());
            }
            self.shrink_step(STEP_PAGES)?;
            if self.shrink_wants_checkpoint() || self.compaction_awaits_checkpoint() {
                self.checkpoint()?;
            }

            match self.poll_defragment() {
                None if self.shrink_is_idle() => return Ok(()),
                None | Some(DefragmentProgress::Running) => reader_waits = 0,
                Some(DefragmentProgress::AwaitsReader) => reader_waits += 1,
                Some(DefragmentProgress::AwaitsCompaction) => _ = self.compact_step(STEP_REVISIONS)?,
                Some(DefragmentProgress::AwaitsSweep) => self.run_sweep()?,
                Some(DefragmentProgress::Done(result)) => return result,
            }
        }

        let busy =
            io::Error::new(io::ErrorKind::ResourceBusy, "an old root pins its pages; drop that root first");
        Err(self.state.source.io("defragment")(busy))
    }

    /// Frees the pages that repairs have leaked.
    fn run_sweep(&mut self) -> Result<(), StoreError> {
        if let Some(mut sweep) = self.begin_sweep() {
            sweep.run(u64::MAX);
            self.finish_sweep(sweep);
        }
        while self.repair_wants_checkpoint() {
            self.checkpoint()?;
        }

        let failed =
            || StoreError::Inconsistent("cannot find its unused pages; run etcdutl verify".to_owned());
        self.repair_is_settled().then_some(()).ok_or_else(failed)
    }
}
