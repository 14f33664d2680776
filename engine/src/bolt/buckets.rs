//! The buckets of a bbolt file, and the structural check that walks all of them.

use super::entries::{BucketAt, Entries, VisitedPages};
use super::error::BoltError;
use super::file::{BoltFile, READ_BYTES};
use super::format::{BUCKET, COUNT_OVERFLOW, HEADER, Header, PAGE_FREELIST};
use super::{CONSISTENT_INDEX, TERM};
use crate::load::task::Task;
use crate::page::get_u64;
use crate::trailer::Trailer;

/// The most buckets accepted. etcd's file has ten.
const BUCKETS_MAX: usize = 64;

/// A bucket of the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bucket {
    /// The key of its entry in the root bucket, such as `key` or `meta`.
    pub name: Vec<u8>,
    pub(super) at: BucketAt,
}

impl BoltFile {
    /// The buckets, sorted by name. Errors: Io, Damaged.
    pub fn buckets(&self) -> Result<Vec<Bucket>, BoltError> {
        self.read_buckets(&mut VisitedPages::new(self))
    }

    fn read_buckets(&self, seen: &mut VisitedPages) -> Result<Vec<Bucket>, BoltError> {
        let mut buckets = Vec::new();
        let mut entries = Entries::new(self, BucketAt::Page(self.meta.root), true, std::mem::take(seen))?;
        while let Some(entry) = entries.next()? {
            let page = entry.page;
            let len = entry.value.len();
            if len < BUCKET {
                let problem = format!("{len} bytes, expected at least {BUCKET}");
                return Err(self.damaged(page, "bucket header", problem));
            }

            let at = match get_u64(entry.value, 0) {
                0 => BucketAt::Inline {
                    offset: entry.offset + BUCKET as u64,
                    len: (len - BUCKET) as u64,
                    page,
                },
                root => BucketAt::Page(root),
            };

            if buckets.len() == BUCKETS_MAX {
                return Err(self.damaged(page, "buckets", format!("more than {BUCKETS_MAX}")));
            }
            buckets.push(Bucket { name: entry.key.to_vec(), at });
        }
        *seen = entries.into_seen();
        Ok(buckets)
    }

    /// Finds a bucket by its name.
    pub fn bucket(&self, name: &[u8]) -> Result<Option<Bucket>, BoltError> {
        Ok(self.buckets()?.into_iter().find(|bucket| bucket.name == name))
    }

    /// Raft index and term of the last applied entry, from bucket `meta`; 0 for a missing one. Errors: Io, Damaged.
    pub fn applied(&self) -> Result<(u64, u64), BoltError> {
        let mut applied = (0, 0);
        let Some(meta) = self.bucket(b"meta")? else { return Ok(applied) };
        let mut entries = self.entries(&meta)?;
        while let Some(entry) = entries.next()? {
            let number = || entry.value.try_into().map(u64::from_be_bytes).unwrap_or_default();
            match entry.key {
                CONSISTENT_INDEX => applied.0 = number(),
                TERM => applied.1 = number(),
                _ => (),
            }
        }
        Ok(applied)
    }

    /// The entries of a bucket, in key order. Errors: Io, Damaged.
    pub fn entries(&self, bucket: &Bucket) -> Result<Entries<'_>, BoltError> {
        Entries::new(self, bucket.at, false, VisitedPages::new(self))
    }

    /// Like [`BoltFile::verify`], but returns an error unless the hash matches. After a mismatch, the error names the
    /// first page that is visibly damaged, if there is one. Errors: HashMissing, HashMismatch, Io.
    pub fn require_hash(&self) -> Result<(), BoltError> {
        self.check_hash(&mut |_| {})
    }

    /// Like [`BoltFile::require_hash`]. `progress` is called with the bytes read so far.
    pub(crate) fn check_hash(&self, progress: &mut dyn FnMut(u64)) -> Result<(), BoltError> {
        match self.trailer(progress)? {
            Trailer::Right => Ok(()),
            Trailer::Missing => Err(BoltError::HashMissing { path: self.path().to_owned(), len: self.len }),
            Trailer::Wrong { stored, computed } => {
                let broken = self.check_metas().and_then(|()| self.check()).err();
                let place = broken.map(|broken| broken.to_string()).or_else(|| self.length_problem());
                let cause = match self.may_be_snapshot() {
                    true => "no page is malformed, so keys or values have changed",
                    false => "a program such as etcd has opened it as a database, and has written to it",
                };
                let place = place.unwrap_or_else(|| cause.to_owned());
                Err(BoltError::hash_mismatch(self.path(), stored, computed, place))
            }
        }
    }

    fn check_metas(&self) -> Result<(), BoltError> {
        let Some(page) = self.metas.iter().position(Option::is_none) else { return Ok(()) };
        let problem = "it is not valid, so the last transaction may be missing".to_owned();
        Err(self.damaged(page as u64, "meta", problem))
    }

    /// Checks a file without a hash: its meta pages, its end, and then its structure. Errors: Damaged, Io.
    pub(crate) fn check_database(&self) -> Result<(), BoltError> {
        self.check_metas()?;
        match self.length_problem() {
            Some(problem) if !self.ends_like_database()? => {
                Err(self.damaged(self.pages(), "end of the file", problem))
            }
            _ => self.check(),
        }
    }

    /// Runs `work`, and returns its result if the hash matches. With several cores, another thread computes the hash
    /// meanwhile, so `work` may see a damaged file. Errors: those of [`BoltFile::require_hash`], then those of `work`.
    pub fn with_hash_check<T>(
        &self,
        cores: usize,
        work: impl FnOnce() -> Result<T, BoltError>,
    ) -> Result<T, BoltError> {
        if cores < 2 || !self.has_hash() {
            return self.require_hash().and_then(|()| work());
        }
        let file = self.clone();
        let hashing = Task::start(cores, move || file.require_hash());
        let result = work();
        hashing.join().and(result)
    }

    /// Checks the whole structure. No page may be used twice, and if the file has a freelist, every page is either
    /// used or free. Errors: Damaged for the first violation; Io.
    pub fn check(&self) -> Result<(), BoltError> {
        self.check_unvisited(self.walk(|_, _| Ok(()))?)
    }

    /// Checks the trees of all buckets, and lets `each` read their entries on the way. Returns the pages of the trees.
    pub(super) fn walk(
        &self,
        mut each: impl FnMut(&Bucket, &mut Entries<'_>) -> Result<(), BoltError>,
    ) -> Result<VisitedPages, BoltError> {
        let mut seen = VisitedPages::new(self);
        for bucket in self.read_buckets(&mut seen)? {
            let mut entries = Entries::new(self, bucket.at, false, seen)?;
            each(&bucket, &mut entries)?;
            while entries.next()?.is_some() {}
            seen = entries.into_seen();
        }
        Ok(seen)
    }

    /// Checks that the freelist, if there is one, has exactly the pages that a walk has not visited.
    pub(super) fn check_unvisited(&self, mut seen: VisitedPages) -> Result<(), BoltError> {
        let Some(freelist) = self.freelist() else { return Ok(()) };
        self.check_freelist(freelist, &mut seen)?;
        match (2..self.pages()).find(|page| !seen.contains(*page)) {
            None => Ok(()),
            Some(lost) => Err(self.damaged(lost, "page", "neither used nor free".to_owned())),
        }
    }

    fn check_freelist(&self, page: u64, seen: &mut VisitedPages) -> Result<(), BoltError> {
        let mut bytes = [0; HEADER + 8];
        self.read(&mut bytes, page * self.page_size())?;
        let header = Header::decode(&bytes);
        if header.id != page || header.flags != PAGE_FREELIST {
            let problem = format!("flags {:#x} of page {}, expected a freelist", header.flags, header.id);
            return Err(self.damaged(page, "page header", problem));
        }
        seen.add(self, page, header.overflow)?;

        let capacity = (u64::from(header.overflow) + 1) * self.page_size();
        let (count, begin) = match header.count {
            COUNT_OVERFLOW => (get_u64(&bytes, HEADER), HEADER as u64 + 8),
            count => (count as u64, HEADER as u64),
        };
        if count > (capacity - begin) / 8 {
            return Err(self.damaged(page, "count", format!("{count} ids in {capacity} bytes")));
        }

        let mut last = 1;
        let mut buf = vec![0; READ_BYTES.min(count as usize * 8)];
        for first in (0..count).step_by(READ_BYTES / 8) {
            let ids = &mut buf[..((count - first) as usize * 8).min(READ_BYTES)];
            self.read(ids, page * self.page_size() + begin + first * 8)?;
            for at in (0..ids.len()).step_by(8) {
                let id = get_u64(ids, at);
                if id <= last {
                    return Err(self.damaged(page, "free page", format!("{id} after {last}")));
                }
                seen.add(self, id, 0)?;
                last = id;
            }
        }
        Ok(())
    }
}
