//! Starts a member: opens or creates its log and store, takes over a data directory of etcd, or forces a new cluster.

pub(crate) mod boot;
mod force_new;
mod old_members;
mod takeover;
