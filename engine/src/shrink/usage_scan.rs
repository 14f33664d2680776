//! The usage scan: finds the retired dictionaries that no value uses any more.
//!
//! It reads the leaves of the history, but no values, in pieces that each take the newest root. That is safe because a
//! retired dictionary gets no new values, and a value never changes its key: a reference that still exists at the end
//! existed when its key was visited. A value that is being moved counts too, since it keeps its dictionary unless that
//! is withdrawn.

use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::file::dictionaries::Dictionaries;
use crate::root::State;
use crate::tree::node::NodeRef;
use crate::tree::search::Tree;
use crate::tree_id::TreeId;

/// The most leaves that one piece reads.
const LEAVES_MAX: usize = if cfg!(test) { 3 } else { 4096 };

#[derive(Debug)]
pub(crate) struct UsageScan {
    /// The numbers of the retired dictionaries for which no value has been found yet.
    pub(super) unused: Vec<u8>,
    /// The key at which the next piece resumes. None after the last piece.
    from: Option<Vec<u8>>,
}

impl UsageScan {
    pub(super) fn new(retired: Vec<u8>) -> UsageScan {
        UsageScan { unused: retired, from: Some(Vec::new()) }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.from.is_none() || self.unused.is_empty()
    }

    /// Runs one piece. Blocks. Errors: Io, Corrupt.
    pub(super) fn advance(mut self, state: &State) -> Result<UsageScan, StoreError> {
        let (tree, root) = state.view().with_mode(ReadMode::SinglePass).tree(TreeId::Key);
        if let (Some(top), Some(from)) = (tree.top(root)?, self.from.take()) {
            let mut leaves_left = LEAVES_MAX;
            self.from = self.visit(&state.dictionaries, tree, &top, &from, &mut leaves_left)?;
        }
        Ok(self)
    }

    /// Visits a subtree from the key `from` on. Returns the first key that it did not visit, if any.
    fn visit<'a>(
        &mut self,
        dictionaries: &Dictionaries,
        tree: Tree<'a>,
        node: &NodeRef<'a>,
        from: &[u8],
        leaves_left: &mut usize,
    ) -> Result<Option<Vec<u8>>, StoreError> {
        let page = node.page();
        if page.is_leaf() {
            for (.., large) in page.large_refs() {
                self.unused.retain(|number| *number != large.dictionary);
            }
            if let NodeRef::Dirty(leaf) = node {
                let is_moving = |number| leaf.blobs().any(|blob| blob.dictionary() == number);
                self.unused.retain(|number| dictionaries.is_withdrawn(*number) || !is_moving(*number));
            }
            *leaves_left -= 1;
            return Ok(None);
        }

        let first = tree.covering(node, from)?;
        for i in first..page.count() {
            if i > first && (*leaves_left == 0 || self.unused.is_empty()) {
                return Ok(Some(tree.key(node, i)?.to_vec()));
            }
            tree.before_child(node, i);
            let child = tree.child(node, i)?;
            if let Some(rest) =
                self.visit(dictionaries, tree, &child, if i == first { from } else { b"" }, leaves_left)?
            {
                return Ok(Some(rest));
            }
        }
        Ok(None)
    }
}
