//! Operations on a member's files that both startup and snapshot installation need.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use prometheus::Histogram;
use trilith_disk::{Disk, File, Layer, Layered, Open};
use trilith_engine::bolt::{self, BoltError, BoltFile, Import, Imported};
use trilith_engine::{HISTORY_ID, Header, Store, StoreError, read_back};
use trilith_wal::label::Label;
use trilith_wal::{Replay, Wal, WalError, segment_limit};

use crate::config::Config;
use crate::error::FileError;

/// However large the budget, this many unwritten bytes start a checkpoint, which keeps checkpoints short.
const DIRTY_BYTES_MAX: usize = 512 << 20;

/// A disk is small if it holds fewer log segments than this. By default, a log has five, and two spare ones.
const SMALL_DISK_SEGMENTS: u64 = 8;
/// Its segments have the usual size divided by this, or the disk's size divided by this if that is less.
const SMALL_SEGMENT_DIVISOR: u64 = 4;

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
    let is_tight = usage.is_ok_and(|usage| usage.free / IMPORT_GROWTH_MAX < usage.allocated);
    if !is_tight {
        // The free space does not show a user's or a project's quota.
        match import(config, from, to, &mut |_, _| {}) {
            Err(BoltError::Store(error)) if error.is_no_space() => {}
            imported => return imported,
        }
    }
    bolt::consume(from, &import_options(config, to))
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

/// Records the last applied entry and the member's history id in a newly imported store, and makes it durable. Fails
/// if the disk loses that, since no log could replay it.
pub(crate) fn seal_import(store: &mut Store, index: u64, term: u64, history: u64) -> Result<(), StoreError> {
    store.set_applied(index, term);
    set_history_id(store, history)?;
    read_back::meta_pages(store)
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

/// The applied index in the store's newest intact meta page, even if the rest of that checkpoint is damaged.
pub(crate) fn last_checkpoint_index(config: &Config) -> Result<u64, FileError> {
    let path = config.store_path();
    let header = Header::read(config.disk.as_ref(), &path).map_err(FileError::at(&path))?;
    Ok(header.map_or(0, |header| header.applied.0))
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

/// Gives the log that is about to be created small segments, if it shares a small disk with the store. A log never
/// gives up the space of two.
pub(crate) fn limit_segments_of_new_log(config: &Config) -> Result<(), WalError> {
    let dir = config.log_dir();
    let capacity = config.disk.open(&config.store_path(), Open::ReadOnly).map(|file| file.usage().capacity);
    let limit = capacity.ok().and_then(|capacity| segment_limit_on(capacity, config));
    segment_limit::set(config.disk.as_ref(), &dir, limit)
}

fn segment_limit_on(capacity: u64, config: &Config) -> Option<u64> {
    shared_disk_segment_limit(capacity, config.wal_segment_bytes, config.max_request_bytes)
        .filter(|_| config.wal_dir.is_none())
}

/// The size of the segments of a log that shares a disk of this capacity with its store. None for the usual size.
pub(crate) fn shared_disk_segment_limit(capacity: u64, usual: u64, max_request_bytes: usize) -> Option<u64> {
    let small = usual.min(capacity) / SMALL_SEGMENT_DIVISOR;
    let is_small_disk = capacity / SMALL_DISK_SEGMENTS < usual;
    // An entry that exceeds a segment needs new space, which a full disk lacks.
    let entries_fit = max_request_bytes as u64 <= small / 2;
    (is_small_disk && entries_fit).then_some(small)
}

/// Opens the log so that the replay includes the last applied entry, if the log still has it. That entry proves that
/// there is no gap between store and log, even after a crash that lost the checkpoint's marker.
///
/// The segments of `history` earlier entries stay readable.
pub(crate) fn open_log(config: &Config, applied: u64, history: u64) -> Result<(Wal, Replay), WalError> {
    // etcd's database has no such index, and may be ahead of its log.
    let durable = last_checkpoint_index(config).unwrap_or(0);
    let open = |after, history| Wal::open_durable_to(log_options(config), after, history, durable);
    match open(applied.saturating_sub(1), history) {
        Err(WalError::Missing { .. }) if applied > 0 => open(applied, 0),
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

#[cfg(test)]
mod tests {
    use trilith_disk::sim::SimDisk;
    use trilith_rpc::runtime::Inline;

    use super::*;

    const MB: u64 = 1_000_000;

    fn config() -> Config {
        Config::new("data".into(), Arc::new(SimDisk::new()), &Inline)
    }

    #[test]
    fn a_log_that_shares_a_small_disk_gets_small_segments_if_its_entries_fit() {
        for (capacity_mb, segment_mb) in [(32, Some(8)), (100, Some(16)), (511, Some(16)), (512, None)] {
            assert_eq!(segment_limit_on(capacity_mb * MB, &config()), segment_mb.map(|mb| mb * MB));
        }

        let separate = Config { wal_dir: Some("log".into()), ..config() };
        assert_eq!(segment_limit_on(256 * MB, &separate), None);
        let large_requests = Config { max_request_bytes: 32 << 20, ..config() };
        assert_eq!(segment_limit_on(256 * MB, &large_requests), None);
    }
}
