//! `export`: writes a data directory's store, or a snapshot, to a snapshot file that etcd can restore.
//!
//! The export of a member contains all data that it had acknowledged, or it is not written. Only a running member can
//! apply log entries. So if the store lacks entries of the log, the command refuses the data directory.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use trilith_disk::{Disk, Overlay, RealDisk};
use trilith_engine::Store;
use trilith_engine::bolt::{Kind, kind_of};
use trilith_gocompat::pflag::FlagSet;

use super::files::{disk, part_of, read_store, save_for_etcd};
use super::in_place::export_in_place;
use super::snapshot;
use super::wal::open_log;
use crate::exit::Failure;
use crate::stream::is_stream;
use crate::terminal::print_out;

/// Runs `export`. `to` is None with `--in-place`.
pub(super) fn export(to: Option<&Path>, flags: &FlagSet) -> Result<(), Failure> {
    let data_dir = flags.string("data-dir");
    if data_dir.is_empty() {
        return Err(Failure::error("required flag(s) \"data-dir\" not set"));
    }

    if Path::new(data_dir).is_file() {
        return Err(Failure::bad_args(format_args!("{data_dir} is a file; name a snapshot with --snapshot")));
    }

    let member = Path::new(data_dir).join("member");
    let wal_dir = match flags.string("wal-dir") {
        "" => member.join("wal"),
        given => PathBuf::from(given),
    };
    let Some(to) = to else { return export_in_place(data_dir, &wal_dir) };
    require_regular_file(to)?;

    let db = member.join("snap").join("db");
    if let Ok(Kind::Bolt) = kind_of(&RealDisk, &db) {
        return Err(Failure::error(format_args!(
            "{data_dir} is a data directory of etcd: start Trilith on it and stop it again, or take a snapshot \
             from the running member"
        )));
    }

    refuse_own_file(to, &db, &wal_dir)?;

    super::quarantine::warn(&db);
    let store = read_store(&db)?;
    let (applied, _) = store.applied();
    // Opening a log repairs and extends its last segment, but an export must leave its source as it is.
    let (_, replay) =
        open_log(Arc::new(Overlay::new(disk())), Path::new(data_dir), &wal_dir, store.applied())?;

    // Entries without data do not change the store, so it need not contain them.
    let unapplied = replay.entries.iter().rev().find(|entry| {
        entry.index.unwrap_or_default() > applied && entry.data.as_ref().is_some_and(|data| !data.is_empty())
    });
    // The log may also continue after a snapshot that has not replaced the store yet.
    let last = unapplied.map_or(replay.after, |entry| entry.index());
    if last > applied {
        return Err(Failure::error(format_args!(
            "the log holds entries up to {last}, the store only up to {applied}: start the member on {data_dir} and \
             stop it again, or take a snapshot from it while it runs"
        )));
    }

    save(&store, to)
}

/// Runs `export --snapshot`.
pub(super) fn export_snapshot(to: &Path, flags: &FlagSet) -> Result<(), Failure> {
    if let Some(flag) = ["data-dir", "in-place", "wal-dir"].into_iter().find(|flag| flags.changed(flag)) {
        return Err(Failure::bad_args(format_args!(
            "--snapshot reads no data directory; omit it or --{flag}"
        )));
    }
    require_regular_file(to)?;
    // With the two names swapped, the command would replace the snapshot with an older export.
    if to.symlink_metadata().is_ok() {
        return Err(Failure::error(format_args!("{} exists; name a new file", to.display())));
    }

    let part = part_of(to);
    if is_same_file(&part, flags.string("snapshot").as_ref()) {
        return Err(Failure::error(format_args!(
            "{} is first written as {}, which is the snapshot; choose another name",
            to.display(),
            part.display()
        )));
    }

    save(&snapshot::load_from_flags(flags)?, to)
}

/// The export would replace the file, and the member could no longer start.
fn refuse_own_file(to: &Path, db: &Path, wal_dir: &Path) -> Result<(), Failure> {
    let log_files = RealDisk.list(wal_dir).unwrap_or_default();
    let mut segments =
        log_files.iter().filter(|path| path.extension().is_some_and(|extension| extension == "wal"));
    if is_same_file(to, db) || segments.any(|segment| is_same_file(to, segment)) {
        return Err(Failure::error(format_args!(
            "{} is the member's store or a part of its log; name another file, or use --in-place",
            to.display()
        )));
    }
    Ok(())
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    let identity = |path: &Path| path.metadata().ok().map(|file| (file.dev(), file.ino()));
    identity(one).is_some_and(|one| identity(other) == Some(one))
}

/// An export is read back and then renamed, which would replace a pipe or a device, and fails for a directory.
fn require_regular_file(to: &Path) -> Result<(), Failure> {
    if is_stream(to) || to.is_dir() {
        return Err(Failure::error(format_args!("cannot export to {}; name a regular file", to.display())));
    }
    Ok(())
}

fn save(store: &Store, to: &Path) -> Result<(), Failure> {
    save_for_etcd(store, to)?;
    print_out(format!("Snapshot saved at {}\n", to.display()).as_bytes())
}
