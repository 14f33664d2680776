//! Consensus: raft-rs on top of the write-ahead log.
//!
//! A [`Node`] is one member's raft state machine. Its *owner*, the code that drives it, feeds in proposals, ticks and
//! messages from peers. [`Node::poll`] returns committed entries, read indexes and outgoing messages.
//!
//! A node never waits for the disk or the network, has no thread or clock, and knows nothing about keys. The interface
//! uses etcd's `raftpb` messages; raft-rs's types never leave this crate.
#![forbid(unsafe_code)]

mod error;
mod flow;
mod history;
mod inbound;
mod logger;
mod node;
mod start;
mod storage;
mod transcode;
mod types;
mod write_log;

pub use error::RaftError;
pub use node::{AppliedEntries, Node};
pub use start::check_replay;
pub use types::{Body, Committed, Config, FOUNDING_TERM, Fetch, Output, Status};
pub use write_log::Log;
