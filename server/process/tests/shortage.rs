//! The pools and the measured memory belong to the whole process, so this test has one to itself.

use std::hint::black_box;

use trilith_process::memory::{follow, pools};
use trilith_rpc::lasting::{awaits_closing, is_critical};

const LIMIT_BYTES: usize = 64 << 20;

/// Measures the process. Returns whether the shortage is critical, and whether input waits for connections to close.
fn measure() -> (bool, bool) {
    follow(LIMIT_BYTES as u64);
    (is_critical(&pools().connections), awaits_closing(&pools().connections))
}

#[test]
fn input_waits_only_while_connections_cause_a_critical_shortage() {
    let mut connections = pools().connections.charge(LIMIT_BYTES / 2);
    assert_eq!(measure(), (false, false), "there is free memory");

    let ballast = black_box(vec![1u8; LIMIT_BYTES]);
    assert_eq!(measure(), (true, true));

    connections.resize(LIMIT_BYTES / 5);
    assert_eq!(measure(), (true, false), "something else has taken the memory");
    drop(ballast);
}
