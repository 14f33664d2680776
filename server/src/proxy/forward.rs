//! Passes a call through to the cluster, with its metadata, deadline, cancellation and trailers.
//!
//! Replies pass in chunks as the client reads them, so their size does not matter. Only their response header is
//! decoded. A request is sent at most once.

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, HOST, HeaderMap};
use prost::Message;
use trilith_member::status::{self, Status};
use trilith_proto::etcdserverpb::ResponseHeader;

use super::seen::Seen;
use super::upstream::Upstream;
use crate::grpc_client::Receiver;
use crate::grpc_frame::HEADER_BYTES;
use crate::rpc::{Call, Replies, Requests};

/// A response header ends within this many bytes of its message.
pub(super) const PREFIX_BYTES: usize = 64;
/// The protobuf tag of a message in field 1.
const FIRST_FIELD_TAG: u8 = 0x0a;
/// The methods of the Auth service that change no permission.
const AUTH_READS: [&str; 6] = ["Authenticate", "AuthStatus", "UserGet", "UserList", "RoleGet", "RoleList"];

/// Starts a task that passes a call with one request through. Watches and keep-alives have their own handlers.
pub(crate) fn forward(upstream: &Upstream, seen: &Seen, path: &str, mut call: Call) {
    let (upstream, seen, path) = (upstream.clone(), seen.clone(), path.to_owned());
    let metadata = take_metadata(&mut call);
    call.streaming(async move |requests: &mut Requests, replies: &mut Replies| {
        let request = requests.single().await?;
        let (sender, receiver) = upstream.open(&path, &metadata).await?;
        sender.send_only(request)?;
        let change = path.strip_prefix("/etcdserverpb.Auth/").filter(|method| !AUTH_READS.contains(method));
        relay_replies(receiver, &seen, replies, change.map(|_| AuthChange(&seen))).await
    });
}

/// The headers of a call that pass to the cluster.
pub(super) fn take_metadata(call: &mut Call) -> HeaderMap {
    let mut metadata = call.take_headers();
    // These describe the client's own request. A wrong length would be a protocol error on the shared connection.
    metadata.remove(CONTENT_LENGTH);
    metadata.remove(HOST);
    metadata
}

/// Records a change to authentication when dropped, since a canceled call may be applied too.
pub(super) struct AuthChange<'a>(&'a Seen);

impl Drop for AuthChange<'_> {
    fn drop(&mut self) {
        self.0.auth_changed();
    }
}

pub(super) async fn relay_replies(
    mut receiver: Receiver,
    seen: &Seen,
    replies: &mut Replies,
    change: Option<AuthChange<'_>>,
) -> Result<(), Status> {
    let headers = receiver.headers().await;
    drop(change);
    if let Some(headers) = headers {
        replies.open_with(headers).map_err(|_| status::CANCELED)?;
    }
    let outcome = relay_messages(&mut receiver, seen, replies).await.inspect_err(|_| seen.observe_error());
    if let Some(trailers) = receiver.take_trailers() {
        replies.end_with(trailers);
    }
    outcome
}

/// Holds back the start of each message until its length is checked and its revision recorded.
async fn relay_messages(receiver: &mut Receiver, seen: &Seen, replies: &mut Replies) -> Result<(), Status> {
    let mut pending = Bytes::new();
    // The bytes of the current frame that are not yet sent.
    let mut unsent = 0;
    while let Some(chunk) = receiver.next_chunk().await? {
        pending = if pending.is_empty() { chunk } else { [pending, chunk].concat().into() };
        while !pending.is_empty() {
            if unsent == 0 {
                let Some(header) = pending.get(..HEADER_BYTES) else { break };
                let len = receiver.message_len(header)?;
                let Some(prefix) = pending[HEADER_BYTES..].get(..len.min(PREFIX_BYTES)) else { break };
                seen.observe(revision(prefix).unwrap_or(0));
                replies.count(len);
                unsent = HEADER_BYTES + len;
            }
            let part = pending.split_to(unsent.min(pending.len()));
            unsent -= part.len();
            replies.send_part(part).await.map_err(|_| status::CANCELED)?;
        }
    }
    Ok(())
}

/// Reads the revision from the start of a reply. The response header is its first field, or, in a RangeStream, the
/// first field of that.
pub(super) fn revision(prefix: &[u8]) -> Option<i64> {
    let mut field = prefix.strip_prefix(&[FIRST_FIELD_TAG])?;
    let len = prost::decode_length_delimiter(&mut field).ok()?;
    revision(field).or_else(|| Some(ResponseHeader::decode(field.get(..len)?).ok()?.revision))
}

#[cfg(test)]
mod tests {
    use trilith_proto::etcdserverpb::{RangeResponse, RangeStreamResponse};

    use super::*;

    #[test]
    fn the_revision_is_within_the_prefix() {
        let header = ResponseHeader { cluster_id: !0, member_id: !0, revision: i64::MAX, raft_term: !0 };
        let range =
            RangeResponse { header: Some(header), kvs: vec![Default::default(); 99], ..Default::default() };
        for reply in
            [range.encode_to_vec(), RangeStreamResponse { range_response: Some(range) }.encode_to_vec()]
        {
            assert_eq!(revision(&reply[..PREFIX_BYTES]), Some(i64::MAX));
            assert_eq!(revision(&reply[..9]), None);
        }
    }
}
