//! Dispatches the core's output to the peer transport: raft messages, snapshots, and requests to other members.
//!
//! Dispatching never blocks the core. Anything slower than pushing to a queue runs on the transport's thread.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use trilith_member::core::{Handle, Outgoing, PeerEvent};
use trilith_member::service::cluster::{Peers, Promoting};
use trilith_proto::ETCD_VERSION;
use trilith_rpc::status;
use trilith_state::apply::members::{self, Member};

use crate::peer::{PeerError, Remote, Transport};

/// Time limit for fetching a member's version, on a new connection.
const VERSION_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay before a failed promotion request is retried.
const PROMOTE_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Time limit for a promotion request that is forwarded to the leader.
const PROMOTE_TIMEOUT: Duration = Duration::from_secs(5);

/// Dispatches the output of one step of the core.
pub(crate) fn to_peers(transport: &Transport, handle: &Handle, outgoing: Outgoing) {
    if let Some(membership) = outgoing.membership {
        let remotes = membership.members.into_iter().map(remote).collect();
        transport.set_members(remotes, membership.removed);
    }
    if !outgoing.messages.is_empty() {
        transport.send(outgoing.messages);
    }
    for (message, root) in outgoing.snapshots {
        transport.send_snapshot(message, root);
    }
    if !outgoing.leases.is_empty() {
        transport.forward_lease_calls(handle, outgoing.leases);
    }
    for call in outgoing.repairs {
        transport.send_repair(call);
    }
    if outgoing.asks_versions {
        transport.spawn(report_versions(transport.clone(), handle.clone()));
    }
}

fn remote(member: Member) -> Remote {
    Remote { id: member.id, urls: member.peer_urls }
}

impl Peers for Transport {
    fn active_since(&self, id: u64) -> Option<Duration> {
        Transport::active_since(self, id)
    }

    fn has_full_disk(&self, id: u64) -> bool {
        Transport::has_full_disk(self, id)
    }

    fn is_halted(&self, id: u64) -> bool {
        Transport::is_halted(self, id)
    }

    fn is_damaged(&self, id: u64) -> bool {
        Transport::is_damaged(self, id)
    }

    fn promote(&self, leader_urls: Vec<String>, id: u64, token: Option<String>) -> Promoting {
        let (transport, limit) = (self.clone(), self.timeout(PROMOTE_TIMEOUT));
        Box::pin(async move {
            match transport.promote(&leader_urls, id, token.as_deref(), limit).await {
                Ok(members) => Some(Ok(members)),
                Err(PeerError::Refused { code: 404, .. }) => Some(Err(status::MEMBER_NOT_FOUND)),
                Err(PeerError::Refused { code: 412, text, .. }) if text.contains("in sync with leader") => {
                    Some(Err(status::LEARNER_NOT_READY))
                }
                Err(PeerError::Refused { code: 412, .. }) => Some(Err(status::MEMBER_NOT_LEARNER)),
                Err(error) => {
                    log::warn!(error:% = error; "failed to ask the leader whether it has promoted a member");
                    sleep_until(Instant::now() + PROMOTE_RETRY_DELAY).await;
                    None
                }
            }
        })
    }
}

/// Reports the lowest version of all members to the core, which derives the cluster version from it.
async fn report_versions(transport: Transport, handle: Handle) {
    let members = members::list(handle.root().view()).unwrap_or_default();
    let own = handle.status().member_id;
    let mut lowest = Some(ETCD_VERSION.to_owned());
    let mut all_same_minor = true;

    for member in members.iter().filter(|member| member.id != own) {
        let mut version = None;
        for url in &member.peer_urls {
            match transport.fetch_version(url, transport.timeout(VERSION_TIMEOUT)).await {
                Ok(versions) => {
                    version = Some(versions.etcdserver);
                    break;
                }
                Err(error) => log::debug!(error:% = error; "failed to fetch a member's version"),
            }
        }

        // One member without a known version makes the lowest version unknown.
        all_same_minor &= version.as_deref().is_some_and(is_own_minor);
        lowest = match (lowest, version) {
            (Some(lowest), Some(version)) => lower(lowest, version),
            _ => None,
        };
    }

    // If this event is lost, the core asks again soon.
    let _ = handle.peer_event(PeerEvent::Versions { lowest });
    // A downgrade is complete once all members run its target version. The core knows whether one is in progress.
    if all_same_minor {
        let _ = handle.peer_event(PeerEvent::Downgraded);
    }
}

/// Whether `version` has the same major and minor version as this server.
fn is_own_minor(version: &str) -> bool {
    let minor = |text| members::parse_version(text).map(|(major, minor, _)| (major, minor));
    minor(version) == minor(ETCD_VERSION)
}

/// The lower of two versions; None if either is malformed.
fn lower(one: String, other: String) -> Option<String> {
    let (a, b) = (members::parse_version(&one)?, members::parse_version(&other)?);
    Some(if a <= b { one } else { other })
}
