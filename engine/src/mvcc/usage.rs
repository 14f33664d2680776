//! Answers from the index about the space that keys take, and about the revisions of one key. No value is read.

use super::KeyRange;
use super::codec::{self, index_value};
use super::read::parse_index_key;
use crate::error::StoreError;
use crate::mvcc_state::Revision;
use crate::page::sizes::Sizes;
use crate::root::View;
use crate::tree::sums::Interval;
use crate::tree_id::TreeId;

/// The space that a range of keys takes, before compression.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// The number of live keys.
    pub keys: u64,
    /// The length of each live key and of its value.
    pub live_bytes: u64,
    /// The same for every other revision that no compaction has removed yet. A tombstone counts its key.
    pub history_bytes: u64,
}

impl View<'_> {
    /// The usage of a range at the current revision. It takes two descents, or a scan of the range while a part of
    /// that is not migrated. Errors: Io, Corrupt, Inconsistent.
    pub fn usage(&self, range: KeyRange<'_>) -> Result<Usage, StoreError> {
        let (mut from, mut to) = (Vec::new(), Vec::new());
        codec::index_key(&mut from, range.start, Revision::default());
        match range.end {
            None => codec::index_key_after(&mut to, range.start),
            Some([]) => {}
            Some(end) => codec::index_key(&mut to, end, Revision::default()),
        }
        let to = Some(&to[..]).filter(|to| !to.is_empty());

        let (mut keys, mut sizes) = (0i64, Sizes::default());
        let (tree, root) = self.tree(TreeId::Index);
        let interval = Interval::<&[u8]> { from: Some(&from), to, skipped: &[] };
        tree.visit_sums(root, interval, &mut { usize::MAX }, &mut |part| {
            (keys, sizes) = (keys.wrapping_add(part.live), sizes.plus(part.sizes));
        })?;

        match (u64::try_from(keys), u64::try_from(sizes.live)) {
            (Ok(keys), Ok(live_bytes)) if sizes.is_known() && live_bytes <= sizes.total => {
                Ok(Usage { keys, live_bytes, history_bytes: sizes.total - live_bytes })
            }
            _ => self.scan_usage(&from, to),
        }
    }

    fn scan_usage(&self, from: &[u8], to: Option<&[u8]>) -> Result<Usage, StoreError> {
        let (order, mut usage) = (self.tree(TreeId::Index).0.order(), Usage::default());
        let mut cursor = self.seek(TreeId::Index, from)?;
        while let Some(entry) = cursor.key_value()?
            && to.is_none_or(|to| order.compare(&entry, to).is_lt())
        {
            let ((key, revision), live) = (parse_index_key(&entry)?, index_value(&cursor)?);
            let value_len = live.map_or(Ok(0), |live| self.value_len_of(key, revision, &live))?;
            let bytes = key.len() as u64 + u64::from(value_len);

            cursor.next()?;
            if live.is_some() && cursor.key().is_none_or(|next| order.stem(next) != key) {
                usage.keys += 1;
                usage.live_bytes += bytes;
            } else {
                usage.history_bytes += bytes;
            }
        }
        Ok(usage)
    }

    /// Up to `limit` revisions of a key, newest first, each with whether it is a tombstone. None is after `up_to`; 0
    /// or less means the current revision. Revisions that a compaction has made obsolete are left out, even before it
    /// removes them, so the history has every result. Errors: Io, Corrupt, Inconsistent.
    pub fn revisions(
        &self,
        key: &[u8],
        up_to: i64,
        limit: usize,
    ) -> Result<Vec<(Revision, bool)>, StoreError> {
        let (compacted, mut probe, mut revisions) = (self.compact_revision(), Vec::new(), Vec::new());
        let up_to = if up_to <= 0 { self.revision() } else { up_to };
        // An entry after `up_to` can make those before it obsolete.
        codec::index_key(&mut probe, key, self.end_of(up_to.max(compacted)));

        let mut cursor = self.seek_before(TreeId::Index, &probe)?;
        while revisions.len() < limit
            && let Some((found, revision)) = cursor.key().map(parse_index_key).transpose()?
            && found == key
        {
            let is_tombstone = codec::is_tombstone(&cursor)?;
            if revision.main <= up_to && !(is_tombstone && revision.main < compacted) {
                revisions.push((revision, is_tombstone));
            }
            if revision.main <= compacted {
                break;
            }
            cursor.prev()?;
        }
        Ok(revisions)
    }
}
