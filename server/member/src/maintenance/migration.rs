//! Paces the migration of the index, which adds value lengths after an upgrade from format 2 or a repair.
//!
//! The engine finds the entries in a background job, and the writer changes them in steps of a fraction of a
//! millisecond. Each step is followed by a pause, so requests are served throughout.

use std::time::Duration;

use trilith_engine::{MigrationPiece, Store, StoreError};

use crate::pace::{Pacer, Urgency};

const ENTRIES_PER_STEP: usize = 192;

#[derive(Debug, Default)]
pub(crate) struct Migrator {
    pacer: Pacer,
    is_migrating: bool,
}

impl Migrator {
    pub(crate) fn finish_scan(&mut self, store: &mut Store, piece: Result<MigrationPiece, StoreError>) {
        let has_succeeded = piece.is_ok();
        store.finish_migration_scan(piece);
        if has_succeeded && store.migration_is_idle() && std::mem::take(&mut self.is_migrating) {
            log::info!("finished adding value lengths to the index");
        }
    }

    /// Migrates some entries if a step is due. Returns whether it did.
    pub(crate) fn step(&mut self, now: Duration, store: &mut Store) -> Result<bool, StoreError> {
        if !self.pacer.is_due(now) || !store.migration_has_work() {
            return Ok(false);
        }
        if !std::mem::replace(&mut self.is_migrating, true) {
            log::info!("adding value lengths to the index in the background");
        }

        store.migrate_step(ENTRIES_PER_STEP)?;
        self.pacer.begin(now);
        Ok(true)
    }

    /// Schedules the next step, if the last slice was one.
    pub(crate) fn end_slice(&mut self, now: Duration, applied: u64) {
        self.pacer.end(now, applied, Urgency::Background);
    }

    pub(super) fn deadline(&self, store: &Store) -> Option<Duration> {
        self.pacer.deadline().filter(|_| store.migration_has_work())
    }
}
