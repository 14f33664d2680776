//! Reads a snapshot of either format, or a database in its place. Every command does that through [`Snapshot::read`].
//!
//! The hash is computed while the command reads the content. So a command may see damaged data, but it gets its own
//! result only after the verdict on the file has been accepted.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use trilith_disk::{Disk, File, Open};
use trilith_engine::bolt::{BoltError, Import, Imported, import_unjudged};
use trilith_engine::snapshot::{Format, Verdict, format_of, verdict};
use trilith_engine::{Store, StoreError, view_image};
use trilith_gocompat::pflag::FlagSet;

use super::files::{check_store, disk, import_options, open_bolt, path_error, read_store, require};
use super::stamp::Stamp;
use super::unnamed::{self, ScratchDir, UnnamedDisk};
use super::{encrypted, quarantine, store_copy, unpack};
use crate::exit::Failure;
use crate::terminal::{byte_bar, print_err};

/// Each update of a progress bar reads the clock.
const PROGRESS_STEP_BYTES: u64 = 1 << 20;

/// Is called with the bytes that are done, and their total.
pub(super) type Progress<'p> = &'p mut dyn FnMut(u64, u64);

/// The verdicts that a command accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Accept {
    /// Only a snapshot that matches its hash.
    Verified,
    /// Also a database without a hash, with a warning.
    UnhashedWithWarning,
    /// Also a database without a hash, for commands that are made for those.
    Unhashed,
    /// `--skip-hash-check`: also a damaged file, with a warning, if its structure is intact.
    Readable,
}

/// A file that a command takes for a snapshot. It has been [unpacked](super::unpack).
pub(super) struct Snapshot<'p> {
    pub(super) path: &'p Path,
    pub(super) format: Format,
    /// Whether its format or length says that it ends with a hash.
    claims_hash: bool,
    file: Arc<dyn File>,
    /// The file's stamp before anything was read.
    opened: Stamp,
}

impl<'p> Snapshot<'p> {
    /// Detects the format. Fails with etcd's error if the file does not exist.
    ///
    /// From now on, the path leads this process to the same file. Otherwise the verdict and the work could read two
    /// files, if a newer snapshot takes the name between them.
    pub(super) fn open(path: &'p Path) -> Result<Snapshot<'p>, Failure> {
        require(path)?;
        let failed = |error| path_error("open", path, &error);
        let file = UnnamedDisk.open(path, Open::ReadOnly).map_err(failed)?;
        unnamed::substitute(path, Arc::clone(&file));

        let opened = Stamp::of(&*file);
        let format = format_of(&UnnamedDisk, path).map_err(failed)?;
        let claims_hash = match format {
            Format::Bolt => open_bolt(path).is_ok_and(|file| file.has_hash()),
            Format::Image => true,
            Format::Store => false,
        };
        Ok(Snapshot { path, format, claims_hash, file, opened })
    }

    /// Runs `work`, and returns its result if the verdict is accepted. `action` labels the progress bar.
    pub(super) fn read<T>(
        &self,
        accept: Accept,
        action: &str,
        work: impl FnOnce(Progress<'_>) -> T,
    ) -> Result<T, BoltError> {
        let len = self.len();
        let bar = byte_bar(action, Some(len));
        // The bar follows the slower of the two readers. One that reports nothing does not hold it back.
        let [hashed, worked] = [len, len].map(AtomicU64::new);
        let report = |own: &AtomicU64, done: u64| {
            if own.load(Relaxed).abs_diff(done) >= PROGRESS_STEP_BYTES {
                own.store(done, Relaxed);
                bar.set_position(hashed.load(Relaxed).min(worked.load(Relaxed)));
            }
        };
        let judge = || verdict(&disk(), self.path, &mut |done| report(&hashed, done));
        let work = || work(&mut |done, total| report(&worked, scale(done, total, len)));
        let accept = |verdict| bar.suspend(|| self.accept(verdict, accept));

        let result = std::thread::scope(|scope| {
            // Without a hash, the verdict is quick, and may save the work.
            match self.claims_hash.then(|| std::thread::Builder::new().spawn_scoped(scope, judge)) {
                Some(Ok(judging)) => {
                    let result = work();
                    judging.join().expect("a verdict does not panic").and_then(accept).map(|()| result)
                }
                _ => judge().and_then(accept).map(|()| work()),
            }
        });
        bar.finish_and_clear();
        self.check_unchanged().and(result)
    }

    /// Fails if the file has been written since it was opened. A verdict covers only the bytes that it has read, and
    /// the pages that a running etcd reuses can look like a valid database with fewer keys.
    pub(super) fn check_unchanged(&self) -> Result<(), BoltError> {
        if !self.opened.differs_from(&Stamp::of(&*self.file)) {
            return Ok(());
        }

        let advice = match self.claims_hash {
            true => "try again when that has finished",
            false => "if that is a running member, stop it first, or use 'etcdctl snapshot save'",
        };
        let source = io::Error::other(format!("another process is writing to it; {advice}"));
        Err(BoltError::Io { path: self.path.to_owned(), action: "read", source })
    }

    /// The length in bytes. The verdict reports an unreadable file.
    fn len(&self) -> u64 {
        self.file.len().unwrap_or(0)
    }

    fn accept(&self, verdict: Verdict, accept: Accept) -> Result<(), BoltError> {
        match (verdict, accept) {
            (Verdict::Verified, _) | (Verdict::Unhashed, Accept::Unhashed | Accept::Readable) => {}
            (Verdict::Unhashed, Accept::Verified) => {
                return Err(BoltError::HashMissing { path: self.path.to_owned(), len: self.len() });
            }
            (Verdict::Unhashed, Accept::UnhashedWithWarning) => print_err(format_args!(
                "Warning: {} has no SHA-256: it is a copy of a database, or a snapshot that has lost its end. \
                 A restore needs --skip-hash-check",
                self.path.display()
            )),
            (Verdict::Damaged(damage), Accept::Readable) => {
                match self.format {
                    // Intact records may be those of two images, and only the links between pages show that.
                    Format::Image => check_store(&self.view(&mut |_, _| {})?)?,
                    Format::Bolt => open_bolt(self.path)?.check()?,
                    // Its reader verifies every page.
                    Format::Store => {}
                }
                print_err(format_args!(
                    "Warning: --skip-hash-check accepts a damaged snapshot, so keys or values may be wrong: {damage}"
                ));
            }
            (Verdict::Damaged(damage), _) => return Err(damage),
        }
        Ok(())
    }

    /// Returns the content as a store that is only read. A bbolt file is imported into `TMPDIR` for that.
    pub(super) fn load(&self, accept: Accept) -> Result<Store, Failure> {
        self.read(accept, "loading the snapshot", |progress| self.store(progress))?
    }

    /// Like [`Snapshot::load`], as work for [`Snapshot::read`].
    pub(super) fn store(&self, progress: Progress<'_>) -> Result<Store, Failure> {
        match self.format {
            Format::Store => read_store(self.path),
            Format::Image => read_store(&self.view(progress)?),
            Format::Bolt => {
                let scratch = ScratchDir::new()?;
                self.import(&import_options(&scratch.path("db")), progress)?;
                read_store(&scratch.path("db"))
            }
        }
    }

    /// Verifies the records of an image. Returns a path that leads this process to its store.
    fn view(&self, progress: Progress<'_>) -> Result<PathBuf, StoreError> {
        // No real file can be below the snapshot.
        let path = self.path.join("store");
        let len = self.len();
        unnamed::substitute(&path, view_image(&UnnamedDisk, self.path, &mut |done| progress(done, len))?);
        Ok(path)
    }

    /// Creates a store from a bbolt file, as work for [`Snapshot::read`].
    pub(super) fn import(&self, options: &Import, progress: Progress<'_>) -> Result<Imported, BoltError> {
        // The import plans its dictionaries before it reports anything.
        progress(0, 1);
        import_unjudged(&open_bolt(self.path)?, options, progress)
    }
}

/// Loads the file that `--snapshot` names, for a command that passes its data on.
pub(super) fn load_from_flags(flags: &FlagSet) -> Result<Store, Failure> {
    let path = Path::new(flags.string("snapshot"));
    quarantine::warn(path);
    unpack::unpack(path, &encrypted::identities(flags)?)?;

    let snapshot = Snapshot::open(path)?;
    let store = snapshot.load(Accept::UnhashedWithWarning)?;
    if snapshot.format == Format::Store {
        store_copy::check_usable(path, &store)?;
    }
    Ok(store)
}

/// The same share of `len` as `done` is of `total`.
fn scale(done: u64, total: u64, len: u64) -> u64 {
    (done as f64 / total.max(done).max(1) as f64 * len as f64) as u64
}
