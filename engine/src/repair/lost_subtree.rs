//! Lost subtrees: the parts of a tree that cannot be read, and what their parents still know about them.

use crate::file::damage::Damage;
use crate::mvcc::reconstruct::Entry;
use crate::page::extent::LargeRef;
use crate::page::{Link, PAGE, Sums};
use crate::scrub::KeySpan;
use crate::tree::sums;

/// The memory that a fetched entry takes beside its bytes.
const ENTRY_OVERHEAD_BYTES: u64 = 64;

/// The item that a repair replaces. The writer recognizes it in its own, newer tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DamagedItem {
    /// A page and its subtree. The level of a root is unknown.
    Page { link: Link, level: Option<u8> },
    /// A node, dirty or clean, with an unreadable large key, and its subtree.
    Node { level: u8 },
    /// A large key or value.
    Large(LargeRef),
}

/// An unreadable subtree, or a single large key or value. Every entry in `span` is lost.
#[derive(Debug, Clone)]
pub(super) struct LostSubtree {
    pub(super) damage: Damage,
    pub(super) item: DamagedItem,
    pub(super) span: KeySpan,
    pub(super) sums: Sums,
}

impl LostSubtree {
    /// The memory for its entries, in bytes.
    pub(super) fn memory_bytes(&self) -> u64 {
        let overhead = self.sums.count.saturating_mul(ENTRY_OVERHEAD_BYTES);
        self.sums.bytes.saturating_add(overhead).max(PAGE as u64)
    }

    /// Whether these are exactly the lost entries.
    pub(super) fn matches(&self, entries: &[Entry]) -> bool {
        let sums = entries.iter().map(|(key, value)| sums::of_entry(self.damage.tree, key, value));
        sums.fold(Sums::default(), Sums::then) == self.sums
    }
}

/// Why damage is not repaired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unresolved {
    /// This repair had no memory left for it. The next one can begin at once.
    Deferred,
    /// No peer has responded, or could read the entries.
    Unavailable,
    /// The peers' entries do not match our sums. This resolves itself if the peers are merely lagging.
    Mismatch,
    /// The entries do not fit in memory, or pages with valid checksums contradict each other.
    NeedsWholeStore,
}
