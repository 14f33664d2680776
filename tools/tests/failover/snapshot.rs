//! `snapshot save --verify`, against an endpoint that sends intact and damaged snapshots.

use std::fs;
use std::path::Path;

use trilith_proto::etcdserverpb as pb;
use trilith_testkit::TempDir;

use super::{Mock, answer, ctl};

const SNAPSHOT: &[u8] = include_bytes!("../../../engine/tests/bolt/small.snapshot");

fn save(snapshot: &[u8], name: &str) -> (i32, String) {
    let mock =
        Mock::start(&[answer(pb::SnapshotResponse { blob: snapshot.to_vec().into(), ..Default::default() })]);
    ctl(&mock.endpoints[..1], &format!("snapshot save --verify {name}"))
}

#[test]
fn a_verified_snapshot_has_the_figures_that_etcd_computes() {
    let dir = TempDir::new("verified");
    let name = dir.join("saved").display().to_string();
    let (code, text) = save(SNAPSHOT, &name);
    // From `snapshot status` and `hashkv` of etcdutl 3.7.4.
    let figures = "revision=285 keys=203 hashkv=3767851565 compact-revision=100";
    assert!(
        code == 0 && text.starts_with(&format!("Snapshot saved at {name}\nVerified {figures}\n")),
        "{text}"
    );
    assert_eq!(fs::read(name).unwrap(), SNAPSHOT);
}

#[test]
fn a_damaged_snapshot_does_not_replace_the_previous_one() {
    let dir = TempDir::new("unverified");
    let name = dir.join("saved").display().to_string();
    fs::write(&name, "previous").unwrap();
    for at in [16, SNAPSHOT.len() / 2, SNAPSHOT.len() - 1] {
        let mut damaged = SNAPSHOT.to_vec();
        damaged[at] ^= 1;
        let (code, text) = save(&damaged, &name);
        assert!(code == 1 && text.contains("could not verify the snapshot"), "{text}");
        assert_eq!(fs::read_to_string(&name).unwrap(), "previous");
        assert_eq!(fs::read_dir(&*dir).unwrap().count(), 1);
    }
}

#[test]
fn a_pipe_cannot_be_verified() {
    let expected = "Error: --verify cannot read /dev/stdout back; save the snapshot to a regular file\n";
    assert_eq!(save(SNAPSHOT, "/dev/stdout"), (128, expected.into()));
}

#[test]
fn a_snapshot_that_cannot_fit_is_refused_at_its_first_message() {
    // The usual temporary directory may be on a file system that compresses.
    let dir = TempDir::below(Path::new("/dev/shm"), "too-large");
    let first =
        pb::SnapshotResponse { blob: SNAPSHOT.into(), remaining_bytes: 1 << 60, ..Default::default() };
    let mock = Mock::start(&[answer(first)]);
    let (code, text) = ctl(&mock.endpoints[..1], &format!("snapshot save {}", dir.join("saved").display()));
    assert!(code != 0 && text.contains("the snapshot needs 1.2 EB, but only"), "{text}");
    assert_eq!(fs::read_dir(&*dir).unwrap().count(), 0);
}

#[test]
fn an_endpoint_that_ignores_the_format_leaves_no_file_and_writes_nothing_to_a_pipe() {
    let dir = TempDir::new("other-format");
    for name in [&dir.join("saved").display().to_string(), "/dev/stdout"] {
        let (code, text) = save(SNAPSHOT, &format!("--verify=false --format trilith {name}"));
        assert!(code == 1 && text.starts_with('{') && text.contains("cannot send a snapshot with"), "{text}");
    }
    assert_eq!(fs::read_dir(&*dir).unwrap().count(), 0);
}

#[test]
fn an_image_that_ends_without_its_hash_is_not_saved() {
    let dir = TempDir::new("short-image");
    // Its only part has the length of a hash.
    let part = [&b"TRILIMG\0"[..], &[0; 24]].concat();
    let (code, text) = save(&part, &format!("--format trilith {}", dir.join("saved").display()));
    assert!(code == 5 && text.contains("sha256 checksum not found"), "{text}");
    assert_eq!(fs::read_dir(&*dir).unwrap().count(), 0);
}
