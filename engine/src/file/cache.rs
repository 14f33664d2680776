//! The cache of verified tree pages and large values. It shares its budget with the dirty nodes, and yields to them.
//!
//! A hit takes one shard's read lock and counts a use. Eviction is a variant of S3-FIFO: each entry is in one
//! [`Queue`]. At the head of its queue, an entry with uses spends one to move to the tail of the main queue, and an
//! entry without is evicted. Tree pages start in the main queue, whereas values have to earn their place there.
//!
//! Leaves are cached decoded.
//!
//! Values are cached as the file stores them. While most of the cache is free, listed ones are also kept decompressed.
//! These take up to a sixteenth of the budget and at most 64 MiB, never replace each other, and are evicted first.
//! A scan uses only free memory, or a sixteenth of a full cache.
//!
//! An evicted entry stays valid while a reader holds it. The lock of the queues is taken before that of a shard.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasherDefault, Hasher};
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize};
use std::sync::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;

use super::map::prefetch;
use super::memory::Memory;
use crate::page::Link;
use crate::page::extent::{Extent, LargeRef};

/// Enough shards that growing the table of one is a short pause.
const SHARDS: usize = 64;
/// The memory of an entry beside its content: table slot, queue item and reference count.
const ENTRY_OVERHEAD_BYTES: usize = 192;
/// The most uses that an entry saves up.
const USES_MAX: u8 = 3;
/// The start of a page, which has the header and the first slots.
const PREFETCH_BYTES: usize = 128;
/// The cache keeps the budget divided by this, however much the dirty nodes take.
const CAPACITY_MIN_DIVISOR: usize = 8;
/// Divisors of the capacity: the shares of two queues in a full cache.
const PROBATION_DIVISOR: usize = 32;
const SCANNED_DIVISOR: usize = 16;
/// Decompressed values take at most the budget divided by this, up to [`DECOMPRESSED_BYTES_MAX`].
const DECOMPRESSED_DIVISOR: usize = 16;
const DECOMPRESSED_BYTES_MAX: usize = 64 << 20;
/// Eviction pauses after this many entries, if the excess is less than the capacity divided by [`EXCESS_DIVISOR`].
/// Otherwise one insert could have to visit every entry of a cache in which all have uses.
const EVICTION_STEPS_MAX: usize = 256;
const EXCESS_DIVISOR: usize = 64;
/// Completed misses stay protected after their retry up to this total, since one request may miss several times.
const RETRIED_BYTES_MAX: usize = 256 << 10;
/// Beyond these limits, the oldest completed miss counts as abandoned by its reader. The limit in bytes grows to a
/// quarter of the budget.
const AWAITED_ENTRIES_MAX: usize = 1024;
const AWAITED_BYTES_MAX: usize = 16 << 20;
/// One evicted value is remembered per this many bytes of the budget, up to [`GHOSTS_MAX`].
const BYTES_PER_GHOST: usize = 8 << 10;
const GHOSTS_MAX: usize = 1 << 18;

const NOT_POISONED: &str = "no holder of this lock panics";

/// Names an entry. The upper half is a page number, and the lower half an offset from that page on, with flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Key(u64);

impl Key {
    const VALUE: u64 = 1 << 30;
    const DECOMPRESSED: u64 = 1 << 31;

    /// The least key in a page.
    fn page(page: u64) -> Key {
        // Only a damaged reference names a page beyond 32 bits. It must not alias a real one.
        Key(page.min(u64::from(u32::MAX)) << 32)
    }

    #[inline]
    pub(super) fn node(link: &Link) -> Key {
        Key(Key::page(link.page).0 | link.bytes().start as u64)
    }

    pub(super) fn value(large: &LargeRef) -> Key {
        Key(Key::page(large.extent.page).0 | Key::VALUE | u64::from(large.at))
    }

    pub(super) fn decompressed(large: &LargeRef) -> Key {
        Key(Key::value(large).0 | Key::DECOMPRESSED)
    }

    fn is_value(self) -> bool {
        self.0 & Key::VALUE != 0
    }

    fn shard(self) -> usize {
        (mix(self.0) >> 40) as usize % SHARDS
    }
}

fn mix(word: u64) -> u64 {
    let product = u128::from(word.rotate_left(32)) * 0x9e37_79b9_7f4a_7c15;
    product as u64 ^ (product >> 32) as u64
}

/// Hashes with one multiplication. Clients do not choose page numbers, so it needs no secret.
#[derive(Default)]
struct KeyHasher(u64);

impl Hasher for KeyHasher {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }

    fn write_u64(&mut self, word: u64) {
        self.0 = mix(self.0 ^ word);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// How an entry came to the cache, which decides its first queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// A point read or a checkpoint.
    Demand,
    Scan,
    /// A completed miss, whose reader is about to retry.
    Miss,
    /// A list has decompressed a value.
    Decompressed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Queue {
    /// Tree pages, and values that were read more than once.
    Main,
    /// Values that were read once.
    Probation,
    /// Entries that scans have read. They may fill free memory, and are the first to go.
    Scanned,
    /// Completed misses. They cannot be evicted until they have moved to another queue.
    Awaited,
    /// Values as the next list needs them. They use only free memory, and go before all others.
    Decompressed,
}

#[derive(Debug)]
struct Entry {
    /// `Bytes` allocates its reference count separately, so a page fits a size class exactly.
    bytes: Bytes,
    checksum: u32,
    /// Whether the keys of a page have been checked against all separators above it.
    in_bounds: AtomicBool,
    uses: AtomicU8,
    queue: Queue,
    /// Its position in the queue.
    ticket: u64,
}

impl Entry {
    /// The memory that it takes. The allocator has four size classes for each power of two.
    fn cost(&self) -> usize {
        let len = self.bytes.len();
        len.next_multiple_of((len.next_power_of_two() / 8).max(16)) + ENTRY_OVERHEAD_BYTES
    }
}

type Table = HashMap<Key, Entry, BuildHasherDefault<KeyHasher>>;

#[derive(Debug, Default)]
#[repr(align(64))]
struct Shard(RwLock<Table>);

#[derive(Debug, Default)]
struct Fifo {
    by_ticket: BTreeMap<u64, Key>,
    bytes: usize,
}

#[derive(Debug, Default)]
struct Queues {
    fifos: [Fifo; 5],
    next_ticket: u64,
    /// All keys in order, to find those of an extent.
    keys: BTreeSet<Key>,
    /// Recently evicted values, by hash. One that returns skips probation.
    ghosts: Vec<u64>,
}

impl Queues {
    fn fifo(&self, queue: Queue) -> &Fifo {
        &self.fifos[queue as usize]
    }

    fn head(&self, queue: Queue) -> Option<(u64, Key)> {
        self.fifo(queue).by_ticket.first_key_value().map(|(ticket, key)| (*ticket, *key))
    }

    fn push(&mut self, queue: Queue, key: Key, entry: &mut Entry) {
        (entry.queue, entry.ticket) = (queue, self.next_ticket);
        self.next_ticket += 1;
        let fifo = &mut self.fifos[queue as usize];
        fifo.by_ticket.insert(entry.ticket, key);
        fifo.bytes += entry.cost();
    }

    fn unlink(&mut self, entry: &Entry) {
        let fifo = &mut self.fifos[entry.queue as usize];
        let removed = fifo.by_ticket.remove(&entry.ticket);
        assert!(removed.is_some(), "each entry is in its queue");
        fifo.bytes -= entry.cost();
    }

    fn ghost(&mut self, key: Key) -> &mut u64 {
        let slot = mix(key.0) as usize % self.ghosts.len();
        &mut self.ghosts[slot]
    }

    /// The queue for an entry that a point read has loaded.
    fn on_demand(&mut self, key: Key) -> Queue {
        if key.is_value() && *self.ghost(key) != key.0 { Queue::Probation } else { Queue::Main }
    }

    /// The next entry to consider for eviction.
    fn candidate(&self, capacity: usize) -> Option<Key> {
        let exceeds = |queue, divisor| self.fifo(queue).bytes > capacity / divisor;
        let head = if self.fifo(Queue::Decompressed).bytes > 0 {
            self.head(Queue::Decompressed)
        } else if exceeds(Queue::Scanned, SCANNED_DIVISOR) {
            self.head(Queue::Scanned)
        } else if exceeds(Queue::Probation, PROBATION_DIVISOR) {
            self.head(Queue::Probation)
        } else {
            // The oldest of all, so that an idle queue does not keep its share.
            [Queue::Scanned, Queue::Probation, Queue::Main]
                .into_iter()
                .filter_map(|queue| self.head(queue))
                .min()
        };
        head.map(|(_, key)| key)
    }
}

/// Verified pages and values, by their position in the file.
#[derive(Debug)]
pub(super) struct Cache {
    shards: Box<[Shard; SHARDS]>,
    queues: Mutex<Queues>,
    /// The memory of all entries.
    bytes: AtomicUsize,
    budget: AtomicUsize,
    dirty: Memory,
}

impl Cache {
    /// Creates a cache that takes the part of `budget` bytes that `dirty` leaves.
    pub(super) fn new(budget: usize, dirty: Memory) -> Cache {
        let ghosts = vec![0; (budget / BYTES_PER_GHOST).clamp(1, GHOSTS_MAX)];
        Cache {
            shards: Box::new(std::array::from_fn(|_| Shard::default())),
            queues: Mutex::new(Queues { ghosts, ..Queues::default() }),
            bytes: AtomicUsize::new(0),
            budget: AtomicUsize::new(budget),
            dirty,
        }
    }

    pub(super) fn budget(&self) -> usize {
        self.budget.load(Relaxed)
    }

    #[inline]
    fn table(&self, key: Key) -> RwLockReadGuard<'_, Table> {
        self.shards[key.shard()].0.read().expect(NOT_POISONED)
    }

    fn table_mut(&self, key: Key) -> RwLockWriteGuard<'_, Table> {
        self.shards[key.shard()].0.write().expect(NOT_POISONED)
    }

    fn queues(&self) -> MutexGuard<'_, Queues> {
        self.queues.lock().expect(NOT_POISONED)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    fn capacity(&self) -> usize {
        let budget = self.budget.load(Relaxed);
        budget.saturating_sub(self.dirty.bytes()).max(budget / CAPACITY_MIN_DIVISOR)
    }

    pub(super) fn set_budget(&self, budget: usize) {
        self.budget.store(budget, Relaxed);
        self.evict(&mut self.queues());
    }

    /// The bytes that a scan can load before it evicts its own entries.
    pub(super) fn room_for_scans(&self) -> usize {
        let (capacity, scanned) = (self.capacity(), self.queues().fifo(Queue::Scanned).bytes);
        capacity.saturating_sub(self.bytes().saturating_sub(scanned)).max(capacity / SCANNED_DIVISOR)
    }

    /// Whether another decompressed value fits. They never replace each other, because a long list would then evict
    /// each one before its next use.
    pub(super) fn has_room_for_decompressed(&self, len: usize) -> bool {
        let share = (self.budget() / DECOMPRESSED_DIVISOR).min(DECOMPRESSED_BYTES_MAX);
        self.bytes() + len <= self.capacity() / 2
            && self.queues().fifo(Queue::Decompressed).bytes + len <= share
    }

    /// Returns an entry that has this checksum, and whether its key bounds have been checked.
    #[inline]
    pub(super) fn get(&self, key: Key, checksum: u32, counts_as_use: bool) -> Option<(Bytes, bool)> {
        let table = self.table(key);
        let entry = table.get(&key).filter(|entry| entry.checksum == checksum)?;
        // Overlaps two misses of the CPU cache: the content and the reference count.
        prefetch(entry.bytes.get(..PREFETCH_BYTES).unwrap_or_default());
        let uses = entry.uses.load(Relaxed);
        if counts_as_use && uses < USES_MAX {
            entry.uses.store(uses + 1, Relaxed);
        }
        Some((entry.bytes.clone(), entry.in_bounds.load(Relaxed)))
    }

    pub(super) fn contains(&self, key: Key) -> bool {
        self.table(key).contains_key(&key)
    }

    /// Prefetches a part of a cached page into the CPU cache.
    #[inline]
    pub(super) fn prefetch(&self, key: Key, part: Range<usize>) {
        if let Some(entry) = self.table(key).get(&key) {
            prefetch(&entry.bytes[part]);
        }
    }

    /// Records that the key bounds of a page have been checked.
    pub(super) fn set_in_bounds(&self, key: Key) {
        if let Some(entry) = self.table(key).get(&key) {
            entry.in_bounds.store(true, Relaxed);
        }
    }

    /// Adds verified bytes, or replaces an entry.
    pub(super) fn insert(&self, key: Key, checksum: u32, bytes: Bytes, origin: Origin) {
        let mut queues = self.queues();
        let queue = match origin {
            Origin::Demand => queues.on_demand(key),
            Origin::Scan => Queue::Scanned,
            Origin::Miss => Queue::Awaited,
            Origin::Decompressed => Queue::Decompressed,
        };
        let mut entry = Entry { bytes, checksum, in_bounds: false.into(), uses: 0.into(), queue, ticket: 0 };

        let mut table = self.table_mut(key);
        if let Some(old) = table.get(&key) {
            // Another reader was faster. Its entry may be awaited, and must then stay so.
            if origin != Origin::Miss && old.checksum == checksum {
                return;
            }
            queues.unlink(old);
            self.bytes.fetch_sub(old.cost(), Relaxed);
        }

        queues.push(queue, key, &mut entry);
        self.bytes.fetch_add(entry.cost(), Relaxed);
        table.insert(key, entry);
        drop(table);

        queues.keys.insert(key);
        self.evict(&mut queues);
    }

    /// Removes the pages of an extent, and the values of all extents that begin in it.
    pub(super) fn invalidate(&self, extent: Extent) {
        let (mut queues, pages) = (self.queues(), extent.range());
        while let Some(&key) = queues.keys.range(Key::page(pages.start)..Key::page(pages.end)).next() {
            self.remove(&mut queues, key);
        }
    }

    /// Removes a page that is no longer useful, unless that means waiting for the queues.
    pub(super) fn discard(&self, key: Key) {
        if let Ok(mut queues) = self.queues.try_lock() {
            self.remove(&mut queues, key);
        }
    }

    /// Makes room for dirty nodes. If another thread has the queues, that is left to the next call.
    pub(super) fn trim(&self) {
        if self.bytes() > self.capacity()
            && let Ok(mut queues) = self.queues.try_lock()
        {
            self.evict(&mut queues);
        }
    }

    fn remove(&self, queues: &mut Queues, key: Key) {
        let Some(entry) = self.table_mut(key).remove(&key) else { return };
        queues.unlink(&entry);
        self.bytes.fetch_sub(entry.cost(), Relaxed);
        queues.keys.remove(&key);
    }

    /// Moves an entry to the tail of a queue, at the price of one use. An entry without uses moves only if `always`
    /// is set. Returns whether it moved.
    fn requeue(&self, queues: &mut Queues, key: Key, to: Queue, always: bool) -> bool {
        let mut table = self.table_mut(key);
        let entry = table.get_mut(&key).expect("the queues and the tables hold the same keys");
        let uses = entry.uses.get_mut();
        if *uses == 0 && !always {
            return false;
        }
        *uses = uses.saturating_sub(1);
        queues.unlink(entry);
        queues.push(to, key, entry);
        true
    }

    /// Ends the protection of completed misses. The use that this costs them is that of the retry.
    fn release_awaited(&self, queues: &mut Queues) {
        while let Some((_, key)) = queues.head(Queue::Awaited) {
            let awaited = queues.fifo(Queue::Awaited);
            let (entries, bytes) = (awaited.by_ticket.len(), awaited.bytes);
            let is_abandoned = entries > AWAITED_ENTRIES_MAX
                || entries > 1 && bytes > AWAITED_BYTES_MAX.max(self.budget.load(Relaxed) / 4);
            let to = queues.on_demand(key);
            if bytes <= RETRIED_BYTES_MAX || !self.requeue(queues, key, to, is_abandoned) {
                return;
            }
        }
    }

    fn evict(&self, queues: &mut Queues) {
        let queued_bytes: usize = queues.fifos.iter().map(|fifo| fifo.bytes).sum();
        assert_eq!(self.bytes(), queued_bytes, "the queues account for all cached bytes");

        self.release_awaited(queues);
        let capacity = self.capacity();
        for step in 0.. {
            let tolerated = if step < EVICTION_STEPS_MAX { 0 } else { capacity / EXCESS_DIVISOR };
            if self.bytes().saturating_sub(capacity) <= tolerated {
                return;
            }

            let Some(key) = queues.candidate(capacity) else { return };
            if !self.requeue(queues, key, Queue::Main, false) {
                if queues.head(Queue::Probation).is_some_and(|(_, head)| head == key) {
                    *queues.ghost(key) = key.0;
                }
                self.remove(queues, key);
            }
        }
    }
}
