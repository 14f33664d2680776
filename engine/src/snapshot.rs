//! Snapshots of either format: a bbolt file or an image, followed by its SHA-256.
//!
//! [`verdict`] alone decides whether a file can be trusted. It reads the file by itself, so a caller can load the
//! content on another thread meanwhile.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use trilith_disk::{Disk, Open};

use crate::bolt::{BoltError, BoltFile, Export, Import, Kind, kind_of};
use crate::checkpoint::open::check_last_checkpoint;
use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::image::{Image, check_records, install_for_restore, is_image};
use crate::mvcc::BUCKETS;
use crate::read_back;
use crate::root::Root;
use crate::store::Store;
use crate::trailer::{self, Trailer};

pub use crate::trailer::HASH_BYTES;

/// The kinds of files that can stand for a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// A snapshot in etcd's format, or etcd's database. An unknown file counts as a damaged one of these.
    Bolt,
    /// A snapshot in our own format.
    Image,
    /// A member's store.
    Store,
}

/// Detects the format of a file by its first pages. Errors: those of the disk.
pub fn format_of(disk: &dyn Disk, path: &Path) -> io::Result<Format> {
    // An image has users' values where the other formats have their second meta page, so it is tested first.
    if is_image(disk, path)? {
        return Ok(Format::Image);
    }
    Ok(if kind_of(disk, path)? == Kind::Store { Format::Store } else { Format::Bolt })
}

/// Whether a file can be trusted.
#[derive(Debug)]
pub enum Verdict {
    /// It matches the SHA-256 at its end.
    Verified,
    /// It is a database without a hash. One of etcd has a valid structure, but a changed value goes unnoticed. A
    /// store opens at its last checkpoint, and each of its pages has a checksum, which its reader verifies.
    Unhashed,
    /// It has been changed, truncated or extended. The error says where.
    Damaged(BoltError),
}

/// Judges a file. `progress` is called with the bytes that have been hashed.
///
/// Errors: Io; Store, if a store is in use, cannot be read, or is of a later release.
pub fn verdict(
    disk: &Arc<dyn Disk>,
    path: &Path,
    progress: &mut dyn FnMut(u64),
) -> Result<Verdict, BoltError> {
    let judged = match format_of(&**disk, path).map_err(read_error(path))? {
        Format::Store => check_store(disk, path).map(|()| Verdict::Unhashed),
        Format::Image => check_image(&**disk, path, progress).map(|()| Verdict::Verified),
        Format::Bolt => BoltFile::open(&**disk, path).and_then(|file| match file.has_hash() {
            true => file.check_hash(progress).map(|()| Verdict::Verified),
            false => file.check_database().map(|()| Verdict::Unhashed),
        }),
    };
    match judged {
        Err(
            error @ (BoltError::Io { .. }
            | BoltError::Store(
                StoreError::Io { .. } | StoreError::Locked { .. } | StoreError::Unsupported { .. },
            )),
        ) => Err(error),
        Err(damage) => Ok(Verdict::Damaged(damage)),
        judged => judged,
    }
}

/// A member may fall back on an older checkpoint, because its log has the rest. A copy of the store has no log.
fn check_store(disk: &Arc<dyn Disk>, path: &Path) -> Result<(), BoltError> {
    Ok(check_last_checkpoint(&Import::new(Arc::clone(disk), path.to_owned()).store_options(path))?)
}

fn read_error(path: &Path) -> impl Fn(io::Error) -> BoltError {
    |source| BoltError::Io { path: path.to_owned(), action: "read", source }
}

/// Only peers exchange images without a hash, so a file that lacks it is truncated.
fn check_image(disk: &dyn Disk, path: &Path, progress: &mut dyn FnMut(u64)) -> Result<(), BoltError> {
    let file = disk.open(path, Open::ReadOnly).map_err(read_error(path))?;
    let len = file.len().map_err(read_error(path))?;
    let (stored, computed) = match trailer::check(&*file, len, progress).map_err(read_error(path))? {
        Trailer::Right => return Ok(()),
        Trailer::Missing => return Err(BoltError::HashMissing { path: path.to_owned(), len }),
        Trailer::Wrong { stored, computed } => (stored, computed),
    };

    let place = match check_records(&*file, path).map(|end| end + HASH_BYTES) {
        Err(broken) => broken.to_string(),
        Ok(expected) if len == expected => {
            "every record matches its checksum, so the hash has changed, or the file mixes two snapshots"
                .to_owned()
        }
        Ok(expected) => {
            let change = if len < expected { "truncated" } else { "extended" };
            format!("{len} bytes, but its records and a SHA-256 take {expected}: {change}")
        }
    };
    Err(BoltError::hash_mismatch(path, stored, computed, place))
}

/// Like [`import_unjudged`](crate::bolt::import_unjudged), for an image. Values stay compressed as they are.
///
/// Errors: Io; Store, which is Corrupt if a record is damaged, and Unsupported for the image of a later release.
pub fn restore_image(
    from: &Path,
    options: &Import,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(), BoltError> {
    options.create(|new| {
        install_for_restore(&*options.disk, from, new, options.cores, progress)?;
        if options.bump_revision > 0 {
            let mut store = Store::open(options.store_options(new))?;
            store.bump_revision(options.bump_revision)?;
            // Both meta pages must have the bump, since opening may fall back on the older one.
            store.checkpoint()?;
            store.checkpoint()?;
            read_back::meta_pages(&store)?;
        }
        Ok(())
    })
}

/// A root that is being encoded in one of the two formats. A clone continues with the same bytes.
#[derive(Debug, Clone)]
pub enum Encoder {
    /// As a bbolt file.
    Bolt(Box<Export>),
    /// As an image.
    Image(Image),
}

impl Encoder {
    /// Returns the next bytes, or None after the last ones. Errors: Io, Corrupt, Inconsistent.
    pub fn next_chunk(&mut self) -> Result<Option<Bytes>, StoreError> {
        match self {
            Encoder::Bolt(export) => export.next_chunk(),
            Encoder::Image(image) => image.next_chunk(),
        }
    }
}

/// The length of the largest value in etcd's buckets, which an [`Encoder`] holds as a whole. Reads the trees, but no
/// large values. Errors: Io, Corrupt.
pub fn largest_value_bytes(root: &Root) -> Result<usize, StoreError> {
    let mut largest = 0;
    for (_, tree) in BUCKETS {
        let mut cursor = root.view().with_mode(ReadMode::SinglePass).seek(tree, &[])?;
        while let Some(len) = cursor.value_len() {
            largest = largest.max(len);
            cursor.next()?;
        }
    }
    Ok(largest)
}
