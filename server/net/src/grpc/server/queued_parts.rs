//! Counts the parts of a stream that h2 has not written yet.
//!
//! Each takes an entry in the connection's table of frames, which never shrinks, and is ten times as large as a lease
//! renewal. The client's window limits only their bytes. So while memory is scarce, a stream waits for its own parts
//! instead of enlarging the table.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;

use super::tables::Tables;

/// A stream may queue this many parts however scarce memory is.
const FRUGAL_PARTS_MAX: usize = 8;

#[derive(Debug, Default)]
pub(super) struct QueuedParts(Arc<Queue>);

#[derive(Debug, Default)]
struct Queue {
    len: AtomicUsize,
    shrunk: Notify,
}

/// The guard of a part. h2 drops it once the part is written or discarded.
pub(super) struct QueuedPart {
    queue: Arc<Queue>,
    _entry: Arc<()>,
}

impl QueuedParts {
    pub(super) fn add(&self, tables: &Tables) -> QueuedPart {
        self.0.len.fetch_add(1, Ordering::SeqCst);
        QueuedPart { queue: Arc::clone(&self.0), _entry: tables.add_part() }
    }

    /// Waits until the stream may queue another part. Only one task may wait.
    pub(super) async fn room(&self, tables: &Tables) {
        while self.0.len.load(Ordering::SeqCst) >= FRUGAL_PARTS_MAX && tables.has_enough_parts() {
            self.0.shrunk.notified().await;
        }
    }
}

impl Drop for QueuedPart {
    fn drop(&mut self) {
        self.queue.len.fetch_sub(1, Ordering::SeqCst);
        self.queue.shrunk.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use trilith_rpc::lasting::LastingHolder;
    use trilith_rpc::pool::Pool;

    use super::*;

    #[test]
    fn a_stream_enlarges_the_table_only_while_memory_is_plentiful() {
        let pool = Pool::new(4 << 20);
        let tables = Tables::new(&LastingHolder::new(&pool, None));
        let fill = |stream: &QueuedParts| {
            let has_room = || stream.room(&tables).now_or_never();
            Vec::from_iter(std::iter::from_fn(|| has_room().map(|()| stream.add(&tables))).take(1000))
        };
        let [first, second] = [(); 2].map(|()| QueuedParts::default());

        assert_eq!(fill(&first).len(), 1000);
        assert_eq!(pool.used() >> 10, 289);

        let _others = pool.charge(pool.limit() / 2);
        let reused = fill(&first);
        assert_eq!((reused.len(), fill(&second).len()), (1000, FRUGAL_PARTS_MAX));
    }
}
