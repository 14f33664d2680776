//! `--experimental-leasing-prefix`, among Trilith's proxies and with etcd's.

use std::process::Command;

use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::request_op::Request;
use trilith_testkit::{Process, TempDir, free_address, real_etcd};

use super::kv::{
    DELETE, PUT, RANGE, TXN, assert_reads_follow_writes, grant, keys, member, pairs, proxy, put, range,
    revoke, txn, value,
};
use crate::support::cluster::until;
use crate::support::{Client, block_on};

const FLAGS: [&str; 2] = ["--experimental-leasing-prefix=_/", "--namespace=n/"];
const WRITTEN_BY_ETCD: &str = "etcd";

/// Checks that each kind of write takes a key from its owner. The keys begin with `name`.
async fn assert_writes_revoke(direct: &Client, owner: &Client, writer: &Client, name: &str) {
    for (kind, expected) in [("put", "new"), ("txn", "new"), ("delete", "")] {
        let key = format!("{name}/{kind}");
        let marker = || range(&format!("n/_/{key}"), "");
        writer.put(&key, "old").await;
        assert_eq!(value(owner, range(&key, "")).await, "old");
        assert_ne!(pairs(direct, marker()).await[0].lease, 0);
        let put = put(&key, "new", 0);
        match kind {
            "put" => {
                // etcd's proxy applies a put twice if it does not own the key.
                let previous = if name == WRITTEN_BY_ETCD { "new" } else { "old" };
                assert_eq!(
                    writer.call::<_, pb::PutResponse>(PUT, &put).await.prev_kv.unwrap().value,
                    previous
                );
            }
            "txn" => {
                let nested = txn(vec![Request::RequestTxn(txn(vec![Request::RequestPut(put)]))]);
                assert!(writer.call::<_, pb::TxnResponse>(TXN, &nested).await.succeeded);
            }
            _ => {
                let (key, range_end) = (format!("{name}/").into(), format!("{name}0").into());
                let delete = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
                assert_eq!(writer.call::<_, pb::DeleteRangeResponse>(DELETE, &delete).await.deleted, 3);
            }
        }
        assert_eq!(pairs(direct, marker()).await, []);
        assert_eq!(value(owner, range(&key, "")).await, expected);
    }
}

#[test]
fn writes_revoke_owned_keys() {
    block_on(async {
        let (cluster, direct) = member("proxy-leasing").await;
        let (_first, owner) = proxy(&[&cluster], &FLAGS).await;
        let (_second, writer) = proxy(&[&cluster], &FLAGS).await;
        assert_writes_revoke(&direct, &owner, &writer, "other").await;
        assert_writes_revoke(&direct, &owner, &owner, "own").await;
        for round in 0..20 {
            assert_reads_follow_writes(&writer, &owner, range(&format!("race/{round}"), ""), 2).await;
        }

        let many: Vec<_> = (0..100).map(|number| format!("many/{number}")).collect();
        for key in &many {
            assert_eq!(value(&owner, range(key, "")).await, "");
        }
        let () = writer
            .call(TXN, &txn(many.iter().map(|key| Request::RequestPut(put(key, "1", 0))).collect()))
            .await;
        for key in &many {
            assert_eq!(value(&owner, range(key, "")).await, "1");
        }
    });
}

#[test]
fn an_owner_replaces_a_lost_session_and_reads_without_the_cluster() {
    block_on(async {
        let (mut cluster, direct) = member("proxy-leasing-session").await;
        let (_proxy, client) = proxy(&[&cluster], &FLAGS).await;
        let markers = async || pairs(&direct, range("n/_/", "n/_0")).await;
        grant(&client, 7).await;
        let () = client.call(PUT, &put("expiring", "1", 7)).await;
        client.put("large", vec![0; 100_000]).await;
        client.put("k", "1").await;
        for (key, bytes) in [("expiring", 1), ("large", 100_000), ("k", 1)] {
            assert_eq!(value(&client, range(key, "")).await.len(), bytes);
        }
        until(async || (keys(&markers().await) == ["n/_/k"]).then_some(())).await;

        revoke(&direct, markers().await[0].lease).await;
        direct.put("n/k", "2").await;
        until(async || {
            (value(&client, range("k", "")).await == "2" && markers().await.len() == 1).then_some(())
        })
        .await;

        cluster.kill(0);
        assert_eq!(value(&client, range("k", "")).await, "2");
        let count = pb::RangeRequest { count_only: true, ..range("k", "") };
        let counted: pb::RangeResponse = client.call(RANGE, &count).await;
        assert_eq!((counted.count, counted.kvs.len()), (1, 0));

        cluster.restart(0, &[]);
        until(async || client.try_call::<_, ()>(PUT, &put("k", "3", 0)).await.ok()).await;
        assert_eq!(value(&client, range("k", "")).await, "3");
    });
}

#[test]
#[ignore = "needs real etcd"]
fn a_proxy_of_real_etcd_shares_the_prefix() {
    block_on(async {
        let (cluster, direct) = member("proxy-leasing-real").await;
        let (_ours, ours) = proxy(&[&cluster], &FLAGS).await;
        let (address, dir) = (free_address(), TempDir::new("proxy-leasing-real"));
        let mut command = Command::new(real_etcd("etcd").unwrap());
        command.args(["grpc-proxy", "start"]).args(FLAGS).current_dir(&*dir);
        command.arg(format!("--endpoints={}", cluster.client(0))).arg(format!("--listen-addr={address}"));
        let _theirs = Process::spawn(command);
        let theirs = until(async || Client::try_connect(address).await.ok()).await;
        assert_writes_revoke(&direct, &ours, &theirs, WRITTEN_BY_ETCD).await;
        assert_writes_revoke(&direct, &theirs, &ours, "theirs").await;
    });
}
