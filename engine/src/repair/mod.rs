//! Repair: replaces damaged pages with content from a peer.
//!
//! Members have the same entries, but not the same pages. So a repair asks for the entries between the separators
//! around the damaged page, and checks them against the sums in the link to it.
//!
//! 1. `locate` turns reports of damage into *lost subtrees*: a tree, a span of keys and the expected sums.
//! 2. `fetch` collects the entries that a peer's `answer` sends. If the peer has changed or compacted them since,
//!    `mvcc::reconstruct` tries the member's other trees.
//! 3. `patch` builds dirty nodes from them, which the writer links into its tree.
//! 4. `sweep` frees the pages below the lost ones.
//!
//! No step changes the result of a read, or writes to a page in use. The caller carries the messages.

mod answer;
mod fetch;
pub(crate) mod flipped_byte;
mod locate;
mod loss_report;
mod lost_subtree;
mod patch;
mod sweep;
mod wire;

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

pub use answer::answer_repair;
pub use loss_report::LossReport;
pub use lost_subtree::Unresolved;
pub use patch::Patch;
pub use sweep::Sweep;
pub use wire::{MalformedMessage, REPAIR_MESSAGE_BYTES_MAX};

use self::fetch::{Fetch, Progress};
use self::locate::Located;
use self::lost_subtree::{DamagedItem, LostSubtree};
use self::wire::{Decoder, Encoder};
use crate::file::damage::Damage;
use crate::file::source::Source;
use crate::mvcc::reconstruct::{self, Entry, Reconstruction};
use crate::page::order::Order;
use crate::root::{Root, State};
use crate::tree_id::TreeId;

/// One attempt to repair some damage, from one peer after another. It pins no root. Methods that take a root block,
/// so they must not run on the writer's thread.
#[derive(Debug)]
pub struct Repair {
    source: Weak<Source>,
    /// The revision of the root in which the damage was located.
    revision: i64,
    fetches: Vec<Fetch>,
    patches: Vec<Patch>,
    too_large: Vec<LostSubtree>,
    skipped: Vec<(Damage, Unresolved)>,
}

impl Repair {
    /// Locates damage in the newest root, and drops stale reports. The content that the repair holds is limited to
    /// `bytes_max`, or to one value. Earlier reports have priority.
    pub fn locate(root: &Root, damage: Vec<Damage>, bytes_max: usize) -> Repair {
        let Located { subtrees, patches, too_large, skipped, .. } =
            locate::locate(&root.0, &damage, bytes_max as u64);
        let fetches = subtrees.into_iter().map(|lost| Fetch::new(lost, Unresolved::Unavailable)).collect();
        let (source, revision) = (Arc::downgrade(&root.0.source), root.view().revision());
        Repair { source, revision, fetches, patches, too_large, skipped }
    }

    /// The next request for the current peer's [`answer_repair`]. None if that peer has answered everything.
    pub fn request(&self) -> Option<Vec<u8>> {
        let mut spans = self.fetches.iter().filter_map(Fetch::rest);
        let mut request = Encoder::new(self.revision);
        request.push(spans.next()?);
        while !request.is_full()
            && let Some(span) = spans.next()
        {
            request.push(span);
        }
        Some(request.finish(b""))
    }

    /// Takes the response to [`Repair::request`], and builds patches. `root` is the newest one. After an error, the
    /// caller continues with [`Repair::next_peer`].
    pub fn accept(&mut self, root: &Root, response: &[u8]) -> Result<(), MalformedMessage> {
        if self.source.as_ptr() != Arc::as_ptr(&root.0.source) {
            // The whole store has been replaced.
            self.fetches.clear();
            return Ok(());
        }

        let request = self.request().ok_or(MalformedMessage("it answers no request"))?;
        let (revision, mut response) = Decoder::new(response, &request)?;
        for fetch in self.fetches.iter_mut().filter(|fetch| fetch.rest().is_some()) {
            fetch.receive(&mut response, revision < self.revision)?;
            if response.is_empty() {
                break;
            }
        }

        for fetch in self.take_fetches(|fetch| fetch.progress == Progress::Matches) {
            self.patch(&root.0, fetch.lost, &fetch.entries, false);
        }

        // Reconstruction scans whole trees, so it waits until this peer has sent everything.
        if self.fetches.iter().all(|fetch| fetch.rest().is_none()) {
            for tree in [TreeId::Key, TreeId::Index, TreeId::LeaseKey] {
                self.reconstruct(&root.0, tree);
            }
        }
        Ok(())
    }

    /// Builds the patches that let an unfinished compaction continue without a peer: it drops lost revisions that
    /// are obsolete, and derives lost parts of the index. `root` is the one in which the damage was located.
    pub fn unblock_compaction(&mut self, root: &Root) {
        let view = root.view();
        if !view.finished_compaction().is_ok_and(|finished| finished < view.compact_revision()) {
            return;
        }

        for fetch in &mut self.fetches {
            fetch.progress = Progress::Differs;
            if let (TreeId::Key, DamagedItem::Page { link, .. }) = (fetch.lost.damage.tree, fetch.lost.item) {
                fetch.entries = flipped_byte::intact_entries(&root.0.source, &link);
            }
        }
        for fetch in self.take_fetches(|fetch| fetch.lost.matches(&fetch.entries)) {
            self.patch(&root.0, fetch.lost, &fetch.entries, false);
        }
        for tree in [TreeId::Key, TreeId::Index] {
            self.reconstruct(&root.0, tree);
        }
        self.next_peer();
    }

    fn take_fetches(&mut self, wanted: impl FnMut(&mut Fetch) -> bool) -> Vec<Fetch> {
        self.fetches.extract_if(.., wanted).collect()
    }

    fn patch(&mut self, state: &State, lost: LostSubtree, entries: &[Entry], is_compacted: bool) {
        match Patch::of_entries(state, lost.clone(), entries, is_compacted) {
            Some(patch) => self.patches.push(patch),
            None => self.too_large.push(lost),
        }
    }

    /// Rebuilds the lost subtrees of a tree in which the peer has other entries, with one scan of another tree.
    fn reconstruct(&mut self, state: &State, tree: TreeId) {
        let mut fetches =
            self.take_fetches(|fetch| fetch.lost.damage.tree == tree && fetch.progress == Progress::Differs);
        fetches.sort_by(|a, b| Order::of(tree).compare(a.lost.span.start(), b.lost.span.start()));

        let part = |fetch: &mut Fetch| {
            Reconstruction::new(fetch.lost.span.clone(), fetch.lost.sums, std::mem::take(&mut fetch.entries))
        };
        let mut parts: Vec<_> = fetches.iter_mut().map(part).collect();
        // An error means more damage, which the read has recorded.
        let is_scanned = reconstruct::scan(state.view(), tree, &mut parts).unwrap_or(false);

        for (fetch, part) in fetches.into_iter().zip(parts) {
            match part.finish(tree, |entries| fetch.lost.matches(entries)).filter(|_| is_scanned) {
                Some(entries) => self.patch(state, fetch.lost, &entries, tree == TreeId::Key),
                None => self.fetches.push(fetch),
            }
        }
    }

    /// Prepares to request all that is still missing from another peer.
    pub fn next_peer(&mut self) {
        self.fetches = self.fetches.drain(..).map(|fetch| Fetch::new(fetch.lost, fetch.reason)).collect();
    }

    /// Whether nothing is left to request from any peer.
    pub fn is_complete(&self) -> bool {
        self.fetches.is_empty()
    }

    /// Takes the patches that are ready.
    pub fn take_patches(&mut self) -> Vec<Patch> {
        std::mem::take(&mut self.patches)
    }

    /// The damage without a patch, once for each page.
    pub fn unresolved(&self) -> Vec<(Damage, Unresolved)> {
        let too_large = self.too_large.iter().map(|lost| (lost.damage.clone(), Unresolved::NeedsWholeStore));
        let missing = self.fetches.iter().map(|fetch| (fetch.lost.damage.clone(), fetch.reason));
        let mut pages = BTreeSet::new();
        let all = too_large.chain(missing).chain(self.skipped.iter().cloned());
        all.filter(|(damage, _)| pages.insert(damage.page)).collect()
    }

    /// Describes the entries that no peer has supplied.
    pub fn losses(&self, root: &Root) -> Vec<LossReport> {
        loss_report::describe(&root.0, self.fetches.iter().map(|fetch| &fetch.lost).chain(&self.too_large))
    }
}
