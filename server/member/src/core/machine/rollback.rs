//! Undoes the entries since the last publication when one of them meets a damaged page.
//!
//! The store discards its batch, and the state in memory that decides the outcome of entries is restored: leases, auth
//! and alarms. Other effects, such as issuing a token, may safely happen twice. Raft cannot undo a conf change, so one
//! is published at once.

use trilith_engine::StoreError;
use trilith_raft::Committed;

use super::Core;
use crate::apply::alarm::Alarms;
use crate::apply::auth::{Auth, AuthStatus};
use crate::apply::command::Command;
use crate::core::damage::Stall;
use crate::lease::SavedLease;

/// The entries that are applied but not published, and what they have changed in memory.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) entries: Vec<Committed>,
    leases: Vec<SavedLease>,
    auth: Option<AuthStatus>,
    alarms: Option<Alarms>,
}

impl Core {
    /// Saves the state in memory that a command is about to change.
    pub(super) fn save_for_rollback(&mut self, command: &Command) {
        let batch = &mut self.batch;
        batch.auth.get_or_insert(self.state.auth.switch());
        match command {
            Command::LeaseGrant(grant) => batch.leases.push(self.shared.lessor().save(grant.id)),
            Command::LeaseRevoke(revoke) => batch.leases.push(self.shared.lessor().save(revoke.id)),
            Command::Alarm(_) if batch.alarms.is_none() => batch.alarms = Some(self.state.alarms.clone()),
            _ => {}
        }
    }

    /// Records that all entries up to `index` are published.
    pub(super) fn end_batch(&mut self, index: u64) {
        self.batch.entries.clear();
        self.batch.leases.clear();
        (self.batch.auth, self.batch.alarms) = (None, None);
        let Some(stall) = &mut self.stall else { return };
        if index >= stall.answered_index {
            self.answers.append(&mut stall.answers);
            self.stall.take_if(|stall| index >= stall.index);
        }
    }

    /// Undoes the batch and the entry that failed at `page`, and puts them back into the queue.
    pub(super) fn roll_back(&mut self, failed: Committed, page: Option<u64>) -> Result<(), StoreError> {
        trilith_failpoint::plant!("bugSkipDamagedEntry", self.skip_batch(&failed));
        self.store.rollback()?;
        self.state.unpublished.clear();
        let Batch { mut entries, leases, auth, alarms } = std::mem::take(&mut self.batch);
        leases.into_iter().rev().for_each(|saved| self.shared.lessor().reset(saved));
        if let Some(switch) = auth {
            self.state.auth = Auth::new(switch);
        }
        if let Some(alarms) = alarms {
            self.state.alarms = alarms;
        }
        let stall = self.stall.get_or_insert_with(|| Stall { since: self.now, ..Stall::default() });
        (stall.index, stall.awaited_page) = (failed.index, page.filter(|_| entries.is_empty()));
        if let Some(last) = entries.last() {
            stall.answered_index = stall.answered_index.max(last.index);
            stall.answers.append(&mut self.answers);
        }
        entries.push(failed);
        self.apply_queue.put_back(entries);
        self.upkeep.suspect_damage();
        Ok(())
    }

    /// The planted bug of [`Core::roll_back`].
    fn skip_batch(&mut self, failed: &Committed) -> Result<(), StoreError> {
        self.store.rollback()?;
        self.store.set_applied(failed.index, failed.term);
        Ok(())
    }
}
