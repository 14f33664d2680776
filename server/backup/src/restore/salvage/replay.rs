//! Applies log entries to a store with losses.
//!
//! An entry is applied only if its outcome depends on nothing that is lost. Otherwise every key that it could have
//! changed is lost too, and later revision numbers may differ from the original ones.

use std::collections::BTreeSet;

use prost::Message;
use trilith_engine::salvage::Gaps;
use trilith_engine::salvage::KeyState::{Known, Renumbered, Unknown, ValueLost};
use trilith_engine::{KeyRange, Maintenance, Store, StoreError, TreeId};
use trilith_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::leasepb::Lease;
use trilith_state::apply::ApplyError;
use trilith_state::apply::auth::{self, Auth};
use trilith_state::apply::command::{self, Command, Request};
use trilith_state::apply::range::key_range;
use trilith_state::auth::Identity;

use super::key_states::{ALL_KEYS, KeyStates};
use super::log::Operations;
use super::{Losses, REPLACED_LEASE_TTL_SECONDS, Salvaged, UnprovenKeys};
use crate::piece::{Entry, Settings};
use crate::restore::machine::Machine;

/// Those of a member with default flags. They affect only the TTL of leases.
pub(super) const SETTINGS: Settings = Settings { min_lease_ttl: 2, persist_lease_checkpoints: false };
const USERS_AND_ROLES: [TreeId; 2] = [TreeId::AuthUsers, TreeId::AuthRoles];
/// The lost keys that one revision removes from the store.
const DELETES_PER_REVISION: usize = 1000;

pub(super) struct Replay {
    pub(super) machine: Machine,
    pub(super) losses: Losses,
    keys: KeyStates,
    /// Whether the store may differ from the original one in any way.
    has_losses: bool,
    /// Once a lease may have been revoked unnoticed: those that were granted since.
    fresh_leases: Option<BTreeSet<i64>>,
}

impl Replay {
    pub(super) fn new(mut store: Store, mut keys: KeyStates, gaps: Gaps) -> Result<Replay, StoreError> {
        // Authentication cannot have been enabled without the user root.
        let may_have_root =
            gaps.trees.contains(&TreeId::AuthUsers) || auth::user(store.view(), auth::ROOT)?.is_some();
        if gaps.trees.contains(&TreeId::Auth) && may_have_root {
            set_auth(&mut store, true)?;
        }
        // A key in a lost range may be outdated, so it does not prove that its lease exists.
        let has_new_leases = gaps.trees.contains(&TreeId::Lease) && replace_lost_leases(&mut store)?;
        let fresh_leases = (has_new_leases && !gaps.ranges.is_empty()).then(BTreeSet::new);

        keys.ranges = gaps.ranges;
        let has_losses = gaps.has_lost_history || !gaps.trees.is_empty();
        let losses = Losses { history: gaps.has_lost_history, trees: gaps.trees, ..Losses::default() };
        Ok(Replay { machine: Machine::of(store)?, losses, keys, has_losses, fresh_leases })
    }

    pub(super) fn index(&self) -> u64 {
        self.machine.store.applied().0
    }

    pub(super) fn revision(&self) -> i64 {
        self.machine.store.view().revision()
    }

    /// Records that anything may have happened after the current index, and this revision.
    pub(super) fn lose_track(&mut self, revision: i64) {
        self.losses.unproven_after = self.losses.unproven_after.or(Some((self.index(), revision)));
        (self.has_losses, self.fresh_leases) = (true, Some(BTreeSet::new()));
    }

    /// Skips the lost entries up to `last`, or an unknown number at the end.
    pub(super) fn skip(&mut self, last: Option<u64>) {
        self.lose_track(self.revision());
        self.losses.entries.push((self.index().saturating_add(1), last));
        self.machine.store.set_applied(last.unwrap_or(self.index()), self.machine.store.applied().1);
    }

    fn is_blind(&self) -> bool {
        self.losses.unproven_after.is_some()
    }

    fn lacks(&self, trees: &[TreeId]) -> bool {
        trees.iter().any(|tree| self.losses.trees.contains(tree))
    }

    /// Records that the revisions after this one may differ from the original ones.
    fn renumber(&mut self, after: i64) {
        self.losses.renumbered_after.get_or_insert(after);
        self.losses.history = true;
    }

    pub(super) fn apply(&mut self, entry: Entry) -> Result<(), ApplyError> {
        let request =
            (self.has_losses && !entry.data.is_empty()).then(|| command::decode(entry.data.clone()));
        let Some(Request { identity, command: Some(command), .. }) = request.transpose()? else {
            return self.machine.apply(entry, SETTINGS).map(drop);
        };

        let (operations, before) = (Operations::of(&command), self.revision());
        if self.is_permission_unknown(&command, &operations, &identity)?
            || self.reads_lost_data(&operations)?
        {
            self.machine.store.set_applied(entry.index, entry.term);
            return Ok(self.lose_targets(&command, &operations)?);
        }
        match self.machine.apply(entry, SETTINGS)? {
            true => self.record_changes(&command, &operations, before)?,
            // A lost entry may have lifted the reason for the refusal.
            false if self.is_blind() => self.lose_targets(&command, &operations)?,
            // The revocation of a lost lease may have deleted unknown keys.
            false if matches!(command, Command::LeaseRevoke(_)) && self.lacks(&[TreeId::Lease]) => {
                self.record_changes(&command, &operations, before)?;
            }
            false => {}
        }
        Ok(())
    }

    fn is_permission_unknown(
        &mut self,
        command: &Command,
        operations: &Operations,
        identity: &Identity,
    ) -> Result<bool, StoreError> {
        let is_enabled = self.machine.auth.switch().enabled;
        let lacks_auth = self.lacks(&USERS_AND_ROLES) || is_enabled && self.lacks(&[TreeId::Auth]);
        if changes_auth(command) {
            return Ok(lacks_auth || self.is_blind());
        }

        let revokes = matches!(command, Command::LeaseRevoke(_));
        if self.lacks(&[TreeId::Alarm]) || is_enabled && lacks_auth {
            return Ok(revokes || !operations.ops.is_empty());
        }
        // To use a lease, a user needs the permission for all of its keys.
        let attaches = operations.ops.iter().any(|op| matches!(op, Op::RequestPut(put) if put.lease != 0));
        Ok(is_enabled
            && (revokes || attaches)
            && self.keys.has_unknown(ALL_KEYS, Unknown)?
            && self.machine.auth.guard(self.machine.store.view(), identity)?.admin().is_err())
    }

    fn reads_lost_data(&self, operations: &Operations) -> Result<bool, StoreError> {
        let is_lost = |range, also| self.keys.has_unknown(range, also).map(|found| found || self.is_blind());
        let mut found = false;
        for compare in &operations.compares {
            let also = match (CompareTarget::try_from(compare.target), &compare.target_union) {
                (Ok(CompareTarget::Value), _) => ValueLost,
                // A comparison with 0 only asks whether the key exists.
                (Ok(CompareTarget::Lease), _)
                | (_, None | Some(TargetUnion::Version(0) | TargetUnion::CreateRevision(0)))
                | (_, Some(TargetUnion::ModRevision(0))) => Unknown,
                _ => Renumbered,
            };
            found |= is_lost(key_range(&compare.key, &compare.range_end), also)?;
        }

        for op in &operations.ops {
            found |= match op {
                Op::RequestPut(put) => {
                    put.ignore_value && is_lost(key_range(&put.key, b""), ValueLost)?
                        || put.ignore_lease && is_lost(key_range(&put.key, b""), Unknown)?
                        || put.lease != 0 && self.is_lease_unknown(put.lease)?
                }
                // A compacted or future revision fails the whole transaction.
                Op::RequestRange(range) => {
                    range.revision != 0 && (self.is_blind() || self.losses.renumbered_after.is_some())
                }
                _ => false,
            };
        }
        Ok(found)
    }

    fn is_lease_unknown(&self, id: i64) -> Result<bool, StoreError> {
        Ok(match &self.fresh_leases {
            Some(fresh) => !fresh.contains(&id),
            None => {
                self.lacks(&[TreeId::Lease])
                    && self.machine.store.view().get(TreeId::Lease, &id.to_be_bytes())?.is_none()
            }
        })
    }

    /// Gives up everything that a command with an unknown outcome could have changed.
    fn lose_targets(&mut self, command: &Command, operations: &Operations) -> Result<(), StoreError> {
        if changes_auth(command) {
            // Keeping them could revive a deleted user or a revoked permission.
            USERS_AND_ROLES.into_iter().try_for_each(|tree| self.machine.store.clear(tree))?;
            self.losses.trees.retain(|tree| !USERS_AND_ROLES.contains(tree));
            self.losses.trees.extend(USERS_AND_ROLES);
            if let Command::AuthEnable(_) = command {
                set_auth(&mut self.machine.store, true)?;
                self.machine.auth = Auth::restore(&mut self.machine.store)?;
            }
            return Ok(());
        }

        self.renumber(self.revision());
        let view = self.machine.store.view();
        if let Command::LeaseRevoke(revoke) = command {
            self.fresh_leases.get_or_insert_default().remove(&revoke.id);
            let mut cursor = view.seek(TreeId::LeaseKey, &revoke.id.to_be_bytes())?;
            while let Some(key) = cursor.key().and_then(|entry| entry.strip_prefix(&revoke.id.to_be_bytes()))
            {
                self.keys.set(key, Unknown)?;
                cursor.next()?;
            }
        }
        operations.ops.iter().try_for_each(|op| match op {
            Op::RequestPut(put) => self.keys.set(&put.key, Unknown),
            Op::RequestDeleteRange(delete) => {
                let mut live = view.keys(key_range(&delete.key, &delete.range_end), 0)?;
                live.try_for_each(|found| self.keys.set(&found?.key, Unknown))
            }
            _ => Ok(()),
        })
    }

    /// Updates the states of the keys that a command has changed since the revision `before`.
    fn record_changes(
        &mut self,
        command: &Command,
        operations: &Operations,
        before: i64,
    ) -> Result<(), StoreError> {
        // Deleting a key makes a revision only if the key exists.
        let deleted = operations.ops.iter().filter_map(|op| match op {
            Op::RequestDeleteRange(delete) => Some(key_range(&delete.key, &delete.range_end)),
            _ => None,
        });
        for range in deleted.chain(matches!(command, Command::LeaseRevoke(_)).then_some(ALL_KEYS)) {
            if self.keys.has_unknown(range, Unknown)? {
                self.renumber(before);
            }
        }
        if self.is_blind() && self.revision() > before {
            self.renumber(before);
        }

        let changes =
            (self.revision() > before).then(|| self.machine.store.view().changes(before + 1, i64::MAX));
        for change in changes.transpose()?.into_iter().flatten() {
            let change = change?;
            let key = key_range(&change.key, b"");
            let state = match command {
                // An unknown key may have left the lease.
                Command::LeaseRevoke(_) if self.keys.has_unknown(key, Unknown)? => Unknown,
                _ if change.deleted => Known,
                _ if self.losses.renumbered_after.is_some() || self.keys.has_unknown(key, Renumbered)? => {
                    Renumbered
                }
                _ => Known,
            };
            self.keys.set(&change.key, state)?;
        }

        match command {
            Command::LeaseGrant(grant) => {
                self.fresh_leases.iter_mut().for_each(|fresh| _ = fresh.insert(grant.id))
            }
            Command::DeleteRange(delete) => {
                while let Some(key) =
                    self.keys.first(key_range(&delete.key, &delete.range_end), &[Unknown])?
                {
                    self.keys.set(&key, Known)?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Removes the lost keys and all placeholders from the store.
    pub(super) fn finish(self, disables_auth: bool, unproven: UnprovenKeys) -> Result<Salvaged, StoreError> {
        let Replay { mut machine, mut losses, keys, .. } = self;
        let store = &mut machine.store;
        let mut unproven_key_count = 0;
        let mut kept_key_count = 0;
        let mut lost = keys.list(&[ValueLost, Unknown]).peekable();
        while lost.peek().is_some() {
            let mut removed = Vec::new();
            for key in lost.by_ref().take(DELETES_PER_REVISION) {
                let key = key?;
                let exists = store.view().keys(key_range(&key, b""), 0)?.remaining()? > 0;
                let is_intact = exists && !keys.has_placeholder(&key)?;
                losses.key_count += 1;
                unproven_key_count += u64::from(is_intact);
                if is_intact && unproven == UnprovenKeys::Keep {
                    kept_key_count += 1;
                } else {
                    removed.push(key);
                }
            }

            let mut txn = store.txn();
            for key in removed {
                txn.delete_range(KeyRange { start: &key, end: None })?;
            }
            txn.end();
            store.checkpoint_if_due()?;
        }
        drop(lost);
        if kept_key_count > 0 {
            // A lost revision may have been the end of their lease.
            replace_lost_leases(store)?;
        }

        assert!(losses.history || losses.key_count == 0, "no older value of a lost key stays readable");
        if losses.history && store.view().revision() > store.view().compact_revision() {
            store.compact(store.view().revision())?;
            store.maintain(Maintenance::Minimal)?;
        }
        if disables_auth {
            set_auth(store, false)?;
        }

        // A restore replaces the other trees.
        losses
            .trees
            .retain(|tree| [TreeId::Auth, TreeId::Lease].contains(tree) || USERS_AND_ROLES.contains(tree));
        losses.ranges.clone_from(&keys.ranges);
        let key_count = store.view().keys(key_range(&[0], &[0]), 0)?.remaining()?;
        Ok(Salvaged {
            root: machine.root()?,
            key_count,
            losses,
            log_damage: Vec::new(),
            unproven_key_count,
            proven_key_count: key_count - kept_key_count,
            keys,
        })
    }
}

fn changes_auth(command: &Command) -> bool {
    matches!(
        command,
        Command::AuthEnable(_)
            | Command::AuthDisable(_)
            | Command::AuthUserAdd(_)
            | Command::AuthUserDelete(_)
            | Command::AuthUserChangePassword(_)
            | Command::AuthUserGrantRole(_)
            | Command::AuthUserRevokeRole(_)
            | Command::AuthRoleAdd(_)
            | Command::AuthRoleDelete(_)
            | Command::AuthRoleGrantPermission(_)
            | Command::AuthRoleRevokePermission(_)
    )
}

fn set_auth(store: &mut Store, is_enabled: bool) -> Result<(), StoreError> {
    store.insert(TreeId::Auth, b"authEnabled", &[u8::from(is_enabled)])
}

/// Gives a record to each lease that has keys, so that they still expire. Returns whether it made any.
pub(super) fn replace_lost_leases(store: &mut Store) -> Result<bool, StoreError> {
    store.publish();
    let (root, mut has_replaced) = (store.reader().root(), false);
    let mut cursor = root.view().seek(TreeId::LeaseKey, b"")?;
    while let Some(id) = cursor.key().and_then(<[u8]>::first_chunk) {
        if store.view().get(TreeId::Lease, id)?.is_none() {
            let lease =
                Lease { id: i64::from_be_bytes(*id), ttl: REPLACED_LEASE_TTL_SECONDS, remaining_ttl: 0 };
            store.insert_blocking(TreeId::Lease, id, &lease.encode_to_vec())?;
            has_replaced = true;
        }
        cursor.next()?;
    }
    Ok(has_replaced)
}
