//! Writes a store that arrives from a peer to `INDEX.snap.db`, for a raft snapshot or for a repair at startup.
//!
//! The file gets its final name only when it is complete. If a transfer is interrupted and the sender can resume, the
//! partial file is kept for a while, even across a restart. At most one is kept. Others are removed, at the latest on
//! the next start. A transfer continues a partial file only if its index, its sender and its offset all match.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::Incoming;
use prometheus::Histogram;
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until, timeout};
use trilith_disk::{Disk, Open};
use trilith_engine::{is_image, read_back};
use trilith_member::core::{RECEIVED_DB_SUFFIX, stored_snapshot};
use trilith_net::http::client::next_data;
use trilith_process::worker;

use super::ResumePoint;

/// Chunks that may wait for the disk.
const WRITE_QUEUE_CHUNKS: usize = 8;
const PARTIAL_SUFFIX: &str = ".part";
/// How long a partial file is kept. The sender gives up sooner.
const PARTIAL_RETENTION: Duration = Duration::from_secs(120);
/// A smaller partial file is not worth resuming.
const RESUMABLE_BYTES_MIN: u64 = 512 << 10;
/// The end of a partial file that a restart discards, since a power failure is most likely to have torn it.
const DISCARDED_TAIL_BYTES: u64 = 512 << 10;
/// The size of the reads that checksum a partial file.
const READ_BYTES: u64 = 512 << 10;

static NEXT_FILE_NUMBER: AtomicU64 = AtomicU64::new(0);

/// An incomplete database file.
#[derive(Debug)]
struct PartialFile {
    index: u64,
    from: u64,
    path: PathBuf,
    bytes: u64,
    /// `None` until it is computed, for a file from an earlier process.
    crc: Option<u32>,
    since: Instant,
}

impl PartialFile {
    fn new(dir: &Path, index: u64, from: u64, end: &str) -> PartialFile {
        let mut path = stored_snapshot(dir, index).into_os_string();
        path.push(format!(".{end}{PARTIAL_SUFFIX}"));
        PartialFile { index, from, path: path.into(), bytes: 0, crc: Some(0), since: Instant::now() }
    }

    /// Recovers a resumable file from an earlier process. The checksum later reveals bytes lost in a power failure.
    fn recover(disk: &dyn Disk, path: &Path) -> Option<PartialFile> {
        let name = path.file_name()?.to_str()?.strip_suffix(PARTIAL_SUFFIX)?;
        let (index, from) = name.split_once(RECEIVED_DB_SUFFIX)?;
        let number = |text| u64::from_str_radix(text, 16).ok();
        let (index, from) =
            (number(index)?, number(from.strip_prefix('.').filter(|from| from.len() == 16)?)?);
        let bytes = disk.open(path, Open::Existing).ok()?.len().ok()?.saturating_sub(DISCARDED_TAIL_BYTES);
        let partial =
            PartialFile { index, from, path: path.to_owned(), bytes, crc: None, since: Instant::now() };
        Some(partial).filter(|partial| partial.bytes >= RESUMABLE_BYTES_MIN)
    }

    /// Returns the length and checksum, reading the file if the checksum is unknown.
    fn resume_point(&mut self, disk: &dyn Disk) -> io::Result<ResumePoint> {
        let (mut crc, mut at) = (0, 0);
        if self.crc.is_none() {
            let file = disk.open(&self.path, Open::Existing)?;
            let mut bytes = vec![0; READ_BYTES as usize];
            while at < self.bytes {
                let len = (self.bytes - at).min(READ_BYTES) as usize;
                file.read_exact_at(&mut bytes[..len], at)?;
                crc = crc32c::crc32c_append(crc, &bytes[..len]);
                at += len as u64;
            }
        }
        Ok(ResumePoint { bytes: self.bytes, crc: *self.crc.get_or_insert(crc) })
    }
}

/// Creates the directory and removes partial files, except for the newest resumable one, which it returns.
fn clean(disk: &dyn Disk, dir: &Path) -> io::Result<Option<PartialFile>> {
    disk.create_dir_all(dir)?;
    let mut resumable: Option<PartialFile> = None;
    for path in disk.list(dir)? {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if !name.ends_with(PARTIAL_SUFFIX) || !name.contains(RECEIVED_DB_SUFFIX) {
            continue;
        }
        // The listing is ordered by index, so the last file is the newest.
        let older = match PartialFile::recover(disk, &path) {
            Some(partial) => resumable.replace(partial).map(|older| older.path),
            None => Some(path),
        };
        older.map_or(Ok(()), |path| disk.remove(&path))?;
    }
    Ok(resumable)
}

/// Why a transfer cannot continue a partial file.
#[derive(Debug, thiserror::Error)]
pub(in crate::peer) enum ResumeError {
    #[error("a snapshot is being received")]
    Busy,
    #[error("no partial file exists for this snapshot")]
    Missing,
    #[error("cannot resume the snapshot at this offset")]
    WrongOffset,
}

/// Why a store was not saved.
#[derive(Debug, thiserror::Error)]
pub(in crate::peer) enum SaveError {
    /// The connection broke or stalled. The transfer may be resumable.
    #[error(transparent)]
    Interrupted(io::Error),
    #[error(transparent)]
    Disk(io::Error),
}

/// Receives stores into one directory, and keeps the partial file of an interrupted transfer.
pub(in crate::peer) struct StoreReceiver {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// How long a sender may take for the next chunk.
    read_timeout: Duration,
    syncs: Histogram,
    /// The one partial file that can be resumed. Locked during the transfer.
    resumable: Arc<Mutex<Option<PartialFile>>>,
}

impl StoreReceiver {
    /// Creates the directory, and removes the partial files that cannot be resumed. `syncs` times the directory syncs.
    pub(in crate::peer) fn open(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        read_timeout: Duration,
        syncs: Histogram,
    ) -> StoreReceiver {
        let resumable = clean(disk.as_ref(), &dir).unwrap_or_else(|error| {
            log::warn!(error:% = error; "failed to remove old files from the snapshot directory");
            None
        });
        StoreReceiver { disk, dir, read_timeout, syncs, resumable: Arc::new(Mutex::new(resumable)) }
    }

    /// Periodically removes a partial file that was not resumed in time. Never returns.
    pub(in crate::peer) async fn expire_partial_files(&self) {
        loop {
            sleep_until(Instant::now() + PARTIAL_RETENTION / 4).await;
            self.remove_partial_file(PARTIAL_RETENTION).await;
        }
    }

    /// Removes the partial file if no transfer has used it for `min_age`.
    pub(in crate::peer) async fn remove_partial_file(&self, min_age: Duration) {
        let Ok(mut resumable) = self.resumable.clone().try_lock_owned() else { return };
        if resumable.as_ref().is_some_and(|partial| partial.since.elapsed() >= min_age) {
            let disk = self.disk.clone();
            let removed =
                spawn_blocking(move || resumable.take().map_or(Ok(()), |partial| disk.remove(&partial.path)));
            if let Ok(Err(error)) = removed.await {
                log::warn!(error:% = error; "failed to remove an incomplete snapshot");
            }
        }
    }

    /// Returns where member `from` can resume the store at `index`.
    pub(in crate::peer) async fn resume_point(
        &self,
        index: u64,
        from: u64,
    ) -> Result<ResumePoint, ResumeError> {
        let mut resumable = self.resumable.clone().try_lock_owned().map_err(|_| ResumeError::Busy)?;
        let disk = self.disk.clone();
        let read = worker::spawn(move || {
            let partial = resumable.as_mut().filter(|partial| (partial.index, partial.from) == (index, from));
            partial?.resume_point(disk.as_ref()).ok()
        });
        read.await.ok().flatten().ok_or(ResumeError::Missing)
    }

    /// Begins to receive the store at `index`. `offset` is where its bytes begin, or `None` for a sender that cannot
    /// resume.
    pub(in crate::peer) fn begin(
        &self,
        index: u64,
        from: u64,
        offset: Option<u64>,
    ) -> Result<FileWriter, ResumeError> {
        let (path, syncs) = (stored_snapshot(&self.dir, index), self.syncs.clone());
        let mut resumable = offset.and_then(|_| self.resumable.clone().try_lock_owned().ok());
        let offset = offset.unwrap_or(0);

        if offset == 0 {
            // After a restart, only a name with the sender's id counts as resumable.
            let end = match &resumable {
                Some(_) => format!("{from:016x}"),
                None => NEXT_FILE_NUMBER.fetch_add(1, Ordering::Relaxed).to_string(),
            };
            let partial = PartialFile::new(&self.dir, index, from, &end);
            return Ok(FileWriter { partial, path, resumable, syncs });
        }

        let slot = resumable.as_mut().ok_or(ResumeError::Busy)?;
        let partial =
            slot.take_if(|partial| (partial.index, partial.from, partial.bytes) == (index, from, offset));
        Ok(FileWriter { partial: partial.ok_or(ResumeError::WrongOffset)?, path, resumable, syncs })
    }

    /// Reads the next bytes of a body within the read timeout. `None` at its end.
    pub(in crate::peer) async fn next_chunk(&self, body: &mut Incoming) -> io::Result<Option<Bytes>> {
        match timeout(self.read_timeout, next_data(body)).await {
            Ok(data) => data.map_err(io::Error::other),
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        }
    }

    /// Writes `first` and the rest of `body` on a worker thread. Returns the length of the complete file.
    pub(in crate::peer) async fn save(
        &self,
        writer: FileWriter,
        first: Bytes,
        mut body: Incoming,
    ) -> Result<u64, SaveError> {
        let (to_write, chunks) = mpsc::channel::<Chunk>(WRITE_QUEUE_CHUNKS);
        let disk = self.disk.clone();
        let writing = worker::spawn(move || writer.write(disk.as_ref(), chunks));

        // A failed send means that the writer has failed. Closing the channel without `None` signals an interruption.
        let mut read_error = None;
        let mut next = Some(first);
        while to_write.send(next.clone()).await.is_ok() && next.is_some() {
            match self.next_chunk(&mut body).await {
                Ok(chunk) => next = chunk,
                Err(error) => {
                    read_error = Some(SaveError::Interrupted(error));
                    break;
                }
            }
        }
        drop(to_write);

        // Wait for the writer after an interruption too, so that the caller finds the partial file.
        let written = writing.await.map_err(|error| SaveError::Disk(io::Error::other(error)))?;
        read_error.map_or(written.map_err(SaveError::Disk), Err)
    }
}

/// The next bytes to write. `None` marks the end of a complete database.
type Chunk = Option<Bytes>;

/// Writes one incoming database to its file.
pub(in crate::peer) struct FileWriter {
    partial: PartialFile,
    /// The name of the complete file.
    path: PathBuf,
    /// Receives the partial file after an interruption. `None` if the transfer cannot be resumed.
    resumable: Option<OwnedMutexGuard<Option<PartialFile>>>,
    syncs: Histogram,
}

impl FileWriter {
    /// Writes the partial file and renames it to `path`. Returns its length.
    fn write(mut self, disk: &dyn Disk, chunks: mpsc::Receiver<Chunk>) -> io::Result<u64> {
        let filled = self.fill(disk, chunks);
        match (&mut self.resumable, &filled) {
            (_, Ok(true)) => return Ok(self.partial.bytes),
            (Some(resumable), Ok(false)) if self.partial.bytes >= RESUMABLE_BYTES_MIN => {
                self.partial.since = Instant::now();
                let older = resumable.replace(self.partial);
                assert!(older.is_none(), "a transfer has continued or removed the previous partial file");
            }
            // If this fails, the next start cleans up.
            _ => drop(disk.remove(&self.partial.path)),
        }
        filled.and(Err(io::ErrorKind::UnexpectedEof.into()))
    }

    /// Returns whether the database is complete.
    fn fill(&mut self, disk: &dyn Disk, mut chunks: mpsc::Receiver<Chunk>) -> io::Result<bool> {
        let (partial, path) = (&mut self.partial, &self.path);
        let file = if partial.bytes == 0 {
            // A new transfer supersedes the interrupted one.
            if let Some(older) = self.resumable.as_mut().and_then(|resumable| resumable.take()) {
                disk.remove(&older.path)?;
            }
            disk.open(&partial.path, Open::CreateNew)?
        } else {
            let file = disk.open(&partial.path, Open::Existing)?;
            // After a restart, the file is longer than the prefix that the sender has confirmed.
            file.set_len(partial.bytes)?;
            file
        };

        while let Some(chunk) = chunks.blocking_recv() {
            let Some(bytes) = chunk else {
                // An image has checksums, and needs no sync: only the store that is built from it outlives this
                // process. In etcd's database, nothing would reveal a lost write.
                if !is_image(disk, &partial.path)? {
                    let ResumePoint { bytes, crc } = partial.resume_point(disk)?;
                    read_back::file(file.as_ref(), bytes, crc)?;
                }
                disk.rename(&partial.path, path)?;
                trilith_failpoint::hit("snapDBRenameBeforeDirSync");
                if let Some(text) = trilith_failpoint::hit("snapDBDirSyncError") {
                    return Err(io::Error::other(text));
                }
                let dir = path.parent().unwrap_or(Path::new("."));
                self.syncs.observe_closure_duration(|| disk.sync_dir(dir))?;
                return Ok(true);
            };

            file.write_all_at(&bytes, partial.bytes)?;
            partial.bytes += bytes.len() as u64;
            partial.crc = partial.crc.map(|crc| crc32c::crc32c_append(crc, &bytes));
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use prometheus::HistogramOpts;
    use trilith_disk::sim::{SimDisk, WriteFault};

    use super::*;

    /// Receives three chunks that are no image. Returns the names in the directory.
    fn receive(disk: &SimDisk) -> (io::Result<u64>, Vec<PathBuf>) {
        let syncs = Histogram::with_opts(HistogramOpts::new("syncs", "syncs")).unwrap();
        let receiver = StoreReceiver::open(Arc::new(disk.clone()), "snap".into(), Duration::ZERO, syncs);
        let (to_write, chunks) = mpsc::channel(WRITE_QUEUE_CHUNKS);
        for byte in 1..=3 {
            to_write.try_send(Some(vec![byte; 5000].into())).unwrap();
        }
        to_write.try_send(None).unwrap();

        let written = receiver.begin(7, 1, None).unwrap().write(disk, chunks);
        (written, disk.list(Path::new("snap")).unwrap())
    }

    #[test]
    fn a_database_of_etcd_with_a_lost_write_is_discarded() {
        let (written, names) = receive(&SimDisk::new());
        assert_eq!((written.unwrap(), names), (15_000, vec![stored_snapshot(Path::new("snap"), 7)]));

        for write in 0..3 {
            let disk = SimDisk::new();
            disk.spoil_write(write, WriteFault::Lost);
            let (written, names) = receive(&disk);
            assert!(written.is_err() && names.is_empty(), "write {write}: {written:?}, {names:?}");
        }
    }
}
