//! Both sides of `/raft/snapshot`, with which a leader replaces the store of a member that is too far behind.
//!
//! A snapshot is the leader's root. A Trilith member that names the same version at `GET /raft/image-version` gets an
//! image: the pages of a new store file, with values still compressed. Any other peer gets a bbolt file.
//!
//! 1. The receiver builds a complete, durable store beside its own. Meanwhile it votes and serves its old state.
//! 2. Only then does it pass the message to raft and respond, because an etcd leader discards the following log 30
//!    seconds after that response.
//! 3. When raft's snapshot marker is durable, the new store is renamed over the old one. A crash before the marker
//!    keeps the old state. After the marker, the next start completes the rename.
//!
//! Readers of the old store keep their roots, and watchers catch up from the new one. The work runs at normal priority
//! and never pauses, because the cluster lacks a member until it ends.

mod receive;
mod send;

use trilith_proto::raftpb::Message;

pub(super) use self::receive::{receive, resume_point};
pub(super) use self::send::{report, send};

/// The snapshot index of a MsgSnap, or 0 if it has none.
fn metadata_index(message: &Message) -> u64 {
    let metadata = message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref());
    metadata.map_or(0, |metadata| metadata.index())
}
