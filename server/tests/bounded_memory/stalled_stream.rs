//! A stalled append stream must neither delay heartbeats nor queue messages without bound.

use std::time::Duration;

use trilith_member::core::PeerEvent;

use crate::support::peers::{Mood, append, beat, block_on, pair};

fn peak_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim().strip_suffix(" kB").unwrap().trim().parse::<u64>().unwrap() << 10
}

#[test]
fn s4_heartbeats_do_not_wait_for_a_stalled_stream_of_appends_and_nothing_piles_up() {
    block_on(async {
        let (mut a, mut b, to_a, _to_b) = pair().await;
        to_a.mood.send_replace(Mood { head: "GET /raft/stream/msgapp", stalls: true, ..Mood::default() });
        let before = peak_bytes();
        let mut refused = false;
        for index in 0..1000 {
            a.transport.send(vec![append(1, 2, index, 1 << 20)]);
            if index % 20 == 0 {
                beat(&a, &mut b, 1).await;
            }
            while let Ok(event) = a.heard.try_recv() {
                refused |= event == PeerEvent::Unreachable(2);
            }
        }
        assert!(refused, "what does not fit is reported");
        let grown = peak_bytes() - before;
        // 64 MiB may wait; other tests of this binary run meanwhile.
        assert!(grown < 600 << 20, "1000 MiB were sent, the process grew by {grown} bytes");
        let (median, slowest) = beat(&a, &mut b, 100).await;
        assert!(median < Duration::from_millis(100), "{median:?}, {slowest:?} at most");

        // A write that makes no progress ends the connection, and what is dialed then works.
        to_a.mood.send_replace(Mood::default());
        a.is_read_by(&mut b).await;
        let mut arrived = false;
        while !arrived {
            a.transport.send(vec![append(1, 2, 5000, 10)]);
            let hears = async { while b.message().await != append(1, 2, 5000, 10) {} };
            arrived = tokio::time::timeout(Duration::from_millis(500), hears).await.is_ok();
        }
    });
}
