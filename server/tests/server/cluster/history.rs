//! Members that have lost acknowledged entries repair themselves, and members that have diverged stop.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use trilith_disk::RealDisk;
use trilith_member::dry_run::{self, StartOutcome};

use crate::support::block_on;
use crate::support::cluster::{Cluster, alarms, alter_value, get, hash, put, store_options, until};

const READY: &str = "ready to serve client requests";
const UNDECIDED: &str = "members have different keys";

fn write(cluster: &Cluster, at: usize, value: &str) -> i64 {
    block_on(until(async || put(cluster.client(at), "key", value).await.ok()))
}

fn stop(cluster: &mut Cluster, at: usize) {
    cluster.stop(at);
}

fn copy_dir(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

fn put_back(dir: &Path) {
    std::fs::remove_dir_all(dir.join("member")).unwrap();
    std::fs::rename(dir.join("copy"), dir.join("member")).unwrap();
}

fn predict(dir: &Path) -> StartOutcome {
    dry_run::predict(Arc::new(RealDisk), dir, &dir.join("member/wal"))
}

/// Starts a member, which must repair itself in that one process.
fn assert_repairs(cluster: &mut Cluster, at: usize) {
    let has_log = cluster.launches[at].data_dir().join("member/wal").exists();
    let member = cluster.spawn(at, &[]);
    member.wait_for("repaired the data directory from a peer");
    let lines = member.wait_for(READY);
    assert_eq!(lines.iter().any(|line| line.contains("is obsolete")), !has_log, "{lines:#?}");
    cluster.members[at] = Some(member);
    let (revision, other) = (write(cluster, at, "after"), (at + 1) % 3);
    block_on(async {
        assert_eq!(get(cluster.client(other), "key").await.unwrap().unwrap(), "after");
        assert_eq!(hash(cluster.client(at), revision).await, hash(cluster.client(other), revision).await);
    });
    assert!(!cluster.launches[at].data_dir().join("member/snap/db.incomplete").exists());
}

/// Starts a member, which must exit with this reason, now and at the next start.
fn assert_diverges(cluster: &Cluster, at: usize, reason: &str) {
    for _ in 0..2 {
        let member = cluster.spawn(at, &[]);
        let line = member.wait_for("etcd stopped because of an error").pop().unwrap();
        assert!(line.contains("this member's data differs") && line.contains(reason), "{line}");
        assert_eq!(member.wait().0, Some(1));
    }
    assert!(matches!(predict(&cluster.launches[at].data_dir()), StartOutcome::Refuses(_)));
}

/// Stops all members, and then changes a value in the first one's store.
fn stopped_cluster_with_altered_value(test: &str, count: usize) -> Cluster {
    let mut cluster = Cluster::start(test, count, &[]);
    write(&cluster, 0, "value");
    for at in 1..count {
        block_on(until(async || get(cluster.client(at), "key").await.ok()));
    }
    (0..count).for_each(|at| stop(&mut cluster, at));
    alter_value(&cluster.launches[0].data_dir(), "key");
    cluster
}

#[test]
fn a_follower_that_lost_acknowledged_entries_repairs_itself() {
    let mut cluster = Cluster::start("history-lost", 3, &[]);
    let at = (block_on(cluster.leader()) + 1) % 3;
    let dir = cluster.launches[at].data_dir();

    // An older copy of the directory.
    stop(&mut cluster, at);
    copy_dir(&dir.join("member"), &dir.join("copy"));
    cluster.restart(at, &[]);
    (0..3).for_each(|_| _ = write(&cluster, at, "acknowledged"));
    cluster.kill(at);
    put_back(&dir);
    assert!(matches!(predict(&dir), StartOutcome::Starts));
    assert_repairs(&mut cluster, at);

    // The end of the log reads as zeros.
    (0..5).for_each(|_| _ = write(&cluster, at, &"x".repeat(10_000)));
    cluster.kill(at);
    let mut files = std::fs::read_dir(dir.join("member/wal")).unwrap().map(|entry| entry.unwrap().path());
    let segment = files.find(|path| path.extension().is_some_and(|end| end == "wal")).unwrap();
    let end = std::fs::read(&segment).unwrap().iter().rposition(|byte| *byte != 0).unwrap();
    let start = (end - 30_000) / 4096 * 4096;
    let file = std::fs::File::options().write(true).open(&segment).unwrap();
    file.write_all_at(&vec![0; end + 1 - start], start as u64).unwrap();
    assert_repairs(&mut cluster, at);

    // The log is deleted.
    stop(&mut cluster, at);
    std::fs::remove_dir_all(dir.join("member/wal")).unwrap();
    assert!(matches!(predict(&dir), StartOutcome::Repairs(_)));
    assert_repairs(&mut cluster, at);

    // The log is deleted, and the store has no checkpoint with entries yet.
    stop(&mut cluster, at);
    std::fs::remove_dir_all(dir.join("member/wal")).unwrap();
    std::fs::remove_file(dir.join("member/snap/db")).unwrap();
    drop(trilith_engine::Store::open(store_options(&dir)).unwrap());
    assert_repairs(&mut cluster, at);
}

#[test]
fn the_member_with_the_only_copy_of_a_write_stops_and_keeps_it() {
    let mut cluster = Cluster::start("history-split", 3, &[]);
    write(&cluster, 2, "old");
    stop(&mut cluster, 2);
    write(&cluster, 1, "old");
    stop(&mut cluster, 1);
    let dir = cluster.launches[1].data_dir();
    copy_dir(&dir.join("member"), &dir.join("copy"));
    cluster.restart(1, &[]);
    (0..10).for_each(|_| _ = write(&cluster, 0, "only copy"));
    cluster.kill(1);
    stop(&mut cluster, 0);
    put_back(&dir);

    cluster.members[2] = Some(cluster.spawn(2, &[]));
    cluster.restart(1, &[]);
    write(&cluster, 1, "other history");
    assert_eq!(block_on(until(async || get(cluster.client(2), "key").await.ok())).unwrap(), "other history");
    assert_diverges(&cluster, 0, "db.diverged");
    assert_eq!(block_on(get(cluster.client(1), "key")).unwrap().unwrap(), "other history");

    (1..3).for_each(|at| cluster.kill(at));
    cluster.restart(0, &["--force-new-cluster"]);
    stop(&mut cluster, 0);
    cluster.restart(0, &[]);
    assert_eq!(block_on(get(cluster.client(0), "key")).unwrap().unwrap(), "only copy");
}

#[test]
fn a_member_with_an_altered_value_stops_without_an_alarm() {
    let mut cluster = stopped_cluster_with_altered_value("history-altered", 3);

    // Its peers are down when it starts, so only a later comparison can find the difference.
    let altered = cluster.spawn(0, &[]);
    altered.wait_for("opened the data directory");
    for at in 1..3 {
        cluster.members[at] = Some(cluster.spawn(at, &[]));
    }
    altered.wait_for("its keys differ from those of the majority");
    assert_eq!(altered.wait().0, Some(1));
    assert_diverges(&cluster, 0, "its keys differ from those of the majority");
    write(&cluster, 1, "the others go on");
    assert!(block_on(alarms(cluster.client(1))).is_empty());
}

#[test]
fn one_of_two_voters_with_different_keys_stops() {
    let cluster = stopped_cluster_with_altered_value("history-tie", 2);
    let members = [0, 1].map(|at| cluster.spawn(at, &[]));
    for member in &members {
        member.wait_for(UNDECIDED);
    }
    let reason_of = |at: usize| {
        let reason = std::fs::read_to_string(cluster.launches[at].data_dir().join("member/snap/db.diverged"));
        reason.ok().filter(|reason| !reason.is_empty())
    };
    let reason = block_on(until(async || reason_of(0).xor(reason_of(1))));
    assert!(reason.contains("its keys differ from those of the leader"), "{reason}");
}
