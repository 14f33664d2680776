//! The values that a node exchanges with its owner: configuration, output, fetch requests and status.

use bytes::Bytes;
use trilith_proto::raftpb;

/// The configuration of a node.
#[derive(Debug, Clone)]
pub struct Config {
    /// Id of this member, not 0.
    pub id: u64,
    /// The election timeout in ticks. Jitter can up to double it.
    pub election_ticks: usize,
    /// Ticks between two heartbeats of a leader; fewer than `election_ticks`.
    pub heartbeat_ticks: usize,
    /// Whether a pre-vote round precedes each election.
    pub pre_vote: bool,
    /// Seeds the election jitter.
    pub seed: u64,
    /// The memory limit for applied entries at the tail of the log, in bytes. It also bounds the entries that
    /// are applied before they are durable here.
    pub tail_bytes: usize,
}

/// A committed entry.
#[derive(Debug, Clone, PartialEq)]
pub struct Committed {
    /// Its index in the log.
    pub index: u64,
    /// The term of the leader that wrote it.
    pub term: u64,
    /// The command or membership change to apply.
    pub body: Body,
}

/// The payload of a committed entry.
#[derive(Debug, Clone, PartialEq)]
pub enum Body {
    /// InternalRaftRequest bytes; empty for a leader's first entry, and for a conf change that raft has replaced.
    Normal(Bytes),
    /// A membership change. The owner accepts or rejects it, and calls `Node::apply_conf_change` in both cases.
    ConfChange(raftpb::ConfChange),
}

/// The results of `Node::poll`. The owner clears and reuses it to avoid allocations.
#[derive(Debug, Default, PartialEq)]
pub struct Output {
    /// Entries to apply, in index order. They are durable on a majority, but maybe not here: see `Node::is_durable`.
    pub committed: Vec<Committed>,
    /// Confirmed reads: the context given to `read_index`, and the index to wait for.
    pub reads: Vec<(u64, u64)>,
    /// Messages for peers, addressed by `to`. A MsgSnap describes the owner's applied state at the time of the call
    /// that produced it. The owner sends that state along with it.
    pub messages: Vec<raftpb::Message>,
    /// An offered snapshot that raft has accepted and whose marker is durable. The owner must install its state and
    /// call `applied` with its index before applying any later entry.
    pub snapshot: Option<raftpb::SnapshotMetadata>,
}

impl Output {
    /// Empties the output and keeps its allocations.
    pub fn clear(&mut self) {
        self.committed.clear();
        self.reads.clear();
        self.messages.clear();
        self.snapshot = None;
    }

    pub(crate) fn count(&self) -> usize {
        self.committed.len() + self.reads.len() + self.messages.len() + usize::from(self.snapshot.is_some())
    }
}

/// The term of the entries with which a founding or a restore begins a log. No leader has this term.
pub const FOUNDING_TERM: u64 = 1;

/// A node's role and log positions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Status {
    /// The current term.
    pub term: u64,
    /// The leader's id, or 0 if none is known.
    pub leader: u64,
    /// Whether this member leads.
    pub is_leader: bool,
    /// Index of the last entry known to be committed.
    pub commit: u64,
    /// Index of the last entry that the owner has applied.
    pub applied: u64,
    /// Index of the last entry that is durable here.
    pub persisted: u64,
    /// Index of the last entry of the log.
    pub last: u64,
}

/// Entries to be read back from the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fetch {
    /// Index of the first entry.
    pub from: u64,
    /// Index after the last entry.
    pub to: u64,
    /// (first index, term) for each term back to `from`. Entries in the log with other terms were overwritten.
    pub terms: Vec<(u64, u64)>,
}
