//! Reads the headers of a store and the first records of a log, which show the history that each belongs to.
//! Nothing here writes.

use std::ops::ControlFlow;
use std::path::Path;

use trilith_disk::Disk;
use trilith_engine::Header;
use trilith_engine::bolt::{BoltError, BoltFile, Kind, kind_of};
use trilith_proto::{raftpb, walpb};
use trilith_raft::FOUNDING_TERM;
use trilith_wal::inspect::{self, Item};
use trilith_wal::{Metadata, WalError, snapshot_file};

use crate::error::FileError;
use crate::maintenance::staged_store;

/// A store, or etcd's database in its place. The default describes an empty one.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct StoreFile {
    /// 0 if it has no id.
    pub(super) history: u64,
    pub(super) applied: u64,
    /// It holds more than the entries that add its first members.
    pub(super) has_data: bool,
    /// It has data, but has applied only the entries that add its members.
    pub(super) is_just_restored: bool,
    pub(super) lists_members: bool,
    pub(super) is_etcd_database: bool,
    /// It is too damaged to open, so it will replay nothing.
    pub(super) is_unreadable: bool,
}

impl StoreFile {
    /// Returns None if the directory has no store.
    pub(super) fn read(disk: &dyn Disk, snap_dir: &Path) -> Result<Option<StoreFile>, FileError> {
        let store = StoreFile::at(disk, &snap_dir.join("db"))?;
        if store.is_some_and(|store| store.applied > 0 || store.history != 0 || store.is_unreadable) {
            return Ok(store);
        }

        // A repair may have stopped between moving the old store aside and renaming the new one.
        let staged = StoreFile::at(disk, &snap_dir.join(staged_store::FILE_NAME))?;
        Ok(staged.filter(|staged| staged.history != 0).or(store))
    }

    fn at(disk: &dyn Disk, path: &Path) -> Result<Option<StoreFile>, FileError> {
        if !disk.exists(path) {
            return Ok(None);
        }
        let store = match Header::read(disk, path).map_err(FileError::at(path))? {
            Some(header) => Some(StoreFile::of(header)),
            None if matches!(kind_of(disk, path), Ok(Kind::Bolt)) => StoreFile::of_etcd(disk, path).ok(),
            None => None,
        };
        Ok(store.or(Some(StoreFile { is_unreadable: true, ..StoreFile::default() })))
    }

    fn of(Header { applied: (applied, term), history, members, has_data }: Header) -> StoreFile {
        let is_just_restored = has_data && term == FOUNDING_TERM && (1..=members).contains(&applied);
        let has_data = has_data || term > FOUNDING_TERM;
        StoreFile {
            history,
            applied,
            has_data,
            is_just_restored,
            lists_members: members > 0,
            ..StoreFile::default()
        }
    }

    fn of_etcd(disk: &dyn Disk, path: &Path) -> Result<StoreFile, BoltError> {
        let file = BoltFile::open(disk, path)?;
        let count = |name: &[u8], limit: u64| {
            let Some(bucket) = file.bucket(name)? else { return Ok(0) };
            let (mut entries, mut count) = (file.entries(&bucket)?, 0);
            while count < limit && entries.next()?.is_some() {
                count += 1;
            }
            Ok::<u64, BoltError>(count)
        };

        // Before 3.5, a restore records the term only in the name of its snapshot file, and leaves the original
        // cluster's members in the database.
        let (applied, term) = file.applied()?;
        let has_snapshot_file =
            disk.exists(&path.with_file_name(snapshot_file::name(FOUNDING_TERM, applied)));
        let header = Header {
            applied: (applied, if has_snapshot_file { FOUNDING_TERM } else { term }),
            history: 0,
            members: if has_snapshot_file { applied } else { count(b"members", u64::MAX)? },
            has_data: count(b"key", 1)? + count(b"cluster", 1)? > 0,
        };
        Ok(StoreFile { is_etcd_database: true, ..StoreFile::of(header) })
    }
}

/// The records of a log up to the first one that a leader has caused.
#[derive(Debug, Default)]
pub(in crate::start) struct LogStart {
    pub(super) metadata: Metadata,
    pub(super) hard_state: raftpb::HardState,
    /// The snapshot marker that a restore writes after the entries that add the members.
    pub(super) marker: Option<walpb::Snapshot>,
    /// More records follow, or the log is damaged or unreadable.
    pub(super) is_used: bool,
    /// Nothing but an interrupted write follows.
    pub(super) is_torn: bool,
}

/// Ends a scan of a log.
struct Stop;

impl From<WalError> for Stop {
    fn from(_: WalError) -> Stop {
        Stop
    }
}

impl LogStart {
    pub(in crate::start) fn read(disk: &dyn Disk, dir: &Path) -> LogStart {
        let mut start = LogStart::default();
        let scanned = inspect::items(disk, dir, 0, |_, _, item| match start.add_item(item) {
            ControlFlow::Continue(()) => Ok(()),
            ControlFlow::Break(()) => Err(Stop),
        });
        LogStart { is_used: scanned.is_err(), ..start }
    }

    fn add_item(&mut self, item: Item) -> ControlFlow<()> {
        match item {
            Item::Metadata(metadata) => self.metadata = metadata,
            Item::HardState(state) => self.hard_state = state,
            Item::Entry(entry) if entry.term() == FOUNDING_TERM => {}
            Item::Snapshot(marker) if marker.index() == 0 => {}
            Item::Snapshot(marker) if marker.term() == FOUNDING_TERM => self.marker = Some(marker),
            Item::TornTail(_) => {
                self.is_torn = true;
                return ControlFlow::Break(());
            }
            _ => return ControlFlow::Break(()),
        }
        ControlFlow::Continue(())
    }

    /// The applied index of the store that was restored with this log. None if the log does not begin like that.
    pub(super) fn restored_at(&self) -> Option<u64> {
        self.marker.as_ref().map(walpb::Snapshot::index)
    }

    /// Whether the log provably has no record that a leader has caused.
    pub(in crate::start) fn has_only_first_term(&self) -> bool {
        !self.is_used || self.is_torn
    }

    /// Whether the log ends before the last record of a restore.
    pub(in crate::start) fn is_cut_short(&self) -> bool {
        self.marker.is_none() && self.has_only_first_term() && self.hard_state.term() <= FOUNDING_TERM
    }

    pub(super) fn is_just_restored(&self) -> bool {
        self.marker.is_some() && !self.is_used
    }
}

/// The term and the last index of a log. None if a store at `applied` cannot replay it.
pub(super) fn log_end(disk: &dyn Disk, dir: &Path, applied: u64) -> Option<(u64, u64)> {
    let replay = inspect::dry_run(disk, dir, applied, 0).ok()?;
    Some((replay.hard_state.term(), replay.last_index))
}
