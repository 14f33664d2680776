//! Reads the cluster's responses in parts, so that the length and revision of each are known before it takes memory.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use trilith_net::grpc::client::{KEPT_FRAME_BYTES_MIN, Receiver};
use trilith_net::grpc::frame::HEADER_BYTES;
use trilith_net::grpc::server::ResponseSender;
use trilith_proto::etcdserverpb::ResponseHeader;
use trilith_rpc::allowance;
use trilith_rpc::pool::{Pool, Reservation};
use trilith_rpc::response::Response;
use trilith_rpc::status::{Code, Status};

use super::rewrite::Rewriter;
use super::upstream::WINDOW_BYTES_MIN;
use super::windows::STALLED_CALL_BYTES;

/// A response header ends within this many bytes of its message.
const PREFIX_BYTES: usize = 64;
/// Decoding a longer response would hold up the other calls.
const WHOLE_BYTES_MAX: usize = 1 << 20;
/// The protobuf tag of a message in field 1.
const FIRST_FIELD_TAG: u8 = 0x0a;
/// The field `TxnResponse.succeeded`, if it is true.
const SUCCEEDED: [u8; 2] = [2 << 3, 1];
const TRUNCATED: Status = Status::new(Code::Internal, "unexpected EOF");

/// The start of a message.
#[derive(Debug, Clone, Copy)]
pub(super) struct MessageStart {
    /// The length without the frame header, in bytes.
    pub(super) len: usize,
    /// The response header; all zeros if the message has none.
    pub(super) header: ResponseHeader,
}

/// The responses of a call. The methods that read are cancel safe.
#[derive(Debug)]
pub(super) struct Messages {
    pub(super) receiver: Receiver,
    /// Whether `--max-recv-bytes` applies.
    is_limited: bool,
    /// Whether the caller accounts for [`STALLED_CALL_BYTES`] during the whole call.
    pub(super) is_prepaid: bool,
    /// Bytes that are received, but not taken yet.
    pending: Bytes,
    /// The bytes of the current frame that are not taken yet.
    unread: usize,
    /// The parts that [`Messages::whole`] has collected.
    collected: Option<(Vec<u8>, Reservation)>,
}

impl Messages {
    pub(super) fn new(receiver: Receiver) -> Messages {
        Messages {
            receiver,
            is_limited: true,
            is_prepaid: false,
            pending: Bytes::new(),
            unread: 0,
            collected: None,
        }
    }

    /// Accepts messages of any length.
    pub(super) fn unlimited(receiver: Receiver) -> Messages {
        Messages { is_limited: false, ..Messages::new(receiver) }
    }

    /// Waits for the next message. The one before must have been read to its end. None once the call has succeeded.
    pub(super) async fn start(&mut self) -> Result<Option<MessageStart>, Status> {
        assert_eq!(self.unread, 0, "a message is read to its end before the next one starts");

        loop {
            if let Some((frame_header, message)) = self.pending.split_first_chunk::<HEADER_BYTES>() {
                let [_, len @ ..] = *frame_header;
                let len = match self.is_limited {
                    true => self.receiver.message_len(frame_header)?,
                    false => u32::from_be_bytes(len) as usize,
                };
                if let Some(prefix) = message.get(..len.min(PREFIX_BYTES)) {
                    self.unread = HEADER_BYTES + len;
                    return Ok(Some(MessageStart {
                        len,
                        header: response_header(prefix).unwrap_or_default(),
                    }));
                }
            }

            self.pending = match self.receiver.next_chunk().await? {
                Some(chunk) if self.pending.is_empty() => chunk,
                Some(chunk) => [&self.pending[..], &chunk].concat().into(),
                None if self.pending.is_empty() => return Ok(None),
                None => return Err(TRUNCATED),
            };
        }
    }

    /// Fails if the current message exceeds `--max-recv-bytes`. It must have started, and be unread.
    pub(super) fn check_len(&self) -> Result<(), Status> {
        self.receiver.message_len(&self.pending[..HEADER_BYTES]).map(drop)
    }

    /// Whether a transaction has succeeded. Its response must have started, and be unread.
    pub(super) fn has_succeeded(&self) -> bool {
        // `succeeded` follows the header, and is omitted if it is false.
        let after_header = || {
            let mut rest = self
                .pending
                .get(HEADER_BYTES..self.unread.min(self.pending.len()))?
                .strip_prefix(&[FIRST_FIELD_TAG])?;
            let len = prost::decode_length_delimiter(&mut rest).ok()?;
            rest.get(len..)
        };
        after_header().is_some_and(|rest| rest.starts_with(&SUCCEEDED))
    }

    /// Returns the next bytes of the current frame, beginning with its header. None after the last ones.
    pub(super) async fn part(&mut self) -> Result<Option<Bytes>, Status> {
        if self.unread == 0 {
            return Ok(None);
        }
        while self.pending.is_empty() {
            self.pending = self.receiver.next_chunk().await?.ok_or(TRUNCATED)?;
        }
        Ok(Some(self.take_pending()))
    }

    /// Takes what has arrived of the current frame.
    fn take_pending(&mut self) -> Bytes {
        let part = self.pending.split_to(self.unread.min(self.pending.len()));
        self.unread -= part.len();
        // While it waits for a client, a small part would keep a whole read buffer, and be charged only its length.
        if part.len() < KEPT_FRAME_BYTES_MIN { Bytes::copy_from_slice(&part) } else { part }
    }

    /// Returns the current frame in one piece. The pool is charged while it arrives.
    pub(super) async fn whole(&mut self, pool: &Arc<Pool>) -> Result<Response, Status> {
        if self.collected.is_none() && self.pending.len() >= self.unread {
            return Ok(Response(self.take_pending()));
        }

        let len = self.unread;
        self.collected.get_or_insert_with(|| (Vec::with_capacity(len), pool.charge(len)));
        while let Some(part) = self.part().await? {
            if let Some((frame, _)) = &mut self.collected {
                frame.extend_from_slice(&part);
            }
        }
        Ok(Response(self.collected.take().map(|(frame, _)| frame).unwrap_or_default().into()))
    }

    /// Passes the current message to a client at its pace.
    pub(super) async fn relay(
        &mut self,
        sender: &mut ResponseSender<'_>,
        mut rewriter: Option<&mut Rewriter>,
    ) -> Result<(), Status> {
        // The client may take any time for a long message, so the largest holders must be able to pay for it.
        let is_charged = !self.is_prepaid && self.unread > WINDOW_BYTES_MIN;
        let _memory = is_charged.then(|| sender.lasting_holder().charge_overhead(STALLED_CALL_BYTES));

        sender.replies.count(self.unread - HEADER_BYTES);
        while let Some(mut part) = self.part().await? {
            if let Some(rewriter) = &mut rewriter {
                part = rewriter.rewrite(&part)?;
            }
            sender.send_chunk(part).await?;
        }
        Ok(())
    }
}

/// Whether a response of this length may be held in one piece.
pub(super) fn fits(len: usize, sender: &ResponseSender<'_>) -> bool {
    len <= allowance::stalled(&sender.pool).min(WHOLE_BYTES_MAX)
}

/// Reads the response header from the start of a message. It is the first field, or, in a RangeStream, the first field
/// of that.
fn response_header(prefix: &[u8]) -> Option<ResponseHeader> {
    let mut field = prefix.strip_prefix(&[FIRST_FIELD_TAG])?;
    let len = prost::decode_length_delimiter(&mut field).ok()?;
    response_header(field).or_else(|| ResponseHeader::decode(field.get(..len)?).ok())
}

#[cfg(test)]
mod tests {
    use trilith_proto::etcdserverpb::{RangeResponse, RangeStreamResponse};

    use super::*;

    #[test]
    fn the_header_is_within_the_prefix() {
        let header = ResponseHeader { cluster_id: !0, member_id: !0, revision: i64::MAX, raft_term: !0 };
        let range =
            RangeResponse { header: Some(header), kvs: vec![Default::default(); 99], ..Default::default() };
        for reply in
            [range.encode_to_vec(), RangeStreamResponse { range_response: Some(range) }.encode_to_vec()]
        {
            assert_eq!(response_header(&reply[..PREFIX_BYTES]), Some(header));
            assert_eq!(response_header(&reply[..9]), None);
        }
    }
}
