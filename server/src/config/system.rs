//! Flags for socket options, timeouts between members, and the number of threads.

use std::time::Duration;

use trilith_process::memory;

use super::flags::{Flags, Note};

/// etcd raises shorter timeouts of peer connections to this one.
const PEER_TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// Up to this many cores, one thread does everything: handing requests to another would cost more than it gains.
const SINGLE_THREAD_CORES_MAX: usize = 3;
/// The default has at most one I/O thread for this much memory, because the allocator keeps pages for each.
const MEMORY_BYTES_PER_THREAD: u64 = 64 << 20;

/// Socket options and timeouts between members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct System {
    /// `--socket-reuse-port`: other processes that set the same option may listen on the same ports.
    /// `--socket-reuse-address` has no field: like every listener in Go, ours always set SO_REUSEADDR.
    pub reuse_port: bool,
    /// `--raft-read-timeout`: time without data from a peer after which the connection is closed.
    pub peer_read_timeout: Duration,
    /// `--raft-write-timeout`: time for which a peer may accept no data before the connection is closed.
    pub peer_write_timeout: Duration,
}

impl System {
    pub(super) fn read(flags: &mut Flags) -> System {
        System {
            reuse_port: flags.bool("socket-reuse-port"),
            peer_read_timeout: peer_timeout(flags, "raft-read-timeout"),
            peer_write_timeout: peer_timeout(flags, "raft-write-timeout"),
        }
    }
}

fn peer_timeout(flags: &mut Flags, name: &'static str) -> Duration {
    let timeout = flags.duration(name);
    if timeout < PEER_TIMEOUT_MIN {
        flags.notes.push(Note::Raised { name, to: "5s" });
    }
    timeout.max(PEER_TIMEOUT_MIN)
}

/// Resolves --trilith-io-threads, where 0 selects the default.
pub(super) fn io_threads(flags: &Flags) -> Result<usize, String> {
    // The smaller of the affinity mask and the CPU quotas of the process's cgroup and its ancestors, version 1 or 2.
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    Ok(match flags.uint("trilith-io-threads")? {
        0 => default_io_threads(cores, memory::limit().unwrap_or(u64::MAX)),
        threads => threads,
    })
}

/// Three quarters of the cores. The rest is for the core, the peers and background work.
fn default_io_threads(cores: usize, memory_bytes: u64) -> usize {
    if cores <= SINGLE_THREAD_CORES_MAX {
        return 1;
    }
    let affordable = usize::try_from(memory_bytes / MEMORY_BYTES_PER_THREAD).unwrap_or(usize::MAX);
    (cores * 3 / 4).min(affordable).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_follow_the_cores_as_far_as_the_memory_allows() {
        let threads = [1, 2, 3, 4, 5, 8, 16, 64].map(|cores| default_io_threads(cores, 8 << 30));
        assert_eq!(threads, [1, 1, 1, 3, 3, 6, 12, 48]);
        assert_eq!([32, 127, 256, 1024].map(|mib| default_io_threads(64, mib << 20)), [1, 1, 4, 16]);
    }
}
