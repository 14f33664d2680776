//! Sets failpoints in running members over HTTP and checks their effects. Needs the feature `failpoints`.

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
use trilith_testkit::{free_address, under_load};

use crate::support::cluster::{Cluster, new_launches};
use crate::support::{Client, Member, block_on, io_threads, new_data_dir, spawn_command, spawn_with};

const PAUSE: Duration = Duration::from_millis(400);

struct Failpoints(SocketAddr);

impl Failpoints {
    /// Sends an HTTP request and returns the status and body.
    fn request(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        let mut socket = TcpStream::connect(self.0).unwrap();
        let len = body.len();
        let head = format!("Host: x\r\nConnection: close\r\nContent-Length: {len}");
        write!(socket, "{method} {path} HTTP/1.1\r\n{head}\r\n\r\n{body}").unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
    }

    fn set(&self, name: &str, term: &str) {
        assert_eq!(self.request("PUT", &format!("/{name}"), term), (204, String::new()), "{name}={term}");
    }

    fn count(&self, name: &str) -> String {
        let (code, text) = self.request("GET", &format!("/{name}/count"), "");
        assert_eq!(code, 200, "{name}");
        text
    }
}

fn start(dir: &Path, flags: &[&str], terms: &str) -> (Member, Failpoints) {
    let address = free_address();
    let http = address.to_string();
    let member = spawn_with(dir, flags, &[("GOFAIL_HTTP", &http), ("GOFAIL_FAILPOINTS", terms)]);
    member.wait_until_ready();
    (member, Failpoints(address))
}

async fn value(client: &Client, key: &str) -> Option<String> {
    let request = RangeRequest { key: key.to_owned().into(), ..Default::default() };
    let response: RangeResponse = client.call("/etcdserverpb.KV/Range", &request).await;
    response.kvs.first().map(|kv| String::from_utf8(kv.value.to_vec()).unwrap())
}

#[test]
fn failpoints_are_listed_set_and_cleared() {
    let dir = new_data_dir("failpoints-list");
    let (member, failpoints) = start(&dir, &[], "afterCommit=off;walAfterSync=1*print");
    let (code, list) = failpoints.request("GET", "/", "");
    assert_eq!(code, 200);
    let lines: Vec<&str> = list.lines().collect();
    assert!(lines.is_sorted() && lines.len() > 20, "{list}");
    let described = include_str!("../../proto/reference/failpoints.md");
    for name in lines.iter().filter_map(|line| line.split('=').next()) {
        assert!(name.starts_with("bug") || described.contains(&format!("`{name}`")), "{name}");
    }
    assert!(lines.contains(&"afterCommit=off") && lines.contains(&"walBeforeSync="), "{list}");
    assert_eq!(failpoints.request("GET", "/afterCommit", ""), (200, "off\n".to_owned()));
    assert_eq!(failpoints.count("walAfterSync"), "1");
    failpoints.set("walBeforeSync", "50%sleep(\"1ms\")->off");
    assert_eq!(failpoints.request("GET", "/walBeforeSync", ""), (200, "50%sleep(\"1ms\")->off\n".to_owned()));
    assert_eq!(failpoints.request("DELETE", "/walBeforeSync", "").0, 204);
    assert_eq!(failpoints.request("GET", "/walBeforeSync", ""), (200, "\n".to_owned()));
    assert_eq!(failpoints.request("PUT", "/failpoints", "beforeCommit=print;afterCommit=print").0, 204);
    assert_eq!(failpoints.request("GET", "/beforeCommit", "").1, "print\n");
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
        assert_eq!(failpoints.request(method, path, body).0, code, "{method} {path}");
    }
    member.stop();
    let (code, lines) = spawn_with(&dir, &[], &[("GOFAIL_FAILPOINTS", "nope=print")]).wait();
    assert_eq!(code, Some(1), "{lines:?}");
    assert_eq!(lines, ["etcd: failpoint: nope does not exist"]);
}

/// Each failpoint on the write path delays a put, with both WAL I/O backends.
#[test]
fn a_put_waits_for_sleeping_failpoints() {
    for io in ["auto", "sync"] {
        let dir = new_data_dir(&format!("failpoints-sleep-{io}"));
        let (member, failpoints) = start(&dir, &[&format!("--trilith-wal-io={io}")], "");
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
                failpoints.set(name, &format!("1*sleep({})", PAUSE.as_millis()));
                let began = Instant::now();
                client.put(name, "x").await;
                assert!(began.elapsed() >= PAUSE, "{io}: {name}: {:?}", began.elapsed());
                assert_eq!(failpoints.count(name), "1", "{io}: {name}");
            }
        });
        member.stop();
    }
}

/// While the core is blocked, probes that do not need it respond at once. The others fail at the request timeout.
#[test]
fn health_endpoints_respond_while_the_core_is_blocked() {
    const STALL: Duration = Duration::from_secs(10);
    let dir = new_data_dir("failpoints-health");
    let monitoring = free_address();
    let monitors = format!("--listen-metrics-urls=http://{monitoring}");
    // A request may take 5 seconds and two election timeouts.
    let flags = [&*monitors, "--heartbeat-interval=10", "--election-timeout=50"];
    let (member, failpoints) = start(&dir, &flags, "");
    failpoints.set("beforeApplyOneEntryNormal", &format!("1*sleep({})", STALL.as_millis()));
    let (address, began) = (member.address, Instant::now());
    let put =
        std::thread::spawn(move || block_on(async { Client::connect(address).await.put("k", "1").await }));
    while failpoints.count("beforeApplyOneEntryNormal") == "0" {
        std::thread::yield_now();
    }
    let ports = [address, monitoring];
    for port in ports.map(Failpoints) {
        for path in ["/livez", "/health?serializable=true", "/metrics"] {
            let asked = Instant::now();
            assert_eq!(port.request("GET", path, "").0, 200, "{path}");
            assert!(asked.elapsed() < under_load(Duration::from_secs(1)), "{path}: {:?}", asked.elapsed());
        }
    }
    let late = [
        ("/health", "{\"health\":\"false\",\"reason\":\"RANGE ERROR:context deadline exceeded\"}\n"),
        ("/readyz/linearizable_read", "[-]linearizable_read failed: etcdserver: request timed out\n\n"),
    ];
    let asked = ports.map(|port| {
        late.map(|(path, text)| {
            std::thread::spawn(move || {
                assert_eq!(Failpoints(port).request("GET", path, ""), (503, text.to_owned()))
            })
        })
    });
    asked.into_iter().flatten().for_each(|asked| asked.join().unwrap());
    assert!(began.elapsed() < STALL, "the core is still blocked");
    put.join().unwrap();
    assert_eq!(Failpoints(address).request("GET", "/readyz", "").0, 200);
    member.stop();
}

#[test]
fn a_watch_waits_for_sleeping_failpoints() {
    let dir = new_data_dir("failpoints-watch");
    let (member, failpoints) = start(&dir, &[], "");
    block_on(async {
        let client = Client::connect(member.address).await;
        client.put("k", "1").await;
        for name in ["beforeSyncWatchers", "beforeSendWatchResponse"] {
            failpoints.set(name, &format!("1*sleep({})", PAUSE.as_millis()));
            let create = WatchCreateRequest { key: "k".into(), start_revision: 2, ..Default::default() };
            let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            let began = Instant::now();
            let mut stream = client.open("/etcdserverpb.Watch/Watch", &request, false).await;
            while stream.next::<WatchResponse>().await.unwrap().events.is_empty() {}
            assert!(began.elapsed() >= PAUSE, "{name}: {:?}", began.elapsed());
            assert_eq!(failpoints.count(name), "1", "{name}");
        }
    });
    member.stop();
}

/// Each round of the raft loop hits both failpoints, even on a single member. A put takes two rounds: one saves the
/// entry, and one only reports the commit.
#[test]
fn every_round_of_the_raft_loop_hits_its_failpoints() {
    let dir = new_data_dir("failpoints-rounds");
    let (member, failpoints) = start(&dir, &[], "");
    block_on(async {
        let client = Client::connect(member.address).await;
        let names = ["raftBeforeLeaderSend", "raftBeforeSave"];
        for name in names {
            failpoints.set(name, "print");
        }
        client.put("k", "1").await;
        for name in names {
            assert_eq!(failpoints.count(name), "2", "{name}");
        }
    });
    member.stop();
}

#[test]
fn a_compaction_hits_its_failpoints() {
    let dir = new_data_dir("failpoints-compaction");
    let (member, failpoints) = start(&dir, &[], "");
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
            failpoints.set(name, &format!("1*sleep({})", PAUSE.as_millis()));
            let began = Instant::now();
            let request = CompactionRequest { revision, physical: true };
            let _: CompactionResponse = client.call("/etcdserverpb.KV/Compact", &request).await;
            assert!(began.elapsed() >= PAUSE, "{name}: {:?}", began.elapsed());
            assert_eq!(failpoints.count(name), "1", "{name}");
        }
    });
    member.stop();
}

#[test]
fn a_defragmentation_fails_with_the_text_of_a_failpoint() {
    let dir = new_data_dir("failpoints-defragmentation");
    let (member, failpoints) = start(&dir, &[], "");
    block_on(async {
        const PATH: &str = "/etcdserverpb.Maintenance/Defragment";
        let client = Client::connect(member.address).await;
        for name in ["defragOpenFileError", "defragdbFail"] {
            failpoints.set(name, "1*return(\"no space\")");
            let failed = client.try_call::<_, DefragmentResponse>(PATH, &DefragmentRequest {}).await;
            assert_eq!(failed.unwrap_err(), "2 no space", "{name}");
        }
        for name in ["defragBeforeCopy", "defragBeforeRename"] {
            failpoints.set(name, &format!("1*sleep({})", PAUSE.as_millis()));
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

async fn renew(client: &Client, id: i64) -> i64 {
    let request = LeaseKeepAliveRequest { id };
    let mut stream = client.open("/etcdserverpb.Lease/LeaseKeepAlive", &request, true).await;
    stream.next::<LeaseKeepAliveResponse>().await.unwrap().ttl
}

async fn time_to_live(client: &Client, id: i64) -> i64 {
    let request = LeaseTimeToLiveRequest { id, keys: false };
    let response: LeaseTimeToLiveResponse =
        client.call("/etcdserverpb.Lease/LeaseTimeToLive", &request).await;
    response.ttl
}

/// The lease is revoked while a call sleeps at a failpoint. Only that call waits, and it sees the revocation.
#[test]
fn lease_failpoints_delay_only_their_own_call() {
    let dir = new_data_dir("failpoints-leases");
    let (member, failpoints) = start(&dir, &[], "");
    block_on(async {
        let client = Client::connect(member.address).await;
        grant(&client, 1).await;
        assert_eq!(renew(&client, 1).await, 60);
        for (name, revoked_ttl) in
            [("beforeCheckpointInLeaseRenew", 0), ("beforeLookupWhenLeaseTimeToLive", -1)]
        {
            grant(&client, 2).await;
            failpoints.set(name, "1*sleep(2000)");
            let (caller, began) = (client.clone(), Instant::now());
            let waiting = tokio::task::spawn_local(async move {
                if revoked_ttl == 0 { renew(&caller, 2).await } else { time_to_live(&caller, 2).await }
            });
            while failpoints.count(name) == "0" {
                tokio::task::yield_now().await;
            }
            let revoke = LeaseRevokeRequest { id: 2 };
            let _: LeaseRevokeResponse = client.call("/etcdserverpb.Lease/LeaseRevoke", &revoke).await;
            assert!(!waiting.is_finished(), "{name}: {:?}", began.elapsed());
            assert_eq!(waiting.await.unwrap(), revoked_ttl, "{name}");
        }
    });
    member.stop();
}

/// Starts a member of a cluster. It makes a snapshot every few entries.
fn launch(cluster: &Cluster, at: usize, terms: &str) -> (Member, Failpoints) {
    let (mut command, address) = (cluster.launches[at].command(), free_address());
    command.args(["--initial-cluster", cluster.initial_cluster(), &io_threads::flag()]);
    command.args(["--snapshot-count=10", "--snapshot-catchup-entries=1"]);
    command.env("GOFAIL_HTTP", address.to_string()).env("GOFAIL_FAILPOINTS", terms);
    (spawn_command(command, cluster.client(at)), Failpoints(address))
}

/// Followers forward lease calls to the leader, which hits the failpoints of its peer port.
#[test]
fn forwarded_lease_calls_hit_failpoints_on_the_leader() {
    let cluster = Cluster::new(new_launches("forwarded", 3));
    let members = [0, 1, 2].map(|n| launch(&cluster, n, ""));
    for (member, _) in &members {
        member.wait_until_ready();
    }
    block_on(async {
        let (mut clients, names) =
            (Vec::new(), ["beforeServeHTTPLeaseRenew", "beforeLookupWhenForwardLeaseTimeToLive"]);
        for (member, failpoints) in &members {
            clients.push(Client::connect(member.address).await);
            names.iter().for_each(|name| failpoints.set(name, "print"));
        }
        grant(&clients[0], 1).await;
        for client in &clients {
            let began = Instant::now();
            assert_eq!(renew(client, 1).await, 60);
            let left = time_to_live(client, 1).await;
            assert!((58 - began.elapsed().as_secs() as i64..60).contains(&left), "{left}");
        }
        for name in names {
            let mut counts = members.each_ref().map(|(_, failpoints)| failpoints.count(name));
            counts.sort();
            assert_eq!(counts, ["0", "0", "2"], "{name}");
        }
    });
}

/// A member that crashes at any step of a snapshot installation catches up after a restart.
#[test]
fn a_member_recovers_from_a_crash_during_snapshot_installation() {
    for (name, term) in [
        // The leader resends a snapshot that could not be stored.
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
        let cluster = Cluster::new(new_launches(name, 3));
        let members = [launch(&cluster, 0, ""), launch(&cluster, 1, "")];
        members.iter().for_each(|(member, _)| drop(member.wait_until_ready()));
        block_on(async {
            let client = Client::connect(members[0].0.address).await;
            for _ in 0..100 {
                client.put("k", name).await;
            }
        });
        let (code, lines) = launch(&cluster, 2, &format!("{name}={term}")).0.wait();
        assert_eq!(code, Some(2), "{name}: {lines:#?}");
        let (member, _) = launch(&cluster, 2, "");
        member.wait_until_ready();
        block_on(async {
            let client = Client::connect(member.address).await;
            assert_eq!(value(&client, "k").await.as_deref(), Some(name));
        });
    }
}

/// An unacknowledged put survives a crash if, and only if, it had reached the WAL.
#[test]
fn a_panicking_failpoint_crashes_the_process() {
    for (name, survives) in [
        ("raftBeforeSave", false),
        ("raftAfterSave", true),
        ("beforeApplyOneEntryNormal", true),
        ("trilithBeforeAnswers", true),
    ] {
        let dir = new_data_dir(&format!("failpoints-panic-{name}"));
        let (member, failpoints) = start(&dir, &[], "");
        block_on(async {
            let client = Client::connect(member.address).await;
            client.put("before", "1").await;
            failpoints.set(name, "panic(\"by a test\")");
            let put = tokio::task::spawn_local(async move { client.put("k", "2").await });
            assert!(put.await.is_err(), "{name}: nothing is answered");
        });
        let (code, lines) = member.wait();
        assert_eq!(code, Some(2), "{name}: {lines:#?}");
        assert!(lines.contains(&format!("failpoint panic: {name} by a test")), "{lines:#?}");
        let (member, _) = start(&dir, &[], "");
        block_on(async {
            let client = Client::connect(member.address).await;
            assert_eq!(value(&client, "before").await.as_deref(), Some("1"), "{name}");
            assert_eq!(value(&client, "k").await.is_some(), survives, "{name}");
        });
        member.stop();
    }
}

/// The applied index in the store of a stopped member.
fn applied(dir: &Path) -> u64 {
    let options = trilith_engine::Options {
        path: dir.join("member/snap/db"),
        disk: std::sync::Arc::new(trilith_disk::RealDisk),
        cache_bytes: 2 << 20,
        os_cache_bytes: u64::MAX,
        dirty_bytes_max: 1 << 20,
        compress: true,
    };
    // A process that another test is starting shares the lock of our previous call, until it executes its program.
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        match trilith_engine::Store::open(options.clone()) {
            Err(trilith_engine::StoreError::Locked { .. }) if Instant::now() < deadline => {
                std::thread::yield_now()
            }
            opened => return opened.unwrap().applied().0,
        }
    }
}

/// Crashes the shutdown checkpoint before and after each of its steps.
#[test]
fn an_interrupted_checkpoint_loses_nothing() {
    let dir = new_data_dir("failpoints-checkpoint");
    let names = [
        ("commitBeforePreCommitHook", false),
        ("commitAfterPreCommitHook", false),
        ("beforeCommit", false),
        ("trilithBeforeMeta", false),
        ("afterCommit", true),
        ("raftBeforeWALSaveSnaphot", true),
        ("raftAfterWALRelease", true),
    ];
    // A first start writes a checkpoint of its own.
    start(&dir, &[], "").0.stop();
    for (round, (name, is_written)) in names.into_iter().enumerate() {
        let before = applied(&dir);
        let (member, failpoints) = start(&dir, &[], "");
        block_on(async {
            let client = Client::connect(member.address).await;
            for earlier in 0..round {
                assert!(value(&client, &format!("k{earlier}")).await.is_some(), "{name}: {earlier}");
            }
            client.put(&format!("k{round}"), vec![b'x'; 100_000]).await;
        });
        failpoints.set(name, "panic");
        member.signal(rustix::process::Signal::TERM);
        let (code, lines) = member.wait();
        assert_eq!(code, Some(2), "{name}: {lines:#?}");
        assert_eq!(applied(&dir) > before, is_written, "{name}: {before}, {}", applied(&dir));
    }
    let (member, _) = start(&dir, &[], "");
    block_on(async {
        let client = Client::connect(member.address).await;
        for round in 0..names.len() {
            assert_eq!(value(&client, &format!("k{round}")).await.map(|value| value.len()), Some(100_000));
        }
    });
    member.stop();
}
