//! A real etcd 3.7 for tests that compare its tools with ours.
#![allow(dead_code, reason = "each test uses a part of it")]

use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use trilith_proto::{ETCD_VERSION, api_version};
use trilith_testkit::{Launcher, Process, TempDir, free_address, real_etcd};

const OURS: &str = env!("CARGO_BIN_EXE_etcdctl");

/// The real `etcdctl`.
pub(crate) static THEIRS: LazyLock<String> = LazyLock::new(|| binary("etcdctl"));

pub(crate) fn binary(name: &str) -> String {
    let path = real_etcd(name).unwrap_or_else(|error| panic!("{error}"));
    path.into_os_string().into_string().expect("a path in UTF-8")
}

/// A member in a temporary directory. Dropping it kills the process, then removes the directory.
pub(crate) struct Etcd {
    /// None only during a restart.
    process: Option<Process>,
    pub(crate) dir: TempDir,
    pub(crate) endpoint: SocketAddr,
    pub(crate) peer: SocketAddr,
    /// The flags that the tools get in addition to `--endpoints`.
    pub(crate) tool_flags: Vec<String>,
}

/// Starts etcd. It serves clients over TLS if `flags` has a certificate.
fn spawn(dir: &Path, client: SocketAddr, peer: SocketAddr, flags: &[&str]) -> Process {
    let mut command = Launcher::new(binary("etcd"), &dir.join("data"), client).alone(peer);
    if flags.iter().any(|flag| flag.starts_with("--cert-file=")) {
        command.args(["listen", "advertise"].map(|kind| format!("--{kind}-client-urls=https://{client}")));
    }
    command.args(flags);
    Process::spawn(command)
}

impl Etcd {
    pub(crate) fn start(name: &str) -> Etcd {
        Etcd::start_with(name, &[], Vec::new())
    }

    pub(crate) fn start_with(name: &str, flags: &[&str], tool_flags: Vec<String>) -> Etcd {
        let (endpoint, peer) = (free_address(), free_address());
        let dir = TempDir::new(name);
        let process = Some(spawn(&dir, endpoint, peer, flags));
        let etcd = Etcd { process, dir, endpoint, peer, tool_flags };
        etcd.wait_until_healthy();
        etcd
    }

    /// Kills the member with SIGKILL, and starts it again with the same directory and ports.
    pub(crate) fn restart(&mut self) {
        self.restart_with(&[]);
        self.wait_until_healthy();
    }

    /// Restarts the member with additional flags. Waits until it answers, even if it is unhealthy.
    pub(crate) fn restart_with(&mut self, flags: &[&str]) {
        // The old process must release its ports and files first.
        drop(self.process.take());
        self.process = Some(spawn(&self.dir, self.endpoint, self.peer, flags));
        let started = Instant::now();
        while !self.run(&THEIRS, &["endpoint", "status"], b"").status.success() {
            assert!(started.elapsed() < Duration::from_secs(30), "etcd does not answer");
        }
    }

    pub(crate) fn wait_until_healthy(&self) {
        let started = Instant::now();
        while !self.run(&THEIRS, &["endpoint", "health"], b"").status.success() {
            assert!(started.elapsed() < Duration::from_secs(30), "etcd does not become healthy");
        }
    }

    pub(crate) fn run(&self, program: &str, args: &[&str], input: &[u8]) -> Output {
        let mut command = Command::new(program);
        command
            .args(["--endpoints", &self.endpoint.to_string()])
            .args(&self.tool_flags)
            .args(args)
            .env_clear();
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| panic!("{program}: {error}"));
        // A command that does not read its input closes it.
        let _ = child.stdin.take().expect("a pipe").write_all(input);
        child.wait_with_output().expect("the process can be waited for")
    }

    /// Runs a command with the real tool, which must succeed.
    pub(crate) fn prepare(&self, args: &[&str]) -> String {
        let output = self.run(&THEIRS, args, b"");
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).expect("text")
    }

    /// Runs a read-only command with both tools, and compares their output.
    pub(crate) fn assert_same(&self, args: &[&str]) {
        self.assert_same_with_input(args, b"");
    }

    pub(crate) fn assert_same_with_input(&self, args: &[&str], input: &[u8]) {
        let theirs = self.run(&THEIRS, args, input);
        let ours = self.run(OURS, args, input);
        compare(args, &theirs, &ours);
    }
}

/// Gives the line in which a tool prints its version our patch release, since the real tools may have a later one.
pub(crate) fn with_our_patch_release(line: &str) -> String {
    match line.trim_end().split_once(" version: ") {
        Some(("etcdctl" | "etcdutl", version)) if version.starts_with(api_version()) => {
            line.replace(version, ETCD_VERSION)
        }
        _ => line.to_owned(),
    }
}

/// Removes the commands and flags that only our tools have from any help text in an output.
pub(crate) fn without_own_help(output: &[u8]) -> Vec<u8> {
    const OWN: [&[u8]; 7] = [
        b"  copy-v2  ",
        b"  init  ",
        b"  replace  ",
        b"  retire  ",
        b"  undo  ",
        b"      --decode  ",
        b"      --identity strings  ",
    ];
    let mut is_in_own_section = false;
    let is_shared = |line: &&[u8]| {
        let is_own = is_in_own_section || *line == b"Inspection commands\n";
        is_in_own_section = is_own && *line != b"\n";
        !is_own && !OWN.iter().any(|start| line.starts_with(start))
    };
    output.split_inclusive(|byte| *byte == b'\n').filter(is_shared).flatten().copied().collect()
}

/// Asserts that both tools have the same standard output, exit code and error text.
pub(crate) fn compare(args: &[&str], theirs: &Output, ours: &Output) {
    let shown = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    // Go's text format of protobuf has one space or two here, which differs between builds.
    let wanted = match theirs.stdout.strip_prefix(b"memberID:") {
        Some(_) => shown(&theirs.stdout).replace("  alarm:", " alarm:").into_bytes(),
        None => theirs.stdout.clone(),
    };
    assert_eq!(shown(&ours.stdout), shown(&wanted), "standard output of {args:?}");
    assert_eq!(ours.stdout, wanted, "bytes of {args:?}");
    assert_eq!(ours.status.code(), theirs.status.code(), "exit code of {args:?}: {}", shown(&ours.stderr));
    // Ignores log lines (in JSON or in columns) and stack traces: their times and source locations differ.
    let is_log = |line: &&str| {
        let columns = ["\tinfo\t", "\twarn\t", "\terror\t"].iter().any(|level| line.contains(level));
        let source = ["\t", "go.etcd.io/", "github.com/", "main.", "runtime."];
        line.starts_with('{') || columns || source.iter().any(|start| line.starts_with(start))
    };
    let errors = |text: &[u8]| {
        let text = shown(text);
        text.lines().filter(|line| !is_log(line)).map(str::to_owned).collect::<Vec<_>>()
    };
    assert_eq!(errors(&without_own_help(&ours.stderr)), errors(&theirs.stderr), "standard error of {args:?}");
}
