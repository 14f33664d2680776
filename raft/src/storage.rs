//! raft-rs's `Storage`: the tail of the log in memory, and older entries fetched on demand.
//!
//! The storage covers the entries after the compacted index. Indexes are consecutive, terms never decrease, and every
//! term is known, including that of the compacted index.
//!
//! The tail may contain entries that are not durable yet; the node tells raft which are. An entry is evicted only
//! after it is applied and durable, and only when the tail exceeds the limit that the node sets.
//!
//! This module never reads the disk. It reports evicted entries as temporarily unavailable until the owner has fetched
//! them. Fetched ranges are cached, because a lagging follower needs the following entries next.

use std::cell::RefCell;
use std::collections::VecDeque;

use raft::eraftpb::{ConfState, Entry, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use crate::types::Fetch;

/// The number of cached ranges. This many followers can lag without any entry being read twice.
const MAX_CACHED_RANGES: usize = 4;
/// The maximum number of queued fetches. Raft repeats requests that are dropped.
const MAX_FETCH_REQUESTS: usize = 16;

/// The log, with the state that raft starts from.
pub(crate) struct LogStorage {
    initial_state: RaftState,
    /// (index, term) of the last compacted entry.
    compacted: (u64, u64),
    /// (first index, term) for each term between the compacted entry and the tail.
    terms: VecDeque<(u64, u64)>,
    /// (index, term) of the entry before the tail's first.
    before_tail: (u64, u64),
    tail: VecDeque<Entry>,
    bytes: usize,
    /// (index, term) of the last applied entry. With `conf_state` it forms the metadata of a snapshot.
    applied: (u64, u64),
    pub(crate) conf_state: ConfState,
    fetches: RefCell<Fetches>,
}

/// Requests for evicted entries, and their cached results.
#[derive(Default)]
struct Fetches {
    requests: VecDeque<FetchRequest>,
    /// Whether the first request is being read.
    running: bool,
    /// Oldest first.
    fetched: VecDeque<Vec<Entry>>,
}

struct FetchRequest {
    low: u64,
    context: GetEntriesContext,
}

/// Memory that an entry takes in the tail, in bytes.
pub(crate) fn memory_bytes(entry: &Entry) -> usize {
    size_of::<Entry>() + entry.data.len() + entry.context.len()
}

impl LogStorage {
    /// A log that holds nothing after the compacted (index, term).
    pub(crate) fn new(initial_state: RaftState, compacted: (u64, u64)) -> LogStorage {
        LogStorage {
            conf_state: initial_state.conf_state.clone(),
            initial_state,
            compacted,
            terms: VecDeque::new(),
            before_tail: compacted,
            tail: VecDeque::new(),
            bytes: 0,
            applied: (0, 0),
            fetches: RefCell::default(),
        }
    }

    /// The first index after the compacted one. The entry need not exist yet.
    pub(crate) fn first(&self) -> u64 {
        self.compacted.0 + 1
    }

    /// The memory of the tail's entries.
    pub(crate) fn tail_bytes(&self) -> usize {
        self.bytes
    }

    /// The first index of the tail, even if the tail is empty.
    pub(crate) fn tail_first(&self) -> u64 {
        self.before_tail.0 + 1
    }

    /// Index of the last entry; the compacted index when there is none.
    pub(crate) fn last(&self) -> u64 {
        self.before_tail.0 + self.tail.len() as u64
    }

    /// The term of an entry from the compacted index on.
    pub(crate) fn term_of(&self, index: u64) -> Option<u64> {
        if index == self.before_tail.0 {
            return Some(self.before_tail.1);
        }
        if index == self.compacted.0 {
            return Some(self.compacted.1);
        }
        if index > self.before_tail.0 {
            return self.get(index).map(|entry| entry.term);
        }
        let at = self.terms.partition_point(|(first, _)| *first <= index);
        at.checked_sub(1).filter(|_| index > self.compacted.0).map(|at| self.terms[at].1)
    }

    /// Makes older entries on disk available, given (first index, term) for each of their terms. They must end one or
    /// two entries before the tail.
    pub(crate) fn set_history(&mut self, terms: &[(u64, u64)]) {
        let Some(oldest) = terms.first().copied().filter(|oldest| oldest.0 < self.compacted.0) else {
            return;
        };
        let newest = self.compacted;
        self.terms = terms.iter().copied().filter(|(first, _)| *first <= newest.0).collect();
        if self.terms.back().is_some_and(|(_, term)| *term != newest.1) {
            self.terms.push_back(newest);
        }
        self.compacted = oldest;
    }

    /// Appends entries, replacing any from the first one's index on.
    pub(crate) fn append(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first() else { return };
        assert!(
            first.index > self.before_tail.0 && first.index <= self.last() + 1,
            "raft entry {} does not follow the log {}..={}",
            first.index,
            self.tail_first(),
            self.last()
        );

        assert!(first.index > self.applied.0, "an applied entry is never replaced");
        while self.last() >= first.index {
            let entry = self.tail.pop_back().expect("the last index is above the compacted one");
            self.bytes -= memory_bytes(&entry);
        }

        let mut next = (first.index, self.tail.back().map_or(self.before_tail.1, |entry| entry.term));
        self.tail.reserve(entries.len());
        for entry in entries {
            assert!(entry.index == next.0, "raft entry {} where {} is expected", entry.index, next.0);
            assert!(
                entry.term >= next.1,
                "raft entry {} of term {} after term {}",
                entry.index,
                entry.term,
                next.1
            );
            next = (entry.index + 1, entry.term);
            self.bytes += memory_bytes(&entry);
            self.tail.push_back(entry);
        }
    }

    /// If the tail exceeds `limit` bytes, evicts entries up to `applied` until it is half that size. The hysteresis
    /// keeps the start of the tail stable, so a follower that is served from disk can reach it.
    pub(crate) fn trim(&mut self, applied: u64, limit: usize) {
        if self.bytes <= limit {
            return;
        }
        while self.bytes > limit / 2 && self.before_tail.0 < applied {
            let Some(entry) = self.tail.pop_front() else { return };
            self.bytes -= memory_bytes(&entry);
            if self.terms.back().is_none_or(|(_, term)| *term != entry.term) {
                self.terms.push_back((entry.index, entry.term));
            }
            self.before_tail = (entry.index, entry.term);
        }
        assert!(!self.tail.is_empty() || self.bytes == 0, "an empty tail takes no memory");
    }

    /// Makes the entries up to `index` unavailable.
    pub(crate) fn compact(&mut self, index: u64) {
        let Some(term) = self.term_of(index).filter(|_| index > self.compacted.0) else { return };
        self.trim(index, 0);
        assert!(index <= self.before_tail.0, "compacted entries have left the tail");
        self.compacted = (index, term);

        while self.terms.get(1).is_some_and(|(first, _)| *first <= index + 1) {
            self.terms.pop_front();
        }
        if index >= self.before_tail.0 {
            self.terms.clear();
        }
    }

    /// Discards the whole log in favour of a snapshot at (index, term).
    pub(crate) fn reset(&mut self, index: u64, term: u64) {
        let initial_state = std::mem::take(&mut self.initial_state);
        let conf_state = std::mem::take(&mut self.conf_state);
        *self = LogStorage { conf_state, ..LogStorage::new(initial_state, (index, term)) };
    }

    /// Records that the owner has applied all entries up to `index`.
    pub(crate) fn set_applied(&mut self, index: u64) {
        if let Some(term) = self.term_of(index) {
            self.applied = (index, term);
        }
    }

    /// An entry of the tail.
    pub(crate) fn get(&self, index: u64) -> Option<&Entry> {
        let at = index.checked_sub(self.tail_first())?;
        self.tail.get(usize::try_from(at).ok()?)
    }

    /// Returns the next range to read from disk. Pass the result to `fetched`.
    pub(crate) fn begin_fetch(&mut self) -> Option<Fetch> {
        let fetches = self.fetches.get_mut();
        if fetches.running {
            return None;
        }
        let from = fetches.requests.front()?.low;
        fetches.running = true;
        Some(self.evicted_from(from))
    }

    /// The range from an evicted entry to the tail.
    pub(crate) fn evicted_from(&self, from: u64) -> Fetch {
        Fetch { from, to: self.tail_first(), terms: self.terms.iter().copied().collect() }
    }

    /// Caches the result of a fetch. If it failed, all entries before the tail are compacted. Returns the context with
    /// which raft resumes.
    pub(crate) fn fetched(&mut self, entries: Option<Vec<Entry>>) -> Option<GetEntriesContext> {
        let fetches = self.fetches.get_mut();
        fetches.running = false;
        let request = fetches.requests.pop_front()?;
        match entries {
            Some(entries) if entries.first().is_some_and(|entry| entry.index == request.low) => {
                fetches.fetched.push_back(entries);
                if fetches.fetched.len() > MAX_CACHED_RANGES {
                    fetches.fetched.pop_front();
                }
            }
            _ => self.compact(self.before_tail.0),
        }
        Some(request.context)
    }

    /// Drops cached ranges and queued requests, which only a leader needs.
    pub(crate) fn clear_fetched(&mut self) {
        let fetches = self.fetches.get_mut();
        fetches.fetched.clear();
        fetches.requests.truncate(usize::from(fetches.running));
    }

    /// Returns evicted entries from the cache, or queues a fetch for them.
    fn evicted_entries(
        &self,
        low: u64,
        high: u64,
        limit: u64,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let mut fetches = self.fetches.borrow_mut();

        for range in &fetches.fetched {
            let first = range.first().map_or(u64::MAX, |entry| entry.index);
            if (first..first.saturating_add(range.len() as u64)).contains(&low) {
                let from = (low - first) as usize;
                let to = range.len().min((high - first) as usize);
                return Ok(limit_size(range[from..to].iter(), limit));
            }
        }

        if !context.can_async() {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        let is_new = fetches.requests.iter().all(|request| request.low != low);
        if is_new && fetches.requests.len() < MAX_FETCH_REQUESTS {
            fetches.requests.push_back(FetchRequest { low, context });
        }
        Err(raft::Error::Store(StorageError::LogTemporarilyUnavailable))
    }
}

/// Collects entries up to `limit` bytes, but at least one.
fn limit_size<'e>(entries: impl Iterator<Item = &'e Entry>, limit: u64) -> Vec<Entry> {
    let mut out = Vec::new();
    let mut bytes = 0;
    for entry in entries {
        bytes += memory_bytes(entry) as u64;
        if bytes > limit && !out.is_empty() {
            break;
        }
        out.push(entry.clone());
    }
    out
}

impl Storage for LogStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(self.initial_state.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low < self.first() {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        if high > self.last() + 1 || low > high {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }

        let limit = max_size.into().unwrap_or(u64::MAX);
        if low < self.tail_first() && low < high {
            return self.evicted_entries(low, high, limit, context);
        }
        let from = (low - self.tail_first()) as usize;
        let to = (high - self.tail_first()) as usize;
        Ok(limit_size(self.tail.range(from..to), limit))
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.compacted.0 {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        self.term_of(index).ok_or(raft::Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    /// Returns only the metadata. The owner transfers the state separately.
    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        let (index, term) = self.applied;
        if index == 0 || index < request_index || index < self.compacted.0 {
            return Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        (metadata.index, metadata.term) = (index, term);
        metadata.set_conf_state(self.conf_state.clone());
        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, term: u64, bytes: usize) -> Entry {
        Entry { index, term, data: vec![0; bytes].into(), ..Entry::default() }
    }

    fn storage() -> LogStorage {
        let mut storage = LogStorage::new(RaftState::default(), (4, 2));
        storage.append(vec![entry(5, 2, 10), entry(6, 3, 10), entry(7, 3, 10)]);
        storage
    }

    fn read(storage: &LogStorage, low: u64, high: u64, limit: Option<u64>) -> raft::Result<Vec<u64>> {
        let entries = storage.entries(low, high, limit, GetEntriesContext::empty(false))?;
        Ok(entries.iter().map(|entry| entry.index).collect())
    }

    #[test]
    fn reports_its_bounds_and_terms() {
        let storage = storage();
        assert_eq!((storage.first(), storage.last()), (5, 7));
        assert_eq!(storage.term(3), Err(raft::Error::Store(StorageError::Compacted)));
        assert_eq!((storage.term(4), storage.term(5), storage.term(7)), (Ok(2), Ok(2), Ok(3)));
        assert_eq!(storage.term(8), Err(raft::Error::Store(StorageError::Unavailable)));
        assert_eq!(read(&storage, 4, 6, None), Err(raft::Error::Store(StorageError::Compacted)));
        assert_eq!(read(&storage, 5, 9, None), Err(raft::Error::Store(StorageError::Unavailable)));
        assert_eq!(read(&storage, 5, 8, None), Ok(vec![5, 6, 7]));
        assert_eq!(read(&storage, 8, 8, None), Ok(vec![]));
    }

    #[test]
    fn a_size_limit_still_returns_one_entry() {
        let storage = storage();
        let one = memory_bytes(&entry(5, 2, 10)) as u64;
        assert_eq!(read(&storage, 5, 8, Some(0)), Ok(vec![5]));
        assert_eq!(read(&storage, 5, 8, Some(2 * one)), Ok(vec![5, 6]));
        assert_eq!(read(&storage, 5, 8, Some(2 * one - 1)), Ok(vec![5]));
    }

    #[test]
    fn newer_entries_replace_the_end() {
        let mut storage = storage();
        storage.append(vec![entry(6, 4, 1)]);
        assert_eq!((storage.last(), storage.term_of(6)), (6, Some(4)));
        assert_eq!(storage.bytes, memory_bytes(&entry(5, 2, 10)) + memory_bytes(&entry(6, 4, 1)));
    }

    #[test]
    fn trims_applied_entries_only_and_only_above_the_limit() {
        let mut storage = storage();
        storage.trim(6, usize::MAX);
        assert_eq!(storage.tail_first(), 5);
        storage.trim(6, 0);
        assert_eq!((storage.tail_first(), storage.last(), storage.first()), (7, 7, 5));
        assert_eq!([4, 5, 6, 7].map(|index| storage.term_of(index)), [2, 2, 3, 3].map(Some));
        storage.trim(7, 0);
        assert_eq!((storage.last(), storage.term_of(7), storage.bytes), (7, Some(3), 0));
        storage.append(vec![entry(8, 3, 1)]);
        assert_eq!(read(&storage, 8, 9, None), Ok(vec![8]));
    }

    #[test]
    fn the_tail_is_trimmed_with_hysteresis() {
        let mut storage = storage();
        let one = memory_bytes(&entry(5, 2, 10));
        let mut firsts = Vec::new();
        for index in 8..40 {
            storage.append(vec![entry(index, 3, 10)]);
            storage.trim(index, 10 * one);
            assert!(storage.bytes <= 10 * one);
            firsts.push(storage.tail_first());
        }
        firsts.dedup();
        assert_eq!(firsts, [5, 11, 17, 23, 29, 35]);
    }

    #[test]
    fn evicted_entries_are_fetched_and_compacted_ones_are_unavailable() {
        let unavailable = Err(raft::Error::Store(StorageError::LogTemporarilyUnavailable));
        let fetch = |storage: &LogStorage, low, high| {
            let entries = storage.entries(low, high, u64::MAX, GetEntriesContext::empty(true))?;
            Ok(entries.iter().map(|entry| entry.index).collect::<Vec<_>>())
        };
        let mut storage = storage();
        storage.trim(6, 0);
        assert_eq!(storage.begin_fetch(), None);
        assert_eq!(fetch(&storage, 5, 8), unavailable);
        assert_eq!(fetch(&storage, 5, 8), unavailable, "already requested");
        let terms = vec![(5, 2), (6, 3)];
        assert_eq!(storage.begin_fetch(), Some(Fetch { from: 5, to: 7, terms }));
        assert_eq!(storage.begin_fetch(), None, "it is being read");
        assert!(storage.fetched(Some(vec![entry(5, 2, 10), entry(6, 3, 10)])).is_some());
        assert_eq!(fetch(&storage, 5, 8), Ok(vec![5, 6]));
        assert_eq!(fetch(&storage, 6, 8), Ok(vec![6]));
        assert_eq!(fetch(&storage, 7, 8), Ok(vec![7]));
        assert_eq!(storage.begin_fetch(), None);
        storage.clear_fetched();
        assert_eq!(fetch(&storage, 6, 8), unavailable);
        assert!(storage.begin_fetch().is_some() && storage.fetched(None).is_some());
        let compacted = Err(raft::Error::Store(StorageError::Compacted));
        assert_eq!(fetch(&storage, 6, 8), compacted, "the disk has lost it");
        assert_eq!((storage.first(), storage.term_of(6), storage.term_of(5)), (7, Some(3), None));
        storage.compact(7);
        assert_eq!((storage.first(), storage.last(), storage.term_of(7)), (8, 7, Some(3)));
    }

    #[test]
    fn a_log_may_hold_more_than_was_replayed() {
        let mut storage = storage();
        storage.set_history(&[(2, 1), (4, 2)]);
        assert_eq!((storage.first(), storage.tail_first()), (3, 5));
        assert_eq!([2, 3, 4, 5].map(|index| storage.term_of(index)), [1, 1, 2, 2].map(Some));
        let mut storage = super::tests::storage();
        storage.set_history(&[(2, 1)]);
        assert_eq!([2, 3, 4].map(|index| storage.term_of(index)), [1, 1, 2].map(Some), "it ends one before");
        let mut storage = super::tests::storage();
        storage.set_history(&[(4, 2)]);
        assert_eq!((storage.first(), storage.term_of(3)), (5, None), "nothing more");
    }

    #[test]
    fn compaction_keeps_the_terms_of_remaining_entries() {
        let mut storage = LogStorage::new(RaftState::default(), (0, 0));
        let terms = [1, 1, 2, 2, 4, 4, 4, 9];
        storage.append((1..).zip(terms).map(|(index, term)| entry(index, term, 1)).collect());
        storage.trim(7, 0);
        for compacted in 0..8 {
            storage.compact(compacted);
            for index in 1..=8u64 {
                let known = (index >= compacted).then(|| terms[index as usize - 1]);
                assert_eq!(storage.term_of(index), known, "{index} with {compacted} compacted");
            }
        }
        storage.set_applied(7);
        let snapshot = storage.snapshot(0, 1).unwrap();
        assert_eq!((snapshot.get_metadata().index, snapshot.get_metadata().term), (7, 4));
        assert!(storage.snapshot(8, 1).is_err(), "it is not applied yet");
        storage.reset(20, 9);
        assert_eq!((storage.first(), storage.last(), storage.term_of(20)), (21, 20, Some(9)));
    }

    #[test]
    #[should_panic(expected = "does not follow the log")]
    fn refuses_a_gap() {
        storage().append(vec![entry(9, 3, 1)]);
    }

    #[test]
    #[should_panic(expected = "of term 2 after term 3")]
    fn refuses_a_decreasing_term() {
        storage().append(vec![entry(8, 2, 1)]);
    }
}
