//! Divides the memory that the proxy may use.

use std::sync::Arc;

use trilith_rpc::pool::{Pool, Pools};

const CACHE_BYTES_MAX: usize = 32 << 20;
/// The receive window of a call to the cluster. The minimum is one DATA frame.
const WINDOW_BYTES_MIN: usize = 16 << 10;
const WINDOW_BYTES_MAX: usize = 256 << 10;
/// A window is sized so that this many stalled calls together hold as much memory as the pool of buffers.
const STALLED_CALLS: usize = 1536;

#[derive(Debug, Clone)]
pub(super) struct Budget {
    /// Responses and events on their way to clients. Nothing waits for this pool: what does not fit passes through
    /// in chunks.
    pub(super) buffers: Arc<Pool>,
    watchers: Arc<Pool>,
    pub(super) cache_bytes: usize,
    /// The unread bytes that the cluster may send for one call, and so what a stalled client costs.
    pub(super) window_bytes: u32,
}

impl Budget {
    /// Derives the budget from the pools of the process. The cache and the window keep their first size.
    pub(super) fn new(pools: &Pools) -> Budget {
        let bytes = pools.watches.limit();
        Budget {
            buffers: Arc::clone(&pools.watches),
            watchers: Pool::new(0),
            cache_bytes: (bytes / 3 * 2).min(CACHE_BYTES_MAX),
            window_bytes: (bytes / STALLED_CALLS).clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX) as u32,
        }
    }

    /// The pool for watchers, with their watches on the cluster, and for the streams of keep-alives. It is twice as
    /// large as the buffers, since a proxy has no store to leave room for.
    pub(super) fn watchers(&self) -> &Arc<Pool> {
        self.watchers.set_limit(2 * self.buffers.limit());
        &self.watchers
    }
}
