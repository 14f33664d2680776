//! Tests of simulated clusters that are driven step by step. One binary, to save link time.
#![allow(clippy::unwrap_used)]

#[path = "../../../../server/member/tests/shared/etcd_dir.rs"]
mod etcd_dir;
#[path = "../../../../server/member/tests/shared/messages.rs"]
mod messages;

mod auth;
mod backup;
mod conf_changes;
mod encrypted_backup;
mod etcd_bugs;
mod failover;
mod fast_quorum;
mod full_disk;
mod held_entries;
mod history;
mod log_bound;
mod long_entries;
mod lost_writes;
mod members;
mod membership;
mod memory;
mod overload;
mod priority;
mod repair;
mod slow_disk;
mod starts;
mod startup_repair;
mod takeover;
