//! The commands that change a store give up its damaged last checkpoint only if the log has its entries.

use std::path::PathBuf;

use trilith_disk::RealDisk;
use trilith_engine::needs_conversion;
use trilith_proto::raftpb::EntryType;
use trilith_proto::walpb;
use trilith_testkit::TempDir;
use trilith_wal::EntryRef;

use crate::fixture::{Fixture, LAST, overwrite};
use crate::{STARTING, error_of, open_log, path_in, stdout_of, unpack};

/// The root of the index in the archive's last checkpoint. The previous checkpoint has another one.
const INDEX_ROOT_PAGE: usize = 25;

/// A directory of format 3 whose last checkpoint is damaged, and the path of its store.
fn damaged_directory() -> (TempDir, PathBuf) {
    let dir = TempDir::new("utl-fallback");
    unpack(include_bytes!("../../../tests/stores/trilith-format-3.tar.zst"), &dir);
    let store = dir.join("member/snap/db");
    let mut bytes = std::fs::read(&store).unwrap();
    bytes[INDEX_ROOT_PAGE * 4096..][..4096].fill(0);
    std::fs::write(&store, bytes).unwrap();
    (dir, store)
}

#[test]
fn an_export_in_place_needs_the_entries_of_the_last_checkpoint() {
    let (dir, _) = damaged_directory();
    stdout_of(&["export", "--in-place", "--data-dir", dir.to_str().unwrap()]);

    // The log loses its end, from the last entry of that checkpoint on.
    let (dir, store) = damaged_directory();
    let segment = dir.join("member/wal/0000000000000000-0000000000000000.wal");
    let mut log = std::fs::read(&segment).unwrap();
    let entry = log.windows(6).position(|bytes| bytes == b"second").unwrap();
    log[entry / 512 * 512..].fill(0);
    std::fs::write(&segment, log).unwrap();

    let (_, error) = error_of(&["export", "--in-place", "--data-dir", dir.to_str().unwrap()]);
    assert!(error.contains("the log ends before entry 170"), "{error}");
    assert!(needs_conversion(&RealDisk, &store).unwrap());
}

fn append_marker(member: &Fixture, index: u64) {
    let _guard = STARTING.lock().unwrap();
    let (mut log, _) = open_log(&path_in(&member.dir, "member/wal"));
    // A marker among entries of the first term would be that of a restore.
    log.append([EntryRef { kind: EntryType::EntryNormal, term: 2, index: LAST + 1, data: b"" }], None, true);
    log.append_snapshot(&walpb::Snapshot { index: Some(index), term: Some(2), conf_state: None });
    log.flush().unwrap();
}

/// etcd would start from the marker of the lost checkpoint, and panic.
#[test]
fn an_export_in_place_refuses_a_store_that_has_lost_its_only_checkpoint() {
    let member = Fixture::new(&[]);
    append_marker(&member, LAST + 1);
    overwrite(&member.db, 0, &[0; 4096]);

    let (_, error) = error_of(&["export", "--in-place", "--data-dir", &member.data]);
    assert!(error.contains("start the member once"), "{error}");
}

#[test]
fn an_export_refuses_a_store_that_a_logged_snapshot_is_about_to_replace() {
    let member = Fixture::new(&[]);
    member.change(|store| store.set_applied(LAST, 1));
    let export = ["export", "--data-dir", &member.data, &path_in(&member.dir, "exported")];
    stdout_of(&export);

    append_marker(&member, LAST + 100);
    let (_, error) = error_of(&export);
    assert!(error.contains(&format!("the log holds entries up to {}", LAST + 100)), "{error}");
}

#[test]
fn an_export_refuses_a_log_that_has_lost_the_replacement_of_its_entries() {
    let member = Fixture::new(&[]);
    member.change(|store| store.set_applied(LAST, 2));
    let (_, error) = error_of(&["export", "--in-place", "--data-dir", &member.data]);
    assert!(error.contains("has term 1 in the log, but term 2 in"), "{error}");
}

#[test]
fn offline_maintenance_leaves_a_damaged_last_checkpoint_to_the_member() {
    for command in [&["defrag"][..], &["migrate", "--target-version", "3.5"]] {
        let (dir, store) = damaged_directory();
        let (_, error) = error_of(&[command, &["--data-dir", dir.to_str().unwrap()]].concat());
        assert!(error.contains("start the member once"), "{command:?}: {error}");
        assert!(needs_conversion(&RealDisk, &store).unwrap(), "{command:?}");
    }
}
