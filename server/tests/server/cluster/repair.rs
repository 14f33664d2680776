//! A member with a damaged store answers reads and watches correctly, and repairs itself over the peer port.

use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;

use crate::support::cluster::{Cluster, alarms, get, hash, until};
use crate::support::{Client, block_on};

const KEYS: usize = 200;

fn value(n: usize) -> String {
    format!("value-{n:03}-{}", "v".repeat(300))
}

#[test]
fn a_watcher_of_a_damaged_member_gets_every_event() {
    let mut cluster = Cluster::start("repair", 3, &[]);
    block_on(async {
        let client = Client::connect(cluster.client(2)).await;
        for n in 0..KEYS {
            client.put(&format!("k{}", n % 50), value(n)).await;
        }
    });
    cluster.stop(2);
    let path = cluster.launches[2].data_dir().join("member/snap/db");
    let mut bytes = std::fs::read(&path).unwrap();
    for at in 0..bytes.len() {
        if bytes[at..].starts_with(b"value-") {
            bytes[at] ^= 1;
        }
    }
    std::fs::write(&path, bytes).unwrap();
    cluster.restart(2, &[]);
    block_on(async {
        let (key, range_end) = ("k".into(), "l".into());
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: 52,
            prev_kv: true,
            ..Default::default()
        };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let client = Client::connect(cluster.client(2)).await;
        let mut stream = client.open("/etcdserverpb.Watch/Watch", &request, false).await;
        let mut next = 50;
        while next < KEYS {
            for event in stream.next::<pb::WatchResponse>().await.unwrap().events {
                assert_eq!(event.kv.unwrap().value, value(next));
                assert_eq!(event.prev_kv.unwrap().value, value(next - 50));
                next += 1;
            }
        }
        assert_eq!(get(cluster.client(2), "k0").await, Ok(Some(value(150))));
        until(async || cluster.status(2).await.errors.is_empty().then_some(())).await;
        assert_eq!(hash(cluster.client(2), 0).await, hash(cluster.client(0), 0).await);
        assert!(alarms(cluster.client(0)).await.is_empty());
    });
    cluster.members[2].as_ref().unwrap().wait_for("the database file is intact again");
}
