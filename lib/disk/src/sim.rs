//! An in-memory disk that records every operation and can lose power at any of them.
//!
//! The model follows journalling file systems: a write or a directory entry is durable only after a sync covers it.
//! Until then any subset of its 512-byte sectors may have reached the device, in any order. [`SimDisk::crash`] builds
//! the disk that a machine would find after a power failure.
//!
//! Other faults that tests can inject:
//! - A full disk ([`SimDisk::set_limit`]). Written and preallocated 4 KiB blocks use space; holes do not. Overwriting
//!   needs no space, except with [`SimDisk::set_copy_on_write`].
//! - I/O errors ([`SimDisk::fail_after`], [`SimDisk::fail_syncs`]), and syncs that lose data ([`SimDisk::lose_sync`]).
//! - Slow syncs ([`SimDisk::set_sync_time`]).
//! - Lost and misdirected writes ([`SimDisk::spoil_write`]), and bit flips ([`SimDisk::corrupt`]).
//!
//! Long simulations call [`SimDisk::settle`] to bound the memory of the recording.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use self::contents::{BLOCK_BYTES, Contents};
use crate::file::{Disk, Entry, File, Open, Usage};

mod contents;

/// The unit of atomic writes: a crash tears writes at multiples of this size.
pub const SECTOR_BYTES: usize = 512;

/// Which unsynced operations survive a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Survivors {
    /// All of them, whole.
    All,
    /// None of them.
    None,
    /// A random subset of their sectors, chosen from this seed.
    Random(u64),
}

/// What a disk does with a write that it reports as done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteFault {
    /// The old bytes stay.
    Lost,
    /// The old bytes stay, and the new ones land this far away in the same file.
    Misdirected(i64),
}

type FileId = usize;

#[derive(Debug, Clone)]
enum Op {
    Create(PathBuf, FileId),
    Rename(PathBuf, PathBuf),
    Remove(PathBuf),
    Write(FileId, u64, Vec<u8>),
    SetLen(FileId, u64),
    Allocate(FileId, u64, u64),
    ZeroRange(FileId, u64, u64),
    Sync(FileId),
    /// A failed sync. Later syncs do not make the writes before it durable.
    LostSync(FileId),
    SyncDir(PathBuf),
}

impl Op {
    /// The file whose contents or length the operation changes.
    fn file(&self) -> Option<FileId> {
        match self {
            Op::Write(id, ..) | Op::SetLen(id, _) | Op::Allocate(id, ..) | Op::ZeroRange(id, ..) => Some(*id),
            _ => None,
        }
    }
}

#[derive(Debug, Default, Clone)]
struct State {
    names: BTreeMap<PathBuf, FileId>,
    files: Vec<Arc<Contents>>,
}

#[derive(Debug, Default)]
struct Inner {
    now: State,
    /// The durable state at the start of the recording.
    start: State,
    ops: Vec<Op>,
    fail_after: Option<usize>,
    /// The error that file syncs fail with.
    fail_syncs: Option<io::ErrorKind>,
    /// The capacity in bytes. Unlinked files do not count against it.
    limit: Option<u64>,
    copies_on_write: bool,
    latency: SyncLatency,
    /// The number of file syncs that succeed before one loses data.
    lose_sync: Option<usize>,
    /// The file whose next write is misdirected, and by how many bytes.
    misdirect: Option<(FileId, u64)>,
    /// The number of writes that succeed before one has a fault.
    spoil: Option<(usize, WriteFault)>,
    /// The number of open handles of each file.
    handles: BTreeMap<FileId, usize>,
}

/// Simulated sync latency, for callers that poll [`File::is_busy`].
#[derive(Debug, Default)]
struct SyncLatency {
    now: Duration,
    sync_time: Duration,
    /// When the sync in flight completes.
    completes_at: Option<Duration>,
}

/// A simulated disk. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct SimDisk(Arc<Mutex<Inner>>);

#[derive(Debug)]
struct SimFile {
    disk: SimDisk,
    id: FileId,
}

impl SimDisk {
    /// An empty disk.
    pub fn new() -> SimDisk {
        SimDisk::default()
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().expect("no holder of this lock panics")
    }

    /// The number of recorded operations. Crash points range from 0 to this number.
    pub fn op_count(&self) -> usize {
        self.inner().ops.len()
    }

    /// Bytes of all recorded writes.
    pub fn bytes_written(&self) -> u64 {
        let written = |op: &Op| if let Op::Write(_, _, bytes) = op { bytes.len() as u64 } else { 0 };
        self.inner().ops.iter().map(written).sum()
    }

    /// Whether the operation with this number syncs a file or a directory.
    pub fn is_sync(&self, op: usize) -> bool {
        matches!(self.inner().ops.get(op), Some(Op::Sync(_) | Op::SyncDir(_)))
    }

    /// Every operation after the first `ops` recorded ones fails with an I/O error.
    pub fn fail_after(&self, ops: usize) {
        self.inner().fail_after = Some(ops);
    }

    /// Makes every file sync fail with this error, without making anything durable.
    pub fn fail_syncs(&self, kind: io::ErrorKind) {
        self.inner().fail_syncs = Some(kind);
    }

    /// Undoes `fail_after` and `fail_syncs`.
    pub fn heal(&self) {
        let mut inner = self.inner();
        (inner.fail_after, inner.fail_syncs) = (None, None);
    }

    /// Sets the capacity. An operation that needs space beyond it fails with `StorageFull` and changes nothing. A
    /// limit below the current usage gives a full disk.
    pub fn set_limit(&self, bytes: Option<u64>) {
        self.inner().limit = bytes;
    }

    /// Makes overwrites allocate new blocks before they free the old ones, as on btrfs, or on XFS with reflinks.
    pub fn set_copy_on_write(&self, copies: bool) {
        self.inner().copies_on_write = copies;
    }

    /// Advances the simulated clock.
    pub fn set_now(&self, now: Duration) {
        self.inner().latency.now = now;
    }

    /// Sets the sync latency for callers that poll [`File::is_busy`]. It can also shorten the sync in flight.
    pub fn set_sync_time(&self, time: Duration) {
        let latency = &mut self.inner().latency;
        latency.sync_time = time;
        latency.completes_at = latency.completes_at.map(|at| at.min(latency.now.saturating_add(time)));
    }

    /// When the sync in flight completes.
    pub fn busy_until(&self) -> Option<Duration> {
        self.inner().latency.completes_at
    }

    /// Lets `after` more file syncs succeed and fails the next. Its data is lost: no later sync covers it.
    pub fn lose_sync(&self, after: usize) {
        self.inner().lose_sync = Some(after);
    }

    /// Undoes `lose_sync`.
    pub fn cancel_lost_sync(&self) {
        self.inner().lose_sync = None;
    }

    /// Makes the next write to the file land `by` bytes after its offset.
    pub fn misdirect_next_write(&self, path: &Path, by: u64) -> io::Result<()> {
        let mut inner = self.inner();
        let id = *inner.now.names.get(path).ok_or(io::ErrorKind::NotFound)?;
        inner.misdirect = Some((id, by));
        Ok(())
    }

    /// Lets `after` more writes to any file succeed, and gives the next one a fault.
    pub fn spoil_write(&self, after: usize, fault: WriteFault) {
        self.inner().spoil = Some((after, fault));
    }

    /// Whether the write that `spoil_write` has chosen is still to come.
    pub fn will_spoil_write(&self) -> bool {
        self.inner().spoil.is_some()
    }

    /// Drops the recorded operations that are durable, so that a long run needs no more memory than its files. The
    /// remaining operations are renumbered from 0.
    pub fn settle(&self) {
        let inner = &mut *self.inner();
        let durable = durable_ops(&inner.ops);
        inner.start.resize(inner.now.files.len());
        let ops = std::mem::take(&mut inner.ops);
        let last_durable: BTreeMap<FileId, usize> = ops
            .iter()
            .enumerate()
            .filter(|(at, _)| durable[*at])
            .filter_map(|(at, op)| Some((op.file()?, at)))
            .collect();

        let mut remaining = Vec::new();
        let (mut names_pending, mut unsynced_files) = (false, BTreeSet::new());
        for (at, (op, durable)) in ops.into_iter().zip(durable).enumerate() {
            // A write that a failed sync lost must not overwrite newer durable data in a crash.
            if !durable && op.file().is_some_and(|id| last_durable.get(&id) > Some(&at)) {
                continue;
            }
            let keep = match &op {
                // Directory operations stay in order: keep all that follow one that is not durable.
                Op::Create(..) | Op::Rename(..) | Op::Remove(_) => {
                    names_pending |= !durable;
                    names_pending
                }
                Op::SyncDir(_) => names_pending,
                Op::Sync(_) => false,
                Op::LostSync(id) => unsynced_files.contains(id),
                Op::Write(id, ..) | Op::SetLen(id, _) | Op::Allocate(id, ..) | Op::ZeroRange(id, ..) => {
                    if !durable {
                        unsynced_files.insert(*id);
                    }
                    !durable
                }
            };
            if keep {
                remaining.push(op);
            } else {
                inner.start.apply(&op);
            }
        }

        inner.ops = remaining;
        inner.free_unlinked_files();
    }

    /// The bytes in use, not counting unlinked files.
    pub fn used(&self) -> u64 {
        self.inner().now.used()
    }

    /// Flips bits of one byte, durably and without recording an operation. A crash that replays a write of that byte
    /// restores it; call [`SimDisk::settle`] first to prevent that.
    pub fn corrupt(&self, path: &Path, offset: u64, mask: u8) -> io::Result<()> {
        let mut inner = self.inner();
        let id = *inner.now.names.get(path).ok_or(io::ErrorKind::NotFound)?;
        if !inner.now.file(id).flip(offset, mask) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if id < inner.start.files.len() {
            inner.start.file(id).flip(offset, mask);
        }
        Ok(())
    }

    /// An independent copy of the current state, all of it durable.
    pub fn fork(&self) -> SimDisk {
        let now = self.inner().now.clone();
        SimDisk::from_state(now)
    }

    /// The disk after a power failure that follows the first `ops` operations.
    pub fn crash(&self, ops: usize, survivors: Survivors) -> SimDisk {
        let inner = self.inner();
        let done = &inner.ops[..ops];
        let mut rng = Rng(match survivors {
            Survivors::Random(seed) => seed ^ 0x9e37_79b9_7f4a_7c15,
            _ => 1,
        });

        let mut state = inner.start.clone();
        state.resize(inner.now.files.len());

        for (op, durable) in done.iter().zip(durable_ops(done)) {
            let whole = durable || survivors == Survivors::All;
            match op {
                Op::Write(id, offset, bytes) if !whole => {
                    if let Survivors::Random(_) = survivors {
                        state.write_torn(*id, *offset, bytes, &mut rng);
                    }
                }
                Op::ZeroRange(id, offset, len) if !whole && survivors != Survivors::None => {
                    // File systems zero a range extent by extent, so any subset may survive.
                    for (start, len) in contents::extents(*offset, *len).filter(|_| rng.flip()) {
                        state.file(*id).zero(start, len);
                    }
                }
                _ if whole || (survivors != Survivors::None && rng.flip()) => state.apply(op),
                _ => {}
            }
        }
        SimDisk::from_state(state)
    }

    /// The disk after the process is killed following the first `ops` operations. All of them are visible, but the
    /// unsynced ones are still not durable.
    pub fn killed(&self, ops: usize) -> SimDisk {
        let inner = self.inner();
        let (mut now, ops) = (inner.start.clone(), inner.ops[..ops].to_vec());
        now.resize(inner.now.files.len());
        ops.iter().for_each(|op| now.apply(op));
        let start = inner.start.clone();
        SimDisk(Arc::new(Mutex::new(Inner { start, now, ops, ..Inner::default() })))
    }

    /// A disk of unlimited capacity on which `state` is durable.
    fn from_state(state: State) -> SimDisk {
        SimDisk(Arc::new(Mutex::new(Inner { start: state.clone(), now: state, ..Inner::default() })))
    }

    /// Counts a sync and returns whether it is the one to fail.
    fn loses_sync(&self) -> bool {
        let mut inner = self.inner();
        let fails = inner.lose_sync == Some(0);
        inner.lose_sync = inner.lose_sync.and_then(|left| left.checked_sub(1));
        fails
    }

    /// Counts a write, and returns its fault if it has one.
    fn write_fault(&self) -> Option<WriteFault> {
        let mut inner = self.inner();
        let (after, fault) = inner.spoil?;
        inner.spoil = after.checked_sub(1).map(|after| (after, fault));
        (after == 0).then_some(fault)
    }

    fn record(&self, op: Op) -> io::Result<()> {
        let mut inner = self.inner();
        if inner.fail_after.is_some_and(|n| inner.ops.len() >= n) {
            return Err(io::Error::other("simulated disk failure"));
        }
        if inner.limit.is_some_and(|limit| inner.now.exceeds(limit, &op, inner.copies_on_write)) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        inner.now.apply(&op);
        inner.ops.push(op);
        Ok(())
    }
}

impl Inner {
    /// Frees the memory of files that are unlinked and closed.
    fn free_unlinked_files(&mut self) {
        let mut needed: BTreeSet<FileId> = self.handles.keys().copied().collect();
        needed.extend(self.now.names.values().chain(self.start.names.values()));
        needed.extend(
            self.ops.iter().filter_map(|op| if let Op::Create(_, id) = op { Some(id) } else { None }),
        );
        for state in [&mut self.now, &mut self.start] {
            for (_, file) in state.files.iter_mut().enumerate().filter(|(id, _)| !needed.contains(id)) {
                *file = Arc::default();
            }
        }
    }
}

impl State {
    fn apply(&mut self, op: &Op) {
        match op {
            Op::Create(path, id) => {
                self.resize(self.files.len().max(*id + 1));
                self.names.insert(path.clone(), *id);
            }
            Op::Rename(from, to) => {
                if let Some(id) = self.names.remove(from) {
                    self.names.insert(to.clone(), id);
                }
                // Directories exist only as path prefixes.
                let inside = |path: &PathBuf| path.strip_prefix(from).ok().map(|rest| to.join(rest));
                let moved: Vec<_> =
                    self.names.iter().filter_map(|(p, id)| Some((p.clone(), inside(p)?, *id))).collect();
                for (old, new, id) in moved {
                    self.names.remove(&old);
                    self.names.insert(new, id);
                }
            }
            Op::Remove(path) => {
                self.names.remove(path);
            }
            Op::Write(id, offset, bytes) => self.file(*id).write(*offset, bytes),
            Op::SetLen(id, len) => self.file(*id).set_len(*len),
            Op::Allocate(id, offset, len) => self.file(*id).allocate(*offset, *len),
            Op::ZeroRange(id, offset, len) => self.file(*id).zero(*offset, *len),
            Op::Sync(_) | Op::LostSync(_) | Op::SyncDir(_) => {}
        }
    }

    fn resize(&mut self, files: usize) {
        self.files.resize(files, Arc::default());
    }

    fn file(&mut self, id: FileId) -> &mut Contents {
        Arc::make_mut(&mut self.files[id])
    }

    fn used(&self) -> u64 {
        self.names.values().map(|id| self.files[*id].allocated_blocks() * BLOCK_BYTES).sum()
    }

    /// Whether the operation needs new space beyond the limit.
    fn exceeds(&self, limit: u64, op: &Op, copies_on_write: bool) -> bool {
        let (id, offset, len) = match op {
            Op::Write(id, offset, bytes) => (id, *offset, bytes.len() as u64),
            Op::Allocate(id, offset, len) | Op::ZeroRange(id, offset, len) => (id, *offset, *len),
            _ => return false,
        };
        let new = match op {
            Op::Write(..) if copies_on_write => self.files[*id].copied_blocks(offset, len),
            _ => self.files[*id].new_blocks(offset, len),
        };
        new > 0 && self.used() + new * BLOCK_BYTES > limit
    }

    /// Writes a random choice of the sectors that the write covers.
    fn write_torn(&mut self, id: FileId, offset: u64, bytes: &[u8], rng: &mut Rng) {
        let start = offset as usize;
        let mut at = 0;
        while at < bytes.len() {
            let sector_end = ((start + at) / SECTOR_BYTES + 1) * SECTOR_BYTES - start;
            let end = sector_end.min(bytes.len());
            if rng.flip() {
                self.file(id).write(offset + at as u64, &bytes[at..end]);
            }
            at = end;
        }
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        // Avoid a second panic while a failed test unwinds.
        let Ok(mut inner) = self.disk.0.lock() else { return };
        if let Some(count) = inner.handles.get_mut(&self.id) {
            *count -= 1;
            if *count == 0 {
                inner.handles.remove(&self.id);
            }
        }
    }
}

/// For each operation, whether a later one makes it durable.
fn durable_ops(ops: &[Op]) -> Vec<bool> {
    let mut files = BTreeSet::new();
    let mut directories = BTreeSet::new();
    let mut durable = vec![false; ops.len()];
    for (i, op) in ops.iter().enumerate().rev() {
        let parent_synced = |path: &Path| path.parent().is_some_and(|dir| directories.contains(dir));
        durable[i] = match op {
            Op::Write(id, ..) | Op::SetLen(id, _) | Op::Allocate(id, ..) | Op::ZeroRange(id, ..) => {
                files.contains(id)
            }
            Op::Create(path, _) | Op::Remove(path) => parent_synced(path),
            Op::Rename(from, to) => parent_synced(from) || parent_synced(to),
            Op::Sync(_) | Op::LostSync(_) | Op::SyncDir(_) => false,
        };

        match op {
            Op::Sync(id) => drop(files.insert(*id)),
            Op::LostSync(id) => drop(files.remove(id)),
            Op::SyncDir(dir) => drop(directories.insert(dir.as_path())),
            _ => {}
        }
    }
    durable
}

/// xorshift64. Simulator seeds depend on its exact sequence.
#[derive(Debug)]
struct Rng(u64);

impl Rng {
    fn flip(&mut self) -> bool {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 >> 33 & 1 == 1
    }
}

impl Disk for SimDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn File>> {
        let (found, next) = {
            let inner = self.inner();
            (inner.now.names.get(path).copied(), inner.now.files.len())
        };
        let id = match (found, how) {
            (Some(_), Open::CreateNew) => return Err(io::ErrorKind::AlreadyExists.into()),
            (None, Open::Existing | Open::ReadOnly) => return Err(io::ErrorKind::NotFound.into()),
            (Some(id), _) => id,
            (None, _) => {
                self.record(Op::Create(path.to_owned(), next))?;
                next
            }
        };
        *self.inner().handles.entry(id).or_default() += 1;
        Ok(Arc::new(SimFile { disk: self.clone(), id }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        if !self.exists(from) {
            return Err(io::ErrorKind::NotFound.into());
        }
        self.record(Op::Rename(from.to_owned(), to.to_owned()))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        if !self.exists(path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        self.record(Op::Remove(path.to_owned()))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        Ok(self.inner().now.names.keys().filter(|p| p.parent() == Some(dir)).cloned().collect())
    }

    fn entries(&self, dir: &Path) -> io::Result<BTreeMap<OsString, Entry>> {
        let inner = self.inner();
        let entries = inner.now.names.iter().filter_map(|(path, &id)| {
            let mut parts = path.strip_prefix(dir).ok()?.iter();
            let name = parts.next()?.to_owned();
            Some((name, parts.next().map_or(Entry::File(inner.now.files[id].len()), |_| Entry::Directory)))
        });
        Ok(entries.collect())
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        if self.exists(dir) { Err(io::ErrorKind::DirectoryNotEmpty.into()) } else { Ok(()) }
    }

    fn create_dir_all(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.record(Op::SyncDir(dir.to_owned()))
    }

    fn exists(&self, path: &Path) -> bool {
        self.inner().now.names.keys().any(|p| p.starts_with(path))
    }
}

impl File for SimFile {
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.disk.inner().now.files[self.id].read(buf, offset)
    }

    fn write_all_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        let misdirected = self.disk.inner().misdirect.take_if(|(id, _)| *id == self.id);
        let offset = offset + misdirected.map_or(0, |(_, by)| by);
        let Some(fault) = self.disk.write_fault() else {
            return self.disk.record(Op::Write(self.id, offset, buf.to_vec()));
        };

        // The file system has extended the file, whatever the device did.
        self.allocate(offset, buf.len() as u64)?;
        let WriteFault::Misdirected(by) = fault else { return Ok(()) };
        let target = offset.saturating_add_signed(by).min(self.len()? - buf.len() as u64);
        self.disk.record(Op::Write(self.id, target, buf.to_vec()))
    }

    fn sync_data(&self) -> io::Result<()> {
        if let Some(kind) = self.disk.inner().fail_syncs {
            return Err(kind.into());
        }
        if self.disk.loses_sync() {
            self.disk.record(Op::LostSync(self.id))?;
            return Err(io::Error::other("simulated sync failure with data loss"));
        }
        self.disk.record(Op::Sync(self.id))
    }

    fn is_busy(&self) -> bool {
        let latency = &mut self.disk.inner().latency;
        match latency.completes_at {
            None if latency.sync_time.is_zero() => false,
            None => {
                latency.completes_at = Some(latency.now.saturating_add(latency.sync_time));
                true
            }
            Some(completes_at) if latency.now < completes_at => true,
            Some(_) => {
                latency.completes_at = None;
                false
            }
        }
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.inner().now.files[self.id].len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.disk.record(Op::SetLen(self.id, len))
    }

    fn allocate(&self, offset: u64, len: u64) -> io::Result<()> {
        self.disk.record(Op::Allocate(self.id, offset, len))
    }

    fn zero_range(&self, offset: u64, len: u64) -> io::Result<()> {
        self.disk.record(Op::ZeroRange(self.id, offset, len))
    }

    fn reserve(&self, offset: u64, len: u64) -> io::Result<()> {
        let (from, to) = (offset.max(self.len()?), offset + len);
        if from < to { self.zero_range(from, to - from) } else { Ok(()) }
    }

    fn usage(&self) -> Usage {
        let inner = self.disk.inner();
        Usage {
            allocated: inner.now.files[self.id].allocated_blocks() * BLOCK_BYTES,
            free: inner.limit.map_or(u64::MAX, |limit| limit.saturating_sub(inner.now.used())),
            // The limit moves: it stands for the files of other processes.
            capacity: u64::MAX,
        }
    }

    fn lock(&self) -> io::Result<()> {
        Ok(())
    }

    fn fd(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}

#[cfg(test)]
mod tests;
