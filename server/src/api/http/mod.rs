//! The pages of a member: health, version, metrics and variables.

use std::sync::Arc;

use http::request::Parts;
use http::{Response, StatusCode};
use tokio::sync::Semaphore;
use trilith_member::blocking;
use trilith_member::core::Handle;
use trilith_net::http::{Page, Site};
use trilith_process::profiles;
use trilith_net::http::text::{Query, error, with_type};
use trilith_process::runtime::Tokio;

use super::http::{health, metrics};
use super::ServerMetrics;
use crate::peer::versions::Versions;

/// The source of a member's pages.
#[derive(Debug, Clone)]
pub struct MemberSite {
    core: Handle,
    metrics: Arc<ServerMetrics>,
}

impl MemberSite {
    /// Creates the pages of the member behind `core`.
    pub fn new(core: Handle, metrics: Arc<ServerMetrics>) -> MemberSite {
        MemberSite { core, metrics }
    }
}

impl Site for MemberSite {
    fn page<'a>(&'a self, head: &'a Parts, at_client_port: bool) -> Option<Page<'a>> {
        let core = &self.core;
        Some(match head.uri.path() {
            "/metrics" => Box::pin(metrics_page(self.clone())),
            "/health" => Box::pin(async move { health::health(core, &Query::of(head)).await }),
            "/version" if at_client_port => Box::pin(async move { version(core) }),
            "/debug/vars" if at_client_port => {
                Box::pin(async move { with_type("application/json; charset=utf-8", profiles::vars(core)) })
            }
            path => {
                let checks = health::checks_of(path)?;
                Box::pin(async move { checks.run(core, &Query::of(head)).await })
            }
        })
    }

    fn authenticates_by_certificate(&self) -> bool {
        self.core.auth_enabled()
    }
}

/// Renders one page at a time on a blocking thread, so frequent scrapes delay only other scrapes.
async fn metrics_page(site: MemberSite) -> Response<String> {
    static RENDERING: Semaphore = Semaphore::const_new(1);
    let _permit = RENDERING.acquire().await;
    match blocking::run(&Tokio, move || metrics::page(&site.core, &site.metrics)).await {
        Ok(text) => with_type(metrics::CONTENT_TYPE, text),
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
