//! Converts a store of an older format: copies its trees in key order into a new file.
//!
//! Large values stay as they are stored, with their dictionaries. The new file replaces the old one by a rename, when
//! it is durable and has been read back and compared. So after a crash or an error, the old file is still the store.

use std::io;
use std::path::Path;
use std::sync::Arc;

use trilith_disk::{Disk, Open};

use super::index::{self, UNKNOWN_LEN};
use crate::checkpoint::open::{Opened, open};
use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::file::meta::{FORMAT, Meta, UNSWEPT_REPAIRS};
use crate::file::window::Window;
use crate::load::loader::Loader;
use crate::mvcc::Indexer;
use crate::mvcc::codec::{self, RevisionKey};
use crate::options::Options;
use crate::page::{CellValue, Location, PAGE};
use crate::read_back;
use crate::root::Root;
use crate::store::Store;
use crate::tree::blob::Blob;
use crate::tree::cursor::Cursor;
use crate::tree::search::{Tree, TreeRoot};
use crate::tree_id::TreeId;

/// The new file has the name of the old one, followed by this.
const NEW_SUFFIX: &str = ".converting";
/// Larger checkpoints would only touch more memory: the conversion appends, so no page is written twice.
const CHECKPOINT_BYTES_MAX: usize = 4 << 20;

/// Whether a file is a store of an older format, which [`Store::open`] would replace. Errors: it cannot be opened.
pub fn needs_conversion(disk: &dyn Disk, path: &Path) -> io::Result<bool> {
    Ok(Meta::newest(disk.open(path, Open::ReadOnly)?.as_ref()).is_some_and(|meta| meta.is_legacy()))
}

/// Converts a store that [`needs_conversion`] into a new one, and leaves it as it is. After an error, `to` may hold a
/// part of the result. Errors: those of [`Store::open`].
pub fn convert(from: &Options, to: &Options) -> Result<Store, StoreError> {
    let old = open(from)?;
    if !old.meta.is_legacy() || to.disk.exists(&to.path) {
        return Err(old.source.io("convert")(io::ErrorKind::AlreadyExists.into()));
    }
    copy(&old, to)
}

/// The applied index and term of a store of any format, and a root from which to read its buckets. The root lists no
/// keys. Converts nothing, so damage elsewhere does not matter. Errors: those of [`Store::open`].
pub fn read_buckets(options: &Options) -> Result<((u64, u64), Root), StoreError> {
    let mut opened = open(options)?;
    // Only the index differs between the formats.
    opened.index.root = TreeRoot::Empty;
    opened.meta.format = FORMAT;
    let store = Store::of_opened(options, opened)?;
    Ok((store.applied(), store.reader().root()))
}

impl Store {
    /// Opens the store at its newest intact checkpoint, or creates it. A store of an older format is converted first,
    /// which needs room for the new file beside it. Older releases cannot open the result.
    ///
    /// Errors: Locked, Unsupported, Io; Corrupt if no checkpoint is intact, or a conversion meets damage.
    pub fn open(options: Options) -> Result<Store, StoreError> {
        let opened = open(&options)?;
        if !opened.meta.is_legacy() {
            return Store::of_opened(&options, opened);
        }

        replace(&opened, &options)?;
        drop(opened);
        Store::of_opened(&options, open(&options)?)
    }
}

/// Replaces the old file with its conversion. The caller has its lock.
fn replace(old: &Opened, options: &Options) -> Result<(), StoreError> {
    let disk = &options.disk;
    let mut path = options.path.clone().into_os_string();
    path.push(NEW_SUFFIX);
    let new = Options { path: path.into(), ..options.clone() };
    if disk.exists(&new.path) {
        disk.remove(&new.path).map_err(old.source.io("remove what an earlier conversion left"))?;
    }

    log::info!("converting the store from format {} ({} MiB in use)", old.meta.format, used_bytes(old) >> 20);
    let allocated = old.source.allocated_bytes();
    let renamed = check_space(old).and_then(|()| copy(old, &new)).and_then(|store| {
        store.state.source.copy_permissions_of(&old.source);
        disk.rename(&new.path, &options.path).map_err(old.source.io("rename the converted store"))
    });
    if let Err(error) = renamed {
        // The first error matters more than a leftover file.
        let _ = disk.remove(&new.path);
        let error = if error.is_no_space() { lack_of_space(old) } else { error };
        log::warn!("the store keeps its format, so the previous release still opens it");
        // That release needs the reserve to free space.
        old.source.allocation.want(allocated);
        old.source.fill_reserve();
        return Err(error);
    }

    let dir = options.path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    disk.sync_dir(dir).map_err(old.source.io("sync the directory"))?;
    log::info!("converted the store; an older release can take it back only through 'etcdutl export'");
    Ok(())
}

fn used_bytes(old: &Opened) -> u64 {
    old.space.used_pages() * PAGE as u64
}

/// Fails if the new file cannot fit. How small its leaves will be is unknown, so only the large values count.
fn check_space(old: &Opened) -> Result<(), StoreError> {
    if old.source.free_bytes() >= used_bytes(old) {
        return Ok(());
    }
    old.source.release_reserve(old.space.high_water())?;

    let root = old.meta.roots[TreeId::Key as usize].into();
    let mut cursor = Cursor::at_or_after(tree_of(old, TreeId::Key), &root, b"")?;
    let mut needed = 0;
    while let Some((leaf, _)) = cursor.path().last() {
        needed += leaf.page().usages().iter().map(|usage| usage.live).sum::<u64>();
        cursor.leave_leaf(false)?;
    }
    if old.source.can_allocate(needed)? { Ok(()) } else { Err(lack_of_space(old)) }
}

fn lack_of_space(old: &Opened) -> StoreError {
    let message = format!(
        "no space for the new file: it needs up to {} MiB, and {} MiB are free. Free space, or start the previous \
         release, which still opens this store",
        used_bytes(old).div_ceil(1 << 20),
        old.source.free_bytes() >> 20
    );
    old.source.io("convert to the current format")(io::Error::new(io::ErrorKind::StorageFull, message))
}

fn tree_of(old: &Opened, id: TreeId) -> Tree<'_> {
    Tree::new(&old.source, id).with_mode(ReadMode::SinglePass)
}

/// Creates the new store, and returns it when it is durable and proven.
fn copy(old: &Opened, to: &Options) -> Result<Store, StoreError> {
    write_and_check(old, to).map_err(|error| read_back::blame_disk(error, &to.path))
}

fn write_and_check(old: &Opened, to: &Options) -> Result<Store, StoreError> {
    let dirty_bytes_max = to.dirty_bytes_max.min(CHECKPOINT_BYTES_MAX);
    let mut loader =
        Loader::create(Options { cache_bytes: dirty_bytes_max, dirty_bytes_max, ..to.clone() }, 1)?;
    for stored in old.durable.dictionaries.0.iter() {
        loader.use_dictionary(Arc::clone(&stored.dictionary))?;
    }

    for id in TreeId::ALL.into_iter().filter(|id| *id != TreeId::Index) {
        copy_tree(old, id, &mut loader)?;
    }
    let live_keys = copy_index(old, &mut loader)?;

    loader.store.set_applied(old.meta.applied.0, old.meta.applied.1);
    // The copy has none of the pages that repairs have leaked.
    for (slot, value) in
        old.meta.counters.into_iter().enumerate().filter(|(slot, _)| *slot != UNSWEPT_REPAIRS)
    {
        loader.store.set_counter(slot, value);
    }
    loader.finish()?;

    let store = Store::of_opened(to, open(to)?)?;
    read_back::store(&store)?;
    store.check()?;
    compare(old, &store, live_keys).map(|()| store)
}

fn copy_tree(old: &Opened, id: TreeId, loader: &mut Loader) -> Result<(), StoreError> {
    let tree = tree_of(old, id);
    let root = old.meta.roots[id as usize].into();
    let mut cursor = Cursor::at_or_after(tree, &root, b"")?;
    let mut window = Window::default();

    while let Some((key, (leaf, i))) = cursor.key().zip(cursor.path().last()) {
        if let CellValue::Large(Location::Disk(large), _) = leaf.page().value(*i) {
            tree.before_value(leaf, *i);
            let stored = tree.access().stored_in_run(&large, &mut window)?;
            let dictionary = old.source.dictionary_of(&large)?;
            loader.append_moved(id, key, Blob::moved(&stored, large, dictionary, old.source.memory()))?;
        } else {
            loader.append(id, key, &tree.value(leaf, *i)?)?;
        }
        cursor.next()?;
    }
    Ok(())
}

/// Returns the number of live keys.
fn copy_index(old: &Opened, loader: &mut Loader) -> Result<i64, StoreError> {
    let history = TreeRoot::from(old.meta.roots[TreeId::Key as usize]);
    let emit = &mut |tree, key: &[u8], list: &[u8]| match tree {
        TreeId::Index => loader.append(tree, key, list),
        _ => Ok(()),
    };
    let mut indexer = Indexer::default();
    let mut live_keys = 0;

    index::scan(&old.source, &old.index.root, |key, (revision, mut live), is_newest| {
        if let Some(live) = live.as_mut().filter(|live| live.value_len == UNKNOWN_LEN) {
            // An unfinished compaction may have removed the pair.
            let pair =
                Tree::new(&old.source, TreeId::Key).find(&history, &RevisionKey::new(revision, false))?;
            let pair_len = pair.map_or(0, |(leaf, i)| leaf.page().value_len(i));
            live.value_len = codec::value_len_in(pair_len, key.len(), revision.main, live);
        }
        live_keys += i64::from(is_newest && live.is_some());
        indexer.add(key, (revision, live), emit)
    })?;
    indexer.end(emit).map(|()| live_keys)
}

/// Compares the sums from which etcd's hashes follow. Those of `new` must have been checked against its content.
fn compare(old: &Opened, new: &Store, live_keys: i64) -> Result<(), StoreError> {
    if new.applied() != old.meta.applied {
        return Err(new.state.source.corrupt(0, "applied index", old.meta.applied.0, new.applied().0));
    }
    for id in TreeId::ALL {
        let sums = new.view().sums(id, None, None)?;
        let is_equal = match id {
            TreeId::Index => sums.live == live_keys,
            _ => sums == old.meta.roots[id as usize].unwrap_or_default().sums,
        };
        if !is_equal {
            return Err(StoreError::Inconsistent(format!(
                "tree {} differs after its conversion, so the old file stays; run 'etcdutl verify'",
                id.name()
            )));
        }
    }
    Ok(())
}
