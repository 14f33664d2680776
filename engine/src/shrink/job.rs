//! The background work that makes the file smaller. It only reads, and the store takes its result.

use std::sync::Arc;

use super::census::Census;
use super::scan::{PagePlan, PageScan};
use super::training::{Trained, train};
use crate::error::StoreError;
use crate::root::State;

#[derive(Debug)]
pub(crate) enum Task {
    Pages(PageScan),
    Training(Arc<State>),
    Census(Arc<State>, Census),
}

/// A scan of a published root, to be run on a thread that may block. It finds pages to relocate, trains a
/// dictionary, or finds unused ones.
#[derive(Debug)]
pub struct ShrinkScan(pub(crate) Task);

#[derive(Debug)]
pub(crate) enum Outcome {
    Pages(PagePlan),
    Training(Result<Trained, StoreError>),
    Census(Result<Census, StoreError>),
}

/// The result of a shrink scan.
#[derive(Debug)]
pub struct ShrinkPlan(pub(crate) Outcome);

impl ShrinkScan {
    /// Does a bounded amount of work. Blocks. Errors: Io, Corrupt.
    pub fn run(self) -> Result<ShrinkPlan, StoreError> {
        Ok(ShrinkPlan(match self.0 {
            Task::Pages(scan) => Outcome::Pages(scan.run()?),
            Task::Training(state) => Outcome::Training(train(state)),
            Task::Census(state, census) => Outcome::Census(census.advance(&state)),
        }))
    }
}
