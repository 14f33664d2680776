//! Writes: a transaction is a list of changes that share one main revision.
//!
//! Each change writes its pair, its index entry and its lease attachment together. A put costs the same whether its
//! key has two versions or a million. A transaction without changes leaves the revision as it is.

use super::codec::{self, Pair, RevisionKey, inconsistent};
use super::index::malformed_list;
use super::{Change, KeyRange};
use crate::error::StoreError;
use crate::mvcc_state::{CURRENT_REVISION, Revision, TxnBuffers};
use crate::page::VALUE_INLINE_MAX;
use crate::page::value::{VALUE_MAX, Value};
use crate::root::View;
use crate::store::Store;
use crate::tree::versions::{self, ListKey, Live};
use crate::tree_id::TreeId;

/// A delete copies this many keys, or this many bytes of them, before it writes their tombstones.
const BATCH_KEYS: usize = 1024;
const BATCH_BYTES: usize = 256 << 10;

/// Some live keys of a range, and the one after them.
type KeyBatch = (Vec<Vec<u8>>, Option<Vec<u8>>);

/// A transaction. Dropping it ends it; the revision advances if the transaction has changes.
#[derive(Debug)]
pub struct Txn<'s> {
    store: &'s mut Store,
    /// The main revision of its changes.
    main: i64,
    /// The number of its changes. A fork does not keep the changes themselves.
    count: i64,
    changes: Vec<Change>,
}

impl Store {
    /// Begins a transaction. Its changes get the main revision current + 1, and subs from 0.
    pub fn txn(&mut self) -> Txn<'_> {
        self.txn_after(Vec::new())
    }

    /// Like [`Store::txn`], but [`Txn::end`] returns its changes after these, which saves an allocation.
    pub fn txn_after(&mut self, changes: Vec<Change>) -> Txn<'_> {
        let main = self.view().revision() + 1;
        Txn { store: self, main, count: 0, changes }
    }
}

impl Txn<'_> {
    /// The store as the transaction sees it, with its own writes.
    pub fn view(&self) -> View<'_> {
        self.store.view()
    }

    /// The revision for the response header: that of the changes, or the current one while there are none.
    pub fn revision(&self) -> i64 {
        if self.count == 0 { self.main - 1 } else { self.main }
    }

    /// Writes a new version of a key. Attaches the key to `lease`, or to none if it is 0, and detaches it from its
    /// old lease.
    pub fn put(&mut self, key: &[u8], value: &[u8], lease: i64) -> Result<(), StoreError> {
        let mut buffers = std::mem::take(&mut self.store.mvcc.buffers);
        let done = self.put_with(&mut buffers, key, value, lease);
        self.store.mvcc.buffers = buffers;
        done.and_then(|()| self.store.spill_if_due())
    }

    fn put_with(
        &mut self,
        buffers: &mut TxnBuffers,
        key: &[u8],
        value: &[u8],
        lease: i64,
    ) -> Result<(), StoreError> {
        let main = self.main;
        let (old_lease, live) =
            self.index(buffers, key, |old| next_version(key, old, main, value.len(), lease).map(Some))?;
        let live = live.expect("the change is a put");

        let (kv, key) = Pair { key, value, modified: main, live }.encode(&mut buffers.chunks);
        let change = Change { revision: self.next_revision(), deleted: false, key, kv };
        self.write(buffers, change, (old_lease, lease))
    }

    /// Adds the next change to the index. `decide` gets the key's newest put if it is live, and returns the new one,
    /// or None for a tombstone. Returns the key's old lease, and that result.
    fn index(
        &mut self,
        buffers: &mut TxnBuffers,
        key: &[u8],
        decide: impl FnOnce(Option<Live>) -> Result<Option<Live>, StoreError>,
    ) -> Result<(i64, Option<Live>), StoreError> {
        let revision = self.next_revision();
        let TxnBuffers { key: entry, value, closed, .. } = buffers;
        closed.clear();

        let updated =
            self.store.update(TreeId::Index, ListKey::open(key).write(entry), value, |list, value| {
                let old = match list {
                    [] => None,
                    _ => versions::newest(list).ok_or_else(|| malformed_list(key))?.1,
                };
                let live = decide(old)?;
                if versions::push(list, (revision, live), value) {
                    closed.extend_from_slice(list);
                }
                Ok((old.map_or(0, |old| old.lease), live))
            });
        // After an error, this change has written nothing, but the changes before it have.
        let decided = updated.inspect_err(|error| self.stop_if(self.count > 0, error))?;

        if !closed.is_empty() {
            let inserted =
                self.store.insert(TreeId::Index, ListKey::closed(key, revision).write(entry), closed);
            inserted.inspect_err(|error| self.stop_if(true, error))?;
        }
        Ok(decided)
    }

    /// Stops the batch after an error if a part of the transaction is written: that part must not be published.
    fn stop_if(&self, part_is_written: bool, error: &StoreError) {
        if part_is_written {
            self.store.state.source.stop_batch(error);
        }
    }

    /// Deletes the live keys of the range, in key order. Returns how many there were.
    pub fn delete_range(&mut self, range: KeyRange<'_>) -> Result<i64, StoreError> {
        let (before, mut resume_at) = (self.count, None::<Vec<u8>>);
        loop {
            let start = resume_at.as_deref().unwrap_or(range.start);
            let found = self.live_keys(KeyRange { start, ..range });
            let (keys, next) = found.inspect_err(|error| self.stop_if(self.count > 0, error))?;
            self.delete_keys(&keys)?;
            resume_at = next;
            if resume_at.is_none() {
                return Ok(self.count - before);
            }
        }
    }

    /// Copies the first live keys of a range, since the deletes change the trees that the iterator reads. Also returns
    /// the key after them.
    fn live_keys(&self, range: KeyRange<'_>) -> Result<KeyBatch, StoreError> {
        let (mut keys, mut bytes) = (Vec::new(), 0);
        for found in self.view().keys(range, 0)? {
            let found = found?;
            if keys.len() == BATCH_KEYS || bytes >= BATCH_BYTES {
                return Ok((keys, Some(found.key.to_vec())));
            }
            bytes += found.key.len();
            keys.push(found.key.to_vec());
        }
        Ok((keys, None))
    }

    /// Deletes the keys attached to a lease, in key order. Returns how many there were.
    pub fn delete_attached(&mut self, lease: i64) -> Result<i64, StoreError> {
        let before = self.count;
        loop {
            let found = self.view().lease_keys_from(lease, b"", BATCH_KEYS, BATCH_BYTES);
            let keys = found.inspect_err(|error| self.stop_if(self.count > 0, error))?;
            if keys.is_empty() {
                return Ok(self.count - before);
            }

            for key in &keys {
                // Going on would find the same attachment again.
                if self.delete_range(KeyRange { start: key, end: None })? == 0 {
                    return Err(inconsistent(TreeId::LeaseKey, "attachment of a deleted key", key));
                }
            }
        }
    }

    fn delete_keys(&mut self, keys: &[Vec<u8>]) -> Result<(), StoreError> {
        let mut buffers = std::mem::take(&mut self.store.mvcc.buffers);
        let done = keys.iter().try_for_each(|key| {
            let (old_lease, _) = self.index(&mut buffers, key, |_| Ok(None))?;
            let (kv, key) = codec::encode_tombstone(&mut buffers.chunks, key);
            let change = Change { revision: self.next_revision(), deleted: true, key, kv };
            self.write(&mut buffers, change, (old_lease, 0))
        });
        self.store.mvcc.buffers = buffers;
        done.and_then(|()| self.store.spill_if_due())
    }

    /// Ends the transaction and returns its changes.
    pub fn end(self) -> Vec<Change> {
        self.changes
    }

    fn next_revision(&self) -> Revision {
        Revision { main: self.main, sub: self.count }
    }

    /// Writes a change that the index has already to `Key`, and moves the key from one lease to another.
    fn write(
        &mut self,
        buffers: &mut TxnBuffers,
        change: Change,
        leases: (i64, i64),
    ) -> Result<(), StoreError> {
        let key = RevisionKey::new(change.revision, change.deleted);
        let has_own_buffer = change.kv.len() >= Change::OWN_BUFFER_BYTES_MIN;
        let pair = if has_own_buffer { Value::Shared(change.kv.clone()) } else { Value::Page(&change.kv) };
        let written = self.store.append(TreeId::Key, &key, &pair);
        let written = written.and_then(|()| self.move_lease(buffers, &change.key, leases.0, leases.1));
        written.inspect_err(|error| self.stop_if(true, error))?;

        if self.count == 0 {
            assert_eq!(self.main, self.view().revision() + 1, "a transaction takes the next revision");
            // From the first change on, the transaction reads at its own revision.
            self.store.set_counter(CURRENT_REVISION, self.main as u64);
        }
        self.count += 1;

        if self.store.is_fork() {
            self.store.mvcc.newest.evict(&change.key, self.main);
            return Ok(());
        }

        let is_short_put = !change.deleted && change.kv.len() <= VALUE_INLINE_MAX;
        self.store.mvcc.newest.record(&change.key, change.revision, is_short_put);
        self.changes.push(change);
        Ok(())
    }

    fn move_lease(
        &mut self,
        buffers: &mut TxnBuffers,
        key: &[u8],
        from: i64,
        to: i64,
    ) -> Result<(), StoreError> {
        if from == to {
            return Ok(());
        }
        if from != 0 {
            codec::lease_key(&mut buffers.key, from, key);
            if !self.store.remove(TreeId::LeaseKey, &buffers.key)? {
                return Err(inconsistent(TreeId::LeaseKey, "missing lease attachment", &buffers.key));
            }
        }
        if to != 0 {
            codec::lease_key(&mut buffers.key, to, key);
            self.store.insert(TreeId::LeaseKey, &buffers.key, b"")?;
        }
        Ok(())
    }
}

/// The state of a key after a put in transaction `main`. `old` is its state before the put, None if it was not live.
fn next_version(
    key: &[u8],
    old: Option<Live>,
    main: i64,
    value_len: usize,
    lease: i64,
) -> Result<Live, StoreError> {
    let version = old.map_or(Some(1), |old| old.version.checked_add(1));
    let version = version.ok_or_else(|| inconsistent(TreeId::Index, "version overflow", key))?;
    let create_revision = old.map_or(main, |old| old.create_revision);

    // The history would refuse the pair, but only after the index has changed.
    let len = codec::pair_len(key.len(), value_len, [create_revision, main, version, lease]);
    if len > VALUE_MAX {
        return Err(StoreError::TooLong { what: "value", len, max: VALUE_MAX });
    }
    Ok(Live { create_revision, version, lease, value_len: value_len as u32 })
}
