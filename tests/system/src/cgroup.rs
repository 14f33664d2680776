//! A limit on memory, processor time or disk writes for a server, with cgroup v1 or v2.
//!
//! The cgroup is a child of the harness's own, so all limits of the harness still apply. No other cgroup is changed.

use std::fs;
use std::path::{Path, PathBuf};

use crate::{Result, host};

/// The period of a CPU quota in microseconds, as in Kubernetes.
const CPU_PERIOD_MICROS: u64 = 100_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Version {
    V1,
    V2,
}

/// A cgroup with one limit. It is removed when the value is dropped, so its processes must end first.
#[derive(Debug)]
pub struct Cgroup {
    dir: PathBuf,
    version: Version,
}

impl Cgroup {
    /// Creates an empty cgroup without swap. The limit includes the page cache. The harness's cgroups need different
    /// names.
    pub fn memory(name: &str, limit_bytes: u64) -> Result<Cgroup> {
        Cgroup::new("memory", name)?.limit_memory(limit_bytes)
    }

    /// Creates an empty cgroup that may use this many processors. The harness's cgroups need different names.
    pub fn cpu(name: &str, processors: f64) -> Result<Cgroup> {
        let (cgroup, quota) = (Cgroup::new("cpu", name)?, (processors * CPU_PERIOD_MICROS as f64) as u64);
        match cgroup.version {
            Version::V1 => {
                cgroup.set("cpu.cfs_period_us", CPU_PERIOD_MICROS)?;
                cgroup.set("cpu.cfs_quota_us", quota)?;
            }
            Version::V2 => cgroup.set("cpu.max", format!("{quota} {CPU_PERIOD_MICROS}"))?,
        }
        Ok(cgroup)
    }

    /// Creates an empty cgroup that may send this many writes a second to a whole disk, named as `MAJOR:MINOR`.
    ///
    /// cgroup v1 counts direct writes and those of a sync, but not the kernel's background writeback.
    pub fn disk_writes(name: &str, disk: &str, per_second: u64) -> Result<Cgroup> {
        Cgroup::new("blkio", name)?.limit_writes(disk, per_second)
    }

    fn limit_writes(self, disk: &str, per_second: u64) -> Result<Cgroup> {
        match self.version {
            Version::V1 => self.set("blkio.throttle.write_iops_device", format!("{disk} {per_second}"))?,
            Version::V2 => self.set("io.max", format!("{disk} wiops={per_second}"))?,
        }
        Ok(self)
    }

    fn new(controller: &str, name: &str) -> Result<Cgroup> {
        let cgroups = read(Path::new("/proc/self/cgroup"))?;
        let mounts = read(Path::new("/proc/self/mountinfo"))?;
        let (parent, version) = locate(controller, &cgroups, &mounts).ok_or_else(|| {
            format!(
                "cannot limit {controller}: the cgroup of this process is not mounted; mount /sys/fs/cgroup"
            )
        })?;
        Cgroup::below(&parent, version, controller, name)
    }

    fn below(parent: &Path, version: Version, controller: &str, name: &str) -> Result<Cgroup> {
        let controller = if (version, controller) == (Version::V2, "blkio") { "io" } else { controller };
        let control = parent.join("cgroup.subtree_control");
        if version == Version::V2 && !read(&control)?.split_whitespace().any(|name| name == controller) {
            return Err(format!(
                "cannot limit {controller}: {} does not delegate that controller; run in the root cgroup, \
                 the only one that cgroup v2 allows to both hold processes and delegate it",
                control.display()
            )
            .into());
        }
        let dir = parent.join(format!("trilith-bench-{}-{name}", std::process::id()));
        fs::create_dir(&dir).map_err(|e| {
            format!("cannot create the cgroup {}: {e}; run with write access to its parent", dir.display())
        })?;
        Ok(Cgroup { dir, version })
    }

    fn limit_memory(self, limit_bytes: u64) -> Result<Cgroup> {
        let (limit, swap) = match self.version {
            Version::V1 => ("memory.limit_in_bytes", "memory.swappiness"),
            Version::V2 => ("memory.max", "memory.swap.max"),
        };
        self.set(limit, limit_bytes)?;
        if self.dir.join(swap).exists() {
            self.set(swap, 0)?;
        }
        Ok(self)
    }

    fn set(&self, name: &str, value: impl ToString) -> Result<()> {
        let path = self.dir.join(name);
        fs::write(&path, value.to_string()).map_err(|e| format!("cannot set {}: {e}", path.display()).into())
    }

    /// Moves a running process into the cgroup.
    pub fn add(&self, pid: u32) -> Result<()> {
        self.set("cgroup.procs", pid)
    }

    /// A command prefix that enters the cgroup before exec, so that the server sees its limit at startup.
    pub fn command_prefix(&self) -> Vec<String> {
        let procs = self.dir.join("cgroup.procs").display().to_string();
        vec!["sh".into(), "-c".into(), r#"echo $$ > "$0" && exec "$@""#.into(), procs]
    }

    /// Whether the kernel has killed a process of the cgroup for lack of memory.
    pub fn oom_killed(&self) -> Result<bool> {
        let name = match self.version {
            Version::V1 => "memory.oom_control",
            Version::V2 => "memory.events",
        };
        Ok(host::field(&read(&self.dir.join(name))?, "oom_kill ") > 0)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.dir) {
            eprintln!("cannot remove the cgroup {}: {error}; remove it with rmdir", self.dir.display());
        }
    }
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).map_err(|e| format!("{}: {e}", path.display()).into())
}

/// Finds a process's cgroup for a controller from its files `cgroup` and `mountinfo` in /proc.
fn locate(controller: &str, cgroups: &str, mounts: &str) -> Option<(PathBuf, Version)> {
    let has_controller = |list: &str| list.split(',').any(|name| name == controller);
    let entries = || cgroups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let (path, version) = match entries().find(|(controllers, _)| has_controller(controllers)) {
        Some((_, path)) => (path, Version::V1),
        None => (entries().find(|(controllers, _)| controllers.is_empty())?.1, Version::V2),
    };
    mounts.lines().find_map(|line| {
        let (mount, source) = line.split_once(" - ")?;
        let matches = match version {
            Version::V1 => source.starts_with("cgroup ") && has_controller(source.rsplit(' ').next()?),
            Version::V2 => source.starts_with("cgroup2 "),
        };
        let mut words = mount.split(' ').skip(3);
        let (root, point) = (words.next()?, words.next()?);
        let relative = Path::new(path).strip_prefix(root).ok()?;
        matches.then(|| (Path::new(point).join(relative), version))
    })
}

#[cfg(test)]
mod tests {
    use trilith_testkit::TempDir;

    use super::*;

    #[test]
    fn the_cgroup_is_found_below_the_mount_of_its_hierarchy() {
        let mounts = "1 0 0:1 / /cg/cpu rw - cgroup cgroup rw,cpu\n\
                      2 0 0:2 / /cg/unified rw shared:4 - cgroup2 cgroup2 rw\n\
                      3 0 0:3 /pod /cg/memory rw - cgroup cgroup rw,memory\n";
        assert_eq!(
            locate("memory", "0::/b\n4:memory:/pod/a\n", mounts),
            Some(("/cg/memory/a".into(), Version::V1))
        );
        assert_eq!(
            locate("memory", "1:cpu:/a\n0::/b\n", mounts),
            Some(("/cg/unified/b".into(), Version::V2))
        );
        assert_eq!(locate("memory", "4:memory:/other\n", mounts), None);
    }

    #[test]
    fn v2_needs_a_delegated_controller() {
        let parent = TempDir::new("cgroup");
        fs::write(parent.join("cgroup.subtree_control"), "cpu\n").unwrap();
        let error = Cgroup::below(&parent, Version::V2, "memory", "a").unwrap_err();
        assert!(error.to_string().contains("does not delegate"), "{error}");

        fs::write(parent.join("cgroup.subtree_control"), "cpu memory\n").unwrap();
        let cgroup = Cgroup::below(&parent, Version::V2, "memory", "a").unwrap().limit_memory(4096).unwrap();
        assert_eq!(read(&cgroup.dir.join("memory.max")).unwrap(), "4096");
        fs::write(cgroup.dir.join("memory.events"), "oom 2\noom_kill 1\n").unwrap();
        assert!(cgroup.oom_killed().unwrap());

        fs::write(parent.join("cgroup.subtree_control"), "io\n").unwrap();
        let cgroup = Cgroup::below(&parent, Version::V2, "blkio", "b").unwrap();
        let cgroup = cgroup.limit_writes("8:0", 500).unwrap();
        assert_eq!(read(&cgroup.dir.join("io.max")).unwrap(), "8:0 wiops=500");
    }
}
