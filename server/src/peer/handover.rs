//! Carries out the handovers that [`trilith_member::priority`] decides on, and serves `POST /raft/handover`.
//!
//! Raft drops the proposals that reach a leader during a transfer. So the leader first has every healthy member hold
//! back its clients' new writes, and finish those in flight. A member resumes by itself in the next term, or after a
//! time limit, so a leader that dies meanwhile leaves nothing behind.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http::{HeaderMap, Method};
use tokio::time::{sleep, timeout};
use trilith_member::core::Handle;
use trilith_member::priority::{Decision, ServedMembers, is_eligible};
use trilith_rpc::status::{self, Status};

use super::headers::{id_in, ids_in};
use super::link::SHORT_RESPONSE_BYTES_MAX;
use super::probe::{REPORT_HEADER, report_in, report_of};
use super::registry::Registry;
use super::trial;

pub(super) const PATH: &str = "/raft/handover";
/// The term for whose rest the receiver pauses its writes, in hex. Earlier builds send 0 for no pause.
const PAUSE_HEADER: &str = "x-trilith-pause-term";
/// The member that is to lead after the pause, in hex. Earlier builds do not send it.
const SUCCESSOR_HEADER: &str = "x-trilith-successor";
/// A member to which the receiver opens a new connection, in hex. The header may be repeated.
const DIAL_HEADER: &str = "x-trilith-dial";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time for the writes in flight. The rest of the pause is for the transfer.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The core holds back no write for longer than this.
const PAUSE_MAX: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// What a peer does before it responds with its report.
pub(super) enum Task {
    None,
    /// Opens a new connection to each of these members.
    Dial(Vec<u64>),
    /// Pauses its writes for the rest of this term.
    Pause {
        term: u64,
        successor: u64,
    },
}

/// This member's report, as the value of its header.
pub(super) fn own_report(registry: &Registry, core: &Handle) -> String {
    let is_impaired = registry.is_stalled() || core.is_disk_full() || core.is_damaged();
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
    let mut served = ServedMembers::default();
    loop {
        let commit = core.status().commit;
        sleep(CHECK_INTERVAL).await;

        let decision = decide(registry, core, commit);
        let missing = missing_member(registry, core, &mut served);
        match decision {
            Decision::HandOver(_) if missing.is_some() => {
                if decision != previous {
                    log::info!("member-id":% = format!("{:x}", missing.unwrap_or_default());
                        "a member has a higher priority, but another has just gone down; \
                         waiting up to five minutes for it");
                }
            }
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

    let connected = registry.followers();
    registry.link.policy().decide(core.now(), status.term, &connected, |id| is_eligible(core, commit, id))
}

/// A member that a handover must wait for. The previous leader is none: it has never had this leader's entries.
fn missing_member(registry: &Registry, core: &Handle, served: &mut ServedMembers) -> Option<u64> {
    let status = core.status();
    if status.leader != status.member_id {
        *served = ServedMembers::default();
        return None;
    }

    let progress = core.progress();
    let has_entries = |id: &u64| progress.iter().any(|&(peer, matched)| peer == *id && matched > 0);
    let followers = Vec::from_iter(registry.followers().into_iter().filter(has_entries));
    served.missing(core.now(), &followers, |id| registry.peer(id).is_some())
}

/// The peers that pause their writes. The report of a member that has just gone silent is still a healthy one.
fn participants(registry: &Registry) -> Vec<u64> {
    let connected = registry.connected_peers();
    registry.link.policy().healthy_peers().filter(|id| connected.contains(id)).collect()
}

/// Has all connected members dial the successor, and the successor all of them. A stalled member is no exception: it
/// needs its link when it recovers. Tells the policy the outcome.
async fn run_trial(registry: &Registry, core: &Handle, successor: u64) -> Result<(), String> {
    let connected = registry.followers();
    let mut others = connected.clone();
    others.retain(|id| *id != successor);
    others.push(registry.link.options.member_id);

    let ask = async |id: u64| {
        let targets = if id == successor { others.clone() } else { vec![successor] };
        exchange(registry, core, id, &Task::Dial(targets)).await
    };
    let askable = connected.iter().copied().filter(|id| registry.link.policy().has_report_of(*id));
    // Ending an exchange early would close its connection, which may be impossible to replace.
    let asked = join_all(askable.map(ask));
    let (own, others) = tokio::join!(trial::dial_all(registry, [successor].into()), asked);

    let outcome = others.into_iter().fold(own, Result::and);
    match outcome {
        Ok(()) => registry.link.policy().pass_trial(successor),
        Err(_) => registry.link.policy().fail_trial(core.now(), successor),
    }
    outcome
}

async fn hand_over(registry: &Registry, core: &Handle, successor: u64, commit: u64) -> Result<(), String> {
    let check_decision = || match decide(registry, core, commit) == Decision::HandOver(successor) {
        true => Ok(()),
        false => Err("the cluster has changed meanwhile".to_owned()),
    };

    run_trial(registry, core, successor).await?;
    // A trial can take seconds, and a pause in vain would delay the clients.
    check_decision()?;

    let term = core.status().term;
    let peers = participants(registry);
    let pause = Task::Pause { term, successor };
    let exchange_all = |task| join_all(peers.iter().map(move |id| exchange(registry, core, *id, task)));
    let (own, others) = tokio::join!(pause_writes(core, term, false), exchange_all(&pause));

    let own = own.map_err(|error| format!("this member did not finish its writes: {error}"));
    let paused = others.into_iter().fold(own, Result::and);
    paused.inspect_err(|_| registry.link.policy().postpone(core.now()))?;

    // The responses have brought current reports.
    check_decision().inspect_err(|_| registry.link.policy().postpone(core.now()))?;
    registry.link.policy().begin_cooldown(core.now());
    // The peers learn of the cooldown at once, since this member may restart before their next probe.
    let (transfer, _) = tokio::join!(core.transfer_leader(successor), exchange_all(&Task::None));
    transfer.map_err(|error| error.to_string())
}

/// Has a peer carry out a task, and exchanges reports with it, unless it was removed.
pub(super) async fn exchange(registry: &Registry, core: &Handle, id: u64, task: &Task) -> Result<(), String> {
    let Some(peer) = registry.peer(id) else { return Ok(()) };
    let link = &registry.link;
    let report = own_report(registry, core);
    let request = || {
        let request = link.request(Method::POST, PATH).header(REPORT_HEADER, &report);
        match task {
            Task::None => request,
            Task::Dial(ids) => {
                ids.iter().fold(request, |request, id| request.header(DIAL_HEADER, format!("{id:x}")))
            }
            Task::Pause { term, successor } => request
                .header(PAUSE_HEADER, format!("{term:x}"))
                .header(SUCCESSOR_HEADER, format!("{successor:x}")),
        }
    };
    let (limit, failure) = match task {
        Task::Dial(_) => (trial::DIAL_TIMEOUT + DRAIN_TIMEOUT, "did not confirm its links"),
        Task::None | Task::Pause { .. } => (DRAIN_TIMEOUT, "did not finish its writes"),
    };

    let dialer = &link.options.dialer;
    let response =
        link.pool.call(dialer, &peer.url(), request, Bytes::new(), limit, SHORT_RESPONSE_BYTES_MAX).await;
    let (head, _) = response.map_err(|error| format!("member {id:x} {failure}: {error}"))?;
    let report = report_of(id, &head.headers)?;
    link.policy().observe(core.now(), id, report);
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

    trial::dial_all(registry, ids_in(headers, DIAL_HEADER).collect()).await.map_err(Status::internal)?;

    let status = core.status();
    let is_successor = is_successor(headers, status.member_id, registry.link.policy().outranks(from));
    match id_in(headers, PAUSE_HEADER).unwrap_or(0) {
        0 => Ok(()),
        term if (term, from) == (status.term, status.leader) => pause_writes(core, term, is_successor).await,
        _ => Err(status::LEADER_CHANGED),
    }
}

/// Whether this member is to lead after the pause. If the leader does not say, any member that outranks it may be.
fn is_successor(headers: &HeaderMap, own_id: u64, outranks_leader: bool) -> bool {
    id_in(headers, SUCCESSOR_HEADER).map_or(outranks_leader, |successor| successor == own_id)
}

/// Holds back new writes until `term` ends. Returns when this member has applied its earlier ones. The successor
/// must also catch up; the lag of other members must not prevent the handover.
async fn pause_writes(core: &Handle, term: u64, is_successor: bool) -> Result<(), Status> {
    let (limit, paused) = (core.limit_writes(0), core.clone());
    tokio::spawn(timeout(PAUSE_MAX, async move {
        while paused.status().term == term {
            sleep(POLL_INTERVAL).await;
        }
        drop(limit);
    }));

    let drained = async {
        if is_successor {
            core.read_point().await?;
        }
        while core.has_writes_in_flight().await? {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    timeout(DRAIN_TIMEOUT, drained).await.unwrap_or(Err(status::TIMEOUT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_named_successor_must_catch_up() {
        let mut headers = HeaderMap::new();
        assert!(is_successor(&headers, 0xb, true));

        headers.insert(SUCCESSOR_HEADER, "c".parse().unwrap());
        assert_eq!([0xb, 0xc].map(|id| is_successor(&headers, id, true)), [false, true]);
    }
}
