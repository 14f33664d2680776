//! The entries of tree `Index`: lists of the versions of a user key.
//!
//! Each user key has one *open* list, which has its newest versions. A change that does not [`continue`](continues)
//! that list *closes* it, and begins a new one. All closed lists sort before all open ones. So a range of keys costs
//! the same however many versions they have.
//!
//! Where a list ends depends only on two neighbouring versions. So members with the same history have the same
//! entries, whenever they have compacted it.
//!
//! A list has its newest version first. Most reads decode only that one, and a compaction just truncates the list.
//! Decoders return None for malformed bytes, and never panic.

use crate::page::link::Sizes;
use crate::page::order::REVISION_BYTES;
use crate::page::{VALUE_INLINE_MAX, varint};
use crate::revision::Revision;

/// The first byte of an entry's key.
const CLOSED: u8 = 0;
const OPEN: u8 = 1;
/// The bytes of an entry's key beside the user key.
pub(crate) const KEY_OVERHEAD_BYTES: usize = 1 + REVISION_BYTES;

/// The most puts in a list.
const PUTS_MAX: i64 = 16;

// The low bits of the number that has the length of a value.
const HAS_SUB: u64 = 1;
const HAS_LEASE: u64 = 2;
const FLAG_BITS: u32 = 2;

const _: () = {
    // Revisions and versions take up to 9 bytes, a sub revision and a length 5, and a lease 10.
    let list_bytes_max = (9 + 5) + (9 + 9) + PUTS_MAX as usize * (9 + 5 + 5 + 10);
    assert!(list_bytes_max <= VALUE_INLINE_MAX, "a list is never a large value");
};

/// What the index knows about a put.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Live {
    pub(crate) create_revision: i64,
    pub(crate) version: i64,
    pub(crate) lease: i64,
    pub(crate) value_len: u32,
}

impl Live {
    /// The numbers of the put's pair, given its main revision.
    pub(crate) fn numbers(&self, modified: i64) -> [i64; 4] {
        [self.create_revision, modified, self.version, self.lease]
    }

    /// Whether the next put of the key begins a new list.
    pub(crate) fn fills_list(&self) -> bool {
        self.version % PUTS_MAX == 0
    }
}

/// A change of a key: its revision, and None in place of a put for a tombstone.
pub(crate) type Version = (Revision, Option<Live>);

/// The key of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ListKey<'k> {
    pub(crate) key: &'k [u8],
    /// The change that has closed the list; None for the open one.
    pub(crate) closed_by: Option<Revision>,
}

impl<'k> ListKey<'k> {
    pub(crate) fn open(key: &'k [u8]) -> ListKey<'k> {
        ListKey { key, closed_by: None }
    }

    pub(crate) fn closed(key: &'k [u8], by: Revision) -> ListKey<'k> {
        ListKey { key, closed_by: Some(by) }
    }

    /// Sorts before all closed lists of a user key, and after those of smaller keys.
    pub(crate) fn before_closed(key: &'k [u8]) -> ListKey<'k> {
        ListKey::closed(key, Revision::default())
    }

    /// Replaces the content of a buffer with the encoded key.
    #[inline]
    pub(crate) fn write(self, buffer: &mut Vec<u8>) -> &[u8] {
        buffer.clear();
        buffer.reserve(self.key.len() + KEY_OVERHEAD_BYTES);
        buffer.push(if self.closed_by.is_some() { CLOSED } else { OPEN });
        buffer.extend_from_slice(self.key);
        put_revision(self.closed_by.unwrap_or_default(), buffer);
        buffer
    }

    pub(crate) fn to_vec(self) -> Vec<u8> {
        let mut buffer = Vec::new();
        self.write(&mut buffer);
        buffer
    }

    /// Decodes the key of an entry, or a separator.
    #[inline]
    pub(crate) fn parse(entry: &'k [u8]) -> Option<ListKey<'k>> {
        match split_revision(entry)? {
            ([CLOSED, key @ ..], by) => Some(ListKey::closed(key, by)),
            ([OPEN, key @ ..], Revision { main: 0, sub: 0 }) => Some(ListKey::open(key)),
            _ => None,
        }
    }
}

/// Appends a revision so that its bytes sort as it does.
#[inline]
pub(crate) fn put_revision(revision: Revision, out: &mut Vec<u8>) {
    let sub = u32::try_from(revision.sub).expect("a transaction makes fewer than 2^32 changes");
    out.extend_from_slice(&revision.main.to_be_bytes());
    out.extend_from_slice(&sub.to_be_bytes());
}

/// Splits off the revision that [`put_revision`] has appended.
#[inline]
pub(crate) fn split_revision(bytes: &[u8]) -> Option<(&[u8], Revision)> {
    let (rest, sub) = bytes.split_last_chunk()?;
    let (rest, main) = rest.split_last_chunk()?;
    Some((rest, Revision { main: i64::from_be_bytes(*main), sub: u32::from_be_bytes(*sub).into() }))
}

/// Whether a change belongs to the same list as the previous change of its key.
pub(crate) fn continues(previous: Option<Live>, next: Option<Live>) -> bool {
    match (previous, next) {
        (None, _) => false,
        (Some(_), None) => true,
        (Some(previous), Some(next)) => {
            !previous.fills_list()
                && next.create_revision == previous.create_revision
                && next.version == previous.version.wrapping_add(1)
        }
    }
}

/// Decodes a list, newest version first.
struct Reader<'l> {
    rest: &'l [u8],
    /// The last put that was read, with its main revision.
    newer: Option<(i64, Live)>,
}

impl<'l> Reader<'l> {
    /// Returns the newest version, and the reader of the others.
    #[inline]
    fn start(list: &'l [u8]) -> Option<(Version, Reader<'l>)> {
        let mut reader = Reader { rest: list, newer: None };
        let newest = match reader.number()? {
            0 => reader.put()?,
            main => (Revision { main, sub: reader.sub()? }, None),
        };
        Some((newest, reader))
    }

    #[inline]
    fn number(&mut self) -> Option<i64> {
        varint::take(&mut self.rest).map(|number| number as i64)
    }

    fn sub(&mut self) -> Option<i64> {
        self.number().filter(|sub| u32::try_from(*sub).is_ok())
    }

    #[inline]
    fn put(&mut self) -> Option<Version> {
        let (main, mut live) = match self.newer {
            Some((main, newer)) => {
                (main.wrapping_sub(self.number()?), Live { version: newer.version.wrapping_sub(1), ..newer })
            }
            None => {
                let live =
                    Live { create_revision: self.number()?, version: self.number()?, ..Live::default() };
                (live.create_revision.wrapping_add(self.number()?), live)
            }
        };

        let flagged = varint::take(&mut self.rest)?;
        live.value_len = u32::try_from(flagged >> FLAG_BITS).ok()?;
        let sub = if flagged & HAS_SUB != 0 { self.sub()? } else { 0 };
        if flagged & HAS_LEASE != 0 {
            live.lease = self.number()?;
        }
        self.newer = Some((main, live));
        Some((Revision { main, sub }, Some(live)))
    }
}

/// Encodes a put. `distance` gives its main revision, and `lease` is the one that it need not repeat.
#[inline]
fn encode_put(distance: i64, sub: i64, live: Live, lease: i64, out: &mut Vec<u8>) {
    let flags = (u64::from(sub != 0) * HAS_SUB) | (u64::from(live.lease != lease) * HAS_LEASE);
    varint::put(distance as u64, out);
    varint::put(u64::from(live.value_len) << FLAG_BITS | flags, out);
    if flags & HAS_SUB != 0 {
        varint::put(sub as u64, out);
    }
    if flags & HAS_LEASE != 0 {
        varint::put(live.lease as u64, out);
    }
}

/// Replaces the content of `out` with a list of one version.
pub(crate) fn begin((revision, live): Version, out: &mut Vec<u8>) {
    out.clear();
    let Some(live) = live else {
        varint::put(revision.main as u64, out);
        return varint::put(revision.sub as u64, out);
    };
    out.push(0);
    varint::put(live.create_revision as u64, out);
    varint::put(live.version as u64, out);
    encode_put(revision.main.wrapping_sub(live.create_revision), revision.sub, live, 0, out);
}

/// Replaces the content of `out` with a key's open list after a change. `list` is the one before, or empty for a new
/// key. Returns whether the change closes that list.
pub(crate) fn push(list: &[u8], change: Version, out: &mut Vec<u8>) -> bool {
    begin(change, out);
    let continued = Reader::start(list).filter(|((_, previous), _)| continues(*previous, change.1));
    let Some(((at, Some(previous)), older)) = continued else { return !list.is_empty() };

    match change {
        (_, None) => out.extend_from_slice(&list[1..]),
        (revision, Some(live)) => {
            encode_put(revision.main.wrapping_sub(at.main), at.sub, previous, live.lease, out);
            out.extend_from_slice(older.rest);
        }
    }
    false
}

#[inline]
pub(crate) fn newest(list: &[u8]) -> Option<Version> {
    Reader::start(list).map(|(newest, _)| newest)
}

/// The newest version before a change. `Some(None)` if the list has only later ones.
#[inline]
pub(crate) fn before(list: &[u8], unseen: Revision) -> Option<Option<Version>> {
    let (mut version, mut reader) = Reader::start(list)?;
    while version.0 >= unseen {
        if reader.rest.is_empty() {
            return Some(None);
        }
        version = reader.put()?;
    }
    Some(Some(version))
}

/// Whether a key was live just before a change, if the first bytes of its open list show that.
#[inline]
pub(crate) fn was_live(list: &[u8], unseen: Revision) -> Option<bool> {
    let mut reader = Reader { rest: list, newer: None };
    let main = reader.number()?;
    if main != 0 && (Revision { main, sub: reader.sub()? }) < unseen {
        return Some(false);
    }
    (reader.number()? < unseen.main).then_some(true)
}

/// Replaces the content of `out` with all versions, oldest first.
pub(crate) fn decode(list: &[u8], out: &mut Vec<Version>) -> Option<()> {
    let (newest, mut reader) = Reader::start(list)?;
    out.clear();
    out.push(newest);
    while !reader.rest.is_empty() {
        out.push(reader.put()?);
    }
    out.reverse();
    out.is_sorted_by(|older, newer| older.0 < newer.0).then_some(())
}

/// Whether a compaction removes a version. `next` is the following change of its key.
pub(crate) fn is_obsolete((revision, live): Version, next: Option<Revision>, compacted: i64) -> bool {
    next.is_some_and(|next| next.main <= compacted) || live.is_none() && revision.main < compacted
}

/// The length to which a compaction truncates a list. 0 if all its versions are obsolete.
pub(crate) fn compacted_len(list: &[u8], closed_by: Option<Revision>, compacted: i64) -> Option<usize> {
    let (mut version, mut reader) = Reader::start(list)?;
    if is_obsolete(version, closed_by, compacted) {
        return Some(0);
    }
    while version.0.main > compacted && !reader.rest.is_empty() {
        version = reader.put()?;
    }
    Some(list.len() - reader.rest.len())
}

/// What an entry adds to the number of live keys and to the sizes. `key_start` are the first bytes of its key.
#[inline]
pub(crate) fn sums(key_start: &[u8], key_len: usize, list: &[u8]) -> Option<(i64, Sizes)> {
    let user_key_len = key_len.checked_sub(KEY_OVERHEAD_BYTES).filter(|_| list.len() <= VALUE_INLINE_MAX)?;
    let size = |(_, live): Version| user_key_len as u64 + live.map_or(0, |live| u64::from(live.value_len));

    let (newest, mut reader) = Reader::start(list)?;
    let is_live = key_start.first() == Some(&OPEN) && newest.1.is_some();
    let mut sizes = Sizes { total: size(newest), live: if is_live { size(newest) } else { 0 } };
    while !reader.rest.is_empty() {
        sizes.total += size(reader.put()?);
    }
    Some((is_live.into(), sizes))
}
