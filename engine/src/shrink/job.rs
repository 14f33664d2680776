//! The background work that makes the file smaller. It only reads, and the store takes its result.

use std::sync::Arc;

use super::renewal::Survey;
use super::scan::{PagePlan, PageScan};
use super::search::Search;
use super::training::{Trained, train};
use crate::error::StoreError;
use crate::file::dictionaries::DictionaryChange;
use crate::root::State;

/// The most pages that one piece of a usage scan reads.
const USAGE_SCAN_PAGES: usize = if cfg!(test) { 3 } else { 4096 };

#[derive(Debug)]
pub(crate) enum Task {
    Pages(PageScan),
    Training(Arc<State>),
    UsageScan(Arc<State>, Search),
    /// With the most pages that its work may make dirty.
    Search(Arc<State>, Search, usize),
    Renewal(Arc<State>, Box<Survey>),
}

/// A scan of a published root, to be run on a thread that may block. It finds pages to relocate, trains a
/// dictionary, or finds unused ones.
#[derive(Debug)]
pub struct ShrinkScan(pub(crate) Task);

#[derive(Debug)]
pub(crate) enum Outcome {
    Pages(PagePlan),
    Training(Result<Trained, StoreError>),
    UsageScan(Result<Search, StoreError>),
    Search(Result<Search, StoreError>),
    Renewal(Result<(u8, DictionaryChange), StoreError>),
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
            Task::UsageScan(state, search) => Outcome::UsageScan(search.advance(&state, USAGE_SCAN_PAGES)),
            Task::Search(state, search, pages) => Outcome::Search(search.advance(&state, pages)),
            Task::Renewal(state, survey) => Outcome::Renewal(survey.renew(&state)),
        }))
    }
}
