//! Compacts when the history of v2 nodes is about to fill the quota, since v2 clients never do.
//!
//! It runs on each member with `--enable-v2` and no retention, whatever its role. The decision depends only on the
//! store, so a restart loses nothing. The calls of the v2 layer wait for it, so that fast writers cannot outrun it.

use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use trilith_engine::{KeyRange, StoreError, View};
use trilith_member::core::Handle;
use trilith_net::grpc::client::{Receiver, Sender};
use trilith_net::http::v2::{ClientInfo, LocalFuture, LocalServices};
use trilith_proto::etcdserverpb::CompactionRequest;
use trilith_rpc::blocking;
use trilith_rpc::runtime::Runtime;
use trilith_rpc::status::{self, Status};
use trilith_state::apply::command::Command;
use trilith_v2::{Cluster, Path};

/// Below this share of the quota, all history stays.
const FULL_PERCENT: u64 = 70;
/// A v2 history below the quota divided by this is no reason to take that of v3 clients.
const HISTORY_DIVISOR: u64 = 128;
/// etcd 3.4 keeps 1,000 events for watchers. Here an event takes up to two revisions.
const WINDOW_REVISIONS: i64 = 2000;
/// The longest delay of a call. A store whose compaction takes longer has room for the writes meanwhile.
const WAIT_MAX: Duration = Duration::from_secs(1);
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The interval of the checks for writes that come through a proxy or the v3 API.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A member's own services, whose calls first make room if necessary. Clones share their state.
#[derive(Debug, Clone)]
pub(super) struct CompactingServices {
    services: Arc<LocalServices>,
    core: Handle,
    runtime: &'static dyn Runtime,
    progress: Arc<Mutex<Progress>>,
}

#[derive(Debug, Default)]
struct Progress {
    /// The store's revision at the last check. Without a quorum it stands still, so that reads do not wait.
    checked: i64,
    /// The revision of the last compaction that calls have waited for.
    awaited: i64,
}

enum Decision {
    Keep,
    Compact(i64),
    /// The compaction to this revision is still removing history.
    Await(i64),
}

impl CompactingServices {
    pub(super) fn new(
        services: LocalServices,
        core: Handle,
        runtime: &'static dyn Runtime,
    ) -> CompactingServices {
        CompactingServices { services: Arc::new(services), core, runtime, progress: Arc::default() }
    }

    /// Checks the history at intervals, until `stopped` completes.
    pub(super) async fn check_until(self, stopped: impl Future) {
        let mut stopped = std::pin::pin!(stopped);
        while timeout(CHECK_INTERVAL, &mut stopped).await.is_err() {
            self.make_room().await;
        }
    }

    async fn make_room(&self) {
        let Ok(quota) = u64::try_from(self.core.quota().bytes()) else { return };
        if is_nearly_full(self.core.status().db_size_in_use, quota)
            && let Ok(Err(error)) = timeout(WAIT_MAX, Box::pin(self.compact_if_due(quota))).await
            // Another member was faster.
            && error != status::COMPACTED
        {
            log::warn!(error:%; "cannot compact the history of the v2 API; trying again after the next write");
        }
    }

    async fn compact_if_due(&self, quota: u64) -> Result<(), Status> {
        let mut progress = self.progress.lock().await;
        let (current, awaited) = (self.core.root().view().revision(), progress.awaited);
        if std::mem::replace(&mut progress.checked, current) == current {
            return Ok(());
        }

        loop {
            let (root, size) = (self.core.root(), self.core.status().db_size_in_use);
            match blocking::read(self.runtime, move || Ok(decide(root.view(), size, quota)?)).await? {
                Decision::Compact(revision) => {
                    self.core
                        .propose(&Command::Compaction(CompactionRequest { revision, physical: false }))
                        .await?;
                    log::info!(revision; "compacted, because the history of the v2 API was about to fill the quota");
                }
                Decision::Await(revision) if revision != awaited => {
                    progress.awaited = revision;
                    sleep(REMOVAL_POLL_INTERVAL).await;
                }
                Decision::Await(_) | Decision::Keep => return Ok(()),
            }
        }
    }
}

impl Cluster for CompactingServices {
    fn open<'a>(
        &'a self,
        client: &'a ClientInfo,
        method: &'a str,
        metadata: HeaderMap,
    ) -> LocalFuture<'a, Result<(Sender, Receiver), Status>> {
        Box::pin(async move {
            self.make_room().await;
            self.services.open(client, method, metadata).await
        })
    }
}

fn is_nearly_full(size: u64, quota: u64) -> bool {
    size >= quota / 100 * FULL_PERCENT
}

/// Compacts a nearly full store if v2's history exceeds the room that is left. `size` is what the quota counts.
fn decide(view: View<'_>, size: u64, quota: u64) -> Result<Decision, StoreError> {
    // Until the next checkpoint, `size` includes what the last compaction has removed.
    let size = size.min(view.bolt_entry_bytes()?);
    let (start, end) = Path::root().key_range();
    let history = view.usage(KeyRange { start: &start, end: Some(&end) })?.history_bytes;
    if !is_nearly_full(size, quota) || history < quota.saturating_sub(size).max(quota / HISTORY_DIVISOR) {
        return Ok(Decision::Keep);
    }
    if view.finished_compaction()? < view.compact_revision() {
        return Ok(Decision::Await(view.compact_revision()));
    }

    // Half of the revisions stay, or up to three quarters if the window needs them.
    let revisions = view.revision() - view.compact_revision().max(0);
    let kept = WINDOW_REVISIONS.min(revisions / 4 * 3).max(revisions / 2);
    Ok(if revisions > 0 { Decision::Compact(view.revision() - kept) } else { Decision::Keep })
}
