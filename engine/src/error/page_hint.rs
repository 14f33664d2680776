//! What a failed read knows about the position of its page in the tree. Pages have no links to their parents.

/// Tells a repair where to look for the reference to a damaged page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PageHint {
    /// On the path from the root to this key.
    Key(Vec<u8>),
    /// In any branch.
    Branch,
    /// In any leaf.
    Leaf,
    /// Nowhere: the checksums are valid, but the content contradicts itself.
    Contradiction,
}

impl PageHint {
    /// Every path passes the root.
    pub(crate) const ROOT: PageHint = PageHint::Key(Vec::new());
}
