//! Proposals from followers that the leader holds until it has memory for further entries.
//!
//! A follower does not send a proposal again, so dropping one makes its client time out.

use std::collections::VecDeque;
use std::time::Duration;

use trilith_proto::raftpb::Message;

/// The queue may use the memory budget divided by this, plus one message.
const BUDGET_DIVISOR: usize = 8;

#[derive(Debug)]
pub(super) struct Forwarded {
    /// Each message with its time of arrival.
    messages: VecDeque<(Duration, Message)>,
    bytes: usize,
    max_bytes: usize,
}

impl Forwarded {
    pub(super) fn new(memory_budget: usize) -> Forwarded {
        Forwarded { messages: VecDeque::new(), bytes: 0, max_bytes: memory_budget / BUDGET_DIVISOR }
    }

    pub(super) fn set_budget(&mut self, memory_budget: usize) {
        self.max_bytes = memory_budget / BUDGET_DIVISOR;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Queues a message, or drops it if the queue is full.
    pub(super) fn hold(&mut self, now: Duration, message: Message) {
        if self.bytes < self.max_bytes {
            self.bytes += memory_bytes(&message);
            self.messages.push_back((now, message));
        }
    }

    pub(super) fn pop(&mut self) -> Option<Message> {
        let (_, message) = self.messages.pop_front()?;
        self.bytes -= memory_bytes(&message);
        assert_eq!(self.messages.is_empty(), self.bytes == 0, "each message returns its bytes");
        Some(message)
    }

    /// Drops the messages that arrived at or before `cutoff`. Their clients have timed out.
    pub(super) fn expire(&mut self, cutoff: Duration) {
        while self.messages.front().is_some_and(|(arrived, _)| *arrived <= cutoff) {
            self.pop();
        }
    }
}

fn memory_bytes(message: &Message) -> usize {
    let entries = message.entries.iter().map(|entry| size_of_val(entry) + entry.data().len());
    size_of::<Message>() + entries.sum::<usize>()
}
