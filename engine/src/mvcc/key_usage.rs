//! Walks over the keys in the index with the space that each takes, deleted keys included. No value is read.

use std::mem::take;

use super::codec::inconsistent;
use super::index::{list_at, scan_lists};
use super::{KeyRange, Usage};
use crate::error::StoreError;
use crate::revision::Revision;
use crate::root::View;
use crate::tree::versions::ListKey;
use crate::tree_id::TreeId;

/// The usage of a key with more revisions than this comes from the tree's sums.
const REVISIONS_BEFORE_SEEK: usize = 128;

/// Receives a key, its usage, and the number of versions that were read for it. Returns whether to go on.
type Visit<'v> = &'v mut dyn FnMut(&[u8], Usage, usize) -> bool;

impl View<'_> {
    /// Passes each key from `start` on to `each`, in order, until it returns false. The other arguments are the key's
    /// usage and the number of versions that were read for it, which is bounded.
    pub fn scan_key_usage(
        &self,
        start: &[u8],
        each: &mut dyn FnMut(&[u8], Usage, usize) -> bool,
    ) -> Result<(), StoreError> {
        let mut start = start.to_vec();
        while let Some(key) = self.scan_short_histories(&start, each)? {
            // If the keys of a damaged tree do not ascend, this could loop forever.
            if key < start {
                return Err(inconsistent(TreeId::Index, "keys out of order", &key));
            }
            if !each(&key, self.usage(KeyRange { start: &key, end: None })?, REVISIONS_BEFORE_SEEK) {
                break;
            }
            start = key;
            start.push(0);
        }
        Ok(())
    }

    /// Visits the keys before the first that has too many versions, and returns that one.
    fn scan_short_histories(&self, start: &[u8], each: Visit<'_>) -> Result<Option<Vec<u8>>, StoreError> {
        let mut usage = Usage::default();
        let mut versions = 0;
        let mut long = None;

        scan_lists(self.tree(TreeId::Index), (start, Revision::default()), |list| {
            versions += list.versions.len();
            if versions >= REVISIONS_BEFORE_SEEK {
                long = Some(list.name.key.to_vec());
                return false;
            }

            for version in list.iter() {
                let bytes =
                    version.key.len() as u64 + version.live.map_or(0, |live| u64::from(live.value_len));
                if version.live.is_some() && version.next.is_none() {
                    usage = Usage { keys: 1, live_bytes: bytes, ..usage };
                } else {
                    usage.history_bytes += bytes;
                }
            }
            list.name.closed_by.is_some() || each(list.name.key, take(&mut usage), take(&mut versions))
        })?;
        Ok(long)
    }

    /// The greatest key in the index below `end`, or of all without an `end`. It may be deleted.
    pub fn last_key_before(&self, end: Option<&[u8]>) -> Result<Option<Vec<u8>>, StoreError> {
        let cursor = match end {
            None => self.last(TreeId::Index)?,
            Some(end) => self.seek_before(TreeId::Index, &ListKey::open(end).to_vec())?,
        };
        Ok(list_at(&cursor)?.filter(|(name, _)| name.closed_by.is_none()).map(|(name, _)| name.key.to_vec()))
    }
}
