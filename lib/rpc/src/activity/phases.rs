//! Divides the time of a call into phases. A call is in exactly one phase at a time, so they add up to its duration.

use std::time::Duration;

use trilith_telemetry::metrics::Stopwatch;

/// What a call is doing, or waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// It waits for its request, for memory, for a thread, or for its turn in the log.
    Queue,
    /// Its entry is written to this member's log.
    Log,
    /// It waits for a majority to store its entry, or for its read index.
    Quorum,
    /// Its entry is applied, or its handler reads the store.
    Apply,
    /// It waits for pages of the store's file.
    DiskRead,
    /// Its response is sent.
    Send,
}

const PHASES: usize = Phase::Send as usize + 1;

#[derive(Debug)]
pub(super) struct Timeline {
    phase: Phase,
    since: Stopwatch,
    /// The time of each phase. That of the current one is negative if time was moved out of it.
    nanos: [i64; PHASES],
}

impl Timeline {
    pub(super) fn start() -> Timeline {
        Timeline { phase: Phase::Queue, since: Stopwatch::start(), nanos: [0; PHASES] }
    }

    /// Ends the current phase, and returns it.
    pub(super) fn enter(&mut self, phase: Phase, now: Stopwatch) -> Phase {
        self.nanos[self.phase as usize] += self.in_phase(now).as_nanos() as i64;
        self.since = now;
        std::mem::replace(&mut self.phase, phase)
    }

    /// The time since the current phase began.
    pub(super) fn in_phase(&self, now: Stopwatch) -> Duration {
        now.since(self.since)
    }

    /// Counts a part of the current phase under another one.
    pub(super) fn move_time(&mut self, to: Phase, time: Duration) {
        self.nanos[self.phase as usize] -= time.as_nanos() as i64;
        self.nanos[to as usize] += time.as_nanos() as i64;
    }

    /// The time of all phases that have ended.
    pub(super) fn total(&self) -> Duration {
        Duration::from_nanos(self.nanos.iter().sum::<i64>().max(0) as u64)
    }

    /// The time of each phase, in the order of [`Phase`].
    pub(super) fn micros(&self) -> [u64; PHASES] {
        self.nanos.map(|nanos| nanos.max(0) as u64 / 1000)
    }
}
