//! The progress of adding lengths to the index. `mvcc/migrate.rs` has the algorithm.

use crate::tree::lengths::Lengths;

/// The state of the migration. Nothing of it is durable: the index itself shows what is left.
#[derive(Debug, Default)]
pub(crate) struct Migration {
    /// Whether the last scan found nothing, or failed, and no repair has changed the store since it began.
    pub(crate) is_settled: bool,
    pub(crate) is_scanning: bool,
    /// The rest of the last scan's result.
    pub(crate) pending: std::vec::IntoIter<(Vec<u8>, Lengths)>,
}

/// Keys of the index and their lengths, for `Store::finish_migration_scan`.
#[derive(Debug)]
pub struct MigrationPiece(pub(crate) Vec<(Vec<u8>, Lengths)>);
