//! Members that lag. Log retention decides whether they receive entries or a snapshot (facts peer-N5 and I7).

use rustix::process::Signal;
use trilith_proto::etcdserverpb::PutRequest;

use super::join::enable_auth;
use crate::proxy::support::page;
use crate::support::cluster::{Cluster, get, put, until};
use crate::support::{Client, TERMINATED, block_on};

/// Whether a member that missed 300 entries gets a snapshot.
fn gets_snapshot(test: &str, flags: &[&str]) -> bool {
    let mut cluster = Cluster::start(test, 3, flags);
    let lagging = block_on(async {
        let leader = cluster.leader().await;
        let lagging = (leader + 1) % 3;
        cluster.kill(lagging);
        for n in 0..300 {
            put(cluster.client(leader), "key", &n.to_string()).await.unwrap();
        }
        lagging
    });
    let member = cluster.spawn(lagging, flags);
    let mut lines = member.wait_until_ready();
    let found = block_on(until(async || get(cluster.client(lagging), "key").await.ok()));
    assert_eq!(found.as_deref(), Some("299"));
    member.signal(Signal::TERM);
    let (code, more) = member.wait();
    assert_eq!(code, TERMINATED, "{more:#?}");
    lines.extend(more);
    lines.iter().any(|line| line.contains("applied snapshot"))
}

#[test]
fn snapshot_count_and_catchup_entries_decide_whether_a_snapshot_is_sent() {
    let count = "--snapshot-count=50";
    assert!(gets_snapshot("cut-short", &[count, "--snapshot-catchup-entries=10"]));
    assert!(
        !gets_snapshot("cut-long", &[count, "--snapshot-catchup-entries=1000"]),
        "enough entries are retained"
    );
    let rare = ["--snapshot-count=100000", "--snapshot-catchup-entries=10"];
    assert!(!gets_snapshot("cut-rare", &rare), "the log was not truncated yet");
}

#[test]
fn a_call_that_waits_for_the_login_of_its_token_is_charged_for_its_request() {
    const VALUE_BYTES: usize = 1_000_000;
    let mut cluster = Cluster::start("lagging-token", 2, &[]);
    block_on(enable_auth(cluster.client(0)));
    cluster.kill(1);

    block_on(async {
        // A simple token ends with the index of its login.
        let client = Client::connect(cluster.client(0)).await.with("token", "token.999999");
        let request =
            PutRequest { key: "key".into(), value: vec![0; VALUE_BYTES].into(), ..Default::default() };
        tokio::task::spawn_local(
            async move { client.try_call::<_, ()>("/etcdserverpb.KV/Put", &request).await },
        );

        let charged_bytes = || {
            let metrics = page(cluster.client(0), "/metrics").text();
            let mut values = metrics
                .lines()
                .filter_map(|line| line.strip_prefix(r#"trilith_client_memory_bytes{kind="calls"} "#));
            values.next().unwrap().parse::<f64>().unwrap() as usize
        };
        until(async || (charged_bytes() >= VALUE_BYTES).then_some(())).await;
    });
}
