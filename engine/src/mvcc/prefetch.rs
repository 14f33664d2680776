//! Loads pages before they are needed: those of a write, and the pairs of a list.

use super::{KeyMeta, KeyRange, codec};
use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::mvcc_state::Revision;
use crate::root::View;
use crate::tree_id::TreeId;

/// A list requests the pairs of this many keys at once, up to [`LOOKAHEAD_BYTES`].
const LOOKAHEAD_KEYS: usize = 128;
const LOOKAHEAD_BYTES: usize = 1 << 20;
/// A pair may need a branch, a leaf and a value, each of which names the next.
const LOOKAHEAD_ROUNDS: usize = 3;

impl<'a> View<'a> {
    /// Loads the pages that a put, delete or compare of one key will read. `lease` is the lease of a put, or 0.
    /// `with_value` also loads the key's current pair. Errors: NotCached, Io, Corrupt.
    pub fn prepare_write(&self, key: &[u8], lease: i64, with_value: bool) -> Result<(), StoreError> {
        let mut probe = Vec::with_capacity(key.len() + codec::INDEX_SUFFIX);
        let mut old_lease = 0;
        if let Some((modified, Some(live))) = self.newest_at(key, self.revision() + 1, &mut probe)? {
            old_lease = live.lease;
            if with_value {
                self.kv(modified)?;
            }
        }
        for lease in [old_lease, lease].into_iter().filter(|lease| *lease != 0) {
            codec::lease_key(&mut probe, lease, key);
            self.value_len(TreeId::LeaseKey, &probe)?;
        }
        // This key sorts after all revisions, so it leads to the leaf that the change is appended to.
        self.value_len(TreeId::Key, &[u8::MAX]).map(drop)
    }

    /// Calls `read` for the pair of a listed key. The pairs of neighbouring keys are scattered over the history. So
    /// when a scan has to wait for one, it requests those of the following keys, too.
    #[inline]
    pub(super) fn read_listed<T>(
        &self,
        meta: &KeyMeta<'_>,
        read: impl Fn(&View<'a>, Revision) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        if self.mode == ReadMode::Scan && meta.in_range {
            let ahead = self.with_mode(ReadMode::Lookahead);
            match read(&ahead, meta.modified) {
                Err(StoreError::NotCached(_)) => self.look_ahead(&meta.key, &|at| read(&ahead, at).map(drop)),
                done => return done,
            }
        }
        read(self, meta.modified)
    }

    /// Loads the pairs of the keys from `start` on. Ignores errors: the list meets them again if it gets that far.
    #[cold]
    fn look_ahead(&self, start: &[u8], request: &dyn Fn(Revision) -> Result<(), StoreError>) {
        let Ok(keys) = self.keys(KeyRange { start, end: Some(b"") }, 0) else { return };
        let mut wanted: Vec<_> = keys.take(LOOKAHEAD_KEYS).flatten().map(|key| key.modified).collect();
        for _ in 0..LOOKAHEAD_ROUNDS {
            let (mut misses, mut bytes) = (Vec::new(), 0);
            for revision in std::mem::take(&mut wanted) {
                if bytes < LOOKAHEAD_BYTES
                    && let Err(StoreError::NotCached(miss)) = request(revision)
                {
                    bytes += miss.len();
                    misses.push(miss);
                    wanted.push(revision);
                }
            }
            misses.dedup_by_key(|miss| (miss.offset(), miss.len()));
            misses.into_iter().for_each(|miss| drop(miss.read()));
        }
    }
}
