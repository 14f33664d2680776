//! Both sides of `/raft/snapshot`, with which a leader replaces the store of a member that is too far behind.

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
