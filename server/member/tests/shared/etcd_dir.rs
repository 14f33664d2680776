//! Makes a data directory look like one of etcd, for the tests of the member and of the simulator.

use std::path::Path;
use std::sync::Arc;

use trilith_disk::Disk;
use trilith_disk::sim::SimDisk;
use trilith_engine::bolt::Export;
use trilith_engine::{Options, Store, TreeId};
use trilith_wal::IoChoice;

const DB: &str = "data/member/snap/db";

fn open_store(disk: &SimDisk) -> Store {
    let disk = Arc::new(disk.clone());
    Store::open(Options {
        path: DB.into(),
        disk,
        cache_bytes: 2 << 20,
        os_cache_bytes: u64::MAX,
        dirty_bytes_max: 1 << 20,
        compress: true,
    })
    .unwrap()
}

/// etcd 3.4 stores neither the term of the applied entry nor the conf state, and no version before 3.6 stores a
/// storage version.
pub(crate) fn as_of_3_4(store: &mut Store) {
    store.remove(TreeId::Meta, b"confState").unwrap();
    store.remove(TreeId::Meta, b"storageVersion").unwrap();
    let (applied, _) = store.applied();
    store.set_applied(applied, 0);
}

/// Replaces the store by an etcd database with the same content, after `change` has modified it.
pub(crate) fn replace_by_database(disk: &SimDisk, change: impl FnOnce(&mut Store)) {
    let mut store = open_store(disk);
    change(&mut store);
    store.publish();
    let bolt = Path::new("data/member/snap/bolt");
    Export::new(store.reader().root()).unwrap().save(disk, bolt, &mut |_| ()).unwrap();
    drop(store);
    disk.rename(bolt, Path::new(DB)).unwrap();
    disk.sync_dir(Path::new("data/member/snap")).unwrap();
}

pub(crate) fn log_options(disk: &SimDisk) -> trilith_wal::Options {
    trilith_wal::Options {
        dir: "data/member/wal".into(),
        disk: Arc::new(disk.clone()),
        io: IoChoice::Sync,
        segment_bytes: 32 << 10,
        fsync: true,
        max_segments: 0,
    }
}

pub(crate) fn names(disk: &SimDisk) -> Vec<String> {
    let paths = disk.list(Path::new("data/member/snap")).unwrap();
    paths.iter().map(|path| path.file_name().unwrap().to_string_lossy().into_owned()).collect()
}
