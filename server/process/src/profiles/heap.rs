//! Heap profiles: which calls allocated the memory that is in use, estimated from samples.
//!
//! The process's allocator reports allocations. On average, one allocation per [`SAMPLE_BYTES`] is recorded with its
//! call stack, and stands for the others, as in Go. While profiles are disabled, this costs the allocator one relaxed
//! load.

use std::cell::Cell;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};

/// Average number of allocated bytes between two samples.
pub(super) const SAMPLE_BYTES: f64 = 524_288.0;
/// Number of different stacks to record. Allocations with further ones are added up under an empty stack.
const STACKS_MAX: usize = 16_384;
/// Calls that are recorded of a stack, from the innermost on.
const DEPTH_MAX: usize = 128;
/// Number of counters in [`LIVE`], a power of two.
const LIVE_SLOTS: usize = 1 << 16;

static ENABLED: AtomicBool = AtomicBool::new(false);
/// Number of live samples by the hash of their address. A count of zero shows without a lock that freed memory was not
/// sampled, which is the common case.
static LIVE: [AtomicU16; LIVE_SLOTS] = [const { AtomicU16::new(0) }; LIVE_SLOTS];
static TABLE: LazyLock<Mutex<Table>> = LazyLock::new(Mutex::default);

/// A thread's call stack, the innermost call first.
#[derive(Debug)]
pub struct CallStack {
    frames: [usize; DEPTH_MAX],
    len: usize,
}

/// Fills in the call stack of the current thread.
pub type CaptureStack = fn(&mut CallStack);

impl CallStack {
    /// Adds the return address of the next frame. Returns false if there is no room for more.
    pub fn push(&mut self, return_address: usize) -> bool {
        if let Some(frame) = self.frames.get_mut(self.len) {
            // The return address is after the call, which may be another line or even another function.
            *frame = return_address.saturating_sub(1);
            self.len += 1;
        }
        self.len < DEPTH_MAX
    }
}

thread_local! {
    static THREAD: Thread =
        const { Thread { remaining: Cell::new(0), random: Cell::new(0), in_table: Cell::new(false) } };
}

/// Sampling state of a thread. It has no destructor, because a thread may allocate until its very end.
struct Thread {
    /// Bytes until the next sample.
    remaining: Cell<usize>,
    random: Cell<u64>,
    /// The thread is using the table. Its allocations in the meantime belong to the table, and are not sampled.
    in_table: Cell<bool>,
}

#[derive(Default)]
struct Table {
    stacks: HashMap<Arc<[usize]>, Sums>,
    /// The live samples by address: stack, objects and bytes.
    live: HashMap<usize, (Arc<[usize]>, [i64; 2])>,
}

/// Objects and bytes allocated, then objects and bytes in use.
pub(super) type Sums = [i64; 4];

/// Starts to sample allocations.
pub(super) fn start() {
    ENABLED.store(true, Ordering::Relaxed);
}

/// Whether the allocator must report allocations.
#[inline]
pub fn is_enabled() -> bool {
    ENABLED.load(Ordering::Relaxed)
}

/// Reports that memory was allocated at this address. Address 0 means that the allocation failed.
pub fn allocated(address: usize, bytes: usize, capture: CaptureStack) {
    if address == 0 || !THREAD.with(|thread| thread.is_sample(address, bytes)) {
        return;
    }
    with_table(|table| {
        let mut calls = CallStack { frames: [0; DEPTH_MAX], len: 0 };
        capture(&mut calls);
        let calls = &calls.frames[..calls.len];

        // The probability of sampling an allocation of this size: a sample stands for 1 / chance allocations.
        let chance = 1.0 - (-(bytes as f64) / SAMPLE_BYTES).exp();
        let size = [1.0 / chance, bytes as f64 / chance].map(|sum| sum.round() as i64);

        let known = table.stacks.get_key_value(calls).map(|(frames, _)| Arc::clone(frames));
        let frames = known.unwrap_or_else(|| match table.stacks.len() {
            ..STACKS_MAX => calls.into(),
            _ => [].into(),
        });
        let sums = table.stacks.entry(Arc::clone(&frames)).or_default();
        *sums = [sums[0] + size[0], sums[1] + size[1], sums[2] + size[0], sums[3] + size[1]];
        if table.live.insert(address, (frames, size)).is_none() {
            LIVE[slot(address)].fetch_add(1, Ordering::Relaxed);
        }
    });
}

/// Reports that the memory at this address is about to be freed.
pub fn freed(address: usize) {
    if LIVE[slot(address)].load(Ordering::Relaxed) == 0 {
        return;
    }
    with_table(|table| {
        let Some((frames, size)) = table.live.remove(&address) else { return };
        LIVE[slot(address)].fetch_sub(1, Ordering::Relaxed);
        if let Some(sums) = table.stacks.get_mut(&frames) {
            *sums = [sums[0], sums[1], sums[2] - size[0], sums[3] - size[1]];
        }
    });
}

/// The sums of each stack.
pub(super) fn profile() -> Vec<(Vec<usize>, Sums)> {
    let all =
        |table: &mut Table| table.stacks.iter().map(|(frames, sums)| (frames.to_vec(), *sums)).collect();
    with_table(all).unwrap_or_default()
}

fn slot(address: usize) -> usize {
    (address as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) as usize >> (usize::BITS - LIVE_SLOTS.ilog2())
}

/// Runs `work` with the table. Returns None if the thread is using the table already.
fn with_table<T>(work: impl FnOnce(&mut Table) -> T) -> Option<T> {
    THREAD.with(|thread| {
        if thread.in_table.replace(true) {
            return None;
        }
        let done = work(&mut TABLE.lock().unwrap_or_else(PoisonError::into_inner));
        thread.in_table.set(false);
        Some(done)
    })
}

impl Thread {
    fn is_sample(&self, seed: usize, bytes: usize) -> bool {
        if self.random.get() == 0 {
            self.random.set(seed as u64);
            self.remaining.set(self.distance());
        }
        let remaining = self.remaining.get().checked_sub(bytes);
        self.remaining.set(remaining.unwrap_or_else(|| self.distance()));
        remaining.is_none()
    }

    /// Bytes until the next sample. They are random, so that regular patterns of allocations are sampled fairly.
    fn distance(&self) -> usize {
        // Marsaglia's xorshift, which never yields 0.
        let mut random = self.random.get();
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        self.random.set(random);
        let unit = ((random >> 11) as f64 + 1.0) / (1u64 << 53) as f64;
        (-unit.ln() * SAMPLE_BYTES) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The test binary's allocator does not report allocations, so the table contains only those of this test.
    #[test]
    fn samples_estimate_all_allocations() {
        const SIZES: [usize; 3] = [64, 4096, 3 << 20];
        const BYTES_PER_SIZE: usize = 256 << 20;
        let captures: [CaptureStack; 3] = [
            |calls| assert!(calls.push(11)),
            |calls| assert!(calls.push(21) && calls.push(22)),
            |calls| while calls.push(31) {},
        ];
        let mut address = 1 << 20;
        let mut live = Vec::new();
        for (size, capture) in SIZES.into_iter().zip(captures) {
            for number in 0..BYTES_PER_SIZE / size {
                address += size;
                allocated(address, size, capture);
                if number % 2 == 0 { freed(address) } else { live.push(address) }
            }
        }
        let found: HashMap<_, _> = profile().into_iter().collect();
        for (size, calls) in SIZES.into_iter().zip([vec![10], vec![20, 21], vec![30; DEPTH_MAX]]) {
            let [objects, bytes, live_objects, live_bytes] = found[&calls].map(|sum| sum as f64);
            let all = BYTES_PER_SIZE as f64;
            for (estimate, truth) in [
                (bytes, all),
                (objects * size as f64, all),
                (live_bytes, all / 2.0),
                (live_objects * size as f64, all / 2.0),
            ] {
                // Each estimate is based on hundreds of samples, so it is off by a few per cent.
                assert!((estimate / truth - 1.0).abs() < 0.4, "{size}: {estimate} for {truth}");
            }
        }
        live.into_iter().for_each(freed);
        assert!(profile().iter().all(|(_, sums)| sums[2..] == [0, 0]));
        assert!(LIVE.iter().all(|count| count.load(Ordering::Relaxed) == 0));
    }
}
