//! Locks of clients that disconnect from a running server.

use std::time::Duration;

use trilith_proto::etcdserverpb::{LeaseGrantRequest, LeaseGrantResponse, RangeRequest, RangeResponse};
use trilith_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

use crate::support::{Client, block_on, new_data_dir, start};

/// K3: a client that disconnects while it waits leaves no key, at any moment: before the key is in the log,
/// while it is being written, and while older keys exist.
#[test]
fn k3_disconnected_waiters_leave_no_key() {
    let dir = new_data_dir("locks");
    let member = start(&dir, &["--trilith-io-threads=2"]);
    block_on(async {
        let client = Client::connect(member.address).await;
        for id in 1..=61 {
            let request = LeaseGrantRequest { id, ttl: 3600 };
            let _: LeaseGrantResponse = client.call("/etcdserverpb.Lease/LeaseGrant", &request).await;
        }
        let request = |lease| LockRequest { name: "n".into(), lease };
        let held: LockResponse = client.call("/v3lockpb.Lock/Lock", &request(1)).await;
        for lease in 2..=60 {
            let other = Client::connect(member.address).await;
            let request = request(lease);
            let locking = other.try_call::<_, LockResponse>("/v3lockpb.Lock/Lock", &request);
            let timeout = Duration::from_micros(lease as u64 * 50);
            tokio::time::timeout(timeout, locking).await.expect_err("another client holds the lock");
            // This follows the claim in the log. A claim that came after the unlock would be first, and would stay.
            other.put("barrier", "").await;
        }
        let all = RangeRequest { key: "n/".into(), range_end: "n0".into(), ..Default::default() };
        loop {
            let found: RangeResponse = client.call("/etcdserverpb.KV/Range", &all).await;
            if found.count == 1 {
                assert_eq!(found.kvs[0].key, held.key);
                break;
            }
        }
        let request = UnlockRequest { key: held.key };
        let _: UnlockResponse = client.call("/v3lockpb.Lock/Unlock", &request).await;
        let next: LockResponse =
            client.call("/v3lockpb.Lock/Lock", &LockRequest { name: "n".into(), lease: 61 }).await;
        assert_eq!(next.key, "n/3d");
    });
    member.stop();
}
