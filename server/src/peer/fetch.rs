//! Requests to peers outside raft: member lists, versions, hashes, and lease and promotion calls forwarded to the
//! leader.

use std::time::Duration;

use bytes::Bytes;
use http::request::Builder;
use http::{Method, Request, header};
use prost::Message;
use serde::Deserialize;
use tokio::time::{Instant, sleep_until, timeout};
use trilith_member::core::Handle;
use trilith_net::http::client::{Pool, call};
use trilith_net::tls::Connector;
use trilith_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveRequest};
use trilith_proto::leasepb::{LeaseInternalRequest, LeaseInternalResponse};
use trilith_state::apply::members::Member;

use super::headers::{CLUSTER_ID, id_in};
use super::link::Link;
use super::versions::Versions;
use super::{PeerError, lease_batch};

const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// Limits a response that lists the keys of a lease.
const LEASE_KEYS_BYTES_MAX: usize = 1 << 30;
/// Between two rounds over the leader's URLs.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The body of a `/members/hashkv` response. Zero fields may be omitted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct HashKv {
    /// etcd's response header, of which peers fill in only the revision.
    pub header: HashHeader,
    /// The hash of the key-value store at the requested revision.
    pub hash: u32,
    /// The compaction that the hash takes into account.
    pub compact_revision: i64,
}

/// The header of a [`HashKv`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct HashHeader {
    /// The member's current revision.
    pub revision: i64,
}

/// Fetches a member's hash at a revision from the first URL that responds. `limit` applies per URL.
///
/// # Errors
/// The first refusal, or else the error of the last URL.
pub async fn fetch_hash_kv(
    dialer: &Connector,
    urls: &[String],
    cluster_id: u64,
    revision: i64,
    limit: Duration,
) -> Result<HashKv, PeerError> {
    let mut last = PeerError::NoUrls;
    for url in urls {
        let request = get("/members/hashkv")
            .header(header::CONTENT_TYPE, "application/json")
            .header(CLUSTER_ID, format!("{cluster_id:x}"));
        let body = format!("{{\"revision\":{revision}}}");
        match call(dialer, url, request, body.into(), limit, RESPONSE_BYTES_MAX).await {
            Ok((_, response)) => return json(url, &response),
            Err(error @ PeerError::Refused { .. }) => return Err(error),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Fetches the cluster id and the members from the first URL that has both. `limit` applies per URL.
///
/// # Errors
/// The error of the last URL.
pub async fn fetch_members(
    dialer: &Connector,
    urls: &[String],
    limit: Duration,
) -> Result<(u64, Vec<Member>), PeerError> {
    let mut last = PeerError::NoUrls;
    for url in urls {
        match members_at(dialer, url, limit).await {
            Ok(found) => return Ok(found),
            Err(error) => last = error,
        }
    }
    Err(last)
}

async fn members_at(dialer: &Connector, url: &str, limit: Duration) -> Result<(u64, Vec<Member>), PeerError> {
    let (head, body) = call(dialer, url, get("/members"), Bytes::new(), limit, RESPONSE_BYTES_MAX).await?;
    let members: Vec<Member> = json(url, &body)?;
    match id_in(&head.headers, CLUSTER_ID) {
        Some(id) if !members.is_empty() => Ok((id, members)),
        Some(_) => Err(invalid_response(url, "no members")),
        None => Err(invalid_response(url, "no cluster id")),
    }
}

/// Fetches the versions of the member at a URL.
///
/// # Errors
/// The request fails or the response is invalid.
pub async fn fetch_version(dialer: &Connector, url: &str, limit: Duration) -> Result<Versions, PeerError> {
    let (_, body) = call(dialer, url, get("/version"), Bytes::new(), limit, RESPONSE_BYTES_MAX).await?;
    json(url, &body)
}

/// Asks whether a downgrade is in progress, trying the URLs in order. `limit` applies per URL.
///
/// # Errors
/// The error of the last URL.
pub async fn fetch_downgrade_enabled(
    dialer: &Connector,
    urls: &[String],
    limit: Duration,
) -> Result<bool, PeerError> {
    let mut last = PeerError::NoUrls;
    for url in urls {
        last = match call(dialer, url, get("/downgrade/enabled"), Bytes::new(), limit, RESPONSE_BYTES_MAX)
            .await
        {
            Ok((_, body)) => match body.trim_ascii() {
                b"true" => return Ok(true),
                b"false" => return Ok(false),
                _ => invalid_response(url, "neither true nor false"),
            },
            Err(error) => error,
        };
    }
    Err(last)
}

/// Renews a lease on the leader. Returns its TTL in seconds.
pub(super) async fn lease_keep_alive(
    link: &Link,
    urls: &[String],
    id: i64,
    limit: Duration,
) -> Result<i64, PeerError> {
    let (url, response): (_, LeaseKeepAliveResponse) =
        lease_call(link, urls, "/leases", LeaseKeepAliveRequest { id }, limit, RESPONSE_BYTES_MAX).await?;
    if response.id == id { Ok(response.ttl) } else { Err(invalid_response(&url, "lease id mismatch")) }
}

/// Renews several leases on the leader. Returns a result for each: see [`lease_batch`].
pub(super) async fn renew_batch(
    link: &Link,
    urls: &[String],
    ids: &[i64],
    limit: Duration,
) -> Result<Vec<i64>, PeerError> {
    let (witness, body) = (link.sink.local_member().and_then(Handle::witness), lease_batch::encode(ids));
    let head = || lease_batch::with_witness(link.request(Method::POST, lease_batch::PATH), witness);
    let (url, response) =
        forward(link, &link.leases.pool, urls, head, body, limit, RESPONSE_BYTES_MAX).await?;
    let results = lease_batch::decode(&response).filter(|results| results.len() == ids.len());
    results.ok_or_else(|| invalid_response(&url, "not one result for each lease"))
}

/// Asks the leader for the remaining TTL of a lease.
pub(super) async fn lease_time_to_live(
    link: &Link,
    urls: &[String],
    id: i64,
    keys: bool,
    limit: Duration,
) -> Result<LeaseInternalResponse, PeerError> {
    let request = LeaseTimeToLiveRequest { id, keys };
    let request = LeaseInternalRequest { lease_time_to_live_request: Some(request) };
    Ok(lease_call(link, urls, "/leases/internal", request, limit, LEASE_KEYS_BYTES_MAX).await?.1)
}

/// Forwards one of etcd's lease requests. Returns the URL that responded, and its response.
async fn lease_call<R: Message + Default>(
    link: &Link,
    urls: &[String],
    path: &str,
    request: impl Message,
    limit: Duration,
    bytes_max: usize,
) -> Result<(String, R), PeerError> {
    let (head, body) = (|| post(path, "application/protobuf"), request.encode_to_vec().into());
    let (url, response) = forward(link, &link.leases.pool, urls, head, body, limit, bytes_max).await?;
    let response = R::decode(response).map_err(|error| invalid_response(&url, &error.to_string()))?;
    Ok((url, response))
}

/// Promotes a learner on the leader. Returns the new member list.
pub(super) async fn promote(
    link: &Link,
    urls: &[String],
    id: u64,
    token: Option<&str>,
    limit: Duration,
) -> Result<Vec<Member>, PeerError> {
    let path = format!("/members/promote/{id}");
    let head = || match token {
        Some(token) => post(&path, "application/json").header(header::AUTHORIZATION, token),
        None => post(&path, "application/json"),
    };
    let (url, response) =
        forward(link, &link.pool, urls, head, Bytes::new(), limit, RESPONSE_BYTES_MAX).await?;
    json(&url, &response)
}

/// Cycles through the URLs until one responds or `limit` expires. Each URL gets an equal share of the time. A refusal
/// is final. Returns the URL and the response body.
async fn forward(
    link: &Link,
    pool: &Pool,
    urls: &[String],
    head: impl Fn() -> Builder,
    body: Bytes,
    limit: Duration,
    response_bytes_max: usize,
) -> Result<(String, Bytes), PeerError> {
    if urls.is_empty() {
        return Err(PeerError::NoUrls);
    }

    let (mut last, dialer) = (PeerError::NoUrls, &link.options.dialer);
    let share = limit / urls.len() as u32;
    let rounds = async {
        loop {
            for url in urls {
                match pool.call(dialer, url, &head, body.clone(), share, response_bytes_max).await {
                    Ok((_, response)) => return Ok((url.clone(), response)),
                    Err(error @ PeerError::Refused { .. }) => return Err(error),
                    Err(error) => last = error,
                }
            }
            sleep_until(Instant::now() + RETRY_DELAY).await;
        }
    };
    timeout(limit, rounds).await.unwrap_or(Err(last))
}

fn post(path: &str, content: &str) -> Builder {
    Request::builder().method(Method::POST).uri(path).header(header::CONTENT_TYPE, content)
}

fn get(path: &str) -> Builder {
    Request::builder().method(Method::GET).uri(path)
}

fn json<T: for<'a> Deserialize<'a>>(url: &str, body: &[u8]) -> Result<T, PeerError> {
    serde_json::from_slice(body).map_err(|error| invalid_response(url, &error.to_string()))
}

fn invalid_response(url: &str, what: &str) -> PeerError {
    PeerError::Answer { url: url.to_owned(), what: what.to_owned() }
}
