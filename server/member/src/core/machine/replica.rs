//! This member's copy of the replicated state: raft with its log, the store, and the maintenance of both.
//!
//! The other parts of the core all work on the replica, which knows none of them. The state that is derived from the
//! store is as of the last applied entry, and is reloaded when a snapshot replaces the store.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use trilith_engine::{CheckpointDone, Store, StoreError};
use trilith_proto::etcdserverpb::AlarmType;
use trilith_proto::raftpb::{ConfChange, ConfChangeType, Message, MessageType, Snapshot, SnapshotMetadata};
use trilith_raft::{Node, Output};
use trilith_rpc::lasting;
use trilith_rpc::status::{self, Status};
use trilith_state::apply::alarm::Alarms;
use trilith_state::apply::auth::{Auth, ROOT};
use trilith_state::apply::command::{self, Command};
use trilith_state::apply::quota::Quota;
use trilith_state::apply::{self, Applied, members};
use trilith_state::auth::Identity;
use trilith_state::lease::Lessor;

use crate::config::{Config, MemorySizes};
use crate::core::group::Group;
use crate::core::leadership::Leadership;
use crate::core::peers::{Membership, Peers};
use crate::core::shared::{Shared, lock};
use crate::core::version::ClusterVersion;
use crate::error::Fatal;
use crate::maintenance::checkpoints::CheckpointKind;
use crate::maintenance::{Job, Maintenance};
use crate::request_log::slow;
use crate::start::{self, Opened};
use crate::storage;

/// How long a watch response may keep the disk space that puts wait for. They wait three seconds at most.
const WATCH_GRACE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Replica {
    /// The time of the current step.
    pub(super) now: Duration,
    pub(super) config: Config,
    pub(super) shared: Arc<Shared>,

    pub(super) node: Node,
    /// The output of raft's last poll that is not handled yet.
    pub(super) raft_output: Output,
    pub(super) leadership: Leadership,
    pub(super) peers: Peers,

    pub(super) store: Store,
    pub(super) maintenance: Maintenance,

    // Derived from the store.
    pub(super) group: Group,
    pub(super) version: ClusterVersion,
    pub(super) auth: Auth,
    pub(super) alarms: Alarms,
}

impl Replica {
    pub(super) fn open(config: Config) -> Result<Replica, Fatal> {
        let Opened { node, mut store, ids } = start::open(&config)?;
        let mut lessor = match config.lease_checkpoints {
            true => Lessor::with_checkpoints(config.min_lease_ttl()),
            false => Lessor::new(config.min_lease_ttl()),
        };
        load_leases(&store, &mut lessor, &config)?;
        let shared = Arc::new(Shared::new(&config, ids, store.reader(), lessor));
        let auth = Auth::restore(&mut store)?;
        shared.set_auth(auth.switch());

        Ok(Replica {
            now: Duration::ZERO,
            group: Group { own_id: ids.member_id, conf_state: members::conf_state(store.view())? },
            version: ClusterVersion::load(store.view(), config.downgrade_check_interval)?,
            auth,
            alarms: Alarms::restore(store.view())?,
            node,
            raft_output: Output::default(),
            leadership: Leadership::new(&config),
            peers: Peers::default(),
            store,
            maintenance: Maintenance::new(&config),
            shared,
            config,
        })
    }

    pub(super) fn has_leader(&self) -> bool {
        self.node.status().leader != 0
    }

    pub(super) fn update_quota_grace(&mut self) {
        let is_follower = !self.is_leader() && !self.group.is_sole_member();
        self.maintenance.quota_grace.update(&mut self.store, self.config.quota, is_follower);
        self.maintenance.quota_grace.track_alarm(&self.store, self.alarms.is_active(AlarmType::Nospace));
    }

    pub(super) fn enforces_quota(&self) -> bool {
        !self.maintenance.quota_grace.applies(&self.store, self.is_leader())
    }

    pub(super) fn enforced_quota(&self) -> Quota {
        if self.enforces_quota() { self.config.quota } else { Quota::new(-1) }
    }

    pub(super) fn is_leader(&self) -> bool {
        self.node.status().is_leader
    }

    /// Whether an alarm of this member is active.
    pub(super) fn has_own_alarm(&self, alarm: AlarmType) -> bool {
        self.alarms.is_raised_by(self.group.own_id, alarm)
    }

    /// Internal proposals run as root.
    pub(super) fn internal_identity(&self) -> Identity {
        let switch = self.auth.switch();
        if !switch.enabled {
            return Identity::default();
        }
        Identity { user: ROOT.to_owned(), revision: switch.revision }
    }

    /// Whether writes must wait for the running checkpoint. On a full disk the wait might never end, and
    /// would block the deletes and compactions that free space.
    pub(super) fn stalls_writes(&mut self) -> bool {
        self.has_too_much_unwritten() && !self.store.no_space()
    }

    fn has_too_much_unwritten(&mut self) -> bool {
        self.maintenance.memory.stalls_writes(&self.store, &self.maintenance.checkpoints)
    }

    /// Whether committed entries must wait until a checkpoint has freed memory.
    pub(super) fn stalls_apply(&self) -> bool {
        let checkpoints = &self.maintenance.checkpoints;
        if self.store.no_space() {
            // No checkpoint may fit without further deletes and compactions, so they go on for as long as they can.
            return checkpoints.fills_memory_of_restart() || self.lacks_space_and_memory();
        }
        self.maintenance.memory.stalls_apply(&self.store)
            || (checkpoints.is_running() && checkpoints.fills_memory_of_restart())
    }

    /// Whether the disk is full, and the memory for unwritten changes is used up. The member then takes no entries.
    pub(super) fn awaits_space(&self) -> bool {
        self.store.no_space() && self.stalls_apply()
    }

    /// Whether a compaction and shrinking must not change the store now.
    pub(super) fn stalls_slices(&self) -> bool {
        self.store.is_forked() || self.lacks_space_and_memory()
    }

    /// Whether further changes, which no checkpoint can write, would get the process killed.
    fn lacks_space_and_memory(&self) -> bool {
        self.store.no_space() && lasting::is_nearly_exhausted(&self.shared.pools.connections)
    }

    /// Whether committed entries must wait for a checkpoint or shrinking on a full disk. Neither runs during an
    /// installation.
    pub(super) fn awaits_free_pages(&self) -> bool {
        let awaits_shrinking = self.maintenance.entries_await_shrinking(&self.store);
        (self.store.changes_await_checkpoint() || awaits_shrinking)
            && !self.maintenance.installer.blocks_store_jobs()
    }

    /// Whether a snapshot that replaces the damaged store is requested or being built.
    pub(super) fn awaits_store(&self) -> bool {
        self.maintenance.repairer.fetch.is_waiting() || self.maintenance.installer.is_repairing()
    }

    /// Whether a committed put of this size must wait for a compaction, shrinking or a repair.
    pub(super) fn is_making_room(&self, put_bytes: usize) -> bool {
        let awaits_repair = self.maintenance.repairer.has_head_start(self.now) && self.must_hurry_repair();
        awaits_repair || self.maintenance.is_making_room(&self.store, put_bytes)
    }

    /// Whether a repair from peers is about to lose its disk space.
    pub(super) fn must_hurry_repair(&self) -> bool {
        self.maintenance.lacks_room_for_repair(&self.store) && !self.group.is_sole_member()
    }

    /// Whether the rest of the log's space is kept for requests that free space.
    pub(super) fn is_log_in_reserve(&self) -> bool {
        let log = self.node.log();
        let second_segment = log.index_to_retain(log.retained_segments() - 1);
        let can_release = second_segment.is_some_and(|index| index <= self.store.applied().0);
        log.is_in_reserve_for(self.config.max_request_bytes as u64, can_release && !self.store.no_space())
    }

    /// Whether the member needs a snapshot that has not fitted on the disk.
    pub(super) fn lacks_room_for_snapshot(&self) -> bool {
        self.shared.unfit_snapshot.load(Ordering::Relaxed) > self.store.applied().0
    }

    /// Tells the handles whether the disk is full.
    pub(super) fn check_disk_space(&mut self) {
        if self.shared.expects_snapshot.swap(false, Ordering::Relaxed) {
            self.maintenance.reserve.yield_to_snapshot(&self.store);
        }
        self.maintenance.reserve.yield_to_log(self.node.log().missing_second_segment_bytes(), &self.store);
        self.maintenance.reserve.update(self.now, &self.store, &self.config);

        // The failed snapshot's files are gone, so the reserve alone would find space.
        let store_lacks_space = self.lacks_room_for_snapshot() || self.maintenance.reserve.is_reached();
        let log_is_full = self.is_log_in_reserve();
        // As in etcd, a full disk gets space back from a Defragment call. Our own files need not wait for one.
        let is_space_wanted =
            self.maintenance.shrinker.is_awaited() || self.maintenance.reserve.has_yielded() || log_is_full;
        self.store.hold_space_on_full_disk(!is_space_wanted);
        self.maintenance
            .disk
            .update(log_is_full, store_lacks_space, |is_full| self.shared.set_disk_full(is_full));

        let has_spare_space = self.maintenance.reserve.has_spare_space();
        if *self.shared.has_spare_space.borrow() != has_spare_space {
            self.shared.has_spare_space.send_replace(has_spare_space);
        }

        self.shared.limit_large_writes(self.maintenance.reserve.in_flight_bytes_max());
        let readers_block_writes = self.maintenance.reserve.is_pinned(&self.store);
        self.shared.pools.budget().set_readers_block_writes(readers_block_writes);
        if readers_block_writes {
            self.evict_watch_responses(WATCH_GRACE);
        }

        // This comes second: a request that has waited then checks whether the disk is full.
        let delays_puts = self.maintenance.reserve.delays_puts();
        if *self.shared.awaits_space.borrow() != delays_puts {
            self.shared.awaits_space.send_replace(delays_puts);
        }
    }

    /// Ends the readers that pin old pages, without any grace: committed entries need the space.
    pub(super) fn evict_readers(&self) {
        self.shared.pools.budget().evict_readers();
        self.evict_watch_responses(Duration::ZERO);
    }

    fn evict_watch_responses(&self, grace: Duration) {
        if self.shared.hub.release_old_pages(self.now, grace) {
            log::warn!(
                "ended watch responses that have outlasted a compaction: writes need their disk space"
            );
        }
    }

    /// Advances raft's clock, if a tick is due.
    pub(super) fn tick(&mut self) {
        // A member must not become the leader while its store is being replaced.
        if self.maintenance.installer.is_replacing() && !self.node.is_installing_snapshot() {
            return self.leadership.skip_tick(self.now);
        }
        self.leadership.tick_if_due(self.now, &mut self.node, &self.group, &self.shared.metrics);
        self.node.campaign_in_turn();
    }

    /// Updates the gauges, and shows the handles which files entries wait for.
    pub(super) fn publish_samples(&mut self, long_entry_awaits_disk: bool) {
        // A member that takes no entries has none to apply, and still answers reads. Only this shows its stall.
        let awaits_file = self.has_too_much_unwritten() || self.awaits_free_pages() || long_entry_awaits_disk;
        let store_position = if self.awaits_space() {
            // The syncs of failed checkpoints are no progress.
            Some(0)
        } else {
            awaits_file.then(|| self.shared.metrics.store_syncs.get_sample_count())
        };
        *lock(&self.shared.disk_waits) = [self.node.awaited_log_position(), store_position];

        self.shared.charge_leases();
        self.shared.logins.tokens.remove_expired(self.now);
        self.shared.metrics.installing.set(i64::from(self.maintenance.installer.is_replacing()));
        self.shared.metrics.snapshot_size.set(self.store.snapshot_bytes() as i64, self.config.quota.bytes());
    }

    /// Counts an applied entry, and logs it if it was slow.
    pub(super) fn observe_entry(&self, kind: usize, data: &Bytes, took: Duration, outcome: &Applied) {
        let rejected = matches!(outcome, Applied::Done(Err(_)) | Applied::AfterCompaction(Err(_)));
        self.shared.metrics.observe_apply(kind, !rejected, took);
        if took > self.config.slow_apply {
            slow::entry(&self.shared.metrics, took, self.config.slow_apply, data.clone(), outcome);
        }
    }

    /// Adapts to a changed memory limit.
    pub(super) fn resize(&mut self, sizes: MemorySizes) {
        // A store that a snapshot installs later takes its sizes from the configuration.
        self.config.set_memory_sizes(sizes);
        self.store.resize(&storage::store_options(&self.config, &self.config.store_path()));
        self.node.set_tail_bytes(sizes.raft_tail_bytes);
        self.maintenance.memory.set_budget(sizes.memory_budget);
        let memory_limit = self.shared.pools.memory_limit();
        self.maintenance.checkpoints.set_replay_limits(sizes.checkpoint_log_bytes, memory_limit);
    }

    pub(super) fn begin_checkpoint(&mut self, kind: CheckpointKind) {
        let (conf_state, log_bytes) = (&self.group.conf_state, self.node.log_bytes());
        self.maintenance.checkpoints.begin(self.now, kind, &mut self.store, conf_state, log_bytes);
    }

    pub(super) fn release_checkpoint(&mut self) -> Option<Job> {
        self.maintenance.checkpoints.release(&self.node).map(Job::Checkpoint)
    }

    /// Completes a checkpoint, and lets the log release the entries that no restart needs any more.
    pub(super) fn finish_checkpoint(&mut self, done: CheckpointDone) -> Result<(), Fatal> {
        let info = match self.store.finish_checkpoint(done) {
            Err(error) if error.is_no_space() => {
                let is_pinned = self.maintenance.abandon_checkpoint(self.now, &self.store, &error);
                if is_pinned {
                    self.evict_readers();
                }
                self.check_disk_space();
                return Ok(());
            }
            result => result?,
        };

        self.maintenance.disk.store_has_space();
        self.check_disk_space();

        if let Some(conf_state) =
            self.maintenance.checkpoints.completed(self.now, &self.store, self.node.log_bytes())
            && info.applied_index > 0
        {
            // A restart may fall back to the previous checkpoint, and then looks for its last applied entry.
            let mut release = info.previous_applied_index.saturating_sub(1);
            // Followers may still ask for the entries that raft has not truncated.
            if !self.group.is_sole_member() {
                release = release.min(self.maintenance.truncation.truncated_index());
            }

            self.node.checkpointed(info.applied_index, info.applied_term, conf_state, release)?;
            self.maintenance.truncation.log_checkpoint(info.applied_index);
            self.maintenance.log_scrubber.checkpointed(info.previous_applied_index, &mut self.node)?;
        }
        Ok(())
    }

    /// Proposes an entry if a damaged segment of the log cannot be dropped without one.
    pub(super) fn advance_past_damaged_log(&mut self) {
        if self.maintenance.log_scrubber.take_due_proposal(self.now, &self.node) {
            let (id, identity) = (self.shared.next_request_id(), self.internal_identity());
            // A dropped proposal is soon due again.
            let _ = self.node.propose(command::encode(id, identity, &Command::no_op()));
        }
    }

    /// Sends a snapshot to a damaged peer, unless one is on its way. The peer repeats its request until it has one.
    pub(super) fn send_store(&mut self, to: u64, min_index: u64) -> Result<(), Status> {
        if !self.is_leader() {
            return Err(status::NOT_LEADER);
        }
        let repairer = &mut self.maintenance.repairer;
        if repairer.is_failing() || repairer.transfers.has_failed(self.now, to) {
            return Err(Status::internal("the leader cannot send its database at present"));
        }

        let (index, term) = self.store.applied();
        if index >= min_index && repairer.transfers.begin(to) {
            let conf_state = Some(self.group.conf_state.clone());
            let metadata = Some(SnapshotMetadata { index: Some(index), term: Some(term), conf_state });
            self.raft_output.messages.push(Message {
                r#type: Some(MessageType::MsgSnap as i32),
                from: Some(self.group.own_id),
                to: Some(to),
                term: Some(self.node.status().term),
                snapshot: Some(Snapshot { metadata, data: None }),
                ..Message::default()
            });
        }
        Ok(())
    }

    /// Passes raft's snapshots to the transport. If damage prevents that, they count as undelivered.
    pub(super) fn queue_snapshots(&mut self) -> Result<(), Fatal> {
        let messages = &mut self.raft_output.messages;
        match self.peers.queue_snapshots(messages, &self.store, &mut self.maintenance.truncation) {
            Err(error) if error.damaged_page().is_some() => {}
            result => return Ok(result?),
        }

        let failed: Vec<_> =
            messages.extract_if(.., |message| message.r#type() == MessageType::MsgSnap).collect();
        for message in failed {
            self.snapshot_sent(message.to(), false);
        }
        Ok(())
    }

    /// Records the end of a snapshot's transfer.
    pub(super) fn snapshot_sent(&mut self, to: u64, delivered: bool) {
        self.node.report_snapshot(to, delivered);
        self.maintenance.truncation.snapshot_sent(to, delivered, self.now);
        self.maintenance.repairer.transfers.ended(self.now, to);
    }

    /// Switches to the store of the snapshot at `index`.
    pub(super) fn replace_store(&mut self, index: u64, mut store: Store) -> Result<(), Fatal> {
        // Before the root, so that no read of the new root can bypass authentication.
        self.auth = Auth::restore(&mut store)?;
        self.shared.set_auth(self.auth.switch());
        // The skipped entries may have deleted users or changed their passwords.
        self.shared.logins.tokens.clear();

        store.take_over_from(&self.store);
        self.maintenance.installer.retire(std::mem::replace(&mut self.store, store));

        self.reload_from_store()?;
        self.catch_up_conf_state();
        self.node.applied(index);
        Ok(())
    }

    /// Rebuilds the state in memory that is derived from the store.
    fn reload_from_store(&mut self) -> Result<(), Fatal> {
        self.group.conf_state = members::conf_state(self.store.view())?;
        self.alarms = Alarms::restore(self.store.view())?;
        {
            let mut lessor = self.shared.lessor();
            lessor.clear();
            load_leases(&self.store, &mut lessor, &self.config)?;
        }

        self.shared.hub.restore(self.store.view().revision());
        self.maintenance.store_replaced(self.now);
        self.check_disk_space();
        self.version.reload(self.now, self.store.view())?;
        Ok(self.reload_membership()?)
    }

    pub(super) fn reload_membership(&mut self) -> Result<(), StoreError> {
        let view = self.store.view();
        let membership = Membership { members: members::list(view)?, removed: members::removed(view)? };
        self.maintenance.truncation.retain_members(&membership.members);
        self.peers.set_membership(self.now, membership, self.group.own_id);
        Ok(())
    }

    /// Gives raft the conf changes that a new store has. Raft lacks them if it has not installed the store as a
    /// snapshot, or if the snapshot came with an outdated configuration.
    fn catch_up_conf_state(&mut self) {
        let old = self.node.conf_state();
        let new = &self.group.conf_state;
        let voters = new.voters.iter().filter(|id| !old.voters.contains(id));
        let learners = new.learners.iter().filter(|id| !old.learners.contains(id));
        let is_gone = |id: &&u64| !new.voters.contains(id) && !new.learners.contains(id);
        let removed = old.voters.iter().chain(&old.learners).filter(is_gone);

        // Additions come first, because raft cannot remove its last voter.
        let changes = (voters.map(|id| (ConfChangeType::ConfChangeAddNode, id)))
            .chain(learners.map(|id| (ConfChangeType::ConfChangeAddLearnerNode, id)))
            .chain(removed.map(|id| (ConfChangeType::ConfChangeRemoveNode, id)));
        for (kind, &id) in changes {
            let change = ConfChange { r#type: Some(kind as i32), node_id: Some(id), ..ConfChange::default() };
            self.node.apply_conf_change(Some(&change));
        }
    }
}

fn load_leases(store: &Store, lessor: &mut Lessor, config: &Config) -> Result<(), Fatal> {
    apply::restore_leases(store, lessor)
        .map_err(|error| Fatal::Leases { path: config.store_path(), error: Box::new(error) })
}
