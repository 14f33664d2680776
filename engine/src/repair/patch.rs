//! Patches: dirty nodes that take the place of a lost subtree.
//!
//! A job builds a patch. The writer only links it into its tree, and the next checkpoint writes it to new pages. The
//! tree has changed in between, so the writer first looks for the very page, sums or extent that the patch replaces.

use std::sync::{Arc, Weak};

use super::lost_subtree::{DamagedItem, LostSubtree};
use crate::error::StoreError;
use crate::file::source::Source;
use crate::mvcc::reconstruct::Entry;
use crate::page::{KEY_INLINE_MAX, Link, Location, PAGE, PageView, VALUE_INLINE_MAX};
use crate::root::State;
use crate::store::Store;
use crate::tree::blob::Blob;
use crate::tree::edit::{Edit, Garbage};
use crate::tree::node::{Child, Node, NodePool, NodeRef};
use crate::tree::search::TreeRoot;
use crate::tree::sums;
use crate::tree_id::TreeId;

/// The batch of a patch's nodes. It is never the writer's, so the writer copies them before a change.
const BATCH: u64 = 0;

/// The verified replacement for a damaged page, key or value. It goes to [`Store::install_patch`].
#[derive(Debug)]
pub struct Patch {
    source: Weak<Source>,
    lost: LostSubtree,
    content: Content,
    dirty_bytes: usize,
    is_from_peer: bool,
    /// Whether the lost subtree may own pages that only its unreadable content names.
    leaks: bool,
    /// If obsolete revisions are left out: the batch whose index shows that they are obsolete.
    compacted_in: Option<u64>,
}

#[derive(Debug)]
enum Content {
    Subtree(Arc<Node>),
    Large(Arc<Blob>),
    /// All entries are obsolete.
    Nothing,
}

impl Patch {
    fn new(state: &State, lost: LostSubtree, content: Content, dirty_bytes: usize) -> Patch {
        let source = Arc::downgrade(&state.source);
        Patch { source, lost, content, dirty_bytes, is_from_peer: false, leaks: false, compacted_in: None }
    }

    /// Replaces a page with its copy, which keeps its children and extents.
    pub(super) fn of_page(state: &State, lost: LostSubtree, page: PageView<'_>) -> Patch {
        let node = Node::from_disk(page, BATCH, state.source.memory(), &mut NodePool::default());
        Patch::new(state, lost, Content::Subtree(node), PAGE)
    }

    /// Replaces a large key or value with its copy.
    pub(super) fn of_large(state: &State, lost: LostSubtree, bytes: &[u8]) -> Patch {
        Patch::new(
            state,
            lost,
            Content::Large(Blob::new(bytes.to_vec().into(), state.source.memory())),
            bytes.len(),
        )
    }

    /// Replaces a lost subtree with its entries; without some obsolete ones if `is_compacted`. None if they need more
    /// levels than the subtree had.
    pub(super) fn of_entries(
        state: &State,
        lost: LostSubtree,
        entries: &[Entry],
        is_compacted: bool,
    ) -> Option<Patch> {
        let has_large =
            entries.iter().any(|(key, value)| key.len() > KEY_INLINE_MAX || value.len() > VALUE_INLINE_MAX);
        let (level, leaks) = match lost.item {
            DamagedItem::Page { level, .. } => (level, level != Some(0) || has_large || is_compacted),
            DamagedItem::Node { level } => (Some(level), true),
            DamagedItem::Large(_) => (None, false),
        };

        let patch = match (lost.item, entries) {
            (_, []) => Patch::new(state, lost, Content::Nothing, 0),
            (DamagedItem::Large(large), [(_, value)]) if value.len() == large.len as usize => {
                Patch::of_large(state, lost, value)
            }
            (DamagedItem::Large(_), _) => return None,
            _ => {
                let (node, dirty_bytes) = build(&state.source, lost.damage.tree, entries, level)?;
                debug_assert!(is_compacted || sums::of_node(&node) == lost.sums, "a patch has the lost sums");
                Patch::new(state, lost, Content::Subtree(node), dirty_bytes)
            }
        };
        Some(Patch { is_from_peer: true, leaks, compacted_in: is_compacted.then_some(state.batch), ..patch })
    }

    /// The tree that the patch belongs to.
    pub fn tree(&self) -> TreeId {
        self.lost.damage.tree
    }

    /// The damaged page. It has one patch for each of its leaves, or for each key and value of its extent.
    pub fn page(&self) -> u64 {
        self.lost.damage.page
    }

    /// False if this member still had a verified copy.
    pub fn is_from_peer(&self) -> bool {
        self.is_from_peer
    }
}

/// Builds a subtree with its top at `level`, and returns it with its size. None if it needs more levels.
fn build(source: &Source, id: TreeId, entries: &[Entry], level: Option<u8>) -> Option<(Arc<Node>, usize)> {
    let (mut root, mut garbage, mut dirty_bytes) = (TreeRoot::Empty, Garbage::default(), 0);
    let mut edit = Edit { source, id, batch: BATCH, garbage: &mut garbage, dirty_bytes: &mut dirty_bytes };
    // Ascending inserts fill every leaf, so the subtree has no more of them than the lost one.
    entries.iter().try_for_each(|(key, value)| edit.insert(&mut root, key, value)).ok()?;
    let TreeRoot::Memory(mut top) = root else { return None };

    // All leaves of a tree have the same depth, so a subtree that is too low gets branches with one child.
    let level = level.unwrap_or(top.page().level());
    while top.page().level() < level {
        let mut branch = edit.new_node(top.page().level() + 1);
        branch.insert_child(0, b"", Child::Memory(top));
        top = Arc::new(branch);
    }

    // Caches the sums, so that no reader has to compute them.
    sums::of_node(&top);
    (top.page().level() == level).then_some((top, dirty_bytes))
}

impl Store {
    /// Links a patch into its tree, and publishes it. Returns false if the patch is stale.
    ///
    /// Errors: Stopped; Io or Corrupt if a page above it cannot be read. The content is then unchanged.
    pub fn install_patch(&mut self, patch: Patch) -> Result<bool, StoreError> {
        let source = self.state.source.clone();
        source.check_running()?;
        if patch.source.as_ptr() != Arc::as_ptr(&source) {
            return Ok(false);
        }

        let page = patch.page();
        let installed = self.link_patch(patch);
        self.publish();
        source.damage_log().forget_page(page);
        self.rewrite_checkpoints();
        installed
    }

    fn link_patch(&mut self, patch: Patch) -> Result<bool, StoreError> {
        // The patch could bring back a tombstone that the index has dropped since.
        if patch.compacted_in.is_some_and(|batch| batch < self.mvcc.removal.batch) {
            return Ok(false);
        }
        let Some(path) = find(&self.state, &patch.lost)? else { return Ok(false) };

        let (mut edit, root) = self.edit(patch.tree());
        match (patch.content, patch.lost.item) {
            (Content::Nothing, DamagedItem::Large(_)) => edit.remove(root, patch.lost.span.start())?,
            (Content::Nothing, _) if path.is_empty() => *root = TreeRoot::Empty,
            (Content::Subtree(node), _) if path.is_empty() => *root = TreeRoot::Memory(node),
            (content, item) => {
                let Some(top) = edit.load_root(root)? else {
                    unreachable!("the tree contains the lost subtree")
                };
                replace(&mut edit, top, &path, item, content)?;
            }
        }

        *edit.dirty_bytes += patch.dirty_bytes;
        // The pages of any other node were freed when its parent lost the link.
        if let (DamagedItem::Page { link, .. }, []) = (patch.lost.item, &path[..]) {
            edit.freed().extend(link.pages());
        }
        edit.collapse_root(root);

        if patch.leaks {
            self.count_leak();
        }
        if patch.compacted_in.is_some() {
            self.mvcc.removal.restart();
        }
        Ok(true)
    }

    /// Requests checkpoints that replace both meta pages, all bitmaps and the index delta.
    pub fn rewrite_checkpoints(&mut self) {
        self.checkpoints.rewrite.request();
    }

    /// Whether a repair is waiting for a checkpoint.
    pub fn repair_wants_checkpoint(&self) -> bool {
        self.checkpoints.rewrite.is_pending()
    }
}

/// The children that lead from the root to a lost subtree, or to the node that owns a lost large key or value.
fn find(state: &State, lost: &LostSubtree) -> Result<Option<Vec<usize>>, StoreError> {
    let (tree, root) = state.tree(lost.damage.tree);
    let is_item =
        |found: Option<Link>| matches!(lost.item, DamagedItem::Page { link, .. } if found == Some(link));
    let mut link = if let TreeRoot::Disk(link) = root { Some(*link) } else { None };
    let mut path = Vec::new();
    if is_item(link) {
        return Ok(Some(path));
    }

    let Some(mut node) = tree.top(root)? else { return Ok(None) };
    loop {
        let page = node.page();
        match lost.item {
            DamagedItem::Large(large) if page.large_refs().any(|(.., found)| found == large) => {
                return Ok(Some(path));
            }
            DamagedItem::Node { level } if level == page.level() => {
                let sums = match node {
                    NodeRef::Dirty(node) => Some(sums::of_node(node)),
                    _ => link.map(|link| link.sums),
                };
                return Ok((sums == Some(lost.sums)).then_some(path));
            }
            _ if page.is_leaf() => return Ok(None),
            _ => {}
        }

        let i = tree.covering(&node, lost.span.start())?;
        path.push(i);
        link = if let Location::Disk(link) = page.child(i) { Some(link) } else { None };
        if is_item(link) {
            return Ok(Some(path));
        }
        node = tree.child(&node, i)?;
    }
}

/// Puts the content at the end of a path. An error changes no entry.
fn replace(
    edit: &mut Edit<'_>,
    node: &mut Arc<Node>,
    path: &[usize],
    item: DamagedItem,
    content: Content,
) -> Result<(), StoreError> {
    let node = edit.own(node);
    match (path, content) {
        ([], Content::Large(blob)) => {
            let found = node.page().large_refs().find(|(.., large)| DamagedItem::Large(*large) == item);
            let (i, part, large) = found.expect("the path ends at the owner");
            node.set_blob(i, part, blob);
            edit.free_unused(node, &mut vec![large.extent]);
        }
        ([], _) => unreachable!("the caller replaces a root"),
        (&[i], Content::Nothing) => drop(edit.drop_child(node, i)),
        (&[i], Content::Subtree(subtree)) => match node.child_in_memory(i) {
            Some(location) => *node.child_at_mut(location) = subtree,
            None => _ = edit.adopt(node, i, subtree),
        },
        (&[i, ref rest @ ..], content) => {
            let child = edit.child_mut(node, i)?;
            replace(edit, child, rest, item, content)?;
            if child.page().count() == 0 {
                *edit.dirty_bytes -= PAGE;
                edit.drop_child(node, i);
            }
        }
    }
    Ok(())
}
