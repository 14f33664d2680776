//! Answers from the index about the space that keys take, and about the revisions of one key. No value is read.

use super::KeyRange;
use crate::error::StoreError;
use crate::page::link::Sizes;
use crate::revision::Revision;
use crate::root::View;
use crate::tree::versions::ListKey;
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

impl Usage {
    fn of(keys: i64, sizes: Sizes) -> Usage {
        Usage {
            keys: keys as u64,
            live_bytes: sizes.live,
            history_bytes: sizes.total.saturating_sub(sizes.live),
        }
    }
}

impl View<'_> {
    /// The usage of a range at the current revision. It takes four descents. Errors: Io, Corrupt.
    pub fn usage(&self, range: KeyRange<'_>) -> Result<Usage, StoreError> {
        let after_start = [range.start, &[0]].concat();
        let end = Some(range.end.unwrap_or(&after_start)).filter(|end| !end.is_empty());
        let sums = |from: ListKey<'_>, to: Option<ListKey<'_>>| {
            self.sums(TreeId::Index, Some(&from.to_vec()), to.map(ListKey::to_vec).as_deref())
        };

        let closed_end = end.map_or(ListKey::open(b""), ListKey::before_closed);
        let closed = sums(ListKey::before_closed(range.start), Some(closed_end))?;
        let open = sums(ListKey::open(range.start), end.map(ListKey::open))?;
        Ok(Usage::of(open.live, open.sizes.plus(closed.sizes)))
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
        let mut unseen = self.end_of(up_to.max(compacted));
        while revisions.len() < limit
            && let Some((revision, live)) = self.version_before(key, unseen, &mut probe)?
        {
            let is_tombstone = live.is_none();
            if revision.main <= up_to && !(is_tombstone && revision.main < compacted) {
                revisions.push((revision, is_tombstone));
            }
            if revision.main <= compacted {
                break;
            }
            unseen = revision;
        }
        Ok(revisions)
    }
}
