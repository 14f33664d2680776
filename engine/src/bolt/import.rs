//! Creates a store from a bbolt file of etcd.
//!
//! The buckets are copied in key order, which fills the pages completely. The index entries for bucket `key` are
//! sorted first, in temporary files if they do not fit into memory, and then also inserted in order.
//!
//! A first pass over the history plans the dictionaries. The second checks the file's structure and copies it. With
//! several cores, other threads compute its hash, write checkpoints and sync meanwhile.
//!
//! The store appears under its final name only when it is complete and durable. Memory is bounded by the options and
//! one value. An entry that etcd would not have written is refused, with an error that names it.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use trilith_disk::{Disk, Open};

use super::entries::{Entries, VisitedPages};
use super::eras::{self, Era};
use super::error::BoltError;
use super::file::BoltFile;
use super::{CONSISTENT_INDEX, TERM};
use crate::error::StoreError;
use crate::load::loader::Loader;
use crate::load::sort::Sorter;
use crate::mvcc::{BUCKETS, Indexer, Record, version_of};
use crate::options::Options;
use crate::page::order::Order;
use crate::tree::versions::Version;
use crate::tree_id::TreeId;

/// The least memory that an import uses, in bytes.
const MEMORY_MIN: usize = 8 << 20;
/// A checkpoint has this much for each core to compress, within [`CHECKPOINT_BYTES`].
const CHECKPOINT_BYTES_PER_CORE: usize = 1 << 20;
/// Larger checkpoints would only touch more memory: the import appends, so no page is written twice.
const CHECKPOINT_BYTES: RangeInclusive<usize> = 2 << 20..=8 << 20;
/// An import reports its progress after this many bytes of keys and values.
const PROGRESS_STEP_BYTES: u64 = 256 << 10;

/// The options of an import.
#[derive(Debug, Clone)]
pub struct Import {
    /// The disk for the new store.
    pub disk: Arc<dyn Disk>,
    /// The path of the new store. Files in its directory whose names begin with its name and `.import` are
    /// overwritten.
    pub to: PathBuf,
    /// Accepts a file without a valid SHA-256 at its end, and checks its structure instead.
    pub skip_hash_check: bool,
    /// If not 0, raises the revision by this number and marks everything before it as compacted: etcd's
    /// `--bump-revision` with `--marker-compacted`.
    pub bump_revision: u64,
    /// Memory for unwritten data and for sorting, in bytes; at least 8 MiB are used.
    pub memory: usize,
    /// See [`Options::compress`].
    pub compress: bool,
    /// The cores that the import may keep busy. With 1, it starts no thread.
    pub cores: usize,
}

impl Import {
    /// The options for a snapshot with a hash, with the least memory and one core.
    pub fn new(disk: Arc<dyn Disk>, to: PathBuf) -> Import {
        Import { disk, to, skip_hash_check: false, bump_revision: 0, memory: 0, compress: true, cores: 1 }
    }

    /// Lets `build` write a durable store under a temporary name, and then gives it its final one.
    pub(crate) fn create<T>(
        &self,
        build: impl FnOnce(&Path) -> Result<T, BoltError>,
    ) -> Result<T, BoltError> {
        let io = |action| move |source| BoltError::Io { path: self.to.clone(), action, source };
        if self.disk.exists(&self.to) {
            return Err(io("create")(std::io::ErrorKind::AlreadyExists.into()));
        }

        let mut name = self.to.clone().into_os_string();
        name.push(".import");
        let new = PathBuf::from(name);
        remove(self.disk.as_ref(), &new).map_err(io("remove what an earlier import left"))?;
        // The first error matters more than a leftover file.
        let built = build(&new).inspect_err(|_| drop(remove(self.disk.as_ref(), &new)))?;

        self.disk.rename(&new, &self.to).map_err(io("rename"))?;
        let dir = self.to.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        self.disk.sync_dir(dir).map_err(io("sync the directory"))?;
        Ok(built)
    }

    /// The options for the new store while it is at `path`.
    pub(crate) fn store_options(&self, path: &Path) -> Options {
        let memory = self.memory.max(MEMORY_MIN);
        let checkpoint_bytes = self
            .cores
            .saturating_mul(CHECKPOINT_BYTES_PER_CORE)
            .clamp(*CHECKPOINT_BYTES.start(), *CHECKPOINT_BYTES.end());
        Options {
            path: path.to_owned(),
            disk: self.disk.clone(),
            // The import only appends, so it reads little more than the last page of each level.
            cache_bytes: memory / 8,
            os_cache_bytes: u64::MAX,
            dirty_bytes_max: (memory / 4).min(checkpoint_bytes),
            compress: self.compress,
        }
    }
}

/// The result of an import.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Imported {
    /// Raft index and term of the last applied entry, from bucket `meta`; 0 for a missing one. The new store has the
    /// same ones.
    pub applied: (u64, u64),
    /// The revision of the store.
    pub revision: i64,
    /// The compacted revision; -1 for none.
    pub compact_revision: i64,
    /// Number of entries copied from all buckets.
    pub entries: u64,
    /// Names of buckets that etcd does not have. They were not copied.
    pub skipped_buckets: Vec<String>,
}

/// Imports a snapshot, or the database of a data directory. `progress` is called from time to time with the bytes done
/// and the total.
///
/// Errors: Io; Damaged, HashMissing and HashMismatch for the file; Entry for an invalid entry; Store.
pub fn import(
    file: &BoltFile,
    options: &Import,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Imported, BoltError> {
    let imported = options.create(|new| {
        if options.skip_hash_check {
            let (imported, visited) = build_store(options, file, Original::Kept, new, progress)?;
            return file.check_unvisited(visited).map(|()| imported);
        }
        // A matching hash shows that no page was lost on the way, whatever the freelist says.
        file.with_hash_check(options.cores, || {
            Ok(build_store(options, file, Original::Kept, new, progress)?.0)
        })
    })?;
    progress(file.size(), file.size());
    Ok(imported)
}

/// Like [`import`], for a caller that gets the file's [verdict](crate::snapshot::verdict) meanwhile. It checks neither
/// the hash nor the freelist, so the caller must not use the store before it has accepted that verdict.
pub fn import_unjudged(
    file: &BoltFile,
    options: &Import,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Imported, BoltError> {
    options.create(|new| Ok(build_store(options, file, Original::Kept, new, progress)?.0))
}

/// Like [`import`] without a hash check, but frees the blocks of the file at `from` as it goes, so the disk needs room
/// for little more than one copy. That is slow if its pages are scattered. The caller must delete `from`, also after
/// an error.
pub fn consume(from: &Path, options: &Import) -> Result<Imported, BoltError> {
    assert!(options.skip_hash_check, "a consumed file has no hash to check");
    let file = BoltFile::open_as(options.disk.as_ref(), from, Open::Existing)?;
    options.create(|new| {
        let (imported, visited) = build_store(options, &file, Original::Consumed, new, &mut |_, _| {})?;
        file.check_unvisited(visited).map(|()| imported)
    })
}

/// What an import does with the bbolt file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Original {
    Kept,
    Consumed,
}

fn remove(disk: &dyn Disk, path: &Path) -> std::io::Result<()> {
    if disk.exists(path) { disk.remove(path) } else { Ok(()) }
}

/// Also returns the pages that the trees of the file use.
fn build_store(
    options: &Import,
    file: &BoltFile,
    original: Original,
    new: &Path,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(Imported, VisitedPages), BoltError> {
    let sorter = |end: &str, order| {
        let mut stem = new.as_os_str().to_owned();
        stem.push(end);
        Sorter::new(options.disk.clone(), PathBuf::from(stem), order, options.memory.max(MEMORY_MIN) / 4)
    };
    let mut importer = Importer {
        file,
        eras: if options.compress { eras::plan(file)?.into() } else { VecDeque::new() },
        loader: Loader::create(options.store_options(new), options.cores)?,
        index: sorter(".index", Order::KeyThenRevision),
        record: Record::default(),
        applied: (0, 0),
        newest: 0,
        entries: 0,
        done: 0,
        progress,
    };

    let mut skipped_buckets = Vec::new();
    let visited = file.walk(|bucket, entries| {
        if original == Original::Consumed {
            entries.consume();
        }
        match BUCKETS.iter().find(|(name, _)| name.as_bytes() == bucket.name) {
            Some((name, tree)) => importer.bucket(entries, name, *tree)?,
            None => skipped_buckets.push(bucket.name.escape_ascii().to_string()),
        }
        Ok(())
    })?;

    let (applied, newest, entries) = (importer.applied, importer.newest, importer.entries);
    let mut loader = importer.index_and_attachments(sorter(".attached", Order::Bytes))?;
    loader.store.set_history(newest)?;
    loader.store.bump_revision(options.bump_revision)?;
    loader.store.set_applied(applied.0, applied.1);

    let view = loader.store.view();
    let (revision, compact_revision) = (view.revision(), view.compact_revision());
    loader.finish()?;
    Ok((Imported { applied, revision, compact_revision, entries, skipped_buckets }, visited))
}

/// A running import.
struct Importer<'c> {
    file: &'c BoltFile,
    /// The eras that have not begun yet.
    eras: VecDeque<Era>,
    loader: Loader,
    index: Sorter,
    record: Record,
    applied: (u64, u64),
    /// Main revision of the newest entry of bucket `key`; 0 before the first one.
    newest: i64,
    entries: u64,
    /// Bytes of the keys and values copied so far.
    done: u64,
    progress: &'c mut dyn FnMut(u64, u64),
}

impl Importer<'_> {
    fn bucket(
        &mut self,
        entries: &mut Entries<'_>,
        name: &'static str,
        tree: TreeId,
    ) -> Result<(), BoltError> {
        let entries_before = self.entries;
        while let Some(entry) = entries.next()? {
            let begins = |era: &Era| tree == TreeId::Key && era.first_entry <= self.entries - entries_before;
            if self.eras.front().is_some_and(begins)
                && let Some(era) = self.eras.pop_front()
            {
                self.loader.use_dictionary(era.dictionary)?;
            }

            let (key, value) = (entry.key, entry.value);
            let bad = |problem| {
                let key = key.escape_ascii().to_string();
                BoltError::Entry { path: self.file.path().to_owned(), bucket: name, key, problem }
            };
            let number = || match value.try_into() {
                Ok(bytes) => Ok(u64::from_be_bytes(bytes)),
                Err(_) => Err(bad("the value is not an 8-byte number")),
            };

            match (tree, key) {
                // A store keeps these in its root.
                (TreeId::Meta, CONSISTENT_INDEX) => self.applied.0 = number()?,
                (TreeId::Meta, TERM) => self.applied.1 = number()?,
                _ => self.loader.append(tree, key, value)?,
            }
            if tree == TreeId::Key {
                self.add_version(version_of(key, value).map_err(bad)?)?;
            }

            self.entries += 1;
            let step_before = self.done / PROGRESS_STEP_BYTES;
            self.done += (key.len() + value.len()) as u64;
            if self.done / PROGRESS_STEP_BYTES > step_before {
                let size = self.file.size();
                (self.progress)(self.done.min(size), size);
            }
        }
        Ok(())
    }

    fn add_version(&mut self, (key, version): (&[u8], Version)) -> Result<(), StoreError> {
        self.newest = version.0.main;
        self.record.set(key, version);
        self.index.push(&self.record.key, &self.record.value)
    }

    /// Fills the two trees that etcd does not have: `Index` and `LeaseKey`.
    fn index_and_attachments(self, mut attached: Sorter) -> Result<Loader, BoltError> {
        let Importer { mut loader, index, .. } = self;
        let mut indexer = Indexer::default();
        let emit = &mut |tree, key: &[u8], value: &[u8]| match tree {
            TreeId::LeaseKey => attached.push(key, value),
            _ => loader.append(tree, key, value),
        };
        index.drain(|key, value| {
            let (key, version) = Record::parse(key, value);
            indexer.add(key, version, emit)
        })?;
        indexer.end(emit)?;

        attached.drain(|key, value| loader.append(TreeId::LeaseKey, key, value))?;
        Ok(loader)
    }
}
