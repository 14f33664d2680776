//! The pages of a member: health, version, metrics, variables and the console.

pub(crate) mod disk_check;
mod health;
mod metrics;
mod monitoring;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use http::request::Parts;
use http::{Response, StatusCode};
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use trilith_member::core::Handle;
use trilith_net::grpc::server::Diversion;
use trilith_net::http::metrics::CONTENT_TYPE;
use trilith_net::http::text::{Query, error, with_type};
use trilith_net::http::{Page, Site};
use trilith_process::runtime::Tokio;
use trilith_process::vars;
use trilith_rpc::blocking;
use trilith_rpc::status::Status;

use crate::peer::versions::Versions;

pub use metrics::ServerMetrics;
pub(crate) use monitoring::{MonitoringSite, Phase};

/// The source of a member's pages.
#[derive(Debug, Clone)]
pub struct MemberSite {
    core: Handle,
    metrics: Arc<ServerMetrics>,
    has_console: bool,
    diversion: Diversion,
}

impl MemberSite {
    /// Creates the pages of the member behind `core`.
    pub fn new(core: Handle, metrics: Arc<ServerMetrics>) -> MemberSite {
        MemberSite { core, metrics, has_console: false, diversion: Diversion::default() }
    }

    pub(crate) fn with_diversion(self, diversion: Diversion) -> MemberSite {
        MemberSite { diversion, ..self }
    }

    /// May block while a few pages of the store are read.
    pub(super) fn render_metrics(&self) -> Result<String, Status> {
        metrics::page(&self.core, &self.metrics, self.diversion.reason().is_some())
    }

    /// Turns the console on or off. It needs the JSON gateway on the same port.
    #[must_use]
    pub fn with_console(self, has_console: bool) -> MemberSite {
        MemberSite { has_console, ..self }
    }
}

impl Site for MemberSite {
    fn page<'a>(&'a self, head: &'a Parts, at_client_port: bool) -> Option<Page<'a>> {
        if let Some(file) = trilith_console::file(head.uri.path()).filter(|_| self.has_console) {
            return Some(Box::pin(async { file }));
        }
        let (core, stall) = (&self.core, self.diversion.reason());
        Some(match head.uri.path() {
            "/metrics" => Box::pin(metrics_page(self.clone())),
            "/health" => Box::pin(async move { health::health(core, stall, &Query::of(head)).await }),
            "/version" if at_client_port => Box::pin(async move { version(core) }),
            "/debug/vars" if at_client_port => Box::pin(async move {
                with_type("application/json; charset=utf-8", vars::page(raft_status(core)))
            }),
            path => {
                let checks = health::checks_of(path)?;
                Box::pin(async move { checks.run(core, stall, &Query::of(head)).await })
            }
        })
    }

    fn authenticates_by_certificate(&self) -> bool {
        self.core.auth_enabled()
    }

    fn diversion(&self) -> Option<&Diversion> {
        Some(&self.diversion)
    }
}

/// Renders one page at a time on a blocking thread, so frequent scrapes delay only other scrapes.
async fn metrics_page(site: MemberSite) -> Response<String> {
    static RENDERING: Semaphore = Semaphore::const_new(1);
    let permit = RENDERING.acquire().await;
    let scrape = move || {
        // The job owns the permit, because it outlasts a canceled request.
        let _permit = permit;
        site.render_metrics().inspect(|_| site.core.metrics().scraped())
    };
    match blocking::run(&Tokio, scrape).await {
        Ok(text) => with_type(CONTENT_TYPE, text),
        Err(status) => error(StatusCode::INTERNAL_SERVER_ERROR, &status.message),
    }
}

fn version(core: &Handle) -> Response<String> {
    match Versions::of(core) {
        Ok(versions) => {
            let json = serde_json::to_string(&versions).expect("a struct of strings always encodes");
            with_type("application/json", json)
        }
        Err(status) => error(StatusCode::INTERNAL_SERVER_ERROR, &status.message),
    }
}

/// Raft's status, without two of etcd's fields: the member does not publish its vote or a leadership transfer.
fn raft_status(core: &Handle) -> Value {
    let member_status = core.status();
    let leads = member_status.leader == member_status.member_id;
    let progress = if leads { core.progress() } else { Vec::new() };
    let progress = progress.into_iter().map(|(id, entry)| (format!("{id:x}"), json!({ "match": entry })));
    json!({
        "id": format!("{:x}", member_status.member_id),
        "term": member_status.term,
        "commit": member_status.commit,
        "lead": format!("{:x}", member_status.leader),
        "raftState": if leads { "StateLeader" } else { "StateFollower" },
        "applied": member_status.applied,
        "progress": progress.collect::<serde_json::Map<_, _>>(),
    })
}
