//! Rebuilds the index and the lease attachments from the history alone: what an import needs.
//!
//! The result equals what the original transactions would have written. Entries that another part of the store could
//! not read are refused.

use super::codec::{self, Live, RevisionKey, parse_pair};
use super::compact::{FINISHED, SCHEDULED};
use crate::error::StoreError;
use crate::mvcc_state::{COMPACT_REVISION, CURRENT_REVISION, Revision};
use crate::store::Store;
use crate::tree_id::TreeId;

/// The greatest revision and version that an import accepts. They leave room to count on from there.
const NUMBER_MAX: i64 = i64::MAX / 2;

/// Writes the index entry for an entry of tree `Key`: its key into `record`, its value into `index_value`. Returns
/// the main revision. Errors say what is wrong with the entry.
pub(crate) fn index_record(
    entry: &[u8],
    pair: &[u8],
    record: &mut Vec<u8>,
    index_value: &mut Vec<u8>,
) -> Result<i64, &'static str> {
    let (revision, tombstone) = RevisionKey::parse(entry).ok_or("the key is not a revision")?;
    if !(1..=NUMBER_MAX).contains(&revision.main) || !(0..=i64::from(u32::MAX)).contains(&revision.sub) {
        return Err("the revision is out of range");
    }

    let (key, live, modified) = parse_pair(pair).ok_or("the value is not a key-value pair")?;
    if tombstone {
        codec::encode_index_tombstone(None, index_value);
    } else {
        // An entry without a pair belongs to no key. It only raises the revision.
        if !pair.is_empty() && modified != revision.main {
            return Err("the pair has a different revision");
        }
        if !(0..=revision.main).contains(&live.create_revision) || !(0..=NUMBER_MAX).contains(&live.version) {
            return Err("the pair's numbers are out of range");
        }
        // Lists compute the length of a pair from its index entry.
        let value_len = live.value_len.unwrap_or_default() as usize;
        if pair.len() != codec::pair_len(key.len(), value_len, live.numbers(modified)) {
            return Err("the pair is not in etcd's encoding");
        }
        live.encode(None, index_value);
    }

    codec::index_key(record, key, revision);
    Ok(revision.main)
}

/// The user key of a record made by [`index_record`], and whether it is a put.
pub(crate) fn indexed<'r>(record: &'r [u8], index_value: &[u8]) -> (&'r [u8], bool) {
    let (key, _) = codec::parse_index_key(record).expect("a record that index_record made");
    (key, Live::parse(index_value).expect("a value that index_record made").is_some())
}

/// Fills tree `Index` from sorted records, and reports the lease attachments.
#[derive(Debug, Default)]
pub(crate) struct Indexer {
    /// The user key of the last record, and its data if it was a put.
    key: Vec<u8>,
    live: Option<Live>,
    value: Vec<u8>,
}

impl Indexer {
    /// Adds a record made by [`index_record`]. Calls `attached` with new keys for tree `LeaseKey`.
    pub(crate) fn add<E: From<StoreError>>(
        &mut self,
        store: &mut Store,
        record: &[u8],
        index_value: &[u8],
        attached: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let (key, _) = codec::parse_index_key(record).expect("a record that index_record made");
        let live = Live::parse(index_value).expect("a value that index_record made");
        if key != self.key {
            self.end(attached)?;
            self.key.clear();
            self.key.extend_from_slice(key);
        }

        match live {
            Some(live) => live.encode(self.live, &mut self.value),
            None => codec::encode_index_tombstone(self.live, &mut self.value),
        }
        self.live = live;
        Ok(store.insert(TreeId::Index, record, &self.value)?)
    }

    /// Ends a key after its last record: reports its attachment, if the newest version has a lease.
    pub(crate) fn end<E>(&mut self, mut attached: impl FnMut(&[u8]) -> Result<(), E>) -> Result<(), E> {
        if let Some(Live { lease, .. }) = self.live
            && lease != 0
        {
            let mut buffer = Vec::with_capacity(8 + self.key.len());
            codec::lease_key(&mut buffer, lease, &self.key);
            attached(&buffer)?;
        }
        self.live = None;
        Ok(())
    }
}

impl Store {
    /// Sets the counters for a history whose newest entry has the main revision `newest` (0 if it is empty), and for
    /// the compactions recorded in tree `Meta`. Errors: Inconsistent if such a record is malformed.
    pub(crate) fn set_history(&mut self, newest: i64) -> Result<(), StoreError> {
        let mut compacted = -1;
        for name in [SCHEDULED, FINISHED] {
            let Some(marker) = self.view().get(TreeId::Meta, name)? else { continue };
            let (revision, _) = RevisionKey::parse(&marker)
                .filter(|(revision, _)| (0..=NUMBER_MAX).contains(&revision.main))
                .ok_or_else(|| codec::inconsistent(TreeId::Meta, "malformed revision", name))?;
            compacted = compacted.max(revision.main);
        }

        self.set_counter(CURRENT_REVISION, newest.max(compacted).max(0) as u64);
        self.set_counter(COMPACT_REVISION, (compacted + 1) as u64);
        Ok(())
    }
}

/// The key of an entry that raises the revision to `main`, and the record in tree `Meta` that everything before it is
/// compacted.
pub(crate) fn bump_revision(main: i64) -> (Vec<u8>, (&'static [u8], Vec<u8>)) {
    let key = RevisionKey::new(Revision { main, sub: 0 }, false).to_vec();
    (key.clone(), (SCHEDULED, key))
}
