//! Errors of a raft node, and which of them are fatal.

use trilith_wal::WalError;

/// An error of a node.
///
/// `Dropped` and `Message` affect only one call. All others are fatal: the node must not be used again, and the member
/// stops.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    /// The write-ahead log failed, so its contents are unknown.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// The proposal was dropped because no leader is known or leadership is being transferred.
    #[error("raft proposal dropped")]
    Dropped,
    /// A peer sent an invalid message, which was ignored.
    #[error("raft message of type {kind} from member {from:x} refused: {reason}")]
    Message {
        /// The id of the member that sent the message.
        from: u64,
        /// Its raftpb.MessageType.
        kind: i32,
        /// What is wrong with it.
        reason: String,
    },
    /// This member has lost entries, or a term, that it had acknowledged to the leader.
    #[error(
        "the leader {leader:x} has its acknowledgement of entry {} from term {}, but its log ends with entry {} in \
         term {}",
        acknowledged.0, acknowledged.1, found.0, found.1
    )]
    LostEntries {
        /// The leader's id.
        leader: u64,
        /// An acknowledged index, and the leader's term.
        acknowledged: (u64, u64),
        /// This member's last index and its term.
        found: (u64, u64),
    },
    /// The leader's log contradicts an entry that this member has committed.
    #[error(
        "it has committed entry {} of term {}, but the leader {leader:x} has entry {} of term {}",
        committed.0, committed.1, found.0, found.1
    )]
    Conflict {
        /// The leader's id.
        leader: u64,
        /// Index and term of the leader's entry.
        found: (u64, u64),
        /// Index and term of this member's entry.
        committed: (u64, u64),
    },
    /// The store has applied entries that the log does not have.
    #[error(
        "the store has applied raft entry {applied}, but the write-ahead log ends with entry {last}: \
         entry {} is missing",
        last + 1
    )]
    Missing {
        /// Last index that the store has applied.
        applied: u64,
        /// Last index of the log.
        last: u64,
    },
    /// Entries are missing between the store and the start of the log.
    #[error(
        "the store has applied raft entry {applied}, but the write-ahead log begins with entry {first}: \
         entry {} is missing",
        applied + 1
    )]
    Gap {
        /// Last index that the store has applied.
        applied: u64,
        /// First index of the log.
        first: u64,
    },
    /// Log and store come from different histories.
    #[error("raft entry {index} has term {log} in the write-ahead log, but term {store} in the store")]
    Term {
        /// The last index that the store has applied.
        index: u64,
        /// Its term in the log.
        log: u64,
        /// Its term in the store.
        store: u64,
    },
    /// The log has lost committed entries.
    #[error("the write-ahead log has committed raft entry {commit}, but ends with entry {last}")]
    Commit {
        /// The commit index of its last hard state.
        commit: u64,
        /// Last index of the log.
        last: u64,
    },
    /// The log contains an invalid entry.
    #[error("raft entry {index}: {reason}")]
    Entry {
        /// The raft index of the invalid entry.
        index: u64,
        /// What is wrong with it.
        reason: String,
    },
    /// A configuration that raft cannot start with, or a change that it cannot apply.
    #[error("raft configuration: {0}")]
    Config(String),
}
