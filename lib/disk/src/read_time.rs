//! Measures how long each thread waits for the store's file. The time is reported, and decides nothing.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// A read that may wait for the disk takes this much of a slice.
const READ_COST_BYTES: usize = 16 << 10;

thread_local!(static WAITED: Cell<Duration> = const { Cell::new(Duration::ZERO) });

/// The time that the calling thread has spent in blocking reads of pages and values.
pub fn time_in_reads() -> Duration {
    WAITED.get()
}

/// Runs a blocking read, and adds its duration to [`time_in_reads`].
pub fn timed_read<T>(read: impl FnOnce() -> T) -> T {
    crate::slice::spend(READ_COST_BYTES);
    let started = Instant::now();
    let result = read();
    WAITED.set(WAITED.get() + started.elapsed());
    result
}
