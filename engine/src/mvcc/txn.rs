//! Writes: a transaction is a list of changes that share one main revision.
//!
//! Each change writes its pair, its index entry and its lease attachment together. A put costs the same whether its
//! key has two versions or a million. A transaction without changes leaves the revision as it is.

use super::codec::{self, Live, Pair, RevisionKey, inconsistent};
use super::read::newest_of;
use super::{Change, KeyMeta, KeyRange};
use crate::error::StoreError;
use crate::mvcc_state::{CURRENT_REVISION, Revision, TxnBuffers};
use crate::page::VALUE_INLINE_MAX;
use crate::page::value::{VALUE_MAX, Value};
use crate::root::View;
use crate::store::Store;
use crate::tree_id::TreeId;

/// A delete copies this many keys, or this many bytes of them, before it writes their tombstones.
const BATCH_KEYS: usize = 1024;
const BATCH_BYTES: usize = 256 << 10;

/// A live key, and its data in the index.
type LiveKey = (Vec<u8>, Live);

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
        // A value of up to this length always fits into a pair. A longer one may be refused by the store. That must
        // happen before anything has changed, so its index entry is written last.
        let indexed = match value.len() < VALUE_MAX / 2 {
            true => self.index_put(buffers, key, value.len(), lease)?,
            false => None,
        };
        let old = match indexed {
            Some(old) => old,
            None => self.view().newest_at(key, self.main, &mut buffers.key)?.and_then(|(_, live)| live),
        };

        let live = next_version(key, old, self.main, value.len(), lease)?;
        let (kv, kept_key) = Pair { key, value, modified: self.main, live }.encode(&mut buffers.chunks);
        if indexed.is_none() {
            live.encode(old, &mut buffers.value);
        }

        let leases = (old.map_or(0, |live| live.lease), lease);
        let change = Change { revision: self.next_revision(), deleted: false, key: kept_key, kv };
        self.write(buffers, change, leases, indexed.is_some())
    }

    /// Writes the index entry of a put together with the lookup of the key's previous version, if both are in the
    /// same leaf. Returns None if it wrote nothing; otherwise the previous version, which is None if the key was not
    /// live.
    fn index_put(
        &mut self,
        buffers: &mut TxnBuffers,
        key: &[u8],
        value_len: usize,
        lease: i64,
    ) -> Result<Option<Option<Live>>, StoreError> {
        codec::index_key(&mut buffers.key, key, self.next_revision());
        let (main, TxnBuffers { key: entry, value, .. }) = (self.main, buffers);
        let written = self.store.insert_after(TreeId::Index, entry, value, |before, before_value, value| {
            let old = newest_of(key, before, || Ok(Value::Page(before_value)))?.and_then(|(_, live)| live);
            next_version(key, old, main, value_len, lease)?.encode(old, value);
            Ok(old)
        });
        // This put has written nothing yet, but the changes before it have.
        written.inspect_err(|error| self.stop_if(self.count > 0, error))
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
            self.delete_keys(keys.iter().map(|(key, live)| (&key[..], *live)))?;
            resume_at = next;
            if resume_at.is_none() {
                return Ok(self.count - before);
            }
        }
    }

    /// Copies the first live keys of a range, since the deletes change the trees that the iterator reads. Also returns
    /// the key after them.
    fn live_keys(&self, range: KeyRange<'_>) -> Result<(Vec<LiveKey>, Option<Vec<u8>>), StoreError> {
        let (mut keys, mut bytes) = (Vec::new(), 0);
        for found in self.view().keys(range, 0)? {
            let found = found?;
            if keys.len() == BATCH_KEYS || bytes >= BATCH_BYTES {
                return Ok((keys, Some(found.key.to_vec())));
            }
            bytes += found.key.len();
            let KeyMeta { create_revision, version, lease, value_len, .. } = found;
            keys.push((found.key.to_vec(), Live { create_revision, version, lease, value_len }));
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

    fn delete_keys<'k>(
        &mut self,
        mut keys: impl Iterator<Item = (&'k [u8], Live)>,
    ) -> Result<(), StoreError> {
        let mut buffers = std::mem::take(&mut self.store.mvcc.buffers);
        let done = keys.try_for_each(|(key, old)| {
            let (kv, key) = codec::encode_tombstone(&mut buffers.chunks, key);
            codec::encode_index_tombstone(Some(old), &mut buffers.value);
            let change = Change { revision: self.next_revision(), deleted: true, key, kv };
            self.write(&mut buffers, change, (old.lease, 0), false)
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

    /// Writes a change to `Key`, to `Index` (with the value in `buffers`) unless it is `indexed` already, and moves
    /// the key from one lease to another.
    fn write(
        &mut self,
        buffers: &mut TxnBuffers,
        change: Change,
        leases: (i64, i64),
        indexed: bool,
    ) -> Result<(), StoreError> {
        let key = RevisionKey::new(change.revision, change.deleted);
        let begun = indexed || self.count > 0;
        let has_own_buffer = change.kv.len() >= Change::OWN_BUFFER_BYTES_MIN;
        let pair = if has_own_buffer { Value::Shared(change.kv.clone()) } else { Value::Page(&change.kv) };
        let written = self.store.append(TreeId::Key, &key, &pair);
        written.inspect_err(|error| self.stop_if(begun, error))?;

        let written = self.write_rest(buffers, &change, leases, indexed);
        written.inspect_err(|error| self.stop_if(true, error))?;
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

    fn write_rest(
        &mut self,
        buffers: &mut TxnBuffers,
        change: &Change,
        leases: (i64, i64),
        indexed: bool,
    ) -> Result<(), StoreError> {
        if self.count == 0 {
            assert_eq!(self.main, self.view().revision() + 1, "a transaction takes the next revision");
            // From the first change on, the transaction reads at its own revision.
            self.store.set_counter(CURRENT_REVISION, self.main as u64);
        }
        if !indexed {
            codec::index_key(&mut buffers.key, &change.key, change.revision);
            self.store.insert(TreeId::Index, &buffers.key, &buffers.value)?;
        }
        self.move_lease(buffers, &change.key, leases.0, leases.1)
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
    // The store refuses a longer value before its index entry is written.
    let value_len = u32::try_from(value_len).ok();
    let Some(old) = old else { return Ok(Live { create_revision: main, version: 1, lease, value_len }) };
    let version = old.version.checked_add(1);
    let version = version.ok_or_else(|| inconsistent(TreeId::Index, "version overflow", key))?;
    Ok(Live { create_revision: old.create_revision, version, lease, value_len })
}
