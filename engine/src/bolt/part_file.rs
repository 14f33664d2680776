//! The file of an export until it is complete: `NAME.part`.
//!
//! An older file of that name may belong to an export that still runs. So each export replaces it with a file of its
//! own, and renames or removes only that one. A lock would let one export that hangs stop all later ones.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use trilith_disk::{Disk, File, Open, ignore_unsyncable};

use super::error::BoltError;

/// Dropping it removes the file, unless that was published or replaced.
pub(super) struct PartFile<'a> {
    disk: &'a dyn Disk,
    path: PathBuf,
    pub(super) file: Arc<dyn File>,
}

impl<'a> PartFile<'a> {
    /// Creates an empty file beside `target`.
    pub(super) fn create(disk: &'a dyn Disk, target: &Path) -> Result<PartFile<'a>, BoltError> {
        let mut name = target.file_name().unwrap_or_default().to_owned();
        name.push(".part");
        let path = target.with_file_name(name);

        if let Err(source) = disk.remove(&path)
            && disk.exists(&path)
        {
            return Err(BoltError::Io { path, action: "remove", source });
        }

        match disk.open(&path, Open::CreateNew) {
            Ok(file) => Ok(PartFile { disk, path, file }),
            Err(source) => Err(BoltError::Io { path, action: "open", source }),
        }
    }

    /// Adds the file's name and an action to an error.
    pub(super) fn io(&self, action: &'static str) -> impl FnOnce(io::Error) -> BoltError {
        move |source| BoltError::Io { path: self.path.clone(), action, source }
    }

    /// Gives the file its final name, durably. The caller has synced its bytes.
    pub(super) fn publish(self, target: &Path) -> Result<(), BoltError> {
        if self.is_replaced() {
            let text =
                "another process has replaced or removed the file; give exports that overlap different names";
            return Err(self.io("rename")(io::Error::other(text)));
        }

        self.disk.rename(&self.path, target).map_err(self.io("rename"))?;
        let dir = target.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        self.disk.sync_dir(dir).or_else(ignore_unsyncable).map_err(self.io("sync the directory"))
    }

    /// Whether the temporary name no longer leads to this export's file.
    fn is_replaced(&self) -> bool {
        let own = self.file.fd().and_then(|fd| rustix::fs::fstat(fd).ok());
        match (own, rustix::fs::lstat(&self.path)) {
            (Some(own), Ok(named)) => own.st_ino != named.st_ino,
            // A simulated or scratch disk has names that the operating system does not know.
            _ => !self.disk.exists(&self.path),
        }
    }
}

impl Drop for PartFile<'_> {
    fn drop(&mut self) {
        if !self.is_replaced() {
            // The next export replaces a file that remains.
            let _ = self.disk.remove(&self.path);
        }
    }
}
