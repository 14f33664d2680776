//! Dispatches the core's output to the peer transport: raft messages, snapshots, and requests to other members.
//!
//! Dispatching never blocks the core. Anything slower than pushing to a queue runs on the transport's thread.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use trilith_member::apply::members::{self, Member};
use trilith_member::core::{Handle, LeaseCall, LeaseTtl, Outgoing, PeerEvent};
use trilith_member::service::cluster::{Peers, Promoting};
use trilith_member::status;
use trilith_proto::ETCD_VERSION;

use crate::peer::{PeerError, Remote, Transport};

/// Time limit for fetching a member's version.
const VERSION_TIMEOUT: Duration = Duration::from_secs(1);
/// Time limit for a lease request that is forwarded to the leader.
const LEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before a failed promotion request is retried.
const PROMOTE_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Time limit for a promotion request that is forwarded to the leader.
const PROMOTE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before a failed lease request is retried.
const LEASE_RETRY_DELAY: Duration = Duration::from_millis(50);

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
    for request in outgoing.leases {
        transport.spawn(forward_lease_request(transport.clone(), handle.clone(), request));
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

/// Forwards a keep-alive or time-to-live request to the leader. The caller retries if its reply channel is dropped.
async fn forward_lease_request(transport: Transport, handle: Handle, request: LeaseCall) {
    let leader = members::get(handle.root().view(), handle.facts().leader);
    let urls = leader.ok().flatten().map(|leader| leader.peer_urls).unwrap_or_default();
    match request {
        LeaseCall::Renew { id, answer } => {
            let renewed = transport.lease_keep_alive(&urls, id, LEASE_TIMEOUT).await;
            match renewed {
                Ok(ttl) => drop(answer.send(Ok(ttl))),
                Err(PeerError::Refused { code: 404, .. }) => drop(answer.send(Ok(0))),
                Err(error) => delay_retry(error, answer).await,
            }
        }
        LeaseCall::TimeToLive { id, keys, answer } => {
            let response = transport.lease_time_to_live(&urls, id, keys, LEASE_TIMEOUT).await;
            match response {
                Ok(response) => {
                    let response = response
                        .lease_time_to_live_response
                        .map(|response| LeaseTtl { header: None, ..response });
                    drop(answer.send(Ok(response)));
                }
                Err(PeerError::Refused { code: 404, .. }) => drop(answer.send(Ok(None))),
                Err(error) => delay_retry(error, answer).await,
            }
        }
    }
}

/// Drops the reply channel after a delay, so that the caller does not retry in a busy loop.
async fn delay_retry<T>(error: PeerError, reply: T) {
    log::debug!(error:% = error; "failed to forward a lease request to the leader");
    sleep_until(Instant::now() + LEASE_RETRY_DELAY).await;
    drop(reply);
}

impl Peers for Transport {
    fn active_since(&self, id: u64) -> Option<Duration> {
        Transport::active_since(self, id)
    }

    fn promote(&self, leader_urls: Vec<String>, id: u64, token: Option<String>) -> Promoting {
        let transport = self.clone();
        Box::pin(async move {
            match transport.promote(&leader_urls, id, token.as_deref(), PROMOTE_TIMEOUT).await {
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
    let own = handle.facts().member_id;
    let mut lowest = Some(ETCD_VERSION.to_owned());
    let mut all_same_minor = true;

    for member in members.iter().filter(|member| member.id != own) {
        let mut version = None;
        for url in &member.peer_urls {
            match transport.fetch_version(url, VERSION_TIMEOUT).await {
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
