//! `salvage`: its report, its refusals, and the restore of its snapshot.

use serde_json::{Value, json};

use super::fixture::{Fixture, flip, offsets, overwrite, put};
use super::*;

fn report(fixture: &Fixture, flags: &[&str]) -> Value {
    let output = path_in(&fixture.dir, &format!("snapshot{}", flags.len()));
    let args = [&["salvage", &fixture.data, "--output", &output, "-w", "json"], flags].concat();
    serde_json::from_str(&stdout_of(&args)).unwrap()
}

#[test]
fn a_lost_key_is_listed_and_its_older_value_is_not_restored() {
    let fixture = Fixture::new(&[put(b"last", b"in the log")]);
    fixture.change(|store| {
        store.txn().put(b"key\x1b\n", b"older", 0).unwrap();
        store.txn().put(b"key\x1b\n", format!("{:600}", "<value-999>").as_bytes(), 0).unwrap();
    });
    // The log still has the last two.
    for n in [999, 55, 100] {
        offsets(&fixture.db, n).into_iter().for_each(|at| overwrite(&fixture.db, at, b"damage"));
    }
    assert!(String::from_utf8(run(&["verify", &fixture.data]).stdout).unwrap().contains("etcdutl salvage"));

    let before = std::fs::read(&fixture.db).unwrap();
    let [output, restored] = ["out", "restored"].map(|name| path_in(&fixture.dir, name));
    let text = stdout_of(&["salvage", &fixture.data, "--output", &output]);
    assert!(text.starts_with("lost key \"key\\x1b\\n\"\nWarning"), "{text}");
    assert!(text.contains("with 320 keys") && text.contains("--bump-revision"), "{text}");
    assert_eq!(report(&fixture, &[])["lostKeys"], json!(["a2V5Gwo="]));
    assert!(std::fs::read(&fixture.db).unwrap() == before);

    stdout_of(&[
        "snapshot",
        "restore",
        &output,
        "--data-dir",
        &restored,
        "--bump-revision=9",
        "--mark-compacted",
    ]);
    let dump = stdout_of(&["db", "dump", &restored]);
    assert!(["in the log", "<value-55>", "<value-100>"].iter().all(|value| dump.contains(value)));
    assert!(!dump.contains("older"));
}

#[test]
fn lost_log_entries_are_reported() {
    let fixture = Fixture::new(&[]);
    let (segment, at) = fixture.in_log(305);
    flip(&segment, at, 1);
    let found = report(&fixture, &[]);
    assert_eq!(found["lostEntries"], json!([{"first": 305, "last": 305}]));
    assert_eq!([&found["unprovenAfterRevision"], &found["keys"]], [304, 318]);

    std::fs::remove_dir_all(fixture.dir.join("member/wal")).unwrap();
    assert_eq!(report(&fixture, &["--timeout=1s"])["lostEntries"], json!([{"first": 301, "last": null}]));
}

#[test]
fn lost_auth_data_leaves_authentication_enabled() {
    let fixture = Fixture::new(&[]);
    fixture.change(|store| {
        store.insert(TreeId::Auth, b"authEnabled", &[1]).unwrap();
        store.insert(TreeId::Auth, b"<value-999>", b"").unwrap();
        store.insert(TreeId::AuthUsers, b"root", b"\x0a\x04root").unwrap();
    });
    fixture.change(|_| {});
    overwrite(&fixture.db, offsets(&fixture.db, 999)[0], b"damage");
    let found = report(&fixture, &[]);
    assert_eq!((&found["authEnabled"], &found["damagedBuckets"]), (&json!(true), &json!(["auth"])));
    assert_eq!(report(&fixture, &["--disable-auth"])["authEnabled"], false);
}

#[test]
fn a_running_member_and_an_output_among_its_files_are_refused() {
    let fixture = Fixture::new(&[]);
    let refusal = |name| {
        error_of(&["salvage", &fixture.data, "--timeout=1s", "--output", &path_in(&fixture.dir, name)])
    };
    for name in ["member/snap/db", "member/wal/new", "missing/new"] {
        assert!(refusal(name).1.contains("must be a new file"));
    }
    let _running = open(&fixture.db);
    assert!(refusal("new").1.contains("stop it first"));
}
