//! `lock NAME COMMAND`: what happens to the command when the lease ends or a signal arrives.

use rustix::process::Signal;
use trilith_proto::mvccpb::event::EventType;
use trilith_testkit::Process;

use super::*;

/// Runs until SIGTERM. Then it prints the soft limit of open files of `etcdctl`, and exits with its first argument.
const UNTIL_SIGTERM: &str = r#"
    sleep 60 >/dev/null 2>&1 &
    trap 'kill $!; echo stopping >&2; grep "open files" /proc/$PPID/limits >&2; exit $0' TERM
    echo "started with $(ulimit -Sn) files" >&2
    wait"#;
const LOST: &str = "Error: session expired: the lock's lease ended while the command ran";

fn time_to_live(ttl: i64) -> Step {
    answer(pb::LeaseTimeToLiveResponse { ttl, ..Default::default() })
}

/// A cluster in which the lock is free. Renewals and watches are retried until a test answers them.
fn cluster() -> Mock {
    let mock = Mock::start(&[
        answer(pb::LeaseGrantResponse { id: 1, ttl: 600, ..Default::default() }),
        answer(pb::PutResponse::default()),
        answer(pb::RangeResponse::default()),
        answer(pb::RangeResponse { kvs: vec![kv(2)], ..Default::default() }),
    ]);
    mock.always("LeaseKeepAlive", Step::Reset);
    mock.always("Watch", Step::Reset);
    mock.always("LeaseTimeToLive", time_to_live(600));
    mock.always("Txn", answer(pb::TxnResponse { succeeded: true, ..Default::default() }));
    mock
}

/// Starts `etcdctl` with a soft limit of 100 open files, and a hard limit of 200.
fn lock(mock: &Mock, script: &str, argument: &str) -> Process {
    let mut command = Command::new("/bin/sh");
    command.env_clear().env("PATH", "/usr/bin:/bin");
    command.args(["-c", "ulimit -Sn 100; ulimit -Hn 200; exec \"$0\" \"$@\"", env!("CARGO_BIN_EXE_etcdctl")]);
    command.args(["--endpoints", &mock.endpoints[0], "--dial-timeout=60s", "--command-timeout=60s"]);
    command.args(["lock", "name", "--", "sh", "-c", script, argument]);
    Process::spawn(command)
}

fn assert_stopped_and_failed(holder: Process) {
    let lines = holder.wait_for("stopping");
    assert!(lines[0].ends_with("sending SIGTERM to the command"), "{lines:?}");
    let (code, lines) = holder.wait();
    assert!(code == Some(1) && lines.last().unwrap().starts_with(LOST), "{code:?}: {lines:?}");
}

#[test]
fn an_expired_lease_stops_the_command() {
    let mock = cluster();
    let holder = lock(&mock, UNTIL_SIGTERM, "0");
    holder.wait_for("started");
    mock.always("LeaseKeepAlive", answer(pb::LeaseKeepAliveResponse { header: None, id: 1, ttl: 0 }));
    assert_stopped_and_failed(holder);
}

#[test]
fn a_revoked_lease_stops_the_command_before_the_next_renewal() {
    let mock = cluster();
    let holder = lock(&mock, UNTIL_SIGTERM, "0");
    holder.wait_for("started");
    let events = vec![Event { r#type: EventType::Delete.into(), kv: Some(kv(3)), prev_kv: None }];
    let created = pb::WatchResponse { created: true, ..Default::default() }.encode_to_vec();
    let deleted = pb::WatchResponse { events, ..Default::default() }.encode_to_vec();
    mock.always("LeaseTimeToLive", time_to_live(-1));
    mock.always("Watch", Step::Answer(vec![created, deleted]));
    assert_stopped_and_failed(holder);
}

#[test]
fn a_missing_key_after_the_command_is_a_failure_only_if_the_lease_has_ended() {
    for (ttl, expected) in [(-1, 1), (5, 0)] {
        let mock = cluster();
        mock.always("Txn", answer(pb::TxnResponse::default()));
        mock.always("LeaseTimeToLive", time_to_live(ttl));
        let (code, lines) = lock(&mock, "true", "").wait();
        assert_eq!((code, lines.concat().starts_with(LOST)), (Some(expected), ttl < 0), "{lines:?}");
    }
}

#[test]
fn sigterm_reaches_the_command_and_the_lock_is_released_after_it() {
    let mock = cluster();
    let holder = lock(&mock, UNTIL_SIGTERM, "7");
    holder.wait_for("started");
    holder.signal(Signal::TERM);
    assert_eq!(holder.wait_for("stopping"), ["stopping"]);
    let (code, lines) = holder.wait();
    assert_eq!((code, &*lines[1]), (Some(7), "Error: exit status 7"));
    assert!(mock.received().iter().any(|call| call.method == "Txn"));
}

#[test]
fn the_tool_raises_its_limit_of_open_files_but_not_that_of_the_command() {
    let mock = cluster();
    let holder = lock(&mock, UNTIL_SIGTERM, "0");
    assert_eq!(holder.wait_for("started"), ["started with 100 files"]);
    holder.signal(Signal::TERM);
    let limits = holder.wait_for("Max open files").pop().unwrap();
    assert_eq!(limits.split_whitespace().nth(3), Some("200"), "{limits}");
}
