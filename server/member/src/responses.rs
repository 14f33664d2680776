//! Responses that are ready but not sent yet.
//!
//! A client must not see a response before its effect is published. So the core queues responses while it applies
//! entries, and sends them afterwards. Those for an I/O thread go to its [`Mailbox`] as one batch.
//!
//! No client is charged for a response until its handler has taken it. So once the handlers fall behind, the writer
//! builds only small responses, and leaves the others to them. It does the same while it is behind the log itself.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;

use tokio::sync::oneshot;
use trilith_engine::Root;
use trilith_rpc::pool::{Pool, Reservation};
use trilith_rpc::response::Response;
use trilith_rpc::status::Status;
use trilith_state::apply::Outcome;
use trilith_state::apply::deferred::Deferred;
use trilith_state::apply::range::Budget;

/// The charge for a call covers a response of this size.
const SMALL_RESPONSE_BYTES_MAX: usize = 4 << 10;
/// The total size of larger responses that may wait for their handlers. A step of the core builds about 1 MiB.
const UNTAKEN_BYTES_MAX: usize = 4 << 20;

/// A response as the core passes it to a request handler.
#[derive(Debug)]
pub(crate) enum CoreResponse {
    Encoded {
        response: Response,
        /// Counts the response until its handler has taken it, unless it is small.
        _untaken: Option<Reservation>,
    },
    /// The handler builds it from this root.
    Deferred(Box<Deferred>, Root),
}

type CoreResult = Result<CoreResponse, Status>;
type Batch = Vec<(Responder, CoreResult)>;

/// The channel on which a request handler awaits its response.
#[derive(Debug)]
pub(crate) struct Responder {
    sender: oneshot::Sender<CoreResult>,
    /// The mailbox of the handler's thread, if it has one.
    mailbox: Option<Arc<Mailbox>>,
}

impl From<oneshot::Sender<CoreResult>> for Responder {
    fn from(sender: oneshot::Sender<CoreResult>) -> Responder {
        Responder { sender, mailbox: None }
    }
}

impl Responder {
    pub(crate) fn route_through(&mut self, mailbox: &Arc<Mailbox>) {
        self.mailbox = Some(Arc::clone(mailbox));
    }

    /// Whether the handler has stopped waiting.
    pub(crate) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Wakes the handler directly.
    pub(crate) fn send(self, outcome: CoreResult) {
        respond(self.sender, outcome);
    }
}

/// The responses that one thread has yet to pass to its handlers.
#[derive(Debug, Default)]
pub(crate) struct Mailbox(Mutex<Mail>);

#[derive(Debug, Default)]
struct Mail {
    batch: Batch,
    waker: Option<Waker>,
    is_closed: bool,
}

impl Mailbox {
    fn lock(&self) -> MutexGuard<'_, Mail> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the responses from `batch` and wakes the owner. Returns false and takes none if the mailbox is closed.
    pub(crate) fn post(&self, batch: &mut Batch) -> bool {
        let mut mail = self.lock();
        if mail.is_closed {
            return false;
        }
        mail.batch.append(batch);
        let waker = mail.waker.take();
        drop(mail);

        if let Some(waker) = waker {
            waker.wake();
        }
        true
    }

    /// Exchanges the posted responses for an empty buffer. The next post wakes `waker`.
    pub(crate) fn swap(&self, drained: &mut Batch, waker: &Waker) {
        let mut mail = self.lock();
        std::mem::swap(&mut mail.batch, drained);
        mail.waker.get_or_insert_with(|| waker.clone());
    }

    /// Sends the posted responses. Later ones bypass the mailbox.
    pub(crate) fn close(&self) {
        let Mail { batch, .. } =
            std::mem::replace(&mut *self.lock(), Mail { is_closed: true, ..Mail::default() });
        batch.into_iter().for_each(|(responder, outcome)| responder.send(outcome));
    }
}

#[derive(Debug)]
pub(crate) struct ResponseQueue {
    queue: Batch,
    /// The buffers in which responses are sorted by mailbox. They are empty between calls.
    sorted: Vec<(Arc<Mailbox>, Batch)>,
    bytes_in_step: usize,
    untaken: Arc<Pool>,
    is_writer_behind: bool,
}

impl Default for ResponseQueue {
    fn default() -> ResponseQueue {
        ResponseQueue {
            queue: Batch::new(),
            sorted: Vec::new(),
            bytes_in_step: 0,
            untaken: Pool::new(UNTAKEN_BYTES_MAX),
            is_writer_behind: false,
        }
    }
}

impl ResponseQueue {
    /// The largest response to a write that the writer may build now.
    pub(crate) fn budget(&self) -> Budget {
        match self.untaken.used() < UNTAKEN_BYTES_MAX && !self.is_writer_behind {
            true => Budget::UNCHUNKED,
            false => Budget::of(SMALL_RESPONSE_BYTES_MAX),
        }
    }

    pub(crate) fn set_writer_behind(&mut self, is_behind: bool) {
        self.is_writer_behind = is_behind;
    }

    pub(crate) fn begin_step(&mut self) {
        self.bytes_in_step = 0;
    }

    /// The total size of this step's responses, sent or not.
    pub(crate) fn bytes_in_step(&self) -> usize {
        self.bytes_in_step
    }

    pub(crate) fn push(&mut self, responder: Responder, outcome: Outcome) {
        let bytes = outcome.as_ref().map_or(0, |response| response.0.len());
        self.bytes_in_step += bytes;
        let _untaken = (bytes > SMALL_RESPONSE_BYTES_MAX).then(|| self.untaken.charge(bytes));
        self.queue.push((responder, outcome.map(|response| CoreResponse::Encoded { response, _untaken })));
    }

    pub(crate) fn push_deferred(&mut self, responder: Responder, deferred: Box<Deferred>, root: Root) {
        // Before it deferred the response, the writer may have built as much of it as the budget allows.
        self.bytes_in_step += self.budget().left();
        self.queue.push((responder, Ok(CoreResponse::Deferred(deferred, root))));
    }

    /// Takes all responses from another queue.
    pub(crate) fn append(&mut self, other: &mut ResponseQueue) {
        self.queue.append(&mut other.queue);
    }

    /// Sends an error in place of each response.
    pub(crate) fn fail_all(&mut self, error: &Status) {
        self.queue.drain(..).for_each(|(responder, _)| responder.send(Err(error.clone())));
    }

    /// Sends all responses. Returns whether that has woken the owner of a mailbox.
    pub(crate) fn send_all(&mut self) -> bool {
        // The responses of a thread come in runs, so its buffer is mostly the one used last.
        let mut last = 0;
        for (responder, outcome) in self.queue.drain(..) {
            let Some(mailbox) = &responder.mailbox else {
                responder.send(outcome);
                continue;
            };
            let is_wanted = |(known, _): &(Arc<Mailbox>, Batch)| Arc::ptr_eq(known, mailbox);
            if !self.sorted.get(last).is_some_and(is_wanted) {
                last = self.sorted.iter().position(is_wanted).unwrap_or(self.sorted.len());
            }
            if last == self.sorted.len() {
                self.sorted.push((Arc::clone(mailbox), Batch::new()));
            }
            self.sorted[last].1.push((responder, outcome));
        }

        let mut has_posted = false;
        for (mailbox, batch) in self.sorted.iter_mut().filter(|(_, batch)| !batch.is_empty()) {
            has_posted |= mailbox.post(batch);
            batch.drain(..).for_each(|(responder, outcome)| responder.send(outcome));
        }
        has_posted
    }
}

/// Sends a response. It is no error if the caller has stopped waiting.
pub(crate) fn respond<T>(responder: oneshot::Sender<T>, response: T) {
    let _ = responder.send(response);
}
