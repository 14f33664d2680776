//! The calls that name keys: the KV, Lock and Election services, and LeaseTimeToLive.
//!
//! A read passes through leasing or the cache, and then ordering. Its keys get the namespace's prefix last, so the
//! leasing prefix lies inside the namespace, as in etcd. A response is decoded only if one of the flags requires it,
//! and if it is small.

mod cache;
mod cluster;
mod keys;
mod leasing;
mod ordering;

use std::sync::Arc;
use std::time::Instant;

use http::HeaderMap;
use prost::Message;
use trilith_net::grpc::server::{Call, ResponseSender, Responses, no_such_method};
use trilith_proto::etcdserverpb::request_op::Request;
use trilith_proto::etcdserverpb::{self as pb, RangeRequest};
use trilith_proto::{v3electionpb as election, v3lockpb as lock};
use trilith_rpc::pool::Pool;
use trilith_rpc::response::Response;
use trilith_rpc::status::{Code, Status};
use trilith_rpc::txn::{is_read_only, is_serializable};

use self::cache::{Cache, Miss};
use self::cluster::{Cluster, RANGE, TXN};
use self::keys::Keyed;
use self::leasing::Leasing;
use self::ordering::{Ordering, linearize_range, linearize_txn};
use super::forward::{self, forward, take_metadata};
use super::messages::{MessageStart, Messages, fits};
use super::metrics::ProxyMetrics;
use super::namespace::Namespace;
use super::rewrite::{Rewriter, Shape};
use super::upstream::Upstream;
use super::watermark::Watermark;
use super::windows::{ReadWindows, charge_observer};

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
    windows: ReadWindows,
    ordering: Option<Ordering>,
    leasing: Option<Arc<Leasing>>,
    metrics: Arc<ProxyMetrics>,
}

impl Kv {
    pub(super) fn new(
        upstream: Upstream,
        watermark: Watermark,
        metrics: Arc<ProxyMetrics>,
        options: Options,
        budget: &Arc<Pool>,
    ) -> Kv {
        let Options { namespace, ordering, leasing_prefix } = options;
        let cluster = Cluster { upstream, watermark: watermark.clone(), namespace, pool: Arc::clone(budget) };
        let leasing =
            (!leasing_prefix.is_empty()).then(|| Arc::new(Leasing::new(cluster.clone(), leasing_prefix)));
        Kv {
            cluster,
            cache: Cache::new(watermark, budget),
            windows: ReadWindows::new(budget),
            ordering: ordering.then(Ordering::default),
            leasing,
            metrics,
        }
    }

    /// Starts the handler of a call, or forwards a call that needs none.
    pub(super) fn route(self: &Arc<Self>, path: &str, mut call: Call) {
        let Cluster { upstream, watermark, namespace, pool } = &self.cluster;
        match (path, &self.leasing) {
            (RANGE, _) => {
                let (kv, metadata) = (Arc::clone(self), take_metadata(&mut call));
                call.server_streaming(async move |request, replies: &mut Responses| {
                    kv.range(&metadata, request, &mut ResponseSender::new(replies, &kv.cluster.pool)).await
                });
            }
            (TXN, leasing) if leasing.is_some() || self.ordering.is_some() || !namespace.is_empty() => {
                let (kv, metadata) = (Arc::clone(self), take_metadata(&mut call));
                call.server_streaming(async move |request, replies: &mut Responses| {
                    kv.txn(&metadata, request, &mut ResponseSender::new(replies, &kv.cluster.pool)).await
                });
            }
            (PUT, Some(leasing)) => write(leasing, pool, call, Request::RequestPut),
            (DELETE, Some(leasing)) => write(leasing, pool, call, Request::RequestDeleteRange),
            _ if namespace.is_empty() => forward(upstream, watermark, pool, &self.windows, path, call),
            _ => self.route_in_namespace(path, call),
        }
    }

    fn route_in_namespace(self: &Arc<Self>, path: &str, call: Call) {
        match path {
            PUT => self.unary::<pb::PutRequest>(path, call),
            DELETE => self.unary::<pb::DeleteRangeRequest>(path, call),
            "/etcdserverpb.KV/RangeStream" => {
                self.stream::<RangeRequest, pb::RangeStreamResponse>(
                    path,
                    call,
                    Shape::RangeStream,
                    |part| part.range_response.as_mut(),
                );
            }
            "/etcdserverpb.Lease/LeaseTimeToLive" => self.unary::<pb::LeaseTimeToLiveRequest>(path, call),
            "/v3lockpb.Lock/Lock" => self.unary::<lock::LockRequest>(path, call),
            "/v3lockpb.Lock/Unlock" => self.unary::<lock::UnlockRequest>(path, call),
            "/v3electionpb.Election/Campaign" => self.unary::<election::CampaignRequest>(path, call),
            "/v3electionpb.Election/Proclaim" => self.unary::<election::ProclaimRequest>(path, call),
            "/v3electionpb.Election/Resign" => self.unary::<election::ResignRequest>(path, call),
            "/v3electionpb.Election/Leader" => self.unary::<election::LeaderRequest>(path, call),
            "/v3electionpb.Election/Observe" => {
                self.stream::<election::LeaderRequest, election::LeaderResponse>(
                    path,
                    call,
                    Shape::Pairs,
                    |response| Some(response),
                );
            }
            // Its answers would show the keys and callers of other namespaces.
            _ if path.starts_with("/trilithpb.Inspect/") => call.refuse(Status::new(
                Code::Unimplemented,
                "trilith: a proxy with --namespace does not forward this call; connect to a member",
            )),
            // A member may accept another spelling of the paths above, such as one without the first slash.
            _ if !path.starts_with('/') => call.refuse(no_such_method(path)),
            _ => forward(
                &self.cluster.upstream,
                &self.cluster.watermark,
                &self.cluster.pool,
                &self.windows,
                path,
                call,
            ),
        }
    }

    fn unary<R: Keyed>(self: &Arc<Self>, path: &str, mut call: Call) {
        let (kv, path, metadata) = (Arc::clone(self), path.to_owned(), take_metadata(&mut call));
        call.server_streaming(async move |request: R, replies: &mut Responses| {
            let started = kv.cluster.start(&path, &metadata, request).await?;
            kv.respond::<R>(started, None, &mut ResponseSender::new(replies, &kv.cluster.pool)).await
        });
    }

    /// Serves a call with many responses. `keyed` finds the part of a response that has keys.
    fn stream<R: Keyed, A: Message + Default + 'static>(
        &self,
        path: &str,
        mut call: Call,
        shape: Shape,
        keyed: fn(&mut A) -> Option<&mut R::Response>,
    ) {
        let (cluster, path, metadata) = (self.cluster.clone(), path.to_owned(), take_metadata(&mut call));
        let windows = self.windows.clone();
        let window_memory = charge_observer(&path, &call);
        call.server_streaming(async move |request: R, replies: &mut Responses| {
            let Cluster { watermark, namespace, pool, .. } = &cluster;
            let mut sender = ResponseSender::new(replies, pool);
            let _window = windows.reserve(&path, &sender).await;
            let mut messages = Messages::new(cluster.open(&path, &metadata, request).await?);
            messages.is_prepaid = window_memory.is_some();
            while let Some(start) = messages.start().await? {
                watermark.observe(start.header.revision);
                if !fits(start.len, &sender) {
                    messages
                        .relay(&mut sender, Some(&mut Rewriter::new(namespace, shape, start.len)))
                        .await?;
                    continue;
                }

                let strip = |response: &mut A| keyed(response).and_then(|part| R::strip(part, namespace));
                let reply = edit(messages.whole(pool).await?, strip)?;
                sender.send(reply).await?;
            }
            Ok(())
        });
    }

    async fn txn(
        &self,
        metadata: &HeaderMap,
        request: pb::TxnRequest,
        sender: &mut ResponseSender<'_>,
    ) -> Result<(), Status> {
        let _window = self.windows.reserve(TXN, sender).await;
        let started = match (&self.leasing, &self.ordering) {
            (Some(leasing), _) if !is_read_only(&request) => {
                return leasing.write(metadata, Request::RequestTxn(request), sender).await;
            }
            (_, Some(ordering)) if is_serializable(&request) => {
                ordering.read(&self.cluster, TXN, metadata, request, linearize_txn).await?
            }
            _ => self.cluster.start(TXN, metadata, request).await?,
        };
        self.respond::<pb::TxnRequest>(started, None, sender).await
    }

    async fn range(
        &self,
        metadata: &HeaderMap,
        request: RangeRequest,
        sender: &mut ResponseSender<'_>,
    ) -> Result<(), Status> {
        if let Some(leasing) = &self.leasing
            && let Some(response) = leasing.read(metadata, &request).await
        {
            return sender.send(Response::of(&response)).await;
        }

        // Past revisions are not cached: a compaction removes them without a new revision.
        let cacheable = request.serializable && request.revision <= 0;
        let miss = match cacheable.then(|| self.cache.get(metadata, &request, Instant::now())) {
            // A stalled client keeps the response alive after the cache has dropped it.
            Some(Ok(reply)) if fits(reply.0.len(), sender) => {
                self.metrics.cache_hits.inc();
                return sender.send(reply).await;
            }
            Some(Err(miss)) => {
                self.metrics.cache_misses.inc();
                Some(miss)
            }
            Some(Ok(_)) | None => None,
        };

        let _window = self.windows.reserve(RANGE, sender).await;
        let started = match &self.ordering {
            Some(ordering) if request.serializable => {
                Box::pin(ordering.read(&self.cluster, RANGE, metadata, request, linearize_range)).await?
            }
            // Nothing to cache or to rewrite.
            _ if miss.is_none() && self.cluster.namespace.is_empty() => {
                let messages = Messages::new(self.cluster.open(RANGE, metadata, request).await?);
                return forward::relay_responses(messages, &self.cluster.watermark, sender, None).await;
            }
            _ => self.cluster.start(RANGE, metadata, request).await?,
        };
        self.respond::<RangeRequest>(started, miss, sender).await
    }

    /// Sends the response of a unary call to the client. A small one fills the cache after a miss.
    async fn respond<R: Keyed>(
        &self,
        (mut messages, start): (Messages, MessageStart),
        miss: Option<Miss>,
        sender: &mut ResponseSender<'_>,
    ) -> Result<(), Status> {
        let Cluster { namespace, pool, .. } = &self.cluster;
        if let Some(shape) = R::SHAPE.filter(|_| !fits(start.len, sender)) {
            let mut rewriter = (!namespace.is_empty()).then(|| Rewriter::new(namespace, shape, start.len));
            messages.relay(sender, rewriter.as_mut()).await?;
            return messages.start().await.map(drop);
        }

        let mut reply = messages.whole(pool).await?;
        // Waits for the status, so that the call is not canceled.
        messages.start().await?;

        if !namespace.is_empty() {
            reply = edit(reply, |response| R::strip(response, namespace))?;
        }
        if let Some(miss) = miss {
            self.metrics.cache_keys.set(self.cache.fill(miss, &reply, start.header.revision) as i64);
        }
        sender.send(reply).await
    }
}

/// Decodes a response, changes it and encodes it again.
fn edit<M: Message + Default, T>(
    reply: Response,
    change: impl FnOnce(&mut M) -> T,
) -> Result<Response, Status> {
    let mut message = M::decode(reply.message()).map_err(Status::internal)?;
    change(&mut message);
    Ok(Response::of(&message))
}

fn write<R: Keyed>(leasing: &Arc<Leasing>, pool: &Arc<Pool>, mut call: Call, op: fn(R) -> Request) {
    let (leasing, pool, metadata) = (Arc::clone(leasing), Arc::clone(pool), take_metadata(&mut call));
    call.server_streaming(async move |request, replies: &mut Responses| {
        leasing.write(&metadata, op(request), &mut ResponseSender::new(replies, &pool)).await
    });
}
