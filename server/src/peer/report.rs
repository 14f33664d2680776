//! Both sides of `POST /raft/report`, with which a member collects its peers' reports for a diagnosis.
//!
//! The request carries no client's credentials. The member that asks decides what its client may see.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::select_ok;
use http::{Method, Response, StatusCode};
use prost::Message;
use trilith_net::http::client::call;
use trilith_proto::trilithpb::Report;
use trilith_proto::trilithpb::report::LinkFailure;

use super::PeerError;
use super::link::Link;
use super::registry::Registry;
use super::response::{ErrorResponse, with_type};
use super::stream::ResponseBody;

pub(super) const PATH: &str = "/raft/report";
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// This member's report, with its stall and the state of its connections. None until the member has a source.
pub(super) async fn own(registry: &Registry) -> Option<Report> {
    let mut report = registry.report_source.get()?().await;
    registry.stall.borrow().unwrap_or_default().clone_into(&mut report.stall);

    for (id, running) in &registry.members().peers {
        let failure = running.peer.last_failure().map(|error| LinkFailure { id: *id, error });
        report.link_failures.extend(failure);
    }
    report.link_failures.sort_by_key(|failure| failure.id);
    Some(report)
}

pub(super) async fn respond(registry: &Registry) -> Result<Response<ResponseBody>, ErrorResponse> {
    match own(registry).await {
        Some(report) => Ok(with_type("application/protobuf", report.encode_to_vec())),
        None => Err(ErrorResponse::new(StatusCode::SERVICE_UNAVAILABLE, "the member is starting")),
    }
}

/// Asks all URLs at once. New connections keep a silent peer from occupying the pooled ones.
pub(super) async fn fetch(link: &Link, urls: &[String], limit: Duration) -> Result<Report, PeerError> {
    if urls.is_empty() {
        return Err(PeerError::NoUrls);
    }
    Ok(select_ok(urls.iter().map(|url| Box::pin(fetch_from(link, url, limit)))).await?.0)
}

async fn fetch_from(link: &Link, url: &str, limit: Duration) -> Result<Report, PeerError> {
    let head = link.request(Method::POST, PATH);
    let (_, body) = call(&link.options.dialer, url, head, Bytes::new(), limit, RESPONSE_BYTES_MAX).await?;
    Report::decode(body).map_err(|error| PeerError::Answer { url: url.to_owned(), what: error.to_string() })
}
