//! The bounded queue between a feed and a group of watchers.
//!
//! A full queue drops its oldest batches, so the feed never waits. The newest batch always stays and reveals the gap.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::mpsc::UnboundedSender;

use super::batch::Batch;
use super::source::Topic;

/// Limits the references to batches, which each queue has for itself.
const QUEUE_BATCHES_MAX: usize = 4096;
/// The capacity that an empty queue keeps.
const IDLE_CAPACITY: usize = 16;

#[derive(Debug, Default)]
struct State {
    batches: VecDeque<Arc<Batch>>,
    bytes: usize,
    scheduled: bool,
}

impl State {
    fn pop(&mut self) -> Option<Arc<Batch>> {
        let batch = self.batches.pop_front()?;
        self.bytes -= batch.bytes();
        if self.batches.is_empty() {
            assert_eq!(self.bytes, 0, "an empty queue holds no bytes");
            self.batches.shrink_to(IDLE_CAPACITY);
        }
        Some(batch)
    }
}

#[derive(Debug)]
pub(super) struct Queue {
    pub(super) topic: Arc<Topic>,
    /// The groups of the client's stream that have work. Holds each group at most once.
    ready: UnboundedSender<Arc<Topic>>,
    state: Mutex<State>,
}

impl Queue {
    pub(super) fn new(topic: Arc<Topic>, ready: UnboundedSender<Arc<Topic>>) -> Queue {
        Queue { topic, ready, state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a batch. All queues of a feed refer to the same newest batches, so `bytes_max` also limits their sum.
    pub(super) fn push(&self, batch: Arc<Batch>, bytes_max: usize) {
        let mut state = self.state();
        while (state.bytes + batch.bytes() > bytes_max || state.batches.len() >= QUEUE_BATCHES_MAX)
            && state.pop().is_some()
        {}
        state.bytes += batch.bytes();
        state.batches.push_back(batch);
        drop(state);
        self.schedule();
    }

    pub(super) fn pop(&self) -> Option<Arc<Batch>> {
        self.state().pop()
    }

    /// Makes the client's stream run the group.
    pub(super) fn schedule(&self) {
        if !std::mem::replace(&mut self.state().scheduled, true) {
            // Fails only if the client is gone.
            let _ = self.ready.send(self.topic.clone());
        }
    }

    /// Notes that the group runs. Returns the number of queued batches; any later one schedules the group again.
    pub(super) fn begin_run(&self) -> usize {
        let mut state = self.state();
        state.scheduled = false;
        state.batches.len()
    }
}
