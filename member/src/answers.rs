//! Responses that are ready but not sent yet.
//!
//! A client must not see a response before its effect is published. So the core queues responses while it applies
//! entries, and sends them afterwards.

use tokio::sync::oneshot;

use crate::apply::Answer;
use crate::status::Status;

/// The channel on which a request handler awaits its response.
pub(crate) type Responder = oneshot::Sender<Answer>;

#[derive(Debug, Default)]
pub(crate) struct AnswerQueue {
    queue: Vec<(Responder, Answer)>,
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
        self.queue.push((responder, answer));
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
