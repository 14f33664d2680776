//! Undoes the entries since the last publication when one of them meets a damaged page.
//!
//! The store discards its batch, and the state in memory that decides the outcome of entries is restored: leases, auth
//! and alarms. Other effects, such as issuing a token, may safely happen twice. Raft cannot undo a conf change, so one
//! is published at once.

use trilith_engine::{Change, StoreError};
use trilith_raft::{Body, Committed};
use trilith_state::apply::ApplyError;
use trilith_state::apply::alarm::Alarms;
use trilith_state::apply::auth::{Auth, AuthStatus};
use trilith_state::apply::command::Command;
use trilith_state::lease::SavedLease;

use super::Applier;
use crate::core::machine::proposer::Proposer;
use crate::core::machine::replica::Replica;
use crate::error::Fatal;

/// The entries that are applied but not published, and what they have changed in memory.
#[derive(Debug, Default)]
pub(super) struct Batch {
    entries: Vec<Committed>,
    data_bytes: usize,
    /// The changes that watchers get when the batch is published.
    pub(super) changes: Vec<Change>,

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
    pub(super) fn clear(&mut self) {
        self.entries.clear();
        self.leases.clear();
        (self.data_bytes, self.auth, self.alarms) = (0, None, None);
    }
}

impl Applier {
    /// Saves the state in memory that a command is about to change.
    pub(super) fn save_for_rollback(&mut self, replica: &Replica, command: &Command) {
        let batch = &mut self.batch;
        batch.auth.get_or_insert(replica.auth.switch());
        match command {
            Command::LeaseGrant(grant) => batch.leases.push(replica.shared.lessor().save(grant.id)),
            Command::LeaseRevoke(revoke) => batch.leases.push(replica.shared.lessor().save(revoke.id)),
            Command::Alarm(_) if batch.alarms.is_none() => batch.alarms = Some(replica.alarms.clone()),
            _ => {}
        }
    }

    /// Handles an entry that has failed. If it has met damage that a peer can repair, it is applied again later. Any
    /// other error stops the member.
    pub(super) fn roll_back_or_fail(
        &mut self,
        replica: &mut Replica,
        proposer: &mut Proposer,
        failed: Committed,
        error: ApplyError,
    ) -> Result<(), Fatal> {
        if let ApplyError::Store(error) = &error
            && let Some(page) = error.damaged_page()
            && !replica.group.is_sole_member()
        {
            return Ok(self.roll_back(replica, proposer, failed, page)?);
        }
        Err(Fatal::Entry { index: failed.index, term: failed.term, error })
    }

    /// Undoes the batch and the entry that failed at `page`, and puts them back into the queue.
    fn roll_back(
        &mut self,
        replica: &mut Replica,
        proposer: &mut Proposer,
        failed: Committed,
        page: u64,
    ) -> Result<(), StoreError> {
        trilith_failpoint::plant!("bugSkipDamagedEntry", self.skip_batch(replica, &failed));
        replica.store.rollback()?;
        let last_undone = self.batch.last_index();
        let Batch { mut entries, leases, auth, alarms, .. } = std::mem::take(&mut self.batch);

        // Newest first, so that a lease which the batch changed twice ends in its oldest state.
        leases.into_iter().rev().for_each(|saved| replica.shared.lessor().reset(saved));
        if let Some(switch) = auth {
            replica.auth = Auth::new(switch);
        }
        if let Some(alarms) = alarms {
            replica.alarms = alarms;
        }

        self.stall.begin(replica.now, failed.index, page, last_undone, &mut proposer.responses);
        entries.push(failed);
        self.queue.put_back(entries);
        replica.maintenance.suspect_damage();
        Ok(())
    }

    /// The planted bug of [`Applier::roll_back`].
    fn skip_batch(&mut self, replica: &mut Replica, failed: &Committed) -> Result<(), StoreError> {
        replica.store.rollback()?;
        self.batch.clear();
        replica.store.set_applied(failed.index, failed.term);
        Ok(())
    }
}
