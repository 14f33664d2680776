//! Chooses the successor of a leader that shuts down, in a cluster with priorities.
//!
//! There is no time for a whole trial: the client ports are closed, and leases run on. But the reports are some
//! seconds old, and a trial that has failed does not tell which end of a link is at fault. So the leader sends one
//! large probe to each voter, and chooses among those that respond.

use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::timeout;
use trilith_member::core::Handle;
use trilith_member::priority::is_eligible;

use super::registry::Registry;
use super::trial::large_probe;

/// Enough for a TLS handshake and a request, at the longest round trip with which priorities work.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// Hands over before a shutdown. If no peer has a priority, or if this fails, the core chooses the successor.
pub(super) async fn resign(registry: &Registry, core: &Handle) {
    let status = core.status();
    if status.leader != status.member_id || !registry.link.policy().has_preferred_peer() {
        return;
    }

    if let Some(successor) = choose_successor(registry, core, status.commit).await {
        log::info!("transferee-member-id":% = format!("{successor:x}"); "leadership transfer starting");
        let _ = timeout(TRANSFER_TIMEOUT, core.transfer_leader(successor)).await;
    }
}

/// The voter with the highest priority that responds and has the log up to `commit`. Otherwise the best one
/// that responds.
async fn choose_successor(registry: &Registry, core: &Handle, commit: u64) -> Option<u64> {
    let followers = registry.followers();
    let probe = async |id| {
        let report = large_probe(registry, &*registry.peer(id)?).await.ok()?;
        registry.link.policy().observe(core.now(), id, report);
        Some(id)
    };
    let voters = followers.iter().copied().filter(|id| is_eligible(core, 0, *id));
    let mut probes: FuturesUnordered<_> = voters.map(probe).collect();

    let best = |is_candidate: &dyn Fn(u64) -> bool| {
        let policy = registry.link.policy();
        policy.best_at_shutdown(&followers, |id| is_candidate(id) && is_eligible(core, commit, id))
    };
    let is_suitable = |id| is_eligible(core, commit, id) && registry.link.policy().is_unsuspected(id);
    let mut responsive = Vec::new();
    let collect = async {
        while let Some(outcome) = probes.next().await {
            responsive.extend(outcome);
            // A silent member delays the shutdown only while it may be the best one.
            let is_decided = match best(&|_| true) {
                Some(best) => responsive.contains(&best),
                None => responsive.iter().any(|id| is_suitable(*id)),
            };
            if is_decided {
                break;
            }
        }
    };
    let _ = timeout(PROBE_TIMEOUT, collect).await;

    let preferred = best(&|id| responsive.contains(&id));
    let logs = core.progress().into_iter().filter(|(id, _)| responsive.contains(id));
    preferred.or_else(|| registry.link.policy().fallback_at_shutdown(logs))
}
