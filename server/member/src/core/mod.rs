//! The core owns raft, the log and the store's writer. One task steps it; all others use a [`Handle`].
//!
//! ```text
//! handlers --(inbox: proposals, reads)--> Core::step --> raft --> log
//!                                             |
//!                 waiters <-- apply, publish, hub <-- committed entries
//! ```
//!
//! [`Core`] has no clock, thread or runtime: `step(now)` does whatever is possible without waiting. The modules form
//! three layers:
//!
//! - `machine` is `Core` and its four parts. It connects the components, and alone determines the order of effects.
//! - Components such as `proposals`, `reads` and `leadership` each own one piece of state. None of them sees `Core`.
//! - `handle`, `shared`, `inbox`, `relay`, `member_status` and `entry_feed` are the boundary to other tasks.

mod alarm;
mod announced;
mod apply_queue;
mod entry_feed;
mod followers;
mod forwarded;
mod group;
mod handle;
mod in_flight;
mod inbox;
mod latency;
mod leadership;
mod leases;
mod machine;
mod marker;
mod member_status;
mod peers;
mod proposals;
mod reads;
mod relay;
mod shared;
mod stall;
mod timer;
mod transfers;
mod version;
mod write_limits;

pub use self::entry_feed::{Entries, EntryFeed, Stamp, WallClock};
pub use self::handle::{Handle, LastCaller, OverQuota, WriteLimit};
pub use self::inbox::QueueFull;
pub use self::leases::{LeaseCall, LeaseTtl, Witness};
pub use self::machine::Core;
pub use self::member_status::MemberStatus;
pub use self::peers::{Membership, Outgoing, PeerEvent};
pub use crate::storage::{RECEIVED_DB_SUFFIX, stored_snapshot};

// Former names.
#[doc(hidden)]
pub use self::{entry_feed::EntryFeed as Tap, member_status::MemberStatus as Facts};
