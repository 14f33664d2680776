//! CPU profiles: records which functions run, about once per [`PERIOD`] of CPU time.
//!
//! The kernel checks such timers only at its clock ticks, so fewer samples than periods arrive. Each sample therefore
//! stands for an equal share of the CPU time that the process has used, not for one period.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use super::interrupts::Interrupter;
use super::unwind::Unwinder;

/// CPU time between two samples, as in Go.
const PERIOD: Duration = Duration::from_millis(10);
/// How often the copied stacks are collected: before all slots for them are full.
const COLLECT_INTERVAL: Duration = Duration::from_millis(20);

/// The samples of a CPU profile.
pub(super) struct CpuSamples {
    /// Number of samples with each call stack, the innermost call first.
    pub(super) stacks: HashMap<Vec<usize>, i64>,
    /// CPU time that a sample stands for, in nanoseconds.
    pub(super) period: i64,
}

/// Samples the process for `time`, or until `is_wanted` returns false because the client has disconnected.
///
/// # Errors
/// The message says why the process cannot be sampled.
pub(super) fn profile(time: Duration, is_wanted: impl Fn() -> bool) -> Result<CpuSamples, String> {
    let interrupter = Interrupter::take().ok_or("cpu profiling already in use")?;
    let mut unwinder = Unwinder::new().map_err(|error| error.to_string())?;
    interrupter.set_timer(PERIOD).map_err(|error| error.to_string())?;

    let (begin, end, mut stacks) = (cpu_nanos(), Instant::now() + time, HashMap::new());
    while let Some(left) = end.checked_duration_since(Instant::now()).filter(|_| is_wanted()) {
        std::thread::sleep(left.min(COLLECT_INTERVAL));
        for thread in interrupter.threads() {
            *stacks.entry(unwinder.calls(thread)).or_default() += 1;
        }
    }

    let samples: i64 = stacks.values().sum();
    Ok(CpuSamples { stacks, period: (cpu_nanos() - begin) / samples.max(1) })
}

/// CPU time that the process has used.
fn cpu_nanos() -> i64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec * 1_000_000_000 + time.tv_nsec
}
