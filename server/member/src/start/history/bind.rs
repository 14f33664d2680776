//! Gives a store and its log the same history id, and moves a restored log to the log directory.
//!
//! The two may be on different disks, so an id is set in three steps: a pending label, the store, the final label. A
//! pending label fits the store both with and without the id, so a crash at any point leaves a pair that starts.

use std::path::Path;

use trilith_disk::{Disk, is_no_space};
use trilith_engine::{HISTORY_ID, Store};
use trilith_wal::label::{Label, Origin};
use trilith_wal::repair::NewLog;
use trilith_wal::{Wal, WalError};

use super::inspect::{LogStart, StoreFile};
use crate::config::Config;
use crate::error::{Fatal, FileError};
use crate::storage;

/// Begins a history, before its log is created. A label that a deleted log has left behind is replaced.
pub(in crate::start) fn begin(config: &Config, store: &mut Store) -> Result<(), Fatal> {
    let log_dir = config.log_dir();
    config.disk.create_dir_all(&log_dir).map_err(FileError::at(&log_dir))?;
    bind(config, store, new_label(config, Origin::New))
}

/// Gives an id to a store and a log that lack it. Raft must have accepted them, since the wrong pair would stay bound.
pub(in crate::start) fn complete(config: &Config, store: &mut Store) -> Result<(), Fatal> {
    let disk = config.disk.as_ref();
    let label = match Label::list(disk, &config.log_dir())?.pop() {
        Some(label) if !label.is_pending && label.history == store.view().counter(HISTORY_ID) => {
            return Ok(());
        }
        Some(label) => label,
        None => {
            let is_restored =
                StoreFile::read(disk, &config.snap_dir())?.is_some_and(|it| it.is_just_restored);
            new_label(config, if is_restored { Origin::Restored } else { Origin::Existing })
        }
    };

    // A member must start on a full disk, so that its clients can delete data. The next start tries again.
    match bind(config, store, label) {
        Err(error) if is_full(&error) => {
            log::warn!(error:%; "no space on the disk to record that the store and the log belong together");
            Ok(())
        }
        bound => bound,
    }
}

fn is_full(error: &Fatal) -> bool {
    match error {
        Fatal::Store(error) => error.is_no_space(),
        Fatal::Wal(WalError::Io { source, .. }) => is_no_space(source),
        _ => false,
    }
}

fn new_label(config: &Config, origin: Origin) -> Label {
    Label { history: config.start_id().max(1), origin, is_pending: true }
}

/// Sets an id in the three steps that survive a crash.
fn bind(config: &Config, store: &mut Store, label: Label) -> Result<(), Fatal> {
    let (disk, log_dir) = (config.disk.as_ref(), config.log_dir());
    label.write(disk, &log_dir)?;
    storage::set_history_id(store, label.history)?;
    Ok(Label { is_pending: false, ..label }.write(disk, &log_dir)?)
}

/// Prepares the log directory for the log that a repair is about to write there, if it has lost its log.
pub(in crate::start) fn label_lost_log(config: &Config) -> Result<(), WalError> {
    let (disk, log_dir) = (config.disk.as_ref(), config.log_dir());
    if Wal::exists(disk, &log_dir) {
        return Ok(());
    }

    let failed = |source| WalError::Io { what: "create directory", path: log_dir.clone(), source };
    disk.create_dir_all(&log_dir).map_err(failed)?;
    storage::limit_segments_of_new_log(config)?;
    match storage::history_id(config)? {
        0 => Ok(()),
        history => Label { history, origin: Origin::New, is_pending: true }.write(disk, &log_dir),
    }
}

/// Moves the log of a restore from `member/wal` to the empty log directory. It deletes the original last.
pub(in crate::start) fn adopt_restored_log(config: &Config) -> Result<(), Fatal> {
    let (disk, from, to) = (config.disk.as_ref(), config.data_dir.join("member/wal"), config.log_dir());
    let LogStart { metadata, hard_state, marker: Some(marker), is_used: false, .. } =
        LogStart::read(disk, &from)
    else {
        return Err(WalError::Missing { path: from, what: "the log changed while it was read".into() }.into());
    };

    disk.create_dir_all(&to).map_err(FileError::at(&to))?;
    match Label::list(disk, &from)?.pop() {
        Some(label) => label.write(disk, &to)?,
        None => Label::remove_all(disk, &to)?,
    }
    NewLog { metadata, marker, entries: Vec::new(), hard_state }.replace(disk, &to, false)?;

    remove_log(disk, &from)?;
    log::info!(from:% = from.display(), to:% = to.display(); "moved the log of the restore to --wal-dir");
    Ok(())
}

fn remove_log(disk: &dyn Disk, dir: &Path) -> Result<(), Fatal> {
    for path in disk.list(dir).map_err(FileError::at(dir))? {
        if path.extension().is_some_and(|end| end == "wal" || end == "tmp") {
            disk.remove(&path).map_err(FileError::at(&path))?;
        }
    }
    trilith_wal::segment_limit::set(disk, dir, None)?;
    Label::remove_all(disk, dir)?;

    // A mount point, or a directory with other files, may stay.
    let _ = disk.remove_dir(dir);
    Ok(())
}
