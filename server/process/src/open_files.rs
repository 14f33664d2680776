//! The limit of open files, which also bounds the number of connections.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The soft limit; `None` if there is none.
pub fn limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Raises the soft limit to the hard limit, as Go does in every program.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    // If the limit stays, the ports accept fewer connections.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}
