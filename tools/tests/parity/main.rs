//! Our `etcdctl` and that of etcd 3.7 run every command in every output format against one real etcd. Their
//! requests, standard output, standard error and exit codes are equal, apart from what [`normalize`] removes.
//!
//! A case is the arguments of the tool in the syntax of bash. `NAME=value; ` before it sets variables. `# Ctrl-C`
//! after it interrupts the tool at its first output.

mod proxy;
#[path = "../real_etcd/mod.rs"]
mod real_etcd;

use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use proxy::Proxy;
use real_etcd::{Etcd, THEIRS, binary, with_our_patch_release, without_own_help};
use rustix::process::{Pid, Signal, kill_process};
use trilith_testkit::{Launcher, Process, free_address};

const OURS: &str = env!("CARGO_BIN_EXE_etcdctl");
const SERVER_FLAGS: [&str; 3] = ["--unsafe-no-fsync", "--bcrypt-cost=4", "--strict-reconfig-check=false"];

#[derive(Debug, PartialEq)]
struct Outcome {
    code: Option<i32>,
    stdout: String,
    stderr: String,
}

struct Comparison {
    etcd: Etcd,
    proxy: Proxy,
    format: &'static str,
    cases: Vec<String>,
    differences: Vec<String>,
}

impl Comparison {
    fn new(format: &'static str) -> Comparison {
        let etcd = Etcd::start_with("parity", &SERVER_FLAGS, Vec::new());
        Comparison {
            proxy: Proxy::start(etcd.endpoint),
            etcd,
            format,
            cases: Vec::new(),
            differences: Vec::new(),
        }
    }

    fn run(&self, program: &str, case: &str) -> Outcome {
        let (variables, args) = case.split_once("; ").unwrap_or(("", case));
        let flags = format!(
            "--endpoints={} --dial-timeout=30s --command-timeout=30s -w {}",
            self.proxy.address, self.format
        );
        let mut command = Command::new("bash");
        command.args([
            "-c",
            &format!("{variables} exec timeout --foreground 60 \"$0\" {flags} {args}"),
            program,
        ]);
        command.env_clear().env("PATH", "/usr/bin:/bin").current_dir(&*self.etcd.dir);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("bash starts");
        let mut pipe = BufReader::new(child.stdout.take().expect("a pipe"));
        if case.ends_with("# Ctrl-C") && !pipe.fill_buf().expect("output").is_empty() {
            kill_process(Pid::from_child(&child), Signal::INT).expect("a running process");
        }
        let mut stdout = Vec::new();
        pipe.read_to_end(&mut stdout).expect("output");
        let output = child.wait_with_output().expect("the process can be waited for");
        Outcome {
            code: output.status.code(),
            stdout: normalize(case, &without_own_help(&stdout)),
            stderr: normalize(case, &without_own_help(&output.stderr)),
        }
    }

    /// Runs a case with both tools, and notes their differences.
    fn case(&mut self, case: &str) -> Outcome {
        let theirs = self.run(&THEIRS, case);
        if case.ends_with("# Ctrl-C") && theirs.code != Some(0) {
            // A contender that cannot print leaves its key behind.
            self.etcd.prepare(&["del", "--prefix", "held/"]);
        }
        self.proxy.tape().replaying = true;
        let ours = self.run(OURS, case);
        if ours != theirs {
            self.differences.push(format!("{case}\n  etcd: {theirs:?}\n  ours: {ours:?}"));
        }
        let tape = std::mem::take(&mut *self.proxy.tape());
        let mut missing: Vec<_> = tape.recorded.into_iter().map(|(call, _)| call).collect();
        let mut unexpected = tape.unexpected;
        for calls in [&mut missing, &mut unexpected] {
            calls.retain(|call| !["Status", "Authenticate"].contains(&call.method.as_str()));
        }
        // These commands reach the same result with other requests.
        let own_requests =
            ["lock", "elect", "make-mirror", "check"].iter().any(|verb| case.starts_with(verb));
        if !own_requests && missing != unexpected {
            self.differences.push(format!("{case}\n  etcd sent: {missing:?}\n  ours sent: {unexpected:?}"));
        }
        self.cases.push(format!("{case} "));
        theirs
    }

    fn script(&mut self, lines: &str) {
        for case in lines.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            self.case(case);
        }
    }

    /// Adds a second member, promotes it, and removes it again.
    fn membership(&mut self) {
        let (client, peer) = (free_address(), free_address());
        self.case(&format!("member add second --learner --peer-urls=http://{peer}"));
        let list = self.etcd.prepare(&["member", "list"]);
        let id = |state| list.lines().find_map(|line| line.split_once(state)).expect("a member").0;
        let (first, second) = (id(", started"), id(", unstarted"));
        self.case("member list");
        self.case(&format!("member update {second} --peer-urls=http://{peer}"));
        let launcher = Launcher::new(binary("etcd"), &self.etcd.dir.join("second"), client);
        let mut command = launcher.in_cluster("second", peer);
        command.args(SERVER_FLAGS);
        command.arg(format!("--initial-cluster=default=http://{},second=http://{peer}", self.etcd.peer));
        command.arg("--initial-cluster-state=existing");
        let member = Process::spawn(command);
        member.wait_until_ready();
        let started = Instant::now();
        while self.case(&format!("member promote {second}")).stderr.contains("in sync with leader") {
            assert!(started.elapsed() < Duration::from_secs(60), "the learner does not catch up");
        }
        self.case(&format!("member remove {second}"));
        self.case(&format!("move-leader {first}"));
    }

    fn finish(&self) {
        assert!(self.differences.is_empty(), "-w {}:\n{}", self.format, self.differences.join("\n"));
    }
}

/// Escapes the output, and removes what differs between two runs of one tool: measured times, dumps of Go values with
/// their addresses, and all of a log line but its level and message. Also removes the Go client's warning about each
/// failed call, which our tool lacks.
fn normalize(case: &str, output: &[u8]) -> String {
    let is_timed = case.starts_with("endpoint health") || case.starts_with("defrag");
    let line = |bytes: &[u8]| {
        let text = String::from_utf8_lossy(bytes);
        if text.starts_with("{\"level\":") {
            let field = |name| text.split('"').skip_while(|part| *part != name).nth(2).unwrap_or_default();
            let is_retry = field("msg") == "retrying of unary invoker failed";
            return (!is_retry).then(|| format!("{}: {}\n", field("level"), field("msg")));
        }
        if text.starts_with("etcdctl version: ") {
            return Some(with_our_patch_release(&text));
        }
        if let Some((error, _)) = text.split_once(" (&{{{}") {
            return Some(format!("{error}\\n"));
        }
        Some(if is_timed { without_times(&text) } else { bytes.escape_ascii().to_string() })
    };
    output.split_inclusive(|byte| *byte == b'\n').filter_map(line).collect()
}

/// Removes durations, and the padding of tables, which depends on them.
fn without_times(line: &str) -> String {
    let is_time = |word: &str| {
        word.starts_with(|c: char| c.is_ascii_digit())
            && word.trim_end_matches([' ', '"', '.', '\n']).ends_with('s')
    };
    let words = line.split_inclusive([' ', '"']).filter(|word| *word != " ");
    words.map(|word| if is_time(word) { "TIME" } else { word }).collect::<String>().replace('─', "")
}

fn every_command(format: &'static str) {
    let mut both = Comparison::new(format);
    let granted = both.etcd.prepare(&["lease", "grant", "3600"]);
    let lease = granted.split(' ').nth(1).expect("an id");
    both.membership();
    both.script(&include_str!("commands.txt").replace("LEASE", lease));
    both.finish();
    for line in include_str!("../../../proto/reference/etcdctl.tsv").lines() {
        if let Some((name, _)) = line.trim_start_matches("etcdctl ").split_once("\tcommand\t") {
            assert!(
                both.cases.iter().any(|case| case.starts_with(&format!("{name} "))),
                "{name} is left out"
            );
        }
    }
}

macro_rules! formats {
    ($($name:ident: $format:literal),*) => {$(
        #[test]
        #[ignore = "needs a real etcd"]
        fn $name() {
            every_command($format);
        }
    )*};
}

formats!(simple: "simple", json: "json", fields: "fields", protobuf: "protobuf", table: "table");
formats!(hex_simple: "simple --hex", hex_json: "json --hex", hex_fields: "fields --hex");

#[test]
#[ignore = "needs a real etcd"]
fn mistakes() {
    let mut both = Comparison::new("simple");
    both.script(include_str!("mistakes.txt"));
    both.finish();
}
