//! Our `etcdutl` and that of etcd 3.7 give the same standard output, exit code and error text for the same command
//! on the same files.
//!
//! `tests/real` runs these tests, with the real etcd that it builds.

mod real_etcd;

use std::path::Path;
use std::process::{Command, Output, Stdio};

use real_etcd::{Etcd, binary, compare, with_our_patch_release};
use trilith_testkit::TempDir;

const OURS: &str = env!("CARGO_BIN_EXE_etcdutl");
/// Written by etcd 3.4.23.
const OLD_SNAPSHOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../engine/tests/bolt/small.snapshot");
/// The size of the SHA-256 at the end of a snapshot. A copy of a database has no hash.
const HASH_BYTES: usize = 32;
const NO_HASH: &str = "Warning: file has no SHA-256: it is a copy of a database, or a snapshot that has lost its end. \
                       A restore needs --skip-hash-check\n";

/// A working directory for each tool, with the same files in both: etcd's first, then ours.
struct WorkDirs([TempDir; 2]);

impl WorkDirs {
    fn new(name: &str) -> WorkDirs {
        WorkDirs(["theirs", "ours"].map(|tool| TempDir::new(&format!("utl-{name}-{tool}"))))
    }

    fn put(&self, name: &str, bytes: &[u8]) {
        for dir in &self.0 {
            std::fs::write(dir.join(name), bytes).expect("a file is written");
        }
    }

    /// Runs a command with each tool in its directory, and compares their output.
    fn assert_same(&self, args: &[&str]) -> Output {
        self.assert_same_after("", args)
    }

    /// Like [`WorkDirs::assert_same`], for a command with which only our tool first prints `warning`.
    fn assert_same_after(&self, warning: &str, args: &[&str]) -> Output {
        let theirs = run(&binary("etcdutl"), &self.0[0], args);
        let mut ours = run(OURS, &self.0[1], args);
        assert!(ours.stderr.starts_with(warning.as_bytes()), "{args:?}: {ours:?}");
        ours.stderr.drain(..warning.len());
        compare(args, &theirs, &ours);
        ours
    }
}

fn run(program: &str, dir: &Path, args: &[&str]) -> Output {
    let mut command = Command::new(program);
    command.args(args).current_dir(dir).env_clear().stdin(Stdio::null());
    command.output().unwrap_or_else(|error| panic!("{program}: {error}"))
}

/// Takes a snapshot of a real etcd after puts, a deletion, a lease grant and a compaction.
fn snapshot(name: &str) -> Vec<u8> {
    let etcd = Etcd::start(name);
    for round in ["1", "2", "3"] {
        for key in ["a", "b", "c", "d"] {
            etcd.prepare(&["put", key, round]);
        }
    }
    etcd.prepare(&["del", "b"]);
    etcd.prepare(&["lease", "grant", "1000"]);
    etcd.prepare(&["compaction", "5"]);
    etcd.prepare(&["put", "long", &"value ".repeat(1000)]);
    let path = etcd.dir.join("saved");
    etcd.prepare(&["snapshot", "save", path.to_str().expect("a path in UTF-8")]);
    std::fs::read(path).expect("the snapshot")
}

#[test]
#[ignore = "needs a real etcd"]
fn files_have_the_same_status_and_hashes() {
    let dirs = WorkDirs::new("status");
    let new = snapshot("etcdutl-status");
    let old = std::fs::read(OLD_SNAPSHOT).expect("a stored snapshot");
    for format in ["simple", "json", "fields", "table", "protobuf", "yaml"] {
        for (file, warning) in [(&new[..], ""), (&new[..new.len() - HASH_BYTES], NO_HASH), (&old, "")] {
            // etcd's tool writes to a file that it hashes.
            dirs.put("file", file);
            // An unknown format is refused before the file is read.
            let warning = if format == "yaml" { "" } else { warning };
            dirs.assert_same_after(warning, &["snapshot", "status", "file", "-w", format]);
            dirs.assert_same(&["hashkv", "file", "-w", format]);
            dirs.assert_same(&["hashkv", "file", "--rev=14", "-w", format]);
        }
    }
    for revision in ["4", "5", "999", "-1", "x"] {
        dirs.put("file", &new);
        dirs.assert_same(&["hashkv", "file", "--rev", revision]);
    }
}

#[test]
#[ignore = "needs a real etcd"]
fn data_directory_commands_match_etcd() {
    let dirs = WorkDirs::new("directories");
    let whole = snapshot("etcdutl-directories");
    dirs.put("whole", &whole);
    dirs.put("bare", &whole[..whole.len() - HASH_BYTES]);
    for args in [
        "snapshot restore whole --data-dir data",
        "snapshot restore whole --data-dir data",
        "snapshot restore whole --data-dir other --wal-dir data",
        "snapshot restore whole --data-dir other --name x",
        "snapshot restore whole --data-dir other --initial-cluster a",
        "snapshot restore whole --data-dir other --initial-cluster a=",
        "snapshot restore whole --data-dir other --initial-cluster default=http://127.0.0.1:1",
        "snapshot restore whole --data-dir other --initial-cluster default=http://127.0.0.1",
        "snapshot restore whole --data-dir other --initial-advertise-peer-urls http://127.0.0.1:1",
        "snapshot restore whole --data-dir o --initial-advertise-peer-urls http://localhost:2380,http://127.0.0.1:1",
        "snapshot restore whole --data-dir other --initial-advertise-peer-urls x",
        "snapshot restore whole --data-dir other --mark-compacted",
        "snapshot restore whole --data-dir other --bump-revision 5",
        "snapshot restore bare --data-dir other-1",
        "snapshot restore bare --data-dir lifted --skip-hash-check --bump-revision 1000 --mark-compacted",
        "snapshot restore none --data-dir other-2",
        "snapshot restore whole",
        "snapshot restore whole --name=m --initial-cluster=m=http://localhost:2380",
        "defrag --data-dir data",
        "defrag --data-dir none",
        "defrag --data-dir=",
        "hashkv data/member/snap/db",
        "hashkv lifted/member/snap/db",
        "hashkv m.etcd/member/snap/db",
        "hashkv default.etcd/member/snap/db -w json",
        "migrate --data-dir data --target-version 3.7",
        "migrate --data-dir data --target-version 3.6",
        "migrate --data-dir data --target-version 3.5",
        "migrate --data-dir data --target-version 3.5",
        "migrate --data-dir data --target-version 3.7",
        "migrate --data-dir data --target-version 3.8",
        "migrate --data-dir data --target-version 4.0",
        "migrate --data-dir data --target-version 3.8 --force",
        "migrate --data-dir data --target-version 3.4",
        "migrate --data-dir data --target-version a.b",
        "migrate --data-dir data --target-version 3",
        "migrate --data-dir none --target-version 3.6",
        "hashkv data/member/snap/db",
    ] {
        dirs.assert_same(&args.split(' ').collect::<Vec<_>>());
    }
}

#[test]
#[ignore = "needs a real etcd"]
fn restore_prints_the_texts_that_scripts_wait_for() {
    let dirs = WorkDirs::new("texts");
    let mut file = std::fs::read(OLD_SNAPSHOT).expect("a stored snapshot");
    dirs.put("intact", &file);
    *file.last_mut().expect("a hash") ^= 1;
    dirs.put("damaged", &file);
    for (name, text) in [("intact", "\tadded member\t"), ("damaged", "Error: expected sha256 ")] {
        let rest_of_line = |program: &str, dir: &Path| {
            let output =
                run(program, dir, &["snapshot", "restore", name, "--data-dir", &format!("{name}.etcd")]);
            let errors = String::from_utf8_lossy(&output.stderr);
            errors.lines().find_map(|line| line.split_once(text)).expect(text).1.to_owned()
        };
        let (theirs, ours) = (rest_of_line(&binary("etcdutl"), &dirs.0[0]), rest_of_line(OURS, &dirs.0[1]));
        assert!(ours.starts_with(&theirs), "{ours}\n{theirs}");
    }
}

/// Compares the help of each command, and the output for invalid command lines.
#[test]
#[ignore = "needs a real etcd"]
fn help_texts_and_usage_errors_match_etcd() {
    let dirs = WorkDirs::new("help");
    let theirs = binary("etcdutl");
    let only_ours = ["backup", "db", "disk", "export", "salvage", "verify", "wal"];
    let our_flags = [
        "    --bump-from-backup",
        "    --identity",
        "    --if-needed",
        "    --peer-cert-file",
        "    --peer-key-file",
        "    --peer-trusted-ca-file",
    ];
    let is_compared =
        |line: &&str| !only_ours.iter().chain(&our_flags).any(|name| line.starts_with(&format!("  {name} ")));
    let assert_same = |args: &[&str]| {
        let [theirs, ours] = [theirs.as_str(), OURS].map(|program| {
            let output = run(program, &dirs.0[0], args);
            let lines = |bytes: Vec<u8>| {
                let text = String::from_utf8(bytes).expect("text");
                text.lines().filter(is_compared).map(with_our_patch_release).collect::<Vec<_>>()
            };
            (output.status.code(), lines(output.stdout), lines(output.stderr))
        });
        assert_eq!(ours, theirs, "{args:?}");
    };
    for command in ["", "completion", "defrag", "hashkv", "help", "migrate", "snapshot", "snapshot restore"]
        .iter()
        .chain(&["snapshot status", "version", "snap", "s r", "snapshot x"])
    {
        let words: Vec<&str> = command.split_whitespace().collect();
        for last in ["--help", "--no-such-flag", "--write-out"] {
            assert_same(&[&words[..], &[last]].concat());
        }
        assert_same(&[&["help"], &words[..]].concat());
    }
    for line in [
        "",
        "snapshot",
        "defrg",
        "nothing-like-it",
        "help nothing-like-it",
        "version",
        "version x",
        "-w json version",
        "--timeout 5 version",
        "snapshot status",
        "snapshot status a b",
        "snapshot status none",
        "snapshot status none -w yaml",
        "snapshot restore",
        "hashkv",
        "hashkv a b",
        "hashkv none",
        "hashkv none -w yaml",
        "defrag",
        "migrate",
        "migrate --data-dir x",
        "migrate --target-version 3.6",
        "completion",
        "completion tcsh",
        "completion bash x",
    ] {
        assert_same(&line.split_whitespace().collect::<Vec<_>>());
    }
}
