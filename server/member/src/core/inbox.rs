//! The queue through which request handlers and the transport reach the core.
//!
//! Senders hold its lock for a few instructions. The core takes all input at once by swapping buffers, and only the
//! first sender after that wakes it.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::{Notify, oneshot};
use trilith_proto::raftpb::{ConfChange, MessageType};
use trilith_raft::Node;
use trilith_rpc::status::{self, Code, Status};

use super::leases::LeaseCall;
use super::peers::PeerEvent;
use super::proposals::Proposal;
use super::reads::ReadRequest;
use super::transfers::Transfer;
use crate::config::MemorySizes;
use crate::maintenance::install::ReceivedSnapshot;
use crate::responses::Responder;

/// Applies separately to forwarded proposals and to other peer events, so that proposals cannot crowd out heartbeats.
const MAX_PEER_EVENTS: usize = 4096;
/// Limits the entries in queued appends, beside one more message. etcd's leader may have 512 MiB of them in flight.
const MAX_APPEND_BYTES: usize = 32 << 20;

/// A peer event was dropped because the queue is full. Its sender will retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the queue of peers' messages is full")]
pub struct QueueFull;

/// A client's change of the membership.
#[derive(Debug)]
pub(super) struct ConfProposal {
    pub(super) id: u64,
    pub(super) change: ConfChange,
    pub(super) started: Duration,
    pub(super) responder: Responder,
}

/// A request that has met damage.
#[derive(Debug)]
pub(super) struct RepairWait {
    /// When the request first met damage.
    pub(super) since: Duration,
    /// Receives Ok if the request should try again, or the code to fail with.
    pub(super) responder: oneshot::Sender<Result<(), Code>>,
}

/// A damaged peer's request for a snapshot.
#[derive(Debug)]
pub(super) struct StoreRequest {
    pub(super) from: u64,
    /// The peer's applied index. An older snapshot would take it back in time.
    pub(super) min_index: u64,
    pub(super) responder: oneshot::Sender<Result<(), Status>>,
}

/// Reads raft's state on the core's task.
pub(super) struct NodeQuery(pub(super) Box<dyn FnOnce(&Node) + Send>);

impl std::fmt::Debug for NodeQuery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("NodeQuery")
    }
}

/// Everything that has arrived since the last step.
#[derive(Debug, Default)]
pub(super) struct Input {
    pub(super) proposals: Vec<Proposal>,
    pub(super) conf_changes: Vec<ConfProposal>,
    pub(super) reads: Vec<ReadRequest>,
    pub(super) node_queries: Vec<NodeQuery>,
    pub(super) in_flight_queries: Vec<oneshot::Sender<bool>>,
    /// Calls that need the revision after the entries that this leader has announced.
    pub(super) announced_queries: Vec<oneshot::Sender<i64>>,
    pub(super) defragments: Vec<oneshot::Sender<Result<(), Status>>>,
    pub(super) transfers: Vec<Transfer>,
    pub(super) snapshots: Vec<ReceivedSnapshot>,
    pub(super) repair_waits: Vec<RepairWait>,
    pub(super) store_requests: Vec<StoreRequest>,
    pub(super) lease_calls: Vec<LeaseCall>,
    pub(super) memory_sizes: Option<MemorySizes>,
    pub(super) peer_events: Vec<PeerEvent>,
    /// How many of `peer_events` are forwarded proposals.
    peer_proposals: usize,
    /// The size of the entries in the appends among `peer_events`.
    append_bytes: usize,
}

impl Input {
    /// Corrects the requests that have arrived during a pause. Their handlers saw the time of the step before it.
    pub(super) fn start_no_earlier_than(&mut self, resumed_at: Duration) {
        let proposals = self.proposals.iter_mut().map(|proposal| &mut proposal.started);
        let conf_changes = self.conf_changes.iter_mut().map(|change| &mut change.started);
        let reads = self.reads.iter_mut().map(|read| &mut read.started);
        let transfers = self.transfers.iter_mut().map(|transfer| &mut transfer.started);
        for started in proposals.chain(conf_changes).chain(reads).chain(transfers) {
            *started = resumed_at.max(*started);
        }
    }
}

#[derive(Debug, Default)]
struct State {
    input: Input,
    is_notified: bool,
    is_closed: bool,
}

#[derive(Debug, Default)]
pub(super) struct Inbox {
    state: Mutex<State>,
    notify: Notify,
}

impl Inbox {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder of this lock panics")
    }

    /// Adds input and wakes the core. Fails with STOPPED once the inbox is closed.
    pub(super) fn push<T>(&self, add: impl FnOnce(&mut Input) -> T) -> Result<T, Status> {
        let mut state = self.lock();
        if state.is_closed {
            return Err(status::STOPPED);
        }
        let result = add(&mut state.input);
        let was_notified = std::mem::replace(&mut state.is_notified, true);
        drop(state);
        if !was_notified {
            self.notify.notify_one();
        }
        Ok(result)
    }

    /// Adds a request and waits for its response. Fails with STOPPED if the core stops first.
    pub(super) async fn call<T>(
        &self,
        add: impl FnOnce(&mut Input, oneshot::Sender<T>),
    ) -> Result<T, Status> {
        let (responder, response) = oneshot::channel();
        self.push(|input| add(input, responder))?;
        response.await.map_err(|_| status::STOPPED)
    }

    /// Adds a peer event. A closed inbox ignores it.
    pub(super) fn push_peer_event(&self, event: PeerEvent) -> Result<(), QueueFull> {
        let is_proposal =
            matches!(&event, PeerEvent::Message(message) if message.r#type() == MessageType::MsgProp);
        let append_bytes = match &event {
            PeerEvent::Message(message) if message.r#type() == MessageType::MsgApp => {
                message.entries.iter().map(|entry| entry.data().len()).sum()
            }
            _ => 0,
        };

        let add = |input: &mut Input| {
            let others = input.peer_events.len() - input.peer_proposals;
            let queued = if is_proposal { input.peer_proposals } else { others };
            if queued >= MAX_PEER_EVENTS || (append_bytes > 0 && input.append_bytes >= MAX_APPEND_BYTES) {
                return Err(QueueFull);
            }
            input.append_bytes += append_bytes;
            input.peer_proposals += usize::from(is_proposal);
            input.peer_events.push(event);
            Ok(())
        };
        self.push(add).unwrap_or(Ok(()))
    }

    /// Exchanges the queued input for drained buffers, which keep their capacity.
    pub(super) fn swap(&self, drained: &mut Input) {
        (drained.peer_proposals, drained.append_bytes) = (0, 0);
        let mut state = self.lock();
        state.is_notified = false;
        std::mem::swap(&mut state.input, drained);
    }

    pub(super) async fn notified(&self) {
        self.notify.notified().await;
    }

    /// Makes every later push fail.
    pub(super) fn close(&self) {
        self.lock().is_closed = true;
    }
}
