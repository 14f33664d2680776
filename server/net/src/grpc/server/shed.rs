//! Closes connections while lasting memory is overdrawn, and no large holder can pay.
//!
//! That happens if the limit is lowered, if other members grant leases, which this one cannot refuse, or if thousands
//! of connections grow. The newest go first: they would not have been accepted if the memory had been missing earlier,
//! and they are the ones that a leak has opened.

use std::cmp::Reverse;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::sleep;
use trilith_rpc::lasting::{self, LastingHolder};
use trilith_rpc::pool::Pool;

/// How often the largest holders are looked for.
const REVIEW_INTERVAL: Duration = Duration::from_millis(100);
/// A server with few clients has no reason to wake often.
const CALM_INTERVAL: Duration = Duration::from_secs(1);
/// The time for closed connections to show in the measured memory.
const SHED_INTERVAL: Duration = Duration::from_millis(200);
/// A round frees the limit divided by this as a margin, and up to as much again of the excess.
const MARGIN_DIVISOR: usize = 16;
/// What the end of a connection frees beside its holder's memory.
const CONNECTION_BYTES: usize = 32 << 10;
/// A connection without streams or leases loses little. It counts as newer by the number of all divided by this.
const STATELESS_DIVISOR: usize = 3;

/// A connection that can be closed.
struct Seat {
    holder: LastingHolder,
    shed: Notify,
}

/// The connections of all servers of the process, oldest first.
fn seats() -> MutexGuard<'static, Vec<Weak<Seat>>> {
    static SEATS: Mutex<Vec<Weak<Seat>>> = Mutex::new(Vec::new());
    SEATS.lock().unwrap_or_else(PoisonError::into_inner)
}

fn take_seat(holder: LastingHolder) -> Arc<Seat> {
    let seat = Arc::new(Seat { holder, shed: Notify::new() });
    let seats = &mut *seats();
    if seats.len() == seats.capacity() {
        seats.retain(|seat| seat.strong_count() > 0);
        // With room to spare, the passes take constant time for each connection.
        seats.reserve(seats.len());
    }
    seats.push(Arc::downgrade(&seat));
    seat
}

/// Serves a connection until it ends or is shed.
pub(super) async fn unless_shed(holder: LastingHolder, serving: Pin<&mut impl Future<Output = ()>>) {
    let seat = take_seat(holder);
    tokio::select! {
        biased;
        () = seat.shed.notified() => {}
        () = serving => {}
    }
}

/// Closes the largest holders when the pool is full, or else the newest connections. Never returns.
pub(super) async fn relieve(pool: &Pool) {
    let _reviewer = lasting::become_reviewer(pool).await;
    loop {
        let is_relieved = lasting::review(pool);
        let interval = if pool.headroom() == 0 && !is_relieved {
            log::warn!(
                "connections and leases exceed their memory: closing connections; raise the memory limit"
            );
            shed_newest(pool);
            SHED_INTERVAL
        } else if pool.used() < pool.limit() / 16 {
            CALM_INTERVAL
        } else {
            REVIEW_INTERVAL
        };
        sleep(interval).await;
    }
}

/// Runs one round. The excess is partly a guess from measurements, so a large one takes several.
fn shed_newest(pool: &Pool) {
    let margin_bytes = pool.limit() / MARGIN_DIVISOR;
    let excess_bytes = pool.used().saturating_sub(pool.limit() + pool.limit() / 8).min(margin_bytes);

    let is_of_pool = |seat: &Arc<Seat>| std::ptr::eq(&**seat.holder.pool(), pool);
    let mut ranked = Vec::from_iter(seats().iter().filter_map(Weak::upgrade).filter(is_of_pool).enumerate());
    let stateless_lead = ranked.len() / STATELESS_DIVISOR;
    ranked.sort_by_cached_key(|(position, seat)| {
        Reverse(if seat.holder.has_state() { *position } else { position + stateless_lead })
    });

    let mut freed_bytes = 0;
    for (count, (_, seat)) in ranked.iter().enumerate() {
        // The older half never pays for the margin.
        let wanted_bytes = if count < ranked.len() / 2 { excess_bytes + margin_bytes } else { excess_bytes };
        if count > 0 && freed_bytes >= wanted_bytes {
            break;
        }
        seat.shed.notify_one();
        freed_bytes += CONNECTION_BYTES + seat.holder.bytes();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// Returns the positions that a round closes. Its margin is that of four idle connections.
    fn shed_positions(count: usize, stream_bytes: impl Fn(usize) -> usize) -> Vec<usize> {
        let pool = Pool::new(2 << 20);
        let seats = Vec::from_iter((0..count).map(|_| take_seat(LastingHolder::new(&pool, None))));
        let charge = |position: usize| seats[position].holder.charge(stream_bytes(position));
        let _streams = Vec::from_iter((0..count).map(charge));
        let _connections = pool.charge(pool.headroom());

        shed_newest(&pool);
        (0..count).filter(|position| seats[*position].shed.notified().now_or_never().is_some()).collect()
    }

    #[test]
    fn the_newest_connections_go_first_and_those_without_state_a_little_earlier() {
        assert_eq!(shed_positions(30, |_| 1), [26, 27, 28, 29]);
        assert_eq!(shed_positions(30, |position| usize::from(position >= 10)), [26, 27, 28, 29]);
        assert_eq!(shed_positions(30, |position| usize::from(position >= 25)), [21, 22, 23, 24]);
    }

    #[test]
    fn a_round_counts_what_connections_hold_and_spares_the_older_half() {
        assert_eq!(shed_positions(30, |_| 32 << 10), [28, 29]);
        assert_eq!(shed_positions(4, |_| 1), [2, 3]);
    }

    #[tokio::test]
    async fn two_servers_with_one_pool_shed_once() {
        let pool = Pool::new(2 << 20);
        let mut seats = Vec::from_iter((0..30).map(|_| take_seat(LastingHolder::new(&pool, None))));
        let _connections = pool.charge(pool.headroom());

        let mut servers = [Box::pin(relieve(&pool)), Box::pin(relieve(&pool))];
        for server in &mut servers {
            server.now_or_never();
            seats.retain(|seat| seat.shed.notified().now_or_never().is_none());
        }

        assert_eq!(seats.len(), 26);
    }
}
