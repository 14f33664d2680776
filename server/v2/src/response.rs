//! Builds responses, and sends large bodies at the client's pace.
//!
//! The connection gets copies of small chunks, and a task keeps the rest. So when memory is short, the task can drop
//! the body of a client that does not read.

use std::cell::Cell;
use std::io;

use bytes::Bytes;
use http::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use http::{Method, Response, StatusCode};
use tokio::sync::mpsc;
use trilith_net::http::client::Payload;
use trilith_net::http::text;
use trilith_net::overload::{Progress, eviction};
use trilith_proto::etcdserverpb::ResponseHeader;
use trilith_rpc::holder::{FREE_BYTES, Holder};

use crate::error::Error;
use crate::session::Session;

const ETCD_INDEX: &str = "x-etcd-index";

/// Takes the chunks of a body. An error aborts the response.
pub(crate) type Chunks = mpsc::Sender<io::Result<Bytes>>;

pub(crate) fn json(status: StatusCode, body: Payload) -> Response<Payload> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

pub(crate) fn small(text: String) -> Payload {
    Payload::of(text.into())
}

/// A failure outside `/v2/keys`.
pub(crate) fn message(status: StatusCode, message: &str) -> Response<Payload> {
    json(status, small(serde_json::json!({ "message": message }).to_string()))
}

pub(crate) fn plain_error(status: StatusCode, line: &str) -> Response<Payload> {
    text::error(status, line).map(small)
}

/// The response to a method that the comma-separated list lacks.
pub(crate) fn refuse_method(method: &Method, allowed: &'static str) -> Option<Response<Payload>> {
    if allowed.split(',').any(|allowed| allowed == method) {
        return None;
    }
    let mut response = plain_error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
    Some(response)
}

/// A success of `/v2/keys`. v3 does not tell the raft index, so the revision stands in for it.
pub(crate) fn of_keys(status: StatusCode, header: &ResponseHeader, body: Payload) -> Response<Payload> {
    let mut response = json(status, body);
    response.headers_mut().insert(ETCD_INDEX, header.revision.into());
    response.headers_mut().insert("x-raft-index", header.revision.into());
    response.headers_mut().insert("x-raft-term", header.raft_term.into());
    response
}

pub(crate) fn of_error(error: &Error, session: Session) -> Response<Payload> {
    let mut response = json(error.status(), body(error.to_json(), session));
    response.headers_mut().insert(ETCD_INDEX, error.index.into());
    response
}

/// A body of any size. It takes the place of the session's memory until it has been sent.
pub(crate) fn body(mut json: String, session: Session) -> Payload {
    if json.len() <= FREE_BYTES {
        return small(json);
    }
    json.shrink_to_fit();
    let holder = session.client.memory.holder().clone();
    let memory = holder.charge(json.len());
    drop(session);

    let ((chunks, parts), left) = (mpsc::channel(1), Some(json.len() as u64));
    // A body that ends before its length aborts the response.
    tokio::task::spawn_local(async move {
        let _memory = memory;
        // Copies let an eviction free the body, whatever the connection still holds.
        send(&chunks, json.as_bytes(), Bytes::copy_from_slice, &holder).await
    });
    Payload::Parts { parts, left }
}

/// Sends bytes that the caller has charged. `to_chunk` copies or shares each part of them. Returns None if the client
/// is gone, or has stalled and is evicted.
pub(crate) async fn send(
    chunks: &Chunks,
    bytes: &[u8],
    to_chunk: impl Fn(&[u8]) -> Bytes,
    holder: &Holder,
) -> Option<()> {
    let sent = Cell::new(0);
    let sending = async {
        for chunk in bytes.chunks(FREE_BYTES) {
            chunks.reserve().await.ok()?.send(Ok(to_chunk(chunk)));
            sent.update(|sent| sent + chunk.len());
        }
        Some(())
    };
    let progress = || Progress { moved_bytes: sent.get(), held_bytes: bytes.len() };
    tokio::select! {
        biased;
        outcome = sending => outcome,
        () = eviction(holder, progress), if bytes.len() > FREE_BYTES => None,
    }
}
