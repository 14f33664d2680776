//! Bounds the entries that raft must keep in memory, because they are not yet applied or not yet durable here.
//!
//! They pile up behind a slow or paused applier, behind a log that hangs or is full, and at a leader that cannot
//! commit. A member at its bound acknowledges entries only as fast as it applies and logs them, and the quorum may
//! need it. So the bound grows with the memory.

use std::sync::atomic::Ordering::Relaxed;

use trilith_proto::raftpb::{Message, MessageType};

use super::replica::Replica;

/// The entries may take the memory budget divided by this.
const BUDGET_DIVISOR: usize = 2;
/// They may always take this many times the log's tail. That exceeds the writes that members have in flight.
const TAILS_MIN: usize = 4;
/// A restart needs this much more for an entry than raft does later.
const RESTART_BYTES_PER_ENTRY: usize = 128;

fn is_full(replica: &Replica) -> bool {
    let config = &replica.config;
    let bytes_max = (config.memory_budget / BUDGET_DIVISOR).max(TAILS_MIN * config.raft_tail_bytes);
    let status = replica.node.status();
    let restart_bytes = status.last.saturating_sub(status.applied) as usize * RESTART_BYTES_PER_ENTRY;
    replica.node.held_bytes() + restart_bytes > bytes_max || replica.awaits_space()
}

/// Shows the handles whether this member is at its bound.
pub(super) fn publish_state(replica: &Replica) {
    replica.shared.is_at_entry_bound.store(is_full(replica), Relaxed);
}

/// Whether proposals must wait until there are fewer entries, or a checkpoint has freed memory.
pub(super) fn delays_proposals(replica: &mut Replica) -> bool {
    replica.stalls_writes() || is_full(replica)
}

/// Returns the part of a peer's message for which there is memory. The leader sends the other entries again.
pub(super) fn admit(replica: &mut Replica, mut message: Message) -> Option<Message> {
    if !lacks_memory_for(replica, &message) {
        return Some(message);
    }

    // The commit of this member's entries may depend on an acknowledgement that was lost. Without new entries, the
    // append repeats it. Otherwise silence is better, because an etcd leader answers it with the same entries at once.
    let status = replica.node.status();
    message.entries.retain(|entry| entry.index() <= status.last);
    (status.commit < status.last && message.index() <= status.last).then_some(message)
}

fn lacks_memory_for(replica: &mut Replica, message: &Message) -> bool {
    if message.r#type() != MessageType::MsgApp || message.entries.is_empty() {
        return false;
    }
    replica.stalls_writes() || (is_full(replica) && can_shrink_without(replica, message))
}

/// Entries that only wait for their commit may need this append: a new leader commits them with one of its own term.
fn can_shrink_without(replica: &Replica, append: &Message) -> bool {
    let status = replica.node.status();
    status.applied < status.commit
        || status.persisted < status.last
        || replica.node.last_term() == append.term()
}
