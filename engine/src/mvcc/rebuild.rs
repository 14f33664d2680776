//! Rebuilds the index and the lease attachments from the history alone: what an import needs.
//!
//! The result equals what the original transactions would have written. Entries that another part of the store could
//! not read are refused.

use super::codec::{self, RevisionKey, parse_pair};
use super::compact::{FINISHED, SCHEDULED};
use crate::error::StoreError;
use crate::mvcc_state::{COMPACT_REVISION, CURRENT_REVISION, Revision};
use crate::store::Store;
use crate::tree::versions::{self, ListKey, Version};
use crate::tree_id::TreeId;

/// The greatest revision and version that an import accepts. They leave room to count on from there.
const NUMBER_MAX: i64 = i64::MAX / 2;

/// The user key and the version of an entry of tree `Key`. Errors say what is wrong with the entry.
pub(crate) fn version_of<'p>(entry: &[u8], pair: &'p [u8]) -> Result<(&'p [u8], Version), &'static str> {
    let (revision, tombstone) = RevisionKey::parse(entry).ok_or("the key is not a revision")?;
    if !(1..=NUMBER_MAX).contains(&revision.main) || !(0..=i64::from(u32::MAX)).contains(&revision.sub) {
        return Err("the revision is out of range");
    }

    let (key, live, modified) = parse_pair(pair).ok_or("the value is not a key-value pair")?;
    if !tombstone {
        // An entry without a pair belongs to no key. It only raises the revision.
        if !pair.is_empty() && modified != revision.main {
            return Err("the pair has a different revision");
        }
        if !(0..=revision.main).contains(&live.create_revision) || !(0..=NUMBER_MAX).contains(&live.version) {
            return Err("the pair's numbers are out of range");
        }
        // Lists compute the length of a pair from its index entry.
        let value_len = live.value_len as usize;
        if pair.len() != codec::pair_len(key.len(), value_len, live.numbers(modified)) {
            return Err("the pair is not in etcd's encoding");
        }
    }
    Ok((key, (revision, (!tombstone).then_some(live))))
}

/// A version of a key in a form that can be sorted: the user key and the revision, and a list of that one version.
#[derive(Debug, Default)]
pub(crate) struct Record {
    pub(crate) key: Vec<u8>,
    pub(crate) value: Vec<u8>,
}

impl Record {
    pub(crate) fn set(&mut self, key: &[u8], version: Version) {
        key.clone_into(&mut self.key);
        versions::put_revision(version.0, &mut self.key);
        versions::begin(version, &mut self.value);
    }

    /// The inverse of [`Record::set`].
    pub(crate) fn parse<'r>(key: &'r [u8], value: &[u8]) -> (&'r [u8], Version) {
        let parsed = versions::split_revision(key).zip(versions::newest(value));
        parsed.map(|((key, _), version)| (key, version)).expect("a record that `set` has made")
    }
}

/// Receives an entry of tree `Index` or `LeaseKey`.
pub(crate) type Emit<'e> = &'e mut dyn FnMut(TreeId, &[u8], &[u8]) -> Result<(), StoreError>;

/// Turns versions, sorted by user key and revision, into the entries of trees `Index` and `LeaseKey`.
#[derive(Debug, Default)]
pub(crate) struct Indexer {
    /// The user key of the last version, and its open list.
    key: Vec<u8>,
    list: Vec<u8>,
    /// Buffers.
    next_list: Vec<u8>,
    entry: Vec<u8>,
}

impl Indexer {
    pub(crate) fn add(&mut self, key: &[u8], version: Version, emit: Emit<'_>) -> Result<(), StoreError> {
        if key != self.key {
            self.end(emit)?;
            key.clone_into(&mut self.key);
        }
        if versions::push(&self.list, version, &mut self.next_list) {
            emit(TreeId::Index, ListKey::closed(key, version.0).write(&mut self.entry), &self.list)?;
        }
        std::mem::swap(&mut self.list, &mut self.next_list);
        Ok(())
    }

    /// Ends a key after its last version.
    pub(crate) fn end(&mut self, emit: Emit<'_>) -> Result<(), StoreError> {
        let Some((_, live)) = versions::newest(&self.list) else { return Ok(()) };
        emit(TreeId::Index, ListKey::open(&self.key).write(&mut self.entry), &self.list)?;
        self.list.clear();

        let Some(live) = live.filter(|live| live.lease != 0) else { return Ok(()) };
        codec::lease_key(&mut self.entry, live.lease, &self.key);
        emit(TreeId::LeaseKey, &self.entry, b"")
    }
}

impl Store {
    /// Sets the counters for a history whose newest entry has the main revision `newest` (0 if it is empty), and for
    /// the compactions recorded in tree `Meta`. Errors: Inconsistent if such a record is malformed.
    pub(crate) fn set_history(&mut self, newest: i64) -> Result<(), StoreError> {
        let mut compacted = -1;
        for name in [SCHEDULED, FINISHED] {
            let Some(marker) = self.view().get(TreeId::Meta, name)? else { continue };
            compacted = compacted.max(compaction_in(name, &marker)?.unwrap_or(-1));
        }

        self.set_counter(CURRENT_REVISION, newest.max(compacted).max(0) as u64);
        self.set_counter(COMPACT_REVISION, (compacted + 1) as u64);
        Ok(())
    }

    /// Raises the revision of the newest entry by `by`, and marks everything before as compacted: etcd's
    /// `--bump-revision` with `--mark-compacted`. Only for a store that no member uses yet.
    pub(crate) fn bump_revision(&mut self, by: u64) -> Result<(), StoreError> {
        if by == 0 {
            return Ok(());
        }
        let last = self.view().last(TreeId::Key)?.key().and_then(RevisionKey::parse);
        let newest = last.map_or(0, |(revision, _)| revision.main);
        let refused = |problem| {
            StoreError::Inconsistent(format!("revision {newest} cannot be bumped by {by}: {problem}"))
        };
        let main = i64::try_from(by).map_or(i64::MAX, |by| newest.saturating_add(by));

        // An entry without a pair carries the revision. The index lists it as a put of the empty key.
        let entry = RevisionKey::new(Revision { main, sub: 0 }, false);
        let (key, version) = version_of(&entry, b"").map_err(refused)?;
        self.insert(TreeId::Key, &entry, b"")?;
        let (name, marker) = scheduled_compaction(main);
        self.insert(TreeId::Meta, name, &marker)?;

        let open = ListKey::open(key).to_vec();
        let old_list = self.view().get(TreeId::Index, &open)?.map(|list| list.to_vec()).unwrap_or_default();
        let mut list = Vec::new();
        if versions::push(&old_list, version, &mut list) {
            self.insert(TreeId::Index, &ListKey::closed(key, version.0).to_vec(), &old_list)?;
        }
        self.insert(TreeId::Index, &open, &list)?;
        self.set_history(main)
    }
}

/// The revision of the compaction that an entry of tree `Meta` records. None for other entries. Errors: Inconsistent.
pub(crate) fn compaction_in(name: &[u8], value: &[u8]) -> Result<Option<i64>, StoreError> {
    if ![SCHEDULED, FINISHED].contains(&name) {
        return Ok(None);
    }

    let (revision, _) = RevisionKey::parse(value)
        .filter(|(revision, _)| (0..=NUMBER_MAX).contains(&revision.main))
        .ok_or_else(|| codec::inconsistent(TreeId::Meta, "malformed revision", name))?;
    Ok(Some(revision.main))
}

/// The entry of tree `Meta` which records that everything before revision `main` is compacted.
pub(crate) fn scheduled_compaction(main: i64) -> (&'static [u8], RevisionKey) {
    (SCHEDULED, RevisionKey::new(Revision { main, sub: 0 }, false))
}
