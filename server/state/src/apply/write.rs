//! Deletes, transactions and lease revocations: the commands whose work is not bounded by the size of their entry.
//!
//! The cost of such a command is estimated before it changes anything. A cheap one runs on the store. An expensive one
//! is a long entry: it runs on a fork of the store, where it may block and spill to the disk. Both give the same
//! result, so members may choose differently.

use std::sync::Mutex;

use trilith_engine::{Change, Store, TreeId, View};
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::{
    DeleteRangeRequest, LeaseRevokeResponse, PutRequest, ResponseHeader, TxnRequest,
};
use trilith_rpc::response::Response;
use trilith_rpc::status::{self, Status};
use trilith_telemetry::metrics::{Metrics, Ops};

use super::deferred::{self, Deferred};
use super::range::{Budget, ReadError, key_range};
use super::txn::{self, Execution, Path, TxnError, TxnState};
use super::{Applied, ApplyError, Failure, SMALL_RESPONSE_BYTES, lock};
use crate::lease::Lessor;

/// The work of a put besides its bytes, as a [`Budget`] counts it.
pub(super) const PUT_COST_BYTES: usize = 256;
/// The work of deleting a key. Unlike puts, deletes are not bounded by the entry, and each may dirty a page.
const DELETE_COST_BYTES: usize = 1024;
/// A deleted key is written to the history and the index, and copied for watchers.
const COPIES_OF_DELETED_KEY: usize = 3;

#[derive(Debug)]
pub(super) enum Request {
    Delete(DeleteRangeRequest),
    Txn(TxnRequest),
    Revoke(i64),
}

/// A command that has passed the checks of alarms and permissions.
#[derive(Debug)]
pub struct Write {
    pub(super) request: Request,
    pub(super) header: ResponseHeader,
    pub(super) needs_response: bool,
    /// Whether the store had room for it within the quota.
    pub(super) had_room: bool,
}

/// A write that has changed the store or its fork, but nothing else yet.
#[derive(Debug)]
pub struct Written {
    applied: Applied,
    ops: Ops,
    revoked_lease: Option<i64>,
}

impl Written {
    fn refused(status: Status) -> Written {
        Written { applied: Applied::Done(Err(status)), ops: Ops::default(), revoked_lease: None }
    }

    /// Completes the write outside the store: updates the metrics, and removes a revoked lease from the lessor.
    pub fn finish(self, lessor: &Mutex<Lessor>, metrics: &Metrics) -> Applied {
        metrics.count_ops(&self.ops);
        if let Some(id) = self.revoked_lease {
            metrics.leases_revoked.inc();
            lock(lessor).revoke(id);
        }
        self.applied
    }
}

impl Write {
    /// Validates the write, estimates its cost, and decides the branches of a transaction. Changes nothing.
    pub(super) fn prepare(&self, view: View<'_>, work: &mut Budget) -> Result<Path, TxnError> {
        let is_bounded = !work.is_unlimited();
        let mut estimator = Estimator { view, work };
        match &self.request {
            Request::Delete(delete) if is_bounded => estimator.delete(delete)?,
            Request::Delete(_) => {}
            Request::Revoke(id) if view.get(TreeId::Lease, &id.to_be_bytes())?.is_none() => {
                return Err(status::LEASE_NOT_FOUND.into());
            }
            Request::Revoke(id) if is_bounded => estimator.revocation(*id)?,
            Request::Revoke(_) => {}
            Request::Txn(request) => {
                let path = txn::decide(view, request, estimator.work)?;
                if is_bounded {
                    estimator.txn(request, &path)?;
                }
                txn::check(view, request, &path)?;
                return Ok(path);
            }
        }
        Ok(Path::default())
    }

    /// Runs a long entry on a fork. Blocks for as long as that takes.
    pub fn run(self, fork: &mut Store) -> Result<Written, ApplyError> {
        let prepared = self.prepare(fork.view().scanning(), &mut { Budget::UNLIMITED });

        // The response is left to the handler, which can stream it.
        let no_response = Budget::of(0);
        match prepared
            .map_err(Failure::from)
            .and_then(|path| self.execute(fork, path, no_response, &mut Vec::new()))
        {
            Ok(written) => Ok(written),
            Err(Failure::Refused(status)) => Ok(Written::refused(status)),
            Err(Failure::Fatal(error)) => Err(error),
        }
    }

    /// Executes a prepared write. Its response is deferred if it exceeds `response_budget`.
    pub(super) fn execute(
        self,
        store: &mut Store,
        path: Path,
        response_budget: Budget,
        changes: &mut Vec<Change>,
    ) -> Result<Written, Failure> {
        let header = ResponseHeader { revision: store.view().revision(), ..self.header };
        let mut execution = Execution::new(response_budget, self.needs_response);
        let mut txn = store.txn();

        let (response, request) = match self.request {
            Request::Revoke(id) => return revoke(store, id, header, changes),
            Request::Delete(delete) => {
                let run = |buf: &mut _| txn::run_delete(&mut txn, &delete, header, &mut execution, buf);
                (Response::try_build(SMALL_RESPONSE_BYTES, run), deferred::Request::Delete(delete))
            }
            Request::Txn(request) => {
                let state = &mut TxnState::Write(&mut txn);
                let run = |buf: &mut _| txn::execute(state, &request, &path, header, &mut execution, buf);
                (Response::try_build(SMALL_RESPONSE_BYTES, run), deferred::Request::Txn(request, path))
            }
        };
        changes.extend(txn.end());

        let response = response?;
        let added = store.view().revision() - header.revision;
        assert!(
            (0..=1).contains(&added),
            "a deferred response relies on a write adding at most one revision"
        );
        let applied = match response {
            _ if !self.had_room => Applied::OverQuota,
            _ if execution.is_deferred => {
                Applied::Deferred(Box::new(Deferred { request, header, deleted: execution.deleted }))
            }
            response => Applied::Done(Ok(response)),
        };
        Ok(Written { applied, ops: execution.ops, revoked_lease: None })
    }
}

/// Revokes a lease: deletes its keys in byte order within one transaction, then the lease's record. The order matters,
/// because members compare hashes of their history.
fn revoke(
    store: &mut Store,
    id: i64,
    header: ResponseHeader,
    changes: &mut Vec<Change>,
) -> Result<Written, Failure> {
    let mut txn = store.txn();
    let deletes = txn.delete_attached(id)? as u64;
    let header = Some(ResponseHeader { revision: txn.revision(), ..header });
    changes.extend(txn.end());

    store.remove(TreeId::Lease, &id.to_be_bytes())?;
    let applied = Applied::Done(Ok(Response::of(&LeaseRevokeResponse { header })));
    Ok(Written { applied, ops: Ops { deletes, ..Ops::default() }, revoked_lease: Some(id) })
}

/// Estimates the work of operations, and fails as soon as it exceeds the budget.
struct Estimator<'s> {
    view: View<'s>,
    work: &'s mut Budget,
}

impl Estimator<'_> {
    fn txn(&mut self, request: &TxnRequest, path: &Path) -> Result<(), TxnError> {
        let mut nested = path.nested();
        for op in path.ops(request) {
            match &op.request {
                Some(Op::RequestPut(put)) => self.put(put)?,
                Some(Op::RequestDeleteRange(delete)) => self.delete(delete)?,
                Some(Op::RequestTxn(inner)) => self.txn(inner, txn::next_path(&mut nested)?)?,
                Some(Op::RequestRange(_)) | None => {}
            }
        }
        Ok(())
    }

    fn put(&mut self, put: &PutRequest) -> Result<(), ReadError> {
        if (put.ignore_value || put.ignore_lease)
            && let Some(previous) = self.view.keys(key_range(&put.key, b""), 0)?.next().transpose()?
        {
            self.work.spend(self.view.kv_len(previous.modified)?)?;
        }
        self.work.spend(PUT_COST_BYTES + put.key.len() + put.value.len())
    }

    fn delete(&mut self, delete: &DeleteRangeRequest) -> Result<(), ReadError> {
        if delete.range_end.is_empty() {
            return self.deleted_key(&delete.key);
        }
        let mut keys = self.view.keys(key_range(&delete.key, &delete.range_end), 0)?;
        while let Some(meta) = self.work.next(&mut keys)? {
            self.deleted_key(&meta.key)?;
        }
        Ok(())
    }

    fn revocation(&mut self, lease: i64) -> Result<(), ReadError> {
        let prefix = lease.to_be_bytes();
        let mut cursor = self.view.seek(TreeId::LeaseKey, &prefix)?;
        while let Some(key) = cursor.key().and_then(|entry| entry.strip_prefix(&prefix)) {
            self.deleted_key(key)?;
            cursor.next()?;
        }
        Ok(())
    }

    fn deleted_key(&mut self, key: &[u8]) -> Result<(), ReadError> {
        self.work.spend(DELETE_COST_BYTES + COPIES_OF_DELETED_KEY * key.len())
    }
}
