//! Our `etcdctl` and that of etcd 3.7.4 give the same standard output, exit code and error text for the same command,
//! against one real etcd.
//!
//! `tests/real` runs these tests, with the real etcd that it builds.

#[path = "../../lib/tls/tests/authority/mod.rs"]
mod authority;
mod real_etcd;

use std::io::{BufRead, BufReader, Read};
use std::net::SocketAddr;
use std::process::{Child, ChildStdout, Command, Output, Stdio};
use std::time::Duration;

use authority::{Authority, Files, unchanged};
use real_etcd::{Etcd, THEIRS, compare, without_own_help};

const OURS: &str = env!("CARGO_BIN_EXE_etcdctl");

/// Both tools list the same alarm. Each disarms it once, so it is raised twice.
#[test]
#[ignore = "needs a real etcd"]
fn alarms_match_etcd() {
    let mut etcd = Etcd::start("alarms");
    etcd.restart_with(&["--quota-backend-bytes=1"]);
    let full = etcd.run(&THEIRS, &["put", "a", "b"], b"");
    assert!(!full.status.success(), "{full:?}");
    etcd.restart_with(&[]);
    for args in [&["alarm", "list"][..], &["alarm", "list", "x"], &["alarm", "disarm", "x"]] {
        etcd.assert_same(args);
    }
    for format in FORMATS {
        etcd.assert_same(&["alarm", "list", "-w", format]);
    }
    let ours = etcd.run(OURS, &["alarm", "disarm"], b"");
    etcd.restart_with(&["--quota-backend-bytes=1"]);
    etcd.run(&THEIRS, &["put", "a", "b"], b"");
    etcd.restart_with(&[]);
    compare(&["alarm", "disarm"], &etcd.run(&THEIRS, &["alarm", "disarm"], b""), &ours);
    etcd.assert_same(&["alarm", "list"]);
    for format in FORMATS {
        etcd.assert_same(&["alarm", "disarm", "-w", format]);
    }
}

const FORMATS: [&str; 5] = ["simple", "json", "fields", "protobuf", "table"];

#[test]
#[ignore = "needs a real etcd"]
fn reads_match_etcd() {
    let etcd = Etcd::start("reads");
    for [key, value] in [
        ["foo", "bar"],
        ["foo1", "<a>&\"b\"\\\u{1}\u{7f}ä€😀\u{a0}\u{2028}"],
        ["foo", "bar2"],
        ["foo2", ""],
        ["z", "1"],
    ] {
        etcd.prepare(&["put", "--", key, value]);
    }
    let output = etcd.run(&THEIRS, &["put", "raw"], b"\xff\xfe\0\n");
    assert!(output.status.success(), "{output:?}");
    for format in FORMATS {
        for args in [
            &["get", "foo"][..],
            &["get", "nothing"],
            &["get", "", "--prefix"],
            &["get", "", "--from-key", "--limit=2"],
            &["get", "foo", "foo2"],
            &["get", "foo", "--rev=2"],
            &["get", "--prefix", "foo", "--keys-only", "--consistency=s"],
            &["member", "list"],
            &["lease", "list"],
            &["lease", "timetolive", "1234"],
            &["lease", "timetolive", "1234", "--keys"],
        ] {
            etcd.assert_same(&[args, &["-w", format]].concat());
        }
    }
    for args in [
        &["get", "--hex", "--prefix", ""][..],
        &["get", "--print-value-only", "--prefix", "foo"],
        &["get", "--order=DESCEND", "--sort-by=modify", "--prefix", "foo"],
        &["get", "--order", "ascend", "--sort-by", "Create", "--prefix=true", "foo"],
        &["get", "foo", "--prefix=false"],
        &["--write-out=json", "get", "foo"],
        &["endpoint", "hashkv", "-w", "json"],
    ] {
        etcd.assert_same(args);
    }
}

#[test]
#[ignore = "needs a real etcd"]
fn errors_match_etcd() {
    let etcd = Etcd::start("mistakes");
    for _ in 0..4 {
        etcd.prepare(&["put", "foo", "bar"]);
    }
    etcd.prepare(&["compaction", "4"]);
    for args in [
        &["get"][..],
        &["get", "foo", "--rev=2"],
        &["get", "foo", "--rev=999"],
        &["get", "a", "--order=up"],
        &["get", "a", "--sort-by=size"],
        &["get", "a", "--consistency=x"],
        &["get", "a", "b", "--prefix"],
        &["get", "a", "--prefix", "--from-key"],
        &["get", "a", "--print-value-only", "-w", "json"],
        &["get", "a", "-w", "xml"],
        &["put"],
        &["put", "a"],
        &["put", "a", "b", "--lease=zz"],
        &["put", "a", "b", "--lease=1234"],
        &["put", "a", "b", "--ignore-value"],
        &["put", "a", "--ignore-value"],
        &["put", "", "b"],
        &["del"],
        &["compaction"],
        &["compaction", "x"],
        &["compaction", "3"],
        &["compaction", "999"],
        &["lease", "grant", "x"],
        &["lease", "revoke"],
        &["lease", "revoke", "zz"],
        &["lease", "revoke", "1234"],
        &["lease", "timetolive"],
        &["lease", "keep-alive"],
        &["lease", "keep-alive", "1234"],
        &["lease", "keep-alive", "--once", "1234"],
        &["txn", "a"],
        &["watch"],
        &["watch", "foo", "--"],
        &["watch", "foo", "--rev=2"],
    ] {
        etcd.assert_same(args);
    }
    for input in ["bla\n", "\nfoo a\n", "foo(\"a\") > \"1\"\n\n\n\n"] {
        etcd.assert_same_with_input(&["txn"], input.as_bytes());
    }
    // Our text for an empty input continues with the cause.
    let [theirs, ours] = [&THEIRS, OURS].map(|program| etcd.run(program, &["txn"], b""));
    assert_eq!((ours.status.code(), &ours.stdout), (theirs.status.code(), &theirs.stdout));
    assert!(ours.stderr.starts_with(theirs.stderr.trim_ascii_end()), "{ours:?}");
}

/// Compares the help of each command, and its usage text after an unknown flag.
#[test]
#[ignore = "needs a real etcd"]
fn help_texts_match_etcd() {
    let run = |program: &str, args: &[&str]| {
        let output = Command::new(program).args(args).env_clear().stdin(Stdio::null()).output();
        output.expect("the program starts")
    };
    // Skips unsupported commands, and flags whose help text in etcd is wrong or has a typo.
    let is_compared =
        |line: &&str| !["make-mirror", "--interactive  ", "--once  "].iter().any(|part| line.contains(part));
    // Only Trilith has these flags.
    let save_flags = concat!(
        "      --encrypt-to strings   Encrypt the file to this public age key; may be repeated\n",
        "      --format string        The file's format: etcd, or trilith, which is compressed and faster but not ",
        "for etcd (default \"etcd\")\n",
        "  -h, --help                 help for save\n",
        "      --verify               Check the file, and print its revision, keys and HashKV",
    );
    let mut paths = vec![Vec::new()];
    let mut seen = 0;
    while let Some(path) = paths.pop() {
        for last in ["--help", "--no-such-flag"] {
            let args = [&path[..], &[last]].concat();
            let [theirs, ours] = [&THEIRS, OURS].map(|program| {
                let output = run(program, &args);
                let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
                (output.status.code(), text)
            });
            let lines = |text: &str| text.lines().filter(is_compared).map(str::to_owned).collect::<Vec<_>>();
            let expected = theirs.1.replace("  -h, --help   help for save", save_flags);
            assert_eq!(
                (ours.0, lines(&String::from_utf8_lossy(&without_own_help(ours.1.as_bytes())))),
                (theirs.0, lines(&expected)),
                "{args:?}"
            );
            let command = |line: &str| {
                let name = line.strip_prefix("  ")?.split_once(' ')?.0;
                let is_command = name.starts_with(char::is_alphabetic)
                    && !["etcdctl", "make-mirror", "check"].contains(&name);
                is_command.then(|| [&path[..], &[&*name.to_owned().leak()]].concat())
            };
            if last == "--help" && theirs.1.contains(" [command]\n") {
                paths.extend(theirs.1.lines().filter_map(command));
            }
        }
        seen += 1;
    }
    assert!(seen > 50, "only {seen} commands were found");
}

/// Writes cannot be repeated, so each tool gets its own etcd. Only their ids differ.
#[test]
#[ignore = "needs a real etcd"]
fn writes_match_etcd() {
    let (for_theirs, for_ours) = (Etcd::start("writes-theirs"), Etcd::start("writes-ours"));
    let both = |args: &[&str], input: &str| {
        let theirs = for_theirs.run(&THEIRS, args, input.as_bytes());
        let mut ours = for_ours.run(OURS, args, input.as_bytes());
        // The member and cluster ids in the header are derived from the ports.
        let ids = |etcd: &Etcd| {
            let text = etcd.prepare(&["get", "x", "-w", "json"]);
            let id = |name: &str| {
                text.split(&format!("\"{name}\":"))
                    .nth(1)
                    .and_then(|t| t.split(',').next().map(str::to_owned))
            };
            [id("cluster_id").expect("a cluster id"), id("member_id").expect("a member id")]
        };
        let mut text = String::from_utf8(std::mem::take(&mut ours.stdout)).expect("text");
        for (ours, theirs) in ids(&for_ours).iter().zip(&ids(&for_theirs)) {
            text = text.replace(ours, theirs);
        }
        ours.stdout = text.into_bytes();
        compare(args, &theirs, &ours);
    };
    for format in ["simple", "json", "fields"] {
        for args in [
            &["put", "foo", "bar"][..],
            &["put", "foo", "bar<2>", "--prev-kv"],
            &["put", "foo", "--ignore-value", "--prev-kv"],
            &["put", "foo1", "", "--prev-kv"],
            &["put", "--", "-dash", "--value"],
            &["del", "foo", "--prev-kv"],
            &["del", "foo"],
            &["del", "--prefix", "foo", "--prev-kv"],
            &["del", "--from-key", ""],
        ] {
            both(&[args, &["-w", format]].concat(), "");
        }
        both(&["put", "stdin", "-w", format], "from\nstandard input\n");
        let txn = "mod(\"k\") > \"0\"\n\nput k \"over wrote\"\nget k\n\n\
            put k new\nput l \"\\x01é\"\ndel stdin\nget k\n\n";
        for _ in 0..2 {
            both(&["txn", "-w", format], txn);
        }
        both(
            &["txn", "-w", format],
            "\nput a b --prev-kv\nget --prefix k --limit 1\ndel stdin --prev-kv\n\n\n",
        );
        both(&["get", "--prefix", "", "-w", format], "");
    }
    both(
        &["txn", "-i"],
        "value(\"k\") = \"over wrote\"\nver(\"k\") != \"9\"\ncreate(\"none\") < \"1\"\n\n\n\n",
    );
    both(&["compaction", "5"], "");
    both(&["compaction", "7", "--physical"], "");
    both(&["watch", "-i"], "watch\nbogus\n");
}

/// etcd's own tool truncates the password at its first space, and replaces the pipe with a file.
#[test]
#[ignore = "needs a real etcd"]
fn passwords_may_have_spaces_and_snapshots_may_go_to_pipes() {
    let etcd = Etcd::start("whole");
    let ours = |args: &[&str], input: &[u8]| {
        let output = etcd.run(OURS, args, input);
        assert!(output.status.success(), "{args:?}: {output:?}");
        output.stdout
    };
    let pipe = etcd.dir.join("pipe");
    let path = pipe.to_str().expect("a path in UTF-8");
    assert!(Command::new("mkfifo").arg(&pipe).status().expect("mkfifo runs").success());
    let reader = std::thread::spawn({
        let pipe = pipe.clone();
        move || std::fs::read(pipe).expect("a pipe can be read")
    });
    ours(&["snapshot", "save", path], b"");
    let saved =
        [reader.join().expect("the reader does not panic"), ours(&["snapshot", "save", "/dev/stdout"], b"")];
    // A snapshot consists of whole pages, followed by a hash.
    assert!(saved.iter().all(|bytes| bytes.len() > 4096 && bytes.len() % 4096 == 32));
    assert!(!pipe.metadata().expect("the pipe is there").is_file());

    ours(&["user", "add", "root", "--interactive=false"], b"two words\n");
    ours(&["user", "grant-role", "root", "root"], b"");
    ours(&["auth", "enable"], b"");
    for program in [THEIRS.as_str(), OURS] {
        let get = |password| {
            etcd.run(program, &["--user=root", "--password", password, "get", "k"], b"").status.code()
        };
        assert_eq!((get("two words"), get("two")), (Some(0), Some(2)), "{program}");
    }
}

#[test]
#[ignore = "needs a real etcd"]
fn a_closed_pipe_ends_a_command_quietly() {
    let etcd = Etcd::start("pipe");
    etcd.prepare(&["put", "k", "v"]);
    for args in ["--help", "get k", "watch k --rev=2", "snapshot save /dev/fd/1"] {
        let (_, closed) = std::io::pipe().expect("a pipe");
        let mut command = Command::new(OURS);
        command.arg(format!("--endpoints={}", etcd.endpoint)).args(args.split(' ')).env_clear();
        let output = command.stdout(closed).output().expect("the program starts");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(errors.lines().all(|line| line.starts_with("{\"level\":\"info\"")), "{args}: {errors}");
        assert_eq!(output.status.code(), Some(141), "{args}");
    }
}

#[test]
#[ignore = "needs a real etcd"]
fn scripts_may_be_slow_and_use_file_descriptors() {
    let etcd = Etcd::start_with("script", &["--unsafe-no-fsync"], Vec::new());
    let script = "(sleep 6; echo late) | \"$0\" put k && \"$0\" snapshot save /dev/fd/3 3>saved";
    let mut command = Command::new("sh");
    command.args(["-c", script, OURS]).env("ETCDCTL_ENDPOINTS", etcd.endpoint.to_string());
    let output = command.current_dir(&*etcd.dir).output().expect("the shell starts");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(etcd.prepare(&["get", "k"]), "k\nlate\n\n");
    assert_eq!(etcd.dir.join("saved").metadata().expect("a file").len() % 4096, 32);
}

#[test]
fn secrets_in_variables_are_not_printed() {
    let secrets = ["ETCDCTL_PASSWORD", "ETCDCTL_AUTH_JWT_TOKEN", "ETCDCTL_PASWORD", "ETCD_ROOT_PASSWORD"];
    let mut command = Command::new(OURS);
    command.env_clear().envs(secrets.map(|name| (name, "hunter2")));
    // Without a key, the command ends before it connects.
    let output =
        command.args(["get", "--debug", "--user=root:hunter2"]).output().expect("the program starts");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(errors.contains("ETCDCTL_USER=root:***\n") && errors.contains("ETCDCTL_PASWORD=***"), "{errors}");
    assert!(!errors.contains("hunter2"), "{errors}");
}

/// Watches past revisions. Our tool is killed once it has printed as many bytes as etcd's.
#[test]
#[ignore = "needs a real etcd"]
fn watches_match_etcd() {
    let etcd = Etcd::start("watches");
    for [verb, key, value] in
        [["put", "foo", "1"], ["put", "foo", "<2>"], ["del", "foo", ""], ["put", "fop", "3"]]
    {
        let args = [verb, key, value];
        etcd.prepare(if verb == "del" { &args[..2] } else { &args });
    }
    let compare_watch = &|format: &str, args: &[&str]| {
        // The flag must precede the command that the watch runs.
        let args = [&["-w", format], args].concat();
        let theirs = watch_output(etcd.endpoint, &THEIRS, &args, None);
        let ours = watch_output(etcd.endpoint, OURS, &args, Some(theirs.len()));
        assert_eq!(String::from_utf8_lossy(&ours), String::from_utf8_lossy(&theirs), "{args:?}");
    };
    // Runs in parallel, because each case waits for the output to pause.
    std::thread::scope(|scope| {
        for args in [
            &["watch", "foo", "--rev=2"][..],
            &["watch", "foo", "--rev=3", "--prev-kv"],
            &["watch", "--prefix", "fo", "--rev=2", "--prev-kv"],
            &["watch", "foo", "fop", "--rev", "2"],
            &[
                "watch",
                "foo",
                "--rev=2",
                "--",
                "sh",
                "-c",
                "echo $ETCD_WATCH_REVISION $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY $ETCD_WATCH_VALUE",
            ],
        ] {
            for format in ["simple", "json", "fields", "protobuf"] {
                scope.spawn(move || compare_watch(format, args));
            }
        }
    });
}

/// Collects the output of a watch: up to `expected_bytes`, or otherwise until it pauses.
fn watch_output(
    endpoint: SocketAddr,
    program: &str,
    args: &[&str],
    expected_bytes: Option<usize>,
) -> Vec<u8> {
    let (mut child, mut pipe) = spawn_tool(endpoint, program, args);
    let (parts, queue) = std::sync::mpsc::channel();
    let reader = std::thread::spawn(move || {
        let mut buffer = [0; 65536];
        while let Ok(length @ 1..) = pipe.read(&mut buffer) {
            if parts.send(buffer[..length].to_vec()).is_err() {
                return;
            }
        }
    });
    let mut out = Vec::new();
    // The first bytes may take long on a busy machine. The rest follows without a pause.
    let mut timeout = Duration::from_secs(20);
    while expected_bytes.is_none_or(|expected_bytes| out.len() < expected_bytes) {
        match queue.recv_timeout(timeout) {
            Ok(part) => out.extend(part),
            Err(_) => break,
        }
        if expected_bytes.is_none() {
            timeout = Duration::from_secs(1);
        }
    }
    child.kill().expect("a running process");
    child.wait().expect("the process can be waited for");
    drop(queue);
    reader.join().expect("the reader does not panic");
    assert!(!out.is_empty(), "{program} {args:?} shows nothing");
    out
}

#[test]
#[ignore = "needs a real etcd"]
fn connects_to_a_real_etcd_over_tls() {
    let files = Files::new("against-etcd");
    let authority = Authority::new("the authority");
    let flag = |flag: &str, file: &str| format!("{flag}={}", files.path(file).display());
    files.put("ca.pem", authority.pem());
    files.pair("server", &authority.pair("server", &["127.0.0.1"], 10, unchanged));
    files.pair("alice", &authority.pair("alice", &[], 11, unchanged));
    files.pair("eve", &Authority::new("another").pair("eve", &[], 12, unchanged));
    let flags = [
        flag("--cert-file", "server.crt"),
        flag("--key-file", "server.key"),
        flag("--trusted-ca-file", "ca.pem"),
        "--client-cert-auth".to_owned(),
    ];
    let pair = |name: &str| [flag("--cert", &format!("{name}.crt")), flag("--key", &format!("{name}.key"))];
    let alice: Vec<String> = [flag("--cacert", "ca.pem")].into_iter().chain(pair("alice")).collect();
    let mut etcd = Etcd::start_with("tls", &flags.each_ref().map(String::as_str), alice.clone());
    etcd.prepare(&["put", "foo", "bar"]);
    for args in [&["get", "foo", "-w", "json"][..], &["get", "--prefix", ""], &["member", "list"]] {
        etcd.assert_same(args);
    }
    assert_eq!(etcd.run(OURS, &["put", "foo", "over TLS"], b"").stdout, b"OK\n");
    assert_eq!(etcd.prepare(&["get", "foo", "--print-value-only"]), "over TLS\n");
    etcd.tool_flags = [vec!["--insecure-skip-tls-verify".to_owned()], pair("alice").to_vec()].concat();
    etcd.assert_same(&["get", "foo"]);
    // Both tools fail without a client certificate, with an untrusted one, without the server's CA, and without TLS.
    let short = ["--dial-timeout=1s", "--command-timeout=1s"].map(str::to_owned);
    for (tool_flags, reason) in [
        (vec![alice[0].clone()], ""),
        ([vec![alice[0].clone()], pair("eve").to_vec()].concat(), ""),
        (pair("alice").to_vec(), "x509: certificate signed by unknown authority"),
        (vec!["--insecure-transport=true".to_owned()], ""),
    ] {
        etcd.tool_flags = [&tool_flags[..], &short].concat();
        for program in [THEIRS.as_str(), OURS] {
            let output = etcd.run(program, &["get", "foo"], b"");
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert!(
                !output.status.success() && output.stdout.is_empty(),
                "{program} {tool_flags:?}: {output:?}"
            );
            assert!(stderr.contains(reason), "{program} {tool_flags:?}: {stderr}");
        }
    }
}

#[test]
#[ignore = "needs a real etcd"]
fn a_watch_survives_server_restarts() {
    let mut etcd = Etcd::start("outlives");
    let (mut watch, stdout) = spawn_tool(etcd.endpoint, OURS, &["watch", "k", "--rev=2"]);
    let mut lines = stdout.lines();
    for value in ["1", "2", "3"] {
        etcd.prepare(&["put", "k", value]);
        let event: Vec<_> = lines.by_ref().take(3).map(|line| line.expect("text")).collect();
        assert_eq!(event, ["PUT", "k", value], "each event is printed exactly once");
        etcd.restart();
    }
    watch.kill().expect("a running process");
    watch.wait().expect("the process can be waited for");
}

#[test]
#[ignore = "needs a real etcd"]
fn the_benchmark_sends_the_requests_that_it_reports() {
    let etcd = Etcd::start("benchmark");
    let benchmark = |args: &[&str]| {
        let output = etcd.run(env!("CARGO_BIN_EXE_benchmark"), args, b"");
        assert!(output.status.success() && output.stderr.is_empty(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).expect("text")
    };
    let answered = |report: &str| -> u64 {
        let histogram = report.split("Response time histogram:").nth(1).expect("a histogram");
        let counts = histogram.lines().filter_map(|line| line.split(['[', ']']).nth(1));
        counts.map(|count| count.parse::<u64>().expect("a number")).sum()
    };
    let put = ["put", "--conns=2", "--clients=5", "--total=300", "--sequential-keys", "--key-space-size=70"];
    let report = benchmark(&[&put[..], &["--key-size=20", "--val-size=100", "--check-hashkv"]].concat());
    assert_eq!(answered(&report), 300);
    assert!(report.contains("\tHashKV: ") && !report.contains("Error distribution"), "{report}");
    let found = etcd.prepare(&["get", "", "--prefix", "-w", "json"]);
    assert!(found.contains("\"revision\":301") && found.contains("\"count\":70"), "{found}");
    let report = benchmark(&["txn-put", "--txn-ops=3", "--key-space-size=9", "--total=20", "--rate=1000"]);
    assert_eq!(answered(&report), 20);
    assert!(etcd.prepare(&["get", "x", "-w", "json"]).contains("\"revision\":321"));
    let report = benchmark(&["range", "a", "z", "--total=50", "--consistency=s", "--target-leader"]);
    assert!(report.starts_with("bench with serializable range\n") && answered(&report) == 50, "{report}");
}

/// Sorts the members in a tool's output as text. The tools sort them by id, which differs between clusters.
fn sort_members(text: &str) -> String {
    let sorted = |parts: &str, by: &str| {
        let mut parts: Vec<&str> = parts.split(by).collect();
        parts.sort_unstable();
        parts.join(by)
    };
    let line = |line: &str| {
        if let Some((before, list)) = line.split_once("\"members\":[{") {
            let list = list.trim_end_matches("}]}");
            return format!("{before}\"members\":[{{{}}}]}}", sorted(list, "},{"));
        }
        match line.split_once("INITIAL_CLUSTER=\"") {
            Some((before, list)) => {
                format!("{before}INITIAL_CLUSTER=\"{}\"", sorted(list.trim_end_matches('"'), ","))
            }
            None => line.to_owned(),
        }
    };
    let mut lines: Vec<String> = text.split('\n').map(line).collect();
    if lines.iter().any(|line| line.contains(", started, ")) {
        lines.sort_unstable();
    }
    lines.join("\n")
}

/// The id of the running member, then that of the added member if there is one.
fn member_ids(etcd: &Etcd) -> Vec<String> {
    let list = etcd.prepare(&["member", "list"]);
    let mut ids: Vec<String> =
        list.lines().map(|line| line.split(',').next().expect("an id").to_owned()).collect();
    if list.lines().next().is_some_and(|line| line.contains(", unstarted, ")) {
        ids.swap(0, 1);
    }
    ids
}

fn cluster_id(etcd: &Etcd) -> String {
    let text = etcd.prepare(&["endpoint", "status", "-w", "json"]);
    let id = text.split("\"cluster_id\":").nth(1).and_then(|text| text.split(',').next());
    format!("{:x}", id.expect("a cluster id").parse::<u64>().expect("a number"))
}

/// Runs a command, and replaces the ids and addresses in its output with placeholders. In `args`, `@0` stands for the
/// id of the running member, and `@1` for that of the added one.
fn run_normalized(etcd: &Etcd, program: &str, args: &[&str]) -> Output {
    let before = member_ids(etcd);
    let id = |at: &str| before[at.parse::<usize>().expect("an index")].as_str();
    let with_ids: Vec<&str> = args.iter().map(|arg| arg.strip_prefix('@').map_or(*arg, id)).collect();
    let mut output = etcd.run(program, &with_ids, b"");
    let after = member_ids(etcd);
    let mut ids = if after.len() < before.len() { before } else { after };
    ids.push(cluster_id(etcd));
    let mut names =
        vec![(etcd.endpoint.to_string(), "CLIENT".to_owned()), (etcd.peer.to_string(), "PEER".to_owned())];
    for (at, id) in ids.iter().enumerate() {
        for word in ["Member", "cluster"] {
            names.push((format!("{word} {id:>16}"), format!("{word} <{at}>")));
        }
        let number = u64::from_str_radix(id, 16).expect("an id");
        names.push((id.clone(), format!("<{at}>")));
        names.push((number.to_string(), format!("<{at}>")));
    }
    for bytes in [&mut output.stdout, &mut output.stderr] {
        let mut text = String::from_utf8(std::mem::take(bytes)).expect("text");
        for (from, to) in &names {
            text = text.replace(from, to);
        }
        *bytes = sort_members(&text).into_bytes();
    }
    output
}

/// Each tool changes the membership of its own etcd. The new member is a learner, so the quorum holds although it
/// never starts.
#[test]
#[ignore = "needs a real etcd"]
fn membership_changes_match_etcd() {
    let (for_theirs, for_ours) = (Etcd::start("members-theirs"), Etcd::start("members-ours"));
    let both = |args: &[&str]| {
        let (theirs, ours) =
            (run_normalized(&for_theirs, &THEIRS, args), run_normalized(&for_ours, OURS, args));
        compare(args, &theirs, &ours);
    };
    // An id is derived from the URLs and the time in seconds. Removed ids cannot be reused, so the URLs differ.
    for (format, urls) in
        [("simple", "http://127.0.0.1:1,http://127.0.0.1:2"), ("json", "http://127.0.0.1:4")]
    {
        both(&["member", "add", "new", "--learner", "--peer-urls", urls, "-w", format]);
        both(&["member", "promote", "@1", "-w", format]);
        both(&["member", "update", "@1", "--peer-urls=http://127.0.0.1:3", "-w", format]);
        both(&["member", "list", "-w", format]);
        both(&["member", "remove", "@1", "-w", format]);
        both(&["move-leader", "@0", "-w", format]);
    }
    for args in [
        &["member", "add"][..],
        &["member", "add", "x"],
        &["member", "add", "x", "http://127.0.0.1:1"],
        &["member", "add", "x", "y"],
        &["member", "add", "x", "--peer-urls=127.0.0.1:1"],
        &["member", "add", "x", "--peer-urls=http://127.0.0.1"],
        &["member", "add", "x", "--peer-urls=http://127.0.0.1:1/path"],
        &["member", "add", "x", "--peer-urls=http://127.0.0.1:1,"],
        &["member", "add", "x", "--peer-urls=a:1"],
        &["member", "add", "x", "--peer-urls=:1"],
        &["member", "add", "x", "--peer-urls=http://a:x"],
        &["member", "add", "x", "--peer-urls=http://[::1]"],
        &["member", "add", "x", "--peer-urls=ftp://a:1"],
        &["member", "remove"],
        &["member", "remove", "@0"],
        &["member", "remove", "1"],
        &["member", "remove", "zz"],
        &["member", "remove", "11111111111111111"],
        &["member", "remove", "1", "2"],
        &["member", "update"],
        &["member", "update", "1"],
        &["member", "update", "zz", "--peer-urls=http://127.0.0.1:1"],
        &["member", "update", "1", "--peer-urls=http://127.0.0.1:1"],
        &["member", "update", "1", "--peer-urls=nothing"],
        &["member", "promote"],
        &["member", "promote", "zz"],
        &["member", "promote", "1"],
        &["member", "promote", "@0"],
        &["move-leader"],
        &["move-leader", "zz"],
        &["move-leader", "1"],
        &["move-leader", "@0", "-w", "table"],
        &["endpoint", "hashkv", "--cluster", "-w", "json"],
    ] {
        both(args);
    }
}

/// Starts a command that keeps running. Returns the process and its standard output.
fn spawn_tool(endpoint: SocketAddr, program: &str, args: &[&str]) -> (Child, BufReader<ChildStdout>) {
    let mut command = Command::new(program);
    command.args(["--endpoints", &endpoint.to_string()]).args(args);
    command.env_clear().env("PATH", "/usr/bin:/bin");
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().expect("the program starts");
    let stdout = BufReader::new(child.stdout.take().expect("a pipe"));
    (child, stdout)
}

fn interrupt(child: &Child) {
    let status = Command::new("kill").args(["-INT", &child.id().to_string()]).status();
    assert!(status.expect("kill runs").success());
}

/// Scenario U11: both tools take turns at one lock, and in one election.
#[test]
#[ignore = "needs a real etcd"]
fn u11_locks_and_elections_are_shared_by_both_tools() {
    let etcd = Etcd::start("locks");
    for args in [
        &["lock"][..],
        &["lock", "a", "/bin/true"],
        &["lock", "a", "/nothing/here"],
        &["lock", "a", "nothing-like-that"],
        &["elect"],
        &["elect", "a"],
        &["elect", "a", "b", "-l"],
        &["elect", "a", "b", "c"],
        &["lock", "a", "--", "/bin/sh", "-c", "exit 7"],
    ] {
        etcd.assert_same(args);
    }
    for verb in [&["lock", "name"][..], &["elect", "name", "value"]] {
        let mut before: Option<Child> = None;
        for program in [THEIRS.as_str(), OURS, &THEIRS, OURS] {
            let (child, stdout) = spawn_tool(etcd.endpoint, program, verb);
            let mut lines = stdout.lines();
            if let Some(mut before) = before.replace(child) {
                // Waits until the next contender has written its key, then stops the holder.
                while !etcd
                    .prepare(&["get", "name/", "--prefix", "--keys-only", "-w", "json"])
                    .contains("\"count\":2")
                {}
                interrupt(&before);
                assert!(before.wait().expect("the process can be waited for").success());
            }
            let mut line = || lines.next().expect("a line").expect("text");
            assert!(line().starts_with("name/"), "{program} has the key");
            assert_eq!(line(), verb.get(2).copied().unwrap_or_default());
        }
        let mut last = before.expect("four have run");
        interrupt(&last);
        assert!(last.wait().expect("the process can be waited for").success());
        assert_eq!(etcd.prepare(&["get", "name/", "--prefix"]), "", "every contender deletes its key");
    }
}
