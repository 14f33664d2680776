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
    committed: u64,
    /// Whether entries after `end` may be lost.
    pub(super) has_lost_tail: bool,
    /// Whether the first entry was applied to an empty store.
    pub(super) began_empty: bool,
    /// A description of each damaged place.
    pub(super) damage: Vec<String>,
}

impl Log {
    /// `applied` is an index up to which the log was durable. Returns only the errors of the two empty stores.
    pub(super) fn read(
        disk: &dyn Disk,
        dir: &Path,
        applied: u64,
        [store, puts]: [Store; 2],
    ) -> Result<Log, StoreError> {
        let mut log = Log {
            store,
            provenance: Provenance::Own,
            before_damage: None,
            puts: RefCell::new(puts),
            has_puts: Cell::new(false),
            end: 0,
            term: 0,
            committed: 0,
            has_lost_tail: true,
            began_empty: true,
            damage: Vec::new(),
        };
        let mut stored = Ok(());
        let read = inspect::items(disk, dir, applied, |path, offset, item| {
            if stored.is_ok() {
                stored = log.add(item, |what| format!("{} at offset {offset}: {what}", path.display()));
            }
            Ok::<_, WalError>(())
        });
        stored?;

        if let Err(error) = read {
            log.add_damage(error.to_string());
        }
        if log.end < applied.max(log.committed).max(1) {
            let (dir, end) = (dir.display(), log.end);
            log.add_damage(format!("{dir} has no entry after {end}; if the log is elsewhere, use --wal-dir"));
            log.end = applied.max(log.committed);
        }
        log.began_empty = match Label::list(disk, dir).unwrap_or_default().first().map(|label| label.origin) {
            Some(Origin::New) => true,
            Some(Origin::Restored) => false,
            _ => log.began_empty && log.damage.is_empty(),
        };
        Ok(log)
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
            Item::HardState(state) if state.term() > 0 => self.committed = self.committed.max(state.commit()),
            // No checksum covers the type of a record, and each of these two can be read as the other.
            Item::Entry(_) | Item::HardState(_) => self.add_damage(place("a record does not match its type")),
            Item::Snapshot(marker) if marker.index() > 0 => {
                // Only a restore takes a snapshot in the first term.
                self.began_empty &= marker.term() > 1;
                let own = self.next_after(marker.index() - 1)?.map(|entry| (entry.index, entry.term));
                if marker.index() > self.committed && own != Some((marker.index(), marker.term())) {
                    self.truncate_after(self.committed)?;
                    (self.end, self.has_lost_tail) = (marker.index(), false);
                }
            }
            Item::Damage(what) => self.add_damage(place(&what)),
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

    fn add_entry(&mut self, entry: raftpb::Entry) -> Result<(), StoreError> {
        // Lost records of a new leader may have replaced uncommitted entries.
        if self.has_lost_tail && entry.term() > self.term {
            self.truncate_after(self.committed)?;
        }
        self.truncate_after(entry.index().saturating_sub(1))?;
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
