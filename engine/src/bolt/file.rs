//! A bbolt file opened for reading: its meta pages, and the hash of a snapshot.
//!
//! Nothing is read beyond the pages of the file, and nothing is written. Whatever the file contains, reading it does
//! not panic or loop. It takes up to 256 KiB of memory per level of a tree, one value, and one bit per page of the
//! file. Errors name the file, the page and the field.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use trilith_disk::{Disk, File, Open};

use super::error::BoltError;
use super::format::{META, Meta, NO_FREELIST, PAGE_SIZE_MAX, PAGE_SIZE_MIN};
use crate::page::get_u64;
use crate::trailer::{self, HASH_BYTES, Trailer};

/// Size in bytes of the reads for a page with overflow pages, and for the freelist. It fits a CPU cache.
pub(super) const READ_BYTES: usize = 256 << 10;

/// An open bbolt file.
#[derive(Debug, Clone)]
pub struct BoltFile {
    path: PathBuf,
    file: Arc<dyn File>,
    /// The length of the whole file in bytes, including the hash.
    pub(super) len: u64,
    /// The newer one of the valid meta pages.
    pub(super) meta: Meta,
    /// Those of pages 0 and 1. None if the page is damaged.
    pub(super) metas: [Option<Meta>; 2],
}

impl BoltFile {
    /// Opens a file for reading, with any page size. If both meta pages are valid, the newer one is used.
    ///
    /// Errors: Io; Damaged if no meta page is valid, or if the file is shorter than the meta page says.
    pub fn open(disk: &dyn Disk, path: &Path) -> Result<BoltFile, BoltError> {
        BoltFile::open_as(disk, path, Open::ReadOnly)
    }

    pub(super) fn open_as(disk: &dyn Disk, path: &Path, how: Open) -> Result<BoltFile, BoltError> {
        let io = |action| move |source| BoltError::Io { path: path.to_owned(), action, source };
        let file = disk.open(path, how).map_err(io("open"))?;
        let len = file.len().map_err(io("read the length"))?;
        let damaged = |field, problem| BoltError::Damaged { path: path.to_owned(), page: 0, field, problem };

        let first = read_meta(file.as_ref(), 0, len).map_err(io("read a meta page"))?;
        let offsets =
            first.map_or_else(|| (9..=16).map(|shift| 1 << shift).collect(), |meta| vec![meta.page_size]);
        // The second meta page is one page size into the file. If the first one is damaged, every page size is tried.
        let mut second = None;
        for offset in offsets {
            let meta = read_meta(file.as_ref(), offset, len).map_err(io("read a meta page"))?;
            second = second.or(meta.filter(|meta| meta.page_size == offset));
        }
        let metas = [first, second];
        let newest = metas.into_iter().flatten().min_by_key(|meta| std::cmp::Reverse(meta.txid));

        let meta = newest.ok_or_else(|| {
            damaged(
                "meta",
                format!("neither meta page is valid in {len} bytes: not a bbolt file, or truncated"),
            )
        })?;
        if !(PAGE_SIZE_MIN..=PAGE_SIZE_MAX).contains(&meta.page_size) || !meta.page_size.is_power_of_two() {
            return Err(damaged("page size", format!("{} is not supported", meta.page_size)));
        }

        let file = BoltFile { path: path.to_owned(), file, len, meta, metas };
        let pages = file.content_len() / meta.page_size;
        if meta.high_water > pages {
            let problem = format!(
                "{} pages of {} bytes, but the file has {len} bytes: truncated",
                meta.high_water, meta.page_size
            );
            return Err(file.damaged(pages, "high-water mark", problem));
        }

        for (field, page) in [("root", Some(meta.root)), ("freelist", file.freelist())] {
            if page.is_some_and(|page| page < 2 || page >= meta.high_water) {
                return Err(damaged(field, format!("page {page:?} is not among {} pages", meta.high_water)));
            }
        }
        Ok(file)
    }

    /// The path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The page size in bytes.
    pub fn page_size(&self) -> u64 {
        self.meta.page_size
    }

    /// The size of the database in bytes: its pages up to the high-water mark, without the hash.
    pub fn size(&self) -> u64 {
        self.meta.high_water * self.meta.page_size
    }

    pub(super) fn pages(&self) -> u64 {
        self.meta.high_water
    }

    pub(super) fn damaged(&self, page: u64, field: &'static str, problem: String) -> BoltError {
        BoltError::Damaged { path: self.path.clone(), page, field, problem }
    }

    pub(super) fn freelist(&self) -> Option<u64> {
        Some(self.meta.freelist).filter(|page| *page != NO_FREELIST)
    }

    /// Whether the length of the file says that it ends with a hash.
    pub fn has_hash(&self) -> bool {
        self.len % PAGE_SIZE_MIN == HASH_BYTES
    }

    /// The length of the file in bytes, without the hash.
    fn content_len(&self) -> u64 {
        if self.has_hash() { self.len - HASH_BYTES } else { self.len }
    }

    /// Reads from the file. The callers have checked the offset and the length.
    pub(super) fn read(&self, buf: &mut [u8], offset: u64) -> Result<(), BoltError> {
        self.file.read_exact_at(buf, offset).map_err(|source| BoltError::Io {
            path: self.path.clone(),
            action: "read",
            source,
        })
    }

    /// Frees the blocks of bytes that are never read again.
    pub(super) fn discard(&self, bytes: Range<u64>) {
        if !bytes.is_empty() {
            self.file.discard(bytes.start, bytes.end - bytes.start);
        }
    }

    /// Reads the whole file and checks its hash. Errors: Io.
    pub fn verify(&self) -> Result<Trailer, BoltError> {
        self.trailer(&mut |_| {})
    }

    pub(super) fn trailer(&self, progress: &mut dyn FnMut(u64)) -> Result<Trailer, BoltError> {
        if !self.has_hash() {
            return Ok(Trailer::Missing);
        }
        let checked = trailer::check(&*self.file, self.len, progress);
        checked.map_err(|source| BoltError::Io { path: self.path.clone(), action: "read", source })
    }

    /// Whether the file ends as bbolt leaves a database. A snapshot does not, unless it has lost exactly its hash.
    /// Errors: Io.
    pub fn ends_like_database(&self) -> Result<bool, BoltError> {
        if !self.len.is_multiple_of(self.page_size()) {
            return Ok(false);
        }
        if self.len == self.size() || !self.may_be_snapshot() {
            return Ok(true);
        }

        // A snapshot has its hash at the high-water mark. A database has an unused page there, or one of a transaction
        // that was never committed, which begins with its own number.
        let mut start = [0; HASH_BYTES as usize];
        self.read(&mut start, self.size())?;
        if start != [0; HASH_BYTES as usize] {
            return Ok(get_u64(&start, 0) == self.pages());
        }

        // bbolt has written the page below the mark. If the zeros cover that too, they have replaced a snapshot's end.
        let mut last = vec![0; self.page_size() as usize];
        self.read(&mut last, self.size() - self.page_size())?;
        Ok(last.iter().any(|byte| *byte != 0))
    }

    /// Whether the meta pages allow that this is a snapshot. bbolt begins one with the same meta page twice, and only
    /// lowers the transaction id of the second. In a database, they differ unless its last commit changed nothing.
    pub(super) fn may_be_snapshot(&self) -> bool {
        match self.metas {
            [Some(first), Some(second)] => second == Meta { txid: first.txid.wrapping_sub(1), ..first },
            _ => true,
        }
    }

    /// Says how the length differs from that of a snapshot with these pages, if it does.
    pub(super) fn length_problem(&self) -> Option<String> {
        let expected = self.size() + HASH_BYTES;
        let change = if self.len < expected { "truncated" } else { "extended" };
        let len = self.len;
        (len != expected)
            .then(|| format!("{len} bytes, but its pages and a SHA-256 take {expected}: {change}"))
    }
}

/// The length in bytes of the snapshot that begins with `start`. None if no valid meta page is there.
pub fn announced_bytes(start: &[u8]) -> Option<u64> {
    let meta = Meta::decode(start)?;
    meta.high_water.checked_mul(meta.page_size)?.checked_add(HASH_BYTES)
}

/// Reads the meta page at an offset; None if there is no valid one.
fn read_meta(file: &dyn File, offset: u64, len: u64) -> std::io::Result<Option<Meta>> {
    if offset.checked_add(META as u64).is_none_or(|end| end > len) {
        return Ok(None);
    }
    let mut bytes = [0; META];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(Meta::decode(&bytes))
}
