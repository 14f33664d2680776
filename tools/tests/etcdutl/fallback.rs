//! The commands that change a store give up its damaged last checkpoint only if the log has its entries.

use std::path::PathBuf;

use trilith_disk::RealDisk;
use trilith_engine::needs_conversion;
use trilith_testkit::TempDir;

use crate::{error_of, stdout_of, unpack};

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
    assert!(error.contains("the log ends before its entry 170"), "{error}");
    assert!(needs_conversion(&RealDisk, &store).unwrap());
}

#[test]
fn a_defragmentation_leaves_a_damaged_last_checkpoint_to_the_member() {
    let (dir, store) = damaged_directory();
    let (_, error) = error_of(&["defrag", "--data-dir", dir.to_str().unwrap()]);
    assert!(error.contains("start the member once"), "{error}");
    assert!(needs_conversion(&RealDisk, &store).unwrap());
}
