//! The server's log: formats, outputs, and one line for each operational event.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use trilith_proto::etcdserverpb as pb;
use trilith_testkit::{TempDir, free_address, real_etcd};

use crate::support::cluster::{Cluster, alarms, call, put, until};
use crate::support::peers::wait_for_a_proposal;
use crate::support::{Member, TERMINATED, block_on, new_data_dir, spawn, spawn_command, start};

fn json(line: &str) -> Value {
    serde_json::from_str(line).unwrap_or_else(|error| panic!("{line}: {error}"))
}

/// Stops a member and returns its unread log lines.
fn last_lines(member: Member) -> Vec<String> {
    member.signal(Signal::TERM);
    let (code, lines) = member.wait();
    assert_eq!(code, TERMINATED, "{lines:#?}");
    lines
}

#[test]
fn a_normal_start_logs_about_ten_lines_of_json() {
    let dir = new_data_dir("log-start");
    let member = spawn(&dir, &["--name=a"]);
    let lines = member.wait_until_ready();
    let usual =
        lines.iter().filter(|line| !line.contains("slow fdatasync") && !line.contains("took too long"));
    assert!((5..=12).contains(&usual.count()), "{lines:#?}");
    for line in &lines {
        let line = json(line);
        let keys: Vec<&str> = line.as_object().unwrap().keys().map(String::as_str).collect();
        let first = ["level", "ts", "logger", "caller", "msg"].into_iter().filter(|key| keys.contains(key));
        assert!(first.clone().eq(keys.iter().copied().take(first.count())), "{keys:?}");
        assert_ne!(line["level"], "error");
    }
    let started = json(lines.iter().find(|line| line.contains("starting an etcd server")).unwrap());
    assert_eq!((&started["name"], &started["snapshot-catchup-entries"]), (&"a".into(), &5000.into()));
    assert_eq!(started["listen-client-urls"], serde_json::json!([format!("http://{}", member.address)]));
    member.stop();
}

#[test]
fn the_version_the_first_line_and_a_metric_name_the_same_build() {
    let program = env!("CARGO_BIN_EXE_etcd");
    let version = String::from_utf8(Command::new(program).arg("--version").output().unwrap().stdout).unwrap();
    let field = |name| version.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    let (release, commit) = (field("Trilith Version: "), field("Git SHA: "));
    assert_eq!(field("Trilith Formats: "), "store 4, log 1, backup 1");

    // This flag causes a remark, which must not come first.
    let dir = new_data_dir("log-build");
    let member = spawn(&dir, &["--backend-bbolt-freelist-type=array"]);
    let first = json(&member.wait_until_ready()[0]);
    let names = ["trilith-version", "git-sha", "store-format", "wal-format", "backup-format"];
    assert_eq!(
        serde_json::json!(names.map(|name| &first[name])),
        serde_json::json!([release, commit, 4, 1, 1])
    );

    let request = http::Request::get("/metrics").body(bytes::Bytes::new()).unwrap();
    let page = block_on(trilith_testkit::http::Http::new(member.address).send(request)).unwrap();
    let expected = format!(
        "trilith_build_info{{backup_format=\"1\",commit={commit:?},log_format=\"1\",release={release:?},\
         store_format=\"4\"}} 1"
    );
    let page = String::from_utf8_lossy(page.body());
    assert_eq!(page.lines().find(|line| line.starts_with("trilith_build_info")), Some(&*expected));
    member.stop();
}

/// Flags whose values differ from the values in effect, or from etcd's spelling.
const INDIRECT_FLAGS: [&str; 10] = [
    "--name=a",
    "--heartbeat-interval=300",
    "--election-timeout=2000",
    "--snapshot-count=0",
    "--max-wals=0x10",
    "--pre-vote=F",
    "--auto-compaction-retention=2",
    "--corrupt-check-time=90s",
    "--feature-gates=LeaseCheckpoint=1,AllBeta=true",
    "--host-whitelist=b,a",
];

/// The line `starting an etcd server` of a first start in an empty working directory.
fn start_line(server: &Path, urls: &[String; 2]) -> Value {
    let dir = TempDir::new("log-values");
    let mut command = Command::new(server);
    command.env_clear().current_dir(&dir).args(INDIRECT_FLAGS);
    command.args(["--listen-client-urls", &urls[0], "--advertise-client-urls", &urls[0]]);
    command.args(["--listen-peer-urls", &urls[1], "--initial-advertise-peer-urls", &urls[1]]);
    json(spawn_command(command, free_address()).wait_for("starting an etcd server").last().unwrap())
}

#[test]
fn the_start_line_has_the_values_in_effect() {
    let addresses = [free_address(), free_address()];
    let line = start_line(Path::new(env!("CARGO_BIN_EXE_etcd")), &addresses.map(|at| format!("HTTP://{at}")));
    let expected = serde_json::json!({
        "member-initialized": false,
        "data-dir": "a.etcd",
        "member-dir": "a.etcd/member",
        "heartbeat-interval": "300ms",
        "election-timeout": "1.8s",
        "snapshot-count": 10_000,
        "max-wals": 16,
        "pre-vote": false,
        "quota-backend-bytes": 2_147_483_648_u64,
        "auto-compaction-retention": "2h0m0s",
        "corrupt-check-time-interval": "1m30s",
        "listen-client-urls": [format!("http://{}", addresses[0])],
        "initial-cluster": format!("a=http://{}", addresses[1]),
        "host-whitelist": ["a", "b"],
        "watch-progress-notify-interval": "10m0s",
    });
    for (name, value) in expected.as_object().unwrap() {
        assert_eq!(&line[name], value, "{name}");
    }
}

#[test]
#[ignore = "needs a real etcd"]
fn the_start_line_has_every_field_of_a_real_etcd() {
    let urls = [free_address(), free_address()].map(|address| format!("HTTP://{address}"));
    let mut theirs = start_line(&real_etcd("etcd").unwrap(), &urls);
    // The real etcd may be a later patch release.
    theirs["etcd-version"] = trilith_proto::ETCD_VERSION.into();
    let ours = start_line(Path::new(env!("CARGO_BIN_EXE_etcd")), &urls);
    // etcd logs a snapshot count of 0 before it replaces it with the default.
    let own = ["ts", "caller", "git-sha", "go-version", "max-cpu-set", "max-cpu-available", "snapshot-count"];
    for (name, value) in theirs.as_object().unwrap() {
        assert!(!ours[name].is_null(), "{name}");
        assert!(own.contains(&&**name) || ours[name] == *value, "{name}: {} is not {value}", ours[name]);
    }
}

#[test]
fn the_console_format_is_text_with_tabs() {
    let dir = new_data_dir("log-console");
    let member = spawn(&dir, &["--log-format=console"]);
    let line = member.wait_for("starting an etcd server").pop().unwrap();
    let parts: Vec<&str> = line.split('\t').collect();
    let [time, level, caller, message, fields] = parts[..] else { panic!("{line}") };
    assert!(time.len() >= "2006-01-02T15:04:05.000000Z".len() && caller.contains(".rs:"), "{line}");
    assert_eq!((level, message), ("info", "starting an etcd server"));
    assert!(fields.starts_with(r#"{"etcd-version": "3."#), "{fields}");
}

#[test]
fn a_rotating_log_file_is_created_with_its_directory() {
    let dir = new_data_dir("log-file");
    let path = dir.join("logs").join("etcd.log");
    let outputs = format!("--log-outputs={}", path.display());
    let rotation = r#"--log-rotation-config-json={"maxsize": 1, "maxbackups": 2, "compress": true}"#;
    let member = spawn(&dir, &[&outputs, "--enable-log-rotation", rotation]);
    let is_ready = |text: String| text.contains("ready to serve client requests");
    block_on(until(async || std::fs::read_to_string(&path).is_ok_and(is_ready).then_some(())));
    assert_eq!(last_lines(member), [""; 0], "nothing on standard error");
    let text = std::fs::read_to_string(&path).unwrap();
    assert!(text.ends_with("\"msg\":\"closed etcd server\"}\n"), "{text}");
    let (code, lines) = spawn(&dir, &["--enable-log-rotation", "--log-outputs=stderr"]).wait();
    assert_eq!(code, Some(1));
    assert!(lines[0].contains("--log-outputs requires a single file path"), "{lines:#?}");
}

/// A paused terminal or a hung log shipper must not block the member.
#[test]
fn an_unread_log_does_not_block_requests() {
    let dir = new_data_dir("log-unread");
    let address = free_address();
    let url = format!("http://{address}");
    let mut member = Command::new(env!("CARGO_BIN_EXE_etcd"))
        .env_clear()
        .arg(format!("--data-dir={}", dir.display()))
        .args(["--listen-client-urls", &url, "--advertise-client-urls", &url])
        .args(["--listen-peer-urls=http://127.0.0.1:0", "--log-level=debug"])
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    block_on(async {
        until(async || put(address, "key", "value").await.ok()).await;
        // Each put is logged with its key. Together they far exceed the pipe's capacity.
        let key = "k".repeat(20_000);
        for _ in 0..50 {
            put(address, &key, "value").await.unwrap();
        }
    });
    rustix::process::kill_process(rustix::process::Pid::from_child(&member), Signal::TERM).unwrap();
    // The member exits although it cannot flush its log.
    member.wait().unwrap();
}

#[test]
fn alarms_are_logged_when_they_are_raised_and_disarmed() {
    let dir = new_data_dir("log-alarm");
    let quota = "--quota-backend-bytes=1000000";
    let member = start(&dir, &[quota]);
    let value = trilith_testkit::Rng::new(1).bytes(100_000).escape_ascii().to_string();
    let id = block_on(async {
        let refused = until(async || put(member.address, "key", &value).await.err()).await;
        assert!(refused.contains("database space exceeded"), "{refused}");
        // A second refusal must not log the alarm again.
        put(member.address, "key", &value).await.unwrap_err();
        alarms(member.address).await[0].member_id
    });
    let check = |lines: &[String]| {
        let raised = json(lines.last().unwrap());
        assert_eq!((&raised["alarm"], &raised["member-id"]), (&"NOSPACE".into(), &format!("{id:x}").into()));
    };
    check(&member.wait_for("alarm raised"));
    assert!(!last_lines(member).iter().any(|line| line.contains("alarm raised")), "logged once");
    // A restart logs the active alarm again.
    let member = spawn(&dir, &[quota]);
    check(&member.wait_for("alarm raised"));
    member.wait_until_ready();
    let action = pb::alarm_request::AlarmAction::Deactivate as i32;
    let request = pb::AlarmRequest { action, member_id: id, alarm: pb::AlarmType::Nospace as i32 };
    let path = "/etcdserverpb.Maintenance/Alarm";
    let _: pb::AlarmResponse = block_on(call(member.address, path, &request)).unwrap();
    let between = member.wait_for("alarm disarmed");
    assert!(!between.iter().any(|line| line.contains("alarm raised")), "{between:#?}");
    member.stop();
}

#[test]
fn slow_requests_followers_and_leaders_get_a_line_each() {
    let mut cluster = Cluster::start("log-events", 3, &["--election-timeout=3000"]);
    let leader = block_on(cluster.leader());
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    let signal = |at: usize, signal| cluster.members[at].as_ref().unwrap().signal(signal);
    let (leader_process, client) = (cluster.members[leader].as_ref().unwrap(), cluster.client(leader));

    // Without a majority the request waits, and its trace shows where.
    others.iter().for_each(|at| signal(*at, Signal::STOP));
    block_on(async {
        let request = tokio::task::spawn_local(async move { put(client, "slow", "value").await });
        wait_for_a_proposal(client).await;
        // Only a request that takes longer than 100 ms is traced.
        tokio::time::sleep(Duration::from_millis(600)).await;
        others.iter().for_each(|at| signal(*at, Signal::CONT));
        request.await.unwrap().unwrap();
    });
    let line = json(leader_process.wait_for("\"operation\":\"put\"").last().unwrap());
    let steps = line["steps"].as_array().unwrap();
    assert_eq!((&line["msg"], &line["step_count"]), (&"trace".into(), &steps.len().into()));
    // On a busy machine, other steps are slow too.
    let is_agreement =
        |step: &Value| step.as_str().unwrap().starts_with("'agreement among raft nodes'  (duration: ");
    assert!(steps.iter().any(is_agreement), "{steps:?}");
    assert!(line["detail"].as_str().unwrap().starts_with("{key:slow; req_size:"), "{line}");
    assert!(line["detail"].as_str().unwrap().contains("; caller:127."), "{line}");

    // One follower is paused while the others continue.
    let lagging = others[0];
    signal(lagging, Signal::STOP);
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            block_on(async {
                let mut pace = tokio::time::interval(Duration::from_millis(20));
                while !done.load(Ordering::Relaxed) {
                    pace.tick().await;
                    put(client, "key", "value").await.unwrap();
                }
            });
        });
        let lines = leader_process.wait_for("has fallen more than 3 seconds behind");
        done.store(true, Ordering::Relaxed);
        assert_eq!(json(lines.last().unwrap())["peer-id"], format!("{:x}", cluster.ids[lagging]));
    });
    signal(lagging, Signal::CONT);
    let until_then = leader_process.wait_for("follower has caught up");
    assert!(!until_then.iter().any(|line| line.contains("has fallen")), "logged once: {until_then:#?}");

    cluster.kill(leader);
    let old = format!("{:x}", cluster.ids[leader]);
    for at in others {
        let member = cluster.members[at].as_ref().unwrap();
        // A member that takes the whole election in one step logs one line.
        let line = member.wait_for("raft.node: ").pop().unwrap();
        if !line.contains(&format!("changed leader from {old}")) {
            assert!(line.contains(&format!("lost leader {old}")), "{line}");
            member.wait_for("elected leader");
        }
    }
}
