//! Why a piece of an archive cannot be used.

use std::fmt::Display;
use std::io;

use crate::encryption::DecryptError;

/// A base or segment cannot be used. `name` is its path in the archive.
#[allow(missing_docs)]
#[derive(Debug, thiserror::Error)]
pub enum PieceError {
    /// The target does not have it.
    #[error("{name} is missing")]
    Missing { name: String },
    /// Its content is wrong.
    #[error("{name} is damaged: {problem}")]
    Damaged { name: String, problem: String },
    /// A newer release wrote it.
    #[error("{name} has format {version}, which needs a newer release of Trilith")]
    Unsupported { name: String, version: u32 },
    /// It is encrypted, and no key fits.
    #[error("{name} cannot be decrypted: {cause}")]
    Locked { name: String, cause: DecryptError },
    /// The target failed. Another attempt may succeed.
    #[error("cannot read {name}: {source}")]
    Unreadable { name: String, source: io::Error },
}

impl PieceError {
    pub(crate) fn damaged(name: impl Display, problem: impl Display) -> PieceError {
        PieceError::Damaged { name: name.to_string(), problem: problem.to_string() }
    }

    pub(crate) fn from_target(name: &str, source: io::Error) -> PieceError {
        match DecryptError::of(&source) {
            Some(DecryptError::Damaged(problem)) => PieceError::damaged(name, problem),
            Some(cause) => PieceError::Locked { name: name.to_owned(), cause: cause.clone() },
            None if source.kind() == io::ErrorKind::NotFound => PieceError::Missing { name: name.to_owned() },
            None => PieceError::Unreadable { name: name.to_owned(), source },
        }
    }
}
