//! A member whose files are too damaged to open repairs them from its peers, over the peer port.

use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::watch;
use trilith_testkit::Rng;

use crate::support::block_on;
use crate::support::cluster::{Cluster, alarms, get, hash, new_launches, put, until};
use crate::support::peers::{Faults, relay_all};

fn flip(path: &Path, offset: u64) {
    let file = std::fs::File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 4], offset).unwrap();
}

fn segment(cluster: &Cluster, seq: u64) -> PathBuf {
    cluster.launches[0].data_dir().join(format!("member/wal/{seq:016x}-0000000000000000.wal"))
}

/// Flips a bit of the log entry that has this value.
fn damage_entry(segment: &Path, value: &str) {
    let bytes = std::fs::read(segment).unwrap();
    flip(segment, bytes.windows(value.len()).position(|found| found == value.as_bytes()).unwrap() as u64);
}

fn write(cluster: &Cluster, at: usize, value: &str) -> i64 {
    block_on(until(async || put(cluster.client(at), "key", value).await.ok()))
}

/// Returns the lines that the member has logged up to the end of its repair.
fn assert_repaired(cluster: &mut Cluster, source: &str) -> Vec<String> {
    let revision = write(cluster, 1, source);
    let member = cluster.spawn(0, &[]);
    let lines = member.wait_for("repaired the data directory from a peer");
    let line = lines.last().unwrap();
    assert!(line.contains(&format!(r#""source":"{source}""#)), "{line}");
    member.wait_until_ready();
    cluster.members[0] = Some(member);
    block_on(async {
        assert_eq!(until(async || get(cluster.client(0), "key").await.ok()).await.unwrap(), source);
        assert_eq!(hash(cluster.client(0), revision).await, hash(cluster.client(1), revision).await);
        assert!(alarms(cluster.client(0)).await.is_empty());
    });
    lines
}

#[test]
fn a_damaged_log_and_a_damaged_store_are_repaired_at_startup() {
    let mut cluster = Cluster::start("rescue", 3, &[]);
    write(&cluster, 0, "precious");
    cluster.stop(0);
    damage_entry(&segment(&cluster, 0), "precious");
    assert_repaired(&mut cluster, "entries");
    assert!(segment(&cluster, 0).with_extension("wal.broken").exists());

    // Both meta pages, and the log's only copy of the ids.
    cluster.kill(0);
    let store = cluster.launches[0].data_dir().join("member/snap/db");
    (100..40_000).step_by(1000).for_each(|offset| flip(&store, offset));
    flip(&segment(&cluster, 1), 40);
    assert_repaired(&mut cluster, "store");
    assert!(store.with_extension("broken").exists());
    assert!(!segment(&cluster, 0).with_extension("wal.broken").exists());
}

/// No connection carries the whole store, so only a transfer that resumes can complete.
#[test]
fn an_interrupted_transfer_of_a_store_resumes() {
    const CUT_BYTES: usize = 2 << 20;
    let faults = Faults { head: "POST /raft/rescue/store", cut_after: Some(CUT_BYTES), ..Faults::default() };
    let mut launches = new_launches("repair-resumes", 3);
    for launch in &mut launches[1..] {
        let faults = watch::Sender::new(faults.clone());
        launch
            .proxy_peer_port(async move |port, to| {
                relay_all(port, to.peer, faults.subscribe(), Arc::default()).await
            })
            .unwrap();
    }
    let mut cluster = Cluster::start_with(launches, &[]);

    // At least 7 MB after compression.
    let mut rng = Rng::new(1);
    for _ in 0..24 {
        let value = String::from_iter(rng.bytes(512 << 10).iter().map(|byte| char::from(b'a' + byte % 26)));
        write(&cluster, 0, &value);
    }
    cluster.stop(0);
    let snap_dir = cluster.launches[0].data_dir().join("member/snap");
    (100..40_000).step_by(1000).for_each(|offset| flip(&snap_dir.join("db"), offset));
    let lines = assert_repaired(&mut cluster, "store");

    let resumed = lines.iter().filter(|line| line.contains("resuming the interrupted transfer of a store"));
    let offsets =
        resumed.map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap()["bytes"].as_u64());
    let offsets = Vec::from_iter([0].into_iter().chain(offsets.map(Option::unwrap)));
    assert!(offsets.len() > 3, "{lines:#?}");
    assert!(offsets.is_sorted_by(|a, b| a + CUT_BYTES as u64 / 2 < *b), "little is sent again: {offsets:?}");
    for file in std::fs::read_dir(snap_dir).unwrap() {
        assert_ne!(file.unwrap().path().extension(), Some("part".as_ref()));
    }
}

#[test]
fn a_peer_resumes_only_the_store_whose_prefix_the_member_has() {
    let mut cluster = Cluster::start("repair-prefix", 2, &[]);
    let stopped = block_on(cluster.status(1)).header.unwrap();
    cluster.kill(1);
    let fetch = |headers: &str| {
        let mut stream = std::net::TcpStream::connect(cluster.launches[0].peer).unwrap();
        let request = format!(
            "POST /raft/rescue/store HTTP/1.1\r\nHost: peer\r\nConnection: close\r\nX-Server-Version: 3.7.0\r\n\
             X-Etcd-Cluster-Id: {:x}\r\nX-Server-From: {:x}\r\n{headers}\r\n",
            stopped.cluster_id, stopped.member_id
        );
        stream.write_all(request.as_bytes()).unwrap();
        let mut head = Vec::new();
        stream.read_to_end(&mut head).unwrap();
        let body = head.split_off(head.windows(4).position(|end| end == b"\r\n\r\n").unwrap() + 4);
        (String::from_utf8(head).unwrap(), body)
    };

    // An older member does not ask to resume.
    let (head, _) = block_on(until(async || Some(fetch("")).filter(|(head, _)| head.contains(" 200 OK"))));
    assert!(!head.contains("X-Trilith-Snapshot-Offset"), "{head}");

    let (head, store) = fetch("X-Trilith-Snapshot-Offset: 0\r\n");
    assert!(head.contains("X-Trilith-Snapshot-Offset: 0\r\n"), "{head}");
    let position = head.lines().find_map(|line| line.strip_prefix("X-Trilith-Snapshot: ")).unwrap();
    let resume = |position: &str, crc: u32| {
        fetch(&format!(
            "X-Trilith-Snapshot-Offset: 5000\r\nX-Trilith-Snapshot-Crc: {crc}\r\nX-Trilith-Snapshot: {position}\r\n"
        ))
    };
    let crc = crc32c::crc32c(&store[..5000]);
    let (head, rest) = resume(position, crc);
    assert!(head.contains("X-Trilith-Snapshot-Offset: 5000\r\n") && rest == store[5000..], "{head}");

    // "EAE=" is a position with index 1 and nothing else.
    for (position, crc) in [("EAE=", crc), (position, crc ^ 1)] {
        let (head, _) = resume(position, crc);
        assert!(head.starts_with("HTTP/1.1 409"), "{head}");
    }
}

#[test]
fn without_peers_the_member_exits_and_leaves_its_log_unchanged() {
    let mut cluster = Cluster::start("rescue-alone", 3, &[]);
    write(&cluster, 0, "precious");
    cluster.stop(0);
    (1..3).for_each(|at| cluster.kill(at));
    damage_entry(&segment(&cluster, 0), "precious");
    let before = std::fs::read(segment(&cluster, 0)).unwrap();
    let flags = ["--heartbeat-interval=5", "--election-timeout=25"];
    let (code, lines) = cluster.spawn(0, &flags).wait();
    assert_eq!(code, Some(1));
    for part in ["is damaged at offset", "No peer could repair this member", &cluster.launches[2].peer_url()]
    {
        assert!(lines.last().unwrap().contains(part), "{part}: {lines:#?}");
    }
    assert!(std::fs::read(segment(&cluster, 0)).unwrap() == before);
}

#[test]
fn only_stopped_members_of_the_cluster_are_served() {
    let mut cluster = Cluster::start("rescue-strangers", 2, &[]);
    let [own, other] = [0, 1].map(|at| block_on(cluster.status(at)).header.unwrap());
    let (server, address) = (cluster.members[0].take().unwrap(), cluster.launches[0].peer);
    let status = |what: &str, cluster_id: u64, from: u64| {
        let mut stream = std::net::TcpStream::connect(address).unwrap();
        let request = format!(
            "POST /raft/rescue/{what} HTTP/1.1\r\nHost: peer\r\nX-Server-Version: 3.7.0\r\n\
             X-Etcd-Cluster-Id: {cluster_id:x}\r\nX-Server-From: {from:x}\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).unwrap();
        let mut line = [0; 12];
        stream.read_exact(&mut line).unwrap();
        let code = String::from_utf8_lossy(&line[9..]).into_owned();
        let logged =
            server.wait_for(&format!(r#""remote-addr":"{}""#, stream.local_addr().unwrap())).pop().unwrap();
        assert_eq!(logged.contains("refused a request"), ["409", "410", "412"].contains(&&*code), "{logged}");
        code
    };
    // Until the peer has opened a stream, its messages take the pipeline.
    block_on(until(async || {
        (status("entries?after=1", own.cluster_id, other.member_id) == "409").then_some(())
    }));
    for what in ["store", "barrier"] {
        assert_eq!(status(what, own.cluster_id, other.member_id), "409");
    }
    cluster.kill(1);
    block_on(until(async || (status("store", own.cluster_id, other.member_id) == "200").then_some(())));
    for what in ["store", "entries?after=1", "entries?after=18446744073709551615"] {
        assert_eq!(status(what, own.cluster_id, other.member_id), "200");
        assert_eq!(status(what, own.cluster_id ^ 1, other.member_id), "412");
        assert_eq!(status(what, own.cluster_id, other.member_id ^ 1), "410");
        assert_eq!(status(what, own.cluster_id, own.member_id), "410");
    }
    assert_eq!(status("entries?after=x", own.cluster_id, other.member_id), "400");
}

#[test]
fn a_running_member_drops_a_damaged_segment() {
    let mut cluster = Cluster::start("rescue-running", 1, &["--trilith-scrub-interval=10s"]);
    write(&cluster, 0, "precious");
    // The writer may still rewrite the last block.
    write(&cluster, 0, &"x".repeat(10_000));
    damage_entry(&segment(&cluster, 0), "precious");
    cluster.members[0].as_ref().unwrap().wait_for("dropped the damaged part of the write-ahead log");
    cluster.kill(0);
    cluster.restart(0, &[]);
    assert_eq!(block_on(get(cluster.client(0), "key")).unwrap().unwrap().len(), 10_000);
}
