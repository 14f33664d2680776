//! Decides how a member starts: whether it founds a cluster, joins one, resumes, repairs, waits or refuses.
//!
//! A start gathers facts, decides and acts:
//!
//! 1. [`Flags`] says what the operator has asked for.
//! 2. [`inspect`] finds what the directories hold.
//! 3. The caller asks the other members, and collects their [`Answer`]s in [`Peers`].
//! 4. [`decide`] maps these facts to a [`Case`] and its [`Action`]. It does no I/O.
//!
//! The server, the simulator and the tools share this code. `docs/starting.md` lists the cases for operators.
//!
//! # Invariants
//!
//! - A member with entries never founds a cluster, and never gives up its id.
//! - An empty member never founds a cluster if a peer knows an earlier start of it, or was restored.
//! - An empty member takes the id of a voter that has started only if its vote cannot lose a surviving entry.
//! - With etcd's flags, a member starts wherever etcd does, unless its data differs or data could be lost.

mod evidence;
mod flags;
mod initial_cluster;
mod local;
mod peers;
mod table;
#[cfg(test)]
mod tests;

pub use flags::{Flags, Mode};
pub use initial_cluster::Resolved;
pub use local::{Inspection, Local, forget_id, has_files, inspect, is_unreached, record_lost_log};
pub use peers::{Answer, PeerView, Peers};
pub use table::{Action, Case, Decision, Joining, decide};
