//! The audit log of a running member.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use bytes::Bytes;
use rustix::fs::{CWD, FileType, Mode, mknodat};
use serde_json::{Value, json};
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::{etcdserverpb as pb, v3electionpb, v3lockpb};
use trilith_testkit::TempDir;
use trilith_testkit::grpc::{frame, path};

use super::activity::{enable_auth, http, log_in, watch};
use crate::support::cluster::{Cluster, until};
use crate::support::{Client, Member, block_on, new_data_dir, spawn, start};

struct Audited {
    member: Member,
    logs: TempDir,
    _data: TempDir,
}

fn flag(logs: &Path) -> String {
    format!("--trilith-audit-log={}", logs.join("audit.log").display())
}

fn lines(logs: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(logs.join("audit.log")).unwrap();
    let whole = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    whole.map(|line| serde_json::from_str(line).unwrap()).collect()
}

impl Audited {
    fn start(name: &str, flags: &[&str]) -> Audited {
        let (data, logs) = (new_data_dir(name), TempDir::new(&format!("{name}-logs")));
        Audited { member: start(&data, &[&[flag(&logs).as_str()], flags].concat()), logs, _data: data }
    }

    /// Stops the member. Returns the lines without time, address and empty fields.
    fn finish(self) -> Vec<Value> {
        self.member.stop();
        let path = self.logs.join("audit.log");
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let text = std::fs::read_to_string(path).unwrap();
        assert!(!text.contains("s3cret") && !text.contains(|c: char| c != '\n' && c.is_control()), "{text}");

        let mut lines = lines(&self.logs);
        for line in lines.iter_mut().map(|line| line.as_object_mut().unwrap()) {
            let [time, address] = ["time", "address"].map(|name| line.remove(name).unwrap().to_string());
            assert_eq!(time.len(), "\"2026-01-01T00:00:00.000000Z\"".len());
            assert!(address.starts_with("\"127.") || line["method"] == "Lease/Expire", "{address}");
            line.retain(|_, value| *value != "");
        }
        lines
    }
}

fn put(key: &'static str) -> Op {
    Op::RequestPut(pb::PutRequest { key: key.into(), value: "s3cret".into(), ..Default::default() })
}

/// A transaction that succeeds if the key does not exist.
fn unless_exists(key: &'static str, success: Vec<Op>, failure: Vec<Op>) -> pb::TxnRequest {
    let ops = |ops: Vec<Op>| ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    let compare = vec![pb::Compare { key: key.into(), ..Default::default() }];
    pb::TxnRequest { compare, success: ops(success), failure: ops(failure) }
}

fn ok(class: &str, method: &str, revision: i64, mut more: Value) -> Value {
    let line = more.as_object_mut().unwrap();
    line.extend(
        [("class", class), ("method", method), ("outcome", "ok")].map(|(k, v)| (k.to_owned(), v.into())),
    );
    line.extend((revision > 0).then(|| ("revision".to_owned(), revision.into())));
    more
}

#[test]
fn writes_watches_and_snapshots_get_a_line_each_and_reads_none() {
    let audited = Audited::start("audit-writes", &[]);
    let address = audited.member.address;
    block_on(async {
        let client = Client::connect(address).await;
        client.with("user-agent", "app/1").put("a\n\x1b\u{9b}", "s3cret").await;
        let binary = pb::PutRequest { key: Bytes::from_static(b"\xff"), ..Default::default() };
        let () = client.call(path::PUT, &binary).await;
        let get = pb::RangeRequest { key: "a".into(), ..Default::default() };
        let () = client.call(path::RANGE, &get).await;
        let () = client.call(path::TXN, &unless_exists("a", vec![Op::RequestRange(get)], vec![])).await;

        let forged = "User-Agent: curl\r\nX-Forwarded-For: 10.0.0.9:9\r\nGrpc-Metadata-X-Forwarded-For: 10.0.0.9:9\r\n\
            Grpc-Metadata-X-Forwarded-Common-Name: root\r\n";
        http(address, "/v3/kv/put", forged, r#"{"key":"Yg=="}"#).await;
        let delete = pb::DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: false };
        let forging = client.with("x-forwarded-for", "10.0.0.9:9").with("x-forwarded-common-name", "root");
        let () = forging.call("/etcdserverpb.KV/DeleteRange", &delete).await;

        let nested = Op::RequestTxn(unless_exists("new", vec![put("inner")], vec![put("skipped")]));
        let () =
            client.call(path::TXN, &unless_exists("b", vec![put("skipped")], vec![nested, put("c")])).await;
        let _stream = watch(&client, "a", "z").await;
        client.status_of("/etcdserverpb.Maintenance/Snapshot", frame(&()), &[]).await;
        client.try_call::<_, ()>(path::PUT, &pb::PutRequest::default()).await.unwrap_err();
    });

    let ops = json!([{"op": "put", "key": "inner"}, {"op": "put", "key": "c"}]);
    let mut lines = audited.finish();
    lines[6].as_object_mut().unwrap().remove("revision");
    let expected = [
        ok("write", "KV/Put", 2, json!({"agent": "app/1", "key": "a\n\x1b\u{9b}"})),
        ok("write", "KV/Put", 3, json!({"key": "\u{fffd}", "key_base64": "/w=="})),
        ok("write", "KV/Put", 4, json!({"agent": "curl", "key": "b"})),
        ok("write", "KV/DeleteRange", 5, json!({"key": "a", "range_end": "b", "deleted": 1})),
        ok("write", "KV/Txn", 6, json!({"succeeded": false, "ops": ops})),
        ok("watch", "Watch/Watch", 6, json!({"key": "a", "range_end": "z"})),
        ok("snapshot", "Maintenance/Snapshot", 0, json!({})),
        json!({"class": "write", "method": "KV/Put", "outcome": "failed", "error": "etcdserver: key is not provided"}),
    ];
    assert_eq!(lines, expected);
}

#[test]
fn locks_elections_expired_leases_large_responses_and_reads_are_recorded() {
    let audited = Audited::start("audit-locks", &["--trilith-audit-reads", "--election-timeout=500"]);
    block_on(async {
        let client = Client::connect(audited.member.address).await;
        let grant = async |id, ttl| {
            client.call::<_, ()>("/etcdserverpb.Lease/LeaseGrant", &pb::LeaseGrantRequest { ttl, id }).await
        };
        grant(10, 600).await;
        let () =
            client.call("/v3lockpb.Lock/Lock", &v3lockpb::LockRequest { name: "m".into(), lease: 10 }).await;
        let campaign = v3electionpb::CampaignRequest { name: "e".into(), lease: 10, value: "s3cret".into() };
        let () = client.call("/v3electionpb.Election/Campaign", &campaign).await;
        let leader = v3electionpb::LeaderRequest { name: "e".into() };
        let mut observer = client.open("/v3electionpb.Election/Observe", &leader, true).await;
        observer.next::<()>().await.unwrap();

        client.put("big/1", vec![1; 1 << 20]).await;
        client.put("big/2", vec![2; 1 << 20]).await;
        let list = pb::RangeRequest { key: "big/".into(), range_end: "big0".into(), ..Default::default() };
        let () = client.call(path::RANGE, &list).await;
        let () = client
            .call(path::TXN, &unless_exists("x", vec![Op::RequestRange(list), put("x")], vec![put("y")]))
            .await;

        grant(11, 1).await;
        until(async || {
            lines(&audited.logs).iter().any(|line| line["method"] == "Lease/Expire").then_some(())
        })
        .await;
    });

    let (lease, mut lines) = ("000000000000000a", audited.finish());
    lines.retain(|line| line["method"] != "KV/Put");
    let ops = json!([{"op": "range", "key": "big/", "range_end": "big0"}, {"op": "put", "key": "x"}]);
    let expected = [
        ok("write", "Lease/LeaseGrant", 1, json!({"ttl": 600, "lease": lease})),
        ok("write", "Lock/Lock", 2, json!({"name": "m", "lease": lease, "key": "m/a"})),
        ok("write", "Election/Campaign", 3, json!({"name": "e", "lease": lease, "key": "e/a"})),
        ok("watch", "Election/Observe", 3, json!({"name": "e"})),
        ok("read", "KV/Range", 5, json!({"key": "big/", "range_end": "big0"})),
        ok("write", "KV/Txn", 6, json!({"succeeded": true, "ops": ops})),
        ok("write", "Lease/LeaseGrant", 6, json!({"ttl": 1, "lease": "000000000000000b"})),
        ok("write", "Lease/Expire", 6, json!({"lease": "000000000000000b"})),
    ];
    assert_eq!(lines, expected);
}

#[test]
fn logins_and_refusals_name_the_user_and_no_secret() {
    let audited = Audited::start("audit-auth", &["--bcrypt-cost=4"]);
    let tokens = block_on(async {
        let client = Client::connect(audited.member.address).await;
        let tokens = enable_auth(&client).await;
        let [root, alice] = tokens.each_ref().map(|token| client.with("token", token));
        log_in(&client, "alice", "wrong-s3cret").await.unwrap_err();
        root.put("key", "s3cret").await;
        let get = pb::RangeRequest { key: "key".into(), ..Default::default() };
        alice.try_call::<_, ()>(path::RANGE, &get).await.unwrap_err();
        let () = root.call(path::RANGE, &get).await;
        client.with("token", "s3cret.1").try_call::<_, ()>(path::RANGE, &get).await.unwrap_err();
        watch(&alice, "key", "").await;
        let lock = v3lockpb::LockRequest { name: "m".into(), lease: 7 };
        alice.try_call::<_, ()>("/v3lockpb.Lock/Lock", &lock).await.unwrap_err();
        http(
            audited.member.address,
            "/v3/kv/put",
            &format!("Authorization: {}\r\n", tokens[0]),
            r#"{"key":"Yg=="}"#,
        )
        .await;
        tokens
    });

    let lines = audited.finish();
    assert!(tokens.iter().all(|token| !format!("{lines:?}").contains(token)));
    let summary = |line: &Value| {
        let shown = ["class", "method", "user", "target_user", "role", "key", "outcome"];
        Vec::from_iter(shown.iter().filter_map(|name| line[name].as_str())).join(" ")
    };
    let expected = [
        "admin Auth/UserAdd root ok",
        "admin Auth/UserAdd alice ok",
        "admin Auth/UserGrantRole root root ok",
        "admin Auth/AuthEnable ok",
        "login Auth/Authenticate root ok",
        "login Auth/Authenticate alice ok",
        "login Auth/Authenticate alice denied",
        "write KV/Put root key ok",
        "read KV/Range alice key denied",
        "read KV/Range key denied",
        "watch Watch/Watch alice key denied",
        "write Lock/Lock alice denied",
        "write KV/Put root b ok",
    ];
    assert_eq!(Vec::from_iter(lines.iter().map(summary)), expected);
}

#[test]
fn only_the_receiving_member_has_a_line_and_a_timeout_is_unknown() {
    let logs = [0, 1].map(|at| TempDir::new(&format!("audit-cluster-logs{at}")));
    let mut cluster = Cluster::start("audit-cluster", 2, &[]);
    for (at, logs) in logs.iter().enumerate() {
        cluster.kill(at);
        cluster.restart(at, &[&flag(logs)]);
    }

    block_on(async {
        let follower = 1 - cluster.leader().await;
        let client = Client::connect(cluster.client(follower)).await;
        client.put("first", "").await;
        cluster.kill(1 - follower);
        let txn = unless_exists("a", vec![put("a")], vec![put("b")]);
        client.with("grpc-timeout", "1S").try_call::<_, ()>(path::TXN, &txn).await.unwrap_err();

        let found = until(async || Some(lines(&logs[follower])).filter(|lines| lines.len() == 2)).await;
        assert_eq!([&found[0]["outcome"], &found[1]["outcome"]], ["ok", "unknown"]);
        assert_eq!([&found[1]["success"][0]["key"], &found[1]["failure"][0]["key"]], ["a", "b"]);
        assert!(lines(&logs[1 - follower]).is_empty());
    });
}

#[test]
fn a_blocked_pipe_delays_no_request_and_its_lost_lines_are_counted() {
    const CALLS: u64 = 40;
    let (data, logs) = (new_data_dir("audit-pipe"), TempDir::new("audit-pipe-logs"));
    mknodat(CWD, logs.join("audit.log"), FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).unwrap();
    let member = start(&data, &[&flag(&logs), "--trilith-audit-reads"]);

    let lost: u64 = block_on(async {
        // With its escapes, each line has 750 KiB.
        let get = pb::RangeRequest { key: vec![1; 1000].into(), ..Default::default() };
        let (client, txn) = (
            Client::connect(member.address).await,
            unless_exists("a", vec![Op::RequestRange(get); 128], vec![]),
        );
        for _ in 0..CALLS {
            let () = client.call(path::TXN, &txn).await;
        }
        let metrics = http(member.address, "/metrics", "", "").await;
        metrics
            .lines()
            .find_map(|line| line.strip_prefix("trilith_audit_lost_lines_total "))
            .unwrap()
            .parse()
            .unwrap()
    });
    assert!(lost > 0);

    let pipe = BufReader::new(std::fs::File::open(logs.join("audit.log")).unwrap());
    let read = pipe.lines().take((CALLS - lost + 1) as usize).map(Result::unwrap);
    let losses = Vec::from_iter(read.filter(|line| !line.contains("KV/Txn")));
    assert!(
        losses.len() == 1 && losses[0].ends_with(&format!(r#""class":"lost","lines":{lost}}}"#)),
        "{losses:?}"
    );
}

#[test]
fn an_unusable_path_stops_the_start() {
    let (data, logs) = (new_data_dir("audit-path"), TempDir::new("audit-path-logs"));
    std::fs::create_dir(logs.join("audit.log")).unwrap();
    for (flag, error) in
        [(&*flag(&logs), "cannot open the audit log"), ("--trilith-audit-reads", "needs --trilith-audit-log")]
    {
        let (code, lines) = spawn(&data, &[flag]).wait();
        assert!(code == Some(1) && lines.last().unwrap().contains(error), "{lines:?}");
    }
}
