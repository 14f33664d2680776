//! Failpoints set over HTTP in a member that runs, and what comes of them. Built with the feature `failpoints` only.

#![cfg(feature = "failpoints")]
#![allow(clippy::unwrap_used)]

#[allow(dead_code, reason = "this binary uses only some of the helpers")]
#[path = "server/support/mod.rs"]
mod support;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DefragmentRequest, DefragmentResponse, LeaseGrantRequest,
    LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest,
    LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RangeRequest, RangeResponse,
    WatchCreateRequest, WatchRequest, WatchResponse,
};
use trilith_testkit::{TempDir, free_address};

use crate::support::{Client, Member, block_on, new_data_dir, spawn_with};

const PAUSE: Duration = Duration::from_millis(400);

struct Points(SocketAddr);

impl Points {
    /// Status and body.
    fn ask(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        let mut socket = TcpStream::connect(self.0).unwrap();
        let len = body.len();
        let head = format!("Host: x\r\nConnection: close\r\nContent-Length: {len}");
        write!(socket, "{method} {path} HTTP/1.1\r\n{head}\r\n\r\n{body}").unwrap();
        let mut answer = String::new();
        socket.read_to_string(&mut answer).unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
    }

    fn set(&self, name: &str, term: &str) {
        assert_eq!(self.ask("PUT", &format!("/{name}"), term), (204, String::new()), "{name}={term}");
    }

    fn count(&self, name: &str) -> String {
        let (code, text) = self.ask("GET", &format!("/{name}/count"), "");
        assert_eq!(code, 200, "{name}");
        text
    }
}

fn start(folder: &Path, flags: &[&str], terms: &str) -> (Member, Points) {
    let address = free_address();
    let http = address.to_string();
    let member = spawn_with(folder, flags, &[("GOFAIL_HTTP", &http), ("GOFAIL_FAILPOINTS", terms)]);
    member.wait_for("ready to serve client requests");
    (member, Points(address))
}

async fn value(client: &Client, key: &str) -> Option<String> {
    let request = RangeRequest { key: key.to_owned().into(), ..Default::default() };
    let answer: RangeResponse = client.call("/etcdserverpb.KV/Range", &request).await;
    answer.kvs.first().map(|kv| String::from_utf8(kv.value.to_vec()).unwrap())
}

#[test]
fn points_are_listed_set_and_off_again() {
    let folder = new_data_dir("failpoints-list");
    let (member, points) = start(&folder, &[], "afterCommit=off;walAfterSync=1*print");
    let (code, list) = points.ask("GET", "/", "");
    assert_eq!(code, 200);
    let lines: Vec<&str> = list.lines().collect();
    assert!(lines.is_sorted() && lines.len() > 20, "{list}");
    let described = include_str!("../../reference/failpoints.md");
    for name in lines.iter().filter_map(|line| line.split('=').next()) {
        assert!(name.starts_with("bug") || described.contains(&format!("`{name}`")), "{name}");
    }
    assert!(lines.contains(&"afterCommit=off") && lines.contains(&"walBeforeSync="), "{list}");
    assert_eq!(points.ask("GET", "/afterCommit", ""), (200, "off\n".to_owned()));
    assert_eq!(points.count("walAfterSync"), "1");
    points.set("walBeforeSync", "50%sleep(\"1ms\")->off");
    assert_eq!(points.ask("GET", "/walBeforeSync", ""), (200, "50%sleep(\"1ms\")->off\n".to_owned()));
    assert_eq!(points.ask("DELETE", "/walBeforeSync", "").0, 204);
    assert_eq!(points.ask("GET", "/walBeforeSync", ""), (200, "\n".to_owned()));
    assert_eq!(points.ask("PUT", "/failpoints", "beforeCommit=print;afterCommit=print").0, 204);
    assert_eq!(points.ask("GET", "/beforeCommit", "").1, "print\n");
    for (method, path, body, code) in [
        ("PUT", "/nope", "print", 404),
        ("GET", "/nope", "", 404),
        ("GET", "/nope/count", "", 404),
        ("DELETE", "/nope", "", 404),
        ("PUT", "/beforeCommit", "nope", 400),
        ("PUT", "/failpoints", "nope=print", 400),
        ("POST", "/beforeCommit", "print", 405),
        ("GET", "nope", "", 400),
    ] {
        assert_eq!(points.ask(method, path, body).0, code, "{method} {path}");
    }
    member.stop();
    let (code, lines) = spawn_with(&folder, &[], &[("GOFAIL_FAILPOINTS", "nope=print")]).wait();
    assert_eq!(code, Some(1), "{lines:?}");
    assert_eq!(lines, ["etcd: failpoint: nope does not exist"]);
}

/// Each point that a put passes holds it up, on both paths to the disk.
#[test]
fn a_put_waits_for_points_that_sleep() {
    for io in ["auto", "sync"] {
        let folder = new_data_dir(&format!("failpoints-sleep-{io}"));
        let (member, points) = start(&folder, &[&format!("--trilith-wal-io={io}")], "");
        block_on(async {
            let client = Client::connect(member.address).await;
            for name in [
                "raftBeforeSave",
                "walBeforeSync",
                "walAfterSync",
                "raftAfterSave",
                "raftBeforeAdvance",
                "beforeApplyOneEntryNormal",
                "beforeWritebackBuf",
                "afterWritebackBuf",
                "trilithBeforeAnswers",
            ] {
                points.set(name, &format!("1*sleep({})", PAUSE.as_millis()));
                let began = Instant::now();
                client.put(name, "x").await;
                assert!(began.elapsed() >= PAUSE, "{io}: {name}: {:?}", began.elapsed());
                assert_eq!(points.count(name), "1", "{io}: {name}");
            }
        });
        member.stop();
    }
}

/// While the core is held up, probes that need nothing of it are answered at once, and the others when the time of a
/// request is over.
#[test]
fn health_is_told_while_an_apply_holds_the_core() {
    const HELD: Duration = Duration::from_secs(10);
    let folder = new_data_dir("failpoints-health");
    let monitoring = free_address();
    let monitors = format!("--listen-metrics-urls=http://{monitoring}");
    // A request may take 5 seconds and two election timeouts.
    let flags = [&*monitors, "--heartbeat-interval=10", "--election-timeout=50"];
    let (member, points) = start(&folder, &flags, "");
    points.set("beforeApplyOneEntryNormal", &format!("1*sleep({})", HELD.as_millis()));
    let (address, began) = (member.address, Instant::now());
    let put =
        std::thread::spawn(move || block_on(async { Client::connect(address).await.put("k", "1").await }));
    while points.count("beforeApplyOneEntryNormal") == "0" {
        std::thread::yield_now();
    }
    let ports = [address, monitoring];
    for port in ports.map(Points) {
        for path in ["/livez", "/health?serializable=true", "/metrics"] {
            let asked = Instant::now();
            assert_eq!(port.ask("GET", path, "").0, 200, "{path}");
            assert!(asked.elapsed() < Duration::from_secs(1), "{path}: {:?}", asked.elapsed());
        }
    }
    let late = [
        ("/health", "{\"health\":\"false\",\"reason\":\"RANGE ERROR:context deadline exceeded\"}\n"),
        ("/readyz/linearizable_read", "[-]linearizable_read failed: etcdserver: request timed out\n\n"),
    ];
    let asked = ports.map(|port| {
        late.map(|(path, text)| {
            std::thread::spawn(move || assert_eq!(Points(port).ask("GET", path, ""), (503, text.to_owned())))
        })
    });
    asked.into_iter().flatten().for_each(|asked| asked.join().unwrap());
    assert!(began.elapsed() < HELD, "the core is still held up");
    put.join().unwrap();
    assert_eq!(Points(address).ask("GET", "/readyz", "").0, 200);
    member.stop();
}

#[test]
fn a_watch_waits_for_a_point_that_sleeps() {
    let folder = new_data_dir("failpoints-watch");
    let (member, points) = start(&folder, &[], "");
    block_on(async {
        let client = Client::connect(member.address).await;
        client.put("k", "1").await;
        for name in ["beforeSyncWatchers", "beforeSendWatchResponse"] {
            points.set(name, &format!("1*sleep({})", PAUSE.as_millis()));
            let create = WatchCreateRequest { key: "k".into(), start_revision: 2, ..Default::default() };
            let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            let began = Instant::now();
            let mut stream = client.open("/etcdserverpb.Watch/Watch", &request, false).await;
            while stream.next::<WatchResponse>().await.unwrap().events.is_empty() {}
            assert!(began.elapsed() >= PAUSE, "{name}: {:?}", began.elapsed());
            assert_eq!(points.count(name), "1", "{name}");
        }
    });
    member.stop();
}

/// Each round of the raft loop passes both, of a single member too: a put takes one round to save its entry, and one with
/// nothing to save or send that tells of its commit.
#[test]
fn every_round_of_the_raft_loop_passes_its_points() {
    let folder = new_data_dir("failpoints-rounds");
    let (member, points) = start(&folder, &[], "");
    block_on(async {
        let client = Client::connect(member.address).await;
        let names = ["raftBeforeLeaderSend", "raftBeforeSave"];
        for name in names {
            points.set(name, "print");
        }
        client.put("k", "1").await;
        for name in names {
            assert_eq!(points.count(name), "2", "{name}");
        }
    });
    member.stop();
}

#[test]
fn a_compaction_passes_its_points() {
    let folder = new_data_dir("failpoints-compaction");
    let (member, points) = start(&folder, &[], "");
    block_on(async {
        let client = Client::connect(member.address).await;
        for name in [
            "compactBeforeCommitScheduledCompact",
            "compactAfterCommitScheduledCompact",
            "compactAfterAcquiredBatchTxLock",
            "compactBeforeSetFinishedCompact",
            "compactAfterSetFinishedCompact",
            "compactBeforeCommitBatch",
            "compactAfterCommitBatch",
        ] {
            client.put("k", name).await;
            let revision = client.put("k", name).await;
            points.set(name, &format!("1*sleep({})", PAUSE.as_millis()));
            let began = Instant::now();
            let request = CompactionRequest { revision, physical: true };
            let _: CompactionResponse = client.call("/etcdserverpb.KV/Compact", &request).await;
            assert!(began.elapsed() >= PAUSE, "{name}: {:?}", began.elapsed());
            assert_eq!(points.count(name), "1", "{name}");
        }
    });
    member.stop();
}

#[test]
fn a_defragmentation_fails_with_the_text_of_a_point() {
    let folder = new_data_dir("failpoints-defragmentation");
    let (member, points) = start(&folder, &[], "");
    block_on(async {
        const PATH: &str = "/etcdserverpb.Maintenance/Defragment";
        let client = Client::connect(member.address).await;
        for name in ["defragOpenFileError", "defragdbFail"] {
            points.set(name, "1*return(\"no space\")");
            let failed = client.try_call::<_, DefragmentResponse>(PATH, &DefragmentRequest {}).await;
            assert_eq!(failed.unwrap_err(), "2 no space", "{name}");
        }
        for name in ["defragBeforeCopy", "defragBeforeRename"] {
            points.set(name, &format!("1*sleep({})", PAUSE.as_millis()));
            let began = Instant::now();
            let _: DefragmentResponse = client.call(PATH, &DefragmentRequest {}).await;
            assert!(began.elapsed() >= PAUSE, "{name}: {:?}", began.elapsed());
        }
    });
    member.stop();
}

async fn grant(client: &Client, id: i64) {
    let request = LeaseGrantRequest { id, ttl: 60 };
    let _: LeaseGrantResponse = client.call("/etcdserverpb.Lease/LeaseGrant", &request).await;
}

async fn renewed(client: &Client, id: i64) -> i64 {
    let request = LeaseKeepAliveRequest { id };
    let mut stream = client.open("/etcdserverpb.Lease/LeaseKeepAlive", &request, true).await;
    stream.next::<LeaseKeepAliveResponse>().await.unwrap().ttl
}

async fn left(client: &Client, id: i64) -> i64 {
    let request = LeaseTimeToLiveRequest { id, keys: false };
    let answer: LeaseTimeToLiveResponse = client.call("/etcdserverpb.Lease/LeaseTimeToLive", &request).await;
    answer.ttl
}

/// The lease is revoked while a call about it waits at a point: only that call waits, and it learns of the revocation.
#[test]
fn calls_about_leases_wait_for_their_points_alone() {
    let folder = new_data_dir("failpoints-leases");
    let (member, points) = start(&folder, &[], "");
    block_on(async {
        let client = Client::connect(member.address).await;
        grant(&client, 1).await;
        assert_eq!(renewed(&client, 1).await, 60);
        for (name, gone) in [("beforeCheckpointInLeaseRenew", 0), ("beforeLookupWhenLeaseTimeToLive", -1)] {
            grant(&client, 2).await;
            points.set(name, "1*sleep(2000)");
            let (caller, began) = (client.clone(), Instant::now());
            let waiting = tokio::task::spawn_local(async move {
                if gone == 0 { renewed(&caller, 2).await } else { left(&caller, 2).await }
            });
            while points.count(name) == "0" {
                tokio::task::yield_now().await;
            }
            let revoke = LeaseRevokeRequest { id: 2 };
            let _: LeaseRevokeResponse = client.call("/etcdserverpb.Lease/LeaseRevoke", &revoke).await;
            assert!(!waiting.is_finished(), "{name}: {:?}", began.elapsed());
            assert_eq!(waiting.await.unwrap(), gone, "{name}");
        }
    });
    member.stop();
}

/// Three members that make a snapshot every few entries.
struct Trio {
    folders: [TempDir; 3],
    peers: [SocketAddr; 3],
}

impl Trio {
    fn new(name: &str) -> Trio {
        let folders = [0, 1, 2].map(|n| new_data_dir(&format!("failpoints-{name}-{n}")));
        Trio { peers: folders.each_ref().map(|_| free_address()), folders }
    }

    fn launch(&self, n: usize, terms: &str) -> (Member, Points) {
        let cluster: Vec<_> = (0..3).map(|n| format!("m{n}=http://{}", self.peers[n])).collect();
        let flags = [
            format!("--name=m{n}"),
            format!("--listen-peer-urls=http://{}", self.peers[n]),
            format!("--initial-advertise-peer-urls=http://{}", self.peers[n]),
            format!("--initial-cluster={}", cluster.join(",")),
            "--snapshot-count=10".to_owned(),
            "--snapshot-catchup-entries=1".to_owned(),
        ];
        let address = free_address();
        let env = [("GOFAIL_HTTP", &*address.to_string()), ("GOFAIL_FAILPOINTS", terms)];
        let member = spawn_with(&self.folders[n], &flags.each_ref().map(String::as_str), &env);
        (member, Points(address))
    }
}

/// A member that does not lead asks the leader about leases, which passes the points of its peer port.
#[test]
fn the_leader_passes_points_when_another_member_asks_about_a_lease() {
    let trio = Trio::new("forwarded");
    let members = [0, 1, 2].map(|n| trio.launch(n, ""));
    for (member, _) in &members {
        member.wait_for("ready to serve client requests");
    }
    block_on(async {
        let (mut clients, names) =
            (Vec::new(), ["beforeServeHTTPLeaseRenew", "beforeLookupWhenForwardLeaseTimeToLive"]);
        for (member, points) in &members {
            clients.push(Client::connect(member.address).await);
            names.iter().for_each(|name| points.set(name, "print"));
        }
        grant(&clients[0], 1).await;
        for client in &clients {
            assert_eq!(renewed(client, 1).await, 60);
            assert!((58..60).contains(&left(client, 1).await));
        }
        for name in names {
            let mut counts = members.each_ref().map(|(_, points)| points.count(name));
            counts.sort();
            assert_eq!(counts, ["0", "0", "2"], "{name}");
        }
    });
}

/// A member that ends at any point of the installation of a snapshot catches up after a restart.
#[test]
fn the_installation_of_a_snapshot_ends_at_its_points() {
    for (name, term) in [
        // The leader sends a snapshot again that could not be stored.
        ("snapDBDirSyncError", "1*return(\"no directory\")->panic"),
        ("snapDBRenameBeforeDirSync", "panic"),
        ("raftBeforeSaveSnap", "panic"),
        ("raftBeforeWALSaveSnaphot", "panic"),
        ("raftAfterSaveSnap", "panic"),
        ("raftBeforeApplySnap", "panic"),
        ("raftAfterApplySnap", "panic"),
        ("applyBeforeOpenSnapshot", "panic"),
        ("applyAfterOpenSnapshot", "panic"),
    ] {
        let trio = Trio::new(name);
        let members = [trio.launch(0, ""), trio.launch(1, "")];
        members.iter().for_each(|(member, _)| drop(member.wait_for("ready to serve client requests")));
        block_on(async {
            let client = Client::connect(members[0].0.address).await;
            for _ in 0..100 {
                client.put("k", name).await;
            }
        });
        let (code, lines) = trio.launch(2, &format!("{name}={term}")).0.wait();
        assert_eq!(code, Some(2), "{name}: {lines:#?}");
        let (member, _) = trio.launch(2, "");
        member.wait_for("ready to serve client requests");
        block_on(async {
            let client = Client::connect(member.address).await;
            assert_eq!(value(&client, "k").await.as_deref(), Some(name));
        });
    }
}

/// What ended before it was in the log is gone; what ended later is there after a restart. No put of them was answered.
#[test]
fn a_process_ends_where_a_point_panics() {
    for (name, survives) in [
        ("raftBeforeSave", false),
        ("raftAfterSave", true),
        ("beforeApplyOneEntryNormal", true),
        ("trilithBeforeAnswers", true),
    ] {
        let folder = new_data_dir(&format!("failpoints-panic-{name}"));
        let (member, points) = start(&folder, &[], "");
        block_on(async {
            let client = Client::connect(member.address).await;
            client.put("before", "1").await;
            points.set(name, "panic(\"by a test\")");
            let put = tokio::task::spawn_local(async move { client.put("k", "2").await });
            assert!(put.await.is_err(), "{name}: nothing is answered");
        });
        let (code, lines) = member.wait();
        assert_eq!(code, Some(2), "{name}: {lines:#?}");
        assert!(lines.contains(&format!("failpoint panic: {name} by a test")), "{lines:#?}");
        let (member, _) = start(&folder, &[], "");
        block_on(async {
            let client = Client::connect(member.address).await;
            assert_eq!(value(&client, "before").await.as_deref(), Some("1"), "{name}");
            assert_eq!(value(&client, "k").await.is_some(), survives, "{name}");
        });
        member.stop();
    }
}

/// The entry up to which the store of a member that does not run has everything.
fn applied(folder: &Path) -> u64 {
    let options = trilith_engine::Options {
        path: folder.join("member/snap/db"),
        disk: std::sync::Arc::new(trilith_disk::RealDisk),
        map: false,
        dirty_bytes_max: 1 << 20,
        compress: true,
    };
    trilith_engine::Store::open(options).unwrap().applied().0
}

/// The checkpoint at the end of a member, cut off before and after each of its steps, costs nothing.
#[test]
fn a_checkpoint_that_ends_halfway_loses_nothing() {
    let folder = new_data_dir("failpoints-checkpoint");
    let names = [
        ("commitBeforePreCommitHook", false),
        ("commitAfterPreCommitHook", false),
        ("beforeCommit", false),
        ("trilithBeforeMeta", false),
        ("afterCommit", true),
        ("raftBeforeWALSaveSnaphot", true),
        ("raftAfterWALRelease", true),
    ];
    for (round, (name, is_written)) in names.into_iter().enumerate() {
        let before = if round == 0 { 0 } else { applied(&folder) };
        let (member, points) = start(&folder, &[], "");
        block_on(async {
            let client = Client::connect(member.address).await;
            for earlier in 0..round {
                assert!(value(&client, &format!("k{earlier}")).await.is_some(), "{name}: {earlier}");
            }
            client.put(&format!("k{round}"), vec![b'x'; 100_000]).await;
        });
        points.set(name, "panic");
        member.signal(rustix::process::Signal::TERM);
        let (code, lines) = member.wait();
        assert_eq!(code, Some(2), "{name}: {lines:#?}");
        assert_eq!(applied(&folder) > before, is_written, "{name}: {before}, {}", applied(&folder));
    }
    let (member, _) = start(&folder, &[], "");
    block_on(async {
        let client = Client::connect(member.address).await;
        for round in 0..names.len() {
            assert_eq!(value(&client, &format!("k{round}")).await.map(|value| value.len()), Some(100_000));
        }
    });
    member.stop();
}
