//! Turns a downloaded snapshot into a store, for the tests of the member and of the server.

use std::path::Path;
use std::sync::Arc;

use trilith_disk::sim::SimDisk;
use trilith_disk::{Disk, Open};
use trilith_engine::bolt::{BoltFile, Import, import};
use trilith_engine::{Options, Store};

pub(crate) fn import_of(file: &[u8]) -> Store {
    let disk = SimDisk::new();
    disk.create_dir_all(Path::new("d")).unwrap();
    disk.open(Path::new("d/snapshot"), Open::CreateNew).unwrap().write_all_at(file, 0).unwrap();
    let disk: Arc<dyn Disk> = Arc::new(disk);
    let file = BoltFile::open(&*disk, Path::new("d/snapshot")).unwrap();
    import(&file, &Import::new(disk.clone(), "d/db".into()), &mut |_, _| ()).unwrap();
    Store::open(Options {
        path: "d/db".into(),
        disk,
        cache_bytes: 2 << 20,
        os_cache_bytes: u64::MAX,
        dirty_bytes_max: 1 << 20,
        compress: true,
    })
    .unwrap()
}
