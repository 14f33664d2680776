//! `--experimental-serializable-ordering`: a serializable read never returns an earlier revision than one that a
//! client has already seen.
//!
//! A read that a lagging member answers is repeated on the other endpoints, and at last as a linearizable read. That
//! response is current even if its revision is lower, which happens after the cluster is restored from a snapshot.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicI64};

use http::HeaderMap;
use trilith_proto::etcdserverpb::request_op::Request;
use trilith_proto::etcdserverpb::{RangeRequest, TxnRequest};
use trilith_rpc::status::Status;

use super::cluster::Cluster;
use super::keys::Keyed;
use crate::grpc::messages::{MessageStart, Messages};

#[derive(Debug, Default)]
pub(super) struct Ordering {
    /// Whether a linearizable read has succeeded. Before that, the watermark may be below a revision that a client saw
    /// before the proxy started.
    recovered: AtomicBool,
    /// A watermark that the cluster has lost. It is pointless to look for a member that has this revision.
    lost_revision: AtomicI64,
}

impl Ordering {
    /// Like [`Cluster::start`], for a serializable read. `linearize` makes the request linearizable.
    pub(super) async fn read<R: Keyed + Clone>(
        &self,
        cluster: &Cluster,
        path: &str,
        metadata: &HeaderMap,
        mut request: R,
        linearize: fn(&mut R),
    ) -> Result<(Messages, MessageStart), Status> {
        let recovered = self.recovered.load(SeqCst);
        let floor = cluster.watermark.revision();

        if recovered && floor != self.lost_revision.load(SeqCst) {
            for attempt in 0..cluster.upstream.endpoints().len() {
                if attempt > 0 {
                    cluster.upstream.switch_endpoint();
                }
                let (messages, start) = cluster.start(path, metadata, request.clone()).await?;
                if start.header.revision >= floor {
                    return Ok((messages, start));
                }
            }
        }

        // No member is known to have reached the watermark.
        linearize(&mut request);
        let (messages, start) = cluster.start(path, metadata, request).await?;
        let revision = start.header.revision;
        self.recovered.store(true, SeqCst);
        if revision < floor && self.lost_revision.swap(floor, SeqCst) != floor {
            log::warn!(
                "the cluster went back from revision {floor} to {revision}; \
                 all reads are linearizable until it catches up or the proxy restarts"
            );
        }
        Ok((messages, start))
    }
}

pub(super) fn linearize_range(range: &mut RangeRequest) {
    range.serializable = false;
}

pub(super) fn linearize_txn(txn: &mut TxnRequest) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        if let Some(Request::RequestRange(range)) = &mut op.request {
            linearize_range(range);
        }
    }
}
