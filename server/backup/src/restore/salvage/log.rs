//! Copies the intact entries of a write-ahead log to a temporary store, where they are found by index and by key.

use std::cell::{Cell, RefCell};
use std::path::Path;

use bytes::Bytes;
use trilith_disk::Disk;
use trilith_engine::salvage::UnsortedEntries;
use trilith_engine::{Store, StoreError, TreeId};
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::{Compare, TxnRequest};
use trilith_proto::raftpb::{self, EntryType};
use trilith_state::apply::command::{self, Command, Request};
use trilith_wal::WalError;
use trilith_wal::inspect::{self, Item};
use trilith_wal::label::{Label, Origin};

use crate::piece::Entry;

/// Maps an index to the entry's term and data.
const ENTRIES: TreeId = TreeId::Key;
/// Maps a key and the position of a put, newest first, to its value.
const PUTS: TreeId = TreeId::Meta;

/// Whose records are being read. Damage breaks the chain of checksums, and a lost write can expose an older log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Provenance {
    Own,
    /// Between damage and the next entry.
    Unknown,
    /// That entry has contradicted the earlier records.
    Foreign,
}

/// The log positions in records that a misdirected or torn write has cut off from the verified ones.
#[derive(Default)]
struct Unverified {
    /// The term and index of each entry.
    entries: Vec<(u64, u64)>,
    /// The term and commit index of each hard state.
    commits: Vec<(u64, u64)>,
}

impl Unverified {
    fn add(&mut self, item: Item) {
        match item {
            Item::Entry(entry) => self.entries.push((entry.term(), entry.index())),
            Item::HardState(state) => self.commits.push((state.term(), state.commit())),
            _ => {}
        }
    }
}

pub(super) struct Log {
    store: Store,
    provenance: Provenance,
    /// `end` and `committed` at the first damage of the current segment. Later records may be misplaced.
    before_damage: Option<(u64, u64)>,
    /// Has [`PUTS`], from its first use on. Most salvages never need it.
    puts: RefCell<Store>,
    has_puts: Cell<bool>,
    /// The highest index that is known to have existed.
    pub(super) end: u64,
    term: u64,
    /// The entries up to this index are known to be the committed ones.
    committed: u64,
    /// The highest commit index in any record, which may be misplaced.
    committed_max: u64,
    /// The highest term and index of an entry or a snapshot marker that may be misplaced.
    newest: (u64, u64),
    /// An index that the member's own log has reached.
    applied: u64,
    /// Whether entries after `end` may be lost.
    pub(super) has_lost_tail: bool,
    /// Whether the first entry was applied to an empty store.
    pub(super) began_empty: bool,
    /// A description of each damaged place.
    pub(super) damage: Vec<String>,
}

impl Log {
    fn new(applied: u64, [store, puts]: [Store; 2]) -> Log {
        Log {
            store,
            provenance: Provenance::Own,
            before_damage: None,
            puts: RefCell::new(puts),
            has_puts: Cell::new(false),
            end: 0,
            term: 0,
            committed: 0,
            committed_max: 0,
            newest: (0, 0),
            applied,
            has_lost_tail: true,
            began_empty: true,
            damage: Vec::new(),
        }
    }

    /// `applied` is the index and the term of an entry that was durable in the log. Returns only the errors of the two
    /// empty stores.
    pub(super) fn read(
        disk: &dyn Disk,
        dir: &Path,
        (applied, applied_term): (u64, u64),
        stores: [Store; 2],
    ) -> Result<Log, StoreError> {
        let mut log = Log::new(applied, stores);
        let mut stored = Ok(());
        let mut unverified = Unverified::default();
        let add = |path: &Path, offset, item| {
            if stored.is_ok() {
                stored = log.add(item, |what| format!("{} at offset {offset}: {what}", path.display()));
            }
            Ok::<_, WalError>(())
        };
        let read = inspect::items_and_unverified(disk, dir, applied, add, |item| unverified.add(item));
        stored?;

        if let Err(error) = read {
            log.add_damage(error.to_string());
        }
        log.find_end(&unverified)?;
        log.drop_replaced(&unverified, applied_term)?;
        if log.end < applied.max(log.committed_max).max(1) {
            let (dir, end) = (dir.display(), log.end);
            log.add_damage(format!("{dir} has no entry after {end}; if the log is elsewhere, use --wal-dir"));
            log.end = applied.max(log.committed_max);
        }
        log.began_empty = match Label::list(disk, dir).unwrap_or_default().first().map(|label| label.origin) {
            Some(Origin::New) => true,
            Some(Origin::Restored) => false,
            _ => log.began_empty && log.damage.is_empty(),
        };
        Ok(log)
    }

    /// Decides whether the last record that was read is the last one that was written.
    fn find_end(&mut self, unverified: &Unverified) -> Result<(), StoreError> {
        // The last write has landed at an earlier place.
        self.has_lost_tail |= self.newest > (self.term, self.end);

        // A flipped bit can give an entry any position, so only the very next one counts.
        let is_next =
            |&(term, index): &(u64, u64)| term >= self.term && index.checked_sub(1) == Some(self.end);
        self.has_lost_tail |= unverified.entries.iter().any(is_next);

        // What looked like an interrupted write held entries that were committed.
        let is_later = |&(term, commit): &(u64, u64)| term >= self.term && commit > self.end;
        self.has_lost_tail |= unverified.commits.iter().any(is_later);

        // A misplaced block at the end may have overwritten further entries.
        while let Some(entry) = self.next_after(self.end)? {
            self.end = entry.index;
            self.has_lost_tail = true;
        }
        Ok(())
    }

    /// Drops the uncommitted entries if a later leader has committed some that the log has lost.
    fn drop_replaced(&mut self, unverified: &Unverified, applied_term: u64) -> Result<(), StoreError> {
        let is_later = |&(term, commit): &(u64, u64)| term > self.term && commit > self.committed;
        let has_later_leader = applied_term > self.term || unverified.commits.iter().any(is_later);
        if !has_later_leader || self.next_after(self.committed)?.is_none() {
            return Ok(());
        }

        let committed = self.committed;
        self.add_damage(format!("the log has lost a later leader's entries after {committed}"));
        self.truncate_after(committed)
    }

    /// Records the position of an entry or a marker. Only one after damage can be misplaced.
    fn observe(&mut self, term: u64, index: u64) {
        if self.before_damage.is_some() {
            self.newest = self.newest.max((term, index));
        }
    }

    fn add_damage(&mut self, what: String) {
        self.damage.push(what);
        self.has_lost_tail = true;
    }

    fn add(&mut self, item: Item, place: impl Fn(&str) -> String) -> Result<(), StoreError> {
        self.provenance = match (&item, self.provenance) {
            (Item::Damage(_), _) => {
                self.before_damage.get_or_insert((self.end, self.committed));
                Provenance::Unknown
            }
            (Item::Metadata(_), _) => {
                self.before_damage = None;
                Provenance::Own
            }
            (Item::Entry(entry), Provenance::Unknown) if self.contradicts(entry)? => {
                self.add_damage(place("the following records are those of an older log, and are left out"));
                Provenance::Foreign
            }
            (Item::Entry(_), Provenance::Unknown) => Provenance::Own,
            (_, unchanged) => unchanged,
        };

        match item {
            _ if self.provenance == Provenance::Foreign => {}
            Item::HardState(_) if self.provenance == Provenance::Unknown => {}
            Item::Entry(entry) if entry.r#type.unwrap_or(0) == 0 || !entry.data().is_empty() => {
                self.add_entry(entry)?
            }
            Item::HardState(state) if state.term() > 0 => {
                self.drop_unproven_before(state.term())?;
                self.committed = self.committed.max(state.commit());
                self.committed_max = self.committed_max.max(state.commit());
            }
            // No checksum covers the type of a record, and each of these two can be read as the other.
            Item::Entry(_) | Item::HardState(_) => self.add_damage(place("a record does not match its type")),
            Item::Snapshot(marker) if marker.index() > 0 => {
                // Only a restore takes a snapshot in the first term.
                self.began_empty &= marker.term() > 1;
                self.observe(marker.term(), marker.index());
                let own = self.next_after(marker.index() - 1)?.map(|entry| (entry.index, entry.term));
                if marker.index() > self.committed && own != Some((marker.index(), marker.term())) {
                    self.truncate_after(self.committed)?;
                    self.end = marker.index();
                    self.term = marker.term();
                    self.has_lost_tail = self.provenance == Provenance::Unknown;
                }
            }
            Item::Damage(what) => self.add_damage(place(&what)),
            // A misplaced block that has overwritten the last records ends in the same way.
            Item::TornTail(what) if self.before_damage.is_some() => self.add_damage(place(&what)),
            Item::TornTail(what) => self.damage.push(place(&format!(
                "the last write is incomplete, and is left out; after a crash, it was never acknowledged: {what}"
            ))),
            Item::Metadata(_) | Item::Snapshot(_) => {}
        }
        Ok(())
    }

    /// Raft replaces only uncommitted entries, and only by those of another term. Terms never fall along a log.
    fn contradicts(&self, entry: &raftpb::Entry) -> Result<bool, StoreError> {
        let (end, committed) = self.before_damage.unwrap_or_default();
        let replaced = self.next_after(entry.index().saturating_sub(1))?.filter(|own| own.index <= end);
        let previous = self.next_after(entry.index().saturating_sub(1).min(committed).saturating_sub(1))?;
        Ok(replaced.is_some_and(|own| entry.index() <= committed || own.term == entry.term())
            || previous.is_some_and(|own| own.index <= committed && own.term > entry.term()))
    }

    /// Lost records of a new leader may have replaced uncommitted entries, even by those of an earlier term.
    fn drop_unproven_before(&mut self, term: u64) -> Result<(), StoreError> {
        if self.has_lost_tail && term != self.term {
            self.truncate_after(self.committed)?;
        }
        Ok(())
    }

    fn add_entry(&mut self, entry: raftpb::Entry) -> Result<(), StoreError> {
        self.observe(entry.term(), entry.index());
        self.drop_unproven_before(entry.term())?;

        // After a misdirected write, the records are out of order. A commit index vouches only for the entries that
        // precede it, and an old entry that was missing replaces none.
        let previous = entry.index().saturating_sub(1);
        self.committed = self.committed.min(previous);
        let fills_hole =
            |next: Entry| entry.index() < next.index.min(self.applied) && entry.term() <= next.term;
        if !self.next_after(previous)?.is_none_or(fills_hole) {
            self.truncate_after(previous)?;
        }
        (self.end, self.term, self.has_lost_tail) = (entry.index(), entry.term(), false);

        let data = if entry.r#type() == EntryType::EntryNormal { entry.data() } else { &[] };
        self.store.insert_blocking(
            ENTRIES,
            &self.end.to_be_bytes(),
            &[&self.term.to_be_bytes(), data].concat(),
        )
    }

    fn index_puts(&self, store: &mut Store) -> Result<(), StoreError> {
        let mut puts = UnsortedEntries::new(store, PUTS);
        let mut index = 0;
        while let Some(entry) = self.next_after(index)? {
            index = entry.index;
            let Ok(Request { command: Some(command), .. }) = command::decode(entry.data) else { continue };
            for (n, op) in (0u32..).zip(Operations::of(&command).ops) {
                if let Op::RequestPut(put) = op {
                    puts.push(&[&put_key(&put.key, index)[..], &(!n).to_be_bytes()].concat(), &put.value)?;
                }
            }
        }
        puts.insert_into(store)
    }

    fn truncate_after(&mut self, index: u64) -> Result<(), StoreError> {
        while let Some(entry) = self.next_after(index)? {
            self.store.remove(ENTRIES, &entry.index.to_be_bytes())?;
        }
        Ok(())
    }

    /// The first intact entry after an index.
    pub(super) fn next_after(&self, index: u64) -> Result<Option<Entry>, StoreError> {
        let cursor = self.store.view().seek(ENTRIES, &[&index.to_be_bytes()[..], &[0]].concat())?;
        let (Some(key), Some(value)) = (cursor.key(), cursor.value()?) else { return Ok(None) };
        Ok(Some(Entry {
            index: number(key),
            term: number(&value),
            data: Bytes::copy_from_slice(&value[8..]),
        }))
    }

    /// Passes index and value of the attempted puts of a key up to entry `last`, newest first, while `visit` agrees.
    pub(super) fn puts(
        &self,
        key: &[u8],
        last: u64,
        mut visit: impl FnMut(u64, &[u8]) -> bool,
    ) -> Result<(), StoreError> {
        if !self.has_puts.get() {
            self.index_puts(&mut self.puts.borrow_mut())?;
            self.has_puts.set(true);
        }

        let start = put_key(key, last);
        let puts = self.puts.borrow();
        let mut cursor = puts.view().seek(PUTS, &start)?;
        while let Some(position) =
            cursor.key().and_then(|found| found.strip_prefix(&start[..start.len() - 8]))
            && visit(!number(position), cursor.value()?.as_deref().unwrap_or_default())
        {
            cursor.next()?;
        }
        Ok(())
    }
}

fn put_key(key: &[u8], index: u64) -> Vec<u8> {
    [&(key.len() as u32).to_be_bytes(), key, &(!index).to_be_bytes()].concat()
}

fn number(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(*bytes.first_chunk().expect("this file has written the number"))
}

/// The comparisons and operations of a command, from all branches.
#[derive(Default)]
pub(super) struct Operations {
    pub(super) compares: Vec<Compare>,
    pub(super) ops: Vec<Op>,
}

impl Operations {
    pub(super) fn of(command: &Command) -> Operations {
        let mut all = Operations::default();
        match command {
            Command::Put(put) => all.ops.push(Op::RequestPut(put.clone())),
            Command::DeleteRange(delete) => all.ops.push(Op::RequestDeleteRange(delete.clone())),
            Command::Txn(txn) => all.add(txn),
            _ => {}
        }
        all
    }

    fn add(&mut self, txn: &TxnRequest) {
        self.compares.extend_from_slice(&txn.compare);
        for op in txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()) {
            match op {
                Op::RequestTxn(nested) => self.add(nested),
                op => self.ops.push(op.clone()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;
    use std::sync::Arc;

    use trilith_disk::sim::SimDisk;
    use trilith_engine::Options;

    use super::*;

    fn entries(indexes: RangeInclusive<u64>, term: u64) -> Vec<Item> {
        let entry = |index| raftpb::Entry { index: Some(index), term: Some(term), ..Default::default() };
        indexes.map(entry).map(Item::Entry).collect()
    }

    fn commit(index: u64, term: u64) -> Vec<Item> {
        vec![Item::HardState(raftpb::HardState { term: Some(term), vote: None, commit: Some(index) })]
    }

    fn damage() -> Vec<Item> {
        vec![Item::Damage(String::new())]
    }

    fn stores() -> [Store; 2] {
        let open = |path: &str| {
            Store::open(Options {
                path: path.into(),
                disk: Arc::new(SimDisk::new()),
                cache_bytes: 1 << 20,
                os_cache_bytes: u64::MAX,
                dirty_bytes_max: 1 << 20,
                compress: false,
            })
            .unwrap()
        };
        ["entries", "puts"].map(open)
    }

    fn read(applied: u64, records: impl IntoIterator<Item = Vec<Item>>) -> Log {
        let mut log = Log::new(applied, stores());
        records.into_iter().flatten().for_each(|item| log.add(item, str::to_owned).unwrap());
        log.find_end(&Unverified::default()).unwrap();
        log
    }

    fn kept_indexes(applied: u64, records: impl IntoIterator<Item = Vec<Item>>) -> Vec<u64> {
        let log = read(applied, records);
        let next = |index: &u64| log.next_after(*index).unwrap().map(|entry| entry.index);
        std::iter::successors(next(&0), next).collect()
    }

    #[test]
    fn a_commit_index_vouches_for_no_entry_across_damage() {
        // Entries 5 to 8 of term 2 never commit. The write that replaces 5 and 6 is missing from its place.
        let stale = || [entries(3..=8, 2), commit(4, 2), damage()];
        let misdirected =
            [entries(1..=1, 2), commit(1, 2), damage(), entries(6..=6, 3), commit(6, 3), damage()];
        assert_eq!(
            kept_indexes(4, misdirected.into_iter().chain(stale()).chain([entries(7..=7, 3)])),
            [1, 3, 4, 7]
        );

        let next_segment = [vec![Item::Metadata(Default::default())], commit(6, 3), entries(7..=7, 3)];
        assert_eq!(kept_indexes(4, stale().into_iter().chain(next_segment)), [3, 4, 7]);
    }

    #[test]
    fn lost_entries_of_an_earlier_term_may_have_replaced_uncommitted_ones() {
        let records = [entries(1..=2, 2), commit(2, 2), entries(3..=6, 3), damage(), entries(5..=5, 2)];
        assert_eq!(kept_indexes(2, records), [1, 2, 5]);
    }

    #[test]
    fn uncommitted_entries_are_dropped_if_the_write_that_replaced_them_is_lost() {
        let later_commit = Unverified { commits: vec![(3, 4)], ..Unverified::default() };
        let mere_vote = Unverified { commits: vec![(3, 2)], ..Unverified::default() };
        for (unverified, applied_term, is_dropped) in
            [(&later_commit, 2, true), (&mere_vote, 3, true), (&mere_vote, 2, false)]
        {
            let mut log = read(2, [entries(1..=2, 2), commit(2, 2), entries(3..=6, 2)]);
            log.drop_replaced(unverified, applied_term).unwrap();
            assert_eq!(log.next_after(2).unwrap().is_none(), is_dropped);
            assert_eq!(log.has_lost_tail, is_dropped);
        }
    }

    #[test]
    fn an_old_block_at_the_end_replaces_no_entry() {
        let records = || [entries(1..=1, 2), damage(), entries(4..=6, 2), damage(), entries(3..=3, 2)];
        assert_eq!(kept_indexes(5, records()), [1, 3, 4, 5, 6]);
        // The block in the middle may be that of a deleted log, if the member's own can end at 3.
        assert_eq!(kept_indexes(3, records()), [1, 3]);
    }

    #[test]
    fn a_last_write_at_an_earlier_place_shows_that_the_tail_is_lost() {
        let with_block = |block| read(6, [entries(1..=2, 2), damage(), block, damage(), entries(6..=7, 2)]);
        let marker = trilith_proto::walpb::Snapshot { index: Some(20), term: Some(2), ..Default::default() };
        assert!(with_block(entries(8..=9, 2)).has_lost_tail);
        assert!(with_block(vec![Item::Snapshot(marker)]).has_lost_tail);
        assert!(!with_block(entries(4..=4, 2)).has_lost_tail);
    }

    /// Reads a log of 20 entries, whose last write has landed `distance` bytes after the start of entry `hit`.
    /// With `has_marker`, that write begins with a snapshot marker.
    fn with_misplaced_last_write(hit: usize, hit_bytes: usize, distance: u64, has_marker: bool) -> Log {
        use trilith_proto::walpb;
        use trilith_wal::{EntryRef, IoChoice, Metadata, Wal};
        let disk = SimDisk::new();
        let options = trilith_wal::Options {
            dir: "wal".into(),
            disk: Arc::new(disk.clone()),
            io: IoChoice::Sync,
            segment_bytes: 256 << 10,
            fsync: true,
            max_segments: 0,
        };
        let mut wal = Wal::create(options, Metadata { node_id: 1, cluster_id: 2 }).unwrap();
        for index in 1..=20 {
            // No two batches share a block.
            let data = vec![7; if index == hit as u64 { hit_bytes } else { 3500 }];
            let entry = EntryRef { kind: EntryType::EntryNormal, term: 2, index, data: &data };
            let state = raftpb::HardState { term: Some(2), vote: Some(1), commit: Some(index - 1) };
            if index == 20 && has_marker {
                wal.append_snapshot(&walpb::Snapshot { index: Some(10), term: Some(2), conf_state: None });
            }
            wal.append([entry], Some(&state), true);
            wal.flush().unwrap();
        }

        let mut places = Vec::new();
        inspect::items(&disk, Path::new("wal"), 0, |path, offset, item| {
            places.extend(matches!(item, Item::Entry(_)).then(|| (path.to_owned(), offset)));
            Ok::<_, WalError>(())
        })
        .unwrap();
        let (path, last_entry) = &places[19];
        let last = last_entry / 512 * 512;
        let file = disk.open(path, trilith_disk::Open::Existing).unwrap();
        let mut block = vec![0; (places[4].1 - places[3].1) as usize];
        file.read_exact_at(&mut block, last).unwrap();
        file.write_all_at(&block, places[hit - 1].1 + distance).unwrap();
        file.write_all_at(&vec![0; block.len()], last).unwrap();

        Log::read(&disk, Path::new("wal"), (10, 2), stores()).unwrap()
    }

    #[test]
    fn a_misplaced_last_write_with_a_single_entry_shows_that_the_tail_is_lost() {
        let log = with_misplaced_last_write(5, 3500, 0, false);
        assert_eq!((log.end, log.has_lost_tail), (19, true));
    }

    #[test]
    fn a_last_write_inside_a_large_entry_shows_that_the_tail_is_lost() {
        for has_marker in [false, true] {
            let log = with_misplaced_last_write(5, 20_000, 8192, has_marker);
            assert_eq!((log.end, log.has_lost_tail), (19, true), "marker: {has_marker}");
        }
    }

    #[test]
    fn a_later_commit_index_shows_that_a_torn_write_was_no_crash() {
        let log = with_misplaced_last_write(18, 8000, 4096, false);
        assert!(log.damage[0].contains("the last write is incomplete"), "{:?}", log.damage);
        assert_eq!((log.end, log.has_lost_tail), (17, true));
    }

    #[test]
    fn a_torn_tail_after_damage_may_hide_acknowledged_entries() {
        let torn = || vec![Item::TornTail(String::new())];
        assert!(!read(2, [entries(1..=2, 2), torn()]).has_lost_tail);
        assert!(read(2, [entries(1..=2, 2), damage(), entries(4..=5, 2), torn()]).has_lost_tail);
    }
}
