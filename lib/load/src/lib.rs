//! The load generator of the tools, the benchmarks and the system tests. It decides when each client sends a request.
//! The caller supplies the connections, builds the requests and checks the responses.
//!
//! All clients run in one task, to take as little CPU time as possible from a server on the same machine. Requests
//! that are overdue exist only as a number, so memory does not grow while the server stalls.
#![forbid(unsafe_code)]

use std::cell::Cell;
use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

/// The delay that a closed loop makes up for. Timers fire up to this late, which would otherwise lower the rate.
const TIMER_SLACK: Duration = Duration::from_millis(2);

/// When requests are sent.
#[derive(Clone, Copy, Debug)]
pub enum Schedule {
    /// As soon as a client is free.
    Unlimited,
    /// Each client pauses this long after each response.
    Paused(Duration),
    /// At most one in each interval. A stall postpones all later requests.
    Closed(Duration),
    /// On a fixed schedule with this interval. The wait for a free client counts as latency.
    Open(Duration),
}

/// The order to send one request.
#[derive(Clone, Copy, Debug)]
pub struct Turn {
    /// The index of the client.
    pub client: usize,
    /// Counts the requests of all clients, from 0.
    pub number: u64,
    /// The time from which latency is measured.
    pub start: Instant,
}

/// Calls `send` for one turn after another, with at most one request in flight for each client.
///
/// Before each turn, `has_turn` gets the client and the turn's number. If it returns false, that client ends.
///
/// # Errors
/// The first error of `send`. The other requests in flight are abandoned.
pub async fn drive<C, E>(
    clients: &mut [C],
    schedule: Schedule,
    has_turn: impl Fn(&C, u64) -> bool,
    send: impl AsyncFn(&mut C, Turn) -> Result<(), E>,
) -> Result<(), E> {
    let (next, due) = (Cell::new(0), Cell::new(Instant::now()));
    let run_client = async |(client, state): (usize, &mut C)| {
        while has_turn(state, next.get()) {
            let number = next.replace(next.get() + 1);
            let start = wait_for_turn(schedule, &due).await;
            send(state, Turn { client, number, start }).await?;
            if let Schedule::Paused(pause) = schedule
                && !pause.is_zero()
            {
                tokio::time::sleep(pause).await;
            }
        }
        Ok(())
    };

    let clients: FuturesUnordered<_> = clients.iter_mut().enumerate().map(&run_client).collect();
    // Tokio's budget is per task: with it, most clients that have a response would be polled in vain.
    tokio::task::unconstrained(clients.try_collect()).await
}

async fn wait_for_turn(schedule: Schedule, next_due: &Cell<Instant>) -> Instant {
    let now = Instant::now();
    let (due, interval) = match schedule {
        Schedule::Unlimited | Schedule::Paused(_) => return now,
        Schedule::Closed(interval) => (next_due.get().max(now - TIMER_SLACK), interval),
        Schedule::Open(interval) => (next_due.get(), interval),
    };
    next_due.set(due + interval);
    if due > now {
        // The client was free in time, so a late timer is not the server's latency.
        tokio::time::sleep_until(due).await;
        return Instant::now();
    }
    if matches!(schedule, Schedule::Open(_)) { due } else { now }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    const INTERVAL: Duration = Duration::from_millis(10);

    /// The starts of the five turns after one that stalls for ten intervals, and the end of the stall.
    async fn starts_after_a_stall(schedule: Schedule) -> (Vec<Instant>, Instant) {
        let (starts, end) = (RefCell::new(Vec::new()), Cell::new(Instant::now()));
        let send = async |(): &mut (), turn: Turn| {
            if turn.number > 0 {
                starts.borrow_mut().push(turn.start);
            } else {
                tokio::time::sleep(10 * INTERVAL).await;
                end.set(Instant::now());
            }
            Ok::<_, ()>(())
        };
        drive(&mut [()], schedule, |(), number| number < 6, send).await.unwrap();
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

    #[tokio::test]
    async fn a_pause_follows_each_response() {
        let (starts, end) = starts_after_a_stall(Schedule::Paused(INTERVAL)).await;
        assert!(starts[0] >= end + INTERVAL && starts[4] >= end + 5 * INTERVAL);
    }

    #[tokio::test]
    async fn an_error_ends_the_load_while_another_client_waits() {
        let send = async |fails: &mut bool, turn: Turn| {
            if *fails { Err(turn.client) } else { std::future::pending().await }
        };
        assert_eq!(drive(&mut [false, true], Schedule::Unlimited, |_, _| true, send).await, Err(1));
    }
}
