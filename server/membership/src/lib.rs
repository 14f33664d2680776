//! Adds and replaces members through a cluster's client API, for `--trilith-join` and `etcdctl member replace`.
//!
//! A caller works in rounds. It reads the members through a quorum, has [`Cluster::plan`] order the remaining steps,
//! and takes the first. Nothing outlasts the process, so it may be interrupted and repeated at any point, and a step
//! whose outcome is unknown does no harm. The members may run Trilith or etcd.
//!
//! Invariants:
//! - A member loses its vote only when its successor has one, or after [`SILENT_ELECTION_TIMEOUTS`] without contact.
//! - Silence counts only while every round confirms it. Contact, missing evidence or a lost quorum restarts the wait.
//! - Only a member of this cluster that knows a leader can report that another one is silent.
//! - A new member begins as a learner, and is promoted only after it has started.
#![forbid(unsafe_code)]

mod client;
mod cluster;
mod contact;
mod faults;
mod metrics;
mod plan;
pub mod poll;

pub use client::{Client, Obstacle};
pub use cluster::Cluster;
pub use contact::Contact;
pub use faults::FAULT_DELAY;
pub use plan::{Plan, SILENT_ELECTION_TIMEOUTS, Step};
