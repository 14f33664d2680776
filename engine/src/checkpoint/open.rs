//! Creates the store's file, or recovers its newest intact checkpoint.
//!
//! Opening reads only the meta pages, the bitmaps, the dictionaries, the root pages, the index delta and the index
//! pages that the delta touches. It walks the trees only if a bitmap is damaged or outdated. The previous checkpoint
//! stays intact until the next one is durable.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use trilith_disk::{File, Open};

use super::Durable;
use super::index_delta::{RestoredIndex, replay};
use crate::error::StoreError;
use crate::file::dictionaries::Dictionaries;
use crate::file::meta::{DictionaryRef, Meta, MetaError};
use crate::file::source::Source;
use crate::file::space::{
    BITMAP_BYTES, Bitmap, REGION_PAGES, RESERVED_PAGES, Space, bitmap_page, check_of, decode_bitmap,
};
use crate::options::Options;
use crate::page::PAGE;
use crate::page::extent::Extent;
use crate::tree::check::list_pages;
use crate::tree::search::{Tree, TreeRoot};
use crate::tree_id::TreeId;

/// The state recovered from a file.
#[derive(Debug)]
pub(crate) struct Opened {
    pub(crate) source: Arc<Source>,
    pub(crate) meta: Meta,
    pub(crate) index: RestoredIndex,
    pub(crate) durable: Durable,
    pub(crate) space: Space,
    /// Pages that only the previous checkpoint uses.
    pub(crate) held: Vec<Extent>,
    pub(crate) next_checkpoint: u64,
}

/// Opens the file, creating it if necessary.
pub(crate) fn open(options: &Options) -> Result<Opened, StoreError> {
    let file = match options.disk.exists(&options.path) {
        true => open_locked(options, &options.path, Open::Existing)?,
        false => create(options)?,
    };
    let source = Arc::new(Source::new(options, file)?);
    // A crashed process may have left writes in the page cache. They must be durable before we build on them.
    source.sync()?;

    let (mut metas, mut errors) = (Vec::new(), Vec::new());
    for slot in [0, 1] {
        match read_meta(&source, slot) {
            Ok(meta) => metas.push((slot, meta)),
            // A newer version has written to this file, so the other meta page must not be used either.
            Err(error @ StoreError::Unsupported { .. }) => return Err(error),
            // A transient error is no reason to give up a checkpoint.
            Err(error @ StoreError::Io { .. }) => return Err(error),
            Err(error) => errors.push(error),
        }
    }

    // A rejected checkpoint keeps its number, so that the next one is newer than both meta pages.
    metas.sort_by_key(|(_, meta)| std::cmp::Reverse(meta.checkpoint));
    let next_checkpoint = metas.first().map_or(0, |(_, meta)| meta.checkpoint) + 1;

    for (i, (slot, meta)) in metas.iter().enumerate() {
        match load(&source, *slot, meta) {
            Err(error @ StoreError::Io { .. }) => return Err(error),
            Err(error) => {
                log::warn!(
                    "checkpoint {} is incomplete or damaged; using the previous one: {error}",
                    meta.checkpoint
                );
                errors.insert(i, error);
            }
            Ok((mut space, mut index, dictionaries)) => {
                let older = metas.get(i + 1).map(|(_, older)| older);
                let held = older.map_or_else(Vec::new, |older| hold_older(&source, older, &mut space));
                let durable = Durable {
                    slot: *slot,
                    checkpoint: meta.checkpoint,
                    applied: meta.applied,
                    previous_applied_index: older.unwrap_or(meta).applied.0,
                    roots: meta.roots,
                    delta: index.delta.take(),
                    dictionaries,
                    bolt_bytes: meta.bolt_bytes(),
                    writers: meta.writers.clone(),
                };

                if meta.had_large_reserve {
                    source.allocation.confirm_large_reserve();
                }

                // The other meta page was rejected, or is unreadable and may be the newer one.
                if older.is_none() && !meta.is_legacy() {
                    let copy = Meta { checkpoint: next_checkpoint - 1, ..meta.clone() };
                    source.replace_meta_before_writing(1 - slot, copy.encode().to_vec());
                }

                // After a failed sync, the page cache may show this page although it never reached the disk.
                source.rewrite(&source.read(*slot, PAGE)?, *slot)?;
                source.sync()?;
                let meta = meta.clone();
                return Ok(Opened { source, meta, index, durable, space, held, next_checkpoint });
            }
        }
    }
    Err(errors.swap_remove(0))
}

/// Fails unless opening would certainly use the file's last checkpoint. It writes nothing.
///
/// Errors: Corrupt or Unreadable if either meta page is damaged, or the newest checkpoint; Io, Locked, Unsupported.
pub fn check_last_checkpoint(options: &Options) -> Result<(), StoreError> {
    let source = Source::new(options, open_locked(options, &options.path, Open::ReadOnly)?)?;
    // A damaged meta page does not tell whether it was the newer one.
    let metas = [read_meta(&source, 0)?, read_meta(&source, 1)?];
    let slot = usize::from(metas[1].checkpoint > metas[0].checkpoint);
    load(&source, slot as u64, &metas[slot]).map(drop)
}

/// Opens a file and takes its lock.
fn open_locked(options: &Options, path: &Path, how: Open) -> Result<Arc<dyn File>, StoreError> {
    let io = |action| move |source| StoreError::Io { path: path.to_owned(), action, source };
    let file = options.disk.open(path, how).map_err(io("open"))?;
    let locked = if how == Open::ReadOnly { file.lock_shared() } else { file.lock() };
    match locked {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            Err(StoreError::Locked { path: options.path.clone() })
        }
        result => result.map(|()| file).map_err(io("lock")),
    }
}

/// Creates the file under a temporary name and renames it, so that a crash leaves no partial file.
fn create(options: &Options) -> Result<Arc<dyn File>, StoreError> {
    let (disk, path) = (&options.disk, &options.path);
    let io = |action| move |source| StoreError::Io { path: path.clone(), action, source };
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".tmp");
    let new: PathBuf = path.with_file_name(name);
    let file = open_locked(options, &new, Open::OpenOrCreate)?;
    if disk.exists(path) {
        // Another process has created it in the meantime, and holds its lock.
        return open_locked(options, path, Open::Existing);
    }

    file.set_len(0).map_err(io("create"))?;
    file.allocate(0, RESERVED_PAGES * PAGE as u64).map_err(io("create"))?;
    let space = Space::empty();
    for (page, bytes) in space.touched_bitmaps(0) {
        file.write_all_at(&bytes, page * PAGE as u64).map_err(io("create"))?;
    }
    for slot in [0, 1] {
        let meta = Meta::empty(slot).with_space(&space);
        file.write_all_at(&meta.encode(), slot * PAGE as u64).map_err(io("create"))?;
    }

    file.sync_data().map_err(io("create"))?;
    disk.rename(&new, path).map_err(io("create"))?;
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    disk.sync_dir(dir).map_err(io("create"))?;
    Ok(file)
}

pub(crate) fn read_meta(source: &Source, slot: u64) -> Result<Meta, StoreError> {
    let bytes = source.read(slot, PAGE)?;
    let page = bytes[..].try_into().expect("a page was read");
    Meta::decode(page).map_err(|error| match error {
        MetaError::Damaged { field, expected, found } => source.corrupt(slot, field, expected, found),
        MetaError::Unsupported { field, expected, found } => {
            StoreError::Unsupported { path: source.path().to_owned(), field, expected, found }
        }
    })
}

/// Loads a checkpoint: verifies its root pages, reads its bitmaps and dictionaries, and replays its index delta.
pub(crate) fn load(
    source: &Source,
    slot: u64,
    meta: &Meta,
) -> Result<(Space, RestoredIndex, Dictionaries), StoreError> {
    if meta.high_water > source.file_pages() {
        return Err(source.corrupt(
            slot,
            "length of the file in pages",
            meta.high_water,
            source.file_pages(),
        ));
    }

    let regions = meta.high_water.div_ceil(REGION_PAGES);
    if meta.bitmap_slots.len() as u64 != regions {
        return Err(source.corrupt(slot, "region count", regions, meta.bitmap_slots.len() as u64));
    }

    let trees = meta.roots.map(TreeRoot::from);
    for id in TreeId::ALL {
        Tree::new(source, id).top(&trees[id as usize])?;
    }

    let dictionaries = Dictionaries::load(source, &meta.dictionaries)?;
    let space = load_space(source, slot, meta)?;

    let [_, index, ..] = trees;
    let index = match &meta.delta {
        None => RestoredIndex { root: index, ..RestoredIndex::default() },
        Some(delta) => replay(source, index, delta)?,
    };
    Ok((space, index, dictionaries))
}

/// Reads the bitmaps of a checkpoint, or rebuilds them from its trees.
fn load_space(source: &Source, slot: u64, meta: &Meta) -> Result<Space, StoreError> {
    let mut space = Space::default();
    if let Ok(bitmaps) = read_bitmaps(source, meta) {
        bitmaps.iter().zip(&meta.bitmap_slots).for_each(|(bitmap, slot)| space.push(bitmap, *slot));
        if space.used_end() == meta.high_water {
            return Ok(space);
        }
        space = Space::default();
    }

    log::warn!("a free-space bitmap is damaged or outdated; rebuilding it from the trees");
    meta.bitmap_slots.iter().for_each(|slot| space.push_lost(*slot));
    let mut extents = meta.dictionaries.iter().flat_map(DictionaryRef::extents).collect();
    for (id, root) in meta.stored_roots() {
        list_pages(source, id, &root, &mut extents)?;
    }
    for extent in source.runs_of_all(&extents)? {
        space
            .mark(extent)
            .map_err(|page| source.corrupt(page, "region", space.region_count() as u64, page))?;
    }

    // The last pages may be ones that a repair has leaked.
    if space.used_end() > meta.high_water {
        return Err(source.corrupt(slot, "high water", space.used_end(), meta.high_water));
    }
    Ok(space)
}

/// Reads the bitmaps that a meta page vouches for. Errors: the first page of a damaged one; None if each is intact,
/// but one belongs to another checkpoint.
pub(crate) fn read_bitmaps(source: &Source, meta: &Meta) -> Result<Vec<Bitmap>, Option<u64>> {
    let read = |(region, slot): (usize, &usize)| {
        read_bitmap(source, region, *slot, meta.checkpoint).ok_or(Some(bitmap_page(region, *slot)))
    };
    let bitmaps = meta.bitmap_slots.iter().enumerate().map(read).collect::<Result<Vec<_>, _>>()?;

    // Nothing is ever allocated in a file of an older format.
    if meta.is_legacy() || check_of(&bitmaps) == meta.bitmaps_check { Ok(bitmaps) } else { Err(None) }
}

fn read_bitmap(source: &Source, region: usize, bitmap_slot: usize, newest: u64) -> Option<Bitmap> {
    let bytes = source.read(bitmap_page(region, bitmap_slot), BITMAP_BYTES);
    bytes.ok().and_then(|bytes| decode_bitmap(&bytes, region, newest))
}

/// Holds the pages of the previous checkpoint. Skips regions whose bitmap an interrupted checkpoint has overwritten.
fn hold_older(source: &Source, older: &Meta, space: &mut Space) -> Vec<Extent> {
    let mut held = Vec::new();
    for (region, bitmap_slot) in older.bitmap_slots.iter().enumerate() {
        if let Some(bitmap) = read_bitmap(source, region, *bitmap_slot, older.checkpoint) {
            held.extend(space.hold_older(region, &bitmap, *bitmap_slot));
        }
    }
    held
}
