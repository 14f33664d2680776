//! A request of a differential run, and its answer.

use bytes::Bytes;
use prost::Message;
use trilith_proto::etcdserverpb::*;
use trilith_proto::v3electionpb::*;
use trilith_proto::v3lockpb::*;
use trilith_system::client::{Answer, Client, Stream, frame, path};
use trilith_system::{Error, Result};

use crate::gateway::{JsonAnswer, JsonRequest};

/// A request that is sent to both servers. `Restart` kills and starts only Trilith.
#[derive(Debug, Clone)]
pub(crate) enum Op {
    Range(RangeRequest),
    /// The chunks are merged into a [`Response::Range`].
    RangeStream(RangeRequest),
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(CompactionRequest),
    Grant(LeaseGrantRequest),
    Revoke(LeaseRevokeRequest),
    KeepAlive(LeaseKeepAliveRequest),
    TimeToLive(LeaseTimeToLiveRequest),
    Leases,
    HashKv(HashKvRequest),
    Lock(LockRequest),
    Unlock(UnlockRequest),
    Campaign(CampaignRequest),
    Proclaim(ProclaimRequest),
    Resign(ResignRequest),
    Leader(LeaderRequest),
    /// A request to the JSON gateway.
    Json(JsonRequest),
    Restart,
}

/// A decoded answer.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Response {
    Range(RangeResponse),
    Put(PutResponse),
    Delete(DeleteRangeResponse),
    Txn(TxnResponse),
    Compact(CompactionResponse),
    Grant(LeaseGrantResponse),
    Revoke(LeaseRevokeResponse),
    KeepAlive(LeaseKeepAliveResponse),
    TimeToLive(LeaseTimeToLiveResponse),
    Leases(LeaseLeasesResponse),
    HashKv(HashKvResponse),
    Lock(LockResponse),
    Unlock(UnlockResponse),
    Campaign(CampaignResponse),
    Proclaim(ProclaimResponse),
    Resign(ResignResponse),
    Leader(LeaderResponse),
    Json(JsonAnswer),
    Restarted,
    Error { code: u32, message: String },
}

impl Op {
    /// Whether the request changes nothing, so that it can run concurrently with other reads.
    pub(crate) fn is_read(&self) -> bool {
        matches!(self, Op::Range(_) | Op::RangeStream(_) | Op::TimeToLive(_) | Op::Leases | Op::Leader(_))
    }

    /// Sends the request and decodes the answer.
    pub(crate) async fn send(
        &self,
        client: &mut Client,
        keep_alive: &mut Option<Stream>,
    ) -> Result<Response> {
        match self {
            Op::KeepAlive(request) => {
                let stream = match keep_alive {
                    Some(stream) => stream,
                    None => keep_alive.insert(client.stream(path::LEASE_KEEP_ALIVE).await?),
                };
                stream.send(request)?;
                match stream.next().await? {
                    Ok(Some(response)) => Ok(Response::KeepAlive(response)),
                    Ok(None) => Err(Error::from("the keep-alive stream ended")),
                    Err(answer) => {
                        *keep_alive = None;
                        Ok(Response::Error { code: answer.code, message: answer.message })
                    }
                }
            }
            _ => self.send_unary(client).await,
        }
    }

    /// Sends a request that needs no stream of its own.
    pub(crate) async fn send_unary(&self, client: &mut Client) -> Result<Response> {
        match self {
            Op::Range(r) => call(client, path::RANGE, r, Response::Range).await,
            Op::RangeStream(r) => merged_range_stream(client, r).await,
            Op::Put(r) => call(client, path::PUT, r, Response::Put).await,
            Op::Delete(r) => call(client, path::DELETE_RANGE, r, Response::Delete).await,
            Op::Txn(r) => call(client, path::TXN, r, Response::Txn).await,
            Op::Compact(r) => call(client, path::COMPACT, r, Response::Compact).await,
            Op::Grant(r) => call(client, path::LEASE_GRANT, r, Response::Grant).await,
            Op::Revoke(r) => call(client, path::LEASE_REVOKE, r, Response::Revoke).await,
            Op::TimeToLive(r) => call(client, path::LEASE_TIME_TO_LIVE, r, Response::TimeToLive).await,
            Op::Leases => call(client, path::LEASE_LEASES, &LeaseLeasesRequest {}, Response::Leases).await,
            Op::HashKv(r) => call(client, path::HASH_KV, r, Response::HashKv).await,
            Op::Lock(r) => call(client, path::LOCK, r, Response::Lock).await,
            Op::Unlock(r) => call(client, path::UNLOCK, r, Response::Unlock).await,
            Op::Campaign(r) => call(client, path::CAMPAIGN, r, Response::Campaign).await,
            Op::Proclaim(r) => call(client, path::PROCLAIM, r, Response::Proclaim).await,
            Op::Resign(r) => call(client, path::RESIGN, r, Response::Resign).await,
            Op::Leader(r) => call(client, path::LEADER, r, Response::Leader).await,
            Op::KeepAlive(_) | Op::Json(_) | Op::Restart => {
                Err(Error::from("this request is not a unary gRPC call"))
            }
        }
    }
}

async fn call<Req: Message, Resp: Message + Default>(
    client: &mut Client,
    path: &str,
    request: &Req,
    wrap: impl FnOnce(Resp) -> Response,
) -> Result<Response> {
    let answer: Answer = client.unary_frame(path, frame(request)).await?;
    if answer.code != 0 {
        return Ok(Response::Error { code: answer.code, message: answer.message });
    }
    Ok(wrap(answer.decode()?))
}

/// Reads a range as a stream and merges the chunks.
pub(crate) async fn merged_range_stream(client: &mut Client, request: &RangeRequest) -> Result<Response> {
    let mut stream = client.stream(path::RANGE_STREAM).await?;
    stream.send(request)?;
    stream.finish()?;
    let mut all = RangeResponse::default();
    loop {
        let chunk = match stream.next::<RangeStreamResponse>().await? {
            Ok(Some(chunk)) => chunk.range_response.unwrap_or_default(),
            Ok(None) => return Ok(Response::Range(all)),
            Err(answer) => {
                return Ok(Response::Error { code: answer.code, message: answer.message });
            }
        };
        if all.header.is_some() {
            return Err(format!("a chunk follows the one with the header, for {request:?}").into());
        }
        all.header = chunk.header;
        all.more = chunk.more;
        all.count = chunk.count;
        all.kvs.extend(chunk.kvs);
    }
}

/// The end of the range of all keys with this prefix; a zero byte for an open end.
pub(crate) fn prefix_end(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return end.into();
        }
    }
    Bytes::from_static(&[0])
}

impl Response {
    /// The name under which the answer is counted; for an error, its text.
    pub(crate) fn kind(&self) -> String {
        let name = match self {
            Response::Range(_) => "range",
            Response::Put(_) => "put",
            Response::Delete(_) => "delete",
            Response::Txn(_) => "txn",
            Response::Compact(_) => "compact",
            Response::Grant(_) => "grant",
            Response::Revoke(_) => "revoke",
            Response::KeepAlive(_) => "keep alive",
            Response::TimeToLive(_) => "time to live",
            Response::Leases(_) => "leases",
            Response::HashKv(_) => "hash",
            Response::Lock(_) => "lock",
            Response::Unlock(_) => "unlock",
            Response::Campaign(_) => "campaign",
            Response::Proclaim(_) => "proclaim",
            Response::Resign(_) => "resign",
            Response::Leader(_) => "leader",
            Response::Json(answer) => return format!("JSON, {}", answer.status),
            Response::Restarted => "restart",
            Response::Error { code, message } => return format!("{code} {message}"),
        };
        name.to_owned()
    }

    /// The revision in the header; 0 if there is none.
    pub(crate) fn revision(&self) -> i64 {
        let header = match self {
            Response::Range(r) => &r.header,
            Response::Put(r) => &r.header,
            Response::Delete(r) => &r.header,
            Response::Txn(r) => &r.header,
            Response::Compact(r) => &r.header,
            Response::Grant(r) => &r.header,
            Response::Revoke(r) => &r.header,
            Response::KeepAlive(r) => &r.header,
            Response::TimeToLive(r) => &r.header,
            Response::Leases(r) => &r.header,
            Response::HashKv(r) => &r.header,
            Response::Lock(r) => &r.header,
            Response::Unlock(r) => &r.header,
            Response::Campaign(r) => &r.header,
            Response::Proclaim(r) => &r.header,
            Response::Resign(r) => &r.header,
            Response::Leader(r) => &r.header,
            Response::Json(answer) => return answer.revision(),
            Response::Restarted | Response::Error { .. } => &None,
        };
        header.as_ref().map_or(0, |header| header.revision)
    }
}
