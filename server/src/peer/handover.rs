//! Carries out the handovers that [`trilith_member::priority`] decides on, and serves `POST /raft/handover`.
//!
//! Raft drops the proposals that reach a leader during a transfer. So the leader first has every healthy member hold
//! back its clients' new writes, and finish those in flight. A member resumes by itself in the next term, or after a
//! time limit, so a leader that dies meanwhile leaves nothing behind.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{OptionFuture, join_all};
use http::{HeaderMap, Method};
use tokio::time::{sleep, timeout};
use trilith_member::core::Handle;
use trilith_member::priority::{Decision, is_eligible};
use trilith_rpc::status::{self, Status};

use super::headers::id_in;
use super::link::SHORT_RESPONSE_BYTES_MAX;
use super::probe::{REPORT_HEADER, probe, report_in};
use super::registry::Registry;

pub(super) const PATH: &str = "/raft/handover";
/// The term for whose rest the receiver pauses its writes, in hex. 0 only exchanges reports.
const PAUSE_HEADER: &str = "x-trilith-pause-term";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time for the writes in flight. The rest of the pause is for the transfer.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// A candidate's last probes end in time for its response to reach the leader.
const PROBE_TIMEOUT: Duration = Duration::from_millis(600);
/// The core holds back no write for longer than this.
const PAUSE_MAX: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// This member's report, as the value of its header.
pub(super) fn own_report(registry: &Registry, core: &Handle) -> String {
    let is_impaired = registry.is_stalled.load(Ordering::Relaxed) || core.is_disk_full() || core.is_damaged();
    let connected = registry.mutual_peers();
    let mut report = registry.link.policy().report(core.now(), core.is_ready() && !is_impaired, &connected);
    report.has_full_disk = core.is_disk_full();
    // The stall monitor expects no progress from a follower that is not ready.
    report.is_halted |= report.has_full_disk && !core.is_ready();
    report.is_damaged = core.is_damaged();
    serde_json::to_string(&report).expect("a struct of numbers always encodes")
}

/// Checks for a better leader whenever this member leads. Never returns.
pub(super) async fn run(registry: &Registry, core: &Handle) {
    let mut previous = Decision::Stay;
    loop {
        let commit = core.status().commit;
        sleep(CHECK_INTERVAL).await;

        let decision = decide(registry, core, commit);
        match decision {
            Decision::HandOver(successor) => {
                let id = format!("{successor:x}");
                match hand_over(registry, core, successor, commit).await {
                    Ok(()) => log::info!("transferee-member-id" = id.as_str();
                        "transferred leadership to a member with a higher priority"),
                    Err(error) => log::warn!("transferee-member-id" = id.as_str(), error:%;
                        "cannot transfer leadership to a member with a higher priority; trying again later"),
                }
            }
            _ if decision == previous => {}
            Decision::CoolingDown => log::info!(
                "a member has a higher priority, but the last handover was less than five minutes ago, \
                 or move-leader has chosen this leader within that time"
            ),
            Decision::MissingLink => log::info!(
                "a member has a higher priority, but lacks a link to another member, or did within five minutes; \
                 check that all members can open connections to each other's peer URLs"
            ),
            Decision::Stay => {}
        }
        previous = decision;
    }
}

fn decide(registry: &Registry, core: &Handle, commit: u64) -> Decision {
    let status = core.status();
    if status.leader != status.member_id {
        return Decision::Stay;
    }

    let connected = registry.connected_peers();
    registry.link.policy().decide(core.now(), status.term, &connected, |id| is_eligible(core, commit, id))
}

/// Before a shutdown: hands over to the peer with the highest priority. If there is none, or if this fails, the core
/// chooses the successor.
pub(super) async fn resign(registry: &Registry, core: &Handle) {
    let commit = core.status().commit;
    let connected = registry.connected_peers();
    let successor = registry.link.policy().best_above(0, &connected, |id| is_eligible(core, commit, id));
    if let Some(successor) = successor {
        log::info!("transferee-member-id":% = format!("{successor:x}"); "leadership transfer starting");
        let _ = timeout(PAUSE_MAX, core.transfer_leader(successor)).await;
    }
}

async fn hand_over(registry: &Registry, core: &Handle, successor: u64, commit: u64) -> Result<(), String> {
    let term = core.status().term;
    let peers: Vec<u64> = registry.link.policy().healthy_peers().collect();
    let exchange_all = |term| join_all(peers.iter().map(move |id| exchange(registry, core, *id, term)));
    let (own, others) = tokio::join!(pause_writes(core, term, false), exchange_all(term));

    let own = own.map_err(|error| format!("this member did not finish its writes: {error}"));
    let paused = others.into_iter().fold(own, Result::and);
    paused.inspect_err(|_| registry.link.policy().postpone(core.now()))?;

    // The responses have brought current reports.
    if decide(registry, core, commit) != Decision::HandOver(successor) {
        registry.link.policy().postpone(core.now());
        return Err("the cluster has changed meanwhile".to_owned());
    }
    registry.link.policy().begin_cooldown(core.now());
    // The peers learn of the cooldown at once, since this member may restart before their next probe.
    let (transfer, _) = tokio::join!(core.transfer_leader(successor), exchange_all(0));
    transfer.map_err(|error| error.to_string())
}

/// Exchanges reports with a peer, unless it was removed. With a `pause_term`, the peer first pauses its writes.
pub(super) async fn exchange(
    registry: &Registry,
    core: &Handle,
    id: u64,
    pause_term: u64,
) -> Result<(), String> {
    let Some(peer) = registry.peer(id) else { return Ok(()) };
    let (link, url, report) = (&registry.link, peer.url(), own_report(registry, core));
    let request = || {
        let request = link.request(Method::POST, PATH).header(REPORT_HEADER, &report);
        request.header(PAUSE_HEADER, format!("{pause_term:x}"))
    };
    let dialer = &link.options.dialer;
    let response =
        link.pool.call(dialer, &url, request, Bytes::new(), DRAIN_TIMEOUT, SHORT_RESPONSE_BYTES_MAX).await;

    let (head, _) = response.map_err(|error| format!("member {id:x} did not finish its writes: {error}"))?;
    link.policy().observe(core.now(), id, report_in(&head.headers));
    Ok(())
}

/// The peer's side of [`exchange`].
pub(super) async fn respond(
    registry: &Registry,
    core: &Handle,
    from: u64,
    headers: &HeaderMap,
) -> Result<(), Status> {
    registry.link.policy().observe(core.now(), from, report_in(headers));
    let (status, is_candidate) = (core.status(), registry.link.policy().outranks(from));
    match id_in(headers, PAUSE_HEADER).unwrap_or(0) {
        0 => Ok(()),
        term if (term, from) == (status.term, status.leader) => {
            let probes = OptionFuture::from(is_candidate.then(|| probe_again(registry, core)));
            let (paused, _) = tokio::join!(pause_writes(core, term, is_candidate), probes);
            paused
        }
        _ => Err(status::LEADER_CHANGED),
    }
}

/// Updates the peers that this member reports as reached. Its routine probes notice a failed link only after seconds.
async fn probe_again(registry: &Registry, core: &Handle) {
    let connected = registry.connected_peers();
    let reached = registry.link.policy().report(core.now(), true, &connected).reached;
    let peers: Vec<_> = reached.into_iter().filter_map(|id| registry.peer(id)).collect();
    join_all(peers.iter().map(|peer| probe(&registry.link, peer, PROBE_TIMEOUT))).await;
}

/// Holds back new writes until `term` ends. Returns when this member has applied its earlier ones. A candidate for
/// the leadership must also catch up; the lag of other members must not prevent the handover.
async fn pause_writes(core: &Handle, term: u64, is_candidate: bool) -> Result<(), Status> {
    let (limit, paused) = (core.limit_writes(0), core.clone());
    tokio::spawn(timeout(PAUSE_MAX, async move {
        while paused.status().term == term {
            sleep(POLL_INTERVAL).await;
        }
        drop(limit);
    }));

    let drained = async {
        if is_candidate {
            core.read_point().await?;
        }
        while core.has_writes_in_flight().await? {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    timeout(DRAIN_TIMEOUT, drained).await.unwrap_or(Err(status::TIMEOUT))
}
