//! Read-index requests: the leader confirms that it still leads, and answers with its commit index.
//!
//! raft-rs sends a request's context in a heartbeat. When a quorum has echoed that context, it answers the request
//! *and all that arrived before it*. If a context is used twice, a late echo from its first use therefore answers
//! newer requests, even on a leader that has been deposed since.
//!
//! Requesters do repeat contexts: older members retry with the same one. So the leader prefixes each context with a
//! sequence number of its own, and removes the number from the response. An echo then proves that the follower
//! received a heartbeat that was sent after the request arrived. The numbers may start again after a restart, because
//! raft ignores echoes from other terms, and a restarted member leads only in a new term.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};
use raft::StateRole;
use raft::eraftpb::{Entry, Message, MessageType};

use crate::node::Node;
use crate::types::Output;
use crate::write_log::Log;

/// The maximum number of requests that wait for a quorum's echoes.
const MAX_UNCONFIRMED_READS: usize = 1024;
/// The maximum number of further requests that the leader queues. It drops the oldest: a requester retries, unless
/// the response to a later request has served it.
const MAX_DEFERRED_READS: usize = 1024;
const SEQUENCE_BYTES: usize = size_of::<u64>();

/// The leader's read-index requests that raft does not have yet.
#[derive(Default)]
pub(super) struct DeferredReads {
    /// Oldest first. They wait for the first commit of the term, or for earlier requests to be confirmed.
    requests: VecDeque<Message>,
    last_sequence: u64,
}

impl DeferredReads {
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

    /// Handles a request of this member or of a peer. It must have exactly one entry.
    pub(super) fn request_read_index(&mut self, request: Message) {
        assert_eq!(request.entries.len(), 1, "a read-index request has one context");
        if self.raw.raft.state != StateRole::Leader {
            // This never fails: raft forwards the request, or drops it silently if no leader is known.
            let _ = self.raw.raft.step(request);
            return;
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
            // A leader accepts every request.
            let _ = raft.step(request);
        }
    }

    /// Takes raft's responses to this member's requests, and restores the requester's context in its responses to
    /// peers. Call this exactly once before each ready, which takes those messages.
    pub(super) fn finish_reads(&mut self, out: &mut Output) {
        let raft = &mut self.raw.raft;
        for response in raft.msgs.iter_mut().filter(|sent| sent.msg_type == MessageType::MsgReadIndexResp) {
            response.entries[0].data.advance(SEQUENCE_BYTES);
        }

        for read in raft.read_states.drain(..) {
            // A sequence number precedes the context if this member was the leader that confirmed it.
            match read.request_ctx.last_chunk() {
                Some(context) => out.reads.push((u64::from_be_bytes(*context), read.index)),
                None => log::warn!("ignoring a read index response with an unknown context"),
            }
        }
    }
}
