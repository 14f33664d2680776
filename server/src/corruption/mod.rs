//! Corruption checks: detect members whose keys and values differ from those of the others.
//!
//! Members compare hashes of their data at a revision, which they fetch from each other's peer ports. There are three
//! checks: a member that starts compares itself with the others before it serves clients; the leader compares all
//! members at its newest revision in regular intervals; and it compares the hashes that compactions have stored.
//! [`decide`] evaluates the hashes.
//!
//! If a member differs, the leader logs its id and raises the alarm CORRUPT for it. A starting member that differs
//! exits instead. A member that does not answer, or that is too far ahead or behind, is never suspected. Hashes are
//! never computed on the thread that runs raft.
//!
//! Those checks are etcd's, and off by default. Trilith's own comparison, [`divergence`], always runs.

mod decide;
mod divergence;

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};
use trilith_engine::{KeyRange, Root};
use trilith_gocompat::format_duration;
use trilith_member::core::Handle;
use trilith_net::tls::Connector;
use trilith_process::runtime::Tokio;
use trilith_proto::etcdserverpb::alarm_request::AlarmAction;
use trilith_proto::etcdserverpb::{AlarmRequest, AlarmType};
use trilith_rpc::blocking;
use trilith_rpc::status::Status;
use trilith_state::apply::alarm::Alarms;
use trilith_state::apply::command::Command;
use trilith_state::apply::members;

use crate::config::Checks;
use crate::peer::{PeerError, fetch_hash_kv};
use decide::{KvHash, LocalState, PeerHash, Round};
pub(crate) use divergence::Monitor;

/// Compares a member that starts with the others, at its newest revision.
///
/// # Errors
/// The data of another member differs, or the hashes cannot be computed. The member must not serve clients.
pub async fn check_at_start(handle: &Handle, dialer: &Connector) -> Result<(), String> {
    let own_id = format!("{:x}", handle.status().member_id);
    log::info!("local-member-id" = own_id.as_str(), timeout:% = format_duration(handle.request_timeout());
        "starting initial corruption check");

    let own =
        local_state(handle).await.map_err(|status| format!("{own_id} failed to fetch hash: {status}"))?;
    let peers =
        fetch_peer_hashes(handle, dialer, own.kv_hash.newest).await.map_err(|status| status.to_string())?;

    let others = decide::at_start(&own, &peers);
    for member in &others {
        log::error!("local-member-id" = own_id.as_str(), "remote-peer-id":% = format!("{member:x}"),
            revision = own.kv_hash.newest, "local-member-hash" = own.kv_hash.hash;
            "found different hash values from remote peer");
    }
    if !others.is_empty() {
        return Err(format!("{own_id} found data inconsistency with peers"));
    }

    log::info!("local-member-id" = own_id.as_str(),
        compared = peers.iter().filter(|peer| peer.kv_hash.is_some()).count();
        "initial corruption checking passed; no corruption");
    Ok(())
}

/// Runs the periodic checks while this member is the leader. Never returns.
pub async fn run_checks(handle: Handle, dialer: Connector, checks: Checks) {
    tokio::join!(
        run_periodic_checks(&handle, &dialer, checks.periodic),
        run_compaction_checks(&handle, &dialer, checks.compactions)
    );
}

async fn run_periodic_checks(handle: &Handle, dialer: &Connector, every: Duration) {
    if !every.is_zero() {
        log::info!("local-member-id":% = format!("{:x}", handle.status().member_id),
            interval:% = format_duration(every);
            "enabled corruption checking");
    }

    let mut ticker = Ticker::every(every);
    while ticker.next().await {
        if !is_leader(handle) {
            continue;
        }
        match check_all(handle, dialer).await {
            Ok(compared) => {
                log::info!("number-of-peers-checked" = compared; "finished peer corruption check")
            }
            Err(status) => {
                log::warn!(error:% = status; "failed to compare this member's data with the other members'")
            }
        }
    }
}

async fn run_compaction_checks(handle: &Handle, dialer: &Connector, every: Duration) {
    let mut ticker = Ticker::every(every);
    let mut checked = 0;
    while ticker.next().await {
        if !is_leader(handle) {
            continue;
        }
        log::info!("local-member-id":% = format!("{:x}", handle.status().member_id),
            timeout:% = format_duration(handle.request_timeout());
            "starting compact hash check");
        match check_compactions(handle, dialer, &mut checked).await {
            Ok(hashes) => log::info!("number-of-hashes-checked" = hashes; "finished compaction hash check"),
            Err(status) => {
                log::warn!(error:% = status; "failed to compare the members' data at a compaction")
            }
        }
    }
}

/// The ticks of a periodic check; None if it is disabled.
struct Ticker(Option<tokio::time::Interval>);

impl Ticker {
    fn every(time: Duration) -> Ticker {
        Ticker((!time.is_zero()).then(|| {
            let mut ticker = interval(time);
            ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
            // Without this, the first tick would be now.
            ticker.reset();
            ticker
        }))
    }

    /// Waits for the next tick. Returns false if the check is disabled.
    async fn next(&mut self) -> bool {
        match &mut self.0 {
            Some(ticker) => {
                ticker.tick().await;
                true
            }
            None => false,
        }
    }
}

fn is_leader(handle: &Handle) -> bool {
    let member_status = handle.status();
    member_status.leader == member_status.member_id
}

/// Compares all members at the leader's revision. Returns how many could be compared.
async fn check_all(handle: &Handle, dialer: &Connector) -> Result<usize, Status> {
    let own = handle.status().member_id;
    let before = local_state(handle).await?;
    let peers = fetch_peer_hashes(handle, dialer, before.kv_hash.newest).await?;
    // After a read point, this member has applied everything that the others can have applied when they answered.
    handle.read_point().await?;
    let after = local_state(handle).await?;

    let mismatches = decide::at_revision(&Round { own, before, after, peers: &peers });
    for (member, reason) in &mismatches {
        log::error!(revision = before.kv_hash.newest, "leader-hash" = before.kv_hash.hash,
            "corrupt-member-id":% = format!("{member:x}");
            "found hash mismatch: {reason}");
        raise_alarm(handle, *member).await?;
    }
    Ok(peers.iter().filter(|peer| peer.kv_hash.is_some()).count())
}

/// Compares the members at the newest compaction whose hash all of them have stored. Returns how many compactions it
/// has considered.
async fn check_compactions(handle: &Handle, dialer: &Connector, checked: &mut i64) -> Result<usize, Status> {
    let own = handle.status().member_id;
    let newer: Vec<i64> =
        handle.root().view().scanning().hashed_compactions().into_iter().filter(|at| at > checked).collect();

    for (considered, &revision) in (1..).zip(&newer) {
        // No root pins its pages while a peer hangs, so later compactions may have displaced this hash.
        let root = handle.root();
        if !root.view().scanning().hashed_compactions().contains(&revision) {
            break;
        }
        let kv_hash = hash_at(root, revision).await?;
        let peers = fetch_peer_hashes(handle, dialer, revision).await?;
        if peers.is_empty() {
            break;
        }

        let compared = peers.len() - log_skipped_peers(own, &kv_hash, &peers);
        let outcome = decide::at_compaction(own, &kv_hash, &peers);
        for &member in &outcome.corrupt {
            let unknown =
                " but cannot identify the corrupted members, so intentionally set the memberID as 0";
            log::error!("leader-id":% = format!("{own:x}"), "leader-revision" = revision,
                "leader-compact-revision" = kv_hash.compacted, "leader-hash" = kv_hash.hash,
                hashes:% = by_hash(own, &kv_hash, &peers), "corrupt-member-id":% = format!("{member:x}");
                "Detected compaction hash mismatch{}", if member == 0 { unknown } else { "" });
            raise_alarm(handle, member).await?;
        }
        if !outcome.complete {
            log::warn!("number-of-peers-checked" = compared, "number-of-peers" = peers.len(), revision,
                "compactRevision" = kv_hash.compacted;
                "skipped revision in compaction hash check; was not able to check all peers");
            continue;
        }

        if outcome.corrupt.is_empty() {
            *checked = revision;
            log::info!("number-of-peers-checked" = compared, revision, "compactRevision" = kv_hash.compacted;
                "successfully checked hash on whole cluster");
        }
        return Ok(considered);
    }
    Ok(newer.len())
}

/// Logs the peers whose hashes cannot be compared with the leader's, and returns their number.
fn log_skipped_peers(own: u64, kv_hash: &KvHash, peers: &[PeerHash]) -> usize {
    let mut skipped = 0;
    for peer in peers {
        let reason = match peer.kv_hash {
            None => "no response".to_owned(),
            Some(remote) if remote.compacted == kv_hash.compacted => continue,
            Some(remote) => format!(
                "the peer's CompactRevision {} doesn't match leader's CompactRevision {}",
                remote.compacted, kv_hash.compacted
            ),
        };
        log::warn!("number-of-peers" = peers.len(), "leader-id":% = format!("{own:x}"),
            "peer-id":% = format!("{:x}", peer.member), reason:%;
            "Skipped peer's hash");
        skipped += 1;
    }
    skipped
}

/// Formats each hash with its members, for the log.
fn by_hash(own: u64, kv_hash: &KvHash, peers: &[PeerHash]) -> String {
    let mut groups = BTreeMap::from([(kv_hash.hash, format!("{own:x}"))]);
    for peer in peers {
        let Some(remote) = peer.kv_hash.filter(|remote| remote.compacted == kv_hash.compacted) else {
            continue;
        };
        let group: &mut String = groups.entry(remote.hash).or_default();
        *group += &format!("{}{:x}", if group.is_empty() { "" } else { " " }, peer.member);
    }
    groups.iter().map(|(hash, members)| format!("{hash}: {members}")).collect::<Vec<_>>().join(", ")
}

/// Raises the alarm CORRUPT for a member, unless it is raised already. Member 0 means that the corrupt one is unknown.
async fn raise_alarm(handle: &Handle, member_id: u64) -> Result<(), Status> {
    let alarm = AlarmType::Corrupt;
    if Alarms::restore(handle.root().view())?.is_raised_by(member_id, alarm) {
        return Ok(());
    }
    let request = AlarmRequest { action: AlarmAction::Activate as i32, member_id, alarm: alarm as i32 };
    handle.propose(&Command::Alarm(request)).await.map(drop)
}

/// Hashes this member's data at its newest revision.
async fn local_state(handle: &Handle) -> Result<LocalState, Status> {
    let root = handle.root();
    let compacted = root.view().compact_revision();
    let all = KeyRange { start: b"", end: Some(b"") };
    let empty = root.view().keys(all, 0)?.next().transpose()?.is_none();
    let revision = root.view().revision();
    Ok(LocalState { kv_hash: hash_at(root, revision).await?, compacted, empty })
}

async fn hash_at(root: Root, revision: i64) -> Result<KvHash, Status> {
    blocking::run(&Tokio, move || {
        let newest = root.view().revision();
        let (hash, compacted, _) = root.view().scanning().hash_kv(revision)?;
        Ok(KvHash { hash, compacted, newest })
    })
    .await
}

/// Asks all other members concurrently for their hash at a revision.
async fn fetch_peer_hashes(
    handle: &Handle,
    dialer: &Connector,
    revision: i64,
) -> Result<Vec<PeerHash>, Status> {
    let (member_status, limit) = (handle.status(), handle.request_timeout());
    let mut requests = JoinSet::new();
    for member in members::list(handle.root().view())? {
        if member.id == member_status.member_id || member.peer_urls.is_empty() {
            continue;
        }
        let (id, urls, dialer) = (member.id, member.peer_urls, dialer.clone());
        requests.spawn_local(async move {
            let remote = fetch_hash_kv(&dialer, &urls, member_status.cluster_id, revision, limit).await;
            if let Err(error) = &remote {
                log_fetch_error(id, revision, error);
            }
            let kv_hash = remote.ok().map(|remote| KvHash {
                hash: remote.hash,
                compacted: remote.compact_revision,
                newest: remote.header.revision,
            });
            PeerHash { member: id, kv_hash }
        });
    }

    let mut peers = requests.join_all().await;
    peers.sort_unstable_by_key(|peer| peer.member);
    Ok(peers)
}

fn log_fetch_error(id: u64, revision: i64, error: &PeerError) {
    let id = format!("{id:x}");
    let reason = match error {
        PeerError::Refused { text, .. } if text.contains("is a future revision") => {
            "it is behind this member"
        }
        PeerError::Refused { text, .. } if text.contains("has been compacted") => "this member is behind it",
        _ => "the request failed",
    };
    log::warn!("remote-peer-id" = id.as_str(), "requested-revision" = revision, error:% = error;
        "cannot fetch hash from remote peer: {reason}");
}
