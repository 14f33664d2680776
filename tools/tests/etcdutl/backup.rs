//! `backup list|verify|restore` on an archive of format 1, which every release must restore.
//!
//! A member wrote it during puts, a transaction, a compaction, a lease revocation and a denied put. The expected
//! hashes are what that member reported.

use trilith_testkit::{real_etcd, unpack};

use super::fixture::flip;
use super::*;

const CHAIN: &str = "chain-cdf818194e3a8c32-663731c68f592";
/// The segment with revisions 4 and 5, and the base that follows it.
const SEGMENT: &str = "000000/000000003-7-9-9-5-1798195913231721.segment";
const BASE: &str = "000000000009-5-1798195914379019.base";
const AT_3: &str = "revision=3 keys=2 hashkv=1827592406 compact-revision=-1\n";
const AT_5: &str = "revision=5 keys=2 hashkv=84111848 compact-revision=-1\n";
const AT_6: &str = "revision=6 keys=1 hashkv=1375226718 compact-revision=4\n";
const NEWEST: &str = "revision=8 keys=3 hashkv=840958819 compact-revision=4\n";

/// A working directory with the archive in `backup`.
struct Backup(TempDir);

impl Backup {
    fn new() -> Backup {
        let dir = TempDir::new("utl-backup");
        std::fs::create_dir_all(dir.join(format!("backup/{CHAIN}/000000"))).unwrap();
        for (name, bytes) in unpack(include_bytes!("backup-1.tar.zst")) {
            std::fs::write(dir.join("backup").join(name), bytes).unwrap();
        }
        Backup(dir)
    }

    fn piece(&self, name: &str) -> String {
        path_in(&self.0, &format!("backup/{CHAIN}/{name}"))
    }

    /// Returns standard output and standard error.
    #[track_caller]
    fn outputs(&self, program: &Path, line: &str, code: i32) -> [String; 2] {
        let mut command = Command::new(program);
        command.args(line.split(' ')).current_dir(&self.0).env("TMPDIR", &*self.0).env("TZ", "EET-2");
        let output = spawn(&mut command).wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap())
    }

    /// Returns standard output if `code` is 0, and otherwise standard error.
    #[track_caller]
    fn run_with(&self, program: &Path, line: &str, code: i32) -> String {
        let [out, err] = self.outputs(program, line, code);
        if code == 0 { out } else { err }
    }

    #[track_caller]
    fn run(&self, line: &str) -> String {
        self.run_with(ETCDUTL.as_ref(), line, 0)
    }

    #[track_caller]
    fn assert_fails(&self, line: &str, code: i32, texts: &[&str]) {
        let error = self.run_with(ETCDUTL.as_ref(), line, code);
        assert!(texts.iter().all(|text| error.contains(text)), "{line}: {error}");
        assert_eq!(file_names(&path_in(&self.0, "")), ["backup"], "{line} leaves nothing");
    }
}

#[test]
fn an_archive_of_format_1_is_listed_verified_and_restored() {
    let backup = Backup::new();
    let spans = serde_json::json!([{
        "chain": CHAIN, "firstRevision": 1, "lastRevision": 8, "firstTime": "2026-12-25T10:51:49.327444Z",
        "lastTime": "2026-12-25T10:51:59.466656Z", "bases": 3, "segments": 8,
    }]);
    assert_eq!(backup.run("backup list backup -w json"), format!("{spans}\n"));
    let state = serde_json::json!({
        "revision": 8, "keys": 3, "hashkv": 840958819, "compactRevision": 4, "chain": CHAIN,
    });
    assert_eq!(backup.run("backup verify backup -w json"), format!("{state}\n"));
    for (n, goal, state) in [
        (0, "", NEWEST),
        (1, " --to-revision 3", AT_3),
        (2, " --to-revision 5", AT_5),
        (3, " --to-time 2026-12-25T10:51:52Z", AT_3),
        (4, " --to-time 2026-12-25T12:51:56", AT_6),
        (5, " --to-time 1798195912", AT_3),
    ] {
        assert_eq!(backup.run(&format!("backup verify backup{goal}")), format!("Verified {state}"));
        assert_eq!(
            backup.run(&format!("backup restore backup --snapshot {n}{goal}")),
            format!("Restored {state}")
        );
    }
    assert_eq!(backup.run("hashkv 4"), "1375226718, 6, 4\n");
    // Snapshot 0 is a copy of the newest base. This restore replays from the base before.
    assert_eq!(
        backup.run("backup restore backup --to-revision 8 --data-dir data"),
        format!("Restored {NEWEST}")
    );
    for bucket in ["key", "lease", "auth", "authUsers", "authRoles"] {
        let [live, replayed] =
            ["0", "data"].map(|name| backup.run(&format!("db dump {name} --bucket {bucket}")));
        assert!(!live.is_empty() && live == replayed, "{live}\n{replayed}");
    }
    backup.run("verify data");
}

#[test]
fn the_revision_is_bumped_as_in_snapshot_restore() {
    let (backup, bump) = (Backup::new(), "--bump-revision 1000 --mark-compacted");
    backup.run("backup restore backup --to-revision 5 --snapshot plain");
    backup.run(&format!("snapshot restore plain --data-dir expected {bump}"));
    let expected = backup.run("hashkv expected/member/snap/db");
    assert!(expected.ends_with(", 1005, 1005\n"), "{expected}");
    for (output, file) in [("--snapshot bumped", "bumped"), ("--data-dir data", "data/member/snap/db")] {
        let printed = backup.run(&format!("backup restore backup --to-revision 5 {output} {bump}"));
        assert!(printed.starts_with("Restored revision=1005 keys=2 "), "{printed}");
        assert_eq!(backup.run(&format!("hashkv {file}")), expected);
    }

    // The bumped snapshot raises the term without further flags.
    backup.run("snapshot restore bumped --data-dir copied");
    for dir in ["data", "copied"] {
        assert!(backup.run(&format!("wal dump {dir}")).contains(" term=1005 "), "{dir}");
    }
}

#[test]
fn a_lower_revision_is_a_warning_and_the_bump_can_count_from_the_highest() {
    let backup = Backup::new();
    let restore = |name: &str, args: &str| {
        let line = format!("backup restore backup --chain {CHAIN} --snapshot {name} {args}");
        let [out, err] = backup.outputs(ETCDUTL.as_ref(), line.trim(), 0);
        let warning = err.lines().find(|line| line.contains("the revision goes back")).map(str::to_owned);
        (out.split(' ').nth(1).unwrap().to_owned(), warning)
    };
    assert_eq!(restore("a", ""), ("revision=8".into(), None));
    assert!(
        restore("b", "--to-revision 5")
            .1
            .unwrap()
            .contains(&format!("from 8, which {CHAIN} has reached, to 5"))
    );

    // An earlier restore with the same bump has gone on to a higher revision. Two entries follow its last mark.
    std::fs::create_dir_all(backup.piece("../chain-1-1/000000")).unwrap();
    std::fs::write(backup.piece("../chain-1-1/000000/000000001-7-11-9-1500-1798195999000000.segment"), "")
        .unwrap();
    let bump = "--to-revision 5 --bump-revision 1000 --mark-compacted";
    let (revision, warning) = restore("c", bump);
    assert!(revision == "revision=1005" && warning.unwrap().contains("from 1500, which chain-1-1"));
    assert_eq!(restore("d", &format!("{bump} --bump-from-highest")), ("revision=2502".into(), None));
    backup.run(&format!("backup restore backup --chain {CHAIN} --data-dir data {bump} --bump-from-highest"));
    assert!(backup.run("hashkv data/member/snap/db").ends_with(", 2502, 2502\n"));
}

#[test]
fn damage_and_gaps_are_named_with_the_revision_before_them() {
    let (backup, offer) = (Backup::new(), "restore it with --to-revision 3\n");
    flip(&backup.piece(SEGMENT), 50, 0);
    for line in ["backup verify backup", "backup restore backup --to-revision 4"] {
        backup.assert_fails(line, 1, &[SEGMENT, "is damaged", offer, "Revisions from 5 on"]);
    }
    std::fs::remove_file(backup.piece(SEGMENT)).unwrap();
    let gap = ["log entries 7 to 9 are missing", offer];
    backup.assert_fails("backup verify backup", 2, &gap);
    backup.assert_fails("backup restore backup --to-time @1798195913", 1, &gap);
    let listing = backup.run("backup list backup");
    assert!(listing.contains("gap: changes after revision 3 are missing\n  revisions 5 to 8"), "{listing}");
    flip(&backup.piece(BASE), 500, 0);
    backup.assert_fails("backup verify backup", 1, &[BASE, gap[0], offer, "Revisions from 8 on"]);
    assert_eq!(backup.run("backup restore backup --to-revision 3"), format!("Restored {AT_3}"));
}

#[test]
fn a_state_that_may_be_older_than_expected_is_pointed_out() {
    let backup = Backup::new();
    let notes = |line| backup.outputs(ETCDUTL.as_ref(), line, 0)[1].clone();
    for line in ["backup verify backup", "backup restore backup --snapshot s"] {
        assert!(notes(line).contains(&format!("{CHAIN} is from 2026-12-25T10:51:59.466656Z")), "{line}");
    }
    let line = "backup verify backup --to-time @1798195912";
    assert!(!notes(line).contains("go backwards"));
    std::fs::write(backup.piece("000000000099-20-1798195911000000.base"), "").unwrap();
    assert!(notes(line).contains("go backwards: revision 20 is from 2026-12-25T10:51:51"));
}

#[test]
fn a_time_that_a_wrong_clock_has_made_ambiguous_is_refused() {
    // A second writer's clock was two hours ahead at revision 3.
    let backup = Backup::new();
    std::fs::write(backup.piece("000000/000000002-6-6-6-3-1798203112000000.segment"), "").unwrap();
    backup.assert_fails(
        "backup restore backup --to-time @1798195917",
        1,
        &["a clock was wrong", "--to-revision"],
    );
    assert_eq!(backup.run("backup verify backup --to-revision 6"), format!("Verified {AT_6}"));
}

#[test]
fn several_histories_need_a_choice() {
    let backup = Backup::new();
    std::fs::create_dir(backup.piece("../chain-1-1")).unwrap();
    std::fs::copy(backup.piece(BASE), backup.piece(&format!("../chain-1-1/{BASE}"))).unwrap();
    backup.assert_fails("backup restore backup", 1, &["choose one with --chain", CHAIN, "chain-1-1"]);
    backup.assert_fails("backup restore backup --to-revision 99", 1, &["give only --chain"]);
    backup.assert_fails("backup restore backup --chain chain-1-1", 1, &["is damaged"]);
    assert_eq!(backup.run(&format!("backup restore backup --chain {CHAIN}")), format!("Restored {NEWEST}"));
}

#[test]
fn mistakes_are_explained() {
    let backup = Backup::new();
    for (args, code, text) in [
        ("a b", 128, "expected one argument"),
        (".", 1, "holds no backup"),
        ("absent", 1, "cannot read the backup at absent"),
        ("backup --chain x", 1, "has no chain \"x\""),
        ("backup --to-revision 9", 1, "revisions 1 to 8"),
        ("backup --to-revision 0", 128, "at least 1"),
        ("backup --to-revision 3 --to-time @1", 128, "not both"),
        ("backup --to-time 2020-01-01", 1, "does not cover"),
        ("backup --to-time 9999-01-01", 128, "in the future"),
        ("backup --to-time=", 128, "write it like"),
        ("backup --snapshot s --data-dir d", 128, "omit it or --data-dir"),
        ("backup --snapshot s --bump-revision 1", 128, "--mark-compacted required"),
        ("backup --snapshot s --bump-from-highest", 128, "needs --mark-compacted and a --bump-revision"),
        ("backup --snapshot backup", 1, "must be a new file"),
        ("backup --snapshot absent/s", 1, "an existing directory"),
        ("backup --data-dir backup", 1, "not empty"),
        ("backup -w protobuf", 4, "unsupported output format"),
    ] {
        backup.assert_fails(&format!("backup restore {args}"), code, &[text]);
    }
}

#[test]
#[ignore = "needs a real etcd"]
fn etcd_restores_the_snapshot_with_the_same_hash() {
    let (backup, theirs) = (Backup::new(), real_etcd("etcdutl").unwrap());
    backup.run("backup restore backup --to-revision 8 --snapshot plain");
    backup.run_with(&theirs, "snapshot restore plain --data-dir a", 0);
    assert_eq!(backup.run_with(&theirs, "hashkv a/member/snap/db", 0), "840958819, 8, 4\n");
    backup.run("backup restore backup --snapshot bumped --bump-revision 100 --mark-compacted");
    backup.run_with(&theirs, "snapshot restore bumped --data-dir b", 0);
    assert!(backup.run_with(&theirs, "hashkv b/member/snap/db", 0).contains(", 108, "));
}
