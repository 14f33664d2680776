//! Why a restore fails. Problems of the archive are kept apart from those of the local disk.

use trilith_engine::StoreError;
use trilith_engine::bolt::BoltError;

use crate::error::PieceError;
use crate::name::ChainId;

/// Something wrong with an archive.
#[allow(missing_docs)]
#[derive(Debug, thiserror::Error)]
pub enum Problem {
    /// A listed piece cannot be used.
    #[error(transparent)]
    Piece(#[from] PieceError),
    /// No segment has the entries before the piece `next`.
    #[error("the segments with log entries {first} to {last} are missing, before {next}")]
    Gap { first: u64, last: u64, next: String },
    /// A chain has only segments.
    #[error("the base of {0} is missing, or is still being written")]
    NoBase(ChainId),
    /// Two segments have different entries at one index.
    #[error("{one} and {other} differ at log entry {index}: two copies of the cluster wrote to this chain")]
    Fork { one: String, other: String, index: u64 },
    /// The pieces are intact, but replaying them does not give what the cluster had.
    #[error("{name} does not match the history at log entry {index}: {difference}")]
    Mismatch { name: String, index: u64, difference: String },
}

/// A restore or a verification has failed.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// Pieces are damaged or missing.
    #[error("{}", joined(problems, "\n"))]
    Incomplete {
        /// What is wrong. There is at least one.
        problems: Vec<Problem>,
        /// The newest revision before them that can be restored.
        complete: Option<i64>,
    },
    /// No chain covers the goal.
    #[error("the backup does not cover the requested revision or time")]
    Outside,
    /// Several chains cover the goal.
    #[error("the backup has several histories that match: {}", joined(.0, ", "))]
    Ambiguous(Vec<ChainId>),
    /// The local disk has failed.
    #[error("cannot build the temporary store: {0}")]
    Scratch(#[from] BoltError),
}

impl RestoreError {
    /// The problems of the archive and the newest complete revision. Any other error is passed on.
    pub(super) fn into_problems(self) -> Result<(Vec<Problem>, Option<i64>), RestoreError> {
        match self {
            RestoreError::Incomplete { problems, complete } => Ok((problems, complete)),
            other => Err(other),
        }
    }
}

impl Problem {
    /// The error of a restore that has come as far as the revision `complete`.
    pub(super) fn after(self, complete: Option<i64>) -> RestoreError {
        RestoreError::Incomplete { problems: vec![self], complete }
    }
}

impl From<PieceError> for RestoreError {
    fn from(error: PieceError) -> RestoreError {
        Problem::from(error).after(None)
    }
}

impl From<StoreError> for RestoreError {
    fn from(error: StoreError) -> RestoreError {
        RestoreError::Scratch(error.into())
    }
}

fn joined(items: &[impl ToString], separator: &str) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(separator)
}
