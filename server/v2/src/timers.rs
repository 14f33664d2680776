//! Does at the end of a TTL what its lease cannot: it ends a TTL below v3's minimum, and purges a directory's keys.
//! A proxy of etcd also ends other TTLs, whose leases an election would start again.
//!
//! No result depends on a timer. Without it, a TTL lasts as long as its lease. The keys of an expired directory
//! are invisible, and the next request that meets them purges them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::task::{self, AbortHandle};
use tokio::time::{Instant, sleep, sleep_until};
use trilith_rpc::status::Status;

use crate::error::is_unauthorized;
use crate::path::Path;
use crate::record::Node;
use crate::session::Session;
use crate::txn;

/// Further paths get no timer.
const TIMERS_MAX: usize = 8192;
/// How often a timer tries its calls, and the pause between them.
const ATTEMPTS_MAX: usize = 10;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The timers of a process, at most one for each path. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Timers(Arc<Mutex<HashMap<Path, AbortHandle>>>);

impl Timers {
    fn lock(&self) -> MutexGuard<'_, HashMap<Path, AbortHandle>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether there is room for a timer that only guards against an election.
    pub(crate) fn are_plentiful(&self) -> bool {
        self.lock().len() < TIMERS_MAX / 2
    }

    /// Revokes the lease of a node at the deadline. That is harmless if the node has got another lease by then.
    pub(crate) fn expire(&self, session: &Session, node: &Node, deadline: Instant) {
        self.start(session, node.path.clone(), Some((node.lease, deadline)), node.is_directory());
    }

    /// Stops the timer of a node that has been replaced or deleted.
    pub(crate) fn cancel(&self, path: &Path) {
        if let Some(timer) = self.lock().remove(path) {
            timer.abort();
        }
    }

    /// Deletes the keys of an expired directory in the background.
    pub(crate) fn purge(&self, session: &Session, path: Path) {
        self.start(session, path, None, true);
    }

    fn start(&self, session: &Session, path: Path, lease: Option<(i64, Instant)>, purges: bool) {
        let mut timers = self.lock();
        if timers.contains_key(&path) || timers.len() >= TIMERS_MAX {
            return;
        }

        let (all, own, mut session) = (self.clone(), path.clone(), session.fork());
        let task = task::spawn_local(async move {
            if let Some((_, deadline)) = lease {
                sleep_until(deadline).await;
            }
            Box::pin(fire(&mut session, lease.map(|(id, _)| id), purges.then_some(&own))).await;

            let mut timers = all.lock();
            if timers.get(&own).is_some_and(|timer| timer.id() == task::id()) {
                timers.remove(&own);
            }
        });
        timers.insert(path, task.abort_handle());
    }
}

/// Both calls can be repeated without harm.
async fn fire(session: &mut Session, lease: Option<i64>, directory: Option<&Path>) {
    for _ in 0..ATTEMPTS_MAX {
        let calls = session.in_time(async |session| {
            if let Some(lease) = lease {
                session.revoke(lease).await?;
            }
            if let Some(directory) = directory {
                session.txn(&txn::purge(directory)).await?;
            }
            Ok::<_, Status>(())
        });
        match calls.await {
            Err(status) if !is_unauthorized(&status) => sleep(RETRY_PAUSE).await,
            _ => return,
        }
    }
}
