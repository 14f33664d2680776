//! Both sides of `POST /raft/report`, with which a member collects its peers' reports for a diagnosis.
//!
//! The request carries no client's credentials. The member that asks decides what its client may see.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::select_ok;
use http::{Method, Response, StatusCode};
use prost::Message;
use trilith_net::http::client::call;
use trilith_proto::trilithpb::MemberReport;

use super::link::Link;
use super::response::{ErrorResponse, with_type};
use super::stream::ResponseBody;
use super::{BoxFuture, PeerError};

pub(super) const PATH: &str = "/raft/report";
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Makes this member's report.
pub(super) type Source = Box<dyn Fn() -> BoxFuture<MemberReport> + Send + Sync>;

pub(super) async fn respond(source: Option<&Source>) -> Result<Response<ResponseBody>, ErrorResponse> {
    let starting = || ErrorResponse::new(StatusCode::SERVICE_UNAVAILABLE, "the member is starting");
    Ok(with_type("application/protobuf", source.ok_or_else(starting)?().await.encode_to_vec()))
}

/// Asks all URLs at once. New connections keep a silent peer from occupying the pooled ones.
pub(super) async fn fetch(link: &Link, urls: &[String], limit: Duration) -> Result<MemberReport, PeerError> {
    if urls.is_empty() {
        return Err(PeerError::NoUrls);
    }
    Ok(select_ok(urls.iter().map(|url| Box::pin(fetch_from(link, url, limit)))).await?.0)
}

async fn fetch_from(link: &Link, url: &str, limit: Duration) -> Result<MemberReport, PeerError> {
    let head = link.request(Method::POST, PATH);
    let (_, body) = call(&link.options.dialer, url, head, Bytes::new(), limit, RESPONSE_BYTES_MAX).await?;
    MemberReport::decode(body)
        .map_err(|error| PeerError::Answer { url: url.to_owned(), what: error.to_string() })
}
