//! Startup and shutdown of the process: exit codes, signals, socket and memory options, and slow-request warnings.

use std::collections::BTreeSet;
use std::process::{Command, Output};

use rustix::process::Signal;
use serde_json::json;
use trilith_proto::etcdserverpb as pb;
use trilith_testkit::{TempDir, free_address};

use crate::support::{
    Client, Member, WAIT_TIMEOUT, block_on, new_data_dir, spawn, spawn_command, spawn_with, start,
};

const FATAL: &str = r#"{"level":"fatal""#;

fn is_error(line: &str) -> bool {
    line.starts_with(FATAL) || line.starts_with(r#"{"level":"error""#)
}

fn etcd(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_etcd"));
    // The server must not depend on any environment variable.
    command.env_clear().args(args);
    command
}

fn run(args: &[&str]) -> (i32, String, String) {
    let Output { status, stdout, stderr } = etcd(args).output().unwrap();
    (status.code().unwrap(), String::from_utf8(stdout).unwrap(), String::from_utf8(stderr).unwrap())
}

#[test]
fn version_and_help() {
    let (code, out, err) = run(&["--version"]);
    let names: Vec<_> = out.lines().map(|line| line.split_once(": ").unwrap().0).collect();
    assert_eq!((code, &*err), (0, ""));
    assert_eq!(
        names,
        ["etcd Version", "Git SHA", "Go Version", "Go OS/Arch", "Trilith Version", "Trilith Formats"]
    );
    assert!(out.starts_with("etcd Version: 3.7.4\n"));
    let (code, out, err) = run(&["-h"]);
    assert_eq!((code, &*err), (0, ""));
    assert!(out.contains("\nMember:\n") && out.contains("\n  --trilith-wal-io 'auto' ["));
}

#[test]
fn unparsable_command_lines_exit_with_2() {
    for args in [&["--nope"][..], &["--ca-file=ca.pem"], &["--name"]] {
        let (code, out, err) = run(args);
        assert_eq!((code, &*out), (2, ""), "{args:?}");
        assert!(err.starts_with("flag "), "{err}");
    }
}

#[test]
fn wrong_configurations_exit_with_1_and_one_line() {
    for (args, error) in [
        (&["--auth-token=jwt"][..], "auth: invalid auth options: sign-method"),
        (&["--heartbeat-interval=250"], "--election-timeout[1000ms] should be at least as 5 times as"),
        (&["--auto-compaction-mode=bogus"], r#"unknown auto-compaction-mode \"bogus\""#),
        (
            &["--name=", "--data-dir=/nonexistent"],
            r#"couldn't find local name \"\" in the initial cluster configuration"#,
        ),
    ] {
        let (code, out, err) = run(args);
        assert_eq!((code, &*out), (1, ""), "{args:?}: {err}");
        let errors: Vec<_> = err.lines().filter(|line| is_error(line)).collect();
        assert!(errors.len() == 1 && errors[0].starts_with(FATAL) && errors[0].contains(error), "{err}");
    }
    let output = etcd(&["--name=a"]).env("ETCD_NAME", "b").output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8(output.stderr).unwrap().contains("\\\"ETCD_NAME\\\" is shadowed"));
}

/// Shared logrotate rules, `docker kill` and profilers send these signals, and etcd survives them.
#[test]
fn signals_that_a_go_program_survives_do_not_end_a_member() {
    let dir = new_data_dir("signals");
    let member = start(&dir, &[]);
    let signals = [
        Signal::USR1,
        Signal::USR2,
        Signal::PIPE,
        Signal::ALARM,
        Signal::XCPU,
        Signal::XFSZ,
        Signal::VTALARM,
        Signal::PROF,
        Signal::IO,
        Signal::POWER,
    ];
    for signal in signals {
        member.signal(signal);
    }
    block_on(async { assert_eq!(Client::connect(member.address).await.put("a", "1").await, 2) });
    member.signal(Signal::INT);
    let (code, lines) = member.wait();
    assert_eq!(code, Some(130), "{lines:#?}");
    assert!(
        lines
            .iter()
            .any(|line| line.contains("received signal; shutting down") && line.contains("interrupt"))
    );
}

#[test]
fn a_member_can_be_stopped_while_it_waits_for_its_data_directory() {
    let dir = new_data_dir("waiting");
    let first = start(&dir, &[]);
    let second = spawn(&dir, &[]);
    second.wait_for("the data directory is in use by another process");
    second.stop();
    first.stop();
}

/// Covers the sample `--initial-cluster` that packages ship, a duplicate URL, and an upper-case log level.
#[test]
fn unusual_configurations_that_etcd_accepts_are_accepted() {
    let dir = new_data_dir("sample");
    let own = free_address();
    let twice = format!("--listen-peer-urls=http://{own},http://{own}");
    let sample = "--initial-cluster=default=http://localhost:2380";
    let member = spawn(&dir, &["--name=a", sample, &twice, "--log-level=INFO"]);
    member.wait_until_ready();
    member.stop();
}

/// Alerts and dashboards are built on these lines of etcd's.
#[test]
fn slow_requests_are_logged_with_etcds_texts_and_keys() {
    let dir = new_data_dir("slow");
    let limits = ["--warning-apply-duration=1ns", "--warning-unary-request-duration=1ns"];
    let member = start(&dir, &limits);
    let txn = pb::TxnRequest { success: vec![range_op("foo")], ..Default::default() };
    block_on(async {
        let client = Client::connect(member.address).await;
        client.put("foo", "bar").await;
        let _: pb::TxnResponse = client.call("/etcdserverpb.KV/Txn", &txn).await;
    });
    let line = |text: &str| -> serde_json::Value {
        serde_json::from_str(member.wait_for(text).last().unwrap()).unwrap()
    };
    let applied = line("put:<");
    assert_eq!(applied["msg"], "apply request took too long");
    assert_eq!((&applied["expected-duration"], &applied["prefix"]), (&json!("1ns"), &json!("")));
    let request = applied["request"].as_str().unwrap();
    assert!(request.starts_with("header:<ID:") && request.ends_with(r#"> put:<key:"foo" value_size:3 >"#));
    assert!(applied["took"].as_str().unwrap().ends_with('s'));
    let mut call = line("request stats");
    let call = call.as_object_mut().unwrap();
    for varies in ["ts", "caller", "start time", "time spent", "remote"] {
        assert!(call.remove(varies).unwrap().as_str().unwrap().len() > 3, "{varies}");
    }
    let expected = json!({
        "level": "warn",
        "msg": "request stats",
        "response type": "/etcdserverpb.KV/Put",
        "request count": 1,
        "request size": 10,
        "response count": 0,
        "response size": 28,
        "request content": "key:\"foo\" value_size:3 ",
    });
    assert_eq!(json!(call), expected);
    let read = line("read-only txn ");
    assert_eq!(read["request"], r#"compare:<> success:<request_range:{key:"foo"}> failure:<>"#);
    assert!(read["response"].as_str().unwrap().starts_with("responses:<range_response_count:1> size:"));
    member.stop();
}

fn range_op(key: &'static str) -> pb::RequestOp {
    let range = pb::RangeRequest { key: key.into(), ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(range)) }
}

#[test]
fn members_share_a_port_only_with_reuse_port() {
    let address = free_address();
    let ports = ["listen", "advertise"].map(|kind| format!("--{kind}-client-urls=http://{address}"));
    let dirs = ["a", "b", "c"].map(|name| new_data_dir(&format!("shared-port-{name}")));
    let share = "--socket-reuse-port";
    let members = [0, 1].map(|n| {
        // Different tokens give different member ids.
        let token = format!("--initial-cluster-token={n}");
        start(&dirs[n], &[&ports[0], &ports[1], share, &token])
    });
    let refused = spawn(&dirs[2], &[&ports[0], &ports[1], "--socket-reuse-address"]);
    refused.wait_for(&format!("listen tcp {address}: bind: Address already in use"));
    assert_eq!(refused.wait().0, Some(1));
    block_on(async {
        let mut ids = BTreeSet::new();
        while ids.len() < members.len() {
            let client = Client::connect(address).await;
            let status: pb::StatusResponse =
                client.call("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {}).await;
            ids.insert(status.header.unwrap().member_id);
        }
    });
    members.into_iter().for_each(Member::stop);
}

/// RLIMIT_MEMLOCK applies only to a process without CAP_IPC_LOCK.
#[test]
fn the_store_is_locked_in_memory_if_the_limit_allows_it() {
    let dir = new_data_dir("locked");
    let with_limit = |kib: &str| {
        let address = free_address();
        let mut command = Command::new("sh");
        let script = r#"ulimit -l "$1"; shift
            unprivileged="setpriv --bounding-set=-ipc_lock --inh-caps=-ipc_lock"
            if $unprivileged true 2>/dev/null; then exec $unprivileged "$@"; else exec "$@"; fi"#;
        command.args(["-c", script, "sh", kib, env!("CARGO_BIN_EXE_etcd"), "--memory-mlock"]);
        command.arg(format!("--data-dir={}", dir.display()));
        command.arg("--listen-peer-urls=http://127.0.0.1:0");
        for kind in ["listen", "advertise"] {
            command.arg(format!("--{kind}-client-urls=http://{address}"));
        }
        spawn_command(command, address)
    };
    let refused = with_limit("16");
    refused.wait_for("mlock error: Cannot allocate memory");
    assert_eq!(refused.wait().0, Some(1));

    let member = start(&dir, &["--memory-mlock"]);
    let file_bytes = std::fs::metadata(dir.join("member/snap/db")).unwrap().len();
    assert!(member.memory("VmLck:") >= file_bytes);
    member.stop();
}

#[test]
fn startup_errors_name_the_cause() {
    let dir = new_data_dir("nostart");
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    let url = format!("--listen-client-urls=http://127.0.0.1:{port}");
    for (flags, error) in [
        (
            &["--name=a", "--initial-cluster=b=http://localhost:2380"][..],
            "couldn't find local name \\\"a\\\"",
        ),
        (&["--data-dir=/proc/nope/x"], "cannot use directory /proc/nope/x"),
        (&[&url], "bind: "),
    ] {
        let (code, lines) = spawn(&dir, flags).wait();
        let errors: Vec<_> = lines.iter().filter(|line| is_error(line)).collect();
        assert_eq!((code, errors.len()), (Some(1), 1), "{lines:#?}");
        assert!(errors[0].starts_with(FATAL) && errors[0].contains(error), "{errors:?}");
    }
}

#[test]
fn systemd_is_notified_of_readiness() {
    let dir = TempDir::new("notify");
    let path = dir.join("notify");
    let socket = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let data = new_data_dir("notifies");
    let member = spawn_with(&data, &[], &[("NOTIFY_SOCKET", path.to_str().unwrap())]);
    let mut message = [0; 64];
    let len = socket.recv(&mut message).unwrap();
    assert_eq!(&message[..len], b"READY=1");
    member.stop();
}
