//! Statistics of the machine and of processes, from /proc and /sys.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::Result;

/// The unit of CPU times in /proc: 100 ticks per second on all common Linux systems.
const TICKS_PER_SECOND: f64 = 100.0;

/// The resources that a process uses.
#[derive(Debug, Clone, Copy, Default)]
pub struct Usage {
    /// User and system time, in seconds.
    pub cpu_seconds: f64,
    /// Resident memory, in bytes.
    pub rss_bytes: u64,
    /// The most resident memory since the process started, in bytes.
    pub peak_rss_bytes: u64,
    /// Resident memory that is not backed by files, in bytes.
    pub anonymous_bytes: u64,
}

/// Reads the resources that a process uses.
pub fn usage(pid: u32) -> Result<Usage> {
    let read = |name: &str| {
        let path = format!("/proc/{pid}/{name}");
        std::fs::read_to_string(&path).map_err(|e| format!("{path}: {e}"))
    };
    let status = read("status")?;
    Ok(Usage {
        cpu_seconds: cpu_seconds(&read("stat")?),
        rss_bytes: field(&status, "VmRSS:") * 1024,
        peak_rss_bytes: field(&status, "VmHWM:") * 1024,
        anonymous_bytes: field(&status, "RssAnon:") * 1024,
    })
}

/// User and system time of the main thread of a process, in seconds.
pub fn main_thread_cpu_seconds(pid: u32) -> Result<f64> {
    Ok(cpu_seconds(&std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/stat"))?))
}

/// User and system time of the processes' threads, in seconds, summed by thread name without its number. A process's
/// first thread is called `main`. Threads that have ended are missing.
pub fn thread_cpu_seconds(pids: &[u32]) -> Result<BTreeMap<String, f64>> {
    let mut sums = BTreeMap::new();
    for pid in pids {
        for task in std::fs::read_dir(format!("/proc/{pid}/task"))? {
            let task = task?.path();
            let read = |name| std::fs::read_to_string(task.join(name));
            let (Ok(name), Ok(stat)) = (read("comm"), read("stat")) else { continue };
            let name = name.trim_end_matches(|c: char| !c.is_alphabetic());
            let name = if task.ends_with(pid.to_string()) { "main" } else { name };
            *sums.entry(name.to_owned()).or_default() += cpu_seconds(&stat);
        }
    }
    Ok(sums)
}

fn cpu_seconds(stat: &str) -> f64 {
    // The process name in parentheses may contain spaces. User and system time are fields 12 and 13 after it.
    let after = &stat[stat.rfind(')').map_or(0, |at| at + 1)..];
    let ticks = after.split_whitespace().skip(11).take(2).filter_map(|field| field.parse::<f64>().ok());
    ticks.sum::<f64>() / TICKS_PER_SECOND
}

/// The sum over several processes.
pub fn usage_of(pids: &[u32]) -> Result<Usage> {
    let mut sum = Usage::default();
    for pid in pids {
        let one = usage(*pid)?;
        sum.cpu_seconds += one.cpu_seconds;
        sum.rss_bytes += one.rss_bytes;
        sum.peak_rss_bytes += one.peak_rss_bytes;
        sum.anonymous_bytes += one.anonymous_bytes;
    }
    Ok(sum)
}

/// The traffic of a block device.
#[derive(Debug, Clone, Copy)]
pub struct Traffic {
    /// Bytes read.
    pub read: u64,
    /// Bytes written.
    pub written: u64,
}

/// The traffic so far, by all processes, of the device that contains `dir`; 0 if there is no device.
///
/// The count in /proc for a single process is unsuitable: it adds a whole folio of the page cache, up to a megabyte,
/// when a few bytes of it become dirty.
pub fn device_traffic(dir: &Path) -> Result<Traffic> {
    const SECTOR_BYTES: u64 = 512;
    // The positions of "sectors read" and "sectors written" in the statistics of a block device.
    const READ_FIELD: usize = 2;
    const WRITTEN_FIELD: usize = 6;
    let device = std::fs::metadata(dir).map_err(|e| format!("{}: {e}", dir.display()))?.dev();
    // The encoding of device numbers in Linux.
    let major = (device >> 8) & 0xfff | (device >> 32) & !0xfff;
    let minor = device & 0xff | (device >> 12) & 0xff_ff00;
    let path = format!("/sys/dev/block/{major}:{minor}/stat");
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let sectors = |at| text.split_whitespace().nth(at).and_then(|word| word.parse::<u64>().ok()).unwrap_or(0);
    Ok(Traffic { read: sectors(READ_FIELD) * SECTOR_BYTES, written: sectors(WRITTEN_FIELD) * SECTOR_BYTES })
}

/// The number after `name` at the start of a line; 0 if there is none.
pub(crate) fn field(text: &str, name: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
    line.split_whitespace().next().and_then(|word| word.parse().ok()).unwrap_or(0)
}

/// Describes the machine in one line: kernel, CPUs, file system and device of a directory, commit.
pub fn describe(dir: &Path) -> String {
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let cpus = std::thread::available_parallelism().map_or(0, usize::from);
    format!("kernel {}, {cpus} CPUs, {} on {}, commit {}", kernel.trim(), dir.display(), mount(dir), commit())
}

/// The file system, options and device of the mount that contains a directory.
fn mount(dir: &Path) -> String {
    let dir = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    let text = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let mounts = text.lines().filter_map(|line| {
        let mut words = line.split(' ');
        let (device, point) = (words.next()?, words.next()?);
        let (kind, options) = (words.next()?, words.next()?);
        dir.starts_with(point).then(|| (point.len(), format!("{kind} ({options}) {device}")))
    });
    mounts.max_by_key(|(len, _)| *len).map_or_else(|| "an unknown file system".into(), |(_, text)| text)
}

fn commit() -> String {
    let git = |args: &[&str]| {
        let output = std::process::Command::new("git").args(args).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let Some(commit) = git(&["rev-parse", "--short", "HEAD"]) else { return "unknown".into() };
    match git(&["status", "--porcelain", "--untracked-files=no"]) {
        Some(changes) if changes.is_empty() => commit,
        _ => format!("{commit} with changes"),
    }
}
