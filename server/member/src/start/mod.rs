//! Starts a member: opens, creates or repairs its files, takes over a data directory of etcd, or forces a new cluster.

mod boot;
mod force_new;
pub mod history;
mod old_members;
pub mod repair;
pub mod restore;
mod stale_members;
mod takeover;
pub mod v2_nodes;

pub(crate) use boot::{Ids, Opened, founder_ids, open};
