//! Finds the keys that were created or deleted since an old revision. With them, a read at that revision can use the
//! sums of the index, which describe the current one.
//!
//! That takes a scan of the later history, which may cost more than it saves. So the read scans the index meanwhile,
//! and each leaf pays for a little of the history. Its cost is thus proportional to the shorter of the two scans.

use std::collections::BTreeMap;

use super::codec::{self, RevisionKey};
use crate::mvcc_state::Revision;
use crate::root::View;
use crate::tree::cursor::Cursor;
use crate::tree_id::TreeId;

/// The credit for a leaf of the index, in bytes of history.
const LEAF_CREDIT_BYTES: usize = 256;
/// The first leaves of a read earn a whole change each, since most old revisions are recent.
const FIRST_LEAVES: usize = 8;
/// The cost of a change besides its pair. It is mostly for the update of the map.
const CHANGE_COST_BYTES: usize = 2048;
/// The memory of a key in the map, besides its bytes.
const KEY_OVERHEAD_BYTES: usize = 64;

/// The scan of the history that a read does not see.
#[derive(Debug, Default)]
pub(super) struct Since<'a> {
    /// 1 for each key that is live only now, and -1 for each that was live only then.
    pub(super) weights: BTreeMap<Vec<u8>, i64>,
    /// Whether `weights` covers all changes.
    pub(super) is_complete: bool,
    has_failed: bool,
    cursor: Option<Cursor<'a>>,
    leaves: usize,
    credit_bytes: usize,
    held_bytes: usize,
}

impl<'a> Since<'a> {
    /// Reads as many of the changes from `first` on as one more leaf pays for. Records only keys that are `wanted`.
    pub(super) fn advance(&mut self, view: View<'a>, first: Revision, wanted: impl Fn(&[u8]) -> bool) {
        self.leaves += 1;
        self.credit_bytes += if self.leaves <= FIRST_LEAVES { CHANGE_COST_BYTES } else { LEAF_CREDIT_BYTES };

        // Each revision has a change, so a read of the distant past need not even begin.
        let revisions = usize::try_from(view.revision().saturating_sub(first.main)).unwrap_or(0);
        let is_due = self.cursor.is_some() || self.credit_bytes / CHANGE_COST_BYTES >= revisions;
        if is_due && !self.is_complete && !self.has_failed {
            self.has_failed = self.scan(view, first, wanted).is_none();
        }
    }

    /// None if the history is unreadable, or its keys take too much memory. The read then does without the sums.
    fn scan(&mut self, view: View<'a>, first: Revision, wanted: impl Fn(&[u8]) -> bool) -> Option<()> {
        if self.cursor.is_none() {
            self.cursor = view.seek(TreeId::Key, &RevisionKey::new(first, false)).ok();
        }
        let cursor = self.cursor.as_mut()?;

        while let Some(len) = cursor.value_len() {
            let Some(credit) = self.credit_bytes.checked_sub(CHANGE_COST_BYTES + len) else {
                return Some(());
            };
            self.credit_bytes = credit;

            let (_, is_tombstone) = RevisionKey::parse(cursor.key()?)?;
            let pair = cursor.value().ok()??;
            let (key, live, _) = codec::parse_pair(&pair)?;
            if wanted(key) {
                let weight = if is_tombstone { -1 } else { i64::from(live.version == 1) };
                // Creations and deletions of a key alternate, so the second cancels the first.
                if weight != 0 && self.weights.remove(key).is_none() {
                    self.weights.insert(key.to_vec(), weight);
                    self.held_bytes += KEY_OVERHEAD_BYTES + key.len();
                }
            }
            if self.held_bytes > view.scratch_bytes() {
                return None;
            }
            cursor.next().ok()?;
        }
        self.is_complete = true;
        Some(())
    }
}
