//! What stays of the log for members that lag behind (N5, I7): they get entries, or a snapshot.

use rustix::process::Signal;

use crate::support::cluster::{Group, get, put, until};
use crate::support::{TERMINATED, block_on};

/// Whether a member that missed 300 entries gets a snapshot.
fn gets_snapshot(test: &str, flags: &[&str]) -> bool {
    let mut group = Group::start(test, 3, flags);
    let behind = block_on(async {
        let leader = group.leader().await;
        let behind = (leader + 1) % 3;
        group.kill(behind);
        for n in 0..300 {
            put(group.client(leader), "key", &n.to_string()).await.unwrap();
        }
        behind
    });
    let member = group.places[behind].spawn(&group.cluster, flags);
    let mut lines = member.wait_for("ready to serve client requests");
    let found = block_on(until(async || get(group.client(behind), "key").await.ok()));
    assert_eq!(found.as_deref(), Some("299"));
    member.signal(Signal::TERM);
    let (code, more) = member.wait();
    assert_eq!(code, TERMINATED, "{more:#?}");
    lines.extend(more);
    lines.iter().any(|line| line.contains("applied snapshot"))
}

#[test]
fn snapshot_count_and_catchup_entries_say_who_needs_a_snapshot() {
    let count = "--snapshot-count=50";
    assert!(gets_snapshot("cut-short", &[count, "--snapshot-catchup-entries=10"]));
    assert!(!gets_snapshot("cut-long", &[count, "--snapshot-catchup-entries=1000"]), "the cut leaves enough");
    let rare = ["--snapshot-count=100000", "--snapshot-catchup-entries=10"];
    assert!(!gets_snapshot("cut-rare", &rare), "nothing was cut yet");
}
