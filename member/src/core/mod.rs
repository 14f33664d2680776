//! The core: raft, the log and the store's writer, stepped by one task; everyone else talks to it through a
//! [`Handle`].
//!
//! ```text
//! handlers --(inbox: proposals, reads)--> Core::step --> raft --> log
//!                                             |
//!                 waiters <-- apply, publish, hub <-- committed entries
//! ```
//!
//! [`Core`] is a machine without a clock, a thread or a runtime: `step(now)` does what can be done without
//! waiting. The embedding drives it. The core shares two things with the rest: queues, and the published root with
//! the facts beside it.

mod access;
mod alarm;
mod followers;
pub(crate) mod install;
mod latency;
mod leadership;
mod lease_call;
mod machine;
mod observations;
pub(crate) mod peers;
pub(crate) mod proposals;
mod reads;
pub(crate) mod shared;
mod version;

pub use alarm::OverQuota;
pub use install::{InstallJob, Installed, STORED, stored_snapshot};
pub use lease_call::{LeaseAsked, Left};
pub use machine::Core;
pub use peers::{Membership, Outgoing};
pub use shared::{Facts, Handle, Overflow, PeerEvent};
