//! File access for the commands: stores, databases and locks.

use std::io::{Error, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use trilith_disk::{Disk, File, Layer, Layered, Open};
use trilith_engine::bolt::{BoltError, BoltFile, Export, Import, Kind, kind_of};
use trilith_engine::{Header, Options, Root, Store, StoreError, convert, needs_conversion, read_buckets};
use trilith_state::apply::quota::Quota;
use trilith_telemetry::log_value::human_bytes;

use super::paced::PacedWrites;
use super::unnamed::{ScratchDir, UnnamedDisk};
use crate::exit::Failure;
use crate::terminal::{byte_bar, print_err};

/// The memory that a command may use for sorting and for unwritten data, in bytes.
pub(super) const MEMORY_BYTES: usize = 256 << 20;

/// The quota that is advised for etcd leaves the size of its database divided by this for new writes.
const QUOTA_HEADROOM_DIVISOR: u64 = 4;

/// The time between two attempts to lock a file.
const LOCK_RETRY_PAUSE: Duration = Duration::from_millis(50);

pub(super) fn disk() -> Arc<dyn Disk> {
    Arc::new(UnnamedDisk)
}

/// The cores that a command may keep busy. Follows the cgroup's quota.
pub(super) fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Formats an operating system error about a path like Go.
pub(super) fn path_error(operation: &str, path: &Path, error: &Error) -> Failure {
    Failure::error(format_args!("{operation} {}: {}", path.display(), trilith_gocompat::os_error_text(error)))
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Failure {
        Failure::error(error)
    }
}

impl From<BoltError> for Failure {
    fn from(error: BoltError) -> Failure {
        Failure::error(error)
    }
}

/// Locks a file as soon as no other process has it locked. A `timeout` of zero means no limit. Returns None if the
/// file cannot be opened or locked at all: the command opens it next, and reports the cause.
pub(super) fn lock(path: &Path, timeout: Duration) -> Result<Option<Arc<dyn File>>, Failure> {
    lock_with(path, timeout, |file| file.lock())
}

/// Like [`lock`], but does not wait for other readers, or keep them waiting.
pub(super) fn lock_shared(path: &Path, timeout: Duration) -> Result<Option<Arc<dyn File>>, Failure> {
    lock_with(path, timeout, |file| file.lock_shared())
}

fn lock_with(
    path: &Path,
    timeout: Duration,
    try_lock: fn(&dyn File) -> Result<(), Error>,
) -> Result<Option<Arc<dyn File>>, Failure> {
    let started = Instant::now();
    loop {
        match disk().open(path, Open::ReadOnly).and_then(|file| try_lock(&*file).map(|()| file)) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            locked => return Ok(locked.ok()),
        }
        if !timeout.is_zero() && started.elapsed() >= timeout {
            return Err(Failure::error(format_args!(
                "{}: another process has this store open; if the member is running, stop it first",
                path.display()
            )));
        }
        std::thread::sleep(LOCK_RETRY_PAUSE);
    }
}

/// Opens an existing store.
pub(super) fn open_store(path: &Path) -> Result<Store, Failure> {
    open_on(disk(), path)
}

/// The applied index and term of the checkpoint at which a store would open. Converts nothing.
pub(super) fn opening_position(path: &Path) -> Result<(u64, u64), Failure> {
    let (applied, _) = read_buckets(&store_options(disk(), path))?;
    Ok(applied)
}

/// The applied index in a store's newest intact meta page, even if the rest of that checkpoint is damaged.
pub(super) fn last_checkpoint_index(path: &Path) -> u64 {
    Header::read(&*disk(), path).ok().flatten().map_or(0, |header| header.applied.0)
}

/// Opens a store for reading only. The file is not changed, and need not be writable. One of an older format is
/// converted in `TMPDIR`.
pub(super) fn read_store(path: &Path) -> Result<Store, Failure> {
    let store = open_or_convert(path)?;

    // A member would apply the missing entries again from its log, but a tool reads the file alone.
    if last_checkpoint_index(path) > store.applied().0 {
        print_err(format_args!(
            "Warning: the newest checkpoint of {} is damaged, so any revisions after {} are missing. \
             'etcdutl salvage' can recover them from the member's data directory",
            path.display(),
            store.view().revision()
        ));
    }
    Ok(store)
}

/// Verifies all pages of a store in the current format. The file is not changed.
pub(super) fn check_store(path: &Path) -> Result<(), StoreError> {
    Store::open(store_options(Arc::new(Layered(disk(), DiscardWrites)), path))?.check()
}

fn open_or_convert(path: &Path) -> Result<Store, Failure> {
    let read_only = Arc::new(Layered(disk(), DiscardWrites));
    // Opening reports why the file is unreadable.
    if !needs_conversion(&UnnamedDisk, path).unwrap_or(false) {
        return open_on(read_only, path);
    }
    let scratch = ScratchDir::new()?;
    convert(&store_options(read_only, path), &store_options(disk(), &scratch.path("db"))).map_err(|error| {
        match error.is_no_space() {
            true => Failure::error(format_args!(
                "cannot convert a copy of {}: set TMPDIR to a directory with more free space",
                path.display()
            )),
            false => Failure::error(error),
        }
    })
}

/// Opens files for reading, and discards writes. `Store::open` only rewrites the newest meta page with the bytes that
/// it has just read, so nothing is lost.
#[derive(Debug)]
struct DiscardWrites;

impl Layer for DiscardWrites {
    type FileState = ();

    fn open_mode(_: Open) -> Open {
        Open::ReadOnly
    }

    fn opened(&self, _: &Path) {}

    fn write_all_at((): &(), _: &dyn File, _: &[u8], _: u64) -> Result<(), Error> {
        Ok(())
    }

    fn sync_data((): &(), _: &dyn File) -> Result<(), Error> {
        Ok(())
    }

    fn lock((): &(), file: &dyn File) -> Result<(), Error> {
        file.lock_shared()
    }
}

/// Fails with etcd's error if a file does not exist.
pub(super) fn require(path: &Path) -> Result<(), Failure> {
    match std::fs::metadata(path) {
        Err(error) if !UnnamedDisk.exists(path) => Err(path_error("stat", path, &error)),
        _ => Ok(()),
    }
}

fn open_on(disk: Arc<dyn Disk>, path: &Path) -> Result<Store, Failure> {
    require(path)?;
    Store::open(store_options(disk, path)).map_err(Failure::error)
}

pub(super) fn store_options(disk: Arc<dyn Disk>, path: &Path) -> Options {
    Options {
        path: path.to_owned(),
        disk,
        cache_bytes: MEMORY_BYTES,
        os_cache_bytes: u64::MAX,
        dirty_bytes_max: MEMORY_BYTES,
        compress: true,
    }
}

/// Whether a file is a database of etcd or a store of Trilith.
///
/// # Errors
/// The file cannot be read.
pub(super) fn kind(path: &Path) -> Result<Kind, Failure> {
    require(path)?;
    match kind_of(&UnnamedDisk, path).map_err(|error| path_error("open", path, &error))? {
        // The parser for etcd's databases reports best what is wrong with the file.
        Kind::Unknown => Ok(Kind::Bolt),
        kind => Ok(kind),
    }
}

/// Opens a bbolt file, without judging it. See [`Snapshot`](super::snapshot::Snapshot).
pub(super) fn open_bolt(path: &Path) -> Result<BoltFile, BoltError> {
    BoltFile::open(&UnnamedDisk, path)
}

/// The options for creating a store at `to` from a snapshot.
pub(super) fn import_options(to: &Path) -> Import {
    Import { memory: MEMORY_BYTES, cores: cores(), ..Import::new(disk(), to.to_owned()) }
}

/// Writes a store as a bbolt file, the format of etcd's databases and snapshots.
pub(super) fn save_as_bolt(store: &Store, to: &Path) -> Result<(), BoltError> {
    save_export(Export::new(store.reader().root())?, to)
}

pub(super) fn save_root_as_bolt(root: Root, to: &Path) -> Result<(), Failure> {
    Ok(save_export(Export::new(root)?, to)?)
}

/// Like [`save_as_bolt`], and tells the user which quota etcd needs for the file.
pub(super) fn save_for_etcd(store: &Store, to: &Path) -> Result<(), Failure> {
    let export = Export::new(store.reader().root())?;
    let (bytes, bytes_max) = (export.total_bytes(), export.etcd_bytes_max());
    save_export(export, to)?;

    let quota = (bytes_max + bytes_max / QUOTA_HEADROOM_DIVISOR).next_multiple_of(1 << 20);
    let default = if Quota::new(0).has_room(0, quota) { "is enough" } else { "is too small" };
    print_err(format_args!(
        "etcd needs --quota-backend-bytes={quota} or more for this database of {}; its default {default}",
        human_bytes(bytes)
    ));
    Ok(())
}

fn save_export(export: Export, to: &Path) -> Result<(), BoltError> {
    let bar = byte_bar("writing etcd's format", Some(export.total_bytes()));
    let saved = export.save(&Layered(disk(), PacedWrites), to, &mut |done| bar.set_position(done));
    bar.finish_and_clear();
    saved
}

/// The name of an export until it is complete.
pub(super) fn part_of(path: &Path) -> PathBuf {
    let mut part = path.file_name().unwrap_or_default().to_owned();
    part.push(".part");
    path.with_file_name(part)
}
