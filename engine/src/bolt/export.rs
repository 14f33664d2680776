//! Streams a root as a snapshot: etcd's buckets in bbolt's layout, followed by the SHA-256 of the file.
//!
//! The entries are read twice. The first pass looks only at lengths. It finds the number of pages and the root
//! bucket's page, which the first page of the file must contain. The second pass produces the pages in the order of
//! their numbers.
//!
//! Memory is bounded by a chunk, a leaf and one page per level, whatever the size of the root. Nothing is written to
//! disk, and neither the writer nor other readers wait, since a root never changes. Every bbolt can read the result,
//! and every etcd from 3.4 on. A clone of an export continues from the same position with the same bytes.

use std::io;
use std::path::Path;

use bytes::{Bytes, BytesMut};
use trilith_disk::{Disk, privileged_bytes};

use super::build::{Builder, Built};
use super::error::BoltError;
use super::format::{BOLT_KEY_MAX, ELEMENT_BUCKET, HEADER, Header, META, Meta, PAGE_FREELIST};
use super::part_file::PartFile;
use super::size::EtcdLayout;
use super::{CONSISTENT_INDEX, TERM};
use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::mvcc::BUCKETS;
use crate::read_back;
use crate::root::Root;
use crate::trailer::{ExportHash, HASH_BYTES};
use crate::tree_id::TreeId;

/// Size of a chunk in bytes, as in etcd.
pub const CHUNK_BYTES: usize = 32 << 10;

const PAGE_SIZE: usize = 4096;
/// Divides the first pass, which produces no chunks, into short steps.
const MAX_PAGES_PER_ADVANCE: u64 = 256;
/// The first pages are two meta pages and an empty freelist. Without the freelist, opening the file for writing would
/// scan it.
const FREELIST: u64 = 2;
const FIRST: u64 = 3;
/// The first meta page is the newer one, so the next transaction overwrites the second.
const TXID: u64 = 2;

/// The position in the iteration over the buckets.
#[derive(Debug, Clone, Default)]
struct Position {
    bucket: usize,
    /// The lower bound for the key of the next entry.
    next: Vec<u8>,
    /// Number of entries from `from_root` that have been added.
    from_root: usize,
    /// The values of the finished buckets' entries in the root bucket.
    done: Vec<Vec<u8>>,
    /// The page of the root bucket, when all buckets are finished.
    root: Option<u64>,
    /// Filled only by the first pass.
    etcd_layout: EtcdLayout,
}

/// An export of a root as a snapshot.
#[derive(Debug, Clone)]
pub struct Export {
    root: Root,
    builder: Builder,
    position: Position,
    /// The result of the first pass: the root bucket's page, and the number of pages.
    measured: (u64, u64),
    etcd_layout: EtcdLayout,
    /// None if the caller does not want a hash.
    hash: Option<ExportHash>,
    sent: u64,
    ended: bool,
}

impl Export {
    /// Creates an export, and does the first pass: this reads the trees, but no large values. Errors: Io, Corrupt,
    /// Inconsistent.
    pub fn new(root: Root) -> Result<Export, StoreError> {
        Export::paced(root, &mut || ())
    }

    /// Like [`Export::new`], but calls `pace` after each short step of the first pass. It may pause.
    pub fn paced(root: Root, pace: &mut dyn FnMut()) -> Result<Export, StoreError> {
        Export::with_page_size(root, PAGE_SIZE, pace)
    }

    pub(super) fn with_page_size(
        root: Root,
        page_size: usize,
        pace: &mut dyn FnMut(),
    ) -> Result<Export, StoreError> {
        let mut builder = Builder::new(page_size, FIRST, true);
        let mut position = Position::default();
        let page = loop {
            if let Some(page) = position.advance(&root, &mut builder, true)? {
                break page;
            }
            pace();
        };

        let (measured, etcd_layout) = ((page, builder.high_water()), position.etcd_layout);
        let mut builder = Builder::new(page_size, FIRST, false);
        builder.out = head(page_size, measured);
        let (position, hash) = (Position::default(), Some(ExportHash::default()));
        Ok(Export { root, builder, position, measured, etcd_layout, hash, sent: 0, ended: false })
    }

    /// Leaves out the hash at the end, for a caller that needs none, or computes it on another thread.
    pub fn without_hash(self) -> Export {
        Export { hash: None, ..self }
    }

    /// The size of the database in bytes, without the hash.
    pub fn total_bytes(&self) -> u64 {
        self.measured.1 * self.page_size() as u64
    }

    /// The size in bytes that the database can reach in etcd without a write: its defragmentation packs less tightly.
    pub fn etcd_bytes_max(&self) -> u64 {
        self.total_bytes().max(self.etcd_layout.file_bytes())
    }

    /// The size of its larger buffer: the complete pages that have not been returned yet, or the leaf after them. Both
    /// hold whole values.
    pub fn buffered_bytes(&self) -> usize {
        self.builder.out.len().max(self.builder.pending_leaf_bytes())
    }

    fn page_size(&self) -> usize {
        self.builder.page_size()
    }

    /// Returns the next [`CHUNK_BYTES`] of the database, or the rest of it; then the hash, 32 bytes; then None.
    /// Errors: Io, Corrupt, Inconsistent. The export ends after an error.
    pub fn next_chunk(&mut self) -> Result<Option<Bytes>, StoreError> {
        if self.ended {
            return Ok(None);
        }

        while self.builder.out.len() < CHUNK_BYTES && self.position.root.is_none() {
            if let Err(error) = self.position.advance(&self.root, &mut self.builder, false) {
                self.ended = true;
                return Err(error);
            }
        }

        if self.builder.out.is_empty() {
            self.ended = true;
            let found = (self.position.root.unwrap_or(0), self.builder.high_water());
            if found != self.measured || self.sent != self.total_bytes() {
                let text = format!("export: {:?} measured, {found:?} written", self.measured);
                return Err(StoreError::Inconsistent(text));
            }
            return Ok(self.hash.take().map(ExportHash::finish));
        }

        let len = self.builder.out.len().min(CHUNK_BYTES);
        let chunk = self.builder.out.split_to(len).freeze();
        if let Some(hash) = &mut self.hash {
            hash.update(&chunk);
        }
        self.sent += chunk.len() as u64;
        Ok(Some(chunk))
    }

    /// Writes the rest of the export to a file, which appears only when it is durable and has been read back.
    /// `progress` is called with the number of bytes written. Errors: Store; Io, before any write if it cannot fit.
    pub fn save(
        mut self,
        disk: &dyn Disk,
        path: &Path,
        progress: &mut dyn FnMut(u64),
    ) -> Result<(), BoltError> {
        let part = PartFile::create(disk, path)?;
        let file = &part.file;
        let needed = self.total_bytes() - self.sent + HASH_BYTES;
        // An allocation must not decide this: one that fails on ext4 first takes all blocks, which can end a member.
        let free = file.usage().free.max(file.fd().map_or(0, privileged_bytes));
        if free < needed {
            let text = format!(
                "no space left on device: the database needs {needed} bytes in etcd's format, but only {free} are \
                 free; free some space, or write to another file system"
            );
            return Err(part.io("create")(io::Error::new(io::ErrorKind::StorageFull, text)));
        }

        let mut at = 0;
        let mut crc = 0;
        while let Some(chunk) = self.next_chunk()? {
            file.write_all_at(&chunk, at).map_err(part.io("write"))?;
            at += chunk.len() as u64;
            crc = crc32c::crc32c_append(crc, &chunk);
            progress(at);
        }

        read_back::file(file.as_ref(), at, crc).map_err(part.io("sync and read back"))?;
        part.publish(path)
    }
}

/// Encodes the meta pages and the freelist.
fn head(page_size: usize, (root, high_water): (u64, u64)) -> BytesMut {
    let mut out = BytesMut::new();
    for (id, txid) in [(0, TXID), (1, TXID - 1)] {
        let meta = Meta { page_size: page_size as u64, root, freelist: FREELIST, high_water, txid };
        out.extend_from_slice(&meta.encode(id));
        out.resize(out.len() + page_size - META, 0);
    }
    let mut header = Vec::with_capacity(HEADER);
    Header { id: FREELIST, flags: PAGE_FREELIST, count: 0, overflow: 0 }.encode(&mut header);
    out.extend_from_slice(&header);
    out.resize(out.len() + page_size - HEADER, 0);
    out
}

/// The entries of bucket `meta` that a store keeps in its root: index and term of the last applied entry. Zeros are
/// not stored.
fn from_root(root: &Root, tree: TreeId) -> Vec<(&'static [u8], [u8; 8])> {
    let (index, term) = root.applied();
    let all = [(CONSISTENT_INDEX, index), (TERM, term)];
    let present = all.into_iter().filter(|(_, number)| tree == TreeId::Meta && *number != 0);
    present.map(|(key, number)| (key, number.to_be_bytes())).collect()
}

/// Calls `each` with the key and value of every entry that a bucket has in an export, from the key `from` on.
pub fn exported_entries<E: From<StoreError>>(
    root: &Root,
    tree: TreeId,
    from: &[u8],
    mut each: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
) -> Result<(), E> {
    let mut numbers = from_root(root, tree).into_iter().filter(|(key, _)| *key >= from).peekable();
    let mut cursor = root.view().with_mode(ReadMode::SinglePass).seek(tree, from)?;
    while let (Some(key), Some(value)) = (cursor.key(), cursor.value()?) {
        while let Some((name, number)) = numbers.next_if(|(name, _)| *name <= key) {
            each(name, &number)?;
        }
        if tree != TreeId::Meta || ![CONSISTENT_INDEX, TERM].contains(&key) {
            each(key, &value)?;
        }
        cursor.next()?;
    }
    numbers.try_for_each(|(name, number)| each(name, &number))
}

impl Position {
    /// Adds entries until a chunk is complete or a bucket ends. After the last bucket, returns the root bucket's
    /// page.
    fn advance(
        &mut self,
        root: &Root,
        builder: &mut Builder,
        measuring: bool,
    ) -> Result<Option<u64>, StoreError> {
        let Some((_, tree)) = BUCKETS.get(self.bucket) else {
            for ((name, _), value) in BUCKETS.iter().zip(&self.done) {
                builder.add(ELEMENT_BUCKET, name.as_bytes(), value.len(), value);
            }
            if let Built::Page(page) = builder.finish(false) {
                self.root = Some(page);
            }
            return Ok(self.root);
        };

        let from_root = from_root(root, *tree);
        let view = root.view().with_mode(ReadMode::SinglePass);
        let mut cursor = view.seek(*tree, &self.next)?;
        let first_page = builder.high_water();
        while builder.out.len() < CHUNK_BYTES && builder.high_water() < first_page + MAX_PAGES_PER_ADVANCE {
            let next = cursor.key();
            if let Some((key, value)) = from_root.get(self.from_root)
                && next.is_none_or(|next| next >= *key)
            {
                builder.add(0, key, value.len(), value);
                self.from_root += 1;
                continue;
            }
            let Some(key) = next else {
                self.done.push(builder.finish(true).into_value());
                self.bucket += 1;
                self.from_root = 0;
                self.next.clear();
                return Ok(None);
            };

            if key.is_empty() || key.len() > BOLT_KEY_MAX {
                let text = format!("tree {tree:?}: a key of {} bytes does not fit a bbolt file", key.len());
                return Err(StoreError::Inconsistent(text));
            }
            if *tree == TreeId::Meta && [CONSISTENT_INDEX, TERM].contains(&key) {
                // Replaced by the numbers in the root.
            } else if measuring {
                let value_len = cursor.value_len().unwrap_or(0);
                builder.add(0, key, value_len, &[]);
                self.etcd_layout.add(key.len() + value_len);
            } else {
                let value = cursor.value()?;
                let value = value.as_deref().unwrap_or_default();
                builder.add(0, key, value.len(), value);
            }
            cursor.next()?;
        }

        match cursor.key() {
            Some(key) => {
                self.next.clear();
                self.next.extend_from_slice(key);
            }
            // Greater than every key that a bbolt file can contain.
            None => self.next = vec![0xff; BOLT_KEY_MAX + 1],
        }
        Ok(None)
    }
}
