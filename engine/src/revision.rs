//! Revisions: the positions in the history of a store.

/// A revision: a point in the history of the store. `main` counts transactions. `sub` numbers the changes within one,
/// from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Hash)]
pub struct Revision {
    /// The number of the transaction, which clients see as the revision.
    pub main: i64,
    /// The position of the change within that transaction.
    pub sub: i64,
}
