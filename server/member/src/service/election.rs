//! The Election service: each candidate has a key under the election's name, and the one with the oldest key leads.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use trilith_engine::{Change, StoreError};
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::watch_create_request::FilterType;
use trilith_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeResponse, ResponseHeader, WatchCreateRequest,
};
use trilith_proto::mvccpb::KeyValue;
use trilith_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::pool::Reservation;
use trilith_rpc::response::{PIECE_BYTES_MIN, Pieces, Response, put_frame_header};
use trilith_rpc::status::{self, Status};
use trilith_watch::{Delivery, ObservedValue, Payload, Stream};

use super::claim::{self, Claim, as_client_error, txn_if_created_at};
use super::{lease, watch};
use crate::core::Handle;

/// Field numbers in LeaderResponse and KeyValue.
const FIELD_KV: u32 = 2;
const FIELD_VALUE: u32 = 5;

/// The charge for an observer's call covers a watcher whose keys are at most this long.
const COVERED_KEY_BYTES_MAX: usize = 512;
/// Beside its watcher, an observer has the leader's key in an event and in the response to it.
const KEY_COPIES: usize = 2;

/// Enters an election. Responds once the candidate leads.
pub async fn campaign(handle: &Handle, request: CampaignRequest) -> Result<Response, Status> {
    campaign_for(handle, &lease::anonymous_holder(handle), request).await
}

/// Like [`campaign`]. If the request names no lease, the new one counts as this client's.
pub async fn campaign_for(
    handle: &Handle,
    holder: &LastingHolder,
    request: CampaignRequest,
) -> Result<Response, Status> {
    let CampaignRequest { name, lease, value } = request;
    let elected = async {
        let lease = claim::lease_or_new(handle, holder, lease).await?;
        let mut claim = Claim::new(handle, holder, &name, lease, value.clone()).await?;
        let leader = LeaderKey { name, key: claim.key.clone(), rev: claim.revision, lease };

        // A candidate that campaigns again with the same lease keeps its place, and only changes its value.
        if claim.has_other_value {
            let _memory = claim::reserve_write(handle, &leader.name, &value).await?;
            put_value(handle, &leader, value).await?;
        }
        claim.wait_until_first(holder, status::ELECTION_NOT_LEADER).await?;
        Ok(Response::of(&CampaignResponse { header: claim.header, leader: Some(leader) }))
    };
    elected.await.map_err(as_client_error)
}

/// Changes the value that the leader has proclaimed.
pub async fn proclaim(handle: &Handle, request: ProclaimRequest) -> Result<Response, Status> {
    proclaim_for(handle, &lease::anonymous_holder(handle), request).await
}

/// Like [`proclaim`]. If the request names no lease, the new one counts as this client's.
pub async fn proclaim_for(
    handle: &Handle,
    holder: &LastingHolder,
    request: ProclaimRequest,
) -> Result<Response, Status> {
    let mut leader = request.leader.ok_or(status::MISSING_LEADER_KEY)?;
    let proclaimed = async {
        leader.lease = claim::lease_or_new(handle, holder, leader.lease).await?;
        let header = put_value(handle, &leader, request.value).await?;
        Ok(Response::of(&ProclaimResponse { header }))
    };
    proclaimed.await.map_err(as_client_error)
}

async fn put_value(
    handle: &Handle,
    leader: &LeaderKey,
    value: Bytes,
) -> Result<Option<ResponseHeader>, Status> {
    let put = PutRequest { key: leader.key.clone(), value, lease: leader.lease, ..PutRequest::default() };
    let branches = [vec![Op::RequestPut(put)], vec![]];
    let response = txn_if_created_at(handle, &leader.key, leader.rev, branches).await?;
    if response.succeeded { Ok(response.header) } else { Err(status::ELECTION_NOT_LEADER) }
}

/// Gives up leadership by deleting the leader's key. If the key belongs to another leader by now, nothing happens.
pub async fn resign(handle: &Handle, request: ResignRequest) -> Result<Response, Status> {
    let leader = request.leader.ok_or(status::MISSING_LEADER_KEY)?;
    let delete = DeleteRangeRequest { key: leader.key.clone(), ..DeleteRangeRequest::default() };
    let branches = [vec![Op::RequestDeleteRange(delete)], vec![]];
    let response =
        txn_if_created_at(handle, &leader.key, leader.rev, branches).await.map_err(as_client_error)?;
    Ok(Response::of(&ResignResponse { header: response.header }))
}

/// Returns the leader's key-value pair.
pub async fn leader(handle: &Handle, request: LeaderRequest) -> Result<Response, Status> {
    let first = claim::first(handle, &request.name).await.map_err(as_client_error)?;
    let kv = first.kvs.into_iter().next().ok_or(status::ELECTION_NO_LEADER)?;
    Ok(Response::of(&LeaderResponse { header: first.header, kv: Some(kv) }))
}

/// Follows an election: returns the leader's pair, then each value that it proclaims. After the leader's key is
/// deleted, continues with the next leader.
#[derive(Debug)]
pub struct Observer {
    handle: Handle,
    name: Bytes,
    /// The client that pays for long keys.
    holder: Option<LastingHolder>,
    /// Watches the leader's key. None if the leader must be looked up first.
    watcher: Option<Watcher>,
    /// Events from the watcher that were not returned yet.
    events: VecDeque<LeaderEvent>,
}

#[derive(Debug)]
enum LeaderEvent {
    /// A new value of the leader, with the revision for the response's header.
    Proclaimed(i64, KeyValue),
    /// The key was deleted, or its history was compacted.
    Lost,
}

/// One response of an observer.
#[derive(Debug)]
pub struct Observation {
    /// The encoded LeaderResponse.
    pub response: Pieces,
    /// The piece that all observers share, if the value is large. Keep it until the response is sent.
    pub value: Option<ObservedValue>,
}

/// [`Stream::poll_deliveries`], or a function that delays it.
pub trait PollDeliveries:
    Fn(&mut Stream, &mut Context<'_>) -> Poll<Result<Vec<Delivery>, StoreError>>
{
}

impl<F: Fn(&mut Stream, &mut Context<'_>) -> Poll<Result<Vec<Delivery>, StoreError>>> PollDeliveries for F {}

impl Observer {
    /// Creates an observer. It reads nothing before the first call of `next`.
    pub fn new(handle: &Handle, request: LeaderRequest) -> Observer {
        // A slice would keep the connection's read buffer.
        let name = Bytes::copy_from_slice(&request.name);
        Observer { handle: handle.clone(), name, holder: None, watcher: None, events: VecDeque::new() }
    }

    /// Charges a client for the leader's key. The observer fails if that is long, and the client has no room for it.
    #[must_use]
    pub fn held_by(self, holder: LastingHolder) -> Observer {
        Observer { holder: Some(holder), ..self }
    }

    /// Frees the queued changes while the caller waits for its client. They are read from the store later.
    pub fn shed_queue(&mut self) {
        if let Some(watcher) = &mut self.watcher {
            watcher.stream.shed_queue();
        }
    }

    /// Waits for the next response. The future can be dropped and the method called again.
    pub async fn next(&mut self) -> Result<Response, Status> {
        Ok(self.next_leader(&Stream::poll_deliveries).await?.response.into())
    }

    /// Like [`Observer::next`], without a copy of a large value.
    pub async fn next_leader(&mut self, poll: &impl PollDeliveries) -> Result<Observation, Status> {
        loop {
            match self.events.pop_front() {
                Some(LeaderEvent::Proclaimed(revision, kv)) => {
                    return self.observation(self.header(revision), kv);
                }
                Some(LeaderEvent::Lost) => (self.watcher, self.events) = (None, VecDeque::new()),
                None => {}
            }

            if let Some(watcher) = &mut self.watcher {
                self.events = watcher.next_events(&self.handle, poll).await?;
                continue;
            }

            let (header, mut kv) = self.leader(poll).await?;
            // A slice would keep the whole pair for as long as the watcher lives.
            kv.key = Bytes::copy_from_slice(&kv.key);
            self.watcher = Some(self.watch(kv.key.clone(), Bytes::new(), header.revision + 1, vec![])?);
            return self.observation(header, kv);
        }
    }

    fn observation(&self, header: ResponseHeader, mut kv: KeyValue) -> Result<Observation, Status> {
        let share = || self.handle.hub().observed().share(kv.mod_revision, kv.value.clone());
        let value = (kv.value.len() >= PIECE_BYTES_MIN).then(share);
        if let Some(shared) = &value {
            kv.value = shared.bytes();
        }
        Ok(Observation {
            response: encode_leader(LeaderResponse { header: Some(header), kv: Some(kv) })?,
            value,
        })
    }

    fn header(&self, revision: i64) -> ResponseHeader {
        self.handle.header(revision, self.handle.status().applied_term)
    }

    /// Returns the leader's pair. Without a leader, waits for the first key under the name.
    async fn leader(&self, poll: &impl PollDeliveries) -> Result<(ResponseHeader, KeyValue), Status> {
        loop {
            let first = self.first_claim().await.map_err(as_client_error)?;
            let header = first.header.unwrap_or_default();
            if let Some(kv) = first.kvs.into_iter().next() {
                return Ok((header, kv));
            }

            let all = claim::claims(&self.name);
            let only_puts = vec![FilterType::Nodelete.into()];
            let mut watcher = self.watch(all.key, all.range_end, header.revision + 1, only_puts)?;
            let mut found = VecDeque::new();
            while found.is_empty() {
                found = watcher.next_events(&self.handle, poll).await?;
            }
            if let Some(LeaderEvent::Proclaimed(_, kv)) = found.pop_front() {
                return Ok((self.header(kv.mod_revision), kv));
            }
        }
    }

    /// Like [`claim::first`], once there is room for its value.
    async fn first_claim(&self) -> Result<RangeResponse, Status> {
        if self.handle.is_learner() {
            return Err(status::NOT_SUPPORTED_FOR_LEARNER);
        }
        // Few observers read at a time, so they must not wait for the cluster then.
        self.handle.read_point().await?;
        let _room = self.handle.hub().observed().reserve_read().await;
        claim::first_applied(&self.handle, &self.name).await
    }

    fn watch(
        &self,
        key: Bytes,
        range_end: Bytes,
        start_revision: i64,
        filters: Vec<i32>,
    ) -> Result<Watcher, Status> {
        let key_bytes = key.len() + range_end.len();
        let holder = self.holder.as_ref().filter(|_| key_bytes > COVERED_KEY_BYTES_MAX);
        if holder.is_some_and(|holder| !holder.admits((KEY_COPIES + 1) * key_bytes)) {
            return Err(status::TOO_MANY_REQUESTS);
        }

        let request =
            WatchCreateRequest { key, range_end, start_revision, filters, ..WatchCreateRequest::default() };
        let stream = watch::open(&self.handle, &request, holder)?;
        let _key_copies = holder.map(|holder| holder.charge(KEY_COPIES * key_bytes));
        Ok(Watcher { stream, taken: None, _key_copies })
    }
}

/// Encodes a response without a copy of its value.
fn encode_leader(mut response: LeaderResponse) -> Result<Pieces, Status> {
    let len = response.encoded_len();
    let Some(mut kv) = response.kv.take_if(|kv| kv.value.len() >= PIECE_BYTES_MIN) else {
        return Ok(Response::of(&response).into());
    };

    let mut head = BytesMut::new();
    put_frame_header(&mut head, len as u64)?;
    response.encode_raw(&mut head);
    encode_key(FIELD_KV, WireType::LengthDelimited, &mut head);
    encode_varint(kv.encoded_len() as u64, &mut head);

    // Only the lease follows the value.
    let value = std::mem::take(&mut kv.value);
    let tail = KeyValue { lease: std::mem::take(&mut kv.lease), ..KeyValue::default() };
    kv.encode_raw(&mut head);
    encode_key(FIELD_VALUE, WireType::LengthDelimited, &mut head);
    encode_varint(value.len() as u64, &mut head);
    Ok(Pieces(vec![head.freeze(), value, tail.encode_to_vec().into()]))
}

#[derive(Debug)]
struct Watcher {
    stream: Stream,
    /// The delivery that `next_events` is reading. It stays here in case that future is dropped.
    taken: Option<Delivery>,
    _key_copies: Option<Reservation>,
}

impl Watcher {
    /// Waits for the next events. The result may be empty.
    async fn next_events(
        &mut self,
        handle: &Handle,
        poll: &impl PollDeliveries,
    ) -> Result<VecDeque<LeaderEvent>, Status> {
        if self.taken.is_none() {
            let mut deliveries = poll_fn(|cx| poll(&mut self.stream, cx)).await?.into_iter();
            self.taken = deliveries.next();
            // The client may never read the next response, and only the stream accounts for later events.
            let later = self.taken.as_mut().and_then(Delivery::split_after_first_revision);
            self.stream.give_back(later.into_iter().chain(deliveries).collect());
        }

        let (revision, changes) = match self.taken.as_mut().map(|delivery| &mut delivery.payload) {
            None => return Ok(VecDeque::new()),
            Some(Payload::Changes { revision, changes }) => (*revision, std::mem::take(changes)),
            // The span is one revision. Only its first put matters, and whether a deletion follows.
            Some(Payload::Stored { revision, span }) => {
                let _room = handle.hub().observed().reserve_read().await;
                (*revision, handle.hub().first_changes(span, 2).await?)
            }
            Some(Payload::Compacted { .. } | Payload::Progress { .. }) => {
                self.taken = None;
                return Ok(VecDeque::from([LeaderEvent::Lost]));
            }
        };

        self.taken = None;
        let event = |change: Change| match change.deleted {
            true => Ok(LeaderEvent::Lost),
            false => {
                Ok(LeaderEvent::Proclaimed(revision, KeyValue::decode(change.kv).map_err(Status::internal)?))
            }
        };
        changes.into_iter().map(event).collect()
    }
}
