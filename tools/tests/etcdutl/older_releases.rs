//! The commands of etcd 3.4 and 3.5 that later releases moved or dropped.

use super::*;

/// Returns the exit code, standard output and standard error. No member runs.
fn etcdctl(dir: &Path, args: &[&str]) -> (i32, String, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_etcdctl"));
    // Scripts pass their connection flags to every command.
    command.env_clear().current_dir(dir).args(["--endpoints=unix:none", "--cacert=none"]).args(args);
    let Output { status, stdout, stderr } = spawn(&mut command).wait_with_output().unwrap();
    (status.code().unwrap(), String::from_utf8(stdout).unwrap(), String::from_utf8(stderr).unwrap())
}

/// The outputs are those of etcdctl 3.4.23.
#[test]
fn etcdctl_prints_the_status_of_a_snapshot() {
    let dir = TempDir::new("ctl-status");
    let table = "\
+----------+----------+------------+------------+
|   HASH   | REVISION | TOTAL KEYS | TOTAL SIZE |
+----------+----------+------------+------------+
| cd9652fb |      285 |        353 |      86 kB |
+----------+----------+------------+------------+
";
    for (format, expected) in [
        ("simple", "cd9652fb, 285, 353, 86 kB\n"),
        ("json", "{\"hash\":3449180923,\"revision\":285,\"totalKey\":353,\"totalSize\":86016}\n"),
        ("table", table),
    ] {
        let notice = "Deprecated: Use `etcdutl snapshot status` instead.\n\n";
        let outcome = etcdctl(&dir, &["-w", format, "snapshot", "status", SNAPSHOT]);
        assert_eq!(outcome, (0, expected.to_owned(), notice.to_owned()));
    }
}

#[test]
fn etcdctl_restores_a_snapshot_and_defragments_a_data_directory() {
    let dir = TempDir::new("ctl-restore");
    let member = ["--name=m", "--initial-cluster=m=http://localhost:2380"];
    assert_eq!(etcdctl(&dir, &[&["snapshot", "restore", SNAPSHOT][..], &member].concat()).0, 0);
    let (code, _, log) = etcdctl(&dir, &["defrag", "--data-dir", "m.etcd"]);
    assert!(code == 0 && log.contains("finished defragmenting directory"), "{log}");
    assert_eq!(stdout_of(&["hashkv", &path_in(&dir, "m.etcd/member/snap/db")]), "3767851565, 285, 100\n");
}

#[test]
fn a_broken_file_or_an_unknown_subcommand_is_no_success() {
    let dir = TempDir::new("ctl-broken");
    std::fs::write(dir.join("broken"), "rubbish").unwrap();
    for (line, expected, cause) in [
        ("snapshot status broken", 1, "not a bbolt file"),
        ("snapshot restore broken --data-dir data", 1, "not a bbolt file"),
        ("snapshot status", 128, "requires exactly one argument"),
        ("defrag --data-dir data", 1, "no such file or directory"),
        (
            "snapshot svae file",
            1,
            "unknown command \"svae\" for \"etcdctl snapshot\"\n\nDid you mean this?\n\tsave\n",
        ),
    ] {
        let (code, output, errors) = etcdctl(&dir, &line.split(' ').collect::<Vec<_>>());
        assert!(code == expected && output.is_empty() && errors.contains(cause), "{line}: {code}, {errors}");
    }
    for (line, expected, cause) in [
        ("snapshot save file", 128, "use 'etcdctl snapshot save'"),
        ("snapshot check file", 1, "unknown command \"check\" for \"etcdutl snapshot\""),
        ("backup verfy url", 1, "Did you mean this?\n\tverify\n"),
        ("backup --data-dir a --backup-dir b", 1, "use 'etcdctl snapshot save'"),
    ] {
        let (code, text) = error_of(&line.split(' ').collect::<Vec<_>>());
        assert!(code == expected && text.contains(cause), "{line}: {code}, {text}");
    }
}
