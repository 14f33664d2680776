//! Gives away the files that root creates, so that a member that runs as its own user can still open them.
//!
//! A new file or directory gets the owner of its directory, or of the file that it replaces. In a separate log
//! directory, it gets the owner of the store. A directory with the sticky bit, such as `/tmp`, passes on no owner.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use rustix::fs::{AtFlags, Gid, Mode, Uid, chownat};

use crate::terminal::print_err;

/// The log directory and the store of the one member that a command writes.
static LOG: OnceLock<(PathBuf, Option<Metadata>)> = OnceLock::new();

/// Names the store, or the data directory, that a log belongs to. The log may be on a volume that root owns.
pub(super) fn pair_log(dir: &Path, store: &Path) {
    LOG.get_or_init(|| (dir.to_owned(), store.metadata().ok()));
}

/// Sets the owner of a file or directory that this process has just created. `replaces` is the file that it will
/// be renamed over. A failure is only a warning, since some file systems have no owners.
pub(super) fn inherit(path: &Path, replaces: Option<&Path>) {
    let Some(name) = path.file_name().filter(|_| rustix::process::geteuid().is_root()) else { return };
    // The directory's owner could replace a part of the path with a link, so one descriptor serves both steps.
    let Ok(dir) = std::fs::File::open(path.with_file_name(".")) else { return };
    let parent = dir.metadata().ok().filter(|parent| parent.mode() & Mode::SVTX.bits() == 0);
    let replaced = parent.as_ref().and(replaces).and_then(|old| old.symlink_metadata().ok());
    let store = LOG.get().filter(|(log, _)| path.starts_with(log) || log.starts_with(path));

    let models = [replaced, store.and_then(|(_, store)| store.clone()), parent];
    let Some(model) = models.into_iter().flatten().find(|model| model.uid() != 0) else { return };
    let (user, group) = (Uid::from_raw(model.uid()), Gid::from_raw(model.gid()));
    if let Err(error) = chownat(&dir, name, Some(user), Some(group), AtFlags::SYMLINK_NOFOLLOW) {
        print_err(format_args!(
            "Warning: cannot give {path:?} to user {}: {error}; check the owners before a member starts",
            model.uid()
        ));
    }
}
