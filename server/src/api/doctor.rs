//! Inspect's method Diagnose: gathers the reports of all members, and has `trilith_doctor` judge them.
//!
//! Peers are asked at their peer ports, so the caller's credentials stay here. What the caller may not see is removed
//! before the reports are judged, so no finding can repeat it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::{join, join_all};
use http::StatusCode;
use prost::Message;
use tokio::sync::Mutex;
use tokio::time::timeout;
use trilith_member::core::Handle;
use trilith_member::decision::Answer;
use trilith_member::service::inspect;
use trilith_proto::trilithpb::{
    DiagnoseRequest, DiagnoseResponse, MemberReport, UsageRequest, UsageResponse, Watcher,
};
use trilith_rpc::response::Response;
use trilith_rpc::status::Status;
use trilith_state::apply::members::{self, Member};

use super::reporter::Reporter;
use crate::peer::{PeerError, Transport};

const PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// A diagnosis does without the keys after this time.
const USAGE_TIMEOUT: Duration = Duration::from_secs(2);
const PREFIX_LEVELS: u32 = 4;
const LARGEST_KEYS: u32 = 3;

#[derive(Debug)]
pub(crate) struct Doctor {
    reporter: Arc<Reporter>,
    peers: Transport,
    /// The reports of the latest round, this member's first. Locked while a round runs.
    latest: Mutex<Arc<[MemberReport]>>,
    finished_rounds: AtomicU64,
}

impl Doctor {
    /// Also begins to take samples, and to answer peers.
    pub(crate) fn start(reporter: Reporter, peers: Transport) -> Doctor {
        let reporter = Arc::new(reporter);
        tokio::task::spawn_local(Arc::clone(&reporter).take_samples());
        let for_peers = Arc::clone(&reporter);
        peers.serve_reports(Box::new(move || Box::pin(Arc::clone(&for_peers).report())));
        Doctor { reporter, peers, latest: Mutex::default(), finished_rounds: AtomicU64::new(0) }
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
        if trilith_doctor::needs_largest_keys(&MemberReport { usage: keys.clone(), ..shared[0].clone() }) {
            let search =
                UsageRequest { depth: PREFIX_LEVELS, limit: 1, largest: LARGEST_KEYS, ..Default::default() };
            keys = usage(caller, search).await.or(keys);
        }

        // The copy follows the last wait, since thousands of callers may wait at once.
        let mut reports = shared.to_vec();
        if caller.require_root().is_err() {
            reports.iter_mut().for_each(redact);
        }
        reports[0].usage = keys;

        Ok(Response::of(&DiagnoseResponse {
            header: reports[0].status.as_ref().and_then(|status| status.header),
            diagnosis: Some(trilith_doctor::diagnose(&reports)),
            reports: if request.reports { reports } else { Vec::new() },
        }))
    }

    /// Callers that arrive during a round share it, so that they cannot multiply the connections to peers.
    async fn gather(&self, core: &Handle, members: &[Member]) -> Arc<[MemberReport]> {
        let rounds_at_arrival = self.finished_rounds.load(Ordering::Relaxed);
        let mut latest = self.latest.lock().await;
        if self.finished_rounds.load(Ordering::Relaxed) == rounds_at_arrival {
            let peers = members.iter().filter(|member| member.id != core.status().member_id);
            let others = join_all(peers.map(|peer| self.ask(peer)));
            let (own, others) = join(Arc::clone(&self.reporter).report(), others).await;
            *latest = [own].into_iter().chain(others).collect();
            self.finished_rounds.fetch_add(1, Ordering::Relaxed);
        }
        Arc::clone(&latest)
    }

    async fn ask(&self, peer: &Member) -> MemberReport {
        let (running, failure) = match self.peers.report_of(&peer.peer_urls, PEER_TIMEOUT).await {
            Ok(report) if report.id == peer.id => return report,
            Ok(report) => (false, format!("its peer URL leads to member {:x}", report.id)),
            Err(error @ PeerError::Refused { code, .. }) => {
                match self.peers.poll(&peer.peer_urls, PEER_TIMEOUT).await {
                    Answer::Empty => (
                        false,
                        "it runs without data, and waits to join or for its first snapshot; see its log"
                            .to_owned(),
                    ),
                    Answer::Etcd(_) | Answer::Trilith(..) if code == StatusCode::NOT_FOUND => (
                        true,
                        "it runs etcd or an earlier Trilith, which only etcdctl doctor can ask".to_owned(),
                    ),
                    _ => (false, error.to_string()),
                }
            }
            Err(error) => (false, error.to_string()),
        };
        MemberReport { id: peer.id, running, failure, ..MemberReport::default() }
    }
}

/// Counts only the keys that the caller may read.
async fn usage(caller: &Handle, request: UsageRequest) -> Option<UsageResponse> {
    let response = timeout(USAGE_TIMEOUT, Box::pin(inspect::usage(caller, request))).await.ok()?.ok()?;
    UsageResponse::decode(response.message()).ok()
}

/// Removes what only root may see: log lines, paths, and the key and caller of a watcher.
fn redact(report: &mut MemberReport) {
    report.errors.clear();
    report.settings.retain(|setting| setting.flag != trilith_doctor::settings::BACKUP_URL);
    report.volumes.iter_mut().for_each(|volume| volume.path.clear());
    if let Some(watcher) = &mut report.watcher {
        *watcher = Watcher { revisions_behind: watcher.revisions_behind, ..Watcher::default() };
    }
}
