//! Limits the uploads that queue for the budget at once.
//!
//! An upload shows that its client has stalled only after it has got memory, so a queue of such uploads moves slowly.
//! Responses must not wait behind all of them, and neither must a new upload. So most wait at this gate, which
//! sometimes takes the newest waiter instead of the oldest.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

const PERMITS: usize = 8;
/// One of this many permits goes to the newest waiter.
const NEWEST_INTERVAL: u64 = 4;

#[derive(Debug, Default)]
pub(crate) struct Gate(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// By the order of arrival. A waiter that is removed has a permit.
    waiting: BTreeMap<u64, Waker>,
    arrivals: u64,
    handovers: u64,
    permits_used: usize,
}

/// A permit, or a place in the queue for one. Dropping it passes it on.
#[derive(Debug)]
pub(crate) struct Permit<'a> {
    gate: &'a Gate,
    number: u64,
}

impl Gate {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Joins the queue at once. The future completes with the permit.
    pub(crate) fn enter(&self) -> impl Future<Output = Permit<'_>> {
        let state = &mut *self.lock();
        state.arrivals += 1;
        let permit = Permit { gate: self, number: state.arrivals };
        if state.permits_used < PERMITS {
            state.permits_used += 1;
        } else {
            state.waiting.insert(permit.number, Waker::noop().clone());
        }

        async move {
            poll_fn(|cx| {
                let mut state = self.lock();
                let Some(waker) = state.waiting.get_mut(&permit.number) else { return Poll::Ready(()) };
                waker.clone_from(cx.waker());
                Poll::Pending
            })
            .await;
            permit
        }
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let mut state = self.gate.lock();
        if state.waiting.remove(&self.number).is_some() {
            return;
        }

        state.handovers += 1;
        let next = match state.handovers % NEWEST_INTERVAL {
            0 => state.waiting.pop_last(),
            _ => state.waiting.pop_first(),
        };
        match next {
            Some((_, waker)) => waker.wake(),
            None => state.permits_used -= 1,
        }
    }
}
