//! Multi-version concurrency control: etcd's revisions on top of the trees.
//!
//! Three trees hold the data. `Key` is etcd's bucket `key`, byte for byte: it maps a revision to the stored pair.
//! `Index` maps a user key to its revisions, with what a put needs to know about each. `LeaseKey` lists the keys
//! attached to each lease. A transaction changes all three together, and one publish makes the change visible. So a
//! start rebuilds nothing, and a reader never sees half a transaction.
//!
//! Invariants:
//! - Every change creates a new revision, and no revision is ever rewritten.
//! - Reads at a revision return the same result until that revision is compacted.
//! - `Key` holds exactly the entries that etcd would hold after the same requests, so hashes and snapshots are equal.
//!
//! This layer uses no clock and knows nothing about raft. A lease is just a number here. An error from the trees can
//! leave a transaction half written, so the caller must roll the batch back after one, or stop writing.

pub(crate) mod codec;
mod compact;
mod hash;
pub(crate) mod index;
mod key_usage;
mod keys;
mod obsolete;
mod pairs;
mod prefetch;
mod read;
mod rebuild;
pub(crate) mod reconstruct;
mod scan;
mod since;
mod txn;
mod usage;

pub use codec::parse_revision_key;
pub use hash::BUCKETS;
pub use keys::Keys;
pub use obsolete::CompactionJob;
pub use pairs::Pairs;
pub use read::Changes;
pub use scan::ChangeRef;
pub use txn::Txn;
pub use usage::Usage;

pub(crate) use rebuild::{Indexer, Record, compaction_in, scheduled_compaction, version_of};
pub(crate) use reconstruct::current_revisions;

use bytes::Bytes;

use crate::mvcc_state::Revision;
use crate::page::value::Value;
use crate::tree::versions::Live;

/// A range of user keys. `end` is exclusive. Without an `end`, the range is the one key `start`; with an empty `end`,
/// it is every key from `start` on. (On the wire, an empty range_end means None, and a single zero byte means
/// Some(empty).)
#[derive(Debug, Clone, Copy)]
pub struct KeyRange<'k> {
    /// The first key.
    pub start: &'k [u8],
    /// The first key after the range; see above.
    pub end: Option<&'k [u8]>,
}

/// What the index says about a live key at a revision.
#[derive(Debug, Clone)]
pub struct KeyMeta<'a> {
    /// The user key.
    pub key: Value<'a>,
    /// The revision of the put that wrote this version; `View::kv` returns its pair.
    pub modified: Revision,
    /// Main revision of the put that created the key.
    pub create_revision: i64,
    /// Number of puts since the key was created, from 1.
    pub version: i64,
    /// The lease that the key is attached to; 0 for none.
    pub lease: i64,
    /// The length of the value. It is always known.
    pub value_len: Option<u32>,
    /// The stored pair, if the lookup has read it already. `View::pair` returns it in either case.
    pub(crate) pair: Option<Value<'a>>,
    /// Whether it comes from a range, so that the following keys are likely to be read, too.
    pub(crate) in_range: bool,
    /// Whether those are the smaller keys.
    pub(crate) descending: bool,
}

impl<'a> KeyMeta<'a> {
    #[inline]
    fn new(key: Value<'a>, modified: Revision, live: Live) -> KeyMeta<'a> {
        let Live { create_revision, version, lease, value_len } = live;
        let value_len = Some(value_len);
        KeyMeta {
            key,
            modified,
            create_revision,
            version,
            lease,
            value_len,
            pair: None,
            in_range: false,
            descending: false,
        }
    }

    /// The length of the stored pair. It is always known.
    #[inline]
    pub fn pair_len(&self) -> Option<usize> {
        let numbers = [self.create_revision, self.modified.main, self.version, self.lease];
        self.value_len.map(|value_len| codec::pair_len(self.key.len(), value_len as usize, numbers))
    }

    /// The length that the pair would have without its value and lease.
    #[inline]
    pub fn key_only_len(&self) -> usize {
        codec::pair_len(self.key.len(), 0, [self.create_revision, self.modified.main, self.version, 0])
    }
}

/// A change made by a transaction: what a watcher receives.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The revision of the change.
    pub revision: Revision,
    /// Whether the change deleted the key.
    pub deleted: bool,
    /// The user key: a slice of `kv`.
    pub key: Bytes,
    /// The stored mvccpb.KeyValue. That of a deletion has only the key.
    pub kv: Bytes,
}

impl Change {
    /// A pair of this length has a buffer to itself. A shorter one may keep a much larger buffer alive.
    pub const OWN_BUFFER_BYTES_MIN: usize = 2 << 10;
}
