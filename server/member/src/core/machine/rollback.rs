//! Undoes the entries since the last publication when one of them meets a damaged page.
//!
//! The store discards its batch, and the state in memory that decides the outcome of entries is restored: leases, auth
//! and alarms. Other effects, such as issuing a token, may safely happen twice. Raft cannot undo a conf change, so one
//! is published at once.

use trilith_engine::StoreError;
use trilith_raft::{Body, Committed};
use trilith_state::apply::ApplyError;
use trilith_state::apply::alarm::Alarms;
use trilith_state::apply::auth::{Auth, AuthStatus};
use trilith_state::apply::command::Command;
use trilith_state::lease::SavedLease;

use super::Core;
use crate::error::Fatal;

/// The entries that are applied but not published, and what they have changed in memory.
#[derive(Debug, Default)]
pub(super) struct Batch {
    entries: Vec<Committed>,
    data_bytes: usize,

    // The state before the batch.
    leases: Vec<SavedLease>,
    auth: Option<AuthStatus>,
    alarms: Option<Alarms>,
}

impl Batch {
    pub(super) fn push(&mut self, entry: Committed) {
        if let Body::Normal(data) = &entry.body {
            self.data_bytes += data.len();
        }
        self.entries.push(entry);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn last_index(&self) -> Option<u64> {
        self.entries.last().map(|entry| entry.index)
    }

    pub(super) fn data_bytes(&self) -> usize {
        self.data_bytes
    }

    /// Empties the batch, and keeps its buffers.
    fn clear(&mut self) {
        self.entries.clear();
        self.leases.clear();
        (self.data_bytes, self.auth, self.alarms) = (0, None, None);
    }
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
        self.batch.clear();
        self.damage.entries_published(index, &mut self.responses);
    }

    /// Handles an entry that has failed. If it has met damage that a peer can repair, it is applied again later. Any
    /// other error stops the member.
    pub(super) fn roll_back_or_fail(&mut self, failed: Committed, error: ApplyError) -> Result<(), Fatal> {
        if let ApplyError::Store(error) = &error
            && let Some(page) = error.damaged_page()
            && !self.group.is_sole_member()
        {
            return Ok(self.roll_back(failed, page)?);
        }
        Err(Fatal::Entry { index: failed.index, term: failed.term, error })
    }

    /// Undoes the batch and the entry that failed at `page`, and puts them back into the queue.
    fn roll_back(&mut self, failed: Committed, page: u64) -> Result<(), StoreError> {
        trilith_failpoint::plant!("bugSkipDamagedEntry", self.skip_batch(&failed));
        self.store.rollback()?;
        self.state.unpublished.clear();
        let last_undone = self.batch.last_index();
        let Batch { mut entries, leases, auth, alarms, .. } = std::mem::take(&mut self.batch);

        // Newest first, so that a lease which the batch changed twice ends in its oldest state.
        leases.into_iter().rev().for_each(|saved| self.shared.lessor().reset(saved));
        if let Some(switch) = auth {
            self.state.auth = Auth::new(switch);
        }
        if let Some(alarms) = alarms {
            self.state.alarms = alarms;
        }

        self.damage.stall_at(self.now, failed.index, page, last_undone, &mut self.responses);
        entries.push(failed);
        self.apply_queue.put_back(entries);
        self.upkeep.suspect_damage();
        Ok(())
    }

    /// The planted bug of [`Core::roll_back`].
    fn skip_batch(&mut self, failed: &Committed) -> Result<(), StoreError> {
        self.store.rollback()?;
        self.batch.clear();
        self.store.set_applied(failed.index, failed.term);
        Ok(())
    }
}
