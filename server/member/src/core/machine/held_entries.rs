//! Bounds the entries that raft must keep in memory, because they are not yet applied or not yet durable here.
//!
//! They pile up behind a slow or paused applier, behind a log that hangs or is full, and at a leader that cannot
//! commit. A member at its bound acknowledges entries only as fast as it applies and logs them, and the quorum may
//! need it. So the bound grows with the memory.
//!
//! Entries also pile up as changes in a store whose disk is full, if the log has another one.

use trilith_proto::raftpb::{Entry, EntryType, Message, MessageType};
use trilith_state::apply::command;

use super::replica::Replica;
use crate::maintenance::pressure::{needs_space, releases_tombstones};

/// The entries may take the memory budget divided by this.
const BUDGET_DIVISOR: usize = 2;
/// They may always take this many times the log's tail. That exceeds the writes that members have in flight.
const TAILS_MIN: usize = 4;

fn is_full(replica: &Replica) -> bool {
    let config = &replica.config;
    let bytes_max = (config.memory_budget / BUDGET_DIVISOR).max(TAILS_MIN * config.raft_tail_bytes);
    replica.node.held_bytes() > bytes_max
}

/// Whether proposals must wait until there are fewer entries, or a checkpoint has freed memory.
pub(super) fn delays_proposals(replica: &mut Replica) -> bool {
    replica.stalls_writes() || is_full(replica)
}

/// Whether to drop a message because there is no memory for its entries. The leader sends them again.
pub(super) fn must_drop(replica: &mut Replica, message: &Message) -> bool {
    if message.r#type() != MessageType::MsgApp || message.entries.is_empty() {
        return false;
    }
    replica.stalls_writes()
        || (is_full(replica) && can_shrink_without(replica, message))
        || (is_store_stuck(replica) && message.entries.iter().any(|entry| adds_data(replica, entry)))
}

/// Whether changes that no checkpoint can write fill the budget. Deletes and compactions may still end that.
fn is_store_stuck(replica: &Replica) -> bool {
    replica.store.no_space() && replica.store.memory_bytes() >= replica.config.memory_budget
}

/// Whether a member with a full disk would have refused this entry's request.
fn adds_data(replica: &Replica, entry: &Entry) -> bool {
    let data = entry.data.clone().filter(|_| entry.r#type() == EntryType::EntryNormal);
    let command = data.and_then(|data| command::decode(data).ok()?.command);
    command
        .is_some_and(|command| needs_space(&command) && !releases_tombstones(&command, replica.store.view()))
}

/// Entries that only wait for their commit may need this append: a new leader commits them with one of its own term.
fn can_shrink_without(replica: &Replica, append: &Message) -> bool {
    let status = replica.node.status();
    status.applied < status.commit
        || status.persisted < status.last
        || replica.node.last_term() == append.term()
}
