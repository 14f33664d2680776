//! The fast quorum: of three voters, the leader and any one follower are a quorum, and either of them can know it.
//!
//! The leader sends a *notice* when entries are durable in its log. A follower that has them durably too commits them
//! without waiting for the leader's commit index. So a follower may be ahead of the leader, and **every read index
//! must cover the notices**. `reads` keeps that rule. `docs/internals/fast-quorum.md` has the argument and the
//! messages, and `tests/model` checks the protocol.
//!
//! Only the leader decides whether a pair is a quorum. All state belongs to one term, and none survives a restart: a
//! new leader commits an entry of its own, and so all earlier ones, before it answers a read.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};
use raft::{ProgressState, Raft, StateRole};

use crate::node::Node;
use crate::storage::LogStorage;
use crate::transcode;
use crate::types::Output;
use crate::write_log::Log;

/// A follower gets notices until it has left more heartbeats than this without a response. The leader cannot tell
/// what a silent follower has committed, so reads would wait for every entry that was announced to it.
const SILENT_TICKS_MAX: u32 = 2;

#[derive(Default)]
pub(super) struct FastQuorum {
    is_disabled: bool,
    /// On a follower: the term and the index of the newest notice.
    notice: (u64, u64),
    /// On the leader: the followers that have responded to a heartbeat in `term`.
    followers: BTreeMap<u64, Follower>,
    term: u64,
}

#[derive(Default)]
struct Follower {
    /// Whether its last response to a heartbeat had a report. A restart may change that within a term.
    takes_notices: bool,
    /// The ticks since that response.
    silent_ticks: u32,
    /// The highest index that was announced to it. It may have committed up to there.
    announced: u64,
    /// The commit index in raft's last append for it.
    commit: u64,
    /// The newest read whose heartbeat it has echoed, by sequence number, and its durable index at that time.
    report: (u64, u64),
}

impl FastQuorum {
    fn followers(&self, raft: &Raft<LogStorage>) -> impl Iterator<Item = &Follower> {
        let is_current = self.term == raft.term;
        self.followers.values().filter(move |_| is_current)
    }

    pub(super) fn tick(&mut self) {
        for follower in self.followers.values_mut() {
            follower.silent_ticks = follower.silent_ticks.saturating_add(1);
        }
    }

    /// Whether this member leads, and forms a quorum with `follower` for all uncommitted entries.
    fn is_quorum_with(&self, raft: &Raft<LogStorage>, follower: u64) -> bool {
        let voters = raft.prs().conf().voters();
        !self.is_disabled
            && raft.state == StateRole::Leader
            && raft.commit_to_current_term()
            && !raft.has_pending_conf()
            && follower != raft.id
            && voters.contains(follower)
            && voters.ids().iter().count() == 3
    }

    /// On the leader: the highest index that any member may have committed in this term.
    pub(super) fn read_index(&self, raft: &Raft<LogStorage>) -> u64 {
        trilith_failpoint::plant!("bugReadIgnoresNotices", raft.raft_log.committed);
        self.followers(raft).map(|follower| follower.announced).fold(raft.raft_log.committed, u64::max)
    }

    /// Whether this member leads, and no follower can have been ahead of its present commit index when the read with
    /// this sequence number arrived. That read then need not wait for the followers' disks.
    pub(super) fn commit_covers(&self, raft: &Raft<LogStorage>, sequence: u64) -> bool {
        let commit = raft.raft_log.committed;
        raft.state == StateRole::Leader
            && self.followers(raft).all(|&Follower { announced, report: (echoed, durable), .. }| {
                announced <= commit || (echoed >= sequence && durable <= commit)
            })
    }

    /// Records a response to a heartbeat. `sequence` is that of the read which it echoes, or 0.
    pub(super) fn record_report(&mut self, raft: &Raft<LogStorage>, response: &Message, sequence: u64) {
        if raft.state != StateRole::Leader
            || response.term != raft.term
            || raft.prs().get(response.from).is_none()
        {
            return;
        }
        if std::mem::replace(&mut self.term, raft.term) != raft.term {
            self.followers.clear();
        }

        let follower = self.followers.entry(response.from).or_default();
        follower.takes_notices = response.index > 0;
        follower.silent_ticks = 0;
        if follower.takes_notices && sequence > follower.report.0 {
            follower.report = (sequence, response.index);
        }
    }

    /// Records a message if it is a notice, and returns whether it is one.
    pub(super) fn receive_notice(&mut self, message: &Message) -> bool {
        let is_notice = message.msg_type == MessageType::MsgHeartbeat && message.index > 0;
        if is_notice && !self.is_disabled {
            // It may overtake its entries, which travel on another stream.
            self.notice = self.notice.max((message.term, message.index));
        }
        is_notice
    }

    /// On a follower: commits the entries that are durable both here and on the leader.
    pub(super) fn commit(&self, raft: &mut Raft<LogStorage>) {
        let (term, index) = self.notice;
        if term == raft.term && raft.state == StateRole::Follower {
            let log = &mut raft.raft_log;
            // This checks the entry's term: only the leader's own entries are known to be in its log.
            log.maybe_commit(index.min(log.persisted), term);
        }
    }

    /// Adds the fast quorum's fields to raft's pending messages, and removes those that a notice has replaced.
    pub(super) fn amend_messages(&mut self, raft: &mut Raft<LogStorage>) {
        if self.is_disabled {
            return;
        }

        let mut messages = std::mem::take(&mut raft.msgs);
        messages.retain_mut(|message| {
            match message.msg_type {
                // Not the commit index alone: before a restart, that may have been higher.
                MessageType::MsgHeartbeatResponse => {
                    message.index = raft.raft_log.persisted.max(raft.raft_log.committed);
                }
                // A request that this member only forwards keeps the term of its sender.
                MessageType::MsgReadIndex if message.from == raft.id => message.log_term = raft.term,
                MessageType::MsgAppend => return !self.is_redundant(raft, message),
                _ => {}
            }
            true
        });
        raft.msgs = messages;
    }

    /// Whether an append carries only a commit index that its receiver has found by itself. If the notice was lost,
    /// the next heartbeat has that index.
    fn is_redundant(&mut self, raft: &Raft<LogStorage>, append: &Message) -> bool {
        let follower = self.followers.get_mut(&append.to).filter(|_| append.term == self.term);
        let Some((follower, progress)) = follower.zip(raft.prs().get(append.to)) else { return false };

        // An empty append that repeats a commit index probes for lost messages, and must be sent.
        let has_new_commit = std::mem::replace(&mut follower.commit, append.commit) < append.commit;
        has_new_commit
            && append.entries.is_empty()
            && follower.takes_notices
            && append.commit <= follower.announced.min(progress.matched)
    }
}

impl<L: Log> Node<L> {
    /// Makes this member take raft's ordinary path, as a leader and as a follower. That is safe at any time.
    pub fn disable_fast_quorum(&mut self) {
        self.fast_quorum.is_disabled = true;
    }

    /// The read index for a request that `follower` has sent while it was in `term`. None unless that alone confirms
    /// this member as the leader. The entries up to the index are in the log, but may never be committed.
    pub fn witnessed_read_index(&self, follower: u64, term: u64) -> Option<u64> {
        let (raft, fast) = (&self.raw.raft, &self.fast_quorum);
        (term == raft.term && fast.is_quorum_with(raft, follower)).then(|| fast.read_index(raft))
    }

    /// The highest index that a follower may commit without this member's knowledge. 0 unless this member leads.
    pub fn announced_index(&self) -> u64 {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader {
            return 0;
        }
        self.fast_quorum.followers(raft).map(|follower| follower.announced).max().unwrap_or(0)
    }

    /// On the leader: announces the uncommitted entries that have become durable.
    pub(super) fn send_notices(&mut self, out: &mut Output) {
        let (raft, fast) = (&self.raw.raft, &mut self.fast_quorum);
        let (durable, commit) = (durable_index(raft), raft.raft_log.committed);
        if fast.term != raft.term || durable <= commit {
            return;
        }

        // Reads wait for announced entries, so a follower hears only of those that are on their way to it.
        for (&to, progress) in raft.prs().iter().filter(|(_, to)| to.state == ProgressState::Replicate) {
            let index = durable.min(progress.next_idx - 1);
            if fast.is_quorum_with(raft, to)
                && let Some(follower) = fast.followers.get_mut(&to)
                && follower.takes_notices
                && follower.silent_ticks <= SILENT_TICKS_MAX
                && index > follower.announced.max(commit)
            {
                follower.announced = index;
                let (msg_type, from, term) = (MessageType::MsgHeartbeat, raft.id, raft.term);
                let notice = Message { msg_type, from, to, term, index, ..Message::default() };
                out.messages.push(transcode::message_out(notice));
            }
        }
    }
}

fn durable_index(raft: &Raft<LogStorage>) -> u64 {
    trilith_failpoint::plant!("bugNoticeBeforeSync", raft.raft_log.last_index());
    raft.raft_log.persisted
}
