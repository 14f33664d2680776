//! Starts a member: opens or creates its log and store, takes over a data directory of etcd, or forces a new cluster.

mod boot;
mod force_new;
mod old_members;
mod takeover;

pub(crate) use boot::{Ids, Opened, open};
