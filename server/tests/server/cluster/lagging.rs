//! Log retention decides whether a lagging follower receives entries or a snapshot (facts peer-N5 and I7).

use rustix::process::Signal;

use crate::support::cluster::{Cluster, get, put, until};
use crate::support::{TERMINATED, block_on};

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
