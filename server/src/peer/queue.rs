//! A bounded send queue for one stream or pipeline, with two priority lanes.
//!
//! Appends, proposals and snapshots use the bulk lane. All other messages use the urgent lane, so heartbeats and votes
//! never wait for entries. Each lane is FIFO. A message that does not fit is refused, and raft retransmits.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use trilith_process::memory;
use trilith_proto::raftpb::{Message, MessageType};

/// The bulk lane holds the process's memory divided by this, within two bounds. The lower one leaves room for the
/// large writes in flight. An empty lane accepts one message of any size.
const BULK_MEMORY_DIVISOR: usize = 16;
const BULK_BYTES_MIN: usize = 16 << 20;
const BULK_BYTES_MAX: usize = 64 << 20;
/// Charged per message and per entry, in addition to the payload.
const OVERHEAD_BYTES: usize = 128;

/// The lanes that a consumer reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LaneFilter {
    /// Both lanes, urgent first.
    Any,
    /// Both lanes, bulk first.
    BulkFirst,
    /// Only the urgent lane.
    Urgent,
}

/// Why a message was not queued.
#[derive(Debug, PartialEq)]
pub(super) enum PushError {
    Full,
    /// Returns the message, so that the caller can try another queue.
    Closed(Box<Message>),
}

#[derive(Debug, Default)]
struct Lanes {
    urgent: VecDeque<Message>,
    bulk: VecDeque<Message>,
    bulk_bytes: usize,
    closed: bool,
    waiting: Vec<Waker>,
}

/// A two-lane queue with any number of producers and consumers.
#[derive(Debug)]
pub(super) struct Queue {
    lanes: Mutex<Lanes>,
    messages_max: usize,
}

impl Queue {
    /// `messages_max` applies to each lane.
    pub(super) fn new(messages_max: usize) -> Queue {
        Queue { lanes: Mutex::default(), messages_max }
    }

    fn lanes(&self) -> MutexGuard<'_, Lanes> {
        self.lanes.lock().expect("no holder of this lock panics")
    }

    pub(super) fn push(&self, message: Message) -> Result<(), PushError> {
        let mut lanes = self.lanes();
        if lanes.closed {
            return Err(PushError::Closed(Box::new(message)));
        }

        if is_urgent(&message) {
            if lanes.urgent.len() >= self.messages_max {
                return Err(PushError::Full);
            }
            lanes.urgent.push_back(message);
        } else {
            let bytes = cost(&message);
            let full = !lanes.bulk.is_empty() && exceeds_bulk_lane(lanes.bulk_bytes + bytes);
            if full || lanes.bulk.len() >= self.messages_max {
                return Err(PushError::Full);
            }
            lanes.bulk_bytes += bytes;
            lanes.bulk.push_back(message);
        }

        let waiting = std::mem::take(&mut lanes.waiting);
        drop(lanes);
        waiting.into_iter().for_each(Waker::wake);
        Ok(())
    }

    /// The next message; None once the queue is closed.
    pub(super) fn poll_pop(&self, take: LaneFilter, context: &mut Context<'_>) -> Poll<Option<Message>> {
        let mut lanes = self.lanes();
        if lanes.closed {
            return Poll::Ready(None);
        }

        let skips_urgent = take == LaneFilter::BulkFirst && !lanes.bulk.is_empty();
        let mut next = if skips_urgent { None } else { lanes.urgent.pop_front() };
        if next.is_none() && take != LaneFilter::Urgent {
            next = lanes.bulk.pop_front();
            lanes.bulk_bytes -= next.as_ref().map_or(0, cost);
            assert_eq!(lanes.bulk.is_empty(), lanes.bulk_bytes == 0, "the bytes of a lane return to zero");
        }
        if next.is_some() {
            return Poll::Ready(next);
        }

        if !lanes.waiting.iter().any(|waker| waker.will_wake(context.waker())) {
            lanes.waiting.push(context.waker().clone());
        }
        Poll::Pending
    }

    /// Waits for the next message. Returns `None` once the queue is closed.
    pub(super) async fn pop(&self, take: LaneFilter) -> Option<Message> {
        std::future::poll_fn(|context| self.poll_pop(take, context)).await
    }

    pub(super) fn is_closed(&self) -> bool {
        self.lanes().closed
    }

    /// Closes the queue. Returns whether that dropped any messages.
    pub(super) fn close(&self) -> bool {
        let mut lanes = self.lanes();
        lanes.closed = true;
        let left = !lanes.urgent.is_empty() || !lanes.bulk.is_empty();
        (lanes.urgent, lanes.bulk) = (VecDeque::new(), VecDeque::new());
        let waiting = std::mem::take(&mut lanes.waiting);
        drop(lanes);
        waiting.into_iter().for_each(Waker::wake);
        left
    }
}

fn exceeds_bulk_lane(bytes: usize) -> bool {
    bytes > BULK_BYTES_MIN && bytes > BULK_BYTES_MAX.min(memory::usable() / BULK_MEMORY_DIVISOR)
}

fn is_urgent(message: &Message) -> bool {
    !matches!(message.r#type(), MessageType::MsgApp | MessageType::MsgProp | MessageType::MsgSnap)
}

fn cost(message: &Message) -> usize {
    let entries = message.entries.iter().map(|entry| OVERHEAD_BYTES + entry.data().len());
    OVERHEAD_BYTES + message.context().len() + entries.sum::<usize>()
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use trilith_proto::raftpb::{Entry, Message, MessageType};

    use super::{BULK_BYTES_MAX, LaneFilter, PushError, Queue};

    fn message(kind: MessageType, index: u64, bytes: usize) -> Message {
        let entry = Entry { data: Some(vec![0; bytes].into()), ..Entry::default() };
        let entries = if bytes > 0 { vec![entry] } else { vec![] };
        Message { r#type: Some(kind.into()), index: Some(index), entries, ..Message::default() }
    }

    fn pop(queue: &Queue, take: LaneFilter) -> Option<u64> {
        match queue.poll_pop(take, &mut Context::from_waker(Waker::noop())) {
            Poll::Ready(message) => Some(message?.index()),
            Poll::Pending => None,
        }
    }

    #[test]
    fn urgent_messages_go_first_and_lanes_are_fifo() {
        use MessageType::{MsgApp, MsgHeartbeat, MsgProp, MsgVoteResp};
        let queue = Queue::new(10);
        for (kind, index) in [(MsgApp, 1), (MsgHeartbeat, 2), (MsgProp, 3), (MsgVoteResp, 4)] {
            queue.push(message(kind, index, 0)).unwrap();
        }
        assert_eq!(pop(&queue, LaneFilter::Urgent), Some(2));
        assert_eq!([(); 4].map(|()| pop(&queue, LaneFilter::Any)), [Some(4), Some(1), Some(3), None]);
    }

    #[test]
    fn queue_is_bounded_by_count_and_bytes() {
        let queue = Queue::new(3);
        for index in 0..3 {
            queue.push(message(MessageType::MsgApp, index, 0)).unwrap();
        }
        assert_eq!(queue.push(message(MessageType::MsgApp, 3, 0)), Err(PushError::Full));
        queue.push(message(MessageType::MsgHeartbeat, 9, 0)).unwrap();
        assert_eq!([pop(&queue, LaneFilter::Any), pop(&queue, LaneFilter::Any)], [Some(9), Some(0)]);
        assert_eq!(queue.push(message(MessageType::MsgApp, 4, BULK_BYTES_MAX)), Err(PushError::Full));
        while pop(&queue, LaneFilter::Any).is_some() {}
        queue.push(message(MessageType::MsgApp, 5, 2 * BULK_BYTES_MAX)).unwrap();
        assert_eq!(queue.push(message(MessageType::MsgApp, 6, 0)), Err(PushError::Full));
        assert_eq!(pop(&queue, LaneFilter::Urgent), None);
        assert_eq!(pop(&queue, LaneFilter::Any), Some(5));
        queue.push(message(MessageType::MsgApp, 7, 1)).unwrap();
    }

    #[test]
    fn closed_queue_returns_messages_and_reports_losses() {
        let queue = Queue::new(3);
        assert!(!queue.close());
        let heartbeat = message(MessageType::MsgHeartbeat, 1, 0);
        assert_eq!(queue.push(heartbeat.clone()), Err(PushError::Closed(Box::new(heartbeat.clone()))));
        let queue = Queue::new(3);
        queue.push(heartbeat).unwrap();
        assert!(queue.close());
        let context = &mut Context::from_waker(Waker::noop());
        assert_eq!(queue.poll_pop(LaneFilter::Any, context), Poll::Ready(None));
    }
}
