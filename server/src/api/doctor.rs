//! Inspect's method Diagnose: gathers the reports of all members, and has `trilith_doctor` judge them.
//!
//! Peers are asked at their peer ports, so the caller's credentials stay here. What the caller may not see is removed
//! before the reports are judged, so no finding can repeat it.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::{join, join_all};
use http::StatusCode;
use prost::Message;
use tokio::sync::Mutex;
use tokio::time::timeout;
use trilith_doctor::Etcdctl;
use trilith_engine::KeyRange;
use trilith_member::core::Handle;
use trilith_member::decision::Answer;
use trilith_member::service::inspect;
use trilith_membership::poll::EMPTY_BODY;
use trilith_process::runtime::Tokio;
use trilith_proto::trilithpb::report::Absence;
use trilith_proto::trilithpb::{
    DiagnoseRequest, DiagnoseResult, Report, Usage, UsageRequest, UsageResponse, Watcher,
};
use trilith_rpc::blocking;
use trilith_rpc::response::Response;
use trilith_rpc::status::Status;
use trilith_state::apply::members::{self, Member};

use super::reporter::Reporter;
use crate::peer::{PeerError, REPAIRING, Transport};

const PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// A diagnosis does without the keys after this time.
const USAGE_TIMEOUT: Duration = Duration::from_secs(2);
const PREFIX_LEVELS: u32 = 4;
const LARGEST_KEYS: u32 = 3;
/// The most changes of one revision that a diagnosis reads.
const CHANGES_MAX: usize = 10_000;
const ALL_KEYS: KeyRange<'static> = KeyRange { start: b"\0", end: Some(b"") };

#[derive(Debug)]
pub(crate) struct Doctor {
    peers: Transport,
    /// The reports of the latest round, this member's first. Locked while a round runs.
    latest: Mutex<Arc<[Report]>>,
    finished_rounds: AtomicU64,
}

impl Doctor {
    /// Also begins to take samples, and to answer peers.
    pub(crate) fn start(reporter: Reporter, peers: Transport) -> Doctor {
        let reporter = Arc::new(reporter);
        tokio::task::spawn_local(Arc::clone(&reporter).take_samples());
        peers.serve_reports(Box::new(move || Box::pin(Arc::clone(&reporter).report())));
        Doctor { peers, latest: Mutex::default(), finished_rounds: AtomicU64::new(0) }
    }

    /// Like Status, this is open to every user.
    pub(super) async fn diagnose(
        &self,
        caller: &Handle,
        request: DiagnoseRequest,
    ) -> Result<Response, Status> {
        caller.require_user()?;
        let members = members::list(caller.root().view())?;
        let sums = UsageRequest { limit: 1, key_order: true, ..UsageRequest::default() };
        let (shared, mut keys) = join(self.gather(caller, &members), usage(caller, sums)).await;
        let mut tombstones = None;
        if trilith_doctor::lacks_space(&Report { usage: keys.clone(), ..shared[0].clone() }) {
            let search =
                UsageRequest { depth: PREFIX_LEVELS, limit: 1, largest: LARGEST_KEYS, ..Default::default() };
            keys = usage(caller, search).await.or(keys);
            if keys.is_some() {
                tombstones = timeout(USAGE_TIMEOUT, latest_tombstones(caller)).await.ok().flatten();
            }
        }

        // The copy follows the last wait, since thousands of callers may wait at once.
        let mut reports = shared.to_vec();
        if caller.require_root().is_err() {
            reports.iter_mut().for_each(redact);
        }
        if keys.is_some() {
            reports[0].leases = caller.lease_count() as u64;
        }
        reports[0].usage = keys;
        reports[0].latest_tombstones = tombstones;

        Ok(Response::of(&DiagnoseResult {
            header: reports[0].status.as_ref().and_then(|status| status.header),
            diagnosis: Some(trilith_doctor::judge(&reports, &Etcdctl::default())),
            reports: if request.reports { reports } else { Vec::new() },
        }))
    }

    /// Callers that arrive during a round share it, so that they cannot multiply the connections to peers.
    async fn gather(&self, core: &Handle, members: &[Member]) -> Arc<[Report]> {
        let rounds_at_arrival = self.finished_rounds.load(Ordering::Relaxed);
        let mut latest = self.latest.lock().await;
        if self.finished_rounds.load(Ordering::Relaxed) == rounds_at_arrival {
            let peers = members.iter().filter(|member| member.id != core.status().member_id);
            let others = join_all(peers.map(|peer| self.ask(peer, core.status().cluster_id)));
            let (own, others) = join(self.peers.own_report(), others).await;
            let own = own.expect("the transport has had its source since the start");
            *latest = [own].into_iter().chain(others).collect();
            self.finished_rounds.fetch_add(1, Ordering::Relaxed);
        }
        Arc::clone(&latest)
    }

    /// Returns a peer's report, or what its peer port says in place of one.
    async fn ask(&self, peer: &Member, cluster_id: u64) -> Report {
        let absent = |absence: Absence, failure: String| Report {
            id: peer.id,
            absence: absence.into(),
            failure,
            ..Report::default()
        };

        let error = match self.peers.report_of(&peer.peer_urls, PEER_TIMEOUT).await {
            Ok(report) if report.id == peer.id => return report,
            Ok(other) => {
                return absent(Absence::Down, format!("its peer URL leads to member {:x}", other.id));
            }
            Err(error) => error,
        };
        let PeerError::Refused { code, text, .. } = &error else {
            return match tls_failure(&error) {
                Some(failure) => absent(Absence::Refused, failure),
                None => absent(Absence::Down, error.to_string()),
            };
        };

        if *code == REPAIRING {
            return absent(Absence::Unresponsive, text.clone());
        }

        // Any other status may also come from a proxy in front of a member that is down.
        let view = match self.peers.poll(&peer.peer_urls, PEER_TIMEOUT).await {
            Answer::Unreachable(_) => return absent(Absence::Down, error.to_string()),
            Answer::Empty => return absent(Absence::Empty, text.clone()),
            Answer::Etcd(view) | Answer::Trilith(view, _) => view,
        };
        if view.cluster_id != cluster_id {
            let ids = format!("its cluster is {:x}, not {cluster_id:x}", view.cluster_id);
            return absent(Absence::Refused, format!("cluster ID mismatch: {ids}"));
        }
        if *code == StatusCode::NOT_FOUND {
            let failure = "it runs etcd or an earlier Trilith, which only etcdctl doctor can ask".to_owned();
            return Report { id: peer.id, running: true, failure, ..Report::default() };
        }
        // A member has its report a moment after it has begun to answer peers.
        let is_starting = *code == StatusCode::SERVICE_UNAVAILABLE;
        absent(if is_starting { Absence::Unresponsive } else { Absence::Refused }, error.to_string())
    }
}

/// Describes an error if it says that one side has refused the other's certificate or protocol.
fn tls_failure(error: &PeerError) -> Option<String> {
    let (url, cause) = match error {
        PeerError::Connect { url, error } => (url, error),
        // With TLS 1.3, the refusal of a client's certificate arrives after the handshake.
        PeerError::Http { url, error } => (url, error.source()?.downcast_ref::<io::Error>()?),
        _ => return None,
    };
    (cause.kind() == io::ErrorKind::InvalidData).then(|| format!("{url}: {}", trilith_tls::error_text(cause)))
}

/// None unless the caller may read all keys. A part of them would not show what fills the store.
async fn usage(caller: &Handle, request: UsageRequest) -> Option<UsageResponse> {
    caller.guard(&caller.root()).ok()?.read(ALL_KEYS).ok()?;
    let response = timeout(USAGE_TIMEOUT, Box::pin(inspect::usage(caller, request))).await.ok()?.ok()?;
    UsageResponse::decode(response.message()).ok()
}

/// Sums the keys that the latest revision has deleted. None if it has too many changes.
async fn latest_tombstones(core: &Handle) -> Option<Usage> {
    let root = core.root();
    let count = move || {
        let view = root.view();
        let mut tombstones = Usage::default();
        for (number, change) in view.changes(view.revision(), view.revision())?.enumerate() {
            if number == CHANGES_MAX {
                return Ok(None);
            }
            let change = change?;
            if change.deleted {
                tombstones.keys += 1;
                tombstones.history_bytes += change.key.len() as u64;
            }
        }
        Ok(Some(tombstones))
    };
    blocking::inspect(&Tokio, count).await.ok()?
}

/// Removes what only root may see: log lines, paths, and the key and caller of a watcher.
fn redact(report: &mut Report) {
    report.restricted = true;
    report.errors.clear();
    // The reason for a wait is a line of that member's log.
    match report.absence() {
        Absence::Empty => EMPTY_BODY.clone_into(&mut report.failure),
        Absence::Unresponsive => {
            "it is starting, or repairs its data directory".clone_into(&mut report.failure)
        }
        Absence::Down | Absence::Refused => {}
    }
    report.settings.retain(|setting| setting.flag != trilith_doctor::settings::BACKUP_URL);
    report.volumes.iter_mut().for_each(|volume| volume.path.clear());
    if let Some(watcher) = &mut report.watcher {
        *watcher = Watcher { revisions_behind: watcher.revisions_behind, ..Watcher::default() };
    }
}
