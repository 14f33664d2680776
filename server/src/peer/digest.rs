//! Both sides of `POST /raft/digest`, with which Trilith members compare their keys. etcd answers it with 404.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http::{Method, Response, StatusCode};
use prost::Message;
use trilith_member::agreement::{self, Digest, Peers, Position};
use trilith_member::core::Handle;
use trilith_state::apply::members::Member;

use super::fetch::fetch_hash_kv;
use super::link::Link;
use super::response::{ErrorResponse, with_type};
use super::stream::ResponseBody;

pub(super) const PATH: &str = "/raft/digest";
/// Both messages hold a few numbers.
pub(super) const BODY_BYTES_MAX: usize = 1024;

/// Answers a request of a member of this cluster.
pub(super) async fn respond(handle: &Handle, body: Bytes) -> Result<Response<ResponseBody>, ErrorResponse> {
    let position = Position::decode(body)
        .map_err(|error| ErrorResponse::new(StatusCode::BAD_REQUEST, error.to_string()))?;
    match agreement::digest_for_peer(handle, position).await {
        Ok(digest) => Ok(with_type("application/protobuf", digest.encode_to_vec())),
        Err(error) => Err(ErrorResponse::new(StatusCode::SERVICE_UNAVAILABLE, error.message)),
    }
}

/// Requests digests and hashes from the other members.
pub(super) struct Client {
    pub(super) link: Arc<Link>,
    /// How long one URL may take for a digest.
    pub(super) limit: Duration,
}

/// How long a member may take for HashKV, for which etcd reads its whole database.
const HASH_KV_TIMEOUT: Duration = Duration::from_secs(10);

async fn fetch(link: &Link, urls: &[String], body: Bytes, limit: Duration) -> Option<Digest> {
    for url in urls {
        let head = || link.request(Method::POST, PATH);
        match link.pool.call(&link.options.dialer, url, head, body.clone(), limit, BODY_BYTES_MAX).await {
            Ok((_, response)) => return Digest::decode(response).ok(),
            Err(error) => log::debug!(error:%; "a peer has sent no digest of its keys"),
        }
    }
    None
}

impl Peers for Client {
    async fn digests(&self, members: &[Member], own: Position) -> Vec<Option<Digest>> {
        let body = Bytes::from(own.encode_to_vec());
        let requests =
            members.iter().map(|member| fetch(&self.link, &member.peer_urls, body.clone(), self.limit));
        join_all(requests).await
    }

    async fn hash_kv(&self, member: &Member, revision: i64) -> Option<(u32, i64)> {
        let (dialer, cluster_id) = (&self.link.options.dialer, self.link.options.cluster_id);
        let found = fetch_hash_kv(
            dialer,
            &member.peer_urls,
            cluster_id,
            revision,
            self.link.timeout(HASH_KV_TIMEOUT),
        )
        .await
        .ok()?;
        Some((found.hash, found.compact_revision))
    }
}
