//! Lets the calls of a connection wait for memory that they keep until their client has read.
//!
//! A connection may hold as much as is still free, so a client that does not read leaves room for the others. It may
//! always have one call, so nothing needs to be taken back. Thousands of connections take turns with their calls.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, Notify};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use trilith_rpc::pool::{Pool, Reservation, Reserve};

use crate::overload::{self, CHECK_INTERVAL};

const TURN_TIME_MAX: Duration = Duration::from_secs(2);

/// What one connection holds of a pool.
#[derive(Debug, Default)]
pub(super) struct Share {
    held_bytes: Cell<usize>,
    /// Only the first waiter watches the pool.
    queue: Mutex<()>,
    has_shrunk: Notify,
}

/// One call's part of its connection's share. Dropping it returns the memory.
#[derive(Debug)]
pub struct Portion {
    share: Rc<Share>,
    memory: Reservation,
    /// Holds the call's turn for a limited time.
    _turn: Option<JoinSet<()>>,
}

impl Share {
    /// Waits for room, and then for the `turn`. No call begins while `is_critical`, since it may
    /// have been admitted long ago.
    pub(super) async fn reserve(
        self: Rc<Share>,
        pool: &Arc<Pool>,
        bytes: usize,
        turn: Option<Reserve>,
        is_critical: impl Fn() -> bool,
    ) -> Portion {
        let has_room = || {
            let held = self.held_bytes.get();
            held == 0 || held + bytes <= pool.limit().saturating_sub(pool.used())
        };

        let first = self.queue.lock().await;
        while !has_room() {
            // Other connections return their memory without a notification.
            let _ = timeout(CHECK_INTERVAL, self.has_shrunk.notified()).await;
        }
        let turn = match turn {
            Some(turn) => Some(turn.await),
            None => None,
        };
        overload::until(|| !is_critical()).await;
        drop(first);

        self.held_bytes.update(|held| held + bytes);
        Portion { share: self, memory: pool.charge(bytes), _turn: turn.map(expiring) }
    }
}

/// A client that does not read must not keep its turn. Its call then counts as its lasting memory.
fn expiring(turn: Reservation) -> JoinSet<()> {
    let mut holding = JoinSet::new();
    holding.spawn(async move {
        sleep(TURN_TIME_MAX).await;
        drop(turn);
    });
    holding
}

impl Drop for Portion {
    fn drop(&mut self) {
        self.share.held_bytes.update(|held| held - self.memory.bytes());
        self.share.has_shrunk.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn take_all(share: &Rc<Share>, pool: &Arc<Pool>) -> Vec<Portion> {
        std::iter::from_fn(|| Rc::clone(share).reserve(pool, 10, None, || false).now_or_never()).collect()
    }

    #[tokio::test]
    async fn each_stalled_connection_takes_half_of_the_rest_and_at_least_one_portion() {
        let pool = Pool::new(160);
        let held = [(); 7].map(|()| take_all(&Rc::default(), &pool));
        assert_eq!(held.each_ref().map(Vec::len), [8, 4, 2, 1, 1, 1, 1]);
    }

    #[tokio::test]
    async fn a_call_goes_on_when_its_own_connection_or_another_returns_memory() {
        let pool = Pool::new(100);
        let others = pool.charge(100);
        let share = Rc::<Share>::default();
        let first = take_all(&share, &pool);

        let mut second = Box::pin(Rc::clone(&share).reserve(&pool, 10, None, || false));
        assert!((&mut second).now_or_never().is_none());
        drop(first);
        let _second = second.now_or_never().expect("the connection has no other call");

        let mut third = Box::pin(Rc::clone(&share).reserve(&pool, 10, None, || false));
        assert!((&mut third).now_or_never().is_none());
        drop(others);
        third.await;
    }
}
