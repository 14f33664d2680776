//! Operations on a member's files that both startup and snapshot installation need.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use prometheus::Histogram;
use trilith_disk::{Disk, File, Layer, Layered, Open};
use trilith_engine::bolt::{self, BoltError, BoltFile, Import, Imported};
use trilith_engine::{HISTORY_ID, Header, Store, StoreError};
use trilith_wal::label::Label;
use trilith_wal::{Replay, Wal, WalError};

use crate::config::Config;
use crate::error::FileError;

/// However large the budget, this many unwritten bytes start a checkpoint, which keeps checkpoints short.
const DIRTY_BYTES_MAX: usize = 512 << 20;

/// An import takes at most about this many times the size of its database: history, index and leases each have the
/// keys, and so do the files that sort them.
const IMPORT_GROWTH_MAX: u64 = 5;

/// The suffix of a database file that the transport has received with a snapshot.
pub const RECEIVED_DB_SUFFIX: &str = ".snap.db";

/// The path at which the transport stores the database of the snapshot with this index.
pub fn stored_snapshot(snap_dir: &Path, index: u64) -> PathBuf {
    snap_dir.join(format!("{index:016x}{RECEIVED_DB_SUFFIX}"))
}

/// Records the duration of each sync. Slow syncs of the store reveal a slow disk long before clients notice it.
#[derive(Debug)]
struct SyncTimer(Histogram);

impl Layer for SyncTimer {
    type FileState = Histogram;

    fn opened(&self, _: &Path) -> Histogram {
        self.0.clone()
    }

    fn sync_data(syncs: &Histogram, file: &dyn File) -> io::Result<()> {
        syncs.observe_closure_duration(|| file.sync_data())
    }
}

pub(crate) fn store_options(config: &Config, path: &Path) -> trilith_engine::Options {
    trilith_engine::Options {
        path: path.to_owned(),
        disk: Arc::clone(&config.disk),
        cache_bytes: config.memory_budget,
        os_cache_bytes: config.os_cache_bytes,
        dirty_bytes_max: (config.memory_budget / 4).min(DIRTY_BYTES_MAX),
        compress: config.compress_values,
    }
}

/// Opens a store whose syncs appear in the member's metrics.
pub(crate) fn open_store(config: &Config, path: &Path) -> Result<Store, StoreError> {
    let disk = Arc::new(Layered(Arc::clone(&config.disk), SyncTimer(config.metrics.store_syncs.clone())));
    Store::open(trilith_engine::Options { disk, ..store_options(config, path) })
}

/// Converts an etcd database to a store. Unlike a backup, such a file has no trailing hash.
pub(crate) fn import(
    config: &Config,
    from: &Path,
    to: &Path,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Imported, BoltError> {
    bolt::import(&BoltFile::open(config.disk.as_ref(), from)?, &import_options(config, to), progress)
}

/// Like [`import`], for a database that the caller deletes afterwards. If the disk may lack room for both files, the
/// store gets the blocks of the database.
pub(crate) fn import_received(config: &Config, from: &Path, to: &Path) -> Result<Imported, BoltError> {
    let usage = config.disk.open(from, Open::ReadOnly).map(|file| file.usage());
    if usage.is_ok_and(|usage| usage.free / IMPORT_GROWTH_MAX < usage.allocated) {
        return bolt::consume(from, &import_options(config, to));
    }
    import(config, from, to, &mut |_, _| {})
}

fn import_options(config: &Config, to: &Path) -> Import {
    Import {
        disk: Arc::clone(&config.disk),
        to: to.to_owned(),
        skip_hash_check: true,
        bump_revision: 0,
        memory: (config.memory_budget / 4).min(DIRTY_BYTES_MAX),
        compress: config.compress_values,
        cores: config.runtime.cores(),
    }
}

/// Records the last applied entry and the member's history id in a newly imported store, and makes it durable.
pub(crate) fn seal_import(store: &mut Store, index: u64, term: u64, history: u64) -> Result<(), StoreError> {
    store.set_applied(index, term);
    set_history_id(store, history)
}

/// Sets a store's history id, and writes two checkpoints on this thread. Both meta pages then have the id, so the
/// store keeps it if the newer one is damaged.
pub fn set_history_id(store: &mut Store, history: u64) -> Result<(), StoreError> {
    for _ in 0..2 {
        store.set_counter(HISTORY_ID, history);
        store.publish();
        let job = store.begin_checkpoint().expect("no other checkpoint is running, and none has failed");
        store.finish_checkpoint(job.run()?)?;
    }
    Ok(())
}

/// The member's history id, for a store or a log that replaces a lost or outdated one; 0 if it has none.
pub(crate) fn history_id(config: &Config) -> Result<u64, WalError> {
    let disk = config.disk.as_ref();
    match Header::read(disk, &config.store_path()) {
        Ok(Some(header)) if header.history != 0 => Ok(header.history),
        _ => Ok(Label::list(disk, &config.log_dir())?.first().map_or(0, |label| label.history)),
    }
}

pub(crate) fn log_options(config: &Config) -> trilith_wal::Options {
    trilith_wal::Options {
        dir: config.log_dir(),
        disk: Arc::clone(&config.disk),
        io: config.wal_io,
        segment_bytes: config.wal_segment_bytes,
        fsync: config.fsync,
        max_segments: config.max_wals,
    }
}

/// Opens the log so that the replay includes the last applied entry, if the log still has it. That entry proves that
/// there is no gap between store and log, even after a crash that lost the checkpoint's marker.
///
/// The segments of `history` earlier entries stay readable.
pub(crate) fn open_log(config: &Config, applied: u64, history: u64) -> Result<(Wal, Replay), WalError> {
    match Wal::open_with_history(log_options(config), applied.saturating_sub(1), history) {
        Err(WalError::Missing { .. }) if applied > 0 => Wal::open(log_options(config), applied),
        opened => opened,
    }
}

/// Durably renames a file within the store's directory.
pub(crate) fn rename(config: &Config, from: &Path, to: &Path) -> Result<(), FileError> {
    config
        .disk
        .rename(from, to)
        .and_then(|()| config.disk.sync_dir(&config.snap_dir()))
        .map_err(FileError::at(from))
}

pub(crate) fn remove_if_exists(disk: &dyn Disk, path: &Path) -> Result<(), FileError> {
    if disk.exists(path) { disk.remove(path).map_err(FileError::at(path)) } else { Ok(()) }
}
