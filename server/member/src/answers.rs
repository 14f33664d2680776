//! Responses that are ready but not sent yet.
//!
//! A client must not see a response before its effect is published. So the core queues responses while it applies
//! entries, and sends them afterwards.

use tokio::sync::oneshot;
use trilith_engine::Root;

use crate::apply::Answer;
use crate::apply::deferred::Deferred;
use crate::apply::range::Budget;
use crate::reply::Reply;
use crate::status::Status;

/// A response as the core passes it to a request handler.
#[derive(Debug)]
pub(crate) enum Response {
    Encoded(Reply),
    /// The handler builds it from this root.
    Deferred(Box<Deferred>, Root),
}

/// The channel on which a request handler awaits its response.
pub(crate) type Responder = oneshot::Sender<Result<Response, Status>>;

#[derive(Debug, Default)]
pub(crate) struct AnswerQueue {
    queue: Vec<(Responder, Result<Response, Status>)>,
    bytes_in_step: usize,
}

impl AnswerQueue {
    pub(crate) fn begin_step(&mut self) {
        self.bytes_in_step = 0;
    }

    /// The total size of this step's responses, sent or not.
    pub(crate) fn bytes_in_step(&self) -> usize {
        self.bytes_in_step
    }

    pub(crate) fn push(&mut self, responder: Responder, answer: Answer) {
        self.bytes_in_step += answer.as_ref().map_or(0, |reply| reply.0.len());
        self.queue.push((responder, answer.map(Response::Encoded)));
    }

    pub(crate) fn push_deferred(&mut self, responder: Responder, deferred: Box<Deferred>, root: Root) {
        // Before it deferred the response, the writer may have built as much of it as the budget allows.
        self.bytes_in_step += Budget::UNCHUNKED.left();
        self.queue.push((responder, Ok(Response::Deferred(deferred, root))));
    }

    /// Takes all responses from another queue.
    pub(crate) fn append(&mut self, other: &mut AnswerQueue) {
        self.queue.append(&mut other.queue);
    }

    /// Sends an error in place of each response.
    pub(crate) fn fail_all(&mut self, error: &Status) {
        self.queue.drain(..).for_each(|(responder, _)| respond(responder, Err(error.clone())));
    }

    pub(crate) fn send_all(&mut self) {
        for (responder, answer) in self.queue.drain(..) {
            respond(responder, answer);
        }
    }
}

/// Sends a response. It is no error if the caller has stopped waiting.
pub(crate) fn respond<T>(responder: oneshot::Sender<T>, response: T) {
    let _ = responder.send(response);
}
