//! Read-index requests: the leader confirms that it still leads, and answers with an index to wait for.
//!
//! raft-rs sends a request's context in a heartbeat. When a quorum has echoed that context, it answers the request
//! *and all that arrived before it*. If a context is used twice, a late echo from its first use therefore answers
//! newer requests, even on a leader that has been deposed since.
//!
//! Requesters do repeat contexts: older members retry with the same one. So the leader prefixes each context with a
//! sequence number of its own, and removes the number from the response. An echo then proves that the follower
//! received a heartbeat that was sent after the request arrived. The numbers may start again after a restart, because
//! raft ignores echoes from other terms, and a restarted member leads only in a new term.
//!
//! With the fast quorum, a follower's request is itself the confirmation, and a read index may be above the commit
//! index. Such an index is held here until it is committed. It never reaches the owner, whose read would hang if the
//! entry were lost, or any member's raft-rs, which would commit it.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{Raft, StateRole};

use crate::node::Node;
use crate::storage::LogStorage;
use crate::transcode;
use crate::types::Output;
use crate::write_log::Log;

/// The maximum number of requests that wait for a quorum's echoes.
const MAX_UNCONFIRMED_READS: usize = 1024;
/// The maximum number of further requests that the leader queues. It drops the oldest: a requester retries, unless
/// the response to a later request has served it.
const MAX_DEFERRED_READS: usize = 1024;
/// The maximum number of responses that wait for a commit. Here too, the oldest is dropped.
const MAX_HELD_READS: usize = 4096;
const SEQUENCE_BYTES: usize = size_of::<u64>();

/// The leader's read-index requests that raft does not have yet, and the responses that wait for a commit.
#[derive(Default)]
pub(super) struct DeferredReads {
    /// Oldest first. They wait for the first commit of the term, or for earlier requests to be confirmed.
    requests: VecDeque<Message>,
    last_sequence: u64,
    /// Oldest first, each with its sequence number if this member has confirmed it with heartbeats.
    held: VecDeque<(Option<u64>, Message)>,
}

impl DeferredReads {
    fn hold(&mut self, sequence: Option<u64>, response: Message) {
        if self.held.len() == MAX_HELD_READS {
            self.held.pop_front();
        }
        self.held.push_back((sequence, response));
    }

    fn next_sequence(&mut self) -> u64 {
        trilith_failpoint::plant!("bugTrustReadContext", 0);
        self.last_sequence += 1;
        self.last_sequence
    }
}

impl<L: Log> Node<L> {
    /// Requests a read index, which is returned with `context` in `Output::reads`. A new leader answers after the
    /// first commit of its term.
    ///
    /// The request can be lost, for example if no leader is known. Retry with a context that no member has used
    /// before: an older leader confirms its leadership with the requester's context.
    pub fn read_index(&mut self, context: u64) {
        self.flush_proposals();
        let entry = Entry { data: Bytes::copy_from_slice(&context.to_be_bytes()), ..Entry::default() };
        let message = Message {
            msg_type: MessageType::MsgReadIndex,
            entries: vec![entry].into(),
            ..Message::default()
        };
        self.request_read_index(message);
    }

    /// Handles what a peer's validated message says about reads. Returns the message if raft must get it.
    pub(super) fn step_reads(&mut self, mut message: Message) -> Option<Message> {
        match message.msg_type {
            MessageType::MsgReadIndex => self.request_read_index(message),
            MessageType::MsgReadIndexResp if message.reject_hint > message.index => {
                message.index = message.reject_hint;
                self.deferred_reads.hold(None, message);
            }
            MessageType::MsgHeartbeatResponse => {
                let sequence = sequence_of(&message.context).unwrap_or(0);
                self.fast_quorum.record_report(&self.raw.raft, &message, sequence);
                return Some(message);
            }
            _ => return Some(message),
        }
        None
    }

    /// Handles a request of this member or of a peer. It must have exactly one entry.
    fn request_read_index(&mut self, request: Message) {
        assert_eq!(request.entries.len(), 1, "a read-index request has one context");
        if self.raw.raft.state != StateRole::Leader {
            // This never fails: raft forwards the request, or drops it silently if no leader is known.
            let _ = self.raw.raft.step(request);
            return;
        }

        if let Some(index) = self.witnessed_read_index(request.from, request.log_term) {
            let raft = &mut self.raw.raft;
            let commit = raft.raft_log.committed;
            let response = response_to(request.from, raft, commit, request.entries[0].data.clone());
            raft.msgs.push(Message { reject_hint: index, ..response });
            // Otherwise the follower waits for a commit. If disks are slow, heartbeats find a lower index sooner.
            if index == commit {
                return;
            }
        }

        let requests = &mut self.deferred_reads.requests;
        if requests.len() == MAX_DEFERRED_READS {
            requests.pop_front();
        }
        requests.push_back(request);
        self.release_deferred_reads();
    }

    /// Passes queued requests to raft, each with a new sequence number. A former leader drops them.
    pub(super) fn release_deferred_reads(&mut self) {
        let (raft, deferred) = (&mut self.raw.raft, &mut self.deferred_reads);
        if raft.state != StateRole::Leader {
            return deferred.requests.clear();
        }

        while raft.commit_to_current_term()
            && raft.pending_read_count() < MAX_UNCONFIRMED_READS
            && let Some(mut request) = deferred.requests.pop_front()
        {
            let context = &mut request.entries[0].data;
            *context = [&deferred.next_sequence().to_be_bytes(), &context[..]].concat().into();
            let (context, index) = (context.clone(), self.fast_quorum.read_index(raft));
            // A leader accepts every request.
            let _ = raft.step(request);
            if let Some(pending) = raft.read_only.pending_read_index.get_mut(&context[..]) {
                pending.index = index;
            }
        }
    }

    /// Takes the responses that raft has confirmed or received. Call this before each ready, which would take them.
    pub(super) fn collect_reads(&mut self, out: &mut Output) {
        let (raft, deferred) = (&mut self.raw.raft, &mut self.deferred_reads);
        let is_rafts =
            |sent: &mut Message| sent.msg_type == MessageType::MsgReadIndexResp && sent.reject_hint == 0;
        for mut response in raft.msgs.extract_if(.., is_rafts) {
            deferred.hold(Some(response.entries[0].data.get_u64()), response);
        }

        for read in std::mem::take(&mut raft.read_states) {
            // A sequence number precedes the context if this member was the leader that confirmed it.
            if read.request_ctx.len() > SEQUENCE_BYTES && read.index > raft.raft_log.committed {
                let sequence = sequence_of(&read.request_ctx);
                deferred.hold(sequence, response_to(raft.id, raft, read.index, read.request_ctx.into()));
            } else {
                output_read(&read.request_ctx, read.index, out);
            }
        }
    }

    /// Outputs the held responses that the commit index covers. Drops those of other terms: their requesters retry.
    pub(super) fn release_held_reads(&mut self, out: &mut Output) {
        let (raft, held) = (&self.raw.raft, &mut self.deferred_reads.held);
        let commit = raft.raft_log.committed;
        let is_due = |(sequence, response): &(Option<u64>, Message)| {
            response.term != raft.term
                || response.index <= commit
                || sequence.is_some_and(|sequence| self.fast_quorum.commit_covers(raft, sequence))
        };

        let due = held.iter().take_while(|read| is_due(read)).count();
        for (_, mut response) in held.drain(..due).filter(|(_, response)| response.term == raft.term) {
            response.index = response.index.min(commit);
            match response.to == raft.id {
                true => output_read(&response.entries[0].data, response.index, out),
                false => out.messages.push(transcode::message_out(response)),
            }
        }
    }
}

fn sequence_of(context: &[u8]) -> Option<u64> {
    context.first_chunk().copied().map(u64::from_be_bytes)
}

fn response_to(to: u64, raft: &Raft<LogStorage>, index: u64, context: Bytes) -> Message {
    let (msg_type, entry) = (MessageType::MsgReadIndexResp, Entry { data: context, ..Entry::default() });
    Message {
        msg_type,
        from: raft.id,
        to,
        term: raft.term,
        index,
        entries: vec![entry].into(),
        ..Message::default()
    }
}

fn output_read(context: &[u8], index: u64, out: &mut Output) {
    match context.last_chunk() {
        Some(context) => out.reads.push((u64::from_be_bytes(*context), index)),
        None => log::warn!("ignoring a read index response with an unknown context"),
    }
}
