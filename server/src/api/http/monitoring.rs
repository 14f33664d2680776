//! The pages of a member's monitoring port, which answers from the start of the process.
//!
//! Converting or repairing a data directory can take longer than a supervisor waits, and a restart would begin it
//! again. So until the member is open, liveness probes pass, and all other pages fail and say what it is doing.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use http::request::Parts;
use http::{Response, StatusCode};
use trilith_net::http::health::report;
use trilith_net::http::text::{Query, error};
use trilith_net::http::{Page, Site};

use super::{MemberSite, health};

/// What a member does before it is open.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) enum Phase {
    #[default]
    Locking,
    Joining,
    Opening,
    Converting,
    Repairing,
    Comparing,
}

impl Phase {
    fn reason(self) -> &'static str {
        match self {
            Phase::Locking => "waiting for the lock of the data directory",
            Phase::Joining => "contacting the other members",
            Phase::Opening => "opening the data directory",
            Phase::Converting => "converting etcd's database",
            Phase::Repairing => "repairing the data directory from a peer",
            Phase::Comparing => "comparing keys with the other members",
        }
    }
}

/// The source of a monitoring port's pages. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct MonitoringSite {
    phase: Arc<Mutex<Phase>>,
    member: Arc<OnceLock<MemberSite>>,
}

impl MonitoringSite {
    pub(crate) fn set_phase(&self, phase: Phase) {
        *self.phase.lock().unwrap_or_else(PoisonError::into_inner) = phase;
    }

    /// Serves the pages of the open member from now on.
    pub(crate) fn set_member(&self, member: MemberSite) {
        self.member.get_or_init(|| member);
    }

    fn reason(&self) -> &'static str {
        self.phase.lock().unwrap_or_else(PoisonError::into_inner).reason()
    }

    fn overall_health(&self, query: &Query) -> Response<String> {
        // Older releases of kubeadm use the serializable check as their liveness probe.
        let is_liveness = health::is_serializable(query);
        report(if is_liveness { Ok(()) } else { Err(format!("STARTING: {}", self.reason())) })
    }
}

impl Site for MonitoringSite {
    fn page<'a>(&'a self, head: &'a Parts, at_client_port: bool) -> Option<Page<'a>> {
        if let Some(member) = self.member.get() {
            return member.page(head, at_client_port);
        }
        let page = match head.uri.path() {
            "/metrics" => error(StatusCode::SERVICE_UNAVAILABLE, &format!("starting: {}", self.reason())),
            "/health" => self.overall_health(&Query::of(head)),
            path => health::checks_of(path)?.while_starting(self.reason(), &Query::of(head)),
        };
        Some(Box::pin(std::future::ready(page)))
    }

    fn authenticates_by_certificate(&self) -> bool {
        false
    }
}
