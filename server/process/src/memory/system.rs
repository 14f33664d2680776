//! Reads from /proc and the control groups how much memory the process uses, and how much it may use.

use std::fs::read_to_string;
use std::path::{Component, Path, PathBuf};
use std::sync::LazyLock;

/// The process's group in one mounted hierarchy that can limit memory.
struct Group {
    /// The mount point.
    top: PathBuf,
    /// The group's directory, relative to `top`.
    path: PathBuf,
    is_version_1: bool,
}

/// The resident set in bytes. None if /proc does not tell.
pub fn resident() -> Option<u64> {
    size_field(&read_to_string("/proc/self/status").ok()?, "VmRSS:")
}

/// The machine's memory or the smallest limit of the process's control groups, in bytes. None if /proc does not tell.
pub fn limit() -> Option<u64> {
    limit_under(Path::new("/"))
}

/// The memory that the kernel cannot reclaim: the process's anonymous pages, and its group's socket buffers.
pub(super) fn unreclaimable() -> Option<u64> {
    static GROUPS: LazyLock<Vec<Group>> = LazyLock::new(|| groups(Path::new("/")));
    Some(size_field(&read_to_string("/proc/self/status").ok()?, "RssAnon:")? + socket_bytes(&GROUPS))
}

/// Only version 2 has this figure. Version 1 does not count socket buffers against the limit.
fn socket_bytes(groups: &[Group]) -> u64 {
    groups.iter().filter(|group| !group.is_version_1).find_map(|group| group.stat("sock ")).unwrap_or(0)
}

fn limit_under(root: &Path) -> Option<u64> {
    let machine = size_field(&read_lossy(root, "proc/meminfo"), "MemTotal:");
    groups(root).iter().filter_map(Group::limit).chain(machine).min()
}

fn groups(root: &Path) -> Vec<Group> {
    let (groups, mounts) = (read_lossy(root, "proc/self/cgroup"), read_lossy(root, "proc/self/mountinfo"));
    mounts.lines().filter_map(|mount| Group::find(root, mount, &groups)).collect()
}

/// The path of an unrelated mount need not be UTF-8.
fn read_lossy(root: &Path, path: &str) -> String {
    String::from_utf8_lossy(&std::fs::read(root.join(path)).unwrap_or_default()).into_owned()
}

impl Group {
    /// Finds the group if this line of mountinfo makes it visible.
    fn find(root: &Path, mount: &str, groups: &str) -> Option<Group> {
        let contains = |list: &str, name| list.split(',').any(|item| item == name);
        let (location, file_system) = mount.split_once(" - ")?;
        let mut fields = file_system.split(' ');
        let controller = match (fields.next()?, fields.nth(1)?) {
            ("cgroup2", _) => "",
            ("cgroup", options) if contains(options, "memory") => "memory",
            _ => return None,
        };
        let mut groups = groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        let (_, group) = groups.find(|(controllers, _)| contains(controllers, controller))?;

        let mut paths = location.split(' ').skip(3).map(unescape);
        let (mounted_group, mount_point) = (paths.next()?, paths.next()?);
        let path = Path::new(group).strip_prefix(mounted_group).ok()?.to_owned();
        // The group is outside of the process's cgroup namespace, so the mounted groups are not its ancestors.
        if path.components().any(|part| part == Component::ParentDir) {
            return None;
        }
        let top = root.join(mount_point.trim_start_matches('/'));
        Some(Group { top, path, is_version_1: !controller.is_empty() })
    }

    /// The smallest limit of the group and its ancestors. Version 1 also reports those that are not mounted.
    fn limit(&self) -> Option<u64> {
        let names: &[&str] =
            if self.is_version_1 { &["memory.limit_in_bytes"] } else { &["memory.max", "memory.high"] };
        let directories = self.path.ancestors().map(|path| self.top.join(path));
        let files = directories.flat_map(|directory| names.iter().map(move |name| directory.join(name)));
        // Without a limit, a file is missing, says "max", or has a huge number.
        let limits = files.filter_map(|file| read_to_string(file).ok()?.trim().parse().ok());
        let hidden = self.is_version_1.then(|| self.stat("hierarchical_memory_limit ")).flatten();
        limits.chain(hidden).min()
    }

    fn stat(&self, prefix: &str) -> Option<u64> {
        let stat = read_to_string(self.top.join(&self.path).join("memory.stat")).ok()?;
        stat.lines().find_map(|line| line.strip_prefix(prefix)?.parse().ok())
    }
}

/// Decodes a path in mountinfo.
fn unescape(path: &str) -> String {
    path.replace(r"\040", " ").replace(r"\011", "\t").replace(r"\012", "\n").replace(r"\134", r"\")
}

pub(crate) fn size_field(text: &str, name: &str) -> Option<u64> {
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

    fn system(groups: &str, mounts: &str, files: &[(&str, &str)]) -> TempDir {
        let root = TempDir::new("cgroup");
        let meminfo = "MemTotal:       8 kB\nMemFree: 1 kB";
        let proc = [("proc/self/cgroup", groups), ("proc/self/mountinfo", mounts), ("proc/meminfo", meminfo)];
        for (path, text) in proc.iter().chain(files) {
            std::fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
            std::fs::write(root.join(path), format!("{text}\n")).unwrap();
        }
        root
    }

    fn limit_of(groups: &str, mounts: &str, files: &[(&str, &str)]) -> u64 {
        limit_under(&system(groups, mounts, files)).unwrap()
    }

    #[test]
    fn usage_is_read_in_bytes() {
        assert_eq!(size_field("VmHWM:\t 9 kB\nVmRSS:\t 2 kB\n", "VmRSS:"), Some(2048));
        let files =
            [("cg/memory.stat", "sock 1"), ("cg/a/memory.stat", "anon 2\nsock_throttled 3\nsock 4096")];
        assert_eq!(socket_bytes(&groups(&system("0::/a", V2, &files))), 4096);
        assert!(unreclaimable().unwrap() > 0);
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
