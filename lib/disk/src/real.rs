//! [`Disk`] and [`File`] on the operating system's file system.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use rustix::fs::{FallocateFlags, OFlags};

use crate::aligned::{ALIGNMENT, AlignedBuf};
use crate::file::{Disk, Entry, File, Open, Usage};
use crate::space::{free_bytes, unused_bytes};

/// The unit of `st_blocks`, which is independent of the file system's block size.
const STAT_BLOCK_BYTES: u64 = 512;

/// The operating system's file system.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDisk;

#[derive(Debug)]
struct RealFile {
    file: fs::File,
    /// A second descriptor with O_DIRECT, opened on first use. None if the file system does not support it.
    direct: OnceLock<Option<fs::File>>,
    /// fallocate(2); tests replace it.
    fallocate: fn(&fs::File, FallocateFlags, u64, u64) -> rustix::io::Result<()>,
}

impl RealFile {
    fn new(file: fs::File) -> RealFile {
        RealFile {
            file,
            direct: OnceLock::new(),
            fallocate: |file, how, at, len| rustix::fs::fallocate(file, how, at, len),
        }
    }

    /// Calls fallocate(2) and retries on EINTR. The call is slow, so signals do interrupt it.
    fn fallocate(&self, how: FallocateFlags, offset: u64, len: u64) -> rustix::io::Result<()> {
        rustix::io::retry_on_intr(|| (self.fallocate)(&self.file, how, offset, len))
    }

    /// The descriptor with O_DIRECT, if the file system has one.
    fn direct(&self) -> Option<&fs::File> {
        self.direct.get_or_init(|| self.open_direct()).as_ref()
    }

    /// Fills the buffer with direct reads of only the blocks that it needs. The file may end inside the last one.
    fn read_uncached(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let direct = self.direct().ok_or(io::ErrorKind::Unsupported)?;
        let skipped = (offset % ALIGNMENT as u64) as usize;
        let end = skipped + buf.len();
        let mut blocks = AlignedBuf::with_capacity(end.next_multiple_of(ALIGNMENT));
        blocks.pad_to(end.next_multiple_of(ALIGNMENT));

        if direct.read_at(&mut blocks, offset - skipped as u64)? < end {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        buf.copy_from_slice(&blocks[skipped..end]);
        Ok(())
    }

    /// Reopens the file through its descriptor, because its path may name another file by now.
    fn open_direct(&self) -> Option<fs::File> {
        let flags = OFlags::DIRECT.bits() as i32;
        let path = format!("/proc/self/fd/{}", self.file.as_raw_fd());
        fs::OpenOptions::new().read(true).custom_flags(flags).open(path).ok()
    }
}

impl Disk for RealDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn File>> {
        let mut options = fs::OpenOptions::new();
        options.read(true).write(true).mode(0o600);
        match how {
            Open::Existing => {}
            Open::ReadOnly => {
                options.write(false);
            }
            Open::CreateNew => {
                options.create_new(true);
            }
            Open::OpenOrCreate => {
                options.create(true);
            }
        }
        Ok(Arc::new(RealFile::new(options.open(path)?)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for entry in fs::read_dir(dir)? {
            paths.push(entry?.path());
        }
        paths.sort();
        Ok(paths)
    }

    fn entries(&self, dir: &Path) -> io::Result<BTreeMap<OsString, Entry>> {
        let mut entries = BTreeMap::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let kind = match fs::metadata(entry.path()) {
                Ok(found) if found.is_dir() => Entry::Directory,
                Ok(found) if found.is_file() => Entry::File(found.len()),
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => continue,
            };
            entries.insert(entry.file_name(), kind);
        }
        Ok(entries)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        fs::remove_dir(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        create_directories(dir, &|dir| fs::DirBuilder::new().mode(0o700).create(dir), &|dir| {
            self.sync_dir(dir)
        })
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        fs::File::open(dir)?.sync_all()
    }

    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }
}

impl File for RealFile {
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        match self.file.read_exact_at(buf, offset) {
            // The page cache fails a whole folio, so the bad sector may be hundreds of kilobytes from these bytes.
            Err(error) if is_bad_sector(&error) => self.read_uncached(buf, offset).or(Err(error)),
            read => read,
        }
    }

    fn read_direct_at(&self, offset: u64, len: usize) -> io::Result<AlignedBuf> {
        let mut bytes = AlignedBuf::with_capacity(len);
        bytes.pad_to(len);
        match self.direct().map(|direct| direct.read_exact_at(&mut bytes, offset)) {
            // Some file systems accept O_DIRECT at open but reject the read.
            Some(Err(error)) if error.kind() == io::ErrorKind::InvalidInput => {}
            Some(read) => return read.map(|()| bytes),
            None => {}
        }

        self.file.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    fn write_all_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(buf, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn allocate(&self, offset: u64, len: u64) -> io::Result<()> {
        use rustix::io::Errno;
        match self.fallocate(FallocateFlags::empty(), offset, len) {
            Err(Errno::OPNOTSUPP | Errno::NOSYS) if self.len()? < offset + len => self.set_len(offset + len),
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
            done => Ok(done?),
        }
    }

    fn zero_range(&self, offset: u64, len: u64) -> io::Result<()> {
        // A call that fails halfway uses up the remaining space, which another writer may need at that moment. So
        // check the free space first.
        let needed_bytes = (offset + len).saturating_sub(self.file.metadata()?.blocks() * STAT_BLOCK_BYTES);
        if rustix::fs::fstatvfs(&self.file)
            .ok()
            .and_then(unused_bytes)
            .is_some_and(|unused| unused < needed_bytes)
        {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(self.fallocate(FallocateFlags::ZERO_RANGE | FallocateFlags::KEEP_SIZE, offset, len)?)
    }

    fn reserve(&self, offset: u64, len: u64) -> io::Result<()> {
        use rustix::io::Errno;
        match self.fallocate(FallocateFlags::KEEP_SIZE, offset, len) {
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
            done => Ok(done?),
        }
    }

    fn discard(&self, offset: u64, len: u64) {
        // After a failure, the blocks stay until the file is deleted.
        let _ = self.fallocate(FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, len);
    }

    fn usage(&self) -> Usage {
        let space = rustix::fs::fstatvfs(&self.file).ok().filter(|space| space.f_blocks > 0);
        Usage {
            allocated: self.file.metadata().map_or(0, |file| file.blocks() * STAT_BLOCK_BYTES),
            capacity: space.as_ref().map_or(u64::MAX, |space| space.f_blocks.saturating_mul(space.f_frsize)),
            free: space.and_then(free_bytes).unwrap_or(u64::MAX),
        }
    }

    fn lock(&self) -> io::Result<()> {
        rustix::fs::flock(&self.file, rustix::fs::FlockOperation::NonBlockingLockExclusive)?;
        Ok(())
    }

    fn lock_shared(&self) -> io::Result<()> {
        rustix::fs::flock(&self.file, rustix::fs::FlockOperation::NonBlockingLockShared)?;
        Ok(())
    }

    fn fd(&self) -> Option<BorrowedFd<'_>> {
        Some(self.file.as_fd())
    }
}

/// Whether a read has failed because the device cannot return a sector. The page cache reports that as EIO. A direct
/// read passes on the block layer's code for a medium error, or for a failed integrity check.
pub fn is_bad_sector(error: &io::Error) -> bool {
    use rustix::io::Errno;
    matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::NODATA | Errno::ILSEQ))
}

/// Passes over the failed sync of a directory that the user has chosen, if that directory cannot be synced at all.
/// The process may lack read access to it, and some network file systems cannot sync directories.
pub fn ignore_unsyncable(error: io::Error) -> io::Result<()> {
    match error.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidInput => Ok(()),
        _ => Err(error),
    }
}

/// Creates a directory and its missing parents, from the top down. Syncing a directory covers its entries but not its
/// own name (fsync(2)), so the parent of each new directory is synced.
fn create_directories(
    dir: &Path,
    create: &dyn Fn(&Path) -> io::Result<()>,
    sync: &dyn Fn(&Path) -> io::Result<()>,
) -> io::Result<()> {
    if dir.as_os_str().is_empty() {
        return Ok(());
    }

    let parent =
        dir.parent().map(|parent| if parent.as_os_str().is_empty() { Path::new(".") } else { parent });
    let created = match (create(dir), parent) {
        (Err(error), Some(parent)) if error.kind() == io::ErrorKind::NotFound => {
            create_directories(parent, create, sync)?;
            create(dir)
        }
        (created, _) => created,
    };

    match (created, parent) {
        (Err(_), _) if dir.is_dir() => Ok(()),
        (Ok(()), Some(parent)) => sync(parent).or_else(ignore_unsyncable),
        (created, _) => created,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use trilith_testkit::TempDir;

    use super::*;

    thread_local! {
        /// How many more calls of fallocate on this thread fail with EINTR.
        static INTERRUPTIONS: Cell<u32> = const { Cell::new(0) };
    }

    #[test]
    fn an_interrupted_allocation_is_retried() {
        let dir = TempDir::new("disk-interrupted");
        let path = dir.join("file");
        let mut file = RealFile::new(fs::File::create_new(&path).unwrap());
        fs::remove_file(&path).unwrap();
        file.fallocate = |file, how, at, len| match INTERRUPTIONS.get().checked_sub(1) {
            Some(left) => {
                INTERRUPTIONS.set(left);
                Err(rustix::io::Errno::INTR)
            }
            None => rustix::fs::fallocate(file, how, at, len),
        };
        INTERRUPTIONS.set(2);
        file.allocate(0, 8192).unwrap();
        assert_eq!((file.len().unwrap(), INTERRUPTIONS.replace(2)), (8192, 0));
        // Not every file system supports zeroing a range.
        assert!(file.zero_range(0, 8192).map_or_else(|e| e.kind() == io::ErrorKind::Unsupported, |()| true));
        assert_eq!(INTERRUPTIONS.get(), 0);
    }

    /// procfs reports no size either, and needs no right to mount.
    #[test]
    fn a_file_system_without_a_size_is_not_full() {
        let mut file = RealFile::new(fs::File::open("/proc/self/status").unwrap());
        file.fallocate = |_, _, _, _| Ok(());
        file.zero_range(0, 8192).unwrap();
    }

    #[test]
    fn the_parent_of_a_new_directory_is_synced() {
        let base = TempDir::new("disk-directories");
        let synced = RefCell::new(Vec::new());
        let create = |dir: &Path| {
            create_directories(dir, &|dir| fs::create_dir(dir), &|dir| {
                synced.borrow_mut().push(dir.to_owned());
                Err(io::ErrorKind::PermissionDenied.into())
            })
        };
        create(&base.join("a/b/c")).unwrap();
        assert_eq!(synced.take(), [base.to_path_buf(), base.join("a"), base.join("a/b")]);
        create(&base.join("a/b/c")).unwrap();
        assert!(synced.take().is_empty(), "nothing is new");
        fs::write(base.join("file"), "").unwrap();
        assert!(create(&base.join("file")).is_err() && create(&base.join("file/a")).is_err());
        let broken =
            create_directories(&base.join("d"), &|dir| fs::create_dir(dir), &|_| Err(io::Error::other("x")));
        assert!(broken.is_err(), "a failed directory sync is an error");
        RealDisk.create_dir_all(&base.join("e/f")).unwrap();
        assert!(base.join("e/f").is_dir());
    }

    #[test]
    fn a_read_that_fails_in_the_page_cache_is_repeated_on_the_device() {
        let dir = TempDir::new("disk-folio");
        let content: Vec<u8> = (0..251).cycle().take(2 * ALIGNMENT + 100).collect();
        fs::write(dir.join("file"), &content).unwrap();
        let intact = RealFile::new(fs::File::open(dir.join("file")).unwrap());

        // The lowest addresses of a process are not mapped, so each of these reads fails with EIO.
        let file = RealFile::new(fs::File::open("/proc/self/mem").unwrap());
        file.direct.set(intact.open_direct().or(Some(intact.file))).unwrap();

        for range in [0..ALIGNMENT, 7..ALIGNMENT + 1, ALIGNMENT + 3..content.len()] {
            let mut bytes = vec![0; range.len()];
            file.read_exact_at(&mut bytes, range.start as u64).unwrap();
            assert_eq!(bytes, content[range]);
        }
        assert!(is_bad_sector(&file.read_exact_at(&mut [0; 101], 2 * ALIGNMENT as u64).unwrap_err()));
    }

    #[test]
    fn direct_reads_see_the_latest_write() {
        let dir = TempDir::new("disk-medium");
        let path = dir.join("file");
        let file = RealDisk.open(&path, Open::OpenOrCreate).unwrap();
        // Direct reads must not depend on the path.
        fs::remove_file(&path).unwrap();
        for n in 1..5u8 {
            file.write_all_at(&[n; 3 * ALIGNMENT], 0).unwrap();
            assert_eq!(file.read_direct_at(ALIGNMENT as u64, ALIGNMENT).unwrap()[..], [n; ALIGNMENT]);
        }
        let past_end = file.read_direct_at(2 * ALIGNMENT as u64, 2 * ALIGNMENT).unwrap_err();
        assert_eq!(past_end.kind(), io::ErrorKind::UnexpectedEof);
    }
}
