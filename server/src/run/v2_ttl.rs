//! Ends the TTLs of v2 nodes on time after an election or a restart, which start their leases again.
//!
//! With each new leader, a member lists those leases, and later revokes them as a client would. That needs no
//! `--enable-v2`, because a proxy or another member may serve the API.
//!
//! A member that has seen a TTL begin counts it on its monotonic clock, so skew cannot end it early. Without that
//! knowledge only the leader acts, by the wall clock, as in etcd 3.4.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use prost::Message;
use tokio::time::timeout;
use trilith_engine::KeyRange;
use trilith_member::core::Handle;
use trilith_proto::etcdserverpb::LeaseRevokeRequest;
use trilith_proto::mvccpb::KeyValue;
use trilith_rpc::blocking;
use trilith_rpc::credentials::Caller;
use trilith_rpc::runtime::Runtime;
use trilith_rpc::status::{self, Status};
use trilith_state::apply::auth::ROOT;
use trilith_state::apply::command::Command;
use trilith_state::lease::SCAN_INTERVAL;
use trilith_v2::Path;
use trilith_v2::stored::Ttl;

/// A follower waits this much longer, so that it proposes nothing unless the leader runs etcd or knows less.
const FOLLOWER_DELAY: Duration = Duration::from_secs(1);
const REVOKES_IN_FLIGHT_MAX: usize = 256;

/// Leases, ordered by the core's time at which they end.
type Deadlines = BTreeSet<(Duration, i64)>;

/// Runs until `stopped` completes. The member must be ready, so that the grants that it applies from now on are new.
pub(super) async fn enforce(core: Handle, runtime: &'static dyn Runtime, stopped: impl Future) {
    let (core, ready_at) = (core.called_by(Caller::new(None, Some(ROOT.into()))), core.now());
    let (mut deadlines, mut listed_for) = (Deadlines::new(), None);
    let mut stopped = std::pin::pin!(stopped);
    while timeout(SCAN_INTERVAL, &mut stopped).await.is_err() {
        // A root of the current term has all writes of the earlier ones.
        let (term, member) = (core.root().applied().1, core.status());
        if member.leader == 0 || member.term != term {
            continue;
        }

        if listed_for != Some(term) {
            let (core, is_leader) = (core.clone(), member.leader == member.member_id);
            // After an error the leases still expire, and the next round tries again.
            let Ok(listed) = blocking::read(runtime, move || list(&core, ready_at, is_leader)).await else {
                continue;
            };
            (deadlines, listed_for) = (listed, Some(term));
        }
        while revoke_due(&core, &mut deadlines).await {}
    }
}

fn list(core: &Handle, ready_at: Duration, is_leader: bool) -> Result<Deadlines, Status> {
    let (root, (start, end)) = (core.root(), Path::root().key_range());
    let (view, mut deadlines) = (root.view().scanning(), Deadlines::new());
    for meta in view.keys(KeyRange { start: &start, end: Some(&end) }, 0)? {
        let meta = meta?;
        // A lease with further keys belongs to a v3 client.
        if meta.lease == 0 || view.lease_keys_from(meta.lease, b"", 2, usize::MAX)?.len() != 1 {
            continue;
        }

        let kv = KeyValue::decode(&*view.pair(&meta)?).map_err(Status::internal)?;
        let Some((ttl, granted_at)) = Ttl::of(&kv).zip(core.lease_granted_at(kv.lease)) else { continue };
        let deadline = match (granted_at > ready_at, is_leader) {
            (true, true) => granted_at.saturating_add(ttl.whole),
            (true, false) => (granted_at + FOLLOWER_DELAY).saturating_add(ttl.whole),
            // The core's time lags by up to one scan.
            (false, true) => core.now() + SCAN_INTERVAL + ttl.left,
            (false, false) => continue,
        };
        deadlines.insert((deadline, kv.lease));
    }
    Ok(deadlines)
}

/// Revokes a batch of the leases that are due. Returns whether that has removed any deadline.
async fn revoke_due(core: &Handle, deadlines: &mut Deadlines) -> bool {
    let due = deadlines.range(..(core.now(), i64::MIN)).take(REVOKES_IN_FLIGHT_MAX);
    let revocations = due.map(|&(deadline, id)| async move {
        // A node that was written again has another lease, and this one is gone.
        let is_gone = core.lease_granted_at(id).is_none() || {
            let outcome = core.propose(&Command::LeaseRevoke(LeaseRevokeRequest { id })).await;
            outcome.err().is_none_or(|error| error == status::LEASE_NOT_FOUND)
        };
        is_gone.then_some((deadline, id))
    });

    let (before, outcomes) = (deadlines.len(), join_all(revocations).await);
    for gone in outcomes.iter().flatten() {
        deadlines.remove(gone);
    }
    deadlines.len() < before
}
