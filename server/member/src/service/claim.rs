//! The queue of a lock or an election: the oldest key under a name comes first.
//!
//! Each claim is a key `NAME/LEASE`, ordered by create revision. A claim that is not first watches the claim just
//! before its own, so each deletion wakes only one waiter. Waiting costs a watcher, but no thread, timer or polling.
//!
//! A claim is deleted if its client disconnects while it waits, even before the claim is in the log. A claim that is
//! first stays, as in etcd: its client may know of it, and its lease ends it.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use prost::Message;
use trilith_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use trilith_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::response_op::Response as OpResponse;
use trilith_proto::etcdserverpb::watch_create_request::FilterType;
use trilith_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseGrantResponse, PutRequest, RangeRequest,
    RangeResponse, RequestOp, ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest,
};
use trilith_rpc::blocking;
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::pool::Reservation;
use trilith_rpc::response::{Body, Response};
use trilith_rpc::runtime::{Runtime, timeout};
use trilith_rpc::status::{self, Code, Status};
use trilith_state::apply::command::Command;
use trilith_state::apply::range::Budget;

use super::{kv, lease, watch};
use crate::core::Handle;

/// TTL in seconds of a lease that the server grants because the client named none, as in etcd.
const LEASE_TTL_SECONDS: i64 = 60;
/// The key of a claim ends with a slash, a sign and a lease in hex.
const SUFFIX_BYTES_MAX: usize = 18;
/// The memory of a claim that is being proposed, besides its name and value.
const PROPOSAL_OVERHEAD_BYTES: usize = 8 << 10;
/// The name is in the key and in both ends of the range, which are in several operations, decoded and encoded.
const PROPOSAL_NAME_COPIES: usize = 16;
const PROPOSAL_VALUE_COPIES: usize = 3;
/// Beside its request, a waiting claim has the name in its key, and in a watcher or in both ends of a read.
const WAITING_NAME_COPIES: usize = 3;

/// The lease for a claim: the client's, or a new one if `id` is 0. That counts for `holder`.
pub(super) async fn lease_or_new(handle: &Handle, holder: &LastingHolder, id: i64) -> Result<i64, Status> {
    if id != 0 {
        return Ok(id);
    }
    let granted =
        lease::grant_to(handle, holder, LeaseGrantRequest { id: 0, ttl: LEASE_TTL_SECONDS }).await?;
    Ok(decode::<LeaseGrantResponse>(&granted)?.id)
}

/// Waits until a write of a claim has memory, which the result keeps.
///
/// Locks and campaigns are admitted as calls that wait, so the budget never pauses their connections. Without this
/// queue, all calls of a burst would be proposed at once.
pub(super) async fn reserve_write(
    handle: &Handle,
    name: &[u8],
    value: &[u8],
) -> Result<[Reservation; 2], Status> {
    let bytes =
        PROPOSAL_OVERHEAD_BYTES + PROPOSAL_NAME_COPIES * name.len() + PROPOSAL_VALUE_COPIES * value.len();
    let budget = handle.pools().budget();
    let turn = timeout(handle.runtime(), handle.request_timeout(), budget.claims().reserve(bytes)).await;
    Ok([turn.ok_or(status::TOO_MANY_REQUESTS)?, budget.charge(bytes)])
}

/// Converts an error as etcd does. etcd implements these services on its own client, which loses the code of most
/// errors.
pub(super) fn as_client_error(status: Status) -> Status {
    match status.code {
        Code::Canceled | Code::DeadlineExceeded => status,
        _ => Status { code: Code::Unknown, ..status },
    }
}

/// The range of all keys under a name.
pub(super) fn claims(name: &[u8]) -> RangeRequest {
    let end = |last: u8| Bytes::from([name, &[last]].concat());
    RangeRequest { key: end(b'/'), range_end: end(b'/' + 1), ..RangeRequest::default() }
}

/// Reads the oldest key under a name.
pub(super) async fn first(handle: &Handle, name: &[u8]) -> Result<RangeResponse, Status> {
    read(handle, oldest(name)).await
}

/// Like [`first`], from this member's state.
pub(super) async fn first_applied(handle: &Handle, name: &[u8]) -> Result<RangeResponse, Status> {
    read(handle, RangeRequest { serializable: true, ..oldest(name) }).await
}

fn oldest(name: &[u8]) -> RangeRequest {
    RangeRequest {
        sort_target: SortTarget::Create.into(),
        sort_order: SortOrder::Ascend.into(),
        limit: 1,
        ..claims(name)
    }
}

/// Reads a range and decodes the response, which is expected to be small.
async fn read(handle: &Handle, request: RangeRequest) -> Result<RangeResponse, Status> {
    let body = kv::range(handle, request.clone()).await?;
    let bytes = match &body {
        Body::Parts(parts) if parts.message_len() > Budget::UNCHUNKED.left() as u64 => parts.message_len(),
        _ => return decode_body(handle, body).await,
    };

    // A long read has memory only for a usual response. Larger ones take turns, and are charged when they are sent.
    // The body pins a root, so the range is read again after the wait. The member's state is recent enough by then.
    drop(body);
    let _turn = handle.pools().budget().claims().reserve(bytes as usize).await;
    let body = kv::range(handle, RangeRequest { serializable: true, ..request }).await?;
    decode_body(handle, body).await
}

/// Decodes a response. One in parts is read from the store first.
async fn decode_body<M: Message + Default>(handle: &Handle, body: Body) -> Result<M, Status> {
    match body {
        Body::Whole(response) => decode(&response),
        parts => decode(&blocking::read(handle.runtime(), move || parts.into_whole()).await?),
    }
}

/// Executes `success` if the key has this create revision (0: it does not exist), otherwise `failure`.
pub(super) async fn txn_if_created_at(
    handle: &Handle,
    key: &Bytes,
    revision: i64,
    [success, failure]: [Vec<Op>; 2],
) -> Result<TxnResponse, Status> {
    // The pairs are few, but the writer may have had no budget left for them.
    decode_body(handle, kv::txn(handle, if_created_at(key, revision, [success, failure])).await?).await
}

fn if_created_at(key: &Bytes, revision: i64, branches: [Vec<Op>; 2]) -> TxnRequest {
    let compare = Compare {
        key: key.clone(),
        target: CompareTarget::Create.into(),
        result: CompareResult::Equal.into(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Compare::default()
    };
    let ops = |ops: Vec<Op>| ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
    let [success, failure] = branches.map(ops);
    TxnRequest { compare: vec![compare], success, failure }
}

/// Formats an id as Go does: negative numbers have a minus sign.
fn hex(id: i64) -> String {
    let sign = if id < 0 { "-" } else { "" };
    format!("{sign}{:x}", id.unsigned_abs())
}

pub(super) fn decode<M: Message + Default>(response: &Response) -> Result<M, Status> {
    M::decode(response.message()).map_err(Status::internal)
}

/// A key under a name that waits to be the oldest one.
#[derive(Debug)]
pub(super) struct Claim {
    handle: Handle,
    name: Bytes,
    /// `NAME/LEASE`.
    pub(super) key: Bytes,
    /// The key's create revision.
    pub(super) revision: i64,
    /// The header of the transaction that created or found the key.
    pub(super) header: Option<ResponseHeader>,
    /// The key was there already, with another value. That value may be large, so a waiting claim does not keep it.
    pub(super) has_other_value: bool,
    /// Older keys may exist. While this is set, dropping the claim deletes the key.
    is_waiting: bool,
    _name_memory: Reservation,
}

impl Claim {
    /// Creates the key for this lease, or finds it. If it is the only key under the name, it is first, and no further
    /// read is needed.
    pub(super) async fn new(
        handle: &Handle,
        holder: &LastingHolder,
        name: &Bytes,
        lease: i64,
        value: Bytes,
    ) -> Result<Claim, Status> {
        let name_bytes = WAITING_NAME_COPIES * name.len();
        if !holder.admits(name_bytes) {
            return Err(status::TOO_MANY_REQUESTS);
        }
        let _name_memory = holder.charge(name_bytes);
        let write_memory = reserve_write(handle, name, &value).await?;

        let handle = handle.clone();
        let name = name.clone();
        RunToCompletion::new(handle.runtime(), async move {
            let _write_memory = write_memory;
            let key = Bytes::from([&name[..], b"/", hex(lease).as_bytes()].concat());
            let count = Op::RequestRange(RangeRequest { count_only: true, ..claims(&name) });
            let put = Op::RequestPut(PutRequest {
                key: key.clone(),
                value: value.clone(),
                lease,
                ..PutRequest::default()
            });
            let get = Op::RequestRange(RangeRequest { key: key.clone(), ..RangeRequest::default() });

            // The transaction also counts the claims, which saves a read if this is the only one.
            let response =
                txn_if_created_at(&handle, &key, 0, [vec![put, count.clone()], vec![get, count]]).await?;

            // The last range of either branch is the count. Only the failure branch has another before it.
            let mut ranges = response.responses.into_iter().rev().filter_map(|inner| match inner.response {
                Some(OpResponse::ResponseRange(range)) => Some(range),
                _ => None,
            });
            let count = ranges.next().map_or(0, |all| all.count);
            let found = ranges.next().and_then(|own| own.kvs.into_iter().next());
            let txn_revision = response.header.as_ref().map_or(0, |header| header.revision);
            let revision = found.as_ref().map_or(txn_revision, |found| found.create_revision);
            let has_other_value = found.is_some_and(|found| found.value != value);
            Ok(Claim {
                handle,
                name,
                key,
                revision,
                header: response.header,
                has_other_value,
                is_waiting: count > 1,
                _name_memory,
            })
        })
        .await
    }

    /// Waits until the claim is first. After a wait the key is read again, and the header of that read returned. Fails
    /// with `gone` if the key no longer exists.
    pub(super) async fn wait_until_first(
        &mut self,
        holder: &LastingHolder,
        gone: Status,
    ) -> Result<Option<ResponseHeader>, Status> {
        let mut waited = false;
        while self.is_waiting {
            let older = RangeRequest {
                sort_target: SortTarget::Create.into(),
                sort_order: SortOrder::Descend.into(),
                limit: 1,
                max_create_revision: self.revision - 1,
                keys_only: true,
                // A local read suffices: this member has applied the claim, and so all older ones.
                serializable: true,
                ..claims(&self.name)
            };

            let older = read(&self.handle, older).await?;
            let at = older.header.map_or(0, |header| header.revision);
            match older.kvs.into_iter().next() {
                Some(next) => self.wait_for_deletion(holder, next.key, at).await?,
                None if !waited => self.is_waiting = false,
                None => {
                    // The claim's own lease may have expired during the wait.
                    let own = RangeRequest { key: self.key.clone(), ..RangeRequest::default() };
                    let own = read(&self.handle, own).await?;
                    self.is_waiting = false;
                    return match own.kvs.first() {
                        Some(kv) if kv.create_revision == self.revision => Ok(own.header),
                        _ => Err(gone),
                    };
                }
            }
            waited = true;
        }
        Ok(self.header)
    }

    /// Waits until a key that exists at `revision` is deleted. It may return early: if the history since then was
    /// compacted, or if a large revision may have deleted the key.
    async fn wait_for_deletion(
        &self,
        holder: &LastingHolder,
        key: Bytes,
        revision: i64,
    ) -> Result<(), Status> {
        // The call's charge covers a key like its own. But a put can create any key under the name.
        let payer = (key.len() > self.name.len() + SUFFIX_BYTES_MAX).then_some(holder);
        let request = WatchCreateRequest {
            key,
            start_revision: revision + 1,
            filters: vec![FilterType::Noput.into()],
            ..WatchCreateRequest::default()
        };
        let mut watcher = watch::open(&self.handle, &request, payer)?;
        drop(request);

        while poll_fn(|cx| watcher.poll_deliveries(cx)).await?.is_empty() {}
        Ok(())
    }

    /// Deletes the key, unless it was deleted and created again by now.
    fn withdraw(&self) {
        let delete = DeleteRangeRequest { key: self.key.clone(), ..DeleteRangeRequest::default() };
        let request = if_created_at(&self.key, self.revision, [vec![Op::RequestDeleteRange(delete)], vec![]]);
        // The proposal needs a task that waits for its response, because the core drops proposals without a waiting
        // caller.
        let proposal = self.handle.propose(&Command::Txn(request));
        self.handle.runtime().spawn(Box::pin(async move { drop(proposal.await) }));
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if self.is_waiting {
            self.withdraw();
        }
    }
}

/// A future that completes even if its caller drops it: it then continues as a task. So its result is dropped
/// properly, which deletes the key of a claim.
struct RunToCompletion<T: 'static> {
    runtime: &'static dyn Runtime,
    inner: Option<Pin<Box<dyn Future<Output = T> + Send>>>,
}

impl<T> RunToCompletion<T> {
    fn new(
        runtime: &'static dyn Runtime,
        future: impl Future<Output = T> + Send + 'static,
    ) -> RunToCompletion<T> {
        RunToCompletion { runtime, inner: Some(Box::pin(future)) }
    }
}

impl<T: 'static> Future for RunToCompletion<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let future = self.inner.as_mut().expect("a future is not polled after completion");
        let output = std::task::ready!(future.as_mut().poll(cx));
        self.inner = None;
        Poll::Ready(output)
    }
}

impl<T: 'static> Drop for RunToCompletion<T> {
    fn drop(&mut self) {
        let Some(inner) = self.inner.take() else { return };
        // If the runtime drops the task, the lease will end the claim.
        self.runtime.spawn(Box::pin(async move { drop(inner.await) }));
    }
}
