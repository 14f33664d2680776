//! The tools as the first process of a container. The exit codes are those of etcd's tools.

use rustix::fs::{CWD, Mode, mkfifoat};
use rustix::process::Signal;
use trilith_testkit::{FirstProcess, TempDir};

use super::*;

const ETCDCTL: &str = env!("CARGO_BIN_EXE_etcdctl");
const TIMEOUTS: &str = "--dial-timeout=60s --command-timeout=60s";

#[test]
fn a_signal_ends_a_tool_that_waits_for_the_cluster() {
    let dir = TempDir::new("first-process");
    let save = format!("snapshot save {} {TIMEOUTS}", dir.join("snapshot").display());
    for (program, line, signal, code) in [
        (ETCDCTL, format!("watch k {TIMEOUTS}"), Signal::TERM, 143),
        (ETCDCTL, format!("watch k {TIMEOUTS}"), Signal::INT, 130),
        (ETCDCTL, format!("watch k {TIMEOUTS}"), Signal::HUP, 129),
        (ETCDCTL, format!("watch k {TIMEOUTS}"), Signal::QUIT, 2),
        (ETCDCTL, format!("lock l {TIMEOUTS}"), Signal::TERM, 143),
        (ETCDCTL, format!("elect --listen e {TIMEOUTS}"), Signal::TERM, 143),
        (ETCDCTL, save.clone(), Signal::TERM, 143),
        // This command handles SIGINT itself, to remove its partial file.
        (ETCDCTL, save, Signal::INT, 5),
        (env!("CARGO_BIN_EXE_benchmark"), "put --dial-timeout=60s".to_owned(), Signal::TERM, 143),
    ] {
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let line = format!("{line} --endpoints={}", silent.local_addr().unwrap());
        let Some(tool) = FirstProcess::spawn(program, &Vec::from_iter(line.split(' '))) else { return };
        let _connection = silent.accept().unwrap();
        assert_eq!(tool.stop(signal), Some(code), "{line}: {signal:?}");
    }
}

#[test]
fn sigterm_ends_etcdutl_while_it_reads_a_pipe() {
    let dir = TempDir::new("first-process-pipe");
    let pipe = dir.join("pipe");
    mkfifoat(CWD, &pipe, Mode::RWXU).unwrap();
    let args = ["snapshot", "status", pipe.to_str().unwrap()];
    let Some(tool) = FirstProcess::spawn(env!("CARGO_BIN_EXE_etcdutl"), &args) else { return };

    // Opening waits for the reader.
    let _writer = std::fs::File::options().write(true).open(&pipe).unwrap();
    assert_eq!(tool.stop(Signal::TERM), Some(143));
}
