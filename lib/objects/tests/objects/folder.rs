//! The folder target, on real and simulated disks.

use std::fs;
use std::io::{BufReader, ErrorKind, Read};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use trilith_disk::sim::{SimDisk, Survivors};
use trilith_disk::{Disk, RealDisk};
use trilith_objects::{BackupTarget, Folder};
use trilith_testkit::TempDir;

use crate::contract::{End, check, get, pattern, put};

/// A folder syncs after this many bytes.
const STEP_BYTES: usize = 256 << 10;

fn simulated(disk: &SimDisk) -> Folder {
    Folder::new(Arc::new(disk.clone()), "/backup")
}

#[test]
fn a_folder_keeps_the_contract() {
    let dir = TempDir::new("folder");
    check(&Folder::new(Arc::new(RealDisk), &*dir), STEP_BYTES);
    assert!(RealDisk.list(&dir.join(".partial")).unwrap().is_empty());
    check(&simulated(&SimDisk::new()), STEP_BYTES);
}

#[test]
fn the_first_put_creates_a_private_folder() {
    let dir = TempDir::new("folder-private");
    let target = trilith_objects::open(&format!("file://{}/new", dir.display())).unwrap();
    assert_eq!(target.list("").unwrap_err().kind(), ErrorKind::NotFound);
    put(&*target, "a/b", b"secret");
    let mode = |name| fs::metadata(dir.join(name)).unwrap().permissions().mode() & 0o777;
    assert_eq!(["new", "new/a", "new/a/b"].map(mode), [0o700, 0o700, 0o600]);
}

#[test]
fn a_power_failure_leaves_the_old_or_the_new_object() {
    let (disk, new) = (SimDisk::new(), pattern(STEP_BYTES + 2000));
    put(&simulated(&disk), "a/b", b"old");
    let start = disk.op_count();
    put(&simulated(&disk), "a/b", &new);
    for ops in start..=disk.op_count() {
        for survivors in (0..8).map(Survivors::Random).chain([Survivors::All, Survivors::None]) {
            let crashed = disk.crash(ops, survivors);
            let found = get(&simulated(&crashed), "a/b").unwrap();
            assert!(found == new || (found == b"old" && ops < disk.op_count()), "{ops} {survivors:?}");
            put(&simulated(&crashed), "c", b"");
            assert!(!crashed.exists("/backup/.partial".as_ref()));
        }
    }
}

#[test]
fn a_put_on_a_full_disk_frees_its_space() {
    let disk = SimDisk::new();
    disk.set_limit(Some(1 << 20));
    let target = simulated(&disk);
    assert_eq!(target.put("a", &mut &pattern(2 << 20)[..]).unwrap_err().kind(), ErrorKind::StorageFull);
    put(&target, "a", &pattern(900_000));
}

#[test]
fn only_the_files_of_dead_writers_are_removed() {
    let dir = TempDir::new("folder-shared");
    let [first, second] = [(); 2].map(|()| Folder::new(Arc::new(RealDisk), &*dir));
    let meanwhile = End(|| {
        fs::write(dir.join(".partial/0-0.partial"), "dead")?;
        fs::write(dir.join(".partial/foreign"), "")?;
        second.put("a", &mut &b"second"[..])
    });
    first.put("a", &mut BufReader::new(b"first".chain(meanwhile))).unwrap();
    assert_eq!(get(&second, "a").unwrap(), b"first");
    assert_eq!(RealDisk.list(&dir.join(".partial")).unwrap(), [dir.join(".partial/foreign")]);
}
