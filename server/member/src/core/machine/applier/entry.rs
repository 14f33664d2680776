//! Applies one committed entry to the store, and passes its outcome to the proposer.
//!
//! An entry that fails, or turns out to be long, leaves its proposal pending, because it is applied again later.
//!
//! Every member decides from its own store and --max-learners whether a conf change is valid.

use std::time::Duration;

use bytes::Bytes;
use trilith_engine::Store;
use trilith_proto::etcdserverpb::EmptyResponse;
use trilith_proto::raftpb::ConfChange;
use trilith_raft::{Body, Committed};
use trilith_rpc::response::Response;
use trilith_rpc::status::Status;
use trilith_state::apply::command::{self, Command};
use trilith_state::apply::conf_change::conf_change;
use trilith_state::apply::deferred::Deferred;
use trilith_state::apply::range::Budget;
use trilith_state::apply::{self, Applied, ApplyError, Context, members};

use super::Applier;
use super::long_entry::LongRequest;
use crate::core::latency::AppliedEntry;
use crate::core::machine::proposer::Proposer;
use crate::core::machine::replica::Replica;
use crate::core::proposals::{Timing, Waiter};
use crate::maintenance::pressure::needs_space;

/// How far [`Applier::apply_entry`] got with an entry.
pub(super) enum EntryResult {
    /// The entry is applied, and its outcome is routed.
    Done,
    /// The entry is applied. Its response is built from the root that publishes it.
    Deferred(Box<Deferred>, Waiter),
    /// Nothing has changed: it is a long entry, which a job applies.
    Long,
    /// Nothing has changed: it needs space that the store is about to free.
    AwaitsRoom,
}

impl Applier {
    pub(super) fn apply_entry(
        &mut self,
        replica: &mut Replica,
        proposer: &mut Proposer,
        entry: &Committed,
    ) -> Result<EntryResult, ApplyError> {
        let (applied, _) = replica.store.applied();
        if entry.index != applied + 1 {
            return Err(ApplyError::Invariant(format!(
                "gap in the log: the last applied entry is {applied}"
            )));
        }

        match &entry.body {
            Body::Normal(data) if is_noop(replica, data) => Ok(EntryResult::Done),
            Body::Normal(data) => self.apply_request(replica, proposer, data, entry),
            Body::ConfChange(change) => {
                apply_conf_change(replica, proposer, change).map(|()| EntryResult::Done)
            }
        }
    }

    /// Decides whether the next entry must wait for space, and pauses the applier if so.
    fn awaits_room(&mut self, replica: &Replica, command: &Command, bytes: usize) -> bool {
        self.awaited_room_bytes = (replica.is_making_room(bytes) && needs_space(command)).then_some(bytes);
        self.awaited_room_bytes.is_some()
    }

    fn apply_request(
        &mut self,
        replica: &mut Replica,
        proposer: &mut Proposer,
        data: &Bytes,
        entry: &Committed,
    ) -> Result<EntryResult, ApplyError> {
        trilith_failpoint::hit("beforeApplyOneEntryNormal");
        replica.maintenance.checkpoints.entry_applied(data.len());
        let request = command::decode(data.clone())?;
        let Some(command) = request.command else { return Ok(EntryResult::Done) };
        if self.awaits_room(replica, &command, data.len()) {
            return Ok(EntryResult::AwaitsRoom);
        }
        self.save_for_rollback(replica, &command);

        let (waiter, timing) = proposer.proposals.take(request.id).unzip();
        let mut context = Context {
            quota: replica.enforced_quota().with_earlier_size(self.size_samples.earlier()),
            header: replica.shared.header(0, entry.term),
            now: replica.now,
            index: entry.index,
            identity: request.identity,
            // The response is built only if a client of this member still waits for it.
            needs_response: waiter.as_ref().is_some_and(Waiter::wants_response),
            lessor: &replica.shared.lessor,
            alarms: &mut replica.alarms,
            auth: &mut replica.auth,
            logins: &replica.shared.logins,
            persist_lease_checkpoints: replica.config.lease_checkpoint_persist,
            metrics: &replica.shared.metrics,
            changes: &mut self.batch.changes,
            work: Budget::of(replica.config.long_entry_bytes),
        };

        let kind = command.kind();
        let compacts = matches!(command, Command::Compaction(_));
        let sets_version = matches!(command, Command::ClusterVersionSet(_) | Command::DowngradeInfoSet(_));

        let response_budget = proposer.responses.budget();
        let outcome = execute(&mut replica.store, command, waiter.is_some(), response_budget, &mut context);
        self.work_in_step += replica.config.long_entry_bytes - context.work.left();

        // The reload may meet damage too, so it counts as a part of the entry.
        let outcome = outcome.and_then(|outcome| {
            if sets_version {
                replica.version.reload(replica.now, replica.store.view())?;
            }
            Ok(outcome)
        });

        // An entry that is applied again later needs its waiter back.
        let outcome = match outcome {
            Ok(Applied::Long(write)) => {
                proposer.proposals.put_back(request.id, waiter.zip(timing));
                self.long_entry.wait_for_fork(LongRequest { id: request.id, kind }, write);
                return Ok(EntryResult::Long);
            }
            Ok(outcome) => outcome,
            Err(error) => {
                proposer.proposals.put_back(request.id, waiter.zip(timing));
                return Err(error);
            }
        };
        if compacts {
            schedule_compaction(replica);
        }

        let took = self.latency.entry_applied();
        self.report_latency(replica, timing, (request.id, entry.index), took, false);
        replica.observe_entry(kind, data, took, &outcome);

        match (outcome, waiter) {
            (Applied::Deferred(deferred), Some(waiter)) => {
                return Ok(EntryResult::Deferred(deferred, waiter));
            }
            (outcome, waiter) => proposer.route_outcome(replica, outcome, waiter),
        }
        Ok(EntryResult::Done)
    }

    /// Reports where the time of this member's own proposal went, if it was slow.
    pub(super) fn report_latency(
        &self,
        replica: &Replica,
        timing: Option<Timing>,
        (id, index): (u64, u64),
        took: Duration,
        is_long: bool,
    ) {
        if let Some(timing) = timing {
            let applied =
                AppliedEntry { id, index, revision: replica.store.view().revision(), took, is_long };
            self.latency.report(&replica.shared.activity, replica.now, timing, applied);
        }
    }
}

/// Starts the background deletion of the revisions that an entry has just compacted.
fn schedule_compaction(replica: &mut Replica) {
    trilith_failpoint::hit("compactAfterCommitScheduledCompact");
    replica.maintenance.compactor.request_scan();
}

/// Whether this is the empty entry with which a leader begins its term.
fn is_noop(replica: &Replica, data: &[u8]) -> bool {
    trilith_failpoint::plant!(
        "bugSkipOnReplay",
        data.is_empty() || !replica.leadership.has_ever_seen_leader()
    );
    data.is_empty()
}

fn apply_conf_change(
    replica: &mut Replica,
    proposer: &mut Proposer,
    change: &ConfChange,
) -> Result<(), ApplyError> {
    trilith_failpoint::hit("beforeApplyOneConfChange");
    let outcome = conf_change(&mut replica.store, change, replica.config.max_learners)?;

    // Raft cannot roll back, so any damage must show before it sees the change. This write loads the page.
    members::put_conf_state(&mut replica.store, &replica.group.conf_state)?;
    if outcome.is_ok() {
        replica.reload_membership()?;
        replica.maintenance.checkpoints.members_changed();
    }

    replica.group.conf_state = replica.node.apply_conf_change(change_for_raft(change, &outcome));
    members::put_conf_state(&mut replica.store, &replica.group.conf_state)
        .map_err(|error| ApplyError::Invariant(format!("cannot store raft's new configuration: {error}")))?;

    if let Some((waiter, _)) = change.id.and_then(|id| proposer.proposals.take(id)) {
        proposer.complete(replica, waiter, outcome.map(|()| Response::of(&EmptyResponse {})));
    }
    Ok(())
}

/// Raft must see a rejected conf change too, as an empty one.
fn change_for_raft<'c>(change: &'c ConfChange, outcome: &Result<(), Status>) -> Option<&'c ConfChange> {
    trilith_failpoint::plant!("bugLoseConfChange", None);
    outcome.is_ok().then_some(change)
}

fn execute(
    store: &mut Store,
    command: Command,
    has_waiter: bool,
    response_budget: Budget,
    context: &mut Context<'_>,
) -> Result<Applied, ApplyError> {
    trilith_failpoint::plant!(
        "bugApplyTwice",
        execute_twice_without_waiter(store, command, has_waiter, context)
    );
    if let Command::Compaction(_) = command {
        trilith_failpoint::hit("compactBeforeCommitScheduledCompact");
    }
    apply::apply_within(store, command, response_budget, context)
}

/// The planted bug of [`execute`].
fn execute_twice_without_waiter(
    store: &mut Store,
    command: Command,
    has_waiter: bool,
    context: &mut Context<'_>,
) -> Result<Applied, ApplyError> {
    let outcome = apply::apply(store, command.clone(), context)?;
    if !has_waiter {
        apply::apply(store, command, context)?;
    }
    Ok(outcome)
}
