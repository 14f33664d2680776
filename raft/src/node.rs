//! The raft node: drives raft-rs's ready loop with asynchronous log writes.
//!
//! Raft continues while batches are in flight. Votes and append acknowledgements are sent only when their batch is
//! durable, and only then do the leader's own entries count towards a quorum. A leader's messages are sent at once if
//! its term is durable, and so are a follower's that do not depend on its log.
//!
//! Each committed entry is returned once and in order, possibly before it is durable locally. The node is
//! deterministic: the same calls, seed and log give the same results.
//!
//! After each `poll`, applied <= returned <= committed <= last index. The term and the commit index only grow.

mod catch_up;
mod committed;
mod damaged_log;
mod failover;
mod fast_quorum;
mod forwarded;
mod jitter;
mod lag;
mod lost_entries;
mod probes;
mod reads;
mod unsynced;

use std::collections::VecDeque;
use std::fmt;
use std::os::fd::BorrowedFd;

use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::{Entry, Message, MessageType, SnapshotMetadata};
use raft::{RawNode, ReadOnlyOption, SnapshotStatus, StateRole};
use trilith_proto::{raftpb, walpb};
use trilith_wal::{Replay, Stats, Ticket, Wal, WalError};

use self::committed::ApplyCursor;
pub use self::damaged_log::AppliedEntries;
use self::failover::Failover;
use self::fast_quorum::FastQuorum;
use self::forwarded::DeferredChanges;
use self::jitter::Jitter;
use self::lag::Lag;
use self::reads::DeferredReads;
use crate::error::RaftError;
use crate::flow::{MAX_MESSAGE_BYTES, WINDOW_SLOTS, Windows};
use crate::history::Acknowledged;
use crate::storage::{self, LogStorage};
use crate::types::{Config, Output, Status};
use crate::write_log::Log;
use crate::{logger, start, transcode};

/// One member's raft state machine and its log.
///
/// The owner calls `poll` after each input and whenever the log's descriptor is readable. It then applies the output
/// and calls `applied`.
pub struct Node<L: Log = Wal> {
    raw: RawNode<LogStorage>,
    log: L,
    jitter: Jitter,
    tail_bytes: usize,
    cursor: ApplyCursor,
    windows: Windows,
    /// The followers whose probe has been repeated since the last tick.
    probed: Vec<u64>,
    /// Buffered proposals, which raft receives as one message.
    proposals: Vec<Entry>,
    proposal_bytes: usize,
    deferred_reads: DeferredReads,
    deferred_changes: DeferredChanges,
    in_flight: VecDeque<InFlight>,
    /// The newest batch that must be durable before the next ready counts as persisted.
    barrier: Ticket,
    durable: Ticket,
    campaign_due: bool,
    failover: Failover,
    lag: Lag,
    acknowledged: Acknowledged,
    fast_quorum: FastQuorum,
    /// The oldest batch that is not durable, and for how many ticks it has been the oldest.
    oldest_write: (Ticket, usize),
    /// Ticks since the last retry on a full disk.
    full_ticks: usize,
    pending_snapshot: Option<PendingSnapshot>,
    /// The heartbeats that a leader repeats after it has removed itself.
    last_heartbeats: Vec<Message>,
    /// An error from a method that cannot return one. The next `poll` returns it.
    failed: Option<RaftError>,
}

/// A snapshot that raft has accepted and the owner has not applied yet.
struct PendingSnapshot {
    metadata: raftpb::SnapshotMetadata,
    /// The batch that holds the snapshot marker.
    ticket: Ticket,
    /// Whether `poll` has returned the snapshot to the owner.
    reported: bool,
}

/// A ready that is not durable yet, and the messages that wait for it.
struct InFlight {
    number: u64,
    ticket: Ticket,
    /// The index of its first entry, if it has any.
    first_index: Option<u64>,
    messages: Vec<Message>,
}

impl<L: Log> Node<L> {
    /// Starts a member of a new cluster. Like etcd, it logs a ConfChangeAddNode at term 1 for each peer (id, member
    /// JSON). These entries are durable on return, and `poll` returns them as committed. All peers are voters.
    ///
    /// # Errors
    /// `Config` if the configuration is invalid, `Wal` if the log fails.
    pub fn bootstrap(config: Config, mut log: L, peers: &[(u64, Bytes)]) -> Result<Node<L>, RaftError> {
        let (storage, entries, hard_state) = start::bootstrap(peers)?;
        log.append(entries.iter().map(transcode::entry_ref), Some(&hard_state), true);
        log.flush()?;
        Node::start(&config, log, storage, 0)
    }

    /// Restarts a member. `applied`, `applied_term` and `conf_state` come from the store, and entries up to `applied`
    /// are not returned again. Open the log at `applied` or below. At `applied`, the log itself rejects a tear before
    /// that entry.
    ///
    /// # Errors
    /// `Missing`, `Gap`, `Term`, `Commit` or `Entry` if the log and the store are inconsistent. `Config` if the
    /// configuration is invalid.
    pub fn restart(
        config: Config,
        log: L,
        replay: Replay,
        applied: u64,
        applied_term: u64,
        conf_state: raftpb::ConfState,
    ) -> Result<Node<L>, RaftError> {
        let mut storage = start::restart(replay, applied, applied_term, conf_state)?;
        assert_eq!(storage.term_of(applied), Some(applied_term), "the log contains the store's last entry");
        storage.set_applied(applied);
        storage.trim(applied, config.tail_bytes);
        Node::start(&config, log, storage, applied)
    }

    fn start(config: &Config, log: L, storage: LogStorage, applied: u64) -> Result<Node<L>, RaftError> {
        let raft_config = raft::Config {
            id: config.id,
            election_tick: config.election_ticks,
            heartbeat_tick: config.heartbeat_ticks,
            applied,
            max_size_per_msg: MAX_MESSAGE_BYTES,
            max_inflight_msgs: WINDOW_SLOTS,
            check_quorum: true,
            pre_vote: config.pre_vote,
            min_election_tick: config.election_ticks,
            // raft-rs draws election timeouts from a thread-local generator. With this bound its draws are practically
            // always too large, so `reseed_election_timeout` detects and replaces each one.
            max_election_tick: usize::MAX,
            read_only_option: ReadOnlyOption::Safe,
            ..raft::Config::default()
        };
        let raw = RawNode::new(&raft_config, storage, &logger::logger())
            .map_err(|error| RaftError::Config(error.to_string()))?;

        let mut node = Node {
            cursor: ApplyCursor::new(applied, raw.raft.raft_log.committed, raw.raft.term),
            windows: Windows::default(),
            probed: Vec::new(),
            raw,
            log,
            jitter: Jitter::new(config.seed, config.election_ticks),
            tail_bytes: config.tail_bytes,
            proposals: Vec::new(),
            proposal_bytes: 0,
            deferred_reads: DeferredReads::default(),
            deferred_changes: DeferredChanges::default(),
            in_flight: VecDeque::new(),
            barrier: Ticket::default(),
            durable: Ticket::default(),
            campaign_due: false,
            failover: Failover::default(),
            lag: Lag::default(),
            acknowledged: Acknowledged::default(),
            fast_quorum: FastQuorum::default(),
            oldest_write: (Ticket::default(), 0),
            full_ticks: 0,
            pending_snapshot: None,
            last_heartbeats: Vec::new(),
            failed: None,
        };
        node.reseed_election_timeout();
        Ok(node)
    }

    /// Proposes a normal entry, which the next `poll` appends to the log. A leader change can still lose it, so the
    /// proposer must use a timeout.
    ///
    /// # Errors
    /// `Dropped` if no leader is known.
    pub fn propose(&mut self, data: Bytes) -> Result<(), RaftError> {
        self.buffer_proposal(Entry { data, ..Entry::default() })
    }

    /// Proposes a membership change. Do not call this while `has_pending_conf_change`: raft would replace the change
    /// with an empty entry.
    ///
    /// # Errors
    /// `Dropped` if no leader is known.
    pub fn propose_conf_change(&mut self, change: raftpb::ConfChange) -> Result<(), RaftError> {
        self.buffer_proposal(transcode::conf_change_entry(change.encode_to_vec().into()))?;
        // Flush now, so that `has_pending_conf_change` sees the change.
        self.flush_proposals();
        Ok(())
    }

    fn buffer_proposal(&mut self, entry: Entry) -> Result<(), RaftError> {
        let raft = &self.raw.raft;
        // These are raft's own conditions for dropping a proposal. They cannot change before the flush, because every
        // method that steps raft flushes first.
        let refused = match raft.state {
            StateRole::Leader => raft.lead_transferee.is_some() || raft.prs().get(raft.id).is_none(),
            StateRole::Follower => raft.leader_id == 0,
            StateRole::Candidate | StateRole::PreCandidate => true,
        };
        if refused {
            return Err(RaftError::Dropped);
        }

        self.proposal_bytes += storage::memory_bytes(&entry);
        self.proposals.push(entry);
        if self.proposal_bytes as u64 >= MAX_MESSAGE_BYTES {
            self.flush_proposals();
        }
        Ok(())
    }

    /// Passes the buffered proposals to raft as one message, so that they share one round of appends.
    fn flush_proposals(&mut self) {
        if self.proposals.is_empty() {
            return;
        }
        self.proposal_bytes = 0;

        let message = Message {
            msg_type: MessageType::MsgPropose,
            from: self.raw.raft.id,
            entries: std::mem::take(&mut self.proposals).into(),
            ..Message::default()
        };
        let result = self.raw.raft.step(message);
        debug_assert!(result.is_ok(), "raft dropped proposals that `buffer_proposal` accepted: {result:?}");
    }

    /// Advances the raft clock by one tick.
    pub fn tick(&mut self) {
        self.flush_proposals();
        self.deferred_changes.tick();
        self.failover.tick();
        self.fast_quorum.tick();
        self.probed.clear();
        self.step_down_if_stalled();
        self.raw.raft.msgs.extend(self.last_heartbeats.clone());
        // The clock pauses whenever this member must not campaign.
        if self.may_campaign() {
            self.raw.tick();
            self.reseed_election_timeout();
        } else if self.is_behind() && !self.is_installing_snapshot() {
            self.expire_leader();
        }
        self.retry_full_log();
    }

    /// Whether none of these obstacles exists:
    /// - A single voter wins at once, but raft asserts that a new leader's whole log is durable.
    /// - A member with a stalled disk cannot serve as leader.
    /// - During a snapshot installation, a candidate would read entries that were discarded.
    /// - A member that is behind could win only with the votes of emptied members.
    fn may_campaign(&self) -> bool {
        !self.is_behind()
            && !self.is_single_voter_with_unsynced_log()
            && !self.is_disk_stalled()
            && !self.is_installing_snapshot()
    }

    /// Steps down if a log write has stalled for an election timeout. A leader can run ahead of its disk only so far,
    /// and would then block the cluster's clients.
    fn step_down_if_stalled(&mut self) {
        let oldest = self.in_flight.front().map_or(self.durable, |batch| batch.ticket);
        if oldest <= self.durable {
            self.oldest_write = (oldest, 0);
        } else if oldest == self.oldest_write.0 {
            self.oldest_write.1 += 1;
        } else {
            self.oldest_write = (oldest, 1);
        }

        let raft = &mut self.raw.raft;
        if raft.state == StateRole::Leader
            && !raft.prs().is_singleton()
            && self.oldest_write.1 > self.jitter.ticks
        {
            log::warn!("stepping down: log write stalled for an election timeout");
            let term = raft.term;
            raft.become_follower(term, 0);
            self.reseed_election_timeout();
        }
    }

    /// Whether a log write has been in flight for longer than an election timeout.
    fn is_disk_stalled(&self) -> bool {
        self.oldest_write.1 > self.jitter.ticks && !self.raw.raft.prs().is_singleton()
    }

    /// While the disk is full, retries the log once per election timeout.
    fn retry_full_log(&mut self) {
        if !self.log.is_full() {
            self.full_ticks = 0;
            return;
        }
        self.full_ticks += 1;
        if self.full_ticks >= self.jitter.ticks {
            self.full_ticks = 0;
            if let Err(error) = self.log.retry() {
                self.failed = Some(error.into());
            }
        }
    }

    /// Frees disk space by recycling all released log segments.
    ///
    /// # Errors
    /// `Wal` if the log has failed.
    pub fn purge_released_segments(&mut self) -> Result<(), RaftError> {
        Ok(self.log.purge_released()?)
    }

    /// Whether the log is running out of disk space. Nothing is lost: once the segment is full, proposals wait in
    /// memory. The condition clears when a retry from `tick` finds space.
    pub fn log_full(&self) -> bool {
        self.log.is_full()
    }

    /// Bytes written to the log since it was opened, including padding.
    pub fn log_bytes(&self) -> u64 {
        self.log.stats().map_or(0, |stats| stats.bytes_written)
    }

    /// The log's counters. They are zero for a log without files.
    pub fn log_stats(&self) -> Stats {
        self.log.stats().cloned().unwrap_or_default()
    }

    /// Starts an election without waiting for the timeout, as a single voter should. The election is deferred until
    /// all committed entries are applied, because they may change the membership.
    ///
    /// # Errors
    /// None at present. A lost election is not an error.
    pub fn campaign(&mut self) -> Result<(), RaftError> {
        self.flush_proposals();
        self.campaign_due = true;
        self.try_campaign();
        Ok(())
    }

    fn try_campaign(&mut self) {
        if !self.campaign_due {
            return;
        }
        let raft = &self.raw.raft;
        if raft.leader_id != 0 {
            self.campaign_due = false;
        } else if raft.promotable()
            && raft.raft_log.applied >= raft.raft_log.committed
            && !self.is_single_voter_with_unsynced_log()
            && !self.is_behind()
        {
            self.campaign_due = false;
            let result = self.raw.campaign();
            debug_assert!(result.is_ok(), "raft refused to campaign: {result:?}");
            self.reseed_election_timeout();
        }
    }

    fn is_single_voter_with_unsynced_log(&self) -> bool {
        let raft = &self.raw.raft;
        raft.state != StateRole::Leader
            && raft.prs().is_singleton()
            && raft.raft_log.persisted < raft.raft_log.last_index()
    }

    /// Handles a message from a peer.
    ///
    /// # Errors
    /// `Message` if it is invalid. `Dropped` if it carries proposals and no leader is known. In both cases the message
    /// has no effect. `LostEntries` or `Conflict` if it proves that this member's log is not what the cluster knows.
    pub fn step(&mut self, message: raftpb::Message) -> Result<(), RaftError> {
        self.flush_proposals();
        let message = match self.admit(message) {
            Ok(Some(message)) => message,
            Ok(None) => return Ok(()),
            Err(error) => return self.recover_from(error),
        };

        // A member must not campaign during an installation: see `may_campaign`.
        if self.is_installing_snapshot() && message.msg_type == MessageType::MsgTimeoutNow {
            return Ok(());
        }
        if self.fast_quorum.receive_notice(&message) {
            return Ok(());
        }
        let Some(mut message) = self.step_reads(message) else { return Ok(()) };
        if message.msg_type == MessageType::MsgPropose && !self.defer_changes(&mut message) {
            return Ok(());
        }

        self.observe_vote_request(&message);
        let (from, kind) = (message.from, message.msg_type as i32);
        let result = self.step_and_limit_probes(message);
        self.reseed_election_timeout();
        match result {
            // `StepPeerNotFound` is a response from a removed member.
            Ok(()) | Err(raft::Error::StepPeerNotFound) => Ok(()),
            Err(raft::Error::ProposalDropped) => Err(RaftError::Dropped),
            Err(error) => Err(RaftError::Message { from, kind, reason: error.to_string() }),
        }
    }

    /// Reports that a message to a peer was dropped. Raft then probes the peer's log before it sends more.
    pub fn report_unreachable(&mut self, id: u64) {
        self.flush_proposals();
        self.raw.report_unreachable(id);
    }

    /// Reports whether a snapshot reached a peer.
    pub fn report_snapshot(&mut self, id: u64, delivered: bool) {
        self.flush_proposals();
        let status = if delivered { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raw.report_snapshot(id, status);
    }

    /// Transfers leadership to another voter. Proposals are `Dropped` until the transfer completes or an election
    /// timeout passes. Does nothing unless this member is the leader.
    pub fn transfer_leader(&mut self, to: u64) {
        self.flush_proposals();
        if self.raw.raft.state == StateRole::Leader {
            self.raw.transfer_leader(to);
        }
    }

    /// (id, match index) of each member, sorted by id. Empty unless this member is the leader.
    pub fn progress(&self) -> Vec<(u64, u64)> {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader {
            return Vec::new();
        }
        let mut progress: Vec<_> = raft.prs().iter().map(|(id, progress)| (*id, progress.matched)).collect();
        progress.sort_unstable();
        progress
    }

    /// Runs the ready loop until it would have to wait for the disk, and returns whether it produced output. It
    /// returns early with a snapshot: see `Output::snapshot`. Each MsgSnap in the output describes the last applied
    /// entry.
    ///
    /// # Errors
    /// All errors are fatal: the log has failed, or a committed entry cannot be applied.
    pub fn poll(&mut self, out: &mut Output) -> Result<bool, RaftError> {
        let before = out.count();
        if let Some(error) = self.failed.take() {
            return Err(error);
        }

        loop {
            self.flush_proposals();
            self.fast_quorum.commit(&mut self.raw.raft);
            self.try_campaign();
            self.release_deferred_reads();
            self.release_deferred_changes();
            while self.raw.has_ready() {
                self.handle_ready(out);
            }
            self.windows.reopen(&mut self.raw.raft);
            // Reopened windows may have produced messages, which need another ready.
            if !self.raw.raft.msgs.is_empty() {
                continue;
            }

            self.durable = self.poll_log()?;
            let has_confirmed = self.confirm_durable(out);
            self.withdraw_outdated_snapshots(out);
            if !has_confirmed {
                break;
            }
            // The owner must install the snapshot before it sees later entries.
            if self.report_durable_snapshot(out) {
                return Ok(true);
            }
        }

        self.send_notices(out);
        self.release_held_reads(out);
        self.release_applied();
        self.return_committed(out)?;
        self.assert_positions();
        Ok(out.count() > before)
    }

    /// Drives the log and returns the ticket up to which it is durable.
    fn poll_log(&mut self) -> Result<Ticket, WalError> {
        trilith_failpoint::plant!("bugAckBeforeSync", self.log.poll().map(|_| self.barrier));
        self.log.poll()
    }

    /// Outputs the pending snapshot once its marker is durable. Returns whether it did.
    fn report_durable_snapshot(&mut self, out: &mut Output) -> bool {
        let durable = self.durable;
        let due =
            self.pending_snapshot.as_mut().filter(|pending| !pending.reported && pending.ticket <= durable);
        let Some(pending) = due else { return false };
        pending.reported = true;
        out.snapshot = Some(pending.metadata.clone());
        true
    }

    /// Whether raft has accepted a snapshot that the owner has not applied yet.
    pub fn is_installing_snapshot(&self) -> bool {
        self.pending_snapshot.is_some()
    }

    fn handle_ready(&mut self, out: &mut Output) {
        self.collect_reads(out);
        self.fast_quorum.amend_messages(&mut self.raw.raft);
        if self.route_without_ready(out) {
            return;
        }
        let mut ready = self.raw.ready();
        if self.raw.raft.state == StateRole::Leader {
            trilith_failpoint::hit("raftBeforeLeaderSend");
        }

        if !ready.snapshot().is_empty() {
            self.restore_snapshot(ready.snapshot().get_metadata());
        }

        trilith_failpoint::hit("raftBeforeSave");
        let hard_state = ready.hs().map(transcode::hard_state_out);
        if hard_state.is_some() || !ready.entries().is_empty() {
            let entries = ready.entries().iter().map(transcode::entry_ref);
            let ticket = self.log.append(entries, hard_state.as_ref(), ready.must_sync());
            if ready.must_sync() {
                self.barrier = ticket;
                self.cursor.term_logged(self.raw.raft.term, ticket);
            }
        }

        // From now on raft reads the entries from storage. It tracks separately that they are not durable yet.
        let entries = ready.take_entries();
        let first_index = entries.first().map(|entry| entry.index);
        self.raw.mut_store().append(entries);

        ready.messages().iter().for_each(|message| self.windows.record(message));
        // Messages that do not vouch for the log need not wait for it.
        let mut messages = ready.take_persisted_messages();
        messages.retain_mut(|message| {
            let waits = requires_sync(message.msg_type);
            if !waits {
                out.messages.push(transcode::message_out(std::mem::take(message)));
            }
            waits
        });

        if self.cursor.is_term_durable(self.durable) {
            out.messages.extend(ready.take_messages().into_iter().map(transcode::message_out));
        } else {
            // A sole voter leads before its term is durable. After a crash it would lead the same term again, and its
            // learners would mistake the entries that it lost for its new ones.
            messages.extend(ready.take_messages());
        }

        let number = ready.number();
        assert!(self.in_flight.back().is_none_or(|last| last.number < number), "readies are queued in order");
        self.in_flight.push_back(InFlight { number, ticket: self.barrier, first_index, messages });

        trilith_failpoint::hit("raftBeforeAdvance");
        self.raw.advance_append_async(ready);
        self.confirm_durable(out);
    }

    /// Logs the marker of an accepted snapshot and resets the storage to its index.
    fn restore_snapshot(&mut self, metadata: &SnapshotMetadata) {
        let converted = transcode::metadata_out(metadata.clone());
        let marker = walpb::Snapshot {
            index: converted.index,
            term: converted.term,
            conf_state: converted.conf_state.clone(),
        };

        trilith_failpoint::hit("raftBeforeSaveSnap");
        trilith_failpoint::hit("raftBeforeWALSaveSnaphot");
        self.barrier = self.log.append_snapshot(&marker);
        trilith_failpoint::hit("raftAfterSaveSnap");

        let storage = self.raw.mut_store();
        trilith_failpoint::hit("raftBeforeApplySnap");
        storage.reset(metadata.index, metadata.term);
        storage.conf_state = metadata.get_conf_state().clone();
        self.cursor.skip_to(metadata.index);
        trilith_failpoint::hit("raftAfterApplySnap");

        self.pending_snapshot =
            Some(PendingSnapshot { metadata: converted, ticket: self.barrier, reported: false });
    }

    /// Reports durable readies to raft and releases their messages. Returns whether there were any.
    fn confirm_durable(&mut self, out: &mut Output) -> bool {
        let count = self.in_flight.iter().take_while(|ready| ready.ticket <= self.durable).count();
        let mut newest = None;
        for ready in self.in_flight.drain(..count) {
            newest = Some(ready.number);
            for message in ready.messages.into_iter().map(transcode::message_out) {
                // A slow sync releases many acknowledgements at once, and the leader needs only the last.
                out.messages.pop_if(|earlier| acknowledges_more(&message, earlier));
                out.messages.push(message);
            }
        }

        let Some(number) = newest else { return false };
        trilith_failpoint::hit("raftAfterSave");
        if self.raw.raft.state != StateRole::Leader {
            trilith_failpoint::hit("raftBeforeFollowerSend");
        }

        self.raw.on_persist_ready(number);
        // Raft recognises a written entry by index and term. But later writes may replace it and then restore it.
        if let Some(first) = self.in_flight.iter().filter_map(|ready| ready.first_index).min() {
            let log = &mut self.raw.raft.raft_log;
            log.persisted = log.persisted.min(first - 1);
        }
        true
    }

    /// The configuration by which raft counts votes.
    pub fn conf_state(&self) -> raftpb::ConfState {
        transcode::conf_state_out(self.raw.raft.prs().conf().to_conf_state())
    }

    /// Applies a committed membership change and returns the resulting configuration. Pass None for a rejected change.
    /// If raft cannot apply it, as when it removes the last voter, the next `poll` fails.
    pub fn apply_conf_change(&mut self, change: Option<&raftpb::ConfChange>) -> raftpb::ConfState {
        self.flush_proposals();
        if let Some(change) = change.and_then(transcode::conf_change_in) {
            if let Err(error) = self.raw.apply_conf_change(&change) {
                self.failed = Some(RaftError::Config(error.to_string()));
            }
            let raft = &mut self.raw.raft;
            if raft.state == StateRole::Leader && !raft.promotable() {
                // Raft would stay leader without being a voter. It would answer reads by itself if one voter
                // remains, and panic at the next sync after its removal.
                self.last_heartbeats = heartbeats_after_removal(raft);
                let term = raft.term;
                raft.become_follower(term, 0);
            }
            self.reseed_election_timeout();
            // Persist the commit index now: a restart recovers the membership only up to it. An older membership may
            // need the vote of a member that is gone, and could then never elect a leader.
            self.log.append([], None, true);
        }

        let conf_state = self.raw.raft.prs().conf().to_conf_state();
        self.raw.mut_store().conf_state = conf_state.clone();
        transcode::conf_state_out(conf_state)
    }

    /// Reports a durable checkpoint at `index`; the one before it was at `previous`. Logs a snapshot marker, releases
    /// the segments up to `previous`, and trims the tail in memory.
    ///
    /// # Errors
    /// `Wal` if a segment cannot be released.
    pub fn checkpointed(
        &mut self,
        index: u64,
        term: u64,
        conf_state: raftpb::ConfState,
        previous: u64,
    ) -> Result<(), RaftError> {
        let applied = self.raw.raft.raft_log.applied;
        assert!(
            previous <= index && index <= applied,
            "checkpoint {previous}..={index} with {applied} applied and durable"
        );

        let marker = walpb::Snapshot { index: Some(index), term: Some(term), conf_state: Some(conf_state) };
        trilith_failpoint::hit("raftBeforeWALSaveSnaphot");
        self.log.append_snapshot(&marker);
        self.log.release_to(previous)?;
        trilith_failpoint::hit("raftAfterWALRelease");
        self.raw.mut_store().trim(index, self.tail_bytes);
        Ok(())
    }

    /// Changes how many bytes of applied entries stay in memory, from the next trim on.
    pub fn set_tail_bytes(&mut self, bytes: usize) {
        self.tail_bytes = bytes;
    }

    /// The node's role and log positions.
    pub fn status(&self) -> Status {
        let raft = &self.raw.raft;
        Status {
            term: raft.term,
            leader: raft.leader_id,
            is_leader: raft.state == StateRole::Leader,
            commit: raft.raft_log.committed,
            applied: self.cursor.applied,
            persisted: raft.raft_log.persisted,
            last: raft.raft_log.last_index(),
        }
    }

    /// A descriptor that becomes readable when the log has work for `poll`. None if `poll` does the I/O itself.
    pub fn event_fd(&self) -> Option<BorrowedFd<'_>> {
        self.log.event_fd()
    }

    /// Blocks until all appended records are durable. The next `poll` returns the output that waited for them.
    ///
    /// # Errors
    /// `Wal` if the log fails.
    pub fn flush(&mut self) -> Result<(), RaftError> {
        self.log.flush()?;
        Ok(())
    }

    /// Replaces an election timeout that raft-rs drew with one from the seeded generator.
    fn reseed_election_timeout(&mut self) {
        let raft = &mut self.raw.raft;
        if raft.randomized_election_timeout() >= 2 * self.jitter.ticks {
            raft.set_randomized_election_timeout(self.jitter.draw());
        }
    }
}

impl<L: Log> fmt::Debug for Node<L> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("id", &self.raw.raft.id)
            .field("status", &self.status())
            .finish_non_exhaustive()
    }
}

/// Whether a follower's or candidate's message of this type vouches for its log or vote, and so must wait for a sync.
fn requires_sync(kind: MessageType) -> bool {
    !matches!(
        kind,
        MessageType::MsgHeartbeatResponse
            | MessageType::MsgPropose
            | MessageType::MsgReadIndex
            | MessageType::MsgTransferLeader
    )
}

/// Whether both messages acknowledge entries to the same leader, and `later` makes `earlier` redundant.
fn acknowledges_more(later: &raftpb::Message, earlier: &raftpb::Message) -> bool {
    let is_ack =
        |message: &raftpb::Message| message.r#type() == raftpb::MessageType::MsgAppResp && !message.reject();
    is_ack(later)
        && is_ack(earlier)
        && (later.to, later.term) == (earlier.to, earlier.term)
        && later.index() >= earlier.index()
}

/// A heartbeat with the commit index for each voter. Until the voters learn that the leader's removal is committed,
/// they may need its vote. So a lost append, or one behind a backlog, could leave them without a leader for good.
fn heartbeats_after_removal(raft: &raft::Raft<LogStorage>) -> Vec<Message> {
    let heartbeat = |voter: u64| {
        Some(Message {
            msg_type: MessageType::MsgHeartbeat,
            from: raft.id,
            to: voter,
            term: raft.term,
            commit: raft.prs().get(voter)?.matched.min(raft.raft_log.committed),
            ..Message::default()
        })
    };
    raft.prs().conf().to_conf_state().voters.into_iter().filter_map(heartbeat).collect()
}
