//! The state machine: applies committed raft entries to the store, in log order.
//!
//! Determinism: the same entries in the same order produce the same store on every member. So this module never reads
//! a clock, never waits, and rejects an entry only because of the store's own state. An entry that it does not
//! understand is an error that stops the member. The encoded response to a request is built only on the member where
//! its client waits for it.
//!
//! An entry adds at most one revision, and all its changes belong to that revision.

pub mod alarm;
pub mod auth;
pub mod chunked;
pub mod command;
pub mod conf_change;
pub mod deferred;
pub mod downgrade;
pub mod key_set;
pub mod list;
pub mod members;
pub mod prefetch;
pub mod quota;
pub mod range;
#[cfg(test)]
mod tests;
pub mod txn;
pub mod v2_store;
pub mod write;

// The former path of a module that has moved.
#[doc(hidden)]
pub use range::sorted;

use std::sync::Mutex;
use std::time::Duration;

use bytes::BytesMut;
use prost::Message;
use trilith_engine::{Change, Store, StoreError, TreeId};
use trilith_proto::{etcdserverpb as pb, leasepb, membershippb};
use trilith_rpc::response::Response;
use trilith_rpc::status::Status;
use trilith_telemetry::metrics::{Metrics, Ops};

use self::alarm::Alarms;
use self::auth::{Auth, permit};
use self::command::{BadRequest, Command};
use self::deferred::Deferred;
use self::quota::Quota;
use self::range::{Budget, ReadError};
use self::txn::{Execution, TxnError};
use self::write::{PUT_COST_BYTES, Write};
use crate::auth::{Identity, Logins};
use crate::lease::Lessor;

/// Bytes reserved for a response without key-value pairs.
const SMALL_RESPONSE_BYTES: usize = 64;

/// The response to a client's request, or the error that it gets.
pub type Outcome = Result<Response, Status>;
/// The former name of [`Outcome`].
pub type Answer = Outcome;

/// An entry cannot be applied. The member must stop, since the others apply it.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The disk failed, or the store is inconsistent.
    #[error("store: {0}")]
    Store(#[from] StoreError),
    /// The entry holds no request that this version understands.
    #[error("{0}")]
    Request(#[from] BadRequest),
    /// The entry, or what it refers to, violates an invariant.
    #[error("{0}")]
    Invariant(String),
}

/// Why a command has no response.
#[derive(Debug, thiserror::Error)]
enum Failure {
    /// The client gets this error, and the member continues.
    #[error(transparent)]
    Refused(#[from] Status),
    /// The member must stop.
    #[error(transparent)]
    Fatal(#[from] ApplyError),
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Failure {
        Failure::Fatal(error.into())
    }
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Failure {
        match error {
            ReadError::Refused(status) => Failure::Refused(status),
            // The request chose the revision, so the store is not at fault.
            ReadError::Store(error @ (StoreError::Compacted | StoreError::Future)) => {
                Failure::Refused(error.into())
            }
            ReadError::Store(error) => Failure::Fatal(error.into()),
            ReadError::OverBudget => {
                Failure::Fatal(ApplyError::Invariant("an unlimited read exceeded its budget".into()))
            }
        }
    }
}

impl From<TxnError> for Failure {
    fn from(error: TxnError) -> Failure {
        match error {
            TxnError::Refused(status) => Failure::Refused(status),
            TxnError::Read(error) => error.into(),
            TxnError::Invariant(cause) => Failure::Fatal(ApplyError::Invariant(cause.into())),
        }
    }
}

/// What applying an entry needs besides the store.
#[derive(Debug)]
pub struct Context<'c> {
    /// The header for responses. The revision is filled in after the entry has been applied.
    pub header: pb::ResponseHeader,
    /// The current time of the member's core, for leases and tokens.
    pub now: Duration,
    /// The entry's raft index.
    pub index: u64,
    /// The user on whose behalf the entry was proposed.
    pub identity: Identity,
    /// Whether a client of this member waits for the response.
    pub needs_response: bool,
    /// The leases in memory, which must follow each grant and revocation.
    pub lessor: &'c Mutex<Lessor>,
    /// The active alarms, which reject some commands.
    pub alarms: &'c mut Alarms,
    /// Users, roles and permissions.
    pub auth: &'c mut Auth,
    /// Receives the tokens that logins create.
    pub logins: &'c Logins,
    /// Limits the size of the store.
    pub quota: Quota,
    /// Stores the remaining TTL of leases whatever the cluster version (--feature-gates=LeaseCheckpointPersist).
    pub persist_lease_checkpoints: bool,
    /// Counts the operations carried out.
    pub metrics: &'c Metrics,
    /// Receives the changes to publish to watchers.
    pub changes: &'c mut Vec<Change>,
    /// The work that the command may take on this thread. Applying subtracts what it has taken.
    pub work: Budget,
}

/// The outcome of an applied entry.
#[derive(Debug)]
pub enum Applied {
    /// The response can be sent now.
    Done(Outcome),
    /// A put has succeeded, and no response was needed. It would have had this header.
    Put(pb::ResponseHeader),
    /// The response must wait until the compaction has deleted the old revisions.
    AfterCompaction(Outcome),
    /// The request was carried out although it exceeds the quota. As in etcd, its client gets `NO_SPACE` once the
    /// alarm is active.
    OverQuota,
    /// The response is large. It is built from the root that has this entry as its last.
    Deferred(Box<Deferred>),
    /// Nothing has changed yet, because the entry exceeds the budget. The caller runs it on a fork of the store.
    Long(Box<Write>),
}

impl Context<'_> {
    fn header(&self, store: &Store) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader { revision: store.view().revision(), ..self.header })
    }
}

/// From this cluster version on, every member stores the remaining TTL of leases.
const LEASE_CHECKPOINT_VERSION: (u32, u32, u32) = (3, 6, 0);

/// Applies one request to the writer's state. A rejected request is no error: its status is the response.
pub fn apply(store: &mut Store, command: Command, cx: &mut Context<'_>) -> Result<Applied, ApplyError> {
    apply_within(store, command, Budget::UNCHUNKED, cx)
}

/// Like [`apply`], and defers the response to a put, a delete or a transaction if it exceeds `response_budget`.
pub fn apply_within(
    store: &mut Store,
    command: Command,
    response_budget: Budget,
    cx: &mut Context<'_>,
) -> Result<Applied, ApplyError> {
    let (revision_before, changes_before) = (store.view().revision(), cx.changes.len());
    let applied = match check_and_execute(store, command, response_budget, cx) {
        Ok(applied) => applied,
        Err(Failure::Refused(status)) => Applied::Done(Err(status)),
        Err(Failure::Fatal(error)) => return Err(error),
    };

    let revision = store.view().revision();
    let added_max = if matches!(applied, Applied::Long(_)) { 0 } else { 1 };
    assert!(
        (0..=added_max).contains(&(revision - revision_before)),
        "an entry adds at most one revision, and a long entry none before it runs"
    );
    debug_assert!(
        cx.changes[changes_before..].iter().all(|change| change.revision.main == revision_before + 1),
        "all changes of an entry belong to its revision"
    );
    Ok(applied)
}

fn check_and_execute(
    store: &mut Store,
    command: Command,
    response_budget: Budget,
    cx: &mut Context<'_>,
) -> Result<Applied, Failure> {
    if let Some(status) = cx.alarms.refusal(&command) {
        return Err(status.into());
    }
    if cx.auth.switch().enabled {
        let guard = cx.auth.guard(store.view(), &cx.identity)?;
        permit::command(store.view(), &guard, &command)?;
    }

    // The quota rejects nothing here, because the size of the store differs between members. It only decides the
    // response.
    let had_room = cx.quota.has_room(quota::counted_size(store), quota::cost(&command));
    let response = match command {
        Command::Put(request) => {
            return apply_put(store, &request, response_budget, cx)
                .map(|put| if had_room { put } else { Applied::OverQuota });
        }
        Command::DeleteRange(request) => {
            return apply_write(store, write::Request::Delete(request), had_room, response_budget, cx);
        }
        Command::Txn(request) => {
            return apply_write(store, write::Request::Txn(request), had_room, response_budget, cx);
        }
        Command::LeaseRevoke(request) => {
            return apply_write(store, write::Request::Revoke(request.id), had_room, response_budget, cx);
        }
        Command::Range(request) => apply_range(store, &request, cx)?,
        Command::Compaction(request) => return Ok(apply_compaction(store, &request, cx)?),
        Command::LeaseGrant(request) => grant(store, &request, cx)?,
        Command::LeaseCheckpoint(request) => checkpoint_leases(store, &request, cx)?,
        Command::Alarm(request) => alarm(store, &request, cx)?,
        Command::ClusterVersionSet(request) => {
            set_cluster_version(store, &request)?;
            empty_response()
        }
        Command::ClusterMemberAttrSet(request) => {
            set_member_attributes(store, request)?;
            empty_response()
        }
        Command::DowngradeInfoSet(request) => {
            downgrade::set(store, &request)?;
            empty_response()
        }
        command => auth::manage(store, command, cx)?,
    };
    Ok(if had_room { Applied::Done(Ok(response)) } else { Applied::OverQuota })
}

/// Lists, activates or deactivates alarms.
fn alarm(store: &mut Store, request: &pb::AlarmRequest, cx: &mut Context<'_>) -> Result<Response, Failure> {
    let alarms = cx.alarms.apply(store, request)?;
    Ok(Response::of(&pb::AlarmResponse { header: cx.header(store), alarms }))
}

/// The response to requests that only members make. It is never read.
fn empty_response() -> Response {
    Response::of(&pb::EmptyResponse {})
}

fn apply_put(
    store: &mut Store,
    request: &pb::PutRequest,
    response_budget: Budget,
    cx: &mut Context<'_>,
) -> Result<Applied, Failure> {
    let (earlier, mut txn) = (cx.changes.len(), store.txn_after(std::mem::take(cx.changes)));
    let mut execution = Execution::new(response_budget, cx.needs_response);
    let mut put = |buf: &mut _| txn::put(&mut txn, request, cx.header, &mut execution, buf);
    let applied = match cx.needs_response {
        true => Response::try_build(SMALL_RESPONSE_BYTES, put).map(|response| Applied::Done(Ok(response))),
        false => put(&mut BytesMut::new())
            .map(|()| Applied::Put(pb::ResponseHeader { revision: txn.revision(), ..cx.header })),
    };

    // Later entries of this step get only the budget that the put leaves.
    *cx.changes = txn.end();
    for change in &cx.changes[earlier..] {
        cx.work = Budget::of(cx.work.left().saturating_sub(PUT_COST_BYTES + change.kv.len()));
    }
    cx.metrics.count_ops(&execution.ops);

    let applied = applied?;
    if !execution.is_deferred {
        return Ok(applied);
    }
    let header = pb::ResponseHeader { revision: store.view().revision() - 1, ..cx.header };
    Ok(Applied::Deferred(Box::new(Deferred::of_put(request, header))))
}

fn apply_write(
    store: &mut Store,
    request: write::Request,
    had_room: bool,
    response_budget: Budget,
    cx: &mut Context<'_>,
) -> Result<Applied, Failure> {
    let write = Write { request, header: cx.header, needs_response: cx.needs_response, had_room };
    let path = match write.prepare(store.view(), &mut cx.work) {
        Err(TxnError::Read(ReadError::OverBudget)) => return Ok(Applied::Long(Box::new(write))),
        prepared => prepared?,
    };

    let response_budget = Budget::of(cx.work.left().min(response_budget.left()));
    Ok(write.execute(store, path, response_budget, cx.changes)?.finish(cx.lessor, cx.metrics))
}

/// Reads a range. Members on which no client waits skip the read.
fn apply_range(store: &Store, request: &pb::RangeRequest, cx: &Context<'_>) -> Result<Response, Failure> {
    cx.metrics.count_ops(&Ops { ranges: 1, ..Ops::default() });
    if !cx.needs_response {
        return Ok(empty_response());
    }

    let view = store.view();
    let header = pb::ResponseHeader { revision: view.revision(), ..cx.header };
    let mut budget = Budget::UNLIMITED;
    Ok(Response::try_build(SMALL_RESPONSE_BYTES, |buf| {
        range::range(view, request, header, &mut budget, buf)
    })?)
}

fn apply_compaction(
    store: &mut Store,
    request: &pb::CompactionRequest,
    cx: &Context<'_>,
) -> Result<Applied, ApplyError> {
    let response = match compact(store, request.revision, cx) {
        Ok(reply) => Ok(reply),
        Err(e @ (StoreError::Compacted | StoreError::Future)) => Err(e.into()),
        Err(e) => return Err(e.into()),
    };
    Ok(if request.physical { Applied::AfterCompaction(response) } else { Applied::Done(response) })
}

/// Marks the history before `revision` as compacted. Old revisions are deleted later, in the background.
fn compact(store: &mut Store, revision: i64, cx: &Context<'_>) -> Result<Response, StoreError> {
    trilith_failpoint::plant!(
        "bugCompactElsewhere",
        store
            .compact(revision - i64::from(!cx.needs_response))
            .map(|()| Response::of(&pb::CompactionResponse { header: cx.header(store) }))
    );
    store.compact(revision)?;
    Ok(Response::of(&pb::CompactionResponse { header: cx.header(store) }))
}

fn lock(lessor: &Mutex<Lessor>) -> std::sync::MutexGuard<'_, Lessor> {
    lessor.lock().expect("no holder of this lock panics")
}

fn grant(store: &mut Store, request: &pb::LeaseGrantRequest, cx: &Context<'_>) -> Result<Response, Failure> {
    let ttl = lock(cx.lessor).grant(request.id, request.ttl, cx.now)?;
    put_lease(store, &leasepb::Lease { id: request.id, ttl, remaining_ttl: 0 })?;

    cx.metrics.leases_granted.inc();
    cx.metrics.lease_ttls.observe(ttl as f64);
    let response =
        pb::LeaseGrantResponse { header: cx.header(store), id: request.id, ttl, error: String::new() };
    Ok(Response::of(&response))
}

fn put_lease(store: &mut Store, lease: &leasepb::Lease) -> Result<(), StoreError> {
    store.insert(TreeId::Lease, &lease.id.to_be_bytes(), &lease.encode_to_vec())
}

/// Sets the remaining TTL of leases that still exist. Their records get it too, unless the cluster has members older
/// than 3.6, which do not store it.
fn checkpoint_leases(
    store: &mut Store,
    request: &pb::LeaseCheckpointRequest,
    cx: &Context<'_>,
) -> Result<Response, Failure> {
    let version = members::cluster_version(store.view())?;
    let version = version.as_deref().and_then(members::parse_version);
    let stored = cx.persist_lease_checkpoints || version >= Some(LEASE_CHECKPOINT_VERSION);

    for checkpoint in &request.checkpoints {
        let Some(mut lease) = get_lease(store, checkpoint.id)? else { continue };
        if stored {
            lease.remaining_ttl = checkpoint.remaining_ttl;
            put_lease(store, &lease)?;
        }
        lock(cx.lessor).checkpoint(checkpoint.id, checkpoint.remaining_ttl, cx.now);
    }
    Ok(Response::of(&pb::LeaseCheckpointResponse { header: cx.header(store) }))
}

fn get_lease(store: &Store, id: i64) -> Result<Option<leasepb::Lease>, ApplyError> {
    let Some(value) = store.view().get(TreeId::Lease, &id.to_be_bytes())? else { return Ok(None) };
    decode_lease(&value).map(Some)
}

fn decode_lease(value: &[u8]) -> Result<leasepb::Lease, ApplyError> {
    leasepb::Lease::decode(value)
        .map_err(|e| ApplyError::Invariant(format!("malformed record in tree lease: {e}")))
}

/// Loads the leases of the store into the lessor, when the member starts.
pub fn restore_leases(store: &Store, lessor: &mut Lessor) -> Result<(), ApplyError> {
    let view = store.view();
    let mut cursor = view.seek(TreeId::Lease, b"")?;
    while cursor.key().is_some() {
        if let Some(value) = cursor.value()? {
            let lease = decode_lease(&value)?;
            lessor.restore(lease.id, lease.ttl, lease.remaining_ttl);
        }
        cursor.next()?;
    }
    Ok(())
}

fn set_cluster_version(
    store: &mut Store,
    request: &membershippb::ClusterVersionSetRequest,
) -> Result<(), ApplyError> {
    if members::parse_version(&request.ver).is_none() {
        return Err(ApplyError::Invariant(format!(
            "cluster version {:?} is not of the form X.Y.Z",
            request.ver
        )));
    }
    members::put_cluster_version(store, &request.ver)?;
    Ok(())
}

/// Sets a member's name and client URLs. Ignores a member that has been removed since the request was proposed.
pub fn set_member_attributes(
    store: &mut Store,
    request: membershippb::ClusterMemberAttrSetRequest,
) -> Result<(), StoreError> {
    let attributes = request.member_attributes.unwrap_or_default();
    if let Some(mut member) = members::get(store.view(), request.member_id)? {
        (member.name, member.client_urls) = (attributes.name, attributes.client_urls);
        members::put(store, &member)?;
    }
    Ok(())
}
