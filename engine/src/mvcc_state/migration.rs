//! The progress of adding lengths to the index. `mvcc/migrate.rs` has the algorithm.

use crate::tree::lengths::Lengths;

/// The state of the migration. Nothing of it is durable: the index itself shows what is left.
#[derive(Debug, Default)]
pub(crate) enum Migration {
    #[default]
    ScanDue,
    /// A scan is running. It is outdated if a repair has changed the store since it began.
    Scanning { is_outdated: bool },
    /// The writer has the rest of a scan's result, which is not empty.
    Applying(std::vec::IntoIter<(Vec<u8>, Lengths)>),
    /// The last scan found nothing, or a read failed.
    Idle,
}

impl Migration {
    /// Makes sure that another scan follows.
    pub(crate) fn request_scan(&mut self) {
        match self {
            Migration::Idle => *self = Migration::ScanDue,
            Migration::Scanning { is_outdated } => *is_outdated = true,
            Migration::ScanDue | Migration::Applying(_) => {}
        }
    }

    pub(crate) fn next_entry(&mut self) -> Option<(Vec<u8>, Lengths)> {
        let Migration::Applying(entries) = self else { return None };
        let entry = entries.next().expect("the last entry ends this state");
        if entries.len() == 0 {
            *self = Migration::ScanDue;
        }
        Some(entry)
    }
}

/// Keys of the index and their lengths, for `Store::finish_migration_scan`.
#[derive(Debug)]
pub struct MigrationPiece(pub(crate) Vec<(Vec<u8>, Lengths)>);
