//! Moves a whole store between two members, and resumes after an interruption.
//!
//! A leader pushes its store as a raft snapshot, and a damaged member pulls one for its repair at startup. Both use
//! the same export and the same receiver.
//!
//! A resumed file never mixes two states. The sender keeps the root with which it began, and continues only if the
//! receiver's [`ResumePoint`] matches the export of that root.
//!
//! The receiver keeps a partial file for two minutes, also across a restart, and a leader keeps its root for one. For
//! a repair, the peer keeps its root for 90 seconds. That transfer starts again if either process restarts, or if the
//! peer is an older build.

mod eviction;
mod export;
mod receiver;
mod sender;

use serde::{Deserialize, Serialize};

pub(super) use self::eviction::Eviction;
pub(super) use self::export::{Format, IMAGE_VERSION_PATH, ResumableExport};
pub(super) use self::receiver::{ResumeError, SaveError, StoreReceiver};
pub(super) use self::sender::{StoreBody, StoreSender};

/// A Trilith extension: the database offset at which the body continues. It also tells the other side that this one
/// can resume.
pub(super) const OFFSET_HEADER: &str = "x-trilith-snapshot-offset";

/// The prefix of a database that the receiver already has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ResumePoint {
    /// Length of the prefix.
    pub(super) bytes: u64,
    /// CRC-32C of the prefix.
    pub(super) crc: u32,
}
