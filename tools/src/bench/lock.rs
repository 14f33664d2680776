//! The locks of `stm --stm-locker`. Unlike `etcdctl lock`, they repeat no request: the report counts each failure.

use bytes::Bytes;
use tonic::Status;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use trilith_proto::etcdserverpb::request_op::Request;
use trilith_proto::etcdserverpb::response_op::Response;
use trilith_proto::v3lockpb::{LockRequest, UnlockRequest};

use super::kv::txn;
use super::watch::Watches;
use crate::client::Client;
use crate::key_range::prefix_range;

const NAME: &str = "stmlock";

/// The side that implements the lock.
#[derive(Clone, Copy)]
pub(super) enum Locker {
    Client,
    Server,
}

impl Locker {
    /// Runs `work` under the lock.
    pub(super) async fn hold(
        self,
        client: &Client,
        lease: i64,
        work: impl Future<Output = Result<(), Status>>,
    ) -> Result<(), Status> {
        let key = Bytes::from(format!("{NAME}/{lease:x}"));
        let locked = match self {
            Locker::Client => acquire(client, key.clone(), lease).await,
            Locker::Server => client.lock().lock(LockRequest { name: NAME.into(), lease }).await.map(drop),
        };
        let outcome = if locked.is_ok() { work.await } else { locked };
        // A failed attempt may also have left the key, which would block the other clients.
        let released = match self {
            Locker::Client => {
                client.kv().delete_range(pb::DeleteRangeRequest { key, ..Default::default() }).await.map(drop)
            }
            Locker::Server => client.lock().unlock(UnlockRequest { key }).await.map(drop),
        };
        outcome.and(released)
    }
}

/// The key that an operation of a transaction has read first.
pub(super) fn first_key(answer: &pb::ResponseOp) -> Option<&trilith_proto::mvccpb::KeyValue> {
    match &answer.response {
        Some(Response::ResponseRange(range)) => range.kvs.first(),
        _ => None,
    }
}

async fn acquire(client: &Client, own: Bytes, lease: i64) -> Result<(), Status> {
    let (key, range_end) = prefix_range(format!("{NAME}/").into());
    let mut queue = pb::RangeRequest { key, range_end, limit: 1, ..Default::default() };
    queue.set_sort_target(SortTarget::Create);
    queue.set_sort_order(SortOrder::Ascend);

    let put =
        Request::RequestPut(pb::PutRequest { key: own.clone(), lease, prev_kv: true, ..Default::default() });
    let answer = client.kv().txn(txn([put, Request::RequestRange(queue.clone())])).await?.into_inner();
    if answer.responses.last().and_then(first_key).is_some_and(|owner| owner.key == own) {
        return Ok(());
    }

    // After a failed release, the key keeps its earlier place in the queue.
    let created = match answer.responses.first().and_then(|put| put.response.as_ref()) {
        Some(Response::ResponsePut(pb::PutResponse { prev_kv: Some(old), .. })) => old.create_revision,
        _ => answer.header.unwrap_or_default().revision,
    };

    // Waits for the next older key to change, until no older key is left.
    queue.set_sort_order(SortOrder::Descend);
    queue.max_create_revision = created - 1;
    loop {
        let mut older = client.kv().range(queue.clone()).await?.into_inner();
        let Some(predecessor) = older.kvs.pop() else { break };
        let start_revision = older.header.unwrap_or_default().revision + 1;
        let mut watches = Watches::new(client.clone());
        watches
            .create(pb::WatchCreateRequest { key: predecessor.key, start_revision, ..Default::default() })
            .await?;
        watches.next().await?;
    }

    // The lease may have expired during the wait, which deletes the key.
    let found = client.kv().range(pb::RangeRequest { key: own, ..Default::default() }).await?.into_inner();
    if found.kvs.is_empty() { Err(Status::aborted("mutex: session is expired")) } else { Ok(()) }
}
