//! Loads the pages of a write before the writer needs them.

use super::codec::{self, RevisionKey};
use crate::error::StoreError;
use crate::mvcc_state::Revision;
use crate::root::View;
use crate::tree::versions::ListKey;
use crate::tree_id::TreeId;

impl View<'_> {
    /// Does nothing.
    #[deprecated(note = "warming the index gains nothing; remove the call")]
    pub fn warm_index(&self, _keys: impl Iterator<Item = impl AsRef<[u8]>>) {}

    /// Brings the pair of a put into the cache, without decompressing it. Errors: NotCached, Io, Corrupt.
    pub fn load_pair(&self, revision: Revision) -> Result<(), StoreError> {
        let (tree, root) = self.tree(TreeId::Key);
        let found = tree.find(root, &RevisionKey::new(revision, false))?;
        found.map_or(Ok(()), |(leaf, i)| tree.load_cell(&leaf, i))
    }

    /// Loads the pages that a put, delete or compare of one key will read. `lease` is the lease of a put, or 0.
    /// `with_value` also loads the key's current pair. Errors: NotCached, Io, Corrupt.
    pub fn prepare_write(&self, key: &[u8], lease: i64, with_value: bool) -> Result<(), StoreError> {
        let mut probe = Vec::new();
        let mut old_lease = 0;
        let next = Revision { main: self.revision() + 1, sub: 0 };
        let newest = self.version_before(key, next, &mut probe)?;
        if newest.is_some_and(|(_, live)| live.is_none_or(|live| live.fills_list())) {
            self.value_len(TreeId::Index, ListKey::closed(key, next).write(&mut probe))?;
        }
        if let Some((modified, Some(live))) = newest {
            old_lease = live.lease;
            if with_value {
                self.load_pair(modified)?;
            }
        }
        for lease in [old_lease, lease].into_iter().filter(|lease| *lease != 0) {
            codec::lease_key(&mut probe, lease, key);
            self.value_len(TreeId::LeaseKey, &probe)?;
        }
        // This key sorts after all revisions, so it leads to the leaf that the change is appended to.
        self.value_len(TreeId::Key, &[u8::MAX]).map(drop)
    }
}
