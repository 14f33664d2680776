//! The job that applies a long entry to a fork of the store.

use std::time::Duration;

use trilith_engine::Fork;
use trilith_state::apply::ApplyError;
use trilith_state::apply::write::{Write, Written};
use trilith_telemetry::metrics::Stopwatch;

/// A heavy write, and the fork to run it on.
#[derive(Debug)]
pub struct LongEntryJob {
    pub(crate) write: Box<Write>,
    pub(crate) fork: Fork,
}

/// The result of a [`LongEntryJob`].
#[derive(Debug)]
pub struct LongEntryResult {
    pub(crate) written: Result<Written, ApplyError>,
    pub(crate) fork: Fork,
    pub(crate) took: Duration,
}

impl LongEntryJob {
    pub(super) fn run(mut self) -> LongEntryResult {
        let stopwatch = Stopwatch::start();
        let written = self.write.run(self.fork.store());
        LongEntryResult { written, fork: self.fork, took: stopwatch.elapsed() }
    }
}
