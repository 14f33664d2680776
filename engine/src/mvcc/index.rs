//! Reads the versions of keys from the lists in tree `Index`: of one key at a revision, or of all keys in order.

use super::codec::{RevisionKey, inconsistent};
use crate::error::StoreError;
use crate::page::value::Value;
use crate::revision::Revision;
use crate::root::View;
use crate::tree::cursor::Cursor;
use crate::tree::search::{Tree, TreeRoot};
use crate::tree::sums::inline_value;
use crate::tree::versions::{self, ListKey, Live, Version};
use crate::tree_id::TreeId;

/// A lookup of a closed list steps over this many entries before it searches.
const STEPS_BEFORE_SEARCH: usize = 2;

/// The error for a list that cannot be decoded.
#[cold]
pub(crate) fn malformed_list(key: &[u8]) -> StoreError {
    inconsistent(TreeId::Index, "malformed list of versions", key)
}

#[inline]
pub(crate) fn parse_list_key(entry: &[u8]) -> Result<ListKey<'_>, StoreError> {
    ListKey::parse(entry).ok_or_else(|| inconsistent(TreeId::Index, "malformed key", entry))
}

/// The entry at a cursor; None past an end.
#[inline]
pub(super) fn list_at<'c>(cursor: &'c Cursor<'_>) -> Result<Option<(ListKey<'c>, &'c [u8])>, StoreError> {
    let Some((entry, (leaf, i))) = cursor.key().zip(cursor.path().last()) else { return Ok(None) };
    Ok(Some((parse_list_key(entry)?, inline_value(leaf.page(), *i))))
}

/// Finds closed lists. It keeps its position, since the lookups of a walk are near each other.
#[derive(Debug, Default)]
pub(super) struct ClosedLists<'a> {
    /// At the first entry that is not less than the last lookup.
    cursor: Option<Cursor<'a>>,
    /// Whether each lookup has a greater key than the one before.
    is_ascending: bool,
    probe: Vec<u8>,
    /// The lookups that had to search the tree, until the caller takes the number.
    pub(super) searches: usize,
}

impl<'a> ClosedLists<'a> {
    pub(super) fn ascending() -> ClosedLists<'a> {
        ClosedLists { is_ascending: true, ..ClosedLists::default() }
    }

    /// The first list of a key that no change before `unseen` has closed, unless that is the open one.
    pub(super) fn find(
        &mut self,
        view: View<'a>,
        key: &[u8],
        unseen: Revision,
    ) -> Result<Option<(ListKey<'_>, &[u8])>, StoreError> {
        let cursor = match &mut self.cursor {
            Some(cursor) => {
                if !(self.is_ascending && step_to(cursor, key, unseen)?) {
                    self.searches += 1;
                    cursor.move_before(ListKey::closed(key, unseen).write(&mut self.probe))?;
                    cursor.next()?;
                }
                cursor
            }
            none => {
                none.insert(view.seek(TreeId::Index, ListKey::closed(key, unseen).write(&mut self.probe))?)
            }
        };
        Ok(list_at(cursor)?.filter(|(found, _)| found.closed_by.is_some() && found.key == key))
    }

    /// Whether the lookups have passed the last closed list.
    pub(super) fn is_exhausted(&self) -> bool {
        let entry = self.cursor.as_ref().filter(|_| self.is_ascending).and_then(Cursor::key);
        entry.and_then(ListKey::parse).is_some_and(|list| list.closed_by.is_none())
    }

    /// The newest version of a key before a change, given the key's open list.
    #[inline]
    pub(super) fn version_before(
        &mut self,
        view: View<'a>,
        (key, open): (&[u8], &[u8]),
        unseen: Revision,
    ) -> Result<Option<Version>, StoreError> {
        let search = |list: &[u8]| versions::before(list, unseen).ok_or_else(|| malformed_list(key));
        match search(open)? {
            None => self.find(view, key, unseen)?.map_or(Ok(None), |(_, closed)| search(closed)),
            found => Ok(found),
        }
    }
}

/// Advances a cursor by a few entries, until it is not before a closed list. Returns whether it got there.
fn step_to(cursor: &mut Cursor<'_>, key: &[u8], unseen: Revision) -> Result<bool, StoreError> {
    for _ in 0..=STEPS_BEFORE_SEARCH {
        match list_at(cursor)? {
            Some((ListKey { key: found, closed_by: Some(by) }, _)) if (found, by) < (key, unseen) => {
                cursor.next()?
            }
            _ => return Ok(true),
        }
    }
    Ok(false)
}

impl<'a> View<'a> {
    /// The open list of a key. `probe` is a buffer.
    pub(super) fn open_list(&self, key: &[u8], probe: &mut Vec<u8>) -> Result<Option<Value<'a>>, StoreError> {
        self.get(TreeId::Index, ListKey::open(key).write(probe))
    }

    /// The newest version of a key before a change. `probe` is a buffer.
    pub(super) fn version_before(
        &self,
        key: &[u8],
        unseen: Revision,
        probe: &mut Vec<u8>,
    ) -> Result<Option<Version>, StoreError> {
        let Some(open) = self.open_list(key, probe)? else { return Ok(None) };
        ClosedLists::default().version_before(*self, (key, &open), unseen)
    }

    /// The open list that a key had at a revision, given its present one. Empty if it had none.
    pub(crate) fn open_list_at(&self, key: &[u8], open: &[u8], revision: i64) -> Result<Vec<u8>, StoreError> {
        let unseen = self.end_of(revision);
        let mut closed = ClosedLists::default();
        let list = closed.find(*self, key, unseen)?.map_or(open, |(_, list)| list);

        let mut all = Vec::new();
        versions::decode(list, &mut all).ok_or_else(|| malformed_list(key))?;
        let mut rebuilt = Vec::new();
        for version in all.into_iter().take_while(|(at, _)| *at < unseen) {
            versions::push(&std::mem::take(&mut rebuilt), version, &mut rebuilt);
        }
        Ok(rebuilt)
    }
}

/// A decoded list.
pub(crate) struct List<'l> {
    pub(crate) name: ListKey<'l>,
    /// Oldest first, and never empty.
    pub(crate) versions: &'l [Version],
}

impl<'l> List<'l> {
    pub(crate) fn iter(&self) -> impl Iterator<Item = Indexed<'l>> {
        let following = self.versions[1..].iter().map(|(at, _)| Some(*at)).chain([self.name.closed_by]);
        let key = self.name.key;
        self.versions.iter().zip(following).map(move |(&(revision, live), next)| Indexed {
            key,
            revision,
            live,
            next,
        })
    }
}

/// A version in the index.
pub(crate) struct Indexed<'k> {
    pub(crate) key: &'k [u8],
    pub(crate) revision: Revision,
    /// None for a tombstone.
    pub(crate) live: Option<Live>,
    /// The next revision of the same key.
    pub(crate) next: Option<Revision>,
}

impl Indexed<'_> {
    pub(crate) fn is_obsolete(&self, compacted: i64) -> bool {
        versions::is_obsolete((self.revision, self.live), self.next, compacted)
    }

    pub(crate) fn history_key(&self) -> RevisionKey {
        RevisionKey::new(self.revision, self.live.is_none())
    }
}

/// Passes the lists to `each`, ordered by user key and then by age, until it returns false. Begins at `key`, without
/// those of its lists that were closed by `revision` or earlier.
pub(crate) fn scan_lists<'a>(
    (tree, root): (Tree<'a>, &'a TreeRoot),
    (key, revision): (&[u8], Revision),
    mut each: impl FnMut(List<'_>) -> bool,
) -> Result<(), StoreError> {
    let start = ListKey::closed(key, revision).to_vec();
    let mut closed = Cursor::at_or_after(tree, root, &start)?;
    if closed.key() == Some(&start) {
        closed.next()?;
    }
    let mut open = Cursor::at_or_after(tree, root, &ListKey::open(key).to_vec())?;
    let mut decoded = Vec::new();

    while let Some(newest) = list_at(&open)? {
        let older =
            list_at(&closed)?.filter(|(name, _)| name.closed_by.is_some() && name.key <= newest.0.key);
        let (name, list) = older.unwrap_or(newest);
        versions::decode(list, &mut decoded).ok_or_else(|| malformed_list(name.key))?;
        if !each(List { name, versions: &decoded }) {
            break;
        }
        if older.is_some() { closed.next()? } else { open.next()? }
    }
    Ok(())
}

/// Passes each live key with its newest put to `each`, in order.
pub(crate) fn scan_live<'a>(
    (tree, root): (Tree<'a>, &'a TreeRoot),
    mut each: impl FnMut(&[u8], Revision, Live),
) -> Result<(), StoreError> {
    let mut cursor = Cursor::at_or_after(tree, root, &ListKey::open(b"").to_vec())?;
    while let Some((name, list)) = list_at(&cursor)? {
        if let (revision, Some(live)) = versions::newest(list).ok_or_else(|| malformed_list(name.key))? {
            each(name.key, revision, live);
        }
        cursor.next()?;
    }
    Ok(())
}
