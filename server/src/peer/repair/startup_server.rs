//! Serves a member that repairs its data directory at startup.
//!
//! These requests give away all data. So the router admits only current members of the same cluster, and only while
//! they are not running.

use std::fmt::Display;
use std::net::SocketAddr;

use http::{HeaderMap, Request, Response, StatusCode};
use hyper::body::Incoming;
use prost::Message;
use trilith_member::core::Handle;
use trilith_process::worker;
use trilith_proto::raftpb::SnapshotMetadata;

use super::{
    CRC_HEADER, IMAGE_HEADER, POSITION_HEADER, STARTUP_PATH_PREFIX, encode_position, number_in, position_in,
};
use crate::peer::link::{Link, Peer};
use crate::peer::response::{ErrorResponse, add, with_type};
use crate::peer::stream::ResponseBody;
use crate::peer::transfer::{
    Eviction, Format, OFFSET_HEADER, ResumableExport, ResumePoint, StoreBody, StoreSender,
};

fn unavailable(error: impl Display) -> ErrorResponse {
    ErrorResponse::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}

/// Logs a request, with the member that it claims to come from.
pub(in crate::peer) fn log_request(
    path: &str,
    address: Option<SocketAddr>,
    from: Option<u64>,
    error: Option<&ErrorResponse>,
) {
    let address = address.map_or_else(|| "unix socket".to_owned(), |address| address.to_string());
    let from = from.map(|id| format!("{id:x}")).unwrap_or_default();
    match error {
        None => log::warn!(path, "remote-addr":% = address, "remote-peer-id":% = from;
            "serving data to a member that repairs its data directory"),
        Some(error) => log::warn!(path, "remote-addr":% = address, "remote-peer-id":% = from,
            error:% = error.text; "refused a request for the repair of a data directory"),
    }
}

/// Answers a request whose sender has been checked. `peer` is that sender, if the transport knows it already.
pub(in crate::peer) async fn respond(
    link: &Link,
    handle: &Handle,
    peer: Option<&Peer>,
    request: &Request<Incoming>,
) -> Result<Response<ResponseBody>, ErrorResponse> {
    let after = request.uri().query().and_then(|query| query.strip_prefix("after=")?.parse().ok());
    let body = match (request.uri().path().strip_prefix(STARTUP_PATH_PREFIX), after) {
        (Some("barrier"), _) => handle.barrier_for_peer().await.map_err(unavailable)?.encode_to_vec(),
        (Some("entries"), Some(after)) => {
            handle.entries_for_peer(after).await.map_err(unavailable)?.encode_to_vec()
        }
        (Some("entries"), None) => {
            return Err(ErrorResponse::new(StatusCode::BAD_REQUEST, "expected ?after=INDEX"));
        }
        (Some("store"), _) => {
            let headers = request.headers();
            let offset: u64 = number_in(headers, OFFSET_HEADER).unwrap_or(0);
            if offset == 0 {
                return send_store(link, handle, peer, headers).await;
            }
            let conflict =
                || ErrorResponse::new(StatusCode::CONFLICT, "cannot resume the store at this offset");
            return resume_store(peer, headers, offset).await.ok_or_else(conflict);
        }
        _ => return Err(ErrorResponse::new(StatusCode::NOT_FOUND, "404 page not found")),
    };
    Ok(with_type("application/protobuf", body))
}

/// Streams the published store from its start. Keeps it for `peer` if the request says that the peer can resume.
async fn send_store(
    link: &Link,
    handle: &Handle,
    peer: Option<&Peer>,
    headers: &HeaderMap,
) -> Result<Response<ResponseBody>, ErrorResponse> {
    // The peer has given up its previous transfer, whose root need not stay pinned during this one.
    if let Some(peer) = peer {
        peer.set_store_sender(None);
    }

    let permit = link.sending.clone().try_acquire_owned();
    let permit = permit.map_err(|_| unavailable("too many snapshots are being sent"))?;
    let format =
        Format::for_image_version(headers.get(IMAGE_HEADER).map_or(&[][..], |version| version.as_bytes()));
    let (root, position) = handle.store_for_peer().map_err(unavailable)?;
    let eviction = Eviction::next_of(&link.sink);
    let measure = eviction.canceling(move || (ResumableExport::new(root, format), permit));
    let (export, permit) = worker::spawn(measure).await.map_err(unavailable)?;
    let (sender, body) = StoreSender::start(export.map_err(unavailable)?, position, permit, eviction);

    let resuming_peer = peer.filter(|_| headers.contains_key(OFFSET_HEADER));
    let response = store_response(&sender.position, body, resuming_peer.is_some());
    if let Some(peer) = resuming_peer {
        peer.set_store_sender(Some(sender));
    }
    Ok(response)
}

/// Streams the rest of the store that `peer` was fetching. `None` unless the peer has a prefix of that very store.
async fn resume_store(
    peer: Option<&Peer>,
    headers: &HeaderMap,
    bytes: u64,
) -> Option<Response<ResponseBody>> {
    let point = ResumePoint { bytes, crc: number_in(headers, CRC_HEADER)? };
    let position = position_in(headers)?;
    let sender = peer?.store_sender().filter(|sender| sender.position == position)?;
    let body = sender.resume(point).await?;
    Some(store_response(&position, body, true))
}

fn store_response(position: &SnapshotMetadata, body: StoreBody, can_resume: bool) -> Response<ResponseBody> {
    let StoreBody { offset, len, chunks } = body;
    let mut response = Response::new(ResponseBody::Chunks(chunks));
    add(&mut response, POSITION_HEADER, &encode_position(position));
    if let Some(len) = len {
        add(&mut response, "content-length", &len.to_string());
    }
    if can_resume {
        add(&mut response, OFFSET_HEADER, &offset.to_string());
    }
    response
}
