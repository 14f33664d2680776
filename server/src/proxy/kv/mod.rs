//! The calls that name keys: the KV, Lock and Election services, and LeaseTimeToLive.
//!
//! A read tries leasing or the cache, then ordering, and gets its namespace last. So the leasing prefix lies inside
//! the namespace, as in etcd. A reply is decoded only if one of the flags requires it.

mod cache;
mod cluster;
mod keys;
mod leasing;
mod ordering;

use std::sync::Arc;
use std::time::Instant;

use http::HeaderMap;
use prost::Message;
use trilith_member::apply::txn::{is_read_only, is_serializable};
use trilith_member::reply::Reply;
use trilith_member::status::{self, Status};
use trilith_proto::etcdserverpb::request_op::Request;
use trilith_proto::etcdserverpb::{self as pb, RangeRequest};
use trilith_proto::{v3electionpb as election, v3lockpb as lock};

use self::cache::{Cache, MAX_REPLY_BYTES, Miss};
use self::cluster::{Cluster, RANGE, TXN, revision_of};
use self::keys::Keyed;
use self::leasing::Leasing;
use self::ordering::{Ordering, linearize_range, linearize_txn};
use super::forward::{self, forward, take_metadata};
use super::metrics::ProxyMetrics;
use super::namespace::Namespace;
use super::seen::Seen;
use super::upstream::Upstream;
use crate::grpc_client::Receiver;
use crate::grpc_frame::HEADER_BYTES;
use crate::rpc::{Call, Replies};

const PUT: &str = "/etcdserverpb.KV/Put";
const DELETE: &str = "/etcdserverpb.KV/DeleteRange";

/// The flags that concern keys.
#[derive(Debug, Default)]
pub(crate) struct Options {
    pub(crate) namespace: Namespace,
    pub(crate) ordering: bool,
    /// Empty without leasing.
    pub(crate) leasing_prefix: Namespace,
}

#[derive(Debug)]
pub(super) struct Kv {
    cluster: Cluster,
    cache: Cache,
    ordering: Option<Ordering>,
    leasing: Option<Arc<Leasing>>,
    metrics: Arc<ProxyMetrics>,
}

impl Kv {
    pub(super) fn new(upstream: Upstream, seen: Seen, metrics: Arc<ProxyMetrics>, options: Options) -> Kv {
        let Options { namespace, ordering, leasing_prefix } = options;
        let cluster = Cluster { upstream, seen: seen.clone(), namespace };
        let leasing =
            (!leasing_prefix.is_empty()).then(|| Arc::new(Leasing::new(cluster.clone(), leasing_prefix)));
        Kv { cluster, cache: Cache::new(seen), ordering: ordering.then(Ordering::default), leasing, metrics }
    }

    /// Starts the handler of a call, or forwards a call that needs none.
    pub(super) fn route(self: &Arc<Self>, path: &str, mut call: Call) {
        let Cluster { upstream, seen, namespace } = &self.cluster;
        match (path, &self.leasing) {
            (RANGE, _) => {
                let (kv, metadata) = (Arc::clone(self), take_metadata(&mut call));
                call.server_streaming(async move |request, replies: &mut Replies| {
                    kv.range(&metadata, request, replies).await
                });
            }
            (TXN, leasing) if leasing.is_some() || self.ordering.is_some() || !namespace.is_empty() => {
                let (kv, metadata) = (Arc::clone(self), take_metadata(&mut call));
                call.unary(async move |request| kv.txn(&metadata, request).await);
            }
            (PUT, Some(leasing)) => write(leasing, call, Request::RequestPut),
            (DELETE, Some(leasing)) => write(leasing, call, Request::RequestDeleteRange),
            _ if namespace.is_empty() => forward(upstream, seen, path, call),
            _ => self.route_in_namespace(path, call),
        }
    }

    fn route_in_namespace(&self, path: &str, call: Call) {
        match path {
            PUT => self.unary::<pb::PutRequest>(path, call),
            DELETE => self.unary::<pb::DeleteRangeRequest>(path, call),
            "/etcdserverpb.KV/RangeStream" => {
                self.stream::<RangeRequest, pb::RangeStreamResponse>(path, call, |part| {
                    part.range_response.as_mut()
                });
            }
            "/etcdserverpb.Lease/LeaseTimeToLive" => self.unary::<pb::LeaseTimeToLiveRequest>(path, call),
            "/v3lockpb.Lock/Lock" => self.unary::<lock::LockRequest>(path, call),
            "/v3lockpb.Lock/Unlock" => self.unary::<lock::UnlockRequest>(path, call),
            "/v3electionpb.Election/Campaign" => self.unary::<election::CampaignRequest>(path, call),
            "/v3electionpb.Election/Proclaim" => self.unary::<election::ProclaimRequest>(path, call),
            "/v3electionpb.Election/Resign" => self.unary::<election::ResignRequest>(path, call),
            "/v3electionpb.Election/Leader" => self.unary::<election::LeaderRequest>(path, call),
            "/v3electionpb.Election/Observe" => {
                self.stream::<election::LeaderRequest, election::LeaderResponse>(path, call, |reply| {
                    Some(reply)
                });
            }
            // A member may accept another spelling of the paths above, such as one without the first slash.
            _ if !path.starts_with('/') => call.refuse(crate::rpc::no_such_method(path)),
            _ => forward(&self.cluster.upstream, &self.cluster.seen, path, call),
        }
    }

    fn unary<R: Keyed>(&self, path: &str, mut call: Call) {
        let (cluster, path, metadata) = (self.cluster.clone(), path.to_owned(), take_metadata(&mut call));
        call.unary(async move |request: R| Ok(Reply::of(&cluster.call(&path, &metadata, request).await?.0)));
    }

    /// Serves a call with many replies. `keyed` finds the part of a reply that has keys.
    fn stream<R: Keyed, A: Message + Default + 'static>(
        &self,
        path: &str,
        mut call: Call,
        keyed: fn(&mut A) -> Option<&mut R::Response>,
    ) {
        let (cluster, path, metadata) = (self.cluster.clone(), path.to_owned(), take_metadata(&mut call));
        call.server_streaming(async move |request: R, replies: &mut Replies| {
            let mut receiver = cluster.open(&path, &metadata, request).await?;
            while let Some(mut reply) = receiver.next::<A>().await? {
                let header = keyed(&mut reply).and_then(|response| R::strip(response, &cluster.namespace));
                cluster.seen.observe(revision_of(header));
                send(replies, Reply::of(&reply)).await?;
            }
            Ok(())
        });
    }

    async fn txn(&self, metadata: &HeaderMap, request: pb::TxnRequest) -> Result<Reply, Status> {
        let (response, _) = match (&self.leasing, &self.ordering) {
            (Some(leasing), _) if !is_read_only(&request) => {
                return leasing.write(metadata, Request::RequestTxn(request)).await;
            }
            (_, Some(ordering)) if is_serializable(&request) => {
                ordering.read(&self.cluster, TXN, metadata, request, linearize_txn).await?
            }
            _ => self.cluster.call(TXN, metadata, request).await?,
        };
        Ok(Reply::of(&response))
    }

    async fn range(
        &self,
        metadata: &HeaderMap,
        request: RangeRequest,
        replies: &mut Replies,
    ) -> Result<(), Status> {
        if let Some(leasing) = &self.leasing
            && let Some(response) = leasing.read(metadata, &request).await
        {
            return send(replies, Reply::of(&response)).await;
        }
        // Past revisions are not cached: a compaction removes them without a new revision.
        let cacheable = request.serializable && request.revision <= 0;
        let miss = match cacheable.then(|| self.cache.get(metadata, &request, Instant::now())) {
            Some(Ok(reply)) => {
                self.metrics.cache_hits.inc();
                return send(replies, reply).await;
            }
            Some(Err(miss)) => {
                self.metrics.cache_misses.inc();
                Some(miss)
            }
            None => None,
        };
        let (response, revision) = match &self.ordering {
            Some(ordering) if request.serializable => {
                Box::pin(ordering.read(&self.cluster, RANGE, metadata, request, linearize_range)).await?
            }
            _ if !self.cluster.namespace.is_empty() => self.cluster.call(RANGE, metadata, request).await?,
            _ => {
                let receiver = self.cluster.open(RANGE, metadata, request).await?;
                return match miss {
                    Some(miss) => self.relay_and_fill(receiver, replies, miss).await,
                    None => forward::relay_replies(receiver, &self.cluster.seen, replies, None).await,
                };
            }
        };
        let reply = Reply::of(&response);
        drop(response);
        if let Some(miss) = miss {
            self.fill(miss, &reply, revision);
        }
        send(replies, reply).await
    }

    /// Passes a reply through, and buffers no more of it than the cache would take.
    async fn relay_and_fill(
        &self,
        mut receiver: Receiver,
        replies: &mut Replies,
        miss: Miss,
    ) -> Result<(), Status> {
        let mut start = Vec::new();
        while start.len() <= MAX_REPLY_BYTES
            && let Some(chunk) = receiver.next_chunk().await?
        {
            start.extend_from_slice(&chunk);
        }
        let truncated = || Status::internal("the cluster's reply is truncated");
        let (header, message) = start.split_at_checked(HEADER_BYTES).ok_or_else(truncated)?;
        let len = receiver.message_len(header)?;
        let revision = forward::revision(&message[..message.len().min(forward::PREFIX_BYTES)]).unwrap_or(0);
        self.cluster.seen.observe(revision);
        if message.len() == len {
            let reply = Reply(start.into());
            self.fill(miss, &reply, revision);
            return send(replies, reply).await;
        }
        replies.count(len);
        let mut next = Some(start.into());
        while let Some(part) = next {
            replies.send_part(part).await.map_err(|_| status::CANCELED)?;
            next = receiver.next_chunk().await?;
        }
        Ok(())
    }

    fn fill(&self, miss: Miss, reply: &Reply, revision: i64) {
        self.metrics.cache_keys.set(self.cache.fill(miss, reply, revision) as i64);
    }
}

fn write<R: Keyed>(leasing: &Arc<Leasing>, mut call: Call, op: fn(R) -> Request) {
    let (leasing, metadata) = (Arc::clone(leasing), take_metadata(&mut call));
    call.unary(async move |request| leasing.write(&metadata, op(request)).await);
}

async fn send(replies: &mut Replies, reply: Reply) -> Result<(), Status> {
    replies.send(reply).await.map_err(|_| status::CANCELED)
}
