//! The free space of a file system, as `statfs` reports it. These are estimates: only an allocation is sure to fit.

use std::os::fd::BorrowedFd;
use std::sync::LazyLock;

use rustix::fs::{FsWord, StatVfs};

/// Values of `f_type`, from statfs(2).
const EXT4_MAGIC: FsWord = 0xEF53;
const TMPFS_MAGIC: FsWord = 0x0102_1994;

/// By default, ext4 keeps a fiftieth of its blocks for its own metadata, but at most 4,096. They count as unused.
const EXT4_OWN_DIVISOR: u64 = 50;
const EXT4_OWN_BLOCKS_MAX: u64 = 4096;

/// Whether user 0 is the host's root. In a rootless container, it is an ordinary user.
static IS_ROOT_THE_HOSTS: LazyLock<bool> = LazyLock::new(|| {
    std::fs::read_to_string("/proc/self/uid_map").map_or(true, |map| maps_root_to_root(&map))
});

/// The space that is left for every user. None if the file system reports no size, like ramfs and some tmpfs.
pub fn free_bytes(space: StatVfs) -> Option<u64> {
    (space.f_blocks > 0).then(|| space.f_bavail.saturating_mul(space.f_frsize))
}

/// The most that any process can allocate in a file system, including the blocks that it reserves for root. Only this
/// proves that an allocation cannot fit. None as for [`free_bytes`].
pub fn unused_bytes(space: StatVfs) -> Option<u64> {
    (space.f_blocks > 0).then(|| space.f_bfree.saturating_mul(space.f_frsize))
}

/// The most that can be written to `file`. None unless the free space of its file system is a firm limit.
pub fn writable_bytes_max(file: BorrowedFd<'_>) -> Option<u64> {
    let magic = rustix::fs::fstatfs(file).ok()?.f_type;
    if !has_firm_limit(magic) {
        return None;
    }
    unused_bytes(rustix::fs::fstatvfs(file).ok()?)
}

/// btrfs and ZFS may compress, and so may whatever is behind a network or overlay file system. XFS lends blocks to
/// growing files, and takes them back when others need them.
fn has_firm_limit(magic: FsWord) -> bool {
    [EXT4_MAGIC, TMPFS_MAGIC].contains(&magic)
}

/// The space that this process can expect to get beside `file` if it may use ext4's reserved blocks, and otherwise 0.
pub fn privileged_bytes(file: BorrowedFd<'_>) -> u64 {
    let Ok(space) = rustix::fs::fstatfs(file) else { return 0 };
    if !rustix::process::geteuid().is_root() || !*IS_ROOT_THE_HOSTS {
        return 0;
    }

    let block_bytes = u64::try_from(space.f_frsize).unwrap_or(0);
    blocks_for_root(space.f_type, space.f_blocks, space.f_bfree).saturating_mul(block_bytes)
}

/// Each line of a `uid_map` has the first id in the namespace, the first id outside it, and a count.
fn maps_root_to_root(uid_map: &str) -> bool {
    uid_map.lines().any(|line| line.split_whitespace().take(2).eq(["0", "0"]))
}

/// Other file systems also report more unused blocks than free ones, but not for root: btrfs keeps them for metadata.
fn blocks_for_root(magic: FsWord, total: u64, unused: u64) -> u64 {
    if magic != EXT4_MAGIC {
        return 0;
    }

    let own = (total / EXT4_OWN_DIVISOR).min(EXT4_OWN_BLOCKS_MAX);
    unused.saturating_sub(own)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_gets_the_unused_blocks_that_ext4_does_not_keep_for_itself() {
        assert_eq!(blocks_for_root(EXT4_MAGIC, 100_000, 7000), 5000);
        assert_eq!(blocks_for_root(EXT4_MAGIC, 100_000, 2000), 0);
        assert_eq!(blocks_for_root(EXT4_MAGIC, 10_000_000, 504_096), 500_000);
    }

    #[test]
    fn the_root_of_a_rootless_container_is_not_the_hosts() {
        assert!(maps_root_to_root("         0          0 4294967295\n"));
        assert!(!maps_root_to_root("         0       1000          1\n         1     100000      65536\n"));
        assert!(!maps_root_to_root(""));
    }

    #[test]
    fn free_space_limits_a_write_only_on_known_file_systems() {
        assert!(has_firm_limit(EXT4_MAGIC));
        let xfs_magic = 0x5846_5342;
        assert!(!has_firm_limit(xfs_magic));
        assert!(!has_firm_limit(rustix::fs::NFS_SUPER_MAGIC));
    }

    #[test]
    fn other_file_systems_reserve_nothing_for_root() {
        assert_eq!(blocks_for_root(rustix::fs::NFS_SUPER_MAGIC, 100_000, 7000), 0);
    }
}
