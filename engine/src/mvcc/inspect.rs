//! Decodes the trees of revisions for tools that inspect a file.

use super::codec::{RevisionKey, is_tombstone};
use super::read::parse_index_key;
use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::file::source::Source;
use crate::mvcc_state::Revision;
use crate::tree::cursor::Cursor;
use crate::tree::search::{Tree, TreeRoot};
use crate::tree_id::TreeId;

/// Decodes a key of bucket `key`: the revision, and whether the entry is a tombstone.
pub fn parse_revision_key(key: &[u8]) -> Option<(Revision, bool)> {
    RevisionKey::parse(key)
}

/// Calls `each` with every live user key, and the key in tree `Key` of its current value. Reads only the index.
pub(crate) fn current_revisions(
    source: &Source,
    index: &TreeRoot,
    each: &mut impl FnMut(&[u8], &[u8]),
) -> Result<(), StoreError> {
    let tree = Tree::new(source, TreeId::Index).with_mode(ReadMode::SinglePass);
    let mut cursor = Cursor::at_or_after(tree, index, b"")?;
    while let Some(entry) = cursor.key_value()? {
        let (key, revision) = parse_index_key(&entry)?;
        let live = !is_tombstone(&cursor)?;
        cursor.next()?;
        if live && cursor.key().map(parse_index_key).transpose()?.is_none_or(|(next, _)| next != key) {
            each(key, &RevisionKey::new(revision, false));
        }
    }
    Ok(())
}
