//! Prepares segments in the background: preallocates and zeroes the next one, installs it, and recycles old ones.
//!
//! A segment is renamed to its final name only when it is preallocated, reads as zeros after its header, and is
//! synced. So every `.wal` file has a header. Renames become durable in the order of the jobs.
//!
//! A failed preparation is retried when the segment is needed, and only then becomes an error. A full disk is never an
//! error: the request stays pending and is retried with every job. A failed attempt frees the space it allocated.
//!
//! Jobs run on a thread for real files, and inline for a simulated disk.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use trilith_disk::{AlignedBuf, Disk, File, Open};

use crate::error::{WalError, io_error};
use crate::io::{JobThread, Notifier, thread_exited};
use crate::names::SegmentName;
use crate::options::Options;
use crate::record::BLOCK_BYTES;
use crate::segment::{NO_FRONTIER, Segment};
use crate::zeroing_pace::{self, SharedProgress, ZeroingPace};

/// The names of files that are not segments yet, in order of preference.
pub(crate) const TEMPORARY_NAMES: [&str; 2] = ["0.tmp", "1.tmp"];

const MAX_ZEROING_STEP_BYTES: u64 = 4 << 20;
/// Zeros are synced in pieces of this size. The writer's syncs may have to wait for one piece.
const ZEROS_PER_SYNC_BYTES: u64 = 1 << 20;

/// The bytes zeroed without a pause. The writer may also use this much of a segment before zeroing begins.
pub(crate) fn zeroing_step(segment_bytes: u64) -> u64 {
    MAX_ZEROING_STEP_BYTES.min((segment_bytes / 4).next_multiple_of(BLOCK_BYTES as u64)).min(segment_bytes)
}

#[derive(Debug)]
enum Job {
    /// Preallocate and zero the current segment from its frontier to its end.
    ZeroRemainder(Arc<Segment>),
    /// Prepare the next segment.
    Prepare,
    /// Write the header into the prepared segment and rename it.
    Install(Install),
    /// Keep a released segment for reuse, or remove it.
    Recycle(PathBuf),
    /// Retry the requests that failed for lack of space.
    Retry,
    /// Remove the spare file, if the next segment does not need it.
    DropSpare,
}

#[derive(Debug)]
struct Install {
    name: SegmentName,
    header: AlignedBuf,
    /// The minimum size of the segment.
    bytes: u64,
}

/// The result of an `Install` job.
pub(crate) type Installed = Result<Arc<Segment>, WalError>;

/// The worker's status, shared with the writer.
#[derive(Debug, Default)]
struct WorkerStatus {
    /// A request is pending for lack of space.
    full: AtomicBool,
    /// The number of finished jobs.
    done: AtomicU64,
}

/// Runs the jobs and owns the temporary files.
#[derive(Debug)]
struct Worker {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    segment_bytes: u64,
    direct: bool,
    fsync: bool,
    /// Pending requests.
    next_requested: bool,
    install: Option<Install>,
    /// A prepared segment under a temporary name. It lacks only its header.
    ready: Option<(PathBuf, Segment)>,
    /// A recycled file under a temporary name. Its blocks still hold old data.
    spare: Option<PathBuf>,
    progress: SharedProgress,
    /// The worker runs on the writer's thread, so it must never wait for the writer.
    inline: bool,
    stop: Arc<AtomicBool>,
    status: Arc<WorkerStatus>,
    notifier: Notifier,
}

impl Worker {
    /// Runs a job and any pending requests. Returns a result if an installation finished.
    fn run(&mut self, job: Job) -> Option<Installed> {
        let mut current = None;
        match job {
            Job::ZeroRemainder(segment) => current = Some(segment),
            Job::Prepare => self.next_requested = true,
            Job::Install(install) => {
                assert!(self.install.is_none(), "segments are installed one at a time");
                self.install = Some(install);
            }
            Job::Recycle(path) => {
                if let Err(e) = self.recycle(&path) {
                    log::warn!("cannot recycle an old log segment; it keeps its disk space: {e}");
                }
            }
            Job::Retry => {}
            Job::DropSpare => {
                if let Some(path) = self.spare.take_if(|_| self.ready.is_some())
                    && let Err(e) = self.disk.remove(&path)
                {
                    log::warn!("cannot remove {}; it keeps its disk space: {e}", path.display());
                }
            }
        }

        let (result, full) = match self.run_pending(current) {
            Err(e) if e.is_full() => (None, Some(e)),
            Err(e) => (Some(Err(e)), None),
            Ok(installed) => (installed.map(Ok), None),
        };

        let was_full = self.status.full.swap(full.is_some(), Ordering::Release);
        match &full {
            Some(e) if !was_full => {
                log::warn!("no disk space for the next segment of the write-ahead log; free some space: {e}")
            }
            None if was_full => log::info!("the write-ahead log has disk space again"),
            _ => {}
        }

        self.status.done.fetch_add(1, Ordering::Release);
        if was_full || full.is_some() {
            self.notifier.notify();
        }
        result
    }

    /// Runs the pending requests, most urgent first. Any error but a full disk is reported to the writer.
    fn run_pending(&mut self, current: Option<Arc<Segment>>) -> Result<Option<Arc<Segment>>, WalError> {
        if let Some(segment) = current {
            match self.zero_remainder(&segment) {
                Err(e) if e.is_full() => {
                    // Let the writer use the remaining space: it retries batches that fail. The log counts as full
                    // until a whole segment fits.
                    segment.set_frontier(NO_FRONTIER);
                    self.next_requested = true;
                    self.notifier.notify();
                }
                finished => finished?,
            }
        }

        if self.next_requested {
            match self.prepare() {
                Err(e) if e.is_full() => return Err(e),
                Err(e) => {
                    log::warn!("cannot prepare the next log segment yet; retrying when it is needed: {e}");
                }
                Ok(()) => {}
            }
            self.next_requested = false;
        }

        let Some(install) = self.install.take() else { return Ok(None) };
        match self.install(&install) {
            Err(e) if e.is_full() => {
                self.install = Some(install);
                Err(e)
            }
            done => done.map(Some),
        }
    }

    fn zero_remainder(&self, segment: &Segment) -> Result<(), WalError> {
        let mut at = segment.frontier();
        if at >= self.segment_bytes {
            return Ok(());
        }

        // The kernel reports a writeback error once per open file. With the writer's descriptor, a sync here could
        // consume the error of a lost batch, and the writer's own sync would then succeed.
        let separate =
            self.disk.open(segment.path(), Open::Existing).map_err(io_error("open", segment.path()))?;
        let sync = || if self.fsync { segment.sync_through(&*separate) } else { Ok(()) };

        let reserved = segment.reserve(at, self.segment_bytes)?;
        while at < self.segment_bytes && !self.stopped() {
            let end = (at + zeroing_step(self.segment_bytes)).min(self.segment_bytes);
            if self.batches_are_large(zeroing_pace::current_segment_threshold(end)) && reserved {
                self.extend(segment)?;
                sync()?;
                at = self.segment_bytes;
            } else {
                self.zero(segment, &*separate, at, end)?;
                at = end;
            }
            segment.set_frontier(if at < self.segment_bytes { at } else { NO_FRONTIER });
            self.notifier.notify();
        }
        Ok(())
    }

    fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Waits until the writer reaches `used`, then returns whether batches are large. Does not wait while the log is
    /// full: the writer then barely advances and may be waiting for the worker.
    fn batches_are_large(&self, used: u64) -> bool {
        let skip_wait = self.inline || self.status.full.load(Ordering::Relaxed);
        self.progress.wait_for(if skip_wait { 0 } else { used })
    }

    /// Writes zeros and makes them durable by syncing `file`, a descriptor of the segment.
    fn zero(&self, segment: &Segment, file: &dyn File, from: u64, to: u64) -> Result<(), WalError> {
        for start in (from..to).step_by(ZEROS_PER_SYNC_BYTES as usize) {
            let end = to.min(start + ZEROS_PER_SYNC_BYTES);
            segment.zero(start, end, &self.stop)?;
            if self.fsync {
                segment.sync_through(file)?;
                segment.evict(start, end);
            }
        }
        Ok(())
    }

    /// Extends the file to the segment size. A write that changes the file's length is more expensive.
    fn extend(&self, segment: &Segment) -> Result<(), WalError> {
        let file = segment.file();
        if file.len().map_err(io_error("stat", segment.path()))? < self.segment_bytes {
            file.set_len(self.segment_bytes).map_err(io_error("extend", segment.path()))?;
        }
        Ok(())
    }

    fn sync_dir(&self) -> Result<(), WalError> {
        self.disk.sync_dir(&self.dir).map_err(io_error("sync directory", &self.dir))
    }

    /// A temporary name that is not in use: two are enough.
    fn temporary_name(&self) -> PathBuf {
        let taken = self.ready.as_ref().map(|(path, _)| path).or(self.spare.as_ref());
        let [first, second] = TEMPORARY_NAMES.map(|name| self.dir.join(name));
        if taken == Some(&first) { second } else { first }
    }

    fn prepare(&mut self) -> Result<(), WalError> {
        if self.ready.is_some() {
            return Ok(());
        }
        let path = self.spare.take().unwrap_or_else(|| self.temporary_name());
        match self.preallocate(&path) {
            Ok(segment) if !self.stopped() => self.ready = Some((path, segment)),
            result => {
                // Keep the file for the next attempt, or for the next process.
                self.spare = Some(path);
                result?;
            }
        }
        Ok(())
    }

    /// Turns a file into a preallocated segment that reads as zeros. Its frontier marks the end of the zeros that were
    /// physically written.
    fn preallocate(&self, path: &Path) -> Result<Segment, WalError> {
        let segment = Segment::open(&*self.disk, path, Open::OpenOrCreate, self.direct)?;
        let len = segment.len()?;
        if len > self.segment_bytes {
            segment.truncate(self.segment_bytes)?;
        }

        match self.fill(&segment, len) {
            Err(e) if e.is_full() && len < self.segment_bytes => {
                // Free the partial allocation: a smaller write may need the space.
                segment.truncate(len)?;
                Err(e)
            }
            filled => filled.map(|()| segment),
        }
    }

    fn fill(&self, segment: &Segment, len: u64) -> Result<(), WalError> {
        if len < self.segment_bytes {
            segment.reserve(len, self.segment_bytes)?;
        }

        let mut at = 0;
        while at < self.segment_bytes && !self.stopped() {
            segment.set_frontier(at);
            let end = (at + zeroing_step(self.segment_bytes)).min(self.segment_bytes);
            if self.batches_are_large(zeroing_pace::next_segment_threshold(end, self.segment_bytes))
                && segment.reserve(at, self.segment_bytes)?
            {
                return self.extend(segment);
            }
            self.zero(segment, segment.file(), at, end)?;
            at = end;
        }
        segment.set_frontier(NO_FRONTIER);
        Ok(())
    }

    fn install(&mut self, install: &Install) -> Result<Arc<Segment>, WalError> {
        self.prepare()?;
        let (_, segment) = self.ready.as_ref().ok_or_else(thread_exited)?;
        if install.bytes > self.segment_bytes {
            segment.reserve(self.segment_bytes, install.bytes)?;
        }

        segment.write(&install.header, 0)?;
        if self.fsync {
            segment.sync()?;
        }

        // Take the segment only now. On a copy-on-write file system the header write may fail and be retried.
        let (path, segment) = self.ready.take().ok_or_else(thread_exited)?;
        let SegmentName { path: name, .. } = &install.name;
        self.disk.rename(&path, name).map_err(io_error("rename", &path))?;
        self.sync_dir()?;
        Ok(Arc::new(segment.renamed(name)))
    }

    /// How much of a segment's space the file has.
    fn allocated_bytes(&self, path: &Path) -> u64 {
        self.disk.open(path, Open::ReadOnly).map_or(0, |file| file.usage().allocated.min(self.segment_bytes))
    }

    fn recycle(&mut self, path: &Path) -> Result<(), WalError> {
        // A failed preparation leaves an empty spare. Another process could take the space of a removed segment.
        if self.spare.as_ref().is_some_and(|spare| self.allocated_bytes(spare) >= self.allocated_bytes(path))
        {
            self.disk.remove(path).map_err(io_error("remove", path))?;
        } else {
            let spare = self.spare.clone().unwrap_or_else(|| self.temporary_name());
            self.disk.rename(path, &spare).map_err(io_error("rename", path))?;
            self.spare = Some(spare);
        }
        // The rename must be durable before the blocks are overwritten, or a crash could leave an empty `.wal` file.
        self.sync_dir()?;
        self.trim_spare();
        Ok(())
    }

    /// Frees the part of the spare file that exceeds a segment. The store may need it long before the next rotation.
    fn trim_spare(&self) {
        if let Some(path) = &self.spare
            && let Ok(file) = self.disk.open(path, Open::Existing)
            && file.len().is_ok_and(|len| len > self.segment_bytes)
        {
            // After a failure, the preparation of the segment tries again.
            let _ = file.set_len(self.segment_bytes);
        }
    }

    /// Keeps the larger temporary file of an earlier process for reuse, and removes the other.
    fn adopt_temporary_files(&mut self) -> Result<(), WalError> {
        let mut paths = TEMPORARY_NAMES.map(|name| self.dir.join(name));
        paths.sort_by_key(|path| std::cmp::Reverse(self.allocated_bytes(path)));
        for path in paths {
            if !self.disk.exists(&path) {
            } else if self.spare.is_none() {
                self.spare = Some(path);
            } else {
                self.disk.remove(&path).map_err(io_error("remove", &path))?;
            }
        }
        Ok(())
    }
}

#[derive(Debug)]
enum Executor {
    Thread(JobThread<Job, Installed>),
    Inline { worker: Box<Worker>, installed: VecDeque<Installed> },
}

/// The writer's handle to the worker.
#[derive(Debug)]
pub(crate) struct Preparer {
    executor: Executor,
    pub(crate) pace: ZeroingPace,
    /// The number of submitted jobs.
    submitted: u64,
    /// `submitted` as of the latest job that recycles a segment.
    last_recycling: u64,
    stop: Arc<AtomicBool>,
    status: Arc<WorkerStatus>,
}

impl Preparer {
    /// Starts the worker, on its own thread if `thread` is true. Only a single record can exceed `batch_bytes`.
    pub(crate) fn start(
        options: &Options,
        batch_bytes: u64,
        direct: bool,
        notifier: Notifier,
        thread: bool,
    ) -> Result<Preparer, WalError> {
        let Options { disk, dir, segment_bytes, fsync, .. } = options.clone();
        let (stop, status) = (Arc::new(AtomicBool::new(false)), Arc::new(WorkerStatus::default()));
        let progress = SharedProgress::new();
        let mut worker = Worker {
            disk,
            dir: dir.clone(),
            segment_bytes,
            direct,
            fsync,
            next_requested: false,
            install: None,
            ready: None,
            spare: None,
            progress: progress.clone(),
            inline: !thread,
            stop: stop.clone(),
            status: status.clone(),
            notifier,
        };
        worker.adopt_temporary_files()?;
        worker.trim_spare();

        let executor = if thread {
            let thread = JobThread::spawn("wal-prepare", worker.notifier.clone(), move |job| worker.run(job));
            Executor::Thread(thread.map_err(io_error("start a thread for", &dir))?)
        } else {
            Executor::Inline { worker: Box::new(worker), installed: VecDeque::new() }
        };

        let pace = ZeroingPace::new(progress, segment_bytes, batch_bytes);
        Ok(Preparer { executor, pace, submitted: 0, last_recycling: 0, stop, status })
    }

    fn submit(&mut self, job: Job) -> Result<(), WalError> {
        self.submitted += 1;
        match &mut self.executor {
            Executor::Thread(thread) => thread.send(job)?,
            Executor::Inline { worker, installed } => installed.extend(worker.run(job)),
        }
        Ok(())
    }

    /// Whether a request is pending for lack of space.
    pub(crate) fn is_full(&self) -> bool {
        self.status.full.load(Ordering::Acquire)
    }

    /// Whether all jobs have finished. Any request that is still pending then waits for space.
    pub(crate) fn is_idle(&self) -> bool {
        self.status.done.load(Ordering::Acquire) == self.submitted
    }

    /// Preallocates and zeroes the current segment from its frontier to its end.
    pub(crate) fn zero_remainder(&mut self, segment: Arc<Segment>) -> Result<(), WalError> {
        self.submit(Job::ZeroRemainder(segment))
    }

    pub(crate) fn prepare(&mut self) -> Result<(), WalError> {
        self.submit(Job::Prepare)
    }

    /// Requests the installation of the next segment, with a size of at least `bytes`.
    pub(crate) fn install(
        &mut self,
        name: SegmentName,
        header: AlignedBuf,
        bytes: u64,
    ) -> Result<(), WalError> {
        self.pace.hurry();
        self.submit(Job::Install(Install { name, header, bytes }))
    }

    pub(crate) fn recycle(&mut self, path: PathBuf) -> Result<(), WalError> {
        self.last_recycling = self.submitted + 1;
        self.submit(Job::Recycle(path))
    }

    /// Whether a segment is on its way to being reused.
    pub(crate) fn is_recycling(&self) -> bool {
        self.status.done.load(Ordering::Acquire) < self.last_recycling
    }

    /// Frees the space of recycled segments now, except for that of the next one.
    pub(crate) fn drop_spare(&mut self) -> Result<(), WalError> {
        // An earlier job may be waiting for the writer to advance.
        self.pace.hurry();
        if self.is_idle() && !self.is_full() { self.submit(Job::DropSpare) } else { Ok(()) }
    }

    /// Retries the requests that failed for lack of space.
    pub(crate) fn retry(&mut self) -> Result<(), WalError> {
        self.submit(Job::Retry)
    }

    /// Returns the requested segment once it is installed.
    pub(crate) fn installed(&mut self) -> Option<Installed> {
        let installed = match &mut self.executor {
            Executor::Thread(thread) => thread.results.try_recv().ok(),
            Executor::Inline { installed, .. } => installed.pop_front(),
        }?;
        self.pace.start_segment();
        Some(installed)
    }
}

impl Drop for Preparer {
    fn drop(&mut self) {
        // Dropping the executor then waits for the worker.
        self.stop.store(true, Ordering::Relaxed);
        self.pace.hurry();
    }
}
