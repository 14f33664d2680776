//! Receives a snapshot: decodes its raft message, saves its database file, and has the core install it.
//!
//! The file gets its final name only when it is complete. If a transfer is interrupted and the sender can resume, the
//! partial file is kept for a while, even across a restart. At most one is kept. Others are removed, at the latest on
//! the next start.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use http::StatusCode;
use hyper::body::Incoming;
use prometheus::Histogram;
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until, timeout};
use trilith_disk::{Disk, Open};
use trilith_member::core::{RECEIVED_DB_SUFFIX, stored_snapshot};
use trilith_net::http::client::next_data;
use trilith_process::worker;
use trilith_proto::raftpb::{Message, MessageType};

use super::codec::decode_message;
use super::link::Link;
use super::reply::Refusal;
use super::snapshot::{ResumePoint, metadata_index};

/// etcd's size limit for the raft message before the database.
const MESSAGE_BYTES_MAX: u64 = 64 << 20;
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
pub(super) struct PartialFile {
    index: u64,
    from: u64,
    path: PathBuf,
    bytes: u64,
    /// `None` until it is computed, for a file from an earlier process.
    crc: Option<u32>,
    since: Instant,
}

/// The one partial file that can be resumed. Locked during the transfer.
pub(super) type ResumeSlot = Arc<Mutex<Option<PartialFile>>>;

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
pub(super) fn clean(disk: &dyn Disk, dir: &Path) -> io::Result<Option<PartialFile>> {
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

/// Periodically removes a partial file that was not resumed in time. Never returns.
pub(super) async fn expire_partial_file(link: Arc<Link>) {
    loop {
        sleep_until(Instant::now() + PARTIAL_RETENTION / 4).await;
        let Ok(mut resumable) = link.resumable.clone().try_lock_owned() else { continue };
        if resumable.as_ref().is_some_and(|partial| partial.since.elapsed() >= PARTIAL_RETENTION) {
            let disk = link.options.disk.clone();
            let removed =
                spawn_blocking(move || resumable.take().map_or(Ok(()), |partial| disk.remove(&partial.path)));
            if let Ok(Err(error)) = removed.await {
                log::warn!(error:% = error; "failed to remove an incomplete snapshot");
            }
        }
    }
}

fn busy() -> Refusal {
    Refusal::new(StatusCode::SERVICE_UNAVAILABLE, "a snapshot is being received")
}

/// Returns where member `from` can resume the snapshot at `index`.
pub(super) async fn resume_point(link: &Link, index: u64, from: u64) -> Result<ResumePoint, Refusal> {
    let mut resumable = link.resumable.clone().try_lock_owned().map_err(|_| busy())?;
    let disk = link.options.disk.clone();
    let read = worker::spawn(move || {
        let partial = resumable.as_mut().filter(|partial| (partial.index, partial.from) == (index, from));
        partial?.resume_point(disk.as_ref()).ok()
    });
    let missing = || Refusal::new(StatusCode::NOT_FOUND, "no partial file exists for this snapshot");
    read.await.ok().flatten().ok_or_else(missing)
}

/// Receives a snapshot, and returns only after the core has built a store from it. The sender keeps the log after the
/// snapshot until then; etcd discards it 30 seconds later. `offset` is set by a sender that can resume: the body
/// continues the database from there.
pub(super) async fn receive(
    link: &Arc<Link>,
    mut body: Incoming,
    offset: Option<u64>,
) -> Result<(), Refusal> {
    let permit = link.receiving.try_acquire();
    let _permit = permit.map_err(|_| {
        let text = "failed to save KV snapshot (too many incoming snapshots)";
        Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    })?;
    let (message, rest) = read_message(link, &mut body).await.map_err(|why| {
        Refusal::new(StatusCode::BAD_REQUEST, format!("failed to decode raft message ({why})"))
    })?;
    if message.r#type() != MessageType::MsgSnap {
        return Err(Refusal::new(StatusCode::BAD_REQUEST, "wrong raft message type"));
    }
    link.check(&message).map_err(|error| not_processed(&error))?;
    let index = metadata_index(&message);
    let from = format!("{:x}", message.from());
    // Wait for a running install. A sender that lost its connection during one would resend everything needlessly.
    drop(link.installing.lock().await);
    log::info!("remote-peer-id" = from.as_str(), "snapshot-index" = index; "receiving database snapshot");
    let path = stored_snapshot(&link.options.snap_dir, index);
    let metrics = &link.options.metrics;
    let transfer = metrics.receives_snapshot(message.from());
    let timer = metrics.received_snapshots.start_timer();
    let receiving = FileWriter::begin(link, index, message.from(), offset)?;
    let bytes = save(link, receiving, path, rest, body).await.map_err(|error| {
        let text = format!("failed to save KV snapshot ({error})");
        log::warn!("remote-snapshot-sender-id" = from.as_str(), "incoming-snapshot-index" = index, error:%;
            "failed to save incoming database snapshot");
        Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    })?;
    log::info!("remote-peer-id" = from.as_str(), "snapshot-index" = index, bytes;
        "received and saved database snapshot");
    timer.observe_duration();
    transfer.arrived();
    let installing = link.installing.clone().lock_owned().await;
    let installed = link.sink.install_snapshot(message);
    // A separate task holds the lock until the core is done, even if the sender disconnects.
    let installed = tokio::spawn(async move {
        let _installing = installing;
        installed.await
    });
    installed.await.map_err(|error| not_processed(&error))?.map_err(|error| not_processed(&error))
}

fn not_processed(error: &dyn std::error::Error) -> Refusal {
    let text = format!("failed to process raft message ({error})");
    Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, text)
}

/// Reads the raft message at the start of the body. Also returns the bytes read beyond it.
async fn read_message(link: &Link, body: &mut Incoming) -> Result<(Message, Bytes), String> {
    let mut read = BytesMut::new();
    loop {
        if let Some(head) = read.first_chunk::<8>() {
            let len = u64::from_be_bytes(*head);
            if len > MESSAGE_BYTES_MAX {
                return Err(format!("a message of {len} bytes is longer than {MESSAGE_BYTES_MAX}"));
            }
            if read.len() as u64 - 8 >= len {
                read.advance(8);
                let message = decode_message(read.split_to(len as usize).freeze());
                return Ok((message.map_err(|error| error.to_string())?, read.freeze()));
            }
        }
        match next_chunk(link, body).await.map_err(|error| error.to_string())? {
            Some(data) => read.extend_from_slice(&data),
            None => return Err("unexpected EOF".to_owned()),
        }
    }
}

async fn next_chunk(link: &Link, body: &mut Incoming) -> io::Result<Option<Bytes>> {
    match timeout(link.options.read_timeout, next_data(body)).await {
        Ok(data) => data.map_err(io::Error::other),
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    }
}

/// The next bytes to write. `None` marks the end of a complete database.
type Chunk = Option<Bytes>;

async fn save(
    link: &Link,
    receiving: FileWriter,
    path: PathBuf,
    first: Bytes,
    mut body: Incoming,
) -> io::Result<u64> {
    let (to_write, chunks) = mpsc::channel::<Chunk>(WRITE_QUEUE_CHUNKS);
    let disk = link.options.disk.clone();
    let writing = worker::spawn(move || receiving.write(disk.as_ref(), &path, chunks));
    let mut read_error = None;
    let mut next = Some(first);
    // A failed send means that the writer has failed. Closing the channel without `None` signals an interruption.
    while to_write.send(next.clone()).await.is_ok() && next.is_some() {
        match next_chunk(link, &mut body).await {
            Ok(chunk) => next = chunk,
            Err(error) => {
                read_error = Some(error);
                break;
            }
        }
    }
    drop(to_write);
    let written = writing.await.map_err(io::Error::other)?;
    read_error.map_or(written, Err)
}

/// Writes one incoming database to its file.
struct FileWriter {
    partial: PartialFile,
    /// Receives the partial file after an interruption. `None` if the transfer cannot be resumed.
    resumable: Option<OwnedMutexGuard<Option<PartialFile>>>,
    syncs: Histogram,
}

impl FileWriter {
    fn begin(link: &Link, index: u64, from: u64, offset: Option<u64>) -> Result<FileWriter, Refusal> {
        let syncs = link.options.metrics.received_snapshot_syncs.clone();
        let mut resumable = offset.and_then(|_| link.resumable.clone().try_lock_owned().ok());
        let offset = offset.unwrap_or(0);
        if offset == 0 {
            let end = match &resumable {
                Some(_) => format!("{from:016x}"),
                None => NEXT_FILE_NUMBER.fetch_add(1, Ordering::Relaxed).to_string(),
            };
            let partial = PartialFile::new(&link.options.snap_dir, index, from, &end);
            return Ok(FileWriter { partial, resumable, syncs });
        }
        let slot = resumable.as_mut().ok_or_else(busy)?;
        match slot.take() {
            Some(partial) if (partial.index, partial.from, partial.bytes) == (index, from, offset) => {
                Ok(FileWriter { partial, resumable, syncs })
            }
            other => {
                **slot = other;
                Err(Refusal::new(StatusCode::CONFLICT, "cannot resume the snapshot at this offset"))
            }
        }
    }

    /// Writes the partial file and renames it to `path`. Returns its length.
    fn write(mut self, disk: &dyn Disk, path: &Path, chunks: mpsc::Receiver<Chunk>) -> io::Result<u64> {
        let filled = self.fill(disk, path, chunks);
        match (&mut self.resumable, &filled) {
            (_, Ok(true)) => return Ok(self.partial.bytes),
            (Some(resumable), Ok(false)) if self.partial.bytes >= RESUMABLE_BYTES_MIN => {
                self.partial.since = Instant::now();
                **resumable = Some(self.partial);
            }
            // If this fails, the next start cleans up.
            _ => drop(disk.remove(&self.partial.path)),
        }
        filled.and(Err(io::ErrorKind::UnexpectedEof.into()))
    }

    /// Returns whether the database is complete.
    fn fill(&mut self, disk: &dyn Disk, path: &Path, mut chunks: mpsc::Receiver<Chunk>) -> io::Result<bool> {
        let partial = &mut self.partial;
        let file = if partial.bytes == 0 {
            // A new transfer supersedes the interrupted one.
            if let Some(older) = self.resumable.as_mut().and_then(|resumable| resumable.take()) {
                disk.remove(&older.path)?;
            }
            disk.open(&partial.path, Open::CreateNew)?
        } else {
            let file = disk.open(&partial.path, Open::Existing)?;
            file.set_len(partial.bytes)?;
            file
        };
        while let Some(chunk) = chunks.blocking_recv() {
            let Some(bytes) = chunk else {
                // The content needs no sync: only the store that is built from it outlives this process.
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
