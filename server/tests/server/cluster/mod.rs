//! Clusters of member processes.

mod addresses;
mod corruption;
mod discovery;
mod discovery_tls;
mod failover;
mod fast_quorum;
mod history;
mod join;
mod lagging;
mod leader_priority;
mod leases;
mod lifecycle;
mod log_lines;
mod member_lists;
mod partition;
mod priority;
mod reconfigure;
mod repair;
mod replace;
mod restore;
mod startup_repair;
mod tls;
