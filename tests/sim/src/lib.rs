//! A deterministic simulator: runs a whole cluster of real members in one thread, and injects faults.
//!
//! The members run the server's own code (raft, log, store, apply, leases, watch, membership). The simulator provides
//! time, network and disks, all derived from a seed, so a seed replays its run exactly.
//!
//! [`World`] has the members, the network and the event queue. Either a test drives it step by step ([`World::new`]
//! and `world/manual.rs`), or it plays a random [`script`] of client requests, faults and operator actions.
//! In both cases [`checker`] checks every step of every member, and every answer.
//!
//! ```text
//! seed -> script -> play: clients, faults, operator -> world: members, network, disks -> checker
//! ```
//!
//! No code here may read a real clock, use randomness that is not derived from the seed, or start a thread.
//! `docs/internals/simulation.md` lists what is simulated and what is not.
#![forbid(unsafe_code)]

pub mod checker;
mod clock;
mod member;
mod minimize;
mod net;
mod random;
mod run;
pub mod script;
mod trace;
mod world;

pub use clock::Clock;
pub use member::{DiskFaults, Member, Process, peer_urls, random_config, small_config};
pub use minimize::minimize;
pub use net::{Net, NetFaults, Transfer};
pub use random::Random;
pub use run::{Case, Report, run, try_run};
pub use script::{Crash, CrashPoint};
pub use trace::Trace;
pub use world::World;
pub use world::archive::{Archive, SimTarget};
pub use world::play::Counts;
