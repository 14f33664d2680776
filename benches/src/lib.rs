//! Shared code of `compare` and `probe`, which measure servers from outside. [`trilith_system`] starts the servers.
#![forbid(unsafe_code)]

pub mod compaction;
pub mod go_clients;
pub mod kubernetes;
pub mod snapshots;
pub mod stats;
pub mod target;
pub mod zones;

pub use trilith_system::{
    Error, Result, agreement, block_on, cgroup, client, cluster, cluster_load, eventually, host, http, idle,
    latency, load, member, namespaces, on_own_thread, run_tool,
};
pub use trilith_testkit::links as proxy;
