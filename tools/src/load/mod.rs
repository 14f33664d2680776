//! Sends a load to a cluster and measures it, for `benchmark` and `etcdctl check`.
//!
//! All clients run in one task, to take as little CPU time as possible from a server on the same machine. Requests
//! that are overdue exist only as a number, so memory does not grow while the server stalls.

mod keys;
mod pool;
mod recorder;

use std::cell::Cell;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

pub(crate) use keys::{key_of, random, random_bytes};
pub(crate) use pool::Pool;
pub(crate) use recorder::{Measurements, Recorder, SECOND_PERCENTILES, Totals};

/// The delay that a closed loop makes up for. Timers fire up to this late, which would otherwise lower the rate.
const TIMER_SLACK: Duration = Duration::from_millis(2);

/// When requests are sent.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Schedule {
    /// As soon as a client is free.
    Unlimited,
    /// At most one in each interval. A stall postpones all later requests.
    Closed(Duration),
    /// On a fixed schedule with this interval. The wait for a free client counts as latency.
    Open(Duration),
}

/// The order to send one request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Turn {
    pub(crate) client: usize,
    /// Counts the requests of all clients, from 0.
    pub(crate) number: u64,
    /// The time from which latency is measured.
    pub(crate) start: Instant,
}

/// Hands out turns to clients, each of which has at most one request in flight.
pub(crate) struct Load {
    clients: usize,
    total: Cell<u64>,
    schedule: Schedule,
}

impl Load {
    pub(crate) fn new(clients: usize, total: u64, schedule: Schedule) -> Load {
        Load { clients, total: Cell::new(total), schedule }
    }

    /// Lets `drive` return once the turns that it has handed out are complete.
    pub(crate) fn stop(&self) {
        self.total.set(0);
    }

    /// Calls `send` for each turn.
    pub(crate) async fn drive(&self, send: impl AsyncFn(Turn)) {
        let (next, due) = (Cell::new(0), Cell::new(Instant::now()));
        let run_client = async |client| {
            while next.get() < self.total.get() {
                let number = next.replace(next.get() + 1);
                let start = self.wait_for_turn(&due).await;
                send(Turn { client, number, start }).await;
            }
        };
        let clients: FuturesUnordered<_> = (0..self.clients).map(&run_client).collect();
        // Tokio's budget is per task: with it, most clients that have an answer would be polled in vain.
        tokio::task::unconstrained(clients.collect::<()>()).await;
    }

    async fn wait_for_turn(&self, next_due: &Cell<Instant>) -> Instant {
        let now = Instant::now();
        let (due, interval) = match self.schedule {
            Schedule::Unlimited => return now,
            Schedule::Closed(interval) => (next_due.get().max(now - TIMER_SLACK), interval),
            Schedule::Open(interval) => (next_due.get(), interval),
        };
        next_due.set(due + interval);
        if due > now {
            // The client was free in time, so a late timer is not the server's latency.
            tokio::time::sleep_until(due).await;
            return Instant::now();
        }
        if matches!(self.schedule, Schedule::Open(_)) { due } else { now }
    }
}

/// Runs `work`, and `background` for at most as long.
pub(crate) async fn alongside<T>(work: impl Future<Output = T>, background: impl Future<Output = ()>) -> T {
    let mut work = Box::pin(work);
    tokio::select! {
        outcome = &mut work => outcome,
        () = background => work.await,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    const INTERVAL: Duration = Duration::from_millis(10);

    /// The starts of the five turns after one that stalls for ten intervals, and the end of the stall.
    async fn starts_after_a_stall(schedule: Schedule) -> (Vec<Instant>, Instant) {
        let (starts, end) = (RefCell::new(Vec::new()), Cell::new(Instant::now()));
        let send = async |turn: Turn| {
            if turn.number > 0 {
                return starts.borrow_mut().push(turn.start);
            }
            tokio::time::sleep(10 * INTERVAL).await;
            end.set(Instant::now());
        };
        Load::new(1, 6, schedule).drive(send).await;
        (starts.take(), end.get())
    }

    #[tokio::test]
    async fn an_open_loop_keeps_its_schedule() {
        let (starts, end) = starts_after_a_stall(Schedule::Open(INTERVAL)).await;
        assert!(starts[4] < end && starts.windows(2).all(|pair| pair[1] - pair[0] == INTERVAL));
    }

    #[tokio::test]
    async fn a_closed_loop_does_not_catch_up() {
        let (starts, end) = starts_after_a_stall(Schedule::Closed(INTERVAL)).await;
        assert!(starts[0] >= end && starts[4] >= end + 4 * INTERVAL - TIMER_SLACK);
    }
}
