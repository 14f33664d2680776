//! Tests of the simulated disk: crashes, lost and slow syncs, misdirected writes and a full disk.

use super::*;

fn read(disk: &SimDisk, path: &str) -> Option<Vec<u8>> {
    let file = disk.open(Path::new(path), Open::Existing).ok()?;
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    Some(bytes)
}

#[test]
fn a_crash_keeps_synced_data_and_tears_the_rest() {
    let disk = SimDisk::new();
    let file = disk.open(Path::new("d/f"), Open::CreateNew).unwrap();
    file.write_all_at(&[1; 2048], 0).unwrap();
    file.sync_data().unwrap();
    disk.sync_dir(Path::new("d")).unwrap();
    file.write_all_at(&[2; 2048], 0).unwrap();
    let all = disk.op_count();
    assert_eq!(read(&disk.crash(all, Survivors::None), "d/f").unwrap(), [1; 2048]);
    assert_eq!(read(&disk.crash(all, Survivors::All), "d/f").unwrap(), [2; 2048]);
    assert_eq!(read(&disk.crash(2, Survivors::None), "d/f"), None, "the name was not durable yet");
    let mut mixed = 0;
    for seed in 0..50 {
        let bytes = read(&disk.crash(all, Survivors::Random(seed)), "d/f").unwrap();
        for sector in bytes.chunks(SECTOR_BYTES) {
            assert!(sector.iter().all(|b| *b == sector[0]), "sectors are written whole");
        }
        mixed += usize::from(bytes[0] != bytes[2047]);
    }
    assert!(mixed > 5, "some crashes tear the write");
}

#[test]
fn renaming_a_directory_moves_its_files() {
    let disk = SimDisk::new();
    disk.open(Path::new("m/d.tmp/f"), Open::CreateNew).unwrap();
    disk.sync_dir(Path::new("m/d.tmp")).unwrap();
    disk.rename(Path::new("m/d.tmp"), Path::new("m/d")).unwrap();
    assert!(disk.exists(Path::new("m/d/f")) && !disk.exists(Path::new("m/d.tmp")));
    let crashed = disk.crash(disk.op_count(), Survivors::None);
    assert!(crashed.exists(Path::new("m/d.tmp/f")) && !crashed.exists(Path::new("m/d")));
    disk.sync_dir(Path::new("m")).unwrap();
    assert!(disk.crash(disk.op_count(), Survivors::None).exists(Path::new("m/d/f")));
}

#[test]
fn settling_does_not_change_the_outcome_of_a_crash() {
    let disk = SimDisk::new();
    let old = disk.open(Path::new("d/old"), Open::CreateNew).unwrap();
    old.write_all_at(&[9; 4096], 0).unwrap();
    for n in 0..20u8 {
        let file = disk.open(Path::new("d/f"), Open::OpenOrCreate).unwrap();
        file.write_all_at(&[n; 1024], 0).unwrap();
        file.sync_data().unwrap();
        disk.sync_dir(Path::new("d")).unwrap();
        file.write_all_at(&[100 + n; 1024], 1024).unwrap();
        if n == 10 {
            disk.remove(Path::new("d/old")).unwrap();
        }
        let ops = disk.op_count();
        let expected = [Survivors::None, Survivors::All, Survivors::Random(7)];
        let expected = expected.map(|survivors| read(&disk.crash(ops, survivors), "d/f"));
        disk.settle();
        assert!(disk.op_count() <= 3, "{} operations are left", disk.op_count());
        let crashed = |survivors| disk.crash(disk.op_count(), survivors);
        assert_eq!(read(&crashed(Survivors::None), "d/f"), expected[0]);
        assert_eq!(read(&crashed(Survivors::All), "d/f"), expected[1]);
        assert_eq!(
            crashed(Survivors::None).exists(Path::new("d/old")),
            n <= 10,
            "durable with the next sync"
        );
    }
    let mut byte = [0];
    old.read_exact_at(&mut byte, 0).unwrap();
    assert_eq!(byte, [9], "an unlinked file stays readable while it is open");
    drop(old);
    disk.settle();
    assert!(disk.inner().now.files[0].allocated_blocks() == 0);
}

#[test]
fn a_failed_sync_loses_its_data() {
    let disk = SimDisk::new();
    let file = disk.open(Path::new("d/f"), Open::CreateNew).unwrap();
    file.write_all_at(&[1; 512], 0).unwrap();
    disk.lose_sync(0);
    assert!(file.sync_data().is_err());
    file.write_all_at(&[2; 512], 512).unwrap();
    file.sync_data().unwrap();
    disk.sync_dir(Path::new("d")).unwrap();
    let found = read(&disk.crash(disk.op_count(), Survivors::None), "d/f").unwrap();
    assert_eq!((found[0], found[512]), (0, 2));
}

#[test]
fn a_slow_sync_completes_after_its_latency() {
    let disk = SimDisk::new();
    let file = disk.open(Path::new("d/f"), Open::CreateNew).unwrap();
    assert!(!file.is_busy());
    let ms = Duration::from_millis;
    disk.set_sync_time(ms(5));
    assert!(file.is_busy() && disk.busy_until() == Some(ms(5)));
    disk.set_now(ms(4));
    assert!(file.is_busy());
    disk.set_sync_time(Duration::ZERO);
    assert!(!file.is_busy() && disk.busy_until().is_none());
}

#[test]
fn a_misdirected_write_lands_elsewhere_once() {
    let disk = SimDisk::new();
    let path = Path::new("d/f");
    let file = disk.open(path, Open::CreateNew).unwrap();
    disk.misdirect_next_write(path, 2).unwrap();
    file.write_all_at(&[1], 0).unwrap();
    file.write_all_at(&[2], 1).unwrap();
    assert_eq!(read(&disk, "d/f").unwrap(), [0, 2, 1]);
}

#[test]
fn failing_disks_fail_and_heal() {
    let disk = SimDisk::new();
    let file = disk.open(Path::new("d/f"), Open::CreateNew).unwrap();
    disk.fail_after(disk.op_count());
    assert!(file.write_all_at(&[1], 0).is_err());
    disk.heal();
    file.write_all_at(&[1], 0).unwrap();
}

#[test]
fn a_full_disk_accepts_overwrites_and_recovers() {
    let full = |result: io::Result<()>| result.unwrap_err().kind() == io::ErrorKind::StorageFull;
    let disk = SimDisk::new();
    let (a, b) = (Path::new("d/a"), Path::new("d/b"));
    let file = disk.open(a, Open::CreateNew).unwrap();
    file.write_all_at(&[1; 5000], 0).unwrap();
    file.set_len(1 << 20).unwrap();
    assert_eq!(disk.used(), 8192, "a hole uses no space");
    file.allocate(4096, 8192).unwrap();
    file.set_len(8192).unwrap();
    assert_eq!(disk.used(), 8192, "truncation frees space");
    disk.set_limit(Some(8192));
    file.write_all_at(&[2; 8192], 0).unwrap();
    let ops = disk.op_count();
    assert!(full(file.write_all_at(&[3; 2], 8191)) && full(file.allocate(4096, 4097)));
    assert_eq!((disk.op_count(), read(&disk, "d/a").unwrap()[8191]), (ops, 2), "nothing happened");
    let other = disk.open(b, Open::CreateNew).unwrap();
    assert!(full(other.write_all_at(&[4], 0)));
    file.set_len(4096).unwrap();
    other.write_all_at(&[4], 0).unwrap();
    disk.remove(a).unwrap();
    assert_eq!(disk.used(), 4096);
    disk.set_limit(Some(12_288));
    assert!(full(other.zero_range(4096, 12_288)));
    other.zero_range(0, 12_288).unwrap();
    assert_eq!((disk.used(), read(&disk, "d/b").unwrap()), (12_288, vec![0]), "the length stays");
    other.write_all_at(&[5; 12_288], 0).unwrap();
    other.set_len(4096).unwrap();
    disk.set_limit(Some(0));
    assert!(full(other.write_all_at(&[4], 4096)));
    disk.set_limit(None);
    other.write_all_at(&[4], 4096).unwrap();
    assert_eq!(disk.crash(disk.op_count(), Survivors::All).used(), 8192);
}

#[test]
fn a_rewrite_on_a_full_copy_on_write_disk_succeeds_if_the_device_has_the_bytes() {
    let disk = SimDisk::new();
    let file = disk.open(Path::new("d/f"), Open::CreateNew).unwrap();
    let bytes: Vec<u8> = (0..3 << 20).map(|at| (at % 251) as u8).collect();
    file.write_all_at(&bytes, 0).unwrap();
    disk.set_copy_on_write(true);
    disk.set_limit(Some(disk.used()));
    let (from, to) = (5000, (2 << 20) + 77);
    file.rewrite(&bytes[from..to], from as u64).unwrap();
    let mut other = bytes[from..to].to_vec();
    *other.last_mut().unwrap() ^= 1;
    let error = file.rewrite(&other, from as u64).unwrap_err();
    assert!(crate::file::is_no_space(&error), "the device has different bytes: {error}");
    let before = disk.op_count();
    disk.set_limit(None);
    file.rewrite(&bytes[from..to], from as u64).unwrap();
    assert_eq!(disk.op_count(), before + 1, "with free space the bytes are rewritten");
}
