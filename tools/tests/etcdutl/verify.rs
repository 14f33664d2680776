//! `verify` on intact and damaged data directories.

use trilith_engine::KeyRange;
use trilith_testkit::{Rng, seed};

use super::fixture::{APPLIED, Fixture, LAST, flip, offsets, overwrite};
use super::*;

#[track_caller]
fn assert_report(args: &[&str], code: i32, texts: &[&str]) -> String {
    let output = run(&[&["verify"], args].concat());
    let report = String::from_utf8(output.stdout).unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
    assert_eq!(output.status.code(), Some(code), "{report}");
    for text in texts {
        assert!(report.contains(text), "{text:?} is not in:\n{report}");
    }
    report
}

fn rng() -> Rng {
    Rng::new(seed(1))
}

/// The modification times of a directory and everything in it.
fn times(path: &Path) -> Vec<std::time::SystemTime> {
    let below = std::fs::read_dir(path).into_iter().flatten().flat_map(|entry| times(&entry.unwrap().path()));
    below.chain([path.metadata().unwrap().modified().unwrap()]).collect()
}

#[test]
fn directories_of_real_members_are_intact_and_stay_unchanged() {
    for name in ["etcd-3.7.4-killed", "etcd-3.7.4-taken-over", "trilith-ended", "trilith-killed"] {
        let dir = TempDir::new("utl-verify");
        let archive = format!("{}/../tests/stores/{name}.tar.zst", env!("CARGO_MANIFEST_DIR"));
        unpack(&std::fs::read(archive).unwrap(), &dir);
        let (data, before) = (path_in(&dir, ""), times(&dir));
        let report = assert_report(&[&data], 0, &["verdict: intact"]);
        assert_eq!(report.contains("no checksums"), name == "etcd-3.7.4-killed");
        for what in ["wal", "db"] {
            let dump = stdout_of(&[what, "dump", &data]);
            assert!(!dump.contains("undecoded") && !dump.contains("$2"), "{name}: {dump}");
        }
        assert_eq!(times(&dir), before);
        if name == "etcd-3.7.4-taken-over" {
            flip(&path_in(&dir, "member/snap/0000000000000002-0000000000000065.snap"), 30, 0);
            assert_report(&[&data], 2, &["65.snap: its checksum is wrong"]);
        }
    }
}

#[test]
fn the_reported_keys_are_exactly_those_that_cannot_be_read() {
    let (member, mut rng) = (Fixture::new(&[]), rng());
    let intact = std::fs::read(&member.db).unwrap();
    for _ in 0..10 {
        let places = [2..150, 150..APPLIED].map(|range| {
            let n = range.start + rng.below_u64(range.end - range.start);
            offsets(&member.db, n)
        });
        places.concat().iter().for_each(|at| flip(&member.db, at + rng.below(40), rng.below(8)));
        let report = assert_report(&[&member.data], 3, &["tree key: revisions", "verdict: damaged"]);
        let _guard = STARTING.lock().unwrap();
        let store = open(&member.db);
        for n in 2..=APPLIED {
            let unreadable =
                store.view().get(TreeId::Key, &[&n.to_be_bytes()[..], b"_", &[0; 8]].concat()).is_err();
            assert_eq!(report.contains(&format!("\"key-{n}\"")), unreadable, "{n}: {report}");
        }
        overwrite(&member.db, 0, &intact);
    }
}

#[test]
fn replaced_and_deleted_keys_lose_no_current_value() {
    let member = Fixture::new(&[]);
    member.change(|store| {
        let mut txn = store.txn();
        txn.put(b"key-10", b"new", 0).unwrap();
        txn.delete_range(KeyRange { start: b"key-20", end: None }).unwrap();
        txn.end();
    });
    [10, 20, 30].map(|n| offsets(&member.db, n)).concat().iter().for_each(|at| flip(&member.db, *at, 0));
    let texts = [
        r#"{"verdict":"damaged","#,
        r#"revisions 10 to 10"}"#,
        r#"revisions 20 to 20"}"#,
        r#"revisions 30 to 30","lostKeyCount":1,"lostKeys":["a2V5LTMw"]}"#,
    ];
    assert_report(&[&member.data, "-w", "json"], 3, &texts);
}

#[test]
fn a_flipped_bit_in_any_page_is_reported_or_changes_no_data() {
    let (member, mut rng) = (Fixture::new(&[]), rng());
    let (intact, mut reports) = (stdout_of(&["db", "dump", &member.db]), String::new());
    let used = std::fs::read(&member.db).unwrap().iter().rposition(|byte| *byte != 0).unwrap();
    for page in 0..=used / 4096 {
        let (at, bit) = (page * 4096 + rng.below(4096), rng.below(8));
        flip(&member.db, at, bit);
        let output = run(&["verify", &member.data]);
        match output.status.code() {
            Some(0) => assert!(stdout_of(&["db", "dump", &member.db]) == intact, "offset {at}"),
            Some(2 | 3) => reports += &String::from_utf8_lossy(&output.stdout),
            _ => panic!("offset {at}: {output:?}"),
        }
        flip(&member.db, at, bit);
    }
    for text in ["page 0: ", "page 1: ", "rebuilds the bitmap", "the previous one", "tree index: keys from"] {
        assert!(reports.contains(text), "{text}");
    }
}

#[test]
fn an_older_checkpoint_is_enough_only_with_its_log() {
    let member = Fixture::new(&[]);
    flip(&member.db, 100, 0);
    assert_report(&[&member.data], 2, &["page 0: ", "applied entry 0", "verdict: recoverable"]);
    std::fs::remove_file(member.in_log(1).0).unwrap();
    assert_report(&[&member.data], 3, &["but the store ends at entry 0"]);
    flip(&member.db, 4096 + 100, 0);
    assert_report(&[&member.data], 3, &["page 1: ", "no checkpoint can be opened"]);
}

#[test]
fn each_damaged_entry_is_reported() {
    let (member, mut rng) = (Fixture::new(&[]), rng());
    let mut damage = |n| {
        let (path, at) = member.in_log(n);
        flip(&path, at + rng.below(100), rng.below(8));
    };
    damage(3);
    damage(7);
    let old = ["entry 3, which the store already contains; the member no longer reads", "entry 7, which"];
    assert_report(&[&member.data], 2, &old);
    damage(311);
    let new = "entry 311, but the store ends at entry 300; the member refuses to start";
    let report = assert_report(&[&member.data], 3, &[old[0], old[1], new, "entries 1 to 320"]);
    assert_eq!(report.matches("affects").count(), 3, "{report}");
}

#[test]
fn a_torn_tail_is_no_damage_and_is_not_repaired() {
    let member = Fixture::new(&[]);
    let (path, at) = member.in_log(LAST);
    overwrite(&path, (at + 1).next_multiple_of(512), &[0; 512]);
    let before = times(&member.dir);
    assert_report(&[&member.data], 0, &["torn tail", "entries 1 to 319"]);
    assert_eq!(times(&member.dir), before);
}

#[test]
fn log_and_store_must_fit_together() {
    let member = Fixture::new(&[]);
    let wal = path_in(&member.dir, "elsewhere");
    std::fs::rename(member.dir.join("member/wal"), &wal).unwrap();
    assert_report(&[&member.data], 3, &["use --wal-dir"]);
    let args = [&member.data, "--wal-dir", &wal];
    assert_report(&args, 0, &["revision 300, applied entry 300"]);
    member.change(|store| store.set_applied(APPLIED, 2));
    assert_report(&args, 3, &["entry 300 has term 1 in the log, but term 2 in the store"]);
    member.change(|store| store.set_applied(400, 2));
    assert_report(&args, 3, &["the store has applied entry 400, but the log ends at entry 320"]);
}

#[test]
fn a_running_member_is_reported_after_the_timeout() {
    let member = Fixture::new(&[]);
    let _running = open(&member.db);
    for command in [&["verify"][..], &["wal", "dump"], &["db", "dump"]] {
        let started = std::time::Instant::now();
        let (code, text) = error_of(&[command, &[&member.data, "--timeout=100ms"]].concat());
        assert!(code == 1 && text.ends_with("if the member is running, stop it first"), "{text}");
        assert!(started.elapsed().as_millis() >= 100);
    }
}

#[test]
fn the_next_start_is_predicted() {
    let with_peer = || {
        let member = Fixture::new(&[]);
        let peer = br#"{"id":2,"peerURLs":["http://127.0.0.2:2380"]}"#;
        member.change(|store| {
            store.insert(TreeId::Members, b"2", peer).unwrap();
            store.insert(TreeId::Meta, b"confState", br#"{"voters":[1,2]}"#).unwrap();
        });
        member
    };
    let damage_log = |member: &Fixture| {
        let (path, at) = member.in_log(311);
        flip(&path, at, 0);
    };
    let delete_log = |member: &Fixture| std::fs::remove_dir_all(member.dir.join("member/wal")).unwrap();
    let shorten_log = |member: &Fixture| member.change(|store| store.set_applied(400, 2));
    let harms: [&dyn Fn(&Fixture); 3] = [&damage_log, &delete_log, &shorten_log];
    for harm in harms {
        for (member, start, reaction) in [
            (Fixture::new(&[]), "next start: refuses", "refuses to start"),
            (with_peer(), "next start: repairs", "needs a repair from its peers"),
        ] {
            harm(&member);
            let before = times(&member.dir);
            assert_report(&[&member.data], 3, &[start, reaction]);
            assert_eq!(times(&member.dir), before);
        }
    }

    let member = with_peer();
    assert_report(&[&member.data, "-w", "json"], 0, &[r#""nextStart":"starts""#]);
    std::fs::write(member.dir.join("member/snap/db.incomplete"), "").unwrap();
    assert_report(&[&member.data], 3, &["has lost log entries", "next start: repairs"]);
    std::fs::write(member.dir.join("member/snap/db.diverged"), "the reason\n").unwrap();
    assert_report(&[&member.data], 3, &["its cluster's: the reason.", "next start: refuses"]);
}

/// A dry run would keep the whole converted store in memory.
#[test]
fn the_conversion_of_an_older_store_gets_no_dry_run() {
    let dir = TempDir::new("utl-verify-older");
    unpack(include_bytes!("../../../tests/stores/trilith-format-3.tar.zst"), &dir);
    let data = dir.to_str().unwrap();
    assert_report(&[data], 0, &["next start: converts"]);

    std::fs::write(dir.join("member/snap/db.diverged"), "the reason\n").unwrap();
    assert_report(&[data], 3, &["next start: refuses"]);
}
