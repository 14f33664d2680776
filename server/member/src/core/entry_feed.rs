//! Lets a backup read the applied entries, without ever delaying the core or the truncation of its log.
//!
//! The feed copies committed entries into a bounded ring; references would pin the larger buffers that they arrived
//! in. Older entries are read from the log's files while those exist. Each published state leaves a stamp with its
//! revision and time. Readers never get entries beyond the newest stamp.

use std::collections::VecDeque;
use std::fmt;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use trilith_disk::Disk;
use trilith_engine::Store;
use trilith_proto::raftpb::EntryType;
use trilith_raft::{Body, Committed, Node};
use trilith_wal::{EntryReader, WalError};

use super::shared::lock;
use crate::config::Config;

/// The ring drops entries in this many steps.
const CHUNKS_PER_RING: usize = 64;
/// Of the states that are published within this time, only the last keeps its stamp.
const STAMP_INTERVAL_MICROS: u64 = 5000;
/// Beyond this number, old stamps are thinned out.
const MAX_STAMPS: usize = 1 << 15;

/// A source of Unix time in microseconds.
pub trait WallClock: fmt::Debug + Send + Sync {
    /// The current time. It may go back.
    fn micros(&self) -> u64;
}

/// The position and the time of a published state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stamp {
    /// The last applied entry.
    pub index: u64,
    /// The store's revision after that entry.
    pub revision: i64,
    /// The wall clock just after the publication.
    pub micros: u64,
}

/// Consecutive entries in one buffer.
#[derive(Debug, Default)]
struct Chunk {
    first: u64,
    data: Vec<u8>,
    /// The term of each entry, and where it ends in `data`.
    ends: Vec<(u64, usize)>,
}

impl Chunk {
    fn push(&mut self, term: u64, data: &[u8]) {
        self.data.extend_from_slice(data);
        self.ends.push((term, self.data.len()));
    }

    fn next_index(&self) -> u64 {
        self.first + self.ends.len() as u64
    }

    fn bytes(&self) -> usize {
        size_of::<Chunk>() + self.data.len() + size_of_val(&self.ends[..])
    }

    fn get(&self, index: u64) -> (u64, &[u8]) {
        let at = (index - self.first) as usize;
        let (start, (term, end)) = (at.checked_sub(1).map_or(0, |before| self.ends[before].1), self.ends[at]);
        (term, &self.data[start..end])
    }
}

/// Consecutive applied entries; at least one. Membership changes have no data.
#[derive(Debug)]
pub struct Entries {
    first: u64,
    last: u64,
    chunks: Vec<Arc<Chunk>>,
}

impl Entries {
    /// The index of the last entry.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// The approximate memory that the entries hold, in bytes.
    pub fn bytes(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.bytes()).sum()
    }

    /// The term and data of each entry.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.chunks.iter().flat_map(|chunk| {
            (chunk.first.max(self.first)..chunk.next_index().min(self.last + 1)).map(|index| chunk.get(index))
        })
    }
}

/// The newest committed entries, in chunks that readers share, and the stamps of the published states.
#[derive(Debug, Default)]
struct Ring {
    max_bytes: usize,
    sealed: VecDeque<Arc<Chunk>>,
    sealed_bytes: usize,
    open: Chunk,
    /// (first index, term), ascending. Where entries were never seen, the next known term extends back over them. That
    /// is safe: an entry is committed if a later one of the same term is.
    terms: Vec<(u64, u64)>,
    /// The newest entry that has data.
    last_request: u64,
    /// The newest entry that is in the log's files.
    persisted: u64,
    stamps: Vec<Stamp>,
    /// When the interval of the newest stamp began. None if that stamp must stay.
    stamp_opened_micros: Option<u64>,
}

impl Ring {
    /// Adds a committed entry, unless the ring has already passed it.
    fn push(&mut self, index: u64, term: u64, data: &[u8]) {
        if index < self.open.next_index() {
            return;
        }

        self.continue_at(index, term);
        self.open.push(term, data);
        if !data.is_empty() {
            self.last_request = index;
        }

        let chunk_bytes = self.max_bytes / CHUNKS_PER_RING;
        // Entries tend to have similar sizes, so this avoids growing the buffer.
        if self.open.bytes() + data.len() >= chunk_bytes {
            self.seal();
            self.open.data.reserve(chunk_bytes);
        }
    }

    /// Records the newest term. Empties the ring if a snapshot has skipped the entries before `index`.
    fn continue_at(&mut self, index: u64, term: u64) {
        let expected = self.open.next_index();
        if self.terms.last().is_none_or(|(_, last)| *last != term) {
            self.terms.push((expected, term));
        }
        if index != expected {
            self.sealed.clear();
            (self.sealed_bytes, self.open) = (0, Chunk { first: index, ..Chunk::default() });
        }
    }

    /// Makes the open chunk readable, and drops the oldest chunks beyond the ring's size.
    fn seal(&mut self) {
        if self.open.ends.is_empty() {
            return;
        }

        let next = Chunk { first: self.open.next_index(), ..Chunk::default() };
        let mut chunk = std::mem::replace(&mut self.open, next);
        chunk.data.shrink_to_fit();
        self.sealed_bytes += chunk.bytes();
        self.sealed.push_back(Arc::new(chunk));

        while self.sealed_bytes > self.max_bytes
            && let Some(oldest) = self.sealed.pop_front()
        {
            self.sealed_bytes -= oldest.bytes();
        }
    }

    /// Records a published state. `term` is that of its last entry.
    fn stamp(&mut self, stamp: Stamp, term: u64) {
        assert!(
            self.stamps.last().is_none_or(|newest| newest.index < stamp.index),
            "stamps are in log order"
        );

        let is_recent = |opened: u64| opened.abs_diff(stamp.micros) < STAMP_INTERVAL_MICROS;
        if stamp.index >= self.open.next_index() {
            // The state is the first one, or comes from a snapshot. The ring never had its entries.
            self.continue_at(stamp.index + 1, term);
            self.stamp_opened_micros = None;
        } else if self.stamp_opened_micros.is_some_and(is_recent) {
            self.stamps.pop();
        } else {
            self.stamp_opened_micros = Some(stamp.micros);
        }

        self.stamps.push(stamp);
        if self.stamps.len() >= MAX_STAMPS {
            self.thin_stamps();
        }
    }

    /// Reduces the older half to at most half its stamps, evenly spaced in time. The first one stays.
    fn thin_stamps(&mut self) {
        let newer = self.stamps.split_off(MAX_STAMPS / 2);
        let intervals = self.stamps.windows(2).map(|pair| pair[0].micros.abs_diff(pair[1].micros));
        let spacing = intervals.fold(0, u64::saturating_add) / (MAX_STAMPS as u64 / 4);
        self.stamps.dedup_by(|stamp, kept| stamp.micros.abs_diff(kept.micros) <= spacing);
        self.stamps.extend(newer);
    }

    fn first_index(&self) -> u64 {
        self.sealed.front().map_or(self.open.first, |chunk| chunk.first)
    }

    fn newest(&self) -> Stamp {
        self.stamps.last().copied().unwrap_or_default()
    }

    fn stamps_before(&self, index: u64) -> usize {
        self.stamps.partition_point(|stamp| stamp.index < index)
    }

    fn chunks_from(&self, index: u64) -> impl Iterator<Item = &Arc<Chunk>> {
        self.sealed.range(self.sealed.partition_point(|chunk| chunk.next_index() <= index)..)
    }

    fn bytes_from(&self, index: u64) -> usize {
        self.chunks_from(index).map(|chunk| chunk.bytes()).sum()
    }

    fn entries(&mut self, first: u64) -> Option<Entries> {
        self.seal();
        let last = self.newest().index;
        assert!(last < self.open.first, "the ring has seen or skipped every published entry");

        let is_held = (self.first_index()..=last).contains(&first);
        is_held.then(|| Entries { first, last, chunks: self.chunks_from(first).cloned().collect() })
    }
}

/// The applied entries of a member. See [`Core::entry_feed`](super::Core::entry_feed).
#[derive(Debug)]
pub struct EntryFeed {
    ring: Mutex<Ring>,
    clock: Arc<dyn WallClock>,
    disk: Arc<dyn Disk>,
    log_dir: PathBuf,
}

impl EntryFeed {
    pub(super) fn new(config: &Config, store: &Store, node: &Node, clock: Arc<dyn WallClock>) -> EntryFeed {
        // Walk back through the log, to find where each term begins.
        let (mut index, mut term) = store.applied();
        let mut terms = Vec::new();
        while let Some(before) = index.checked_sub(1).and_then(|index| node.term_of(index)) {
            if before != term {
                terms.push((index, term));
            }
            (index, term) = (index - 1, before);
        }
        terms.push((0, term));
        terms.reverse();

        let ring = Mutex::new(Ring { max_bytes: config.raft_tail_bytes, terms, ..Ring::default() });
        let feed = EntryFeed { ring, clock, disk: Arc::clone(&config.disk), log_dir: config.log_dir() };
        feed.published(store, node.status().persisted);
        feed
    }

    pub(super) fn committed(&self, entries: &[Committed]) {
        let mut ring = lock(&self.ring);
        for Committed { index, term, body } in entries {
            ring.push(*index, *term, if let Body::Normal(data) = body { data } else { &[] });
        }
    }

    pub(super) fn published(&self, store: &Store, persisted: u64) {
        let (mut ring, (index, term)) = (lock(&self.ring), store.applied());
        ring.persisted = persisted;
        if ring.stamps.last().is_none_or(|newest| newest.index < index) {
            ring.stamp(Stamp { index, revision: store.view().revision(), micros: self.clock.micros() }, term);
        }
    }

    /// The stamp of the published state.
    pub fn newest(&self) -> Stamp {
        lock(&self.ring).newest()
    }

    /// The oldest stamp at or after an entry.
    pub fn stamp_from(&self, index: u64) -> Option<Stamp> {
        let ring = lock(&self.ring);
        ring.stamps.get(ring.stamps_before(index)).copied()
    }

    /// The stamps of a range of entries. Entries that an earlier process has applied have none.
    pub fn stamps(&self, range: RangeInclusive<u64>) -> Vec<Stamp> {
        let ring = lock(&self.ring);
        let from = &ring.stamps[ring.stamps_before(*range.start())..];
        from.iter().take_while(|stamp| range.contains(&stamp.index)).copied().collect()
    }

    /// The last stamp before the newest request, if the entries after it are in memory.
    pub fn stamp_before_request(&self) -> Option<Stamp> {
        let ring = lock(&self.ring);
        let stamp = ring.stamps[ring.stamps_before(ring.last_request).checked_sub(1)?];
        (stamp.index + 1 >= ring.first_index()).then_some(stamp)
    }

    /// The term of an applied entry. It may be too high if the log no longer has the entry.
    pub fn term_of(&self, index: u64) -> u64 {
        lock(&self.ring).terms.iter().rfind(|(first, _)| *first <= index).map_or(0, |(_, term)| *term)
    }

    /// Whether the entries from `first` on take so much of the ring that a reader should not wait for more.
    pub fn is_filling(&self, first: u64) -> bool {
        let ring = lock(&self.ring);
        first < ring.first_index() || ring.bytes_from(first) > ring.max_bytes / 4
    }

    /// All applied entries from `first` on, if they are in memory.
    pub fn recent(&self, first: u64) -> Option<Entries> {
        lock(&self.ring).entries(first)
    }

    /// Applied entries from `first` on, about as many as the ring holds. Blocks if they must come from the log's
    /// files. None if they have not reached those yet.
    ///
    /// # Errors
    /// The log no longer has the entry, or cannot be read.
    pub fn read(&self, first: u64) -> Result<Option<Entries>, WalError> {
        if let Some(entries) = self.recent(first) {
            return Ok(Some(entries));
        }

        let (last, terms, max_bytes) = {
            let ring = lock(&self.ring);
            (ring.newest().index.min(ring.persisted), ring.terms.clone(), ring.max_bytes)
        };
        if last < first {
            return Ok(None);
        }

        let mut chunk = Chunk { first, ..Chunk::default() };
        for entry in
            EntryReader::open(&*self.disk, &self.log_dir, first..last + 1, terms, max_bytes)?.run()?
        {
            chunk.push(
                entry.term(),
                if entry.r#type() == EntryType::EntryNormal { entry.data() } else { &[] },
            );
        }
        Ok(Some(Entries { first, last: chunk.next_index() - 1, chunks: vec![Arc::new(chunk)] }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ring_with(entries: u64, micros_apart: u64) -> Ring {
        let mut ring = Ring { max_bytes: 64 << 10, ..Ring::default() };
        ring.stamp(Stamp::default(), 0);
        for index in 1..=entries {
            ring.push(index, 1, &index.to_be_bytes());
            ring.stamp(Stamp { index, revision: 1, micros: index * micros_apart }, 1);
        }
        ring
    }

    #[test]
    fn memory_is_bounded_and_stamps_still_cover_the_whole_time() {
        let mut ring = ring_with(200_000, STAMP_INTERVAL_MICROS);
        assert!(ring.sealed_bytes <= ring.max_bytes && ring.stamps.len() < MAX_STAMPS);
        assert!(ring.stamps[0].index == 0 && ring.stamps.windows(2).all(|s| s[1].index - s[0].index < 100));
        assert!(ring.entries(190_000).is_none());
        let entries = ring.entries(199_000).unwrap();
        assert!(entries.iter().map(|(_, data)| data).eq((199_000..=200_000).map(u64::to_be_bytes)));
    }

    #[test]
    fn only_published_entries_are_read() {
        let mut ring = ring_with(7, 1000);
        ring.push(8, 1, b"committed");
        assert_eq!(ring.stamps.iter().map(|stamp| stamp.index).collect::<Vec<_>>(), [0, 5, 7]);
        assert_eq!(ring.entries(6).unwrap().iter().count(), 2);
        assert!(ring.entries(8).is_none());
    }

    #[test]
    fn a_snapshot_empties_the_ring() {
        let mut ring = ring_with(7, 1000);
        ring.stamp(Stamp { index: 20, revision: 9, micros: 8000 }, 3);
        assert!(ring.entries(7).is_none());
        assert_eq!((ring.first_index(), &ring.terms[..]), (21, &[(0, 0), (1, 1), (8, 3)][..]));
    }
}
