//! Finds out how much memory the process uses and how much it may use, and sizes the pools of clients from that.

use std::fs::read_to_string;
use std::path::{Component, Path};
use std::sync::LazyLock;

use tokio::sync::watch;
use trilith_member::pool::Pools;

/// Huge pages add 15 to 35 MB to the resident set, which is too much for a smaller process.
const HUGE_PAGES_RESIDENT_MIN: u64 = 128 << 20;
/// What a burst of large requests can add to the resident set of a small process within a second.
const BURST_BYTES: u64 = 256 << 20;
/// A larger process could exhaust `vm.max_map_count` if it mapped each large block by itself.
const TIGHT_LIMIT_MAX: u64 = 1 << 30;
/// The memory to assume if the system does not tell.
const ASSUMED_BYTES: u64 = 1 << 30;

static USABLE: LazyLock<watch::Sender<usize>> = LazyLock::new(|| watch::Sender::new(to_usable(limit())));
static POOLS: LazyLock<Pools> = LazyLock::new(|| Pools::new(usable()));

fn to_usable(limit: Option<u64>) -> usize {
    usize::try_from(limit.unwrap_or(ASSUMED_BYTES)).unwrap_or(usize::MAX)
}

/// The memory that the process may use, as of the last [`follow`].
pub(crate) fn usable() -> usize {
    *USABLE.borrow()
}

/// Reports [`usable`] now, and after each change.
pub(crate) fn changes() -> watch::Receiver<usize> {
    USABLE.subscribe()
}

/// The pools of this process.
pub fn pools() -> &'static Pools {
    &POOLS
}

/// Adapts the process to a limit that [`limit`] has just returned.
pub fn follow(limit: u64) {
    let bytes = to_usable(Some(limit));
    if bytes != usable() {
        log::info!("previous-bytes" = usable(), bytes; "the memory limit has changed");
        POOLS.fit(bytes);
        USABLE.send_replace(bytes);
    }
}

/// Whether a process of this size gains from transparent huge pages, and has room for what they waste.
pub fn wants_huge_pages(resident: u64, limit: u64) -> bool {
    (HUGE_PAGES_RESIDENT_MIN..=limit / 4).contains(&resident)
}

/// Whether a process of this size must not let the allocator trade memory for speed.
pub fn is_tight(resident: u64, limit: u64) -> bool {
    limit <= TIGHT_LIMIT_MAX && limit.saturating_sub(resident) < BURST_BYTES
}

/// The resident set in bytes. None if /proc does not tell.
pub fn resident() -> Option<u64> {
    size_field(&read_to_string("/proc/self/status").ok()?, "VmRSS:")
}

/// The machine's memory or the smallest limit of the process's control groups, in bytes. None if /proc does not tell.
pub fn limit() -> Option<u64> {
    limit_under(Path::new("/"))
}

fn limit_under(root: &Path) -> Option<u64> {
    // The path of an unrelated mount need not be UTF-8.
    let read =
        |path| String::from_utf8_lossy(&std::fs::read(root.join(path)).unwrap_or_default()).into_owned();
    let (groups, mounts) = (read("proc/self/cgroup"), read("proc/self/mountinfo"));
    let limits = mounts.lines().filter_map(|mount| group_limit(root, mount, &groups));
    limits.chain(size_field(&read("proc/meminfo"), "MemTotal:")).min()
}

/// The smallest limit of the process's group and its ancestors, as far as one line of mountinfo makes them visible.
fn group_limit(root: &Path, mount: &str, groups: &str) -> Option<u64> {
    let contains = |list: &str, name| list.split(',').any(|item| item == name);
    let (location, file_system) = mount.split_once(" - ")?;
    let mut fields = file_system.split(' ');
    let (controller, files): (_, &[&str]) = match (fields.next()?, fields.nth(1)?) {
        ("cgroup2", _) => ("", &["memory.max", "memory.high"]),
        ("cgroup", options) if contains(options, "memory") => ("memory", &["memory.limit_in_bytes"]),
        _ => return None,
    };
    let mut groups = groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let (_, group) = groups.find(|(controllers, _)| contains(controllers, controller))?;

    let mut paths = location.split(' ').skip(3).map(unescape);
    let (mounted_group, mount_point) = (paths.next()?, paths.next()?);
    let group = Path::new(group).strip_prefix(mounted_group).ok()?;
    // The group is outside of the process's cgroup namespace, so the mounted groups are not its ancestors.
    if group.components().any(|part| part == Component::ParentDir) {
        return None;
    }
    let top = &root.join(mount_point.trim_start_matches('/'));
    let files = group.ancestors().flat_map(|group| files.iter().map(move |file| top.join(group).join(file)));
    // Without a limit, a file is missing, says "max", or has a huge number.
    let limits = files.filter_map(|file| read_to_string(file).ok()?.trim().parse().ok());
    let hidden = (!controller.is_empty()).then(|| hierarchical_limit(&top.join(group))).flatten();
    limits.chain(hidden).min()
}

/// The limit that version 1 reports for a group and all its ancestors, even those that are not mounted.
fn hierarchical_limit(group: &Path) -> Option<u64> {
    let stat = read_to_string(group.join("memory.stat")).ok()?;
    stat.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit ")?.parse().ok())
}

/// Decodes a path in mountinfo.
fn unescape(path: &str) -> String {
    path.replace(r"\040", " ").replace(r"\011", "\t").replace(r"\012", "\n").replace(r"\134", r"\")
}

fn size_field(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use trilith_testkit::TempDir;

    use super::*;

    const V2: &str = "30 24 0:26 / /cg rw shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";
    const MACHINE_BYTES: u64 = 8192;

    #[test]
    fn only_a_large_process_far_below_its_limit_gets_huge_pages() {
        assert_eq!(size_field("VmHWM:\t 9 kB\nVmRSS:\t 2 kB\n", "VmRSS:"), Some(2048));
        let wanted = [100, 200, 1024, 1025].map(|mib| wants_huge_pages(mib << 20, 4 << 30));
        assert_eq!(wanted, [false, true, true, false]);
        assert!(!wants_huge_pages(200 << 20, 512 << 20));
    }

    #[test]
    fn memory_is_tight_within_a_burst_of_a_small_limit() {
        let sizes = [(8, 256), (200, 512), (300, 512), (700, 1024), (1100, 1024), (4000, 4096)];
        let tight = sizes.map(|(resident, limit)| is_tight(resident << 20, limit << 20));
        assert_eq!(tight, [true, false, true, false, true, false]);
    }

    fn limit_of(groups: &str, mounts: &str, files: &[(&str, &str)]) -> u64 {
        let root = TempDir::new("cgroup");
        let meminfo = "MemTotal:       8 kB\nMemFree: 1 kB";
        let proc = [("proc/self/cgroup", groups), ("proc/self/mountinfo", mounts), ("proc/meminfo", meminfo)];
        for (path, text) in proc.iter().chain(files) {
            std::fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
            std::fs::write(root.join(path), format!("{text}\n")).unwrap();
        }
        limit_under(&root).unwrap()
    }

    #[test]
    fn the_smallest_limit_of_a_group_and_its_ancestors_applies() {
        let files = [
            ("memory.max", "1"),
            ("cg/memory.max", "900"),
            ("cg/a/memory.max", "500"),
            ("cg/a/b/memory.max", "max"),
            ("cg/a/b/memory.high", "700"),
            ("cg/a/c:d/memory.high", "300"),
        ];
        for (group, expected) in [("/", 900), ("/a/b", 500), ("/a/c:d", 300), ("/../x", MACHINE_BYTES)] {
            assert_eq!(limit_of(&format!("1:cpu:/a\n0::{group}"), V2, &files), expected, "{group}");
        }
    }

    #[test]
    fn version_1_is_found_under_the_root_of_its_mount() {
        let mounts = format!(
            "{V2}37 36 0:33 / /cpu rw - cgroup cgroup rw,cpu\n\
             40 36 0:36 /pod\\134x2d1 /v\\0401 rw - cgroup cgroup rw,blkio,memory"
        );
        let files = [
            ("cpu/memory.limit_in_bytes", "1"),
            ("v 1/memory.limit_in_bytes", "9223372036854771712"),
            ("v 1/a/memory.limit_in_bytes", "600"),
        ];
        for (group, expected) in
            [(r"/pod\x2d1/a/b", 600), (r"/pod\x2d1", MACHINE_BYTES), ("/a", MACHINE_BYTES)]
        {
            assert_eq!(
                limit_of(&format!("4:blkio,memory:{group}\n0::/"), &mounts, &files),
                expected,
                "{group}"
            );
        }
    }

    #[test]
    fn the_limit_of_a_hidden_parent_applies() {
        let mount = "40 36 0:36 /ecs/task/container /cg rw - cgroup cgroup rw,memory";
        let files = [
            ("cg/memory.limit_in_bytes", "9223372036854771712"),
            ("cg/memory.stat", "rss 1\nhierarchical_memory_limit 400\nhierarchical_memsw_limit 2"),
        ];
        assert_eq!(limit_of("4:memory:/ecs/task/container", mount, &files), 400);
    }

    #[test]
    fn missing_and_malformed_files_are_ignored() {
        assert_eq!(limit_of("x\n0::/", "x\n - \n1 - cgroup2 a b", &[]), MACHINE_BYTES);
        assert_eq!(size_field("MemFree: 1 kB\n", "MemTotal:"), None);
        assert_eq!(limit_under(&TempDir::new("cgroup")), None);
    }
}
