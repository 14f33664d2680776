//! Sends a load to a cluster and measures it, for `benchmark` and `etcdctl check`.

mod keys;
mod pool;
mod recorder;

use std::cell::Cell;
use std::convert::Infallible;

pub(crate) use keys::{key_of, random, random_bytes};
pub(crate) use pool::Pool;
pub(crate) use recorder::{Measurements, Recorder, SECOND_PERCENTILES, Totals};
pub(crate) use trilith_load::{Schedule, Turn};

/// The parameters of [`trilith_load::drive`] for a command, which counts errors instead of stopping at one.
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
        let send = async |(): &mut (), turn| {
            send(turn).await;
            Ok::<_, Infallible>(())
        };
        let has_turn = |(): &(), number| number < self.total.get();
        let Ok(()) = trilith_load::drive(&mut vec![(); self.clients], self.schedule, has_turn, send).await;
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
