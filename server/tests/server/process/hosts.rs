//! A member serves on hosts that restrict it: under seccomp filters that kill, and on file systems without a size.

use std::path::Path;
use std::process::Command;

use trilith_testkit::{TempDir, free_address, member_flags};

use crate::support::cluster::{get, put};
use crate::support::{block_on, spawn_command};

/// Starts a member through a command that ends with its program, and uses it. Returns whether its log uses io_uring.
fn serve(mut command: Command, dir: &Path, expected: Option<&str>) -> bool {
    let (client, peer) = (free_address(), free_address());
    command.args(member_flags("default", dir, client, peer));
    command.arg(format!("--initial-cluster=default=http://{peer}"));
    let member = spawn_command(command, client);
    let lines = member.wait_for("ready to serve client requests");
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
    let has_io_uring = serve(Command::new(env!("CARGO_BIN_EXE_etcd")), &dir.join("data"), None);
    for (call, keeps_io_uring) in [
        (libc::SYS_io_uring_setup, false),
        (libc::SYS_io_uring_enter, false),
        (libc::SYS_setpriority, true),
        (libc::SYS_fadvise64, true),
        (libc::SYS_preadv2, true),
    ] {
        let mut command = Command::new(dir.join("kill_on"));
        command.args([&call.to_string(), env!("CARGO_BIN_EXE_etcd")]);
        assert_eq!(
            serve(command, &dir.join("data"), Some("value")),
            has_io_uring && keeps_io_uring,
            "{call}"
        );
    }
}

#[test]
fn a_file_system_without_a_size_is_not_full() {
    let dir = TempDir::new("no-size");
    for kind in ["ramfs", "tmpfs -o size=0"] {
        let mounted = |program| {
            let mut command = Command::new("unshare");
            let script = format!("mount -t {kind} none \"$0\" && exec \"$@\"");
            command.args(["-rm", "sh", "-c", &script]).arg(&*dir).arg(program);
            command
        };
        if !mounted("true").status().is_ok_and(|status| status.success()) {
            eprintln!("skipping {kind}: this user cannot mount it");
            continue;
        }
        serve(mounted(env!("CARGO_BIN_EXE_etcd")), &dir.join("data"), None);
    }
}
