//! Walks over the keys in the index with the space that each takes, deleted keys included. No value is read, unless
//! its entry is not migrated yet.

use super::codec::{self, inconsistent, index_value};
use super::read::parse_index_key;
use super::{KeyRange, Usage};
use crate::error::StoreError;
use crate::mvcc_state::Revision;
use crate::root::View;
use crate::tree_id::TreeId;

/// The usage of a key with more revisions than this comes from the tree's sums.
const REVISIONS_BEFORE_SEEK: usize = 128;

impl View<'_> {
    /// Passes each key from `start` on to `each`, in order, until it returns false. The other arguments are the key's
    /// usage and the number of entries that were read for it, which is bounded.
    pub fn scan_key_usage(
        &self,
        start: &[u8],
        each: &mut dyn FnMut(&[u8], Usage, usize) -> bool,
    ) -> Result<(), StoreError> {
        let (mut probe, mut key) = (Vec::new(), Vec::new());
        codec::index_key(&mut probe, start, Revision::default());
        let mut cursor = self.seek(TreeId::Index, &probe)?;

        let (mut usage, mut entries) = (Usage::default(), 0);
        while let Some((found, revision)) = cursor.key().map(parse_index_key).transpose()? {
            if found != key {
                // If the keys of a damaged tree do not ascend, the seek below could loop forever.
                if found < &key[..] {
                    return Err(inconsistent(TreeId::Index, "keys out of order", found));
                }
                if entries > 0 && !each(&key, usage, entries) {
                    return Ok(());
                }
                (usage, entries) = (Usage::default(), 0);
                found.clone_into(&mut key);
            }

            entries += 1;
            if entries == REVISIONS_BEFORE_SEEK {
                usage = self.usage(KeyRange { start: &key, end: None })?;
                codec::index_key_after(&mut probe, &key);
                cursor = self.seek(TreeId::Index, &probe)?;
                continue;
            }

            // Each entry makes the one before it history.
            let (history_bytes, key_bytes) = (usage.history_bytes + usage.live_bytes, key.len() as u64);
            usage = match index_value(&cursor)? {
                Some(live) => {
                    let value_bytes = u64::from(self.value_len_of(&key, revision, &live)?);
                    Usage { keys: 1, live_bytes: key_bytes + value_bytes, history_bytes }
                }
                None => Usage { keys: 0, live_bytes: 0, history_bytes: history_bytes + key_bytes },
            };
            cursor.next()?;
        }

        if entries > 0 {
            each(&key, usage, entries);
        }
        Ok(())
    }

    /// The greatest key in the index below `end`, or of all without an `end`. It may be deleted.
    pub fn last_key_before(&self, end: Option<&[u8]>) -> Result<Option<Vec<u8>>, StoreError> {
        let cursor = match end {
            None => self.last(TreeId::Index)?,
            Some(end) => {
                let mut probe = Vec::new();
                codec::index_key(&mut probe, end, Revision::default());
                self.seek_before(TreeId::Index, &probe)?
            }
        };
        Ok(cursor.key().map(parse_index_key).transpose()?.map(|(key, _)| key.to_vec()))
    }
}
