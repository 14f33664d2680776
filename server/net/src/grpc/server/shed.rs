//! Closes connections while lasting memory is overdrawn.

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::sleep;
use trilith_rpc::lasting;
use trilith_rpc::pool::Pool;

/// How often the largest holders are looked for.
const REVIEW_INTERVAL: Duration = Duration::from_millis(100);
/// How often connections learn that their memory is overdrawn.
const SHED_INTERVAL: Duration = Duration::from_secs(1);
/// The last connection reacts this much later than the first.
const SHED_DELAY_MAX: Duration = Duration::from_millis(500);
/// The first connections free up to the limit divided by this. Without a margin, the leases that arrive during the
/// delay would close the last ones too.
const SHED_MARGIN_DIVISOR: usize = 16;

/// Makes all connections check their pool.
static OVERDRAWN: Notify = Notify::const_new();

/// Serves a connection until it ends, or until its pool has no headroom. That happens if the limit is lowered, or if
/// other members grant leases, which this one cannot refuse. Each connection that ends makes room for the others.
///
/// Connections without streams or leases go before all others, so that a leak of them displaces no working client.
/// Within both groups the newest go first: they would not have been accepted if the memory had been missing earlier.
pub(super) async fn unless_shed(
    pool: &Pool,
    has_state: impl Fn() -> bool,
    serving: Pin<&mut impl Future<Output = ()>>,
) {
    static CONNECTIONS: AtomicU64 = AtomicU64::new(0);
    let number = CONNECTIONS.fetch_add(1, Ordering::Relaxed);
    let shed = async {
        loop {
            OVERDRAWN.notified().await;
            let age = 1.0 - number as f64 / CONNECTIONS.load(Ordering::Relaxed) as f64;
            let rank = if has_state() { (1.0 + age) / 2.0 } else { age / 2.0 };
            Box::pin(sleep(SHED_DELAY_MAX.mul_f64(rank))).await;
            if pool.headroom() as f64 <= (pool.limit() / SHED_MARGIN_DIVISOR) as f64 * (1.0 - rank) {
                return;
            }
        }
    };
    tokio::select! {
        biased;
        () = serving => {}
        () = shed => {}
    }
}

/// Closes connections while lasting memory is overdrawn: the largest holders, or else the newest. Never returns.
pub(super) async fn relieve(pool: &Pool) {
    loop {
        let is_relieved = lasting::review(pool);
        let must_shed = pool.headroom() == 0 && !is_relieved;
        if must_shed {
            log::warn!(
                "connections and leases exceed their memory: closing connections; raise the memory limit"
            );
            OVERDRAWN.notify_waiters();
        }

        // A server with few clients has no reason to wake often.
        let is_calm = pool.used() < pool.limit() / 16;
        sleep(if must_shed || is_calm { SHED_INTERVAL } else { REVIEW_INTERVAL }).await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;
    use std::sync::Arc;

    use tokio::task::yield_now;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_old_idle_connection_is_shed_before_a_new_one_with_streams() {
        let pool = Pool::new(1 << 20);
        let connections = [false, true].map(|has_state| {
            let pool = Arc::clone(&pool);
            tokio::spawn(async move {
                let _memory = pool.charge(600 << 10);
                unless_shed(&pool, || has_state, pin!(pending::<()>())).await;
            })
        });
        yield_now().await;

        OVERDRAWN.notify_waiters();
        sleep(SHED_INTERVAL).await;
        assert_eq!(connections.map(|connection| connection.is_finished()), [true, false]);
    }
}
