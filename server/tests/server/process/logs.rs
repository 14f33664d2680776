//! What members log, as their operators see it: the form of the lines, and one line for each event.

use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use trilith_proto::etcdserverpb as pb;
use trilith_testkit::free_address;

use crate::support::cluster::{Group, alarms, ask, put, until};
use crate::support::{Member, TERMINATED, block_on, new_data_dir, spawn, start};

fn json(line: &str) -> Value {
    serde_json::from_str(line).unwrap_or_else(|error| panic!("{line}: {error}"))
}

/// Ends a member: the lines that were not read yet.
fn last_lines(member: Member) -> Vec<String> {
    member.signal(Signal::TERM);
    let (code, lines) = member.wait();
    assert_eq!(code, TERMINATED, "{lines:#?}");
    lines
}

#[test]
fn a_normal_start_logs_about_ten_lines_of_json() {
    let folder = new_data_dir("log-start");
    let member = spawn(&folder, &["--name=a"]);
    let lines = member.wait_for("ready to serve client requests");
    assert!((5..=12).contains(&lines.len()), "{lines:#?}");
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
fn the_console_format_is_text_with_tabs() {
    let folder = new_data_dir("log-console");
    let member = spawn(&folder, &["--log-format=console"]);
    let line = member.wait_for("starting an etcd server").pop().unwrap();
    let parts: Vec<&str> = line.split('\t').collect();
    let [time, level, caller, message, fields] = parts[..] else { panic!("{line}") };
    assert!(time.len() >= "2006-01-02T15:04:05.000000Z".len() && caller.contains(".rs:"), "{line}");
    assert_eq!((level, message), ("info", "starting an etcd server"));
    assert!(fields.starts_with(r#"{"etcd-version": "3."#), "{fields}");
}

#[test]
fn a_log_file_that_rotates_is_made_with_its_folder() {
    let folder = new_data_dir("log-file");
    let path = folder.join("logs").join("etcd.log");
    let outputs = format!("--log-outputs={}", path.display());
    let rotation = r#"--log-rotation-config-json={"maxsize": 1, "maxbackups": 2, "compress": true}"#;
    let member = spawn(&folder, &[&outputs, "--enable-log-rotation", rotation]);
    let is_ready = |text: String| text.contains("ready to serve client requests");
    block_on(until(async || std::fs::read_to_string(&path).is_ok_and(is_ready).then_some(())));
    assert_eq!(last_lines(member), [""; 0], "nothing on standard error");
    let text = std::fs::read_to_string(&path).unwrap();
    assert!(text.ends_with("\"msg\":\"closed etcd server\"}\n"), "{text}");
    let (code, lines) = spawn(&folder, &["--enable-log-rotation", "--log-outputs=stderr"]).wait();
    assert_eq!(code, Some(1));
    assert!(lines[0].contains("--log-outputs requires a single file path"), "{lines:#?}");
}

/// A terminal that stands still, or a log shipper that hangs, must not take the member with it.
#[test]
fn a_log_that_nobody_reads_does_not_hold_up_requests() {
    let folder = new_data_dir("log-unread");
    let address = free_address();
    let url = format!("http://{address}");
    let mut member = Command::new(env!("CARGO_BIN_EXE_etcd"))
        .env_clear()
        .arg(format!("--data-dir={}", folder.display()))
        .args(["--listen-client-urls", &url, "--advertise-client-urls", &url])
        .args(["--listen-peer-urls=http://127.0.0.1:0", "--log-level=debug"])
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    block_on(async {
        until(async || put(address, "key", "value").await.ok()).await;
        // Each of them is logged with its key: together they are far more than a pipe holds.
        let key = "k".repeat(20_000);
        for _ in 0..50 {
            put(address, &key, "value").await.unwrap();
        }
    });
    rustix::process::kill_process(rustix::process::Pid::from_child(&member), Signal::TERM).unwrap();
    // It ends although the rest of its log finds no reader.
    member.wait().unwrap();
}

#[test]
fn alarms_are_logged_when_they_are_raised_and_disarmed() {
    let folder = new_data_dir("log-alarm");
    let quota = "--quota-backend-bytes=1000000";
    let member = start(&folder, &[quota]);
    let value = "v".repeat(100_000);
    let id = block_on(async {
        let refused = until(async || put(member.address, "key", &value).await.err()).await;
        assert!(refused.contains("database space exceeded"), "{refused}");
        // Another refusal is no other event.
        put(member.address, "key", &value).await.unwrap_err();
        alarms(member.address).await[0].member_id
    });
    let check = |lines: &[String]| {
        let raised = json(lines.last().unwrap());
        assert_eq!((&raised["alarm"], &raised["member-id"]), (&"NOSPACE".into(), &format!("{id:x}").into()));
    };
    check(&member.wait_for("alarm raised"));
    assert!(!last_lines(member).iter().any(|line| line.contains("alarm raised")), "said once");
    // Whoever starts the member again hears of it as well.
    let member = spawn(&folder, &[quota]);
    check(&member.wait_for("alarm raised"));
    member.wait_for("ready to serve client requests");
    let action = pb::alarm_request::AlarmAction::Deactivate as i32;
    let request = pb::AlarmRequest { action, member_id: id, alarm: pb::AlarmType::Nospace as i32 };
    let path = "/etcdserverpb.Maintenance/Alarm";
    let _: pb::AlarmResponse = block_on(ask(member.address, path, &request)).unwrap();
    let between = member.wait_for("alarm disarmed");
    assert!(!between.iter().any(|line| line.contains("alarm raised")), "{between:#?}");
    member.stop();
}

#[test]
fn slow_requests_followers_and_leaders_get_a_line_each() {
    let mut group = Group::start("log-events", 3, &["--election-timeout=3000"]);
    let (leader, ids) = block_on(async { (group.leader().await, group.ids().await) });
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    let signal = |at: usize, signal| group.members[at].as_ref().unwrap().signal(signal);
    let (said, client) = (group.members[leader].as_ref().unwrap(), group.client(leader));

    // Without a majority a request waits, and its trace says so.
    others.iter().for_each(|at| signal(*at, Signal::STOP));
    block_on(async {
        let request = tokio::task::spawn_local(async move { put(client, "slow", "value").await });
        // Only a request that takes longer than 100 ms is traced.
        tokio::time::sleep(Duration::from_millis(300)).await;
        others.iter().for_each(|at| signal(*at, Signal::CONT));
        request.await.unwrap().unwrap();
    });
    let line = json(said.wait_for("\"operation\":\"put\"").last().unwrap());
    let steps = line["steps"].as_array().unwrap();
    assert_eq!((&line["msg"], &line["step_count"]), (&"trace".into(), &steps.len().into()));
    assert!(steps[0].as_str().unwrap().starts_with("'agreement among raft nodes'  (duration: "), "{steps:?}");
    assert!(line["detail"].as_str().unwrap().starts_with("{key:slow; req_size:"), "{line}");

    // One follower stands still while the others go on.
    let behind = others[0];
    signal(behind, Signal::STOP);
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
        let fell = said.wait_for("has fallen more than 3 seconds behind");
        done.store(true, Ordering::Relaxed);
        assert_eq!(json(fell.last().unwrap())["peer-id"], format!("{:x}", ids[behind].unwrap()));
    });
    signal(behind, Signal::CONT);
    let until_then = said.wait_for("follower has caught up");
    assert!(!until_then.iter().any(|line| line.contains("has fallen")), "said once: {until_then:#?}");

    group.kill(leader);
    let old = format!("{:x}", ids[leader].unwrap());
    for at in others {
        let member = group.members[at].as_ref().unwrap();
        member.wait_for(&format!("lost leader {old}"));
        member.wait_for("elected leader");
    }
}
