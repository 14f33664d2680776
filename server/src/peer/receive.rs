//! A snapshot that comes in: its message, and its database as a file beside the store.
//!
//! The file has its name only once all of it is durable. When it breaks off, what came is kept for a while if its sender says
//! that it can go on there, also over a restart; one such part at most. Any other is removed, at the latest by the next start.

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
use trilith_disk::{Disk, Open, STEP_MAX};
use trilith_member::core::{STORED, stored_snapshot};
use trilith_proto::raftpb::{Message, MessageType};

use super::client::next_data;
use super::codec::decode_message;
use super::link::Link;
use super::reply::Refusal;
use super::snapshot::{Held, metadata_index};
use crate::background;

/// N1: of the message, in bytes.
const MESSAGE_MAX: u64 = 64 << 20;
/// Pieces that may wait for the disk.
const AHEAD: usize = 8;
const PART: &str = ".part";
/// What came of a snapshot that broke off is kept for so long; its sender asks for less.
const KEEP: Duration = Duration::from_secs(120);
/// Less than that is not worth it, nor is the last of it sure to be durable.
const KEEP_MIN: u64 = STEP_MAX;

static NEXT: AtomicU64 = AtomicU64::new(0);

/// The beginning of a database, in a file of its own.
#[derive(Debug)]
pub(super) struct Part {
    index: u64,
    from: u64,
    path: PathBuf,
    bytes: u64,
    /// None: an earlier process received it, and nobody has asked since.
    crc: Option<u32>,
    since: Instant,
}

/// What broke off and its sender may go on with: one at most. Locked while it grows.
pub(super) type Kept = Arc<Mutex<Option<Part>>>;

impl Part {
    fn new(dir: &Path, index: u64, from: u64, end: &str) -> Part {
        let mut path = stored_snapshot(dir, index).into_os_string();
        path.push(format!(".{end}{PART}"));
        Part { index, from, path: path.into(), bytes: 0, crc: Some(0), since: Instant::now() }
    }

    /// What an earlier process left, if it can be gone on with. Bytes that a power cut has lost are noticed by their sum.
    fn found(disk: &dyn Disk, path: &Path) -> Option<Part> {
        let name = path.file_name()?.to_str()?.strip_suffix(PART)?;
        let (index, from) = name.split_once(STORED)?;
        let number = |text| u64::from_str_radix(text, 16).ok();
        let (index, from) =
            (number(index)?, number(from.strip_prefix('.').filter(|from| from.len() == 16)?)?);
        let bytes = disk.open(path, Open::Existing).ok()?.len().ok()?.saturating_sub(STEP_MAX);
        let part = Part { index, from, path: path.to_owned(), bytes, crc: None, since: Instant::now() };
        Some(part).filter(|part| part.bytes >= KEEP_MIN)
    }

    /// Reads what there is, unless its sum is known.
    fn held(&mut self, disk: &dyn Disk) -> io::Result<Held> {
        let (mut crc, mut at) = (0, 0);
        if self.crc.is_none() {
            let file = disk.open(&self.path, Open::Existing)?;
            let mut bytes = vec![0; STEP_MAX as usize];
            while at < self.bytes {
                let len = (self.bytes - at).min(STEP_MAX) as usize;
                file.read_exact_at(&mut bytes[..len], at)?;
                crc = crc32c::crc32c_append(crc, &bytes[..len]);
                at += len as u64;
            }
        }
        Ok(Held { bytes: self.bytes, crc: *self.crc.get_or_insert(crc) })
    }
}

/// Makes the folder, and removes from it what an earlier process did not receive to the end, but for what its sender may go
/// on with.
pub(super) fn clean(disk: &dyn Disk, dir: &Path) -> io::Result<Option<Part>> {
    disk.create_dir_all(dir)?;
    let mut kept: Option<Part> = None;
    for path in disk.list(dir)? {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if !name.ends_with(PART) || !name.contains(STORED) {
            continue;
        }
        // They come in the order of their indexes: the last is the newest.
        let older = match Part::found(disk, &path) {
            Some(part) => kept.replace(part).map(|older| older.path),
            None => Some(path),
        };
        older.map_or(Ok(()), |path| disk.remove(&path))?;
    }
    Ok(kept)
}

/// Forgets what nobody has come back for. Never ends.
pub(super) async fn forget_in_time(link: Arc<Link>) {
    loop {
        sleep_until(Instant::now() + KEEP / 4).await;
        let Ok(mut kept) = link.kept.clone().try_lock_owned() else { continue };
        if kept.as_ref().is_some_and(|part| part.since.elapsed() >= KEEP) {
            let disk = link.disk();
            let removed = spawn_blocking(move || kept.take().map_or(Ok(()), |part| disk.remove(&part.path)));
            if let Ok(Err(error)) = removed.await {
                log::warn!(error:% = error; "failed to remove an incomplete snapshot");
            }
        }
    }
}

fn busy() -> Refusal {
    Refusal::new(StatusCode::SERVICE_UNAVAILABLE, "a snapshot is being received")
}

/// What is here of a snapshot from that member.
pub(super) async fn held(link: &Link, index: u64, from: u64) -> Result<Held, Refusal> {
    let mut kept = link.kept.clone().try_lock_owned().map_err(|_| busy())?;
    let disk = link.disk();
    let read = background::spawn(move || {
        let part = kept.as_mut().filter(|part| (part.index, part.from) == (index, from));
        part?.held(disk.as_ref()).ok()
    });
    let missing = || Refusal::new(StatusCode::NOT_FOUND, "nothing is held of this snapshot");
    read.await.ok().flatten().ok_or_else(missing)
}

/// N4: takes the body of a request; the core has made a store of it when it answers Ok. The sender keeps the log that follows
/// the snapshot until then, and an etcd for only 30 seconds longer. `offset`: from there on the database is in the body, of a
/// sender that can begin there.
pub(super) async fn receive(
    link: &Arc<Link>,
    mut body: Incoming,
    offset: Option<u64>,
) -> Result<(), Refusal> {
    let permit = link.receiving.try_acquire();
    let _permit = permit.map_err(|_| {
        let text = "failed to save KV snapshot (too many snapshots come in)";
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
    // The core takes one at a time. A sender whose connection broke meanwhile comes back, and would send it all in vain.
    drop(link.installing.lock().await);
    log::info!("remote-peer-id" = from.as_str(), "snapshot-index" = index; "receiving database snapshot");
    let path = stored_snapshot(&link.options.snap_dir, index);
    let metrics = &link.options.metrics;
    let transfer = metrics.receives_snapshot(message.from());
    let timer = metrics.received_snapshots.start_timer();
    let receiving = Receiving::begin(link, index, message.from(), offset)?;
    let bytes = save(link, receiving, path, rest, body).await.map_err(|error| {
        let text = format!("failed to save KV snapshot ({error})");
        log::warn!("remote-peer-id" = from.as_str(), "snapshot-index" = index; "{text}");
        Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    })?;
    log::info!("remote-peer-id" = from.as_str(), "snapshot-index" = index, bytes;
        "received and saved database snapshot");
    timer.observe_duration();
    transfer.arrived();
    let installing = link.installing.clone().lock_owned().await;
    let installed = link.sink.install_snapshot(message);
    // Ends with the core's work, and not with the sender's connection.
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

/// The message at the beginning of the body, and what came with it of the rest.
async fn read_message(link: &Link, body: &mut Incoming) -> Result<(Message, Bytes), String> {
    let mut read = BytesMut::new();
    loop {
        if let Some(head) = read.first_chunk::<8>() {
            let len = u64::from_be_bytes(*head);
            if len > MESSAGE_MAX {
                return Err(format!("a message of {len} bytes is longer than {MESSAGE_MAX}"));
            }
            if read.len() as u64 - 8 >= len {
                read.advance(8);
                let message = decode_message(read.split_to(len as usize).freeze());
                return Ok((message.map_err(|error| error.to_string())?, read.freeze()));
            }
        }
        match next_piece(link, body).await.map_err(|error| error.to_string())? {
            Some(data) => read.extend_from_slice(&data),
            None => return Err("unexpected EOF".to_owned()),
        }
    }
}

async fn next_piece(link: &Link, body: &mut Incoming) -> io::Result<Option<Bytes>> {
    match timeout(link.options.read_timeout, next_data(body)).await {
        Ok(data) => data.map_err(io::Error::other),
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    }
}

/// What is written next; None after the last byte.
type Piece = Option<Bytes>;

async fn save(
    link: &Link,
    receiving: Receiving,
    path: PathBuf,
    first: Bytes,
    mut body: Incoming,
) -> io::Result<u64> {
    let (to_write, pieces) = mpsc::channel::<Piece>(AHEAD);
    let disk = link.disk();
    let writing =
        background::spawn_if(link.sink.serves(), move || receiving.write(disk.as_ref(), &path, pieces));
    let mut broken = None;
    let mut next = Some(first);
    // A writer that takes no more has an error to tell. One that is not told of the end knows that it was cut off.
    while to_write.send(next.clone()).await.is_ok() && next.is_some() {
        match next_piece(link, &mut body).await {
            Ok(piece) => next = piece,
            Err(error) => {
                broken = Some(error);
                break;
            }
        }
    }
    drop(to_write);
    let written = writing.await.map_err(io::Error::other)?;
    broken.map_or(written, Err)
}

/// A database on its way into its file.
struct Receiving {
    part: Part,
    /// Where it is kept if it breaks off; None: it is not.
    kept: Option<OwnedMutexGuard<Option<Part>>>,
    syncs: Histogram,
}

impl Receiving {
    fn begin(link: &Link, index: u64, from: u64, offset: Option<u64>) -> Result<Receiving, Refusal> {
        let syncs = link.options.metrics.received_snapshot_syncs.clone();
        let mut kept = offset.and_then(|_| link.kept.clone().try_lock_owned().ok());
        let offset = offset.unwrap_or(0);
        if offset == 0 {
            let end = match &kept {
                Some(_) => format!("{from:016x}"),
                None => NEXT.fetch_add(1, Ordering::Relaxed).to_string(),
            };
            let part = Part::new(&link.options.snap_dir, index, from, &end);
            return Ok(Receiving { part, kept, syncs });
        }
        let slot = kept.as_mut().ok_or_else(busy)?;
        match slot.take() {
            Some(part) if (part.index, part.from, part.bytes) == (index, from, offset) => {
                Ok(Receiving { part, kept, syncs })
            }
            other => {
                **slot = other;
                Err(Refusal::new(StatusCode::CONFLICT, "no such part of the snapshot is held"))
            }
        }
    }

    /// Writes the file under a name of its own, and gives it its own name in the end; its bytes.
    fn write(mut self, disk: &dyn Disk, path: &Path, pieces: mpsc::Receiver<Piece>) -> io::Result<u64> {
        let filled = self.fill(disk, path, pieces);
        match (&mut self.kept, &filled) {
            (_, Ok(true)) => return Ok(self.part.bytes),
            (Some(kept), Ok(false)) if self.part.bytes >= KEEP_MIN => {
                self.part.since = Instant::now();
                **kept = Some(self.part);
            }
            // The next start removes what stays.
            _ => drop(disk.remove(&self.part.path)),
        }
        filled.and(Err(io::ErrorKind::UnexpectedEof.into()))
    }

    /// Whether all of it came.
    fn fill(&mut self, disk: &dyn Disk, path: &Path, mut pieces: mpsc::Receiver<Piece>) -> io::Result<bool> {
        let part = &mut self.part;
        let file = if part.bytes == 0 {
            // Nobody comes back for the one before.
            if let Some(older) = self.kept.as_mut().and_then(|kept| kept.take()) {
                disk.remove(&older.path)?;
            }
            disk.open(&part.path, Open::CreateNew)?
        } else {
            let file = disk.open(&part.path, Open::Existing)?;
            file.set_len(part.bytes)?;
            file
        };
        while let Some(piece) = pieces.blocking_recv() {
            let Some(bytes) = piece else {
                self.syncs.observe_closure_duration(|| file.sync_data())?;
                disk.rename(&part.path, path)?;
                trilith_failpoint::hit("snapDBRenameBeforeDirSync");
                if let Some(text) = trilith_failpoint::hit("snapDBDirSyncError") {
                    return Err(io::Error::other(text));
                }
                disk.sync_dir(path.parent().unwrap_or(Path::new(".")))?;
                return Ok(true);
            };
            file.write_all_at(&bytes, part.bytes)?;
            part.bytes += bytes.len() as u64;
            part.crc = part.crc.map(|crc| crc32c::crc32c_append(crc, &bytes));
        }
        Ok(false)
    }
}
