//! The errors that stop a member.

use trilith_engine::StoreError;
use trilith_raft::RaftError;
use trilith_wal::WalError;

use crate::apply::ApplyError;

/// Why the core stands still for good. The process must end: what was not answered is unknown to its client.
#[derive(Debug, thiserror::Error)]
pub enum Fatal {
    /// The folder does not hold what it should, or the configuration does not fit it.
    #[error("{0}")]
    Boot(String),
    /// The log.
    #[error("log: {0}")]
    Wal(#[from] WalError),
    /// Consensus.
    #[error("raft: {0}")]
    Raft(#[from] RaftError),
    /// The store.
    #[error("store: {0}")]
    Store(#[from] StoreError),
    /// An entry of the log.
    #[error("log entry {index} of term {term}: {error}")]
    Entry {
        /// Raft index.
        index: u64,
        /// Raft term.
        term: u64,
        /// What is wrong with it.
        error: ApplyError,
    },
    /// A wait that cannot fail but did.
    #[error("{what}: {error}")]
    Io {
        /// What was being done.
        what: &'static str,
        /// The operating system's answer.
        error: std::io::Error,
    },
}
