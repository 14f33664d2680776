//! Carries the requests of one I/O thread to the core, and their responses back, in batches.
//!
//! Waking a task on another thread costs more than applying a put. So handlers leave their requests in their thread's
//! outbox. The relay's task runs after the handlers that are ready, and passes the whole outbox to the core. The core
//! posts a step's responses to the relay's mailbox, and the relay wakes the handlers on their own thread. It also
//! distributes changes to watchers.
//!
//! The proposals of a thread keep their order. A thread without a relay uses the core's inbox directly.
//!
//! All linearizable reads of an outbox become one request. A serializable read involves neither the core nor a relay.

use std::cell::RefCell;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use tokio::sync::oneshot;
use trilith_rpc::status::{self, Status};

use super::proposals::Proposal;
use super::reads::{Need, ReadRequest};
use super::shared::{Shared, lock};
use crate::responses::{Mailbox, respond};

thread_local! {
    static OUTBOX: RefCell<Option<Outbox>> = const { RefCell::new(None) };
}

/// The requests that a thread has not passed to the core yet.
struct Outbox {
    shared: Arc<Shared>,
    mailbox: Arc<Mailbox>,
    proposals: Vec<Proposal>,
    reads: Vec<ReadRequest>,
    /// Wakes the relay. The first request takes it.
    waker: Option<Waker>,
}

/// Adds a request to the calling thread's outbox. Returns the request if the thread has no relay to this core.
fn add<T>(shared: &Arc<Shared>, request: T, add: impl FnOnce(&mut Outbox, T)) -> Option<T> {
    OUTBOX.with_borrow_mut(|outbox| {
        let Some(outbox) = outbox.as_mut().filter(|outbox| Arc::ptr_eq(&outbox.shared, shared)) else {
            return Some(request);
        };
        add(outbox, request);
        if let Some(waker) = outbox.waker.take() {
            waker.wake();
        }
        None
    })
}

/// Sends a proposal to the core. If the core has stopped, this fails or drops the responder.
pub(super) fn propose(shared: &Arc<Shared>, proposal: Proposal) -> Result<(), Status> {
    let direct = add(shared, proposal, |outbox, mut proposal| {
        proposal.responder.route_through(&outbox.mailbox);
        outbox.proposals.push(proposal);
    });
    direct.map_or(Ok(()), |proposal| shared.inbox.push(|input| input.proposals.push(proposal)))
}

/// Sends a read to the core. If the core has stopped, this fails or drops the responder.
pub(super) fn read(shared: &Arc<Shared>, read: ReadRequest) -> Result<(), Status> {
    let direct = match read.need {
        Need::AllEntries => add(shared, read, |outbox, read| outbox.reads.push(read)),
        Need::Revocations(..) | Need::Progress => Some(read),
    };
    direct.map_or(Ok(()), |read| shared.inbox.push(|input| input.reads.push(read)))
}

impl Outbox {
    fn flush(&mut self) {
        if self.proposals.is_empty() && self.reads.is_empty() {
            return;
        }
        let read = self.merge_reads();
        let pushed = self.shared.inbox.push(|input| {
            input.proposals.append(&mut self.proposals);
            input.reads.extend(read);
        });
        if pushed.is_err() {
            self.proposals.clear();
        }
    }

    /// Replaces the reads by one. It reaches the core after all of them began, so its read point is valid for each.
    fn merge_reads(&mut self) -> Option<ReadRequest> {
        if self.reads.len() <= 1 {
            return self.reads.pop();
        }

        let reads = std::mem::take(&mut self.reads);
        let (started, (responder, response)) = (reads[0].started, oneshot::channel());
        self.shared.runtime.spawn(Box::pin(async move {
            let result: Result<(), Status> = response.await.unwrap_or(Err(status::STOPPED));
            reads.into_iter().for_each(|read| respond(read.responder, result.clone()));
        }));
        Some(ReadRequest { started, need: Need::AllEntries, responder })
    }
}

/// The registration of a thread's relay. Dropping it loses neither a request nor a response.
struct Relay {
    shared: Arc<Shared>,
    mailbox: Arc<Mailbox>,
}

impl Relay {
    fn register(shared: Arc<Shared>) -> Relay {
        let relay = Relay { shared: Arc::clone(&shared), mailbox: Arc::default() };
        lock(&shared.relays).push(Arc::clone(&relay.mailbox));

        let mailbox = Arc::clone(&relay.mailbox);
        let outbox = Outbox { shared, mailbox, proposals: Vec::new(), reads: Vec::new(), waker: None };
        assert!(OUTBOX.replace(Some(outbox)).is_none(), "a thread has one relay");
        relay
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        lock(&self.shared.relays).retain(|mailbox| !Arc::ptr_eq(mailbox, &self.mailbox));
        if let Some(mut outbox) = OUTBOX.take() {
            outbox.flush();
        }
        self.mailbox.close();
        self.shared.hub.distribute();
    }
}

/// Runs the relay of the calling thread, until the future is dropped on that thread.
pub(super) async fn run(shared: Arc<Shared>) {
    let relay = Relay::register(shared);
    let mut batch = Vec::new();

    // One pass for each poll, so that a busy core cannot keep the thread from its connections.
    poll_fn(|cx| {
        OUTBOX.with_borrow_mut(|outbox| {
            let outbox = outbox.as_mut().expect("the relay stays on its thread");
            outbox.flush();
            outbox.waker.get_or_insert_with(|| cx.waker().clone());
        });

        relay.mailbox.swap(&mut batch, cx.waker());
        relay.shared.hub.distribute();
        batch.drain(..).for_each(|(responder, outcome)| responder.send(outcome));
        Poll::Pending
    })
    .await
}
