//! The functions that drove the online migration to format 3. Programs may still call them, and find nothing to do.

use crate::error::StoreError;
use crate::store::Store;

/// Never created: [`Store::open`] converts a store completely.
#[derive(Debug)]
pub struct MigrationScan(());

/// The result of a [`MigrationScan`].
#[derive(Debug)]
pub struct MigrationPiece(());

impl MigrationScan {
    /// Does nothing.
    pub fn run(self) -> Result<MigrationPiece, StoreError> {
        Ok(MigrationPiece(()))
    }
}

impl Store {
    /// Always None.
    #[deprecated(note = "opening converts a store; remove the call")]
    pub fn begin_migration_scan(&mut self) -> Option<MigrationScan> {
        None
    }

    /// Does nothing.
    #[deprecated(note = "opening converts a store; remove the call")]
    pub fn finish_migration_scan(&mut self, _piece: Result<MigrationPiece, StoreError>) {}

    /// Always true.
    #[deprecated(note = "opening converts a store; remove the call")]
    pub fn migration_is_idle(&self) -> bool {
        true
    }

    /// Always false.
    #[deprecated(note = "opening converts a store; remove the call")]
    pub fn migration_has_work(&self) -> bool {
        false
    }

    /// Only publishes the store.
    #[deprecated(note = "opening converts a store; remove the call")]
    pub fn migrate_step(&mut self, _entries: usize) -> Result<(), StoreError> {
        self.publish();
        Ok(())
    }
}
