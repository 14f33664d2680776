//! A cache of the newest revision of each key, which lets a point read skip tree `Index`.
//!
//! The hash of a user key selects a bucket of one cache line. The bucket holds the newest revisions of up to seven
//! keys, and the main revision of the last change to any key that belongs there. The writer updates the cache right
//! before it publishes a batch. Readers use it without locks.
//!
//! A hit is either the newest revision of the key in the reader's root, or a revision of another key with the same
//! hash. The stored pair contains the key, so the caller compares. A key can be missing: because no transaction since
//! the start has written it, because other keys evicted it, or because its pair is large (then the lookup in the
//! index is the smaller part of the read).
//!
//! The cache takes about 16 bytes per key and at most 64 MiB.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::Revision;
use crate::file::map::prefetch;

/// Entries of a bucket. With the revision of the last change they fill a cache line of 64 bytes.
const BUCKET_ENTRIES: usize = 7;
/// The cache grows one shard at a time, so that no batch waits for a copy of the whole.
const SHARDS: usize = 64;
/// Logarithms of the smallest and greatest number of buckets in a shard.
const SHARD_BITS_MIN: u32 = 1;
const SHARD_BITS_MAX: u32 = 14;
/// A batch stops growing shards after it has written this many buckets, which takes about 50 us.
const BUCKETS_GROWN_PER_BATCH: usize = 4096;

/// The bits of an entry: a part of the hash, the lower bits of the main revision, and the sub revision.
const TAG_BITS: u32 = 24;
const MAIN_BITS: u32 = 32;
const SUB_BITS: u32 = 8;

const _: () = {
    assert!(TAG_BITS + MAIN_BITS + SUB_BITS == u64::BITS, "an entry is one atomic word");
    assert!(SHARD_BITS_MAX <= TAG_BITS, "the tag selects the bucket");
    assert!(size_of::<Bucket>() == 64, "a bucket is one cache line");
};

/// A bucket. An entry holds a tag of the key's hash and the lower bits of its newest revision; 0 is an empty entry.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Bucket {
    /// Main revision of the last change to any key of the bucket.
    changed: AtomicU64,
    entries: [AtomicU64; BUCKET_ENTRIES],
}

/// The hash of a key: the shard that it belongs to, and the tag stored in its entry. The upper bits of the tag select
/// the bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Hash {
    shard: usize,
    tag: u64,
}

impl Hash {
    /// Hashes a key. The hash has no secret seed: keys that are chosen to collide only evict each other.
    fn of(key: &[u8]) -> Hash {
        const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
        let mix = |hash: u64, word: u64| {
            let product = u128::from(hash ^ word) * u128::from(ODD);
            (product >> 64) as u64 ^ product as u64
        };

        let (words, rest) = key.as_chunks::<8>();
        let hash = words.iter().fold(ODD, |hash, word| mix(hash, u64::from_le_bytes(*word)));
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        let hash = mix(mix(hash, u64::from_le_bytes(last)), key.len() as u64);
        Hash { shard: hash as usize % SHARDS, tag: hash >> (u64::BITS - TAG_BITS) }
    }

    /// The index of its bucket in a shard with this many buckets.
    fn bucket(self, buckets: usize) -> usize {
        (self.tag >> (TAG_BITS - buckets.trailing_zeros())) as usize
    }

    fn entry(self, revision: Revision) -> u64 {
        let main = revision.main as u64 & ((1 << MAIN_BITS) - 1);
        self.tag << (MAIN_BITS + SUB_BITS) | main << SUB_BITS | revision.sub as u64
    }

    fn is_of(self, entry: u64) -> bool {
        entry != 0 && entry >> (MAIN_BITS + SUB_BITS) == self.tag
    }
}

/// The cache as readers see it, through their root.
#[derive(Debug, Clone)]
pub(crate) struct NewestCache([Arc<[Bucket]>; SHARDS]);

impl NewestCache {
    #[inline]
    fn bucket(&self, hash: Hash) -> &Bucket {
        let shard = &self.0[hash.shard];
        &shard[hash.bucket(shard.len())]
    }

    /// Looks up the newest revision of a key for a root at revision `now`. The result can belong to another key with
    /// the same hash.
    #[inline]
    pub(crate) fn find(&self, key: &[u8], now: i64) -> Option<Revision> {
        let hash = Hash::of(key);
        let bucket = self.bucket(hash);
        let entries = bucket.entries.iter().map(|entry| entry.load(Ordering::Acquire));
        let entry = entries.fold(0, |found, entry| if hash.is_of(entry) { entry } else { found });
        // A reader that sees an entry also sees the value of `changed` that was stored before it. If a key of this
        // bucket has changed after this root, the entries may be too new for it.
        if entry == 0 || bucket.changed.load(Ordering::Relaxed) > now as u64 {
            return None;
        }

        // Restores the upper bits: the entry means the last revision up to `now` with these lower bits. If the entry
        // is older than that, the result names another key's pair or none, never an old version of this key: a later
        // put would have replaced the entry.
        let age = (now as u64).wrapping_sub(entry >> SUB_BITS) & ((1 << MAIN_BITS) - 1);
        Some(Revision { main: now - age as i64, sub: (entry & ((1 << SUB_BITS) - 1)) as i64 })
    }
}

/// The writer's side of the cache.
#[derive(Debug)]
pub(crate) struct NewestCacheWriter {
    table: Arc<NewestCache>,
    /// The changes of the batch being built: the key's hash, the revision, and whether readers may find the pair
    /// through the cache.
    batch: Vec<(Hash, Revision, bool)>,
    /// For each shard, the number of keys evicted since it last grew.
    evicted: [usize; SHARDS],
    shard_buckets_max: usize,
}

impl NewestCacheWriter {
    /// Creates an empty cache that grows to at most `bytes_max`.
    pub(crate) fn new(bytes_max: usize) -> NewestCacheWriter {
        let shard = || (0..1 << SHARD_BITS_MIN).map(|_| Bucket::default()).collect();
        let table = Arc::new(NewestCache(std::array::from_fn(|_| shard())));
        let shard_buckets_max = (bytes_max / SHARDS / size_of::<Bucket>()).min(1 << SHARD_BITS_MAX);
        NewestCacheWriter { table, batch: Vec::new(), evicted: [0; SHARDS], shard_buckets_max }
    }

    /// Records a change to a key. `cacheable` says whether readers may find its new pair through the cache.
    pub(crate) fn record(&mut self, key: &[u8], revision: Revision, cacheable: bool) {
        assert!(self.batch.last().is_none_or(|(_, last, _)| *last < revision), "revisions only grow");
        let hash = Hash::of(key);
        self.batch.push((hash, revision, cacheable && revision.sub < 1 << SUB_BITS));
    }

    /// A writer for a fork, which shares the cache but never grows it.
    pub(crate) fn fork(&self) -> NewestCacheWriter {
        NewestCacheWriter { table: self.table.clone(), batch: Vec::new(), ..*self }
    }

    /// Removes a key at once. That is safe whether or not its change in revision `main` is ever published.
    pub(crate) fn evict(&self, key: &[u8], main: i64) {
        let hash = Hash::of(key);
        self.table.bucket(hash).put(hash, main as u64, 0);
    }

    /// The number of changes recorded since the last root.
    pub(crate) fn unpublished(&self) -> usize {
        self.batch.len()
    }

    /// Forgets the changes recorded since the last root.
    pub(crate) fn rollback(&mut self) {
        self.batch.clear();
    }

    /// Applies the recorded changes. Returns the cache for the root that is about to be published.
    pub(crate) fn publish(&mut self) -> Arc<NewestCache> {
        self.batch.iter().for_each(|(hash, ..)| prefetch(self.table.bucket(*hash)));
        for (hash, revision, cacheable) in self.batch.drain(..) {
            let bucket = self.table.bucket(hash);
            let entry = if cacheable { hash.entry(revision) } else { 0 };
            let evicted = bucket.put(hash, revision.main as u64, entry);
            self.evicted[hash.shard] += usize::from(evicted);
        }
        self.grow();
        self.table.clone()
    }

    /// Doubles the size of shards that have evicted many keys. Older roots keep the smaller copies.
    fn grow(&mut self) {
        let mut grown = 0;
        for (i, evicted) in self.evicted.iter_mut().enumerate() {
            let buckets = self.table.0[i].len();
            if *evicted > buckets / 8
                && 2 * buckets <= self.shard_buckets_max
                && grown < BUCKETS_GROWN_PER_BATCH
            {
                let shard =
                    self.table.0[i].iter().enumerate().flat_map(|(i, bucket)| bucket.split(i, buckets));
                let shard = shard.collect();
                Arc::make_mut(&mut self.table).0[i] = shard;
                *evicted = 0;
                grown += 2 * buckets;
            }
        }
    }
}

impl Bucket {
    /// Stores an entry, or 0 for none, in place of the one with the same hash. Returns whether another key was
    /// evicted.
    fn put(&self, hash: Hash, main: u64, entry: u64) -> bool {
        self.changed.store(main, Ordering::Relaxed);
        let (mut own, mut free) = (None, None);
        for (i, slot) in self.entries.iter().enumerate() {
            match slot.load(Ordering::Relaxed) {
                0 => free = Some(i),
                stored if hash.is_of(stored) => own = Some(i),
                _ => {}
            }
        }

        let slot = own.or(free);
        if entry != 0 || own.is_some() {
            self.entries[slot.unwrap_or(main as usize % BUCKET_ENTRIES)].store(entry, Ordering::Release);
        }
        entry != 0 && slot.is_none()
    }

    /// The two buckets that replace this one, bucket `i` of `buckets`, when their number doubles.
    fn split(&self, i: usize, buckets: usize) -> [Bucket; 2] {
        let halves = [Bucket::default(), Bucket::default()];
        for half in &halves {
            half.changed.store(self.changed.load(Ordering::Relaxed), Ordering::Relaxed);
        }
        for (slot, entry) in self.entries.iter().enumerate() {
            let entry = entry.load(Ordering::Relaxed);
            let hash = Hash { shard: 0, tag: entry >> (MAIN_BITS + SUB_BITS) };
            if entry != 0 {
                halves[hash.bucket(2 * buckets) - 2 * i].entries[slot].store(entry, Ordering::Relaxed);
            }
        }
        halves
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_grows_to_its_limit_and_no_further() {
        let mut writer = NewestCacheWriter::new(64 << 10);
        for main in 1..50_000i64 {
            writer.record(&main.to_be_bytes(), Revision { main, sub: 0 }, true);
            writer.publish();
        }
        assert_eq!(writer.table.0.iter().map(|shard| size_of_val(&**shard)).sum::<usize>(), 64 << 10);
    }
}
