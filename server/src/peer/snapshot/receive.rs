//! Receives a snapshot: decodes its raft message, saves its database file, and has the core install it.

use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use http::StatusCode;
use hyper::body::Incoming;
use trilith_proto::raftpb::{Message, MessageType};
use trilith_state::apply::v2_store;

use super::metadata_index;
use crate::peer::codec::decode_message;
use crate::peer::link::Link;
use crate::peer::response::ErrorResponse;
use crate::peer::transfer::{ResumeError, ResumePoint, SaveError};

/// etcd's size limit for the raft message before the database.
const MESSAGE_BYTES_MAX: u64 = 64 << 20;

/// Returns where member `from` can resume the snapshot at `index`.
pub(in crate::peer) async fn resume_point(
    link: &Link,
    index: u64,
    from: u64,
) -> Result<ResumePoint, ErrorResponse> {
    link.receiver.resume_point(index, from).await.map_err(|error| not_resumed(&error))
}

/// Receives a snapshot, and returns only after the core has built a store from it. The sender keeps the log after the
/// snapshot until then; etcd discards it 30 seconds later. `offset` is set by a sender that can resume: the body
/// continues the database from there.
pub(in crate::peer) async fn receive(
    link: &Arc<Link>,
    mut body: Incoming,
    offset: Option<u64>,
) -> Result<(), ErrorResponse> {
    let permit = link.receiving.try_acquire();
    let _permit = permit.map_err(|_| {
        let text = "failed to save KV snapshot (too many incoming snapshots)";
        ErrorResponse::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    })?;

    let (message, rest) = read_message(link, &mut body).await.map_err(|why| {
        ErrorResponse::new(StatusCode::BAD_REQUEST, format!("failed to decode raft message ({why})"))
    })?;
    if message.r#type() != MessageType::MsgSnap {
        return Err(ErrorResponse::new(StatusCode::BAD_REQUEST, "wrong raft message type"));
    }
    link.check(&message).map_err(|error| not_processed(&error))?;
    let index = metadata_index(&message);
    let from = format!("{:x}", message.from());
    if message
        .snapshot
        .as_ref()
        .is_some_and(|snapshot| v2_store::client_paths(snapshot.data()).next().is_some())
    {
        log::warn!("remote-peer-id" = from.as_str();
            "the snapshot has keys in etcd's v2 store, which only members of etcd 3.5 or older keep; run \
             'etcdctl copy-v2' before you replace those members, unless you have done so");
    }

    // Wait for a running install. A sender that lost its connection during one would resend everything needlessly.
    drop(link.installing.lock().await);
    log::info!("remote-peer-id" = from.as_str(), "snapshot-index" = index; "receiving database snapshot");
    if let Some(member) = link.sink.local_member() {
        member.expect_snapshot();
    }
    let metrics = &link.options.metrics;
    let transfer = metrics.receives_snapshot(message.from());
    let timer = metrics.received_snapshots.start_timer();
    let writer = link.receiver.begin(index, message.from(), offset).map_err(|error| not_resumed(&error))?;
    let bytes = link.receiver.save(writer, rest, body).await.map_err(|error| {
        if matches!(&error, SaveError::Disk(error) if trilith_disk::is_no_space(error))
            && let Some(member) = link.sink.local_member()
        {
            member.snapshot_did_not_fit(index);
        }
        let text = format!("failed to save KV snapshot ({error})");
        log::warn!("remote-snapshot-sender-id" = from.as_str(), "incoming-snapshot-index" = index, error:%;
            "failed to save incoming database snapshot");
        ErrorResponse::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    })?;
    log::info!("remote-peer-id" = from.as_str(), "snapshot-index" = index, bytes;
        "received and saved database snapshot");
    timer.observe_duration();
    transfer.arrived();

    let installing = link.installing.clone().lock_owned().await;
    if let Some(incarnation) = &link.incarnation {
        incarnation.prepare_for_snapshot().await;
    }
    let installed = link.sink.install_snapshot(message);
    // A separate task holds the lock until the core is done, even if the sender disconnects.
    let installed = tokio::spawn(async move {
        let _installing = installing;
        installed.await
    });
    installed.await.map_err(|error| not_processed(&error))?.map_err(|error| not_processed(&error))
}

fn not_processed(error: &dyn std::error::Error) -> ErrorResponse {
    let text = format!("failed to process raft message ({error})");
    ErrorResponse::new(StatusCode::INTERNAL_SERVER_ERROR, text)
}

/// Reads the raft message at the start of the body. Also returns the bytes read beyond it.
async fn read_message(link: &Link, body: &mut Incoming) -> Result<(Message, Bytes), String> {
    let mut read = BytesMut::new();
    loop {
        if let Some(head) = read.first_chunk::<8>() {
            let len = u64::from_be_bytes(*head);
            if len > MESSAGE_BYTES_MAX {
                return Err(format!("a message of {len} bytes is longer than {MESSAGE_BYTES_MAX}"));
            }
            if read.len() as u64 - 8 >= len {
                read.advance(8);
                let message = decode_message(read.split_to(len as usize).freeze());
                return Ok((message.map_err(|error| error.to_string())?, read.freeze()));
            }
        }
        match link.receiver.next_chunk(body).await.map_err(|error| error.to_string())? {
            Some(data) => read.extend_from_slice(&data),
            None => return Err("unexpected EOF".to_owned()),
        }
    }
}

fn not_resumed(error: &ResumeError) -> ErrorResponse {
    let code = match error {
        // The sender asks again after this status.
        ResumeError::Busy => StatusCode::SERVICE_UNAVAILABLE,
        ResumeError::Missing => StatusCode::NOT_FOUND,
        ResumeError::WrongOffset => StatusCode::CONFLICT,
    };
    ErrorResponse::new(code, error.to_string())
}
