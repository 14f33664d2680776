//! Flags for socket options and timeouts between members.

use std::time::Duration;

use super::flags::{Flags, Note};

/// etcd raises shorter timeouts of peer connections to this one.
const PEER_TIMEOUT_MIN: Duration = Duration::from_secs(5);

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
