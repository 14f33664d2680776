//! Creates and opens logs: chooses the I/O path, replays the segments, repairs a torn tail and starts the writer.

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use trilith_disk::{AlignedBuf, Disk, Open};

use crate::error::{WalError, io_error};
use crate::io::{BatchIo, InlineIo, Notifier, ThreadedIo};
use crate::names::{self, SegmentName};
use crate::options::{IoChoice, Options};
use crate::prepare::{Preparer, zeroing_step};
use crate::read_buffer::{CHUNK_BYTES, read_blocks};
use crate::record::{BLOCK_BYTES, Encoder, SECTOR_BYTES, encode_header};
use crate::recover::{Reader, Verdict};
use crate::segment::{NO_FRONTIER, Segment};
use crate::segment_limit;
use crate::types::{Metadata, Replay};
use crate::uring::Uring;
use crate::writer::{HardState, InitialState, RetainedSegment, Wal, batch_bytes};

/// The I/O path chosen for a log.
struct IoPath {
    io: Box<dyn BatchIo>,
    notifier: Notifier,
    direct: bool,
    simulated: bool,
}

fn choose_io_path(options: &Options, dir: &Path, simulated: bool) -> Result<IoPath, WalError> {
    let notifier = Notifier::new().map_err(io_error("create an eventfd for", dir))?;
    let fsync = options.fsync;
    let no_uring = |reason: String| WalError::NoUring { path: dir.to_owned(), reason };
    if simulated {
        if options.io == IoChoice::Uring {
            return Err(no_uring("the disk is simulated".into()));
        }
        let io = Box::new(InlineIo { fsync, written: Vec::new(), refused: Vec::new(), may_block: false });
        return Ok(IoPath { io, notifier, direct: false, simulated });
    }

    let log_dir = options.dir.display();
    let reason = if options.io == IoChoice::Sync {
        "as configured".to_owned()
    } else {
        match Uring::start(&*options.disk, dir, notifier.clone(), fsync) {
            // Even an explicit choice yields, because the member must start in order to free space.
            Ok(None) => "the disk is too full to probe io_uring; the next start tries again".to_owned(),
            Ok(Some(uring)) => {
                log::info!("write-ahead log {log_dir}: I/O path io_uring (O_DIRECT, RWF_DSYNC)");
                return Ok(IoPath { io: Box::new(uring), notifier, direct: true, simulated });
            }
            Err(reason) if options.io == IoChoice::Uring => return Err(no_uring(reason)),
            Err(reason) => reason,
        }
    };

    log::info!("write-ahead log {log_dir}: I/O path sync (pwrite, fdatasync): {reason}");
    let threaded = ThreadedIo::start(notifier.clone(), fsync).map_err(io_error("start a thread for", dir))?;
    Ok(IoPath { io: Box::new(threaded), notifier, direct: false, simulated })
}

/// Applies the log's own limit, and chooses smaller segments on a small file system. The log can reuse a segment only
/// while it writes to another one.
fn fit_segment_size(options: &Options, segment: &Segment) -> Result<Options, WalError> {
    let limit = segment_limit::read(&*options.disk, &options.dir)?;
    let wanted = options.segment_bytes.min(limit.unwrap_or(u64::MAX));

    let capacity = segment.file().usage().capacity;
    let is_small = capacity / 5 < wanted / 2;
    let segment_bytes = if is_small { capacity / 4 } else { wanted };
    Ok(Options {
        segment_bytes: segment_bytes.max(1).next_multiple_of(BLOCK_BYTES as u64),
        ..options.clone()
    })
}

fn start(
    options: Options,
    io_path: IoPath,
    segment: Segment,
    initial: InitialState,
) -> Result<Wal, WalError> {
    let IoPath { io, notifier, direct, simulated } = io_path;
    let batch_bytes = batch_bytes(options.segment_bytes);

    fill_holes(&segment);
    let segment = Arc::new(segment);
    let mut preparer = Preparer::start(&options, batch_bytes, direct, notifier.clone(), !simulated)?;
    if segment.frontier() != NO_FRONTIER {
        preparer.zero_remainder(segment.clone())?;
    }
    let notifier = (!simulated).then_some(notifier);
    Wal::start(options, io, preparer, notifier, segment, initial)
}

/// Allocates the zeros that a sparse copy has left out, before the next segment and the store take the free space.
fn fill_holes(segment: &Segment) {
    let file = segment.file();
    if let Ok(len) = file.len()
        && file.usage().allocated < len
        && let Err(e) = file.reserve(0, len)
    {
        log::warn!("cannot preallocate {}: {e}", segment.path().display());
    }
}

impl Wal {
    /// Whether the directory contains a log.
    pub fn exists(disk: &dyn Disk, dir: &Path) -> bool {
        names::list(disk, dir).is_ok_and(|names| !names.is_empty())
    }

    /// Creates a log with a crc record, the metadata and an empty snapshot marker. It is durable on return. Its
    /// segment is built under a temporary name, so creation is atomic. The directory is never renamed or replaced: it
    /// may be a mount point or a symbolic link, and may hold other files.
    pub fn create(options: Options, metadata: Metadata) -> Result<Wal, WalError> {
        let (disk, dir) = (&*options.disk, options.dir.as_path());
        if Wal::exists(disk, dir) {
            return Err(WalError::Exists { path: dir.to_owned() });
        }

        disk.create_dir_all(dir).map_err(io_error("create directory", dir))?;
        let staging = dir.join("first.new");
        let mut segment = Segment::open(disk, &staging, Open::OpenOrCreate, false)?;
        // An interrupted attempt may have left records in this file.
        segment.truncate(0)?;
        let options = fit_segment_size(&options, &segment)?;
        let io_path = choose_io_path(&options, dir, segment.file().fd().is_none())?;
        if io_path.direct {
            segment.make_direct()?;
        }

        segment.reserve(0, options.segment_bytes)?;
        let zeroed = zeroing_step(options.segment_bytes);
        segment.zero(0, zeroed, &AtomicBool::new(false))?;
        segment.set_frontier(if zeroed == options.segment_bytes { NO_FRONTIER } else { zeroed });

        let mut encoder = Encoder::default();
        // An empty walpb.Snapshot: index 0 and term 0, both written.
        let block = encode_header(&mut encoder, metadata, |e, out| e.snapshot(out, &[0x08, 0, 0x10, 0]));
        segment.write(&block, 0)?;
        if options.fsync {
            segment.sync()?;
            segment.evict(0, zeroed);
        }

        let newest = SegmentName::new(dir, 0, 0);
        disk.rename(&staging, &newest.path).map_err(io_error("rename", &staging))?;
        disk.sync_dir(dir).map_err(io_error("sync directory", dir))?;
        let segment = segment.renamed(&newest.path);

        let initial = InitialState {
            metadata,
            state: HardState::default(),
            encoder,
            last_index: 0,
            position: block.len() as u64,
            partial_block: Vec::new(),
            retained: VecDeque::new(),
            newest,
            released: VecDeque::new(),
        };
        start(options, io_path, segment, initial)
    }

    /// Opens a log for appending. Repairs a torn tail and rejects corruption (see [`WalError::Corrupt`]).
    ///
    /// `after_index` is the index of the caller's durable state, or 0. Entries up to it are skipped. Everything
    /// returned is durable, even if the previous process died before syncing it.
    pub fn open(options: Options, after_index: u64) -> Result<(Wal, Replay), WalError> {
        Wal::open_with_history(options, after_index, 0)
    }

    /// Like [`Wal::open`], but also retains the segments of up to `history` entries before `after_index`, so that they
    /// can be read back.
    pub fn open_with_history(
        options: Options,
        after_index: u64,
        history: u64,
    ) -> Result<(Wal, Replay), WalError> {
        Wal::open_durable_to(options, after_index, history, after_index)
    }

    /// Like [`Wal::open_with_history`], for a caller that knows that the entries up to `durable_index` were durable.
    /// An invalid record before that index is then damage, and not a torn tail that is cut off with all later records.
    pub fn open_durable_to(
        options: Options,
        after_index: u64,
        history: u64,
        durable_index: u64,
    ) -> Result<(Wal, Replay), WalError> {
        let (disk, dir) = (&*options.disk, options.dir.as_path());
        let mut all = names::list(disk, dir)?;
        let names = all.split_off(find_history_start(dir, &all, after_index, history)?);

        let mut reader = Reader::new(after_index, &names[0]);
        reader.durable_index = durable_index;
        let mut retained = VecDeque::new();
        let mut end = None;
        for (i, name) in names.iter().enumerate() {
            let segment = Segment::open(disk, &name.path, Open::Existing, false)?;
            let last = i + 1 == names.len();
            end = Some(reader.read(name, last, &segment)?);
            if !last {
                segment.evict(0, segment.len()?);
            }
            retained.push_back((name.clone(), segment));
        }
        let (Some(end), Some((newest, mut segment))) = (end, retained.pop_back()) else {
            return Err(WalError::Missing {
                path: dir.to_owned(),
                what: "the directory contains no log".into(),
            });
        };

        overwrite_unreadable(&segment, &end.unreadable_blocks)?;
        if end.verdict == Verdict::Repair {
            repair_torn_tail(disk, &segment, end.at, end.data_end)?;
        }
        let mut encoder = reader.encoder();
        let position = pad_last_block(&segment, end.at, &mut encoder)?;
        let partial_block = end.tail[end.tail.len() - position as usize % BLOCK_BYTES..].to_vec();
        if options.fsync {
            // After a failed sync, the page cache may hold clean pages that never reached the disk.
            let written = segment.file().rewrite(&end.tail, (end.at - end.tail.len()) as u64);
            written.map_err(io_error("write", segment.path()))?;
            segment.sync()?;
            segment.evict(0, segment.len()?);
        }
        disk.sync_dir(dir).map_err(io_error("sync directory", dir))?;

        let options = fit_segment_size(&options, &segment)?;
        let len = segment.len()?;
        let written =
            position.next_multiple_of(BLOCK_BYTES as u64).max(len / BLOCK_BYTES as u64 * BLOCK_BYTES as u64);
        segment.set_frontier(if written < options.segment_bytes { written } else { NO_FRONTIER });
        let io_path = choose_io_path(&options, dir, segment.file().fd().is_none())?;
        if io_path.direct {
            segment.make_direct()?;
        }

        let last_index = reader.last_index;
        let replay = reader.into_replay(dir)?;
        let retained =
            retained.into_iter().map(|(name, segment)| RetainedSegment { name, segment: Arc::new(segment) });
        let initial = InitialState {
            metadata: replay.metadata,
            state: HardState::from_proto(&replay.hard_state),
            encoder,
            last_index,
            position,
            partial_block,
            retained: retained.collect(),
            newest,
            released: all.into(),
        };
        Ok((start(options, io_path, segment, initial)?, replay))
    }
}

/// The highest sequence number accepted at startup. It leaves enough room that later ones cannot overflow.
const MAX_SEQ: u64 = u64::MAX - (1 << 32);

/// Like [`find_start`], but starts `history` entries earlier if the log still has them.
pub(crate) fn find_history_start(
    dir: &Path,
    names: &[SegmentName],
    after: u64,
    history: u64,
) -> Result<usize, WalError> {
    find_start(dir, names, after.saturating_sub(history)).or_else(|_| find_start(dir, names, after))
}

/// Finds the segment at which replay starts, and checks that no later one is missing.
fn find_start(dir: &Path, names: &[SegmentName], after: u64) -> Result<usize, WalError> {
    let missing = |what: String| WalError::Missing { path: dir.to_owned(), what };
    let Some(first) = names.first() else { return Err(missing("the directory contains no log".into())) };
    let Some(start) = names::replay_start(names.iter().map(|n| n.index), after) else {
        let first_index = first.index;
        return Err(missing(format!(
            "the log begins at entry {first_index}, but the store ends at entry {after}"
        )));
    };

    for pair in names[start..].windows(2) {
        if pair[0].seq.checked_add(1) != Some(pair[1].seq) {
            let (a, b) = (pair[0].path.display(), pair[1].path.display());
            return Err(missing(format!("the segments between {a} and {b} are missing")));
        }
    }
    if let Some(last) = names.last().filter(|last| last.seq > MAX_SEQ) {
        return Err(missing(format!("no segment can follow {}", last.path.display())));
    }
    Ok(start)
}

/// Writes zeros over unreadable blocks after the last record. Recovery has taken them for zeros, so a later read must
/// not find a part of a torn batch there. The write also makes the device replace the sector.
fn overwrite_unreadable(segment: &Segment, blocks: &[usize]) -> Result<(), WalError> {
    if let Some(first) = blocks.first() {
        let path = segment.path().display();
        log::warn!(
            "write-ahead log: cannot read {path} at offset {first}, after its last record; check the disk"
        );
    }
    blocks.iter().try_for_each(|at| write_zeros(segment, *at, at + BLOCK_BYTES))
}

/// Copies a torn segment to NAME.wal.broken and zeroes it from the tear on. The copy is only for diagnosis, so it is
/// skipped on a full disk.
///
/// On a copy-on-write file system even zeros need new space. If there is none, the file is truncated instead. That
/// frees space, and readers treat the end of a file like zeros.
fn repair_torn_tail(disk: &dyn Disk, segment: &Segment, from: usize, used: usize) -> Result<(), WalError> {
    let mut broken = segment.path().as_os_str().to_owned();
    broken.push(".broken");
    let broken = PathBuf::from(broken);
    match copy(disk, &broken, segment, used) {
        Err(e) if e.is_full() => {
            log::warn!("cannot keep a copy of the torn log segment, for lack of disk space: {e}");
            // The partial copy uses space that the log needs.
            let _ = disk.remove(&broken);
        }
        copied => copied?,
    }

    match write_zeros(segment, from, used) {
        Err(e) if e.is_full() => {
            let block_end = from.next_multiple_of(BLOCK_BYTES);
            segment.truncate(block_end as u64)?;
            write_zeros(segment, from, block_end)?;
        }
        written => written?,
    }
    segment.sync()
}

fn write_zeros(segment: &Segment, from: usize, to: usize) -> Result<(), WalError> {
    let zeros = vec![0; to.saturating_sub(from).min(1 << 20)];
    let mut at = from;
    while at < to {
        let len = zeros.len().min(to - at);
        segment.file().write_all_at(&zeros[..len], at as u64).map_err(io_error("write", segment.path()))?;
        at += len;
    }
    Ok(())
}

fn copy(disk: &dyn Disk, path: &Path, segment: &Segment, len: usize) -> Result<(), WalError> {
    let file = disk.open(path, Open::OpenOrCreate).map_err(io_error("open", path))?;
    file.set_len(0).map_err(io_error("truncate", path))?;
    let mut chunk = vec![0; CHUNK_BYTES.min(len)];
    for at in (0..len).step_by(CHUNK_BYTES) {
        chunk.truncate(len - at);
        read_blocks(segment, &mut chunk, at, &mut BTreeSet::new())?;
        file.write_all_at(&chunk, at as u64).map_err(io_error("write", path))?;
    }
    file.sync_data().map_err(io_error("sync", path))
}

/// Returns the offset of the next batch. If the last record ends inside a sector, its block is padded first. Only
/// etcd's logs and torn batches need that.
///
/// If the write fails for lack of space, the segment is truncated after the block to free some.
fn pad_last_block(segment: &Segment, end: usize, encoder: &mut Encoder) -> Result<u64, WalError> {
    let offset_in_block = end % BLOCK_BYTES;
    if end.is_multiple_of(SECTOR_BYTES) {
        return Ok(end as u64);
    }

    let mut block = AlignedBuf::with_capacity(2 * BLOCK_BYTES);
    block.pad_to(offset_in_block);
    encoder.pad(&mut block, BLOCK_BYTES);
    let padding = &block[offset_in_block..];

    let write =
        || segment.file().write_all_at(padding, end as u64).map_err(io_error("write", segment.path()));
    match write() {
        Err(e) if e.is_full() => {
            segment.truncate(end.next_multiple_of(BLOCK_BYTES) as u64)?;
            write()?;
        }
        written => written?,
    }
    Ok((end + padding.len()) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use trilith_disk::RealDisk;
    use trilith_testkit::TempDir;

    #[test]
    fn auto_falls_back_to_pwrite_but_explicit_io_uring_fails() {
        // The probe write fails because the directory does not exist.
        let temp = TempDir::new("wal");
        let dir = temp.join("no-such-directory");
        let options = |io| Options {
            dir: dir.clone(),
            disk: Arc::new(RealDisk),
            io,
            segment_bytes: 1 << 20,
            fsync: true,
            max_segments: 0,
        };
        assert_eq!(
            choose_io_path(&options(IoChoice::Auto), &dir, false).map(|c| c.io.name()).ok(),
            Some("sync")
        );
        let error =
            choose_io_path(&options(IoChoice::Uring), &dir, false).err().expect("the probe write must fail");
        assert!(
            matches!(error, WalError::NoUring { .. }) && error.to_string().contains("no-such-directory"),
            "{error}"
        );
    }
}
