//! Decodes the index of formats 2 and 3, as `docs/format.md` specifies it under "Older formats".

use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::file::source::Source;
use crate::mvcc::codec::{RevisionKey, inconsistent};
use crate::page::order::Order;
use crate::page::varint;
use crate::tree::cursor::Cursor;
use crate::tree::search::{Tree, TreeRoot};
use crate::tree::versions::{Live, Version, split_revision};
use crate::tree_id::TreeId;

/// Stands for the length of a value in an entry of format 2. No value is this long.
pub(crate) const UNKNOWN_LEN: u32 = u32::MAX;

/// The first byte of a value is below this for a put.
const KIND_TOMBSTONE_MIN: u8 = 2;
const KIND_MAX: u8 = 3;
/// These bits of the last byte say how many bytes the length of the value has.
const WIDTH_MASK: u8 = 7;

/// The user key and the version of an entry.
pub(crate) fn parse<'k>(entry: &'k [u8], value: &[u8]) -> Result<(&'k [u8], Version), StoreError> {
    let parsed = split_revision(entry).filter(|(_, revision)| revision.main > 0).zip(parse_value(value));
    let ((key, revision), live) =
        parsed.ok_or_else(|| inconsistent(TreeId::Index, "malformed entry", entry))?;
    Ok((key, (revision, live)))
}

fn parse_value(value: &[u8]) -> Option<Option<Live>> {
    let (&kind, mut rest) = value.split_first()?;
    if kind >= KIND_TOMBSTONE_MIN {
        return (kind <= KIND_MAX).then_some(None);
    }

    let mut number = || varint::take(&mut rest).map(|number| number as i64);
    let mut live =
        Live { create_revision: number()?, version: number()?, lease: number()?, value_len: UNKNOWN_LEN };
    if let Some((widths, lengths)) = rest.split_last() {
        let bytes = lengths.get(..usize::from(widths & WIDTH_MASK))?;
        live.value_len = bytes.iter().rev().fold(0, |len, byte| len << 8 | u32::from(*byte));
    }
    Some(Some(live))
}

/// The part of a value that the sums cover: all but the lengths that format 3 has added.
pub(crate) fn summed_part(value: &[u8]) -> Option<&[u8]> {
    let (&kind, mut rest) = value.split_first()?;
    if kind < KIND_TOMBSTONE_MIN {
        // The revision of its creation, its version and its lease.
        for _ in 0..3 {
            varint::take(&mut rest)?;
        }
    }
    Some(&value[..value.len() - rest.len()])
}

/// Passes each version to `each` in order, with its user key, and whether it is the newest of that key.
pub(super) fn scan(
    source: &Source,
    index: &TreeRoot,
    mut each: impl FnMut(&[u8], Version, bool) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let tree = Tree::new(source, TreeId::Index).with_mode(ReadMode::SinglePass);
    let mut cursor = Cursor::at_or_after(tree, index, b"")?;
    while let Some(entry) = cursor.key_value()? {
        let (key, version) = parse(&entry, &cursor.value()?.unwrap_or_default())?;
        cursor.next()?;
        each(key, version, cursor.key().is_none_or(|next| Order::KeyThenRevision.stem(next) != key))?;
    }
    Ok(())
}

/// Like [`crate::mvcc::current_revisions`].
pub(crate) fn current_revisions(
    source: &Source,
    index: &TreeRoot,
    each: &mut impl FnMut(&[u8], &[u8]),
) -> Result<(), StoreError> {
    scan(source, index, |key, (revision, live), is_newest| {
        if is_newest && live.is_some() {
            each(key, &RevisionKey::new(revision, false));
        }
        Ok(())
    })
}
