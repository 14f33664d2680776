//! Fills a new store, with its checkpoints and syncs beside the inserts.
//!
//! The file is temporary, so it need not survive a crash, and its checkpoints do not sync. It is synced in steps,
//! which keep the disk's queue short, and is durable when [`Loader::finish`] returns.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use trilith_disk::{File, Layer, Layered, Open};

use super::task::Task;
use crate::checkpoint::CheckpointDone;
use crate::checkpoint::open::open;
use crate::error::StoreError;
use crate::file::dictionaries::DictionaryChange;
use crate::options::Options;
use crate::page::dictionary::Dictionary;
use crate::page::value::Value;
use crate::read_back;
use crate::store::Store;
use crate::tree::blob::Blob;
use crate::tree_id::TreeId;

/// A sync begins whenever the file has grown by this much.
const SYNC_STEP_BYTES: u64 = 4 << 20;
/// This many threads compress faster than one thread reads and inserts.
const COMPRESSING_THREADS_MAX: usize = 6;

#[derive(Debug)]
struct SkipSyncs;

impl Layer for SkipSyncs {
    type FileState = ();

    fn opened(&self, _: &std::path::Path) {}

    fn sync_data((): &(), _: &dyn File) -> io::Result<()> {
        Ok(())
    }
}

/// A store that is being filled. Up to three times `dirty_bytes_max` is in memory: the nodes that are being filled,
/// those that are being written, and those that are being freed.
pub(crate) struct Loader {
    pub(crate) store: Store,
    cores: usize,
    path: PathBuf,
    /// The store's file, with working syncs.
    file: Arc<dyn File>,
    checkpoint: Option<Task<Result<CheckpointDone, StoreError>>>,
    sync: Option<Task<io::Result<()>>>,
    /// The dirty bytes that the running checkpoint writes.
    frozen_bytes: usize,
    /// The size of the store when the last sync began.
    synced_bytes: u64,
}

impl Loader {
    /// Creates the store. Errors: Io.
    pub(crate) fn create(options: Options, cores: usize) -> Result<Loader, StoreError> {
        let (disk, path) = (options.disk.clone(), options.path.clone());
        let options = Options { disk: Arc::new(Layered(disk.clone(), SkipSyncs)), ..options };
        let store = Store::of_opened(&options, open(&options)?)?;

        let file = disk.open(&path, Open::Existing);
        let file = file.map_err(|source| StoreError::Io { path: path.clone(), action: "open", source })?;
        Ok(Loader {
            store,
            cores,
            path,
            file,
            checkpoint: None,
            sync: None,
            frozen_bytes: 0,
            synced_bytes: 0,
        })
    }

    /// Inserts an entry, which is usually the greatest of its tree.
    pub(crate) fn append(&mut self, tree: TreeId, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        self.store.append(tree, key, &Value::Page(value))?;
        self.checkpoint_if_due()
    }

    /// Like [`Loader::append`], for a value that stays as another file has stored it.
    pub(crate) fn append_moved(
        &mut self,
        tree: TreeId,
        key: &[u8],
        value: Arc<Blob>,
    ) -> Result<(), StoreError> {
        let (mut edit, root) = self.store.edit(tree);
        edit.insert_moved(root, key, value)?;
        self.checkpoint_if_due()
    }

    /// Compresses the following values with this dictionary, after writing the earlier ones with theirs.
    pub(crate) fn use_dictionary(&mut self, dictionary: Arc<Dictionary>) -> Result<(), StoreError> {
        self.begin_checkpoint()?;
        self.finish_checkpoint()?;
        self.frozen_bytes = 0;

        self.store.state.source.register_dictionary(&dictionary);
        self.store.shrinker.dictionaries.add(DictionaryChange::Add(dictionary));
        Ok(())
    }

    /// Begins a checkpoint if enough has been inserted, after waiting for the previous one.
    pub(crate) fn checkpoint_if_due(&mut self) -> Result<(), StoreError> {
        if self.store.dirty_bytes() < self.frozen_bytes + self.store.dirty.limit {
            return Ok(());
        }
        self.begin_checkpoint()?;
        if self.store.size_bytes() >= self.synced_bytes + SYNC_STEP_BYTES {
            self.begin_sync()?;
        }
        Ok(())
    }

    /// Writes the rest, and makes the file durable.
    pub(crate) fn finish(mut self) -> Result<(), StoreError> {
        // Both meta pages must have the whole store, since opening may fall back on the older one.
        self.begin_checkpoint()?;
        self.begin_checkpoint()?;
        self.finish_checkpoint()?;
        self.begin_sync()?;
        self.finish_sync()?;
        // An earlier checkpoint would pass for the whole store.
        read_back::meta_pages(&self.store)
    }

    /// Begins a checkpoint, after waiting for the previous one.
    pub(crate) fn begin_checkpoint(&mut self) -> Result<(), StoreError> {
        self.finish_checkpoint()?;
        self.store.publish();
        self.frozen_bytes = self.store.dirty_bytes();
        let job = self.store.begin_checkpoint().expect("no other checkpoint is running, and none has failed");
        let job = job.with_threads(if self.cores > 1 { self.cores.min(COMPRESSING_THREADS_MAX) } else { 0 });
        self.checkpoint = Some(Task::start(self.cores, || job.run()));
        Ok(())
    }

    fn finish_checkpoint(&mut self) -> Result<(), StoreError> {
        let Some(checkpoint) = self.checkpoint.take() else { return Ok(()) };
        self.store.finish_checkpoint(checkpoint.join()?).map(|_| ())
    }

    fn begin_sync(&mut self) -> Result<(), StoreError> {
        self.finish_sync()?;
        self.synced_bytes = self.store.size_bytes();
        let file = self.file.clone();
        self.sync = Some(Task::start(self.cores, move || file.sync_data()));
        Ok(())
    }

    fn finish_sync(&mut self) -> Result<(), StoreError> {
        let synced = self.sync.take().map_or(Ok(()), Task::join);
        synced.map_err(|source| StoreError::Io { path: self.path.clone(), action: "sync", source })
    }
}
