//! The sweep: frees the pages that only a lost page referred to.
//!
//! A repair cannot free them, since it does not know them. It raises a counter instead, which is durable together
//! with the repair. So does a checkpoint that cannot read the page list of a freed extent.
//!
//! The sweep walks a later checkpoint. Pages that are in use there, but not reached, are leaked. No tree can refer to
//! them again, so the result stays true however long the walk takes.

use std::sync::Arc;

use bytes::Bytes;

use crate::error::StoreError;
use crate::file::access::{Generation, ReadMode};
use crate::file::meta::UNSWEPT_REPAIRS;
use crate::file::source::Source;
use crate::file::space::InUse;
use crate::page::extent::Extent;
use crate::page::{Link, PAGE};
use crate::store::Store;
use crate::tree::node::NodeRef;
use crate::tree::search::Tree;
use crate::tree_id::TreeId;

/// A walk over the tree pages of one checkpoint. It goes back to [`Store::finish_sweep`].
#[derive(Debug)]
pub struct Sweep {
    source: Arc<Source>,
    /// Keeps the checkpoint's pages from being overwritten.
    _generation: Arc<Generation>,
    /// The number of repairs whose leaked pages the checkpoint contains.
    repairs: u64,
    /// The extents of the dictionaries and of the index delta, until the first step has removed them from `unreached`.
    outside_trees: Vec<Extent>,
    /// The trees that the walk has not entered.
    roots: Vec<(TreeId, Link)>,
    /// The traversal stack: each branch, with the index of its next unvisited child.
    path: Vec<(TreeId, Bytes, usize)>,
    unreached: InUse,
    /// The leaked pages, once the walk has ended.
    outcome: Option<Result<Vec<Extent>, StoreError>>,
}

impl Sweep {
    /// Reads about `bytes` bytes. Returns whether the walk has ended; an unreadable page ends it, too. Blocks, so it
    /// must not run on the writer's thread.
    pub fn run(&mut self, bytes: u64) -> bool {
        for _ in 0..=bytes / PAGE as u64 {
            if self.outcome.is_some() {
                break;
            }
            self.outcome = self.step().transpose();
        }
        self.outcome.is_some()
    }

    /// Visits one page. Returns the leaked pages if none is left.
    fn step(&mut self) -> Result<Option<Vec<Extent>>, StoreError> {
        for run in self.source.runs_of_all(&std::mem::take(&mut self.outside_trees))? {
            self.unreached.remove(run);
        }

        let tree = |id| Tree::new(&self.source, id).with_mode(ReadMode::SinglePass);
        let (id, node) = if let Some((id, bytes, i)) = self.path.pop() {
            let branch = NodeRef::Cached(bytes.clone());
            if i + 1 < branch.page().count() {
                self.path.push((id, bytes, i + 1));
            }
            tree(id).before_child(&branch, i);
            (id, tree(id).child(&branch, i)?)
        } else if let Some((id, link)) = self.roots.pop() {
            self.unreached.remove(link.extent());
            (id, tree(id).root_page(&link)?)
        } else {
            return Ok(Some(self.unreached.data_pages().collect()));
        };

        let page = node.page();
        page.links().for_each(|(_, link)| self.unreached.remove(link.extent()));
        for usage in page.usages() {
            let runs = tree(id).record_damage(self.source.runs_of(usage.extent), || node.page_hint(0))?;
            runs.into_iter().for_each(|run| self.unreached.remove(run));
        }

        if !page.is_leaf() {
            self.path.push((id, Bytes::copy_from_slice(page.0), 0));
        }
        Ok(None)
    }
}

impl Store {
    /// Creates a sweep, if repairs have leaked pages and no other sweep is running.
    pub fn begin_sweep(&mut self) -> Option<Sweep> {
        let repairs = self.view().counter(UNSWEPT_REPAIRS);
        // Spilled pages are in use, but the checkpoint's trees do not reach them.
        if repairs == 0 || self.checkpoints.has_spilled || !self.checkpoints.rewrite.begin_sweep() {
            return None;
        }

        let delta = self.checkpoints.durable.delta.iter().flat_map(|delta| &delta.extents);
        let outside_trees = self.state.dictionaries.extents().chain(delta.copied()).collect();

        let roots = TreeId::ALL.into_iter().zip(self.checkpoints.durable.roots);
        Some(Sweep {
            source: self.state.source.clone(),
            _generation: self.state.generation.clone(),
            repairs,
            outside_trees,
            roots: roots.filter_map(|(id, link)| Some((id, link?))).collect(),
            path: Vec::new(),
            unreached: self.state.generation.in_use.clone(),
            outcome: None,
        })
    }

    /// Frees the leaked pages, publishes that, and requests checkpoints. A sweep that failed is repeated after them.
    pub fn finish_sweep(&mut self, sweep: Sweep) {
        if !Arc::ptr_eq(&sweep.source, &self.state.source) {
            return;
        }

        self.checkpoints.rewrite.finish_sweep();
        match sweep.outcome {
            None => {}
            Some(Err(error)) => {
                log::warn!("cannot free the pages that a repair has replaced; trying again later: {error}")
            }
            Some(Ok(leaked)) => {
                self.edit(TreeId::Key).0.freed().extend(leaked);
                self.set_counter(UNSWEPT_REPAIRS, self.view().counter(UNSWEPT_REPAIRS) - sweep.repairs);
                self.publish();
            }
        }
    }

    /// Whether all repairs are in both checkpoints, and no page is leaked.
    pub fn repair_is_settled(&self) -> bool {
        !self.checkpoints.rewrite.is_pending() && self.view().counter(UNSWEPT_REPAIRS) == 0
    }
}
