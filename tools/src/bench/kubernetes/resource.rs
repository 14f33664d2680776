//! One resource, such as pods, and the requests that Kubernetes' API server sends for it.

use std::cell::Cell;

use bytes::Bytes;
use tonic::Status;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use trilith_proto::etcdserverpb::request_op::Request;
use trilith_proto::etcdserverpb::response_op::Response;

use crate::bench::kv::read_page;
use crate::key_range::prefix_range;
use crate::load::Pool;

const NAMESPACES: usize = 100;
const KEYS_PER_PAGE: i64 = 500;

/// A resource with its own connections.
pub(super) struct Resource {
    pub(super) pool: Pool,
    prefix: String,
    values: Vec<Bytes>,
    /// The last known modification revision of each key; 0 if it does not exist.
    revisions: Vec<Cell<i64>>,
    /// The transactions that changed a key.
    pub(super) changes: Cell<u64>,
}

impl Resource {
    pub(super) fn new(name: &str, keys: usize, values: Vec<Bytes>, pool: Pool) -> Resource {
        assert!(!values.is_empty(), "a resource has values");
        // Not below /registry/, so that a wrong endpoint cannot damage a Kubernetes cluster's objects.
        let prefix = format!("/benchmark/{name}/");
        Resource { pool, prefix, values, revisions: vec![Cell::new(0); keys], changes: Cell::new(0) }
    }

    pub(super) fn value(&self, choice: u64) -> Bytes {
        self.values[(choice % self.values.len() as u64) as usize].clone()
    }

    /// A read of all keys.
    pub(super) fn everything(&self) -> pb::RangeRequest {
        let (key, range_end) = prefix_range(self.prefix.clone().into());
        pb::RangeRequest { key, range_end, ..Default::default() }
    }

    /// Puts a value, or deletes the key, if the key has not changed since it was last seen. Repeats after a conflict.
    pub(super) async fn write(
        &self,
        client: usize,
        number: usize,
        value: Option<Bytes>,
    ) -> Result<(), Status> {
        let key = Bytes::from(format!("{}namespace-{}/object-{number}", self.prefix, number % NAMESPACES));
        let known = &self.revisions[number];
        loop {
            let expected = known.get();
            let request = guarded_write(&key, expected, value.clone());
            let response = self.pool.get(client).kv().txn(request).await?.into_inner();
            if response.succeeded {
                known.set(value.as_ref().map_or(0, |_| response.header.unwrap_or_default().revision));
                self.changes.set(self.changes.get() + u64::from(value.is_some() || expected != 0));
                return Ok(());
            }
            let Some(Response::ResponseRange(current)) =
                response.responses.first().and_then(|op| op.response.as_ref())
            else {
                return Err(Status::internal("a failed transaction lacks the response to its get"));
            };
            known.set(current.kvs.first().map_or(0, |pair| pair.mod_revision));
        }
    }

    /// Lists all keys without values, and notes their revisions.
    pub(super) async fn list_keys(&self) -> Result<(), Status> {
        let request = pb::RangeRequest { keys_only: true, ..self.everything() };
        for pair in self.pool.get(0).kv().range(request).await?.into_inner().kvs {
            let number = str::from_utf8(&pair.key).ok().and_then(|key| key.rsplit('-').next()?.parse().ok());
            if let Some(known) = number.and_then(|number: usize| self.revisions.get(number)) {
                known.set(known.get().max(pair.mod_revision));
            }
        }
        Ok(())
    }

    /// Reads a page, by default the first. Returns the request for the next one.
    pub(super) async fn page(
        &self,
        request: Option<pb::RangeRequest>,
    ) -> Result<Option<pb::RangeRequest>, Status> {
        let first = || pb::RangeRequest { limit: KEYS_PER_PAGE, ..self.everything() };
        read_page(&self.pool.get(0), request.unwrap_or_else(first)).await
    }

    /// The current revision, read as before a consistent list from the API server's cache.
    pub(super) async fn revision(&self) -> Result<i64, Status> {
        let request = pb::RangeRequest { key: self.prefix.clone().into(), limit: 1, ..Default::default() };
        Ok(self.pool.get(0).kv().range(request).await?.into_inner().header.unwrap_or_default().revision)
    }
}

fn guarded_write(key: &Bytes, revision: i64, value: Option<Bytes>) -> pb::TxnRequest {
    let only = |request| vec![pb::RequestOp { request: Some(request) }];
    let write = match value {
        Some(value) => Request::RequestPut(pb::PutRequest { key: key.clone(), value, ..Default::default() }),
        None => {
            Request::RequestDeleteRange(pb::DeleteRangeRequest { key: key.clone(), ..Default::default() })
        }
    };
    let unchanged = pb::Compare {
        key: key.clone(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Default::default()
    };
    let get = Request::RequestRange(pb::RangeRequest { key: key.clone(), ..Default::default() });
    pb::TxnRequest { compare: vec![unchanged], success: only(write), failure: only(get) }
}
