//! Decides who pays for the window of a call to the cluster.
//!
//! The cluster fills a window whether or not the client reads, and one write or one burst can fill thousands at once.
//! So a call whose responses may be long is accounted for before it opens.

use std::sync::Arc;

use trilith_net::grpc::server::{Call, Portion, ResponseSender};
use trilith_process::memory;
use trilith_rpc::pool::{Pool, Pools, Reservation};

use super::upstream::WINDOW_BYTES_MIN;

/// What a call keeps while its client does not read: a full window from the cluster, the frame that waits for the
/// client, and the rest of the read buffers that those are slices of. Measured as the growth of the resident set.
pub(super) const STALLED_CALL_BYTES: usize = 3 * WINDOW_BYTES_MIN;

/// The room for the reads that are open at the same time. It is apart from the budget, because many small reads would
/// make that short without needing the memory. It is as large as the budget, and so shrinks if memory is short.
#[derive(Debug, Clone)]
pub(super) struct ReadWindows(Arc<Pool>);

impl ReadWindows {
    pub(super) fn new(budget: &Pool) -> ReadWindows {
        let room = Pool::new(budget.limit());
        // It takes the place of a member's store, so the process leaves memory for it to fill.
        let measured = Arc::clone(&room);
        let used: Box<dyn Fn() -> usize + Send + Sync> = Box::new(move || measured.used());
        memory::add_store(used, Box::new(Pools::budget_limit));
        ReadWindows(room)
    }

    /// Waits until the client may have another open call with this path. None if the call needs no room: it has short
    /// responses, or waits for other clients.
    pub(super) async fn reserve(&self, path: &str, sender: &ResponseSender<'_>) -> Option<Portion> {
        let is_stream = match path.strip_prefix("/etcdserverpb.KV/")? {
            "Range" | "Txn" => false,
            "RangeStream" => true,
            _ => return None,
        };
        if self.0.limit() != sender.pool.limit() {
            self.0.set_limit(sender.pool.limit());
        }
        Some(sender.reserve_share(&self.0, STALLED_CALL_BYTES, is_stream).await)
    }
}

/// Charges an observer for its window, for as long as it is open. Windows beyond the minimum share a fixed amount of
/// memory.
pub(super) fn charge_observer(path: &str, call: &Call) -> Option<Reservation> {
    (path == "/v3electionpb.Election/Observe").then(|| call.lasting_holder().charge(STALLED_CALL_BYTES))
}
