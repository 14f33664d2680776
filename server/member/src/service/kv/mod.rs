//! The KV service: Range, RangeStream, Put, DeleteRange, Txn and Compact.
//!
//! A serializable read takes the published root. A linearizable read first joins a read-index round, and waits until
//! that index is applied. A read that exceeds a small budget starts again on the blocking pool.

mod stream;

use std::sync::Arc;

use trilith_engine::{Root, View};
use trilith_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest,
};
use trilith_rpc::blocking;
use trilith_rpc::pool::Pool;
use trilith_rpc::response::{Body, Response};
use trilith_rpc::status::{self, Status};
use trilith_state::apply::auth::permit;
use trilith_state::apply::command::Command;
use trilith_state::apply::deferred::{self, Deferred};
use trilith_state::apply::range::{self, Budget, ReadError};
use trilith_state::apply::txn::{self, Execution, Path, TxnError, TxnState};
use trilith_state::apply::{list, quota};
use trilith_state::cold;
use trilith_telemetry::metrics::{Metrics, Ops, Stopwatch};

use super::duplicate_keys;
use crate::core::Handle;
use crate::request_log::{slow, trace};

pub use self::stream::{RangeStream, range_stream};

/// The step of a read trace in which the store is read.
const READ_STORE: &str = "range keys from the store";
/// Bytes reserved for a response that may hold a pair.
const RESPONSE_BYTES: usize = 256;

/// Reads an interval of keys.
pub async fn range(handle: &Handle, request: RangeRequest) -> Result<Body, Status> {
    if handle.is_learner() && !request.serializable {
        return Err(status::NOT_SUPPORTED_FOR_LEARNER);
    }
    check_range(&request)?;

    let mut stopwatch = Stopwatch::start();
    let ready = if request.serializable { Ok(()) } else { handle.read_point().await };
    let waited = stopwatch.lap();
    let response = match ready {
        Ok(()) => handle.with_repair(|| read(handle, &request)).await,
        Err(error) => Err(error),
    };
    let took = stopwatch.lap();

    handle.metrics().observe_range(response.is_ok(), took, waited + took);
    slow::range(handle.metrics(), waited + took, handle.slow_apply(), &request, &response);
    trace::range(&[(trace::READ_INDEX, waited), (READ_STORE, took)], &request, &response);
    response
}

/// Reads within a small budget on this thread. A read that exceeds it starts over on a thread that may block.
async fn read(handle: &Handle, request: &RangeRequest) -> Result<Body, Status> {
    // Each attempt takes its own root, so that none is pinned while thousands of reads wait for the disk.
    let begin = || {
        let root = handle.root();
        permit::range(&handle.guard(&root)?, request)?;
        Ok::<_, Status>((header(handle, &root), root))
    };

    let small = || {
        let (header, root) = begin()?;
        let view = root.view().nonblocking();
        let mut budget = Budget::INLINE;
        Response::try_build(RESPONSE_BYTES, |buf| range::range(view, request, header, &mut budget, buf))
    };
    match cold::retry(handle.runtime(), small).await {
        None | Some(Err(ReadError::OverBudget)) => {}
        Some(done) => return Ok(done?.into()),
    }

    let (header, root) = begin()?;
    let request = request.clone();
    blocking::respond(handle.runtime(), handle.pools().budget(), move |memory| {
        Ok(list::respond_within(root, request, header, Some(memory))?)
    })
    .await
}

/// Validates a put and proposes it. The response waits until the put is applied.
pub fn put(
    handle: &Handle,
    request: PutRequest,
) -> impl Future<Output = Result<Response, Status>> + Send + use<> {
    propose(handle, check_put(&request), Command::Put(request), Handle::propose)
}

/// Like [`put`], and returns a large previous value in parts.
pub fn put_in_parts(
    handle: &Handle,
    request: PutRequest,
) -> impl Future<Output = Result<Body, Status>> + Send + use<> {
    propose(handle, check_put(&request), Command::Put(request), Handle::propose_large)
}

/// Deletes an interval of keys.
pub fn delete_range(
    handle: &Handle,
    request: DeleteRangeRequest,
) -> impl Future<Output = Result<Body, Status>> + Send + use<> {
    propose(handle, check_delete(&request), Command::DeleteRange(request), Handle::propose_large)
}

/// Compacts the history up to a revision. With `physical` the response waits until the old revisions are deleted.
pub fn compact(
    handle: &Handle,
    request: CompactionRequest,
) -> impl Future<Output = Result<Response, Status>> + Send + use<> {
    propose(handle, handle.require_root(), Command::Compaction(request), super::leader_first::propose)
}

/// Evaluates comparisons, then executes one of two lists of operations atomically.
pub async fn txn(handle: &Handle, request: TxnRequest) -> Result<Body, Status> {
    // As in etcd, an exceeded quota takes precedence over an invalid request.
    if let Some(refused) = handle.over_quota(quota::cost_of_txn(&request)) {
        return Err(refused.await);
    }
    check_txn(&request, handle.max_txn_ops())?;
    duplicate_keys::check(&request.success)?;
    duplicate_keys::check(&request.failure)?;

    if !txn::is_read_only(&request) {
        let proposed = handle.propose_large(&Command::Txn(request));
        return proposed.await;
    }

    // Shared with the thread of a long read. A copy would wait in its queue.
    let request = Arc::new(request);
    let mut stopwatch = Stopwatch::start();
    if !txn::is_serializable(&request) {
        handle.read_point().await?;
    } else if request.success.is_empty() && request.failure.is_empty() {
        // etcd evaluates bare comparisons without a read index, although the client has not asked for a stale result.
        handle.catch_up_with_followers().await;
    }
    let waited = stopwatch.lap();
    let response = handle.with_repair(|| serve_read_only_txn(handle, &request)).await;
    let took = stopwatch.lap();

    handle.metrics().read_txn(response.is_ok(), took);
    slow::read_only_txn(handle.metrics(), took, handle.slow_apply(), &request, &response);
    trace::read_only_txn(&[(trace::READ_INDEX, waited), (READ_STORE, took)], &request);
    response
}

async fn serve_read_only_txn(handle: &Handle, request: &Arc<TxnRequest>) -> Result<Body, Status> {
    let begin = || {
        let root = handle.root();
        permit::txn(root.view(), &handle.guard(&root)?, request)?;
        Ok::<_, Status>((header(handle, &root), root))
    };
    let metrics = Arc::clone(handle.metrics());

    let small = || {
        let (header, root) = begin()?;
        let view = root.view().nonblocking();
        let mut budget = Budget::INLINE;
        let path = txn::decide(view, request, &mut budget)?;
        read_txn(view, (request, &path), header, budget)?.ok_or(TxnError::Read(ReadError::OverBudget))
    };
    match cold::retry(handle.runtime(), small).await {
        None | Some(Err(TxnError::Read(ReadError::OverBudget))) => {}
        Some(done) => return Ok(count_ranges(&metrics, done?)),
    }

    let (header, root) = begin()?;
    let budget = handle.pools().budget();
    let is_like_list = has_at_most_one_range(&request.success) && has_at_most_one_range(&request.failure);
    let request = Arc::clone(request);
    let read = move |memory: &Arc<Pool>| {
        let view = root.view().scanning();
        let path = txn::decide(view, &request, &mut { Budget::UNLIMITED })?;
        let attempt =
            is_like_list.then(|| memory.charge(range::spare_bytes(memory).min(Budget::UNCHUNKED.left())));
        let whole = attempt.as_ref().map_or(Budget::UNCHUNKED, |attempt| Budget::of(attempt.bytes()));
        if let Some(done) = read_txn(view, (&request, &path), header, whole)? {
            return Ok(count_ranges(&metrics, done));
        }
        drop(attempt);

        metrics.count_ops(&Ops { ranges: path.ops(&request).len() as u64, ..Ops::default() });
        let request = deferred::Request::Txn(Arc::unwrap_or_clone(request), path);
        let deferred = Deferred { request, header, deleted: Vec::new() };
        Ok(deferred.into_body_within(root, Some(memory))?)
    };

    if is_like_list {
        return blocking::respond(handle.runtime(), budget, read).await;
    }
    // Even in parts, the response keeps an entry for each range. So this read waits for its memory first.
    let budget = Arc::clone(budget);
    blocking::read(handle.runtime(), move || read(&budget)).await
}

fn has_at_most_one_range(operations: &[RequestOp]) -> bool {
    matches!(operations, [] | [RequestOp { request: Some(Op::RequestRange(_)) }])
}

/// Executes a read-only transaction. None if its response exceeds the budget.
fn read_txn(
    view: View<'_>,
    (request, path): (&TxnRequest, &Path),
    header: ResponseHeader,
    budget: Budget,
) -> Result<Option<(Response, Ops)>, TxnError> {
    txn::check(view, request, path)?;
    let mut execution = Execution::new(budget, true);
    let response = Response::try_build(RESPONSE_BYTES, |buf| {
        txn::execute(&mut TxnState::Read(view), request, path, header, &mut execution, buf)
    })?;
    Ok((!execution.is_deferred).then_some((response, execution.ops)))
}

fn count_ranges(metrics: &Metrics, (response, ops): (Response, Ops)) -> Body {
    metrics.count_ops(&ops);
    response.into()
}

/// A write request after the checks that precede its proposal.
enum Submission<Proposal, Alarm> {
    /// The command was handed to the core. The future yields its response.
    Proposed(Proposal),
    /// The command exceeds the quota. The future yields the error once the alarm is raised.
    OverQuota(Alarm),
    /// The request is invalid or not permitted.
    Refused(Status),
}

/// Proposes a command at the call, before the future is first polled, unless it needs pages from the disk. As in etcd,
/// an exceeded quota takes precedence over an error in `checked`.
fn propose<T, F: Future<Output = Result<T, Status>> + Send>(
    handle: &Handle,
    checked: Result<(), Status>,
    command: Command,
    submit: fn(&Handle, &Command) -> F,
) -> impl Future<Output = Result<T, Status>> + Send + use<T, F> {
    let submission = match (handle.over_quota(quota::cost(&command)), checked) {
        (Some(alarm), _) => Submission::OverQuota(alarm),
        (None, Err(status)) => Submission::Refused(status),
        (None, Ok(())) => Submission::Proposed(submit(handle, &command)),
    };
    async move {
        match submission {
            Submission::Proposed(response) => response.await,
            Submission::OverQuota(alarm) => Err(alarm.await),
            Submission::Refused(status) => Err(status),
        }
    }
}

fn header(handle: &Handle, root: &Root) -> ResponseHeader {
    handle.header(root.view().revision(), root.applied().1)
}

fn check_range(request: &RangeRequest) -> Result<(), Status> {
    if request.key.is_empty() {
        return Err(status::EMPTY_KEY);
    }
    if SortOrder::try_from(request.sort_order).is_err() || SortTarget::try_from(request.sort_target).is_err()
    {
        return Err(status::INVALID_SORT_OPTION);
    }
    Ok(())
}

fn check_put(request: &PutRequest) -> Result<(), Status> {
    if request.key.is_empty() {
        return Err(status::EMPTY_KEY);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(status::VALUE_PROVIDED);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(status::LEASE_PROVIDED);
    }
    Ok(())
}

fn check_delete(request: &DeleteRangeRequest) -> Result<(), Status> {
    if request.key.is_empty() { Err(status::EMPTY_KEY) } else { Ok(()) }
}

/// Validates a transaction. Nested transactions may have as many operations as this level leaves of `max_ops`.
fn check_txn(request: &TxnRequest, max_ops: usize) -> Result<(), Status> {
    let ops = request.compare.len().max(request.success.len()).max(request.failure.len());
    let left = max_ops.checked_sub(ops).ok_or(status::TOO_MANY_OPS)?;
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(status::EMPTY_KEY);
    }
    request.success.iter().chain(&request.failure).try_for_each(|op| check_op(op, left))
}

fn check_op(op: &RequestOp, max_ops: usize) -> Result<(), Status> {
    match &op.request {
        Some(Op::RequestRange(range)) => check_range(range),
        Some(Op::RequestPut(put)) => check_put(put),
        Some(Op::RequestDeleteRange(delete)) => check_delete(delete),
        Some(Op::RequestTxn(txn)) => check_txn(txn, max_ops),
        None => Err(status::KEY_NOT_FOUND),
    }
}
