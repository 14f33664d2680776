//! Scans of the history and the index that begin at any position and copy nothing. With them, a reader handles a
//! revision of any size in steps.

use bytes::Bytes;

use super::Change;
use super::codec::{self, RevisionKey, inconsistent};
use super::index::scan_lists;
use crate::error::StoreError;
use crate::mvcc_state::Revision;
use crate::root::View;
use crate::tree_id::TreeId;

/// A [`Change`] that borrows its bytes.
#[derive(Debug, Clone, Copy)]
pub struct ChangeRef<'a> {
    /// The revision of the change.
    pub revision: Revision,
    /// Whether the change deleted the key.
    pub deleted: bool,
    /// The user key.
    pub key: &'a [u8],
    /// The stored mvccpb.KeyValue. That of a deletion has only the key.
    pub kv: &'a [u8],
}

impl ChangeRef<'_> {
    /// Whether the change is a put of a key that was not live.
    pub fn creates_key(&self) -> bool {
        !self.deleted
            && codec::parse_pair(self.kv).is_some_and(|(_, live, modified)| live.create_revision == modified)
    }

    /// Copies the change into a buffer that it shares with no other.
    pub fn to_change(&self) -> Change {
        let kv = Bytes::copy_from_slice(self.kv);
        let key = match codec::key_of_pair(&kv).filter(|key| key.len() == self.key.len()) {
            Some(key) => kv.slice(key),
            None => Bytes::copy_from_slice(self.key),
        };
        Change { revision: self.revision, deleted: self.deleted, key, kv }
    }
}

impl Change {
    /// Borrows the change.
    pub fn as_ref(&self) -> ChangeRef<'_> {
        ChangeRef { revision: self.revision, deleted: self.deleted, key: &self.key, kv: &self.kv }
    }
}

impl View<'_> {
    /// Passes the changes from `first` to `last` to `each`, in order, until it returns false. Changes that a
    /// compaction has removed are missing, without an error.
    pub fn scan_changes(
        &self,
        first: Revision,
        last: Revision,
        each: &mut dyn FnMut(ChangeRef<'_>) -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        let mut cursor = self.seek(TreeId::Key, &RevisionKey::new(first, false))?;
        while let Some(entry) = cursor.key() {
            let (revision, deleted) = parse_revision(entry)?;
            if revision > last {
                break;
            }

            let kv = cursor.value()?.unwrap_or_default();
            let key =
                codec::key_of_pair(&kv).ok_or_else(|| inconsistent(TreeId::Key, "malformed pair", entry))?;
            if !each(ChangeRef { revision, deleted, key: &kv[key], kv: &kv })? || revision == last {
                break;
            }
            cursor.next()?;
        }
        Ok(())
    }

    /// The sub revision of the last change of a transaction. None if the history has no change of it.
    pub fn last_sub(&self, main: i64) -> Result<Option<i64>, StoreError> {
        let cursor =
            self.seek_before(TreeId::Key, &RevisionKey::new(Revision { main, sub: i64::MAX }, false))?;
        let last = cursor.key().map(parse_revision).transpose()?;
        Ok(last.filter(|(last, _)| last.main == main).map(|(last, _)| last.sub))
    }

    /// Passes the key and revision of each change to `each`, ordered by key and then by revision, until it returns
    /// false. Begins at `key` and `revision`.
    pub fn scan_index(
        &self,
        key: &[u8],
        revision: Revision,
        each: &mut dyn FnMut(&[u8], Revision) -> bool,
    ) -> Result<(), StoreError> {
        scan_lists(self.tree(TreeId::Index), (key, revision), |list| {
            let mut wanted =
                list.iter().skip_while(|version| version.revision < revision && version.key == key);
            wanted.all(|version| each(version.key, version.revision))
        })
    }
}

fn parse_revision(entry: &[u8]) -> Result<(Revision, bool), StoreError> {
    RevisionKey::parse(entry).ok_or_else(|| inconsistent(TreeId::Key, "malformed key", entry))
}
