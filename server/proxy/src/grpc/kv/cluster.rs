//! The cluster as a client of the proxy sees it: requests and responses have keys without the namespace's prefix.

use std::sync::Arc;

use http::HeaderMap;
use trilith_net::grpc::client::Receiver;
use trilith_proto::etcdserverpb::ResponseHeader;
use trilith_rpc::pool::Pool;
use trilith_rpc::status::Status;

use super::keys::Keyed;
use crate::grpc::messages::{MessageStart, Messages};
use crate::grpc::namespace::Namespace;
use crate::grpc::upstream::Upstream;
use crate::grpc::watermark::Watermark;

pub(super) const RANGE: &str = "/etcdserverpb.KV/Range";
pub(super) const TXN: &str = "/etcdserverpb.KV/Txn";

#[derive(Debug, Clone)]
pub(super) struct Cluster {
    pub(super) upstream: Upstream,
    pub(super) watermark: Watermark,
    pub(super) namespace: Namespace,
    /// Bounds the responses in memory.
    pub(super) pool: Arc<Pool>,
}

impl Cluster {
    /// Sends the only request of a call. The responses still have the cluster's keys.
    pub(super) async fn open(
        &self,
        path: &str,
        metadata: &HeaderMap,
        mut request: impl Keyed,
    ) -> Result<Receiver, Status> {
        request.prefix(&self.namespace);
        let (sender, receiver) = self.upstream.open(path, metadata).await?;
        sender.send_only(request.encode_to_vec().into())?;
        Ok(receiver)
    }

    /// Makes a unary call, and waits for the start of its response. Raises the watermark to its revision.
    pub(super) async fn start(
        &self,
        path: &str,
        metadata: &HeaderMap,
        request: impl Keyed,
    ) -> Result<(Messages, MessageStart), Status> {
        let mut messages = Messages::new(self.open(path, metadata, request).await?);
        let start = messages.start().await.inspect_err(|_| self.watermark.observe_error())?;
        let start = start.ok_or_else(|| Status::internal("the cluster sent no reply"))?;
        self.watermark.observe(start.header.revision);
        Ok((messages, start))
    }

    /// Makes a unary call, and decodes its whole response. Also returns its revision, and raises the watermark to it.
    pub(super) async fn call<R: Keyed>(
        &self,
        path: &str,
        metadata: &HeaderMap,
        request: R,
    ) -> Result<(R::Response, i64), Status> {
        let response = self.open(path, metadata, request).await?.single::<R::Response>().await;
        let mut response = response.inspect_err(|_| self.watermark.observe_error())?;
        let revision = revision_of(R::strip(&mut response, &self.namespace));
        self.watermark.observe(revision);
        Ok((response, revision))
    }
}

pub(super) fn revision_of(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}
