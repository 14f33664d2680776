//! Tests of one member that is stepped by hand on a simulated disk (`harness.rs`). One binary, to save link time.
#![allow(clippy::unwrap_used)]

#[path = "../shared/etcd_dir.rs"]
mod etcd_dir;
mod etcd_snapshots;
#[path = "../shared/import.rs"]
mod import;
#[path = "../shared/messages.rs"]
mod messages;

mod alarms;
mod auth;
mod cold;
mod compaction;
mod crash;
mod damage;
mod downgrade;
mod etcd_bugs;
mod flips;
mod full_disk;
mod full_disk_runbook;
mod harness;
mod history;
mod inspect;
mod instant_start;
mod kv_range;
mod kv_txn;
mod kv_write;
mod large_responses;
mod large_watches;
mod leases;
mod lists;
mod locks;
mod older_stores;
mod quota;
mod relay;
mod restore;
mod shrink;
mod single_member;
mod snapshot;
mod sole_voter;
mod takeover;
