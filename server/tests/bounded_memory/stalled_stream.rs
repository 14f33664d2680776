//! A stalled append stream must neither delay heartbeats nor queue messages without bound.

use std::time::Duration;

use trilith_member::core::PeerEvent;
use trilith_testkit::under_load;

use crate::support::peers::{Faults, append, block_on, heartbeat_latency, proxied_pair};

fn peak_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim().strip_suffix(" kB").unwrap().trim().parse::<u64>().unwrap() << 10
}

#[test]
fn peer_s4_a_stalled_append_stream_uses_bounded_memory_and_does_not_delay_heartbeats() {
    block_on(async {
        let (mut a, mut b, to_a, _to_b) = proxied_pair().await;
        to_a.faults.send_replace(Faults {
            head: "GET /raft/stream/msgapp",
            stalls: true,
            ..Faults::default()
        });
        let before = peak_bytes();
        let mut refused = false;
        for index in 0..1000 {
            a.transport.send(vec![append(1, 2, index, 1 << 20)]);
            if index % 20 == 0 {
                heartbeat_latency(&a, &mut b, 1).await;
            }
            while let Ok(event) = a.events.try_recv() {
                refused |= event == PeerEvent::Unreachable(2);
            }
        }
        assert!(refused, "the overflow is reported");
        let grown = peak_bytes() - before;
        // The queue holds up to 64 MiB. The margin is for the other tests of this binary.
        assert!(grown < 600 << 20, "1000 MiB were sent, the process grew by {grown} bytes");
        let (median, slowest) = heartbeat_latency(&a, &mut b, 100).await;
        assert!(median < under_load(Duration::from_millis(100)), "{median:?}, {slowest:?} at most");

        // A stalled write closes the connection, and the next connection works.
        to_a.faults.send_replace(Faults::default());
        a.wait_until_read_by(&mut b).await;
        let mut arrived = false;
        while !arrived {
            a.transport.send(vec![append(1, 2, 5000, 10)]);
            let receive = async { while b.message().await != append(1, 2, 5000, 10) {} };
            arrived = tokio::time::timeout(Duration::from_millis(500), receive).await.is_ok();
        }
    });
}
