//! Where the keys are in each request and response, for `--namespace`.
//!
//! An empty key stays empty, so that the cluster refuses it with its usual error. The decoder limits the depth of
//! nested transactions, and with it the recursion here.

use bytes::Bytes;
use prost::Message;
use trilith_proto::etcdserverpb::{self as pb, request_op, response_op};
use trilith_proto::mvccpb::KeyValue;
use trilith_proto::{v3electionpb as election, v3lockpb as lock};

use crate::grpc::namespace::Namespace;
use crate::grpc::rewrite::Shape;

/// A request whose keys, and those of its response, depend on the namespace.
pub(super) trait Keyed: Message + Default + 'static {
    type Response: Message + Default;
    /// The type of the response, unless that is never larger than the request.
    const SHAPE: Option<Shape>;

    /// Adds the prefix to every key of the request.
    fn prefix(&mut self, namespace: &Namespace);

    /// Removes the prefix from every key of a response. Returns the response's header.
    fn strip(response: &mut Self::Response, namespace: &Namespace) -> Option<pb::ResponseHeader>;
}

macro_rules! keyed {
    ($request:ty => $response:ty, $shape:expr, $prefix:expr, $strip:expr) => {
        impl Keyed for $request {
            type Response = $response;
            const SHAPE: Option<Shape> = $shape;

            fn prefix(&mut self, namespace: &Namespace) {
                let prefix: fn(&mut Self, &Namespace) = $prefix;
                prefix(self, namespace);
            }

            fn strip(response: &mut $response, namespace: &Namespace) -> Option<pb::ResponseHeader> {
                let strip: fn(&mut $response, &Namespace) = $strip;
                strip(response, namespace);
                response.header
            }
        }
    };
}

keyed!(pb::RangeRequest => pb::RangeResponse, Some(Shape::Pairs),
    |request, namespace| prefix_interval(&mut request.key, &mut request.range_end, namespace),
    |response, namespace| strip_pairs(&mut response.kvs, namespace));
keyed!(pb::PutRequest => pb::PutResponse, Some(Shape::Pairs),
    |request, namespace| prefix_key(&mut request.key, namespace),
    |response, namespace| strip_pairs(&mut response.prev_kv, namespace));
keyed!(pb::DeleteRangeRequest => pb::DeleteRangeResponse, Some(Shape::Delete),
    |request, namespace| prefix_interval(&mut request.key, &mut request.range_end, namespace),
    |response, namespace| strip_pairs(&mut response.prev_kvs, namespace));
keyed!(pb::TxnRequest => pb::TxnResponse, Some(Shape::Txn), prefix_txn, strip_txn);
keyed!(pb::LeaseTimeToLiveRequest => pb::LeaseTimeToLiveResponse, Some(Shape::TimeToLive),
    |_, _| (),
    |response, namespace| {
        response.keys.retain(|key| namespace.contains(key));
        response.keys.iter_mut().for_each(|key| namespace.strip(key));
    }
);
keyed!(lock::LockRequest => lock::LockResponse, None,
    |request, namespace| request.name = namespace.key(&request.name),
    |response, namespace| namespace.strip(&mut response.key));
keyed!(lock::UnlockRequest => lock::UnlockResponse, None,
    |request, namespace| prefix_key(&mut request.key, namespace),
    |_, _| ());
keyed!(election::CampaignRequest => election::CampaignResponse, None,
    |request, namespace| request.name = namespace.key(&request.name),
    |response, namespace| if let Some(leader) = &mut response.leader {
        namespace.strip(&mut leader.name);
        namespace.strip(&mut leader.key);
    }
);
keyed!(election::LeaderRequest => election::LeaderResponse, Some(Shape::Pairs),
    |request, namespace| request.name = namespace.key(&request.name),
    |response, namespace| strip_pairs(&mut response.kv, namespace));
keyed!(election::ProclaimRequest => election::ProclaimResponse, None,
    |request, namespace| prefix_leader(&mut request.leader, namespace),
    |_, _| ());
keyed!(election::ResignRequest => election::ResignResponse, None,
    |request, namespace| prefix_leader(&mut request.leader, namespace),
    |_, _| ());

fn prefix_key(key: &mut Bytes, namespace: &Namespace) {
    prefix_interval(key, &mut Bytes::new(), namespace);
}

fn prefix_interval(key: &mut Bytes, range_end: &mut Bytes, namespace: &Namespace) {
    if !key.is_empty() {
        (*key, *range_end) = namespace.interval(key, range_end);
    }
}

fn prefix_leader(leader: &mut Option<election::LeaderKey>, namespace: &Namespace) {
    if let Some(leader) = leader {
        leader.name = namespace.key(&leader.name);
        prefix_key(&mut leader.key, namespace);
    }
}

fn prefix_txn(txn: &mut pb::TxnRequest, namespace: &Namespace) {
    for compare in &mut txn.compare {
        prefix_interval(&mut compare.key, &mut compare.range_end, namespace);
    }
    for op in txn.success.iter_mut().chain(&mut txn.failure).filter_map(|op| op.request.as_mut()) {
        match op {
            request_op::Request::RequestRange(range) => range.prefix(namespace),
            request_op::Request::RequestPut(put) => put.prefix(namespace),
            request_op::Request::RequestDeleteRange(delete) => delete.prefix(namespace),
            request_op::Request::RequestTxn(txn) => txn.prefix(namespace),
        }
    }
}

fn strip_pairs<'a>(pairs: impl IntoIterator<Item = &'a mut KeyValue>, namespace: &Namespace) {
    pairs.into_iter().for_each(|pair| namespace.strip(&mut pair.key));
}

fn strip_txn(txn: &mut pb::TxnResponse, namespace: &Namespace) {
    for op in txn.responses.iter_mut().filter_map(|op| op.response.as_mut()) {
        match op {
            response_op::Response::ResponseRange(range) => strip_pairs(&mut range.kvs, namespace),
            response_op::Response::ResponsePut(put) => strip_pairs(&mut put.prev_kv, namespace),
            response_op::Response::ResponseDeleteRange(delete) => {
                strip_pairs(&mut delete.prev_kvs, namespace)
            }
            response_op::Response::ResponseTxn(txn) => strip_txn(txn, namespace),
        }
    }
}
