//! A member serves on hosts that restrict it: under seccomp filters that kill, on file systems without a size, and as
//! the first process of a container.

use std::fs::File;
use std::path::Path;
use std::process::Command;

use rustix::fs::{CWD, Mode, mkfifoat};
use rustix::process::Signal;
use trilith_testkit::{FirstProcess, Launcher, TempDir, free_address};

use crate::support::cluster::{get, put};
use crate::support::{block_on, spawn_command};

/// Starts a member through a wrapper, and uses it. Returns whether its log uses io_uring.
fn serve(wrapper: &[&str], dir: &Path, expected: Option<&str>) -> bool {
    let client = free_address();
    let launcher = Launcher::new(env!("CARGO_BIN_EXE_etcd"), dir, client).through(wrapper);
    let member = spawn_command(launcher.alone(free_address()), client);
    let lines = member.wait_until_ready();
    block_on(async {
        assert_eq!(get(client, "key").await.unwrap().as_deref(), expected);
        put(client, "key", "value").await.unwrap();
    });
    member.stop();
    lines.iter().any(|line| line.contains("I/O path io_uring"))
}

#[test]
fn a_filter_that_kills_on_an_optional_call_costs_only_that_call() {
    let dir = TempDir::new("seccomp");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/server/process/kill_on.c");
    assert!(Command::new("cc").args([source, "-o"]).arg(dir.join("kill_on")).status().unwrap().success());

    // The restarts read the key from the file.
    let has_io_uring = serve(&[], &dir.join("data"), None);
    for (call, keeps_io_uring) in [
        (libc::SYS_io_uring_setup, false),
        (libc::SYS_io_uring_enter, false),
        (libc::SYS_setpriority, true),
        (libc::SYS_fadvise64, true),
        (libc::SYS_preadv2, true),
    ] {
        let (kill_on, call) = (dir.join("kill_on"), call.to_string());
        assert_eq!(
            serve(&[kill_on.to_str().unwrap(), &call], &dir.join("data"), Some("value")),
            has_io_uring && keeps_io_uring,
            "{call}"
        );
    }
}

#[test]
fn a_file_system_without_a_size_is_not_full() {
    let dir = TempDir::new("no-size");
    for kind in ["ramfs", "tmpfs -o size=0"] {
        let script = format!("mount -t {kind} none \"$0\" && exec \"$@\"");
        let mounted = ["unshare", "-rm", "sh", "-c", &script, dir.to_str().unwrap()];
        if !Command::new(mounted[0])
            .args(&mounted[1..])
            .arg("true")
            .status()
            .is_ok_and(|status| status.success())
        {
            trilith_testkit::skip(format!("this user cannot mount {kind}"));
            continue;
        }
        serve(&mounted, &dir.join("data"), None);
    }
}

/// The exit codes are etcd's.
#[test]
fn sigterm_ends_the_first_process_of_a_container() {
    let dir = TempDir::new("first-process");
    let spawn =
        |line: &str| FirstProcess::spawn(env!("CARGO_BIN_EXE_etcd"), &Vec::from_iter(line.split(' ')));

    let line = format!("gateway start --listen-addr={} --endpoints={}", free_address(), free_address());
    let Some(gateway) = spawn(&line) else { return };
    gateway.parent.wait_for("ready to proxy client requests");
    assert_eq!(gateway.stop(Signal::TERM), Some(143));

    // A member that still reads its configuration has nothing to clean up. Opening the pipe waits for its reader.
    let pipe = dir.join("pipe");
    mkfifoat(CWD, &pipe, Mode::RWXU).unwrap();
    let starting = spawn(&format!("--config-file={}", pipe.display())).unwrap();
    let _writer = File::options().write(true).open(&pipe).unwrap();
    assert_eq!(starting.stop(Signal::TERM), Some(143));

    let urls = "--listen-client-urls=http://127.0.0.1:0 --advertise-client-urls=http://127.0.0.1:0 \
                --listen-peer-urls=http://127.0.0.1:0";
    let member = spawn(&format!("--data-dir={} {urls}", dir.join("data").display())).unwrap();
    member.parent.wait_until_ready();
    assert_eq!(member.stop(Signal::TERM), Some(0));
}
