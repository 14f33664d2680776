//! A member with a damaged store answers reads and watches correctly, and repairs itself over the peer port.

use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_testkit::real_etcd;

use crate::support::cluster::{Cluster, alarms, get, hash, new_launches, put, until};
use crate::support::{Client, block_on};

const KEYS: usize = 200;

fn value(n: usize) -> String {
    format!("value-{n:03}-{}", "v".repeat(300))
}

/// Writes the values, and restarts the third member with damage in them.
fn fill_and_damage(cluster: &mut Cluster, flags: &[&str]) {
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
    cluster.restart(2, flags);
}

#[test]
#[ignore = "needs a real etcd"]
fn a_damaged_member_stops_no_writes_beside_etcd_members() {
    let mut launches = new_launches("repair-etcd", 3);
    launches[..2].iter_mut().for_each(|launch| launch.binary = real_etcd("etcd").unwrap());
    let mut cluster = Cluster::start_with(launches, &[]);
    fill_and_damage(&mut cluster, &["--trilith-scrub-interval=1s"]);

    // The second warning comes after the time at which the data counts as lost.
    for _ in 0..2 {
        cluster.members[2].as_ref().unwrap().wait_for("etcd members supply no data");
    }
    assert!(block_on(alarms(cluster.client(0))).is_empty());
    block_on(put(cluster.client(0), "k", "v")).unwrap();
}

#[test]
fn a_watcher_of_a_damaged_member_gets_every_event() {
    let mut cluster = Cluster::start("repair", 3, &[]);
    fill_and_damage(&mut cluster, &[]);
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
