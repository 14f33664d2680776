//! The sliding window of batches in flight: they complete in any order, and are acknowledged in ticket order.

use std::collections::VecDeque;

/// The maximum number of batches in flight. Recovery relies on it to tell a torn write from damage (see `recover`).
pub(crate) const MAX_IN_FLIGHT: usize = 4;

/// The batches from the oldest unacknowledged one to the newest submitted one.
#[derive(Debug, Default)]
pub(crate) struct Window {
    durable: u64,
    /// For each ticket from `durable + 1` on, whether its batch has completed.
    completed: VecDeque<bool>,
}

impl Window {
    /// The ticket up to which all batches are durable.
    pub(crate) fn durable(&self) -> u64 {
        self.durable
    }

    /// The number of unacknowledged batches, including completed ones that wait for an earlier batch.
    pub(crate) fn len(&self) -> usize {
        self.completed.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.completed.is_empty()
    }

    /// The number of batches that have not completed.
    pub(crate) fn incomplete(&self) -> usize {
        self.completed.iter().filter(|completed| !**completed).count()
    }

    /// Adds the next batch.
    pub(crate) fn submit(&mut self, ticket: u64) {
        assert_eq!(ticket, self.durable + self.len() as u64 + 1, "a batch is submitted out of order");
        assert!(self.len() < MAX_IN_FLIGHT, "batch {ticket} exceeds the limit of batches in flight");
        self.completed.push_back(false);
    }

    /// Records that a batch is durable, and acknowledges all batches before the first incomplete one.
    pub(crate) fn complete(&mut self, ticket: u64) {
        let oldest = self.durable + 1;
        assert!((oldest..oldest + self.len() as u64).contains(&ticket), "batch {ticket} is not in flight");
        let completed = &mut self.completed[(ticket - oldest) as usize];
        assert!(!*completed, "batch {ticket} completed twice");
        *completed = true;

        while self.completed.front() == Some(&true) {
            self.completed.pop_front();
            self.durable += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full_window() -> Window {
        let mut window = Window::default();
        (1..=4).for_each(|ticket| window.submit(ticket));
        window
    }

    #[test]
    fn batches_are_acknowledged_in_order() {
        let mut window = full_window();
        let states = [3, 1, 4, 2].map(|ticket| {
            window.complete(ticket);
            (window.durable(), window.len(), window.incomplete())
        });
        assert_eq!(states, [(0, 4, 3), (1, 3, 2), (1, 3, 1), (4, 0, 0)]);
    }

    #[test]
    #[should_panic(expected = "exceeds the limit")]
    fn only_the_oldest_batch_frees_a_slot() {
        let mut window = full_window();
        window.complete(2);
        window.submit(5);
    }

    #[test]
    #[should_panic(expected = "out of order")]
    fn skipping_a_ticket_panics() {
        Window::default().submit(2);
    }

    #[test]
    #[should_panic(expected = "is not in flight")]
    fn completing_an_unsubmitted_batch_panics() {
        full_window().complete(5);
    }

    #[test]
    #[should_panic(expected = "completed twice")]
    fn completing_a_batch_twice_panics() {
        let mut window = full_window();
        window.complete(2);
        window.complete(2);
    }
}
