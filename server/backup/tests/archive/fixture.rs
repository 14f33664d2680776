//! Builds archives. The expected states come from direct changes to a store, not from applying entries.

use std::io::{self, Read};
use std::ops::{ControlFlow, RangeInclusive};
use std::sync::Arc;

use bytes::Bytes;
use trilith_backup::*;
use trilith_disk::sim::SimDisk;
use trilith_engine::{KeyRange, Options, Store};
use trilith_objects::{BackupTarget, Folder};
use trilith_proto::etcdserverpb as pb;
use trilith_state::apply::command::{self, Command};

pub(crate) const CHAIN: ChainId = ChainId { cluster: 0xc1, id: 7, is_encrypted: false };
pub(crate) const SETTINGS: Settings = Settings { min_lease_ttl: 5, persist_lease_checkpoints: false };

/// So little memory that replays need checkpoints.
fn options() -> Options {
    let disk = Arc::new(SimDisk::new());
    Options {
        path: "db".into(),
        disk,
        cache_bytes: 1 << 20,
        os_cache_bytes: u64::MAX,
        dirty_bytes_max: 64 << 10,
        compress: true,
    }
}

pub(crate) struct Fixture {
    pub(crate) target: Folder,
    /// The data of each entry and the state after it, by index. Entry N has the time 10 N.
    pub(crate) log: Vec<(Bytes, Sample)>,
    store: Store,
}

impl Fixture {
    /// Has a base at index and revision 1.
    pub(crate) fn new() -> Fixture {
        let target = Folder::new(Arc::new(SimDisk::new()), "backup");
        let mut fixture = Fixture { target, log: Vec::new(), store: Store::open(options()).unwrap() };
        fixture.append(Bytes::new());
        fixture.append(Bytes::new());
        fixture.base();
        fixture
    }

    /// Entry N makes revision N. The bases are at 1 and 25, and the segments end at 10, 20, 30 and 40.
    pub(crate) fn of_puts() -> (Fixture, Chain) {
        let mut fixture = Fixture::new();
        for n in 2..=40 {
            fixture.put(&format!("key-{}", n % 7), &[n]);
            if n == 25 {
                fixture.base();
            }
        }
        for indexes in [2..=10, 11..=20, 21..=30, 31..=40] {
            fixture.segment(indexes);
        }
        let chain = fixture.chain();
        (fixture, chain)
    }

    fn append(&mut self, data: Bytes) {
        let (index, view) = (self.log.len() as u64, self.store.view());
        let point = Point { index, revision: view.revision(), micros: 10 * index };
        self.log.push((data, Sample { point, hash: Some(Hash::of(view).unwrap()), uncompacted_hash: None }));
        self.store.set_applied(index, 1);
    }

    pub(crate) fn request(&mut self, command: Command) {
        self.append(command::encode(1, Default::default(), &command));
    }

    pub(crate) fn put(&mut self, key: &str, value: &[u8]) {
        self.store.txn().put(key.as_bytes(), value, 0).unwrap();
        let (key, value) = (key.to_owned().into(), value.to_vec().into());
        self.request(Command::Put(pb::PutRequest { key, value, ..Default::default() }));
    }

    pub(crate) fn delete(&mut self, key: &str) {
        self.store.txn().delete_range(KeyRange { start: key.as_bytes(), end: None }).unwrap();
        self.request(Command::DeleteRange(pb::DeleteRangeRequest {
            key: key.to_owned().into(),
            ..Default::default()
        }));
    }

    /// The compaction may be refused. Obsolete revisions stay, as on a member that has not removed them yet.
    pub(crate) fn compact(&mut self, revision: i64) {
        let _ = self.store.compact(revision);
        self.request(Command::Compaction(pb::CompactionRequest { revision, physical: false }));
    }

    pub(crate) fn newest(&self) -> Point {
        self.log.last().unwrap().1.point
    }

    pub(crate) fn base(&mut self) {
        self.store.publish();
        let name = BaseName { chain: CHAIN, point: self.newest(), recipients: 0 };
        self.target
            .put(&name.to_string(), &mut encode_base(&name, self.store.reader().root(), &mut || ()).unwrap())
            .unwrap();
    }

    /// Stores a segment with a sample for each entry, and a hash for the last.
    pub(crate) fn segment(&self, indexes: RangeInclusive<u64>) -> SegmentName {
        let (first, last) = indexes.into_inner();
        let entries = &self.log[first as usize..=last as usize];
        let mut samples: Vec<_> = entries.iter().map(|entry| entry.1).collect();
        samples.iter_mut().rev().skip(1).for_each(|sample| sample.hash = None);
        let name = SegmentName {
            chain: CHAIN,
            first,
            last,
            number: first * 50,
            point: samples.last().unwrap().point,
            recipients: 0,
        };
        self.write_segment(name, &samples, entries.iter().map(|entry| &*entry.0)).unwrap();
        name
    }

    pub(crate) fn write_segment<'a>(
        &self,
        name: SegmentName,
        samples: &[Sample],
        entries: impl IntoIterator<Item = &'a [u8]>,
    ) -> io::Result<()> {
        let entries = entries.into_iter().map(|data| (1, data));
        self.target.put(&name.to_string(), &mut encode_segment(&name, SETTINGS, samples, entries)?)
    }

    pub(crate) fn read(&self, name: impl ToString) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.target.get(&name.to_string()).unwrap().read_to_end(&mut bytes).unwrap();
        bytes
    }

    pub(crate) fn write(&self, name: impl ToString, mut bytes: &[u8]) {
        self.target.put(&name.to_string(), &mut bytes).unwrap();
    }

    pub(crate) fn damage(&self, name: impl ToString + Copy) {
        let mut bytes = self.read(name);
        *bytes.iter_mut().nth_back(20).unwrap() ^= 1;
        self.write(name, &bytes);
    }

    pub(crate) fn remove(&self, name: impl ToString) {
        self.target.delete(&[name.to_string()]).unwrap();
    }

    pub(crate) fn chain(&self) -> Chain {
        Chain::list(&self.target, CHAIN).unwrap()
    }

    pub(crate) fn restore(&self, goal: Goal) -> Result<Restored, RestoreError> {
        Restore { target: &self.target, scratch: options(), upcoming: &|_| () }
            .run(choose(&[self.chain()], goal)?, goal)
    }

    pub(crate) fn clock_step(&self, micros: u64) -> Option<ClockStep> {
        Restore { target: &self.target, scratch: options(), upcoming: &|_| () }
            .clock_step(&self.chain(), micros)
    }

    pub(crate) fn verify(&self) -> Result<Restored, RestoreError> {
        Restore { target: &self.target, scratch: options(), upcoming: &|_| () }.verify(&self.chain())
    }

    /// The revision and time of each change of a key, and the number of problems.
    pub(crate) fn history(&self, key: &str, since: u64) -> (Vec<(i64, Option<u64>)>, usize) {
        let mut changes = Vec::new();
        let mut visit = |change: KeyChange| {
            changes.push((change.revision, change.micros));
            ControlFlow::Continue(())
        };
        let restore = Restore { target: &self.target, scratch: options(), upcoming: &|_| () };
        let problems = restore.history(&self.chain(), since, &|found| found == key.as_bytes(), &mut visit);
        (changes, problems.unwrap().len())
    }

    /// Asserts that a goal gives the state after the entry `index`.
    #[track_caller]
    pub(crate) fn assert_restores(&self, goal: Goal, index: u64) -> Restored {
        let (restored, sample) = (self.restore(goal).unwrap(), self.log[index as usize].1);
        let view = restored.root.view();
        let found = (restored.root.applied().0, view.revision(), Hash::of(view).ok());
        assert_eq!(found, (index, sample.point.revision, sample.hash), "{goal:?}");
        restored
    }
}

/// Asserts how each problem's text begins, and which revision is offered.
#[track_caller]
pub(crate) fn assert_incomplete(
    outcome: Result<Restored, RestoreError>,
    texts: &[&str],
    offered: Option<i64>,
) {
    let Err(RestoreError::Incomplete { problems, complete }) = outcome else { panic!("{outcome:?}") };
    assert_eq!((problems.len(), complete), (texts.len(), offered), "{problems:?}");
    for (problem, text) in problems.iter().zip(texts) {
        assert!(problem.to_string().starts_with(text), "{problem}");
    }
}
