//! A slow sync, injected with a failpoint. Failpoints are global, so this test has its own process.
#![allow(clippy::unwrap_used)]

mod common;

use std::time::{Duration, Instant};

use common::*;
use trilith_wal::Wal;

#[test]
fn a_sleep_before_the_sync_delays_the_batch_but_not_the_caller() {
    const SLEEP: Duration = Duration::from_secs(1);
    trilith_failpoint::start(None, Some("walBeforeSync=sleep(\"1s\")")).unwrap();
    on_every_path(64 << 10, |options| {
        let mut wal = Wal::create(options.clone(), OWNER).unwrap();
        if wal.event_fd().is_none() {
            // A simulated disk has its own sync latency.
            return;
        }
        let started = Instant::now();
        let ticket = wal.append([entry(1, 1, b"slow")], None, true);
        assert!(wal.poll().unwrap() < ticket && started.elapsed() < SLEEP, "{}", wal.io_name());
        assert!(wal.flush().unwrap() == ticket && started.elapsed() >= SLEEP, "{}", wal.io_name());
        drop(wal);
        assert_eq!(Wal::open(options, 0).unwrap().1.entries.len(), 1);
    });
}
