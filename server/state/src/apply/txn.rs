//! Put, DeleteRange and Txn: their effects on the store and their encoded responses.
//!
//! A transaction runs in three steps, as in etcd. First all comparisons, nested ones too, are evaluated on the state
//! before the transaction. Then the branches taken are validated as a whole. Then they are executed, and from there on
//! only a failure of the disk can stop them. A read-only transaction runs the same steps on a published root.

use bytes::BytesMut;
use trilith_engine::{KeyRange, StoreError, TreeId, Txn, View};
use trilith_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest,
};
use trilith_rpc::response::{embedded_len, put_bool, put_embedded, put_int64, put_message};
use trilith_rpc::status::{self, Status};
use trilith_telemetry::metrics::Ops;

use super::key_set::KeySet;
use super::range::{self, Budget, Current, ReadError, key_range};
use crate::cold::ReadFailure;

const FIELD_HEADER: u32 = 1;
pub(super) const PUT_PREV_KV: u32 = 2;
pub(super) const DELETE_DELETED: u32 = 2;
pub(super) const DELETE_PREV_KVS: u32 = 3;
pub(super) const TXN_SUCCEEDED: u32 = 2;
pub(super) const TXN_RESPONSES: u32 = 3;

pub use trilith_rpc::txn::{is_read_only, is_serializable};

/// Field numbers of ResponseOp.
pub(super) const OP_RANGE: u32 = 1;
pub(super) const OP_PUT: u32 = 2;
pub(super) const OP_DELETE: u32 = 3;
pub(super) const OP_TXN: u32 = 4;

/// A request that had no effect, or that must stop the member.
#[derive(Debug, thiserror::Error)]
pub enum TxnError {
    /// The request is rejected with this status, and nothing was changed.
    #[error("{0}")]
    Refused(Status),
    /// The read exceeds its budget, or the store failed.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A validated transaction could not be executed. Going on would make this member's data differ from the others'.
    #[error("a checked transaction cannot be executed: {0}")]
    Invariant(&'static str),
}

impl From<StoreError> for TxnError {
    fn from(error: StoreError) -> TxnError {
        TxnError::Read(ReadError::Store(error))
    }
}

impl ReadFailure for TxnError {
    fn into_store_error(self) -> Result<StoreError, Self> {
        match self {
            TxnError::Read(ReadError::Store(error)) => Ok(error),
            other => Err(other),
        }
    }
}

impl From<Status> for TxnError {
    fn from(status: Status) -> TxnError {
        TxnError::Refused(status)
    }
}

/// For read-only transactions, whose errors never stop the member.
impl From<TxnError> for Status {
    fn from(error: TxnError) -> Status {
        match error {
            TxnError::Refused(status) => status,
            TxnError::Read(error) => error.into(),
            TxnError::Invariant(cause) => Status::internal(cause),
        }
    }
}

/// The state on which the operations of a transaction run.
#[derive(Debug)]
pub enum TxnState<'t, 's> {
    /// A published root, for read-only transactions.
    Read(View<'t>),
    /// The writer's state.
    Write(&'t mut Txn<'s>),
}

/// The former name of [`TxnState`].
#[doc(hidden)]
pub use TxnState as Target;

impl<'s> TxnState<'_, 's> {
    fn view(&self) -> View<'_> {
        match self {
            TxnState::Read(view) => *view,
            TxnState::Write(txn) => txn.view(),
        }
    }

    fn revision(&self) -> i64 {
        match self {
            TxnState::Read(view) => view.revision(),
            TxnState::Write(txn) => txn.revision(),
        }
    }

    fn writer(&mut self) -> Result<&mut Txn<'s>, TxnError> {
        match self {
            TxnState::Write(txn) => Ok(txn),
            TxnState::Read(_) => Err(TxnError::Invariant("a write in a read-only transaction")),
        }
    }
}

/// The state of an execution besides the operations themselves.
#[derive(Debug)]
pub struct Execution {
    /// Limits the work of building the response.
    pub budget: Budget,
    /// Whether the response is being built. If not, ranges and previous values are skipped.
    builds_response: bool,
    /// Set once the response has exceeded the budget. The operations go on, and the caller builds it afterwards.
    pub is_deferred: bool,
    /// The number of keys that each delete has deleted.
    pub deleted: Vec<i64>,
    /// The operations carried out so far.
    pub ops: Ops,
}

impl Execution {
    /// The state before the first operation.
    pub fn new(budget: Budget, needs_response: bool) -> Execution {
        Execution {
            budget,
            builds_response: needs_response,
            is_deferred: false,
            deleted: Vec::new(),
            ops: Ops::default(),
        }
    }

    /// Runs a read that only the response needs.
    fn read(&mut self, read: impl FnOnce(&mut Budget) -> Result<(), ReadError>) -> Result<(), ReadError> {
        if !self.builds_response {
            return Ok(());
        }
        match read(&mut self.budget) {
            Err(ReadError::OverBudget) => (self.builds_response, self.is_deferred) = (false, true),
            result => result?,
        }
        Ok(())
    }
}

/// The branch that a transaction takes, and those that the transactions nested in this branch take, in order.
#[derive(Debug, Default)]
pub struct Path {
    pub(super) succeeded: bool,
    nested: Vec<Path>,
    /// The transaction only wraps a put, whose response is deferred.
    pub(super) is_bare_put: bool,
}

impl Path {
    pub(super) fn of_bare_put() -> Path {
        Path { succeeded: true, nested: Vec::new(), is_bare_put: true }
    }

    pub(super) fn nested(&self) -> std::slice::Iter<'_, Path> {
        self.nested.iter()
    }

    /// The operations of the branch that is taken.
    pub fn ops<'r>(&self, request: &'r TxnRequest) -> &'r [RequestOp] {
        if self.succeeded { &request.success } else { &request.failure }
    }
}

/// Evaluates all comparisons on one state: those of the transaction, and those nested in the branch taken.
pub fn decide(view: View<'_>, request: &TxnRequest, budget: &mut Budget) -> Result<Path, TxnError> {
    let mut path = Path { succeeded: comparisons_hold(view, request, budget)?, ..Path::default() };

    // Nested comparisons too see the state before the transaction, as in etcd.
    for op in path.ops(request) {
        if let Some(Op::RequestTxn(nested)) = &op.request {
            let taken = decide(view, nested, budget)?;
            path.nested.push(taken);
        }
    }
    Ok(path)
}

/// Evaluates a transaction's own comparisons.
pub(super) fn comparisons_hold(
    view: View<'_>,
    request: &TxnRequest,
    budget: &mut Budget,
) -> Result<bool, TxnError> {
    for compare in &request.compare {
        if !holds(view, compare, budget)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Evaluates a comparison, which must hold for every key of its interval. Without any key, values never match, and
/// other targets compare as 0.
fn holds(view: View<'_>, compare: &Compare, budget: &mut Budget) -> Result<bool, TxnError> {
    let by_value = compare.target == CompareTarget::Value as i32;
    let mut any = false;

    let (mut keys, mut pairs) = (view.keys(key_range(&compare.key, &compare.range_end), 0)?, view.pairs());
    while let Some(meta) = budget.next(&mut keys)? {
        any = true;
        let numbers = [meta.version, meta.create_revision, meta.modified.main, meta.lease];
        let ordering = if by_value {
            let stored = pairs.get(&meta)?;
            budget.spend(stored.len())?;
            let expected = match &compare.target_union {
                Some(TargetUnion::Value(value)) => value.as_ref(),
                _ => &[],
            };
            stored[range::value_field(&stored)?.1].cmp(expected)
        } else {
            compare_number(compare, numbers)
        };
        if !accepts(compare.result, ordering) {
            return Ok(false);
        }
    }

    if any {
        return Ok(true);
    }
    Ok(!by_value && accepts(compare.result, compare_number(compare, [0; 4])))
}

/// Compares the target of a comparison with the number given. `numbers` are a key's version, create revision, mod
/// revision and lease. As in etcd, an unknown target compares equal, and a number of the wrong type counts as 0.
fn compare_number(compare: &Compare, numbers: [i64; 4]) -> std::cmp::Ordering {
    let [version, create, modified, lease] = numbers;
    let target = CompareTarget::try_from(compare.target);
    let actual = match target {
        Ok(CompareTarget::Version) => version,
        Ok(CompareTarget::Create) => create,
        Ok(CompareTarget::Mod) => modified,
        Ok(CompareTarget::Lease) => lease,
        Ok(CompareTarget::Value) | Err(_) => return std::cmp::Ordering::Equal,
    };

    let expected = match (target, &compare.target_union) {
        (Ok(CompareTarget::Version), Some(TargetUnion::Version(v)))
        | (Ok(CompareTarget::Create), Some(TargetUnion::CreateRevision(v)))
        | (Ok(CompareTarget::Mod), Some(TargetUnion::ModRevision(v)))
        | (Ok(CompareTarget::Lease), Some(TargetUnion::Lease(v))) => *v,
        _ => 0,
    };
    actual.cmp(&expected)
}

fn accepts(result: i32, ordering: std::cmp::Ordering) -> bool {
    match CompareResult::try_from(result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Err(_) => true,
    }
}

/// Validates the branches taken before anything is changed. The first operation that fails determines the error.
pub fn check(view: View<'_>, request: &TxnRequest, path: &Path) -> Result<(), TxnError> {
    check_ops(view, request, path, &mut KeySet::default())
}

/// `deleted` collects the keys that the transaction deletes before the current operation. A put that keeps the value
/// or lease of such a key makes etcd panic when it executes it. Here it is rejected like one on a missing key.
fn check_ops<'r>(
    view: View<'_>,
    request: &'r TxnRequest,
    path: &Path,
    deleted: &mut KeySet<'r>,
) -> Result<(), TxnError> {
    let mut nested = path.nested();
    for op in path.ops(request) {
        match &op.request {
            Some(Op::RequestRange(range)) => check_range(view, range)?,
            Some(Op::RequestPut(put)) => {
                check_put(view, put)?;
                if (put.ignore_value || put.ignore_lease) && deleted.covers(&put.key) {
                    return Err(status::KEY_NOT_FOUND.into());
                }
            }
            Some(Op::RequestDeleteRange(delete)) => {
                add_deleted(deleted, key_range(&delete.key, &delete.range_end))
            }
            Some(Op::RequestTxn(inner)) => check_ops(view, inner, next_path(&mut nested)?, deleted)?,
            None => {}
        }
    }
    Ok(())
}

fn add_deleted<'r>(deleted: &mut KeySet<'r>, range: KeyRange<'r>) {
    match range.end {
        None => deleted.add_key(range.start),
        Some([]) => deleted.add_from(range.start),
        Some(end) => deleted.add_interval(range.start, end),
    }
}

pub(super) fn next_path<'p>(paths: &mut std::slice::Iter<'p, Path>) -> Result<&'p Path, TxnError> {
    paths.next().ok_or(TxnError::Invariant("a nested transaction has no decided path"))
}

/// As in etcd, a negative revision is not treated as the current one here, unlike in a plain range.
fn check_range(view: View<'_>, range: &RangeRequest) -> Result<(), TxnError> {
    match range.revision {
        0 => Ok(()),
        revision if revision > view.revision() => Err(status::FUTURE_REV.into()),
        revision if revision < view.compact_revision() => Err(status::COMPACTED.into()),
        _ => Ok(()),
    }
}

/// Checks that the lease exists, then that the key does if its value or lease is to be kept.
fn check_put(view: View<'_>, put: &PutRequest) -> Result<(), TxnError> {
    if put.lease != 0 && view.get(TreeId::Lease, &put.lease.to_be_bytes())?.is_none() {
        return Err(status::LEASE_NOT_FOUND.into());
    }
    if (put.ignore_value || put.ignore_lease) && range::current(view, &put.key)?.is_none() {
        return Err(status::KEY_NOT_FOUND.into());
    }
    Ok(())
}

/// Executes a validated transaction and appends its TxnResponse. The caller's `header` lacks only the revision. The
/// headers of nested responses carry at most a revision, as in etcd.
pub fn execute(
    state: &mut TxnState<'_, '_>,
    request: &TxnRequest,
    path: &Path,
    header: ResponseHeader,
    execution: &mut Execution,
    buf: &mut BytesMut,
) -> Result<(), TxnError> {
    // The header comes first in the message, but its revision is known only after the operations.
    let mut responses = BytesMut::new();
    run_ops(state, request, path, execution, &mut responses)?;
    put_message(buf, FIELD_HEADER, &ResponseHeader { revision: state.revision(), ..header });
    put_bool(buf, TXN_SUCCEEDED, path.succeeded);
    buf.extend_from_slice(&responses);
    Ok(())
}

/// Executes the operations of the branch taken, in order, and appends their responses as `responses` fields.
fn run_ops(
    state: &mut TxnState<'_, '_>,
    request: &TxnRequest,
    path: &Path,
    execution: &mut Execution,
    responses: &mut BytesMut,
) -> Result<(), TxnError> {
    let mut nested = path.nested();
    let mut op_buf = BytesMut::new();

    for op in path.ops(request) {
        op_buf.clear();
        let field = match &op.request {
            Some(Op::RequestRange(range)) => {
                execution.ops.ranges += 1;
                let header = ResponseHeader { revision: state.revision(), ..Default::default() };
                execution.read(|budget| range::range(state.view(), range, header, budget, &mut op_buf))?;
                OP_RANGE
            }
            Some(Op::RequestPut(put)) => {
                run_put(state.writer()?, put, ResponseHeader::default(), execution, &mut op_buf)?;
                OP_PUT
            }
            Some(Op::RequestDeleteRange(delete)) => {
                run_delete(state.writer()?, delete, ResponseHeader::default(), execution, &mut op_buf)?;
                OP_DELETE
            }
            Some(Op::RequestTxn(inner)) => {
                let inner_path = next_path(&mut nested)?;
                let mut inner_responses = BytesMut::new();
                run_ops(state, inner, inner_path, execution, &mut inner_responses)?;
                put_message(&mut op_buf, FIELD_HEADER, &ResponseHeader::default());
                put_bool(&mut op_buf, TXN_SUCCEEDED, inner_path.succeeded);
                op_buf.extend_from_slice(&inner_responses);
                OP_TXN
            }
            None => continue,
        };

        if execution.builds_response {
            put_op(responses, field, &op_buf);
        }
    }
    Ok(())
}

/// Appends ResponseOp{field: message} as an element of `responses`.
fn put_op(responses: &mut BytesMut, field: u32, message: &[u8]) {
    use prost::encoding::{WireType, encode_key, encode_varint};
    encode_key(TXN_RESPONSES, WireType::LengthDelimited, responses);
    encode_varint(embedded_len(field, message.len()) as u64, responses);
    put_embedded(responses, field, message);
}

/// Executes a put outside a transaction, and appends its PutResponse if the execution builds one.
pub fn put(
    txn: &mut Txn<'_>,
    request: &PutRequest,
    header: ResponseHeader,
    execution: &mut Execution,
    buf: &mut BytesMut,
) -> Result<(), TxnError> {
    check_put(txn.view(), request)?;
    run_put(txn, request, header, execution, buf)
}

fn run_put(
    txn: &mut Txn<'_>,
    request: &PutRequest,
    header: ResponseHeader,
    execution: &mut Execution,
    buf: &mut BytesMut,
) -> Result<(), TxnError> {
    let reuses_previous = request.ignore_value || request.ignore_lease;
    let needs_previous = reuses_previous || (request.prev_kv && execution.builds_response);
    let previous = if needs_previous { range::current(txn.view(), &request.key)? } else { None };

    let value = match &previous {
        Some(kept) if request.ignore_value => &range::stored_value(kept.stored.clone())?,
        None if reuses_previous => {
            return Err(TxnError::Invariant("the key of a put with ignore_value or ignore_lease is missing"));
        }
        _ => &request.value,
    };
    let lease = previous.as_ref().filter(|_| request.ignore_lease).map_or(request.lease, |kept| kept.lease);

    txn.put(&request.key, value, lease)?;
    execution.ops.puts += 1;
    execution.ops.put_bytes += (request.key.len() + request.value.len()) as u64;

    if execution.builds_response {
        put_message(buf, FIELD_HEADER, &ResponseHeader { revision: txn.revision(), ..header });
    }
    if let Some(Current { stored, .. }) = previous.filter(|_| request.prev_kv) {
        execution
            .read(|budget| budget.spend(stored.len()).map(|()| put_embedded(buf, PUT_PREV_KV, &stored)))?;
    }
    Ok(())
}

/// Deletes an interval and appends the DeleteRangeResponse.
pub fn run_delete(
    txn: &mut Txn<'_>,
    request: &DeleteRangeRequest,
    header: ResponseHeader,
    execution: &mut Execution,
    buf: &mut BytesMut,
) -> Result<(), TxnError> {
    let bounds: KeyRange<'_> = key_range(&request.key, &request.range_end);

    // The previous pairs are read first, while they are still the current ones.
    let mut previous = BytesMut::new();
    if request.prev_kv {
        execution.read(|budget| {
            let (mut keys, mut pairs) = (txn.view().keys(bounds, 0)?, txn.view().pairs());
            while let Some(meta) = budget.next(&mut keys)? {
                let stored = pairs.get(&meta)?;
                budget.spend(stored.len())?;
                put_embedded(&mut previous, DELETE_PREV_KVS, &stored);
            }
            Ok(())
        })?;
    }

    let deleted = txn.delete_range(bounds)?;
    execution.ops.deletes += 1;
    execution.deleted.push(deleted);

    put_message(buf, FIELD_HEADER, &ResponseHeader { revision: txn.revision(), ..header });
    put_int64(buf, DELETE_DELETED, deleted);
    buf.extend_from_slice(&previous);
    Ok(())
}
