//! The log's writer: collects records into batches, rotates segments and acknowledges batches in order.
//!
//! A record's checksum depends on all earlier records, so its position is fixed when it is encoded. `append` therefore
//! decides where batches and segments end, and `poll` only moves closed batches to the disk.
//!
//! Every write covers whole blocks. A batch that begins inside a block repeats the block's earlier bytes, and is
//! submitted only when all earlier batches are durable.

mod space;

use std::collections::VecDeque;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::Arc;

use prost::Message;
use trilith_disk::{AlignedBuf, Disk};
use trilith_proto::{raftpb, walpb};

use crate::error::{WalError, io_error};
use crate::io::{Batch, BatchIo, Completion, Notifier};
use crate::names::{self, SegmentName};
use crate::options::Options;
use crate::packing::Packing;
use crate::prepare::{Preparer, zeroing_step};
use crate::record::{BLOCK_BYTES, Encoder, MAX_PADDING_BYTES, SECTOR_BYTES, encode_header, frame_bound};
use crate::segment::{NO_FRONTIER, Segment};
use crate::stats::Stats;
use crate::types::{EntryRef, Metadata, Ticket};
use crate::window::{MAX_IN_FLIGHT, Window};

/// A batch is closed when it would grow beyond this, or beyond a sixteenth of a segment.
const MAX_BATCH_BYTES: u64 = 1 << 20;
/// Limits on the buffers that are kept for reuse.
const MAX_SPARE_BUFFERS: usize = MAX_IN_FLIGHT + 1;
const MAX_SPARE_BUFFER_BYTES: usize = 2 << 20;
const _: () =
    assert!(MAX_BATCH_BYTES as usize <= MAX_SPARE_BUFFER_BYTES, "a full batch's buffer can be reused");
/// The limit on each buffer while batches are small.
const SMALL_SPARE_BUFFER_BYTES: usize = 256 << 10;

pub(crate) fn batch_bytes(segment_bytes: u64) -> u64 {
    MAX_BATCH_BYTES.min(segment_bytes / 16).max(2 * BLOCK_BYTES as u64)
}

fn offset_in_block(offset: u64) -> usize {
    (offset % BLOCK_BYTES as u64) as usize
}

fn block_start(offset: u64) -> u64 {
    offset - offset_in_block(offset) as u64
}

/// raftpb.HardState as plain numbers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct HardState {
    term: u64,
    vote: u64,
    commit: u64,
}

impl HardState {
    pub(crate) fn from_proto(state: &raftpb::HardState) -> HardState {
        let number = |n: Option<u64>| n.unwrap_or(0);
        HardState { term: number(state.term), vote: number(state.vote), commit: number(state.commit) }
    }

    /// Raft's empty state is never written.
    fn is_empty(self) -> bool {
        self == HardState::default()
    }

    fn encode(self, encoder: &mut Encoder, out: &mut AlignedBuf) {
        if !self.is_empty() {
            encoder.hard_state(out, self.term, self.vote, self.commit);
        }
    }
}

/// An open, locked segment whose entries may still be needed.
#[derive(Debug)]
pub(crate) struct RetainedSegment {
    pub(crate) name: SegmentName,
    pub(crate) segment: Arc<Segment>,
}

/// The state from which the writer starts.
pub(crate) struct InitialState {
    pub(crate) metadata: Metadata,
    pub(crate) state: HardState,
    pub(crate) encoder: Encoder,
    pub(crate) last_index: u64,
    /// Offset of the next batch in the newest segment.
    pub(crate) position: u64,
    /// The bytes that precede `position` in its block.
    pub(crate) partial_block: Vec<u8>,
    pub(crate) retained: VecDeque<RetainedSegment>,
    pub(crate) newest: SegmentName,
    pub(crate) released: VecDeque<SegmentName>,
}

/// Work that waits to be submitted, in log order.
#[derive(Debug)]
enum Queued {
    Batch {
        ticket: u64,
        /// The position of the batch in its segment.
        range: Range<u64>,
        /// The blocks that contain `range`.
        buf: AlignedBuf,
    },
    /// Starts a new segment of at least `bytes` bytes, once all earlier batches are durable.
    Rotate { name: SegmentName, header: AlignedBuf, bytes: u64 },
}

/// A log open for appending.
#[derive(Debug)]
pub struct Wal {
    options: Options,
    // Fields are dropped in order. The I/O path goes first: batches in flight need nothing more from the preparer.
    io: Box<dyn BatchIo>,
    preparer: Preparer,
    notifier: Option<Notifier>,

    metadata: Metadata,
    encoder: Encoder,
    /// The latest hard state.
    state: HardState,
    /// `state` has not been encoded yet.
    state_pending: bool,
    /// `state` must be written even if no other record follows.
    state_due: bool,
    /// Index of the last appended entry or snapshot marker.
    last_index: u64,
    /// Whether this process has appended an entry. Until then `last_index` comes from disk and is not asserted on.
    has_appended: bool,

    /// The bytes that precede `position` in its block, and then the records of the batch that is still being filled.
    /// Its ticket is `next_ticket`.
    open_batch: AlignedBuf,
    packing: Packing,
    /// The segment and the offset at which that batch begins.
    seq: u64,
    position: u64,
    /// The size of that segment.
    segment_end: u64,
    next_ticket: u64,
    queue: VecDeque<Queued>,

    /// The segment that batches are submitted to.
    segment: Arc<Segment>,
    /// The segment that the preparer is installing, during a rotation.
    installing: Option<SegmentName>,
    /// Whether the preparer has been asked for the next segment.
    next_requested: bool,
    in_flight: Window,
    /// Batches in flight that failed for lack of space and must be resubmitted. On a copy-on-write file system this
    /// can happen even in a preallocated segment.
    refused: Vec<Batch>,
    /// A batch was refused, and none has been written since.
    lacks_space: bool,
    /// The first retry of the refused batches is still due.
    retry_now: bool,
    /// The offset at which the next submitted batch must begin.
    submitted_end: u64,
    /// The offsets of the batches in flight, by their tickets modulo the size of the window.
    batch_starts: [u64; MAX_IN_FLIGHT],
    completions: Vec<Completion>,
    spare_buffers: Vec<AlignedBuf>,

    /// Segments that may still be needed, oldest first.
    retained: VecDeque<RetainedSegment>,
    /// Segments that are no longer needed, oldest first.
    released: VecDeque<SegmentName>,
    stats: Stats,
    failed: Option<String>,
}

impl Wal {
    pub(crate) fn start(
        options: Options,
        io: Box<dyn BatchIo>,
        preparer: Preparer,
        notifier: Option<Notifier>,
        segment: Arc<Segment>,
        initial: InitialState,
    ) -> Result<Wal, WalError> {
        let InitialState {
            metadata,
            state,
            encoder,
            last_index,
            position,
            partial_block,
            mut retained,
            newest,
            released,
        } = initial;
        assert!(
            position.is_multiple_of(SECTOR_BYTES as u64),
            "the log resumes at unaligned offset {position}"
        );
        assert_eq!(partial_block.len(), offset_in_block(position), "the last block is incomplete in memory");

        let mut open_batch = AlignedBuf::with_capacity(BLOCK_BYTES);
        open_batch.extend_from_slice(&partial_block);
        let seq = newest.seq;
        let segment_end = space::resumed_segment_end(&segment, options.segment_bytes)?;
        let packing = Packing::new(options.segment_bytes);
        retained.push_back(RetainedSegment { name: newest, segment: segment.clone() });

        let mut wal = Wal {
            options,
            io,
            preparer,
            notifier,
            metadata,
            encoder,
            state,
            state_pending: false,
            state_due: false,
            last_index,
            has_appended: false,
            open_batch,
            packing,
            seq,
            position,
            segment_end,
            next_ticket: 1,
            queue: VecDeque::new(),
            segment,
            installing: None,
            next_requested: false,
            in_flight: Window::default(),
            refused: Vec::new(),
            lacks_space: false,
            retry_now: false,
            submitted_end: position,
            batch_starts: [0; MAX_IN_FLIGHT],
            completions: Vec::new(),
            spare_buffers: Vec::new(),
            retained,
            released,
            stats: Stats::default(),
            failed: None,
        };
        wal.recycle_surplus()?;
        Ok(wal)
    }

    /// Buffers entries and then a hard state, without doing I/O. Returns the ticket of the newest buffered record.
    ///
    /// Without entries and `must_sync`, only the commit index has changed. The hard state is then deferred to the next
    /// batch. A call with only `must_sync` forces out a deferred hard state. An all-zero hard state is never written.
    /// After a failure the call has no effect.
    ///
    /// # Panics
    /// If an entry leaves a gap after those appended since the log was opened. Recovery would reject such a log.
    pub fn append<'a>(
        &mut self,
        entries: impl IntoIterator<Item = EntryRef<'a>>,
        hard_state: Option<&raftpb::HardState>,
        must_sync: bool,
    ) -> Ticket {
        if self.failed.is_some() {
            return self.newest_ticket();
        }

        for entry in entries {
            assert!(
                !self.has_appended || entry.index <= self.last_index.saturating_add(1),
                "entry {} leaves a gap after entry {}",
                entry.index,
                self.last_index
            );
            self.has_appended = true;
            self.make_room(frame_bound(entry.data.len()));
            self.encoder.entry(&mut self.open_batch, &entry);
            self.last_index = entry.index;
        }

        if let Some(state) = hard_state.map(HardState::from_proto).filter(|s| !s.is_empty()) {
            self.make_room(0);
            self.state = state;
            self.state_pending = true;
        }
        self.state_due |= must_sync && self.state_pending;
        self.newest_ticket()
    }

    /// Buffers a snapshot marker. It is never deferred.
    pub fn append_snapshot(&mut self, snapshot: &walpb::Snapshot) -> Ticket {
        if self.failed.is_some() {
            return self.newest_ticket();
        }

        let index = snapshot.index.unwrap_or(0);
        let mut marker = snapshot.clone();
        marker.index = Some(index);
        marker.term.get_or_insert(0);
        let data = marker.encode_to_vec();

        self.make_room(frame_bound(data.len()));
        self.encoder.snapshot(&mut self.open_batch, &data);
        self.last_index = self.last_index.max(index);
        self.newest_ticket()
    }

    fn has_open_records(&self) -> bool {
        self.open_batch.len() > offset_in_block(self.position)
    }

    fn newest_ticket(&self) -> Ticket {
        let open = u64::from(self.has_open_records() || self.state_pending);
        Ticket(self.next_ticket - 1 + open)
    }

    /// Makes room in `open_batch` for a frame of up to `frame` bytes, by closing a full batch or rotating a full
    /// segment. An oversized record gets a larger segment.
    fn make_room(&mut self, frame: usize) {
        // Closing the batch adds a hard state and padding.
        let needed = (frame + frame_bound(0) + MAX_PADDING_BYTES) as u64;
        let with_frame = self.open_batch.len() as u64 + needed;
        if self.is_beyond_segment(block_start(self.position) + with_frame) {
            self.rotate((BLOCK_BYTES as u64 + needed).next_multiple_of(BLOCK_BYTES as u64));
        } else if self.has_open_records() && with_frame > batch_bytes(self.options.segment_bytes) {
            self.packing.record_overlap();
            self.close_batch();
        }
    }

    /// Ends the open batch with the latest hard state and padding, and queues it.
    fn close_batch(&mut self) {
        if self.state_pending {
            self.state.encode(&mut self.encoder, &mut self.open_batch);
            self.state_pending = false;
            self.state_due = false;
        }
        if !self.has_open_records() {
            return;
        }

        let (ticket, start) = (self.next_ticket, self.position);
        let alignment = self.packing.next_alignment(offset_in_block(start), self.open_batch.len());
        self.encoder.pad(&mut self.open_batch, alignment);

        let mut next = self.spare_buffers.pop().unwrap_or_else(|| AlignedBuf::with_capacity(BLOCK_BYTES));
        next.clear();
        let mut buf = std::mem::replace(&mut self.open_batch, next);
        self.next_ticket += 1;
        self.position = block_start(start) + buf.len() as u64;
        assert!(self.position <= self.segment_end, "batch {ticket} at offset {start} overruns its segment");
        assert!(self.position.is_multiple_of(SECTOR_BYTES as u64), "batches never share a sector");

        // The next batch begins with this one's partial last block, which it writes again.
        self.open_batch.extend_from_slice(&buf[buf.len() - offset_in_block(self.position)..]);
        buf.pad_to(buf.len().next_multiple_of(BLOCK_BYTES));
        self.queue.push_back(Queued::Batch { ticket, range: start..self.position, buf });
    }

    /// Queues the switch to a new segment of at least `bytes` bytes. A deferred hard state goes into its header.
    fn rotate(&mut self, bytes: u64) {
        if self.has_open_records() || self.state_due {
            self.close_batch();
        }

        self.seq += 1;
        let name = SegmentName::new(&self.options.dir, self.seq, self.last_index.saturating_add(1));
        let state = self.state;
        let header = encode_header(&mut self.encoder, self.metadata, |e, out| state.encode(e, out));
        self.state_pending = false;
        self.state_due = false;
        assert_eq!(header.len(), BLOCK_BYTES, "a segment header must fill exactly one block");

        self.open_batch.clear();
        self.position = header.len() as u64;
        self.segment_end = bytes.max(self.options.segment_bytes);
        self.queue.push_back(Queued::Rotate { name, header, bytes });
    }

    /// Submits batches and collects completions, without blocking. Returns the ticket up to which all batches are
    /// durable.
    ///
    /// The first I/O error is returned unchanged. It stops the log, and later calls return [`WalError::Stopped`].
    pub fn poll(&mut self) -> Result<Ticket, WalError> {
        self.check_not_failed()?;
        let result = self.advance();
        self.stop_on_error(result)?;
        Ok(Ticket(self.in_flight.durable()))
    }

    fn check_not_failed(&self) -> Result<(), WalError> {
        self.failed.as_ref().map_or(Ok(()), |what| Err(WalError::Stopped(what.clone())))
    }

    fn stop_on_error<T>(&mut self, result: Result<T, WalError>) -> Result<T, WalError> {
        if let Err(e) = &result {
            self.failed = Some(e.to_string());
        }
        result
    }

    fn advance(&mut self) -> Result<(), WalError> {
        // Clear before reaping, so that a later completion wakes the owner again. With nothing in flight only an
        // installed segment can be pending, which is not worth a system call per poll.
        if let Some(notifier) = &self.notifier
            && !self.in_flight.is_empty()
        {
            notifier.clear();
        }
        loop {
            self.reap()?;
            if self.retry_now {
                self.submit_refused()?;
            }
            self.take_installed()?;
            if (self.preparer.is_full() || !self.refused.is_empty()) && self.preparer.is_idle() {
                self.recycle_oldest()?;
            }
            if !self.submit()? {
                return Ok(());
            }
        }
    }

    fn reap(&mut self) -> Result<(), WalError> {
        self.io.reap(&mut self.completions)?;
        let mut completions = std::mem::take(&mut self.completions);
        for Completion { batch, micros, result } in completions.drain(..) {
            match result {
                Err(e) if e.is_full() => {
                    if !std::mem::replace(&mut self.lacks_space, true) {
                        self.retry_now = true;
                        log::warn!("no disk space for writes to the log; retrying until there is some: {e}");
                    }
                    self.refused.push(batch);
                    continue;
                }
                result => result?,
            }

            self.lacks_space = false;
            self.in_flight.complete(batch.ticket);
            self.stats.bytes_written += batch.new_bytes;
            self.stats.syncs += u64::from(self.options.fsync);
            if let Some(micros) = micros {
                self.stats.sync_times.record(micros);
            }
            self.keep_buffer(batch.buf);
        }

        self.completions = completions;
        assert!(self.refused.len() <= self.in_flight.incomplete(), "a refused batch is no longer in flight");
        Ok(())
    }

    /// Keeps a buffer for reuse. Large ones are kept only while batches are large.
    fn keep_buffer(&mut self, buf: AlignedBuf) {
        let limit = if self.preparer.pace.skips_zeroing() {
            MAX_SPARE_BUFFER_BYTES
        } else {
            SMALL_SPARE_BUFFER_BYTES
        };
        self.spare_buffers.push(buf);
        self.spare_buffers.retain(|buf| buf.capacity() <= limit);
        self.spare_buffers.truncate(MAX_SPARE_BUFFERS);
    }

    fn take_installed(&mut self) -> Result<(), WalError> {
        if let Some(installed) = self.preparer.installed() {
            self.segment = installed?;
            let name = self.installing.take();
            let name = name.expect("the preparer installs only the requested segment");
            assert!(self.in_flight.is_empty(), "a segment was installed before the previous one was durable");
            let expected_seq = self.retained.back().map(|previous| previous.name.seq + 1);
            assert_eq!(Some(name.seq), expected_seq, "segments must be numbered consecutively");
            self.retained.push_back(RetainedSegment { name, segment: self.segment.clone() });
            self.next_requested = false;

            let zeroed = self.segment.frontier();
            if zeroed != NO_FRONTIER && self.preparer.pace.skips_zeroing() {
                self.segment.set_frontier(NO_FRONTIER);
            } else if zeroed != NO_FRONTIER {
                // Zeroing was skipped because batches were large, but they are small now.
                self.segment.set_frontier(zeroed.max(zeroing_step(self.options.segment_bytes)));
                self.preparer.zero_remainder(self.segment.clone())?;
            }

            self.recycle_surplus()?;
        }
        Ok(())
    }

    /// Submits as much queued work as possible. Returns whether there was any.
    fn submit(&mut self) -> Result<bool, WalError> {
        let mut progressed = false;
        while self.installing.is_none() {
            // The window starts at the oldest unacknowledged batch, even if later ones have completed. Recovery relies
            // on this (see `recover`).
            let shares_block = offset_in_block(self.submitted_end) > 0;
            let room = self.in_flight.len() < if shares_block { 1 } else { self.io.slots() };
            let due = self.has_open_records() || self.state_due;
            // With a single slot the next batch waits anyway, so sharing a block costs nothing.
            if due && !self.in_flight.is_empty() && self.io.slots() > 1 {
                self.packing.record_overlap();
            }
            if self.queue.is_empty() && due && room {
                self.close_batch();
            }

            match self.queue.pop_front() {
                None => break,
                Some(Queued::Rotate { name, header, bytes }) if self.in_flight.is_empty() => {
                    self.installing = Some(name.clone());
                    self.submitted_end = header.len() as u64;
                    self.preparer.install(name, header, bytes)?;
                    progressed = true;
                }
                Some(Queued::Batch { ticket, range, buf })
                    if room && range.end.next_multiple_of(BLOCK_BYTES as u64) <= self.segment.frontier() =>
                {
                    assert_eq!(
                        range.start, self.submitted_end,
                        "batch {ticket} does not follow the previous one"
                    );

                    assert!(
                        offset_in_block(range.start) == 0 || self.in_flight.is_empty(),
                        "a block is rewritten only when its earlier batches are durable"
                    );

                    let (offset, new_bytes) = (block_start(range.start), range.end - range.start);
                    assert_eq!(
                        offset + buf.len() as u64,
                        range.end.next_multiple_of(BLOCK_BYTES as u64),
                        "a write covers whole blocks"
                    );
                    self.preparer.pace.record_batch(new_bytes);
                    self.in_flight.submit(ticket);
                    self.batch_starts[ticket as usize % MAX_IN_FLIGHT] = range.start;
                    self.submitted_end = range.end;

                    let segment = self.segment.clone();
                    self.io.submit(Batch { ticket, segment, offset, buf, new_bytes })?;
                    self.prepare_ahead(offset)?;
                    progressed = true;
                }
                Some(waiting) => {
                    if let Queued::Batch { range, .. } = &waiting {
                        self.preparer.pace.report_position(range.end);
                    }
                    self.queue.push_front(waiting);
                    break;
                }
            }
        }
        Ok(progressed)
    }

    /// Requests the next segment once a quarter of the current one is used. That is early enough, and a mostly idle
    /// log never pays for a second segment.
    fn prepare_ahead(&mut self, offset: u64) -> Result<(), WalError> {
        self.preparer.pace.report_position(offset);
        if !self.next_requested && offset > self.options.segment_bytes / 4 {
            self.next_requested = true;
            self.preparer.prepare()?;
        }
        Ok(())
    }

    /// Resubmits the batches that failed for lack of space, once no other write is running.
    ///
    /// The segment is first truncated after them. On a copy-on-write file system its preallocated blocks only withhold
    /// space from these batches, and readers treat the end of a file like zeros.
    fn submit_refused(&mut self) -> Result<(), WalError> {
        if self.refused.is_empty() || !self.only_refused_left() {
            return Ok(());
        }
        // Truncating during a write could deadlock: the file system waits for direct writes, and their completion may
        // need this thread.
        self.retry_now = false;
        if let Err(e) = self.segment.truncate(self.submitted_end.next_multiple_of(BLOCK_BYTES as u64)) {
            log::warn!("cannot release the disk space that the log allocated in advance: {e}");
        }
        std::mem::take(&mut self.refused).into_iter().try_for_each(|batch| self.io.submit(batch))
    }

    /// Whether every incomplete batch is a refused one, so that no write is running.
    fn only_refused_left(&self) -> bool {
        self.in_flight.incomplete() == self.refused.len()
    }

    /// Whether the disk lacks space for the next segment or for the rest of the current one. This can be reported as
    /// soon as a quarter of a segment is used.
    ///
    /// Nothing is lost. Records are written while the segment has room, and then wait in memory until [`Wal::retry`]
    /// finds space. The caller should stop proposing entries meanwhile.
    pub fn is_full(&self) -> bool {
        self.preparer.is_full() && self.released.is_empty() || self.lacks_space || !self.refused.is_empty()
    }

    /// Whether every appended record has its space on the disk. That is unknown while records wait for a new segment.
    pub fn has_room(&self) -> bool {
        !self.is_full() && self.retained.back().is_some_and(|newest| newest.name.seq == self.seq)
    }

    /// Checks whether a full disk has space again. The owner calls this periodically. Releasing segments has the same
    /// effect, because their blocks are reused first.
    pub fn retry(&mut self) -> Result<(), WalError> {
        self.check_not_failed()?;
        let result = self.submit_refused();
        self.stop_on_error(result)?;

        if !self.preparer.is_full() || !self.preparer.is_idle() {
            return Ok(());
        }
        let result = self.preparer.retry();
        self.stop_on_error(result)
    }

    /// Blocks until all buffered records are durable, including a deferred hard state. For shutdown and tests.
    ///
    /// Returns [`WalError::Full`] if space is short. The log stays usable after that.
    pub fn flush(&mut self) -> Result<Ticket, WalError> {
        self.check_not_failed()?;

        self.close_batch();
        let target = Ticket(self.next_ticket - 1);
        let mut retried = false;
        loop {
            self.io.allow_blocking();
            let durable = self.poll()?;
            if durable >= target && self.queue.is_empty() && self.installing.is_none() {
                return Ok(durable);
            }

            // Check `is_idle` before `is_full`: a running job may still change the latter. A refused batch does not
            // wait for the preparer, which may itself be waiting for the writer.
            let stuck = !self.refused.is_empty() || self.preparer.is_idle() && self.is_full();
            if stuck && self.only_refused_left() {
                if std::mem::replace(&mut retried, true) {
                    return Err(WalError::Full { path: self.options.dir.clone() });
                }
                self.retry()?;
                continue;
            }

            if let Some(notifier) = &self.notifier {
                let waited = notifier.wait().map_err(io_error("wait for", &self.options.dir));
                notifier.clear();
                self.stop_on_error(waited)?;
            }
        }
    }

    /// A descriptor that becomes readable when `poll` has work. Watch it edge-triggered: it may stay readable. None on
    /// a simulated disk, where `poll` does the I/O itself.
    pub fn event_fd(&self) -> Option<BorrowedFd<'_>> {
        self.notifier.as_ref().map(Notifier::fd)
    }

    /// Releases the segments that hold only entries up to `index`, which the caller has stored durably. Segments
    /// beyond `max_segments` are then recycled. The segment at which etcd or Trilith would start replay from `index`
    /// stays.
    pub fn release_to(&mut self, index: u64) -> Result<(), WalError> {
        self.check_not_failed()?;

        let needed = names::replay_start(self.retained.iter().map(|h| h.name.index), index).unwrap_or(0);
        self.released.extend(self.retained.drain(..needed).map(|h| h.name));
        assert!(!self.retained.is_empty(), "the current segment was released");

        let result = self.recycle_surplus();
        self.stop_on_error(result)
    }

    /// Recycles all released segments regardless of `max_segments`, to free disk space.
    pub fn purge_released(&mut self) -> Result<(), WalError> {
        self.purge_released_up_to(u64::MAX)
    }

    /// Recycles the released segments with a sequence number of at most `seq`.
    pub fn purge_released_up_to(&mut self, seq: u64) -> Result<(), WalError> {
        self.check_not_failed()?;
        while self.released.front().is_some_and(|oldest| oldest.seq <= seq) {
            let result = self.recycle_oldest().map(drop);
            self.stop_on_error(result)?;
        }
        Ok(())
    }

    fn recycle_surplus(&mut self) -> Result<(), WalError> {
        let max = self.options.max_segments;
        while max > 0 && self.released.len() + self.retained.len() > max {
            if !self.recycle_oldest()? {
                break;
            }
        }
        Ok(())
    }

    fn recycle_oldest(&mut self) -> Result<bool, WalError> {
        let Some(oldest) = self.released.pop_front() else { return Ok(false) };
        self.preparer.recycle(oldest.path)?;
        Ok(true)
    }

    /// Ensures that no further record goes into the segment `seq`. Returns an index from which replay does not need
    /// that segment.
    pub fn leave_segment(&mut self, seq: u64) -> u64 {
        if seq == self.seq && self.failed.is_none() {
            // A deferred hard state has a ticket, which only a batch can acknowledge.
            self.close_batch();
            self.rotate(0);
        }
        let next = self.segment_names().find(|name| name.seq > seq);
        next.map_or(self.last_index.saturating_add(1), |name| name.index)
    }

    /// The installed segments, oldest first.
    pub(crate) fn segment_names(&self) -> impl Iterator<Item = &SegmentName> {
        self.released.iter().chain(self.retained.iter().map(|retained| &retained.name))
    }

    /// The approximate length of all segments.
    pub(crate) fn segments_bytes(&self) -> u64 {
        (self.released.len() + self.retained.len()) as u64 * self.options.segment_bytes
    }

    /// The bytes of a segment that are submitted but not acknowledged. None if the writer has left the segment.
    pub(crate) fn range_in_flight(&self, seq: u64) -> Option<Range<u64>> {
        self.retained.back().filter(|newest| newest.name.seq == seq && self.installing.is_none())?;
        let oldest = (self.in_flight.durable() + 1) as usize % MAX_IN_FLIGHT;
        let start = if self.in_flight.is_empty() { self.submitted_end } else { self.batch_starts[oldest] };
        Some(start..self.submitted_end)
    }

    pub(crate) fn disk(&self) -> &Arc<dyn Disk> {
        &self.options.disk
    }

    pub(crate) fn retained(&self) -> &VecDeque<RetainedSegment> {
        &self.retained
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.options.dir
    }

    /// "io_uring" or "sync".
    pub fn io_name(&self) -> &'static str {
        self.io.name()
    }

    /// Counters since the log was opened.
    pub fn stats(&self) -> &Stats {
        &self.stats
    }
}
