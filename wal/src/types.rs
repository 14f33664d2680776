//! The values that callers exchange with the log: entries to append, tickets, and the result of recovery.

use trilith_proto::{raftpb, walpb};

/// etcdserverpb.Metadata of the log's owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Metadata {
    /// Id of the member.
    pub node_id: u64,
    /// Id of the cluster.
    pub cluster_id: u64,
}

/// An entry to append. The data is borrowed, so it is copied only once, into the log's buffer.
#[derive(Debug, Clone, Copy)]
pub struct EntryRef<'a> {
    /// Normal, or one of the two kinds of conf change.
    pub kind: raftpb::EntryType,
    /// Term of the entry.
    pub term: u64,
    /// Index of the entry.
    pub index: u64,
    /// The payload. An empty one is omitted from the record, as etcd does for a leader's first entry.
    pub data: &'a [u8],
}

/// The state recovered when a log is opened.
#[derive(Debug, Default)]
pub struct Replay {
    /// The log's owner.
    pub metadata: Metadata,
    /// The newest hard state; all zeros if none was written.
    pub hard_state: raftpb::HardState,
    /// The index that `entries` follow: the requested one, or that of a snapshot installed later. In that case its
    /// marker is in `snapshots`.
    pub after: u64,
    /// (first index, term) for each term of the entries up to `after` that can be read back. Empty if there are no
    /// such entries, or they do not reach `after`.
    pub earlier: Vec<(u64, u64)>,
    /// Consecutive entries from `after + 1` on.
    pub entries: Vec<raftpb::Entry>,
    /// All snapshot markers in the replayed segments, in order. Segments that hold only entries up to the requested
    /// index are not replayed.
    pub snapshots: Vec<walpb::Snapshot>,
    /// Index of the last entry or snapshot marker, even if it is not above `after`; 0 for an empty log.
    pub last_index: u64,
}

impl Replay {
    /// The term of a replayed entry.
    pub fn term_of(&self, index: u64) -> Option<u64> {
        self.entries.iter().find(|entry| entry.index() == index).map(raftpb::Entry::term)
    }
}

/// The sequence number of a batch. Batches are acknowledged in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Ticket(pub u64);
