//! Both sides of the requests with which a damaged member repairs its data directory at startup.
//!
//! | `POST /raft/rescue/` | response |
//! | --- | --- |
//! | `barrier` | the index of a new committed entry |
//! | `entries?after=INDEX` | [`Entries`] |
//! | `store` | the database of a snapshot, with its position in a header |
//!
//! etcd answers 404. Only current members of the same cluster are served, and only while they are not running.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::request::Builder;
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::timeout;
use trilith_disk::Open;
use trilith_engine::IMAGE_VERSION;
use trilith_member::apply::members::Member;
use trilith_member::config::{Config, Join};
use trilith_member::core::{Handle, stored_snapshot};
use trilith_member::repair::{Entries, Peers};
use trilith_net::http::client::{Connection, IO_TIMEOUT, Payload, call, next_data, read_response};
use trilith_net::tls::Connector;
use trilith_process::worker;
use trilith_proto::ETCD_VERSION;
use trilith_proto::raftpb::SnapshotMetadata;

use super::CLUSTER_ID;
use super::codec::MESSAGE_BYTES_MAX;
use super::export::{Format, ResumableExport};
use super::fetch::fetch_members;
use super::link::{
    Link, MIN_CLUSTER_VERSION, MIN_CLUSTER_VERSION_HEADER, SERVER_FROM, SERVER_VERSION_HEADER,
};
use super::reply::{Refusal, add, with_type};
use super::stream::Reply;

pub(super) const PATH_PREFIX: &str = "/raft/rescue/";
/// The position of a store: a raftpb.SnapshotMetadata in base64.
const POSITION_HEADER: &str = "x-trilith-snapshot";
/// The version of the images that the requesting member accepts.
const IMAGE_HEADER: &str = "x-trilith-image-version";
/// How long a peer may take to measure its store, for which it reads all trees.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(1800);
/// How long a peer may take for some entries or for a chunk of its store.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const QUEUED_CHUNKS_MAX: usize = 8;

fn unavailable(error: impl Display) -> Refusal {
    Refusal::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}

/// Logs a request, with the member that it claims to come from.
pub(super) fn log_request(
    path: &str,
    address: Option<SocketAddr>,
    from: Option<u64>,
    refusal: Option<&Refusal>,
) {
    let address = address.map_or_else(|| "unix socket".to_owned(), |address| address.to_string());
    let from = from.map(|id| format!("{id:x}")).unwrap_or_default();
    match refusal {
        None => log::warn!(path, "remote-addr":% = address, "remote-peer-id":% = from;
            "serving data to a member that repairs its data directory"),
        Some(refusal) => log::warn!(path, "remote-addr":% = address, "remote-peer-id":% = from,
            error:% = refusal.text; "refused a request for the repair of a data directory"),
    }
}

/// Answers a request whose sender has been checked.
pub(super) async fn answer(
    link: &Link,
    handle: &Handle,
    request: &Request<Incoming>,
) -> Result<Response<Reply>, Refusal> {
    let after = request.uri().query().and_then(|query| query.strip_prefix("after=")?.parse().ok());
    let body = match (request.uri().path().strip_prefix(PATH_PREFIX), after) {
        (Some("barrier"), _) => handle.barrier_for_peer().await.map_err(unavailable)?.encode_to_vec(),
        (Some("entries"), Some(after)) => {
            handle.entries_for_peer(after).await.map_err(unavailable)?.encode_to_vec()
        }
        (Some("entries"), None) => {
            return Err(Refusal::new(StatusCode::BAD_REQUEST, "expected ?after=INDEX"));
        }
        (Some("store"), _) => {
            let version = request.headers().get(IMAGE_HEADER).map_or(&[][..], |version| version.as_bytes());
            return send_store(link, handle, Format::for_image_version(version)).await;
        }
        _ => return Err(Refusal::new(StatusCode::NOT_FOUND, "404 page not found")),
    };
    Ok(with_type("application/protobuf", body))
}

/// Streams the store. After an error the body lacks its announced length or its last record, which the receiver
/// notices.
async fn send_store(link: &Link, handle: &Handle, format: Format) -> Result<Response<Reply>, Refusal> {
    let permit = link.sending.clone().try_acquire_owned();
    let permit = permit.map_err(|_| unavailable("too many snapshots are being sent"))?;
    let (root, position) = handle.store_for_peer().map_err(unavailable)?;
    let measured = worker::spawn(move || (ResumableExport::new(root, format), permit)).await;
    let (export, permit) = measured.map_err(unavailable)?;
    let mut export = export.map_err(unavailable)?;
    let (chunks, body) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let mut response = Response::new(Reply::Chunks(body));
    if let Some(len) = export.len() {
        add(&mut response, "content-length", &len.to_string());
    }
    add(&mut response, POSITION_HEADER, &BASE64_STANDARD.encode(position.encode_to_vec()));
    drop(worker::spawn(move || {
        let _permit = permit;
        while let Ok(Some(chunk)) = export.next()
            && chunks.blocking_send(chunk).is_ok()
        {}
    }));
    Ok(response)
}

/// Sends the requests of a member that is not running yet. It writes files on the calling thread.
pub(crate) struct Client<'a> {
    pub(crate) config: &'a Config,
    pub(crate) dialer: &'a Connector,
}

fn request(what: &str, ids: Join) -> Builder {
    Request::post(format!("{PATH_PREFIX}{what}"))
        .header(CLUSTER_ID, format!("{:x}", ids.cluster_id))
        .header(SERVER_FROM, format!("{:x}", ids.member_id))
        .header(SERVER_VERSION_HEADER, ETCD_VERSION)
        .header(MIN_CLUSTER_VERSION_HEADER, MIN_CLUSTER_VERSION)
}

fn text(error: impl Display) -> String {
    error.to_string()
}

impl Client<'_> {
    async fn call<M: Message + Default>(
        &self,
        url: &str,
        request: Builder,
        limit: Duration,
    ) -> Result<M, String> {
        let response = call(self.dialer, url, request, Bytes::new(), limit, MESSAGE_BYTES_MAX as usize).await;
        M::decode(response.map_err(text)?.1).map_err(text)
    }

    async fn save(&self, mut body: Incoming, path: &Path) -> Result<(), String> {
        let failed = |error| format!("{}: {error}", path.display());
        let file = self.config.disk.open(path, Open::OpenOrCreate).map_err(failed)?;
        file.set_len(0).map_err(failed)?;
        let mut offset = 0;
        while let Some(chunk) =
            timeout(READ_TIMEOUT, next_data(&mut body)).await.map_err(text)?.map_err(text)?
        {
            file.write_all_at(&chunk, offset).map_err(failed)?;
            offset += chunk.len() as u64;
        }
        Ok(())
    }
}

impl Peers for Client<'_> {
    async fn members(&self, url: &str) -> Result<(u64, Vec<Member>), String> {
        fetch_members(self.dialer, &[url.to_owned()], IO_TIMEOUT).await.map_err(text)
    }

    async fn barrier(&self, url: &str, ids: Join) -> Result<u64, String> {
        self.call(url, request("barrier", ids), self.config.request_timeout()).await
    }

    async fn entries(&self, url: &str, ids: Join, after: u64) -> Result<Entries, String> {
        self.call(url, request(&format!("entries?after={after}"), ids), READ_TIMEOUT).await
    }

    async fn store(&self, url: &str, ids: Join) -> Result<SnapshotMetadata, String> {
        let mut connection =
            Connection::open(self.dialer, url, IO_TIMEOUT, IO_TIMEOUT).await.map_err(text)?;
        let response = connection
            .send(request("store", ids).header(IMAGE_HEADER, IMAGE_VERSION), Payload::of(Bytes::new()));
        let response = timeout(MEASURE_TIMEOUT, response).await.map_err(text)?.map_err(text)?;
        let position =
            response.headers().get(POSITION_HEADER).and_then(|text| BASE64_STANDARD.decode(text).ok());
        let Some(position) = position.and_then(|bytes| SnapshotMetadata::decode(&*bytes).ok()) else {
            timeout(IO_TIMEOUT, read_response(url, response, 0)).await.map_err(text)?.map_err(text)?;
            return Err("the response has no store".to_owned());
        };
        let path = stored_snapshot(&self.config.snap_dir(), position.index());
        if let Err(error) = self.save(response.into_body(), &path).await {
            // The first error is the one to report.
            let _ = self.config.disk.remove(&path);
            return Err(format!("cannot receive its store: {error}"));
        }
        Ok(position)
    }
}
