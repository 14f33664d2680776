//! Charges a connection for h2's tables of streams and frames.
//!
//! The tables grow with a burst, and h2 neither shrinks them nor reports their sizes. So this module counts what
//! enters them, and the charge follows the peaks. The sizes are those of h2 0.4; `killtest holders` compares the total
//! with the resident set.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use tokio::time::Instant;
use trilith_rpc::lasting::{self, LastingHolder};
use trilith_rpc::pool::Reservation;

use super::handlers::CALLS_PER_TURN_MAX;
use super::resets::RecentResets;
use crate::input_turns::CallState;

/// A stream, and its entry in the index by id.
const STREAM_BYTES: usize = 400;
/// The three queued frames of a response: headers, message and trailers.
const RESPONSE_BYTES: usize = 900;
/// A received frame that no call has taken yet.
const FRAME_BYTES: usize = 250;
/// A part of a streaming response that h2 has not written yet.
const PART_BYTES: usize = 300;
/// The buffers for the encoded and the decoded headers keep the size of the longest ones, as with a large token.
const HEADER_COPIES: usize = 2;
/// The charge for a new connection includes buffers for headers of this size.
const INITIAL_HEADER_BYTES: usize = 2 << 10;
/// The charge for a new connection includes tables of this size.
const INITIAL_BYTES: usize = 3 << 10;
/// Larger tables belong to a connection that has been busy before, or that the next review finds.
const SMALL_TABLES_BYTES_MAX: usize = 32 << 10;
/// While lasting memory is scarce, h2 gets this many frames at a time, unless its table is larger already. Calls
/// that end at once then never pile up.
const FRUGAL_FRAMES_MAX: usize = 32;
/// The same if the table must not grow at all. Its first size is four frames.
const INITIAL_FRAMES_MAX: usize = 3;
/// So many calls that wait for room in the table of frames are a burst. Fewer cost about as much as a single one.
const BURST_CALLS_MIN: usize = 4;
/// The same for a client with streams or leases, which suffer from a lost connection.
const BURST_CALLS_BESIDE_STREAMS_MIN: usize = 32;

/// The entries in a table, and the most that it has had.
#[derive(Debug, Default)]
struct Level {
    now: Cell<usize>,
    peak: Cell<usize>,
}

#[derive(Debug)]
pub(super) struct Tables {
    streams: Level,
    calls: Level,
    /// What the socket knows about the calls.
    pub(super) call_state: Arc<CallState>,
    /// The responses that wait for the client, and whose calls have ended.
    responses: Level,
    frames: Level,
    /// Each queued part of a streaming response has a clone.
    parts: Arc<()>,
    parts_peak: Cell<usize>,
    header_bytes_peak: Cell<usize>,
    /// The accepted streams whose last frame is not written yet.
    unended_streams: Cell<usize>,
    recent_resets: RefCell<RecentResets>,
    reset_streams_peak: Cell<usize>,
    holder: LastingHolder,
    memory: RefCell<Reservation>,
    /// The tables must grow although no memory is left, so the connection must close. Thousands of idle clients can
    /// become active between two reviews, and only the end of a connection frees its tables.
    pub(super) has_overgrown: Cell<bool>,
}

/// Entries of the tables, which later calls can reuse once this is dropped.
#[derive(Debug)]
pub(super) struct Slots {
    tables: Rc<Tables>,
    streams: usize,
    calls: usize,
    responses: usize,
}

impl Tables {
    pub(super) fn new(holder: &LastingHolder) -> Rc<Tables> {
        Rc::new(Tables {
            streams: Level::default(),
            calls: Level::default(),
            call_state: Arc::default(),
            responses: Level::default(),
            frames: Level::default(),
            parts: Arc::default(),
            parts_peak: Cell::new(0),
            header_bytes_peak: Cell::new(INITIAL_HEADER_BYTES),
            unended_streams: Cell::new(0),
            recent_resets: RefCell::default(),
            reset_streams_peak: Cell::new(0),
            holder: holder.clone(),
            memory: RefCell::new(holder.charge_overhead(0)),
            has_overgrown: Cell::new(false),
        })
    }

    /// Records the size of a request's headers, whether or not it is admitted.
    pub(super) fn record_headers(&self, bytes: usize) {
        if bytes > self.header_bytes_peak.get() {
            self.header_bytes_peak.set(bytes);
            self.charge_burst();
        }
    }

    /// Counts a new stream, whatever becomes of its call.
    ///
    /// If a stream is still open after its call has finished, its response waits in h2. That includes errors and
    /// refusals, which nothing else tracks.
    pub(super) fn stream_accepted(&self) {
        let earlier = self.unended_streams.replace(self.unended_streams.get() + 1);
        let unsent = earlier.saturating_sub(self.streams.now.get());
        if unsent == 0 {
            return;
        }

        self.streams.peak.update(|peak| peak.max(earlier));
        self.responses.peak.update(|peak| peak.max(self.responses.now.get() + unsent));
        self.charge_peaks();
    }

    /// Records that responses are written, or that the client has reset streams. Both can happen to one stream.
    pub(super) fn streams_ended(&self, count: usize) {
        self.unended_streams.update(|streams| streams.saturating_sub(count));
    }

    /// Records that the server has reset streams.
    pub(super) fn streams_reset(&self, count: usize) {
        if count == 0 {
            return;
        }

        let remembered = self.recent_resets.borrow_mut().add(count, Instant::now());
        if remembered > self.reset_streams_peak.get() {
            self.reset_streams_peak.set(remembered);
            self.charge_peaks();
        }
    }

    /// Counts a stream that stays open.
    pub(super) fn add_stream(self: &Rc<Tables>) -> Slots {
        self.raise(&self.streams, 1);
        Slots { tables: Rc::clone(self), streams: 1, calls: 0, responses: 0 }
    }

    /// Counts a call that ends with its response.
    pub(super) fn add_call(self: &Rc<Tables>) -> Slots {
        self.raise(&self.streams, 1);
        self.raise(&self.calls, 1);
        self.publish_calls();
        Slots { tables: Rc::clone(self), streams: 1, calls: 1, responses: 0 }
    }

    fn publish_calls(&self) {
        let has_calls = self.calls.now.get() > 0;
        self.call_state.has_calls.store(has_calls, Relaxed);
        self.holder.set_has_calls(has_calls);
    }

    /// Counts responses that h2 cannot write yet.
    pub(super) fn add_responses(self: &Rc<Tables>, count: usize) -> Slots {
        self.raise(&self.streams, count);
        self.raise(&self.responses, count);
        Slots { tables: Rc::clone(self), streams: count, calls: 0, responses: count }
    }

    /// Counts a part of a streaming response until the result is dropped. It never ends the connection, whose client
    /// may only be receiving its events.
    pub(super) fn add_part(&self) -> Arc<()> {
        let entry = Arc::clone(&self.parts);
        if self.queued_parts() > self.parts_peak.get() {
            self.parts_peak.set(self.queued_parts());
            self.charge_peaks();
        }
        entry
    }

    fn queued_parts(&self) -> usize {
        Arc::strong_count(&self.parts) - 1
    }

    /// Whether another part would enlarge the table although memory is scarce.
    pub(super) fn has_enough_parts(&self) -> bool {
        self.queued_parts() >= self.parts_peak.get() && self.is_memory_scarce()
    }

    /// Whether any call is in progress, apart from streams that stay open.
    pub(super) fn has_calls(&self) -> bool {
        self.calls.now.get() > 0 || self.responses.now.get() > 0
    }

    pub(super) fn has_several_calls(&self) -> bool {
        self.calls.now.get() > 1
    }

    /// Whether the next frame must wait for [`Tables::frames_taken`].
    pub(super) fn has_enough_frames(&self, is_long: bool) -> bool {
        // An upload needs no larger table. Refusals need one as calls do, so they alone would not stop a burst.
        let must_not_grow = is_long
            || lasting::is_critical(self.holder.pool())
            || self.holder.pool().has_outrun_measurement();
        let frames_max = if must_not_grow { INITIAL_FRAMES_MAX } else { FRUGAL_FRAMES_MAX };
        self.frames.now.get() >= self.frames.peak.get().max(frames_max) && self.is_memory_scarce()
    }

    /// Records that calls wait because h2 has enough frames. `count` is asked only if it matters.
    ///
    /// A first burst ends its connection while the process is about to be killed. Refusing the calls would not be
    /// enough: that also fills buffers and tables, on each of thousands of connections.
    pub(super) fn calls_wait(&self, count: impl FnOnce() -> usize) {
        if !lasting::is_critical(self.holder.pool()) || self.burst_bytes() >= SMALL_TABLES_BYTES_MAX {
            return;
        }

        let calls_min =
            if self.holder.has_state() { BURST_CALLS_BESIDE_STREAMS_MIN } else { BURST_CALLS_MIN };
        if count() >= calls_min {
            self.has_overgrown.set(true);
        }
    }

    pub(super) fn is_memory_scarce(&self) -> bool {
        lasting::is_scarce(self.holder.pool())
    }

    pub(super) fn add_frame(&self) {
        self.raise(&self.frames, 1);
    }

    /// Records that the calls now run, and take their frames.
    pub(super) fn frames_taken(&self) {
        self.frames.now.set(0);
    }

    fn raise(&self, level: &Level, count: usize) {
        level.now.update(|now| now + count);
        if level.now.get() <= level.peak.get() {
            return;
        }

        level.peak.set(level.now.get());
        self.charge_burst();
    }

    /// Charges for growth that the client's requests have caused.
    fn charge_burst(&self) {
        self.charge_peaks();

        let is_first_burst = (2 * INITIAL_BYTES..SMALL_TABLES_BYTES_MAX).contains(&self.burst_bytes());
        // The server soon closes other connections, which is cheaper than to end streams.
        if is_first_burst
            && !self.holder.has_state()
            && lasting::is_exhausted_by_small_holders(self.holder.pool())
        {
            self.has_overgrown.set(true);
        }
    }

    fn charge_peaks(&self) {
        let bytes = self.burst_bytes()
            + self.parts_peak.get() * PART_BYTES
            + self.reset_streams_peak.get() * STREAM_BYTES;
        self.memory.borrow_mut().resize(bytes.saturating_sub(INITIAL_BYTES));
    }

    fn burst_bytes(&self) -> usize {
        // The connection writes after each turn of its calls. Only a client that does not read makes more pile up.
        let responses = self.calls.peak.get().min(CALLS_PER_TURN_MAX).max(self.responses.peak.get());
        self.streams.peak.get() * STREAM_BYTES
            + responses * RESPONSE_BYTES
            + self.frames.peak.get() * FRAME_BYTES
            + (self.header_bytes_peak.get() - INITIAL_HEADER_BYTES) * HEADER_COPIES
    }
}

impl Drop for Slots {
    fn drop(&mut self) {
        self.tables.streams.now.update(|now| now - self.streams);
        self.tables.calls.now.update(|now| now - self.calls);
        self.tables.publish_calls();
        self.tables.responses.now.update(|now| now - self.responses);
    }
}

#[cfg(test)]
mod tests {
    use trilith_rpc::pool::Pool;

    use super::*;

    #[test]
    fn a_burst_is_charged_for_the_responses_of_one_turn_unless_they_pile_up() {
        let pool = Pool::new(1 << 30);
        let tables = Tables::new(&LastingHolder::new(&pool, None));
        let streams_bytes = 1000 * STREAM_BYTES - INITIAL_BYTES;

        drop((0..1000).map(|_| tables.add_call()).collect::<Vec<_>>());
        assert_eq!(pool.used(), streams_bytes + CALLS_PER_TURN_MAX * RESPONSE_BYTES);

        drop(tables.add_responses(1000));
        assert_eq!(pool.used(), streams_bytes + 1000 * RESPONSE_BYTES);
    }

    #[test]
    fn refusals_are_charged_while_they_are_unsent_or_remembered() {
        let pool = Pool::new(1 << 30);
        let tables = Tables::new(&LastingHolder::new(&pool, None));
        for _ in 0..1000 {
            tables.stream_accepted();
            tables.streams_ended(1);
        }
        assert_eq!(pool.used(), 0);

        for _ in 0..=1000 {
            tables.stream_accepted();
        }
        let unsent_bytes = 1000 * (STREAM_BYTES + RESPONSE_BYTES) - INITIAL_BYTES;
        assert_eq!(pool.used(), unsent_bytes);

        tables.streams_reset(500);
        assert_eq!(pool.used(), unsent_bytes + 500 * STREAM_BYTES);
    }

    #[test]
    fn the_longest_headers_stay_charged() {
        let pool = Pool::new(1 << 30);
        let tables = Tables::new(&LastingHolder::new(&pool, None));
        let charges_kib = [1, 60, 1].map(|kib| {
            tables.record_headers(kib << 10);
            pool.used() >> 10
        });
        assert_eq!(charges_kib, [0, 113, 113]);
    }

    #[test]
    fn only_a_first_burst_in_a_full_pool_ends_a_connection() {
        let pool = Pool::new(1 << 20);
        let [quiet, busy, bursting] = [(); 3].map(|()| Tables::new(&LastingHolder::new(&pool, None)));
        let burst = |tables: &Rc<Tables>, calls| drop(Vec::from_iter((0..calls).map(|_| tables.add_call())));
        burst(&busy, 50);
        let holder = LastingHolder::new(&pool, None);
        let _stream = holder.charge(8 << 10);
        let watching = Tables::new(&holder);

        let _connections = pool.charge(pool.headroom());
        burst(&quiet, 2);
        burst(&busy, 60);
        burst(&bursting, 8);
        burst(&watching, 8);
        let are_closed = [quiet, busy, bursting, watching].map(|tables| tables.has_overgrown.get());
        assert_eq!(are_closed, [false, false, true, false]);
    }

    #[test]
    fn only_a_first_burst_ends_a_connection_while_the_process_is_about_to_be_killed() {
        let pool = Pool::new(1 << 20);
        let [early, quiet, busy, bursting] = [(); 4].map(|()| Tables::new(&LastingHolder::new(&pool, None)));
        drop(busy.add_responses(50));
        early.calls_wait(|| 100);

        lasting::set_critical(&pool, true);
        quiet.calls_wait(|| 3);
        busy.calls_wait(|| 100);
        bursting.calls_wait(|| 4);
        let are_closed = [early, quiet, busy, bursting].map(|tables| tables.has_overgrown.get());
        assert_eq!(are_closed, [false, false, false, true]);
    }

    #[test]
    fn only_a_large_burst_ends_a_connection_with_open_streams() {
        let pool = Pool::new(1 << 20);
        let holder = LastingHolder::new(&pool, None);
        let tables = Tables::new(&holder);
        let _renewals = holder.charge(5 << 10);

        lasting::set_critical(&pool, true);
        let are_closed = [31, 32].map(|calls| {
            tables.calls_wait(|| calls);
            tables.has_overgrown.get()
        });
        assert_eq!(are_closed, [false, true]);
    }

    #[test]
    fn a_burst_does_not_enlarge_the_table_of_frames_once_no_memory_is_left_for_that() {
        let pool = Pool::new(1 << 20);
        let _others = pool.charge(512 << 10);
        let frames_at_a_time = || {
            let tables = Tables::new(&LastingHolder::new(&pool, None));
            while !tables.has_enough_frames(false) {
                tables.add_frame();
            }
            tables.frames.now.get()
        };
        assert_eq!(frames_at_a_time(), 32);

        lasting::set_critical(&pool, true);
        assert_eq!(frames_at_a_time(), 3);
        lasting::set_critical(&pool, false);

        pool.allow_growth(0);
        let _growth = pool.charge(1);
        assert_eq!(frames_at_a_time(), 3);
    }
}
