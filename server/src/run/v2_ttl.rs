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
use trilith_engine::{KeyRange, Revision, StoreError, View};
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

/// Leases, ordered by the core's time at which they end, each with the revision of its record.
type Deadlines = BTreeSet<(Duration, i64, Revision)>;

/// Runs until `stopped` completes. The member must be ready, so that the grants that it applies from now on are new.
pub(super) async fn enforce(core: Handle, runtime: &'static dyn Runtime, min_ttl: i64, stopped: impl Future) {
    let (core, ready_at) = (core.called_by(Caller::new(None, Some(ROOT.into()))), core.now());
    let (mut deadlines, mut listed_for, mut warned_for) = (Deadlines::new(), None, None);
    let mut stopped = std::pin::pin!(stopped);
    while timeout(SCAN_INTERVAL, &mut stopped).await.is_err() {
        // A root of the current term has all writes of the earlier ones.
        let (term, member) = (core.root().applied().1, core.status());
        if member.leader == 0 || member.term != term {
            continue;
        }

        let round = async {
            if listed_for != Some(term) {
                let (core, is_leader) = (core.clone(), member.leader == member.member_id);
                deadlines =
                    blocking::scan(runtime, move || list(&core, ready_at, min_ttl, is_leader)).await?;
                listed_for = Some(term);
            }
            while revoke_due(&core, runtime, &mut deadlines).await? {}
            Ok::<_, Status>(())
        };
        if let Err(error) = round.await
            && warned_for.replace(term) != Some(term)
        {
            log::warn!(error:% = error; "cannot check the TTLs of v2 nodes, which may expire late; retrying");
        }
    }
}

fn list(core: &Handle, ready_at: Duration, min_ttl: i64, is_leader: bool) -> Result<Deadlines, Status> {
    let (root, (start, end)) = (core.root(), Path::root().key_range());
    let (view, mut deadlines) = (root.view().scanning(), Deadlines::new());
    for meta in view.keys(KeyRange { start: &start, end: Some(&end) }, 0)? {
        let meta = meta?;
        if meta.lease == 0 {
            continue;
        }

        let kv = KeyValue::decode(&*view.pair(&meta)?).map_err(Status::internal)?;
        let Some((ttl, granted_at)) = Ttl::of(&kv).zip(core.lease_granted_at(kv.lease)) else { continue };
        // A lease with another TTL than its record's belongs to a v3 client.
        let expected = ttl.whole.as_secs().max(min_ttl.cast_unsigned());
        if core.lease_ttl(kv.lease).is_none_or(|(granted, _)| granted.cast_unsigned() != expected) {
            continue;
        }

        let deadline = match (granted_at > ready_at, is_leader) {
            (true, true) => granted_at.saturating_add(ttl.whole),
            (true, false) => (granted_at + FOLLOWER_DELAY).saturating_add(ttl.whole),
            // The core's time lags by up to one scan.
            (false, true) => core.now() + SCAN_INTERVAL + ttl.left,
            (false, false) => continue,
        };
        deadlines.insert((deadline, kv.lease, meta.modified));
    }
    Ok(deadlines)
}

/// Revokes a batch of the leases that are due. Returns whether that has removed any deadline.
async fn revoke_due(core: &Handle, runtime: &dyn Runtime, deadlines: &mut Deadlines) -> Result<bool, Status> {
    let due = deadlines.iter().take_while(|(deadline, ..)| *deadline < core.now());
    let due = Vec::from_iter(due.take(REVOKES_IN_FLIGHT_MAX).copied());
    if due.is_empty() {
        return Ok(false);
    }

    // The listing may be hours old, and this member may lag.
    core.read_point().await?;
    let reader = core.clone();
    let checked: Vec<_> = blocking::scan(runtime, move || {
        let root = reader.root();
        due.into_iter()
            .map(|entry @ (_, id, record)| Ok((entry, holds_only(root.view(), id, record)?)))
            .collect()
    })
    .await?;

    let revocations = checked.into_iter().map(|(entry @ (_, id, _), is_own)| async move {
        let is_done = !is_own || {
            let outcome = core.propose(&Command::LeaseRevoke(LeaseRevokeRequest { id })).await;
            outcome.err().is_none_or(|error| error == status::LEASE_NOT_FOUND)
        };
        is_done.then_some(entry)
    });

    let (before, outcomes) = (deadlines.len(), join_all(revocations).await);
    for done in outcomes.iter().flatten() {
        deadlines.remove(done);
    }
    Ok(deadlines.len() < before)
}

/// Whether the only key of a lease is the unchanged record. Otherwise the lease is gone, or a v3 client uses it.
fn holds_only(view: View<'_>, lease: i64, record: Revision) -> Result<bool, StoreError> {
    let keys = view.lease_keys_from(lease, b"", 2, usize::MAX)?;
    let [key] = &keys[..] else { return Ok(false) };
    let meta = view.keys(KeyRange { start: key, end: None }, 0)?.next().transpose()?;
    Ok(meta.is_some_and(|meta| meta.modified == record))
}
