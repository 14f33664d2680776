//! The owner's side: acquires keys, answers reads and releases keys.
//!
//! Each key has one task, which outlives the read that starts it. The lease is never renewed: its end evicts unused
//! keys and removes the markers that a failure left behind. The next read starts a new session.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use prost::Message;
use tokio::sync::{RwLock, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use trilith_proto::etcdserverpb::request_op::Request;
use trilith_proto::etcdserverpb::response_op::Response;
use trilith_proto::etcdserverpb::{self as pb, RangeRequest, RangeResponse};
use trilith_rpc::status::{self, Code, Status};

use super::marker::{attached_to, changed, created_at, txn};
use crate::grpc::kv::cluster::{Cluster, TXN};
use crate::grpc::namespace::Namespace;
use crate::grpc::upstream::credentials;

/// How long a dead proxy blocks writers; the same as in etcd.
const LEASE_SECONDS: i64 = 60;
/// How long the proxy relies on a lease. The margin covers clock drift.
const SESSION_TIME: Duration = Duration::from_secs(55);
/// How long a released key is not acquired again, so that the writers that revoked it can finish.
const ACQUIRE_BACKOFF: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const KEYS_MAX: usize = 1024;
const KEY_BYTES_MAX: usize = 4 << 10;
const RESPONSE_BYTES_MAX: usize = 64 << 10;

#[derive(Debug)]
pub(in crate::grpc::kv) struct Leasing {
    pub(super) cluster: Cluster,
    pub(super) markers: Namespace,
    /// Shared by the writers that wait for markers. New markers could starve them.
    pub(super) revoking: RwLock<()>,
    session: tokio::sync::Mutex<Option<Session>>,
    /// The keys that have a task; `None` before and after ownership.
    keys: Mutex<HashMap<Bytes, Option<Owned>>>,
}

#[derive(Debug, Clone, Copy)]
struct Session {
    lease: i64,
    end: Instant,
}

#[derive(Debug)]
struct Owned {
    /// An encoded [`RangeResponse`]. A decoded one would pin the connection's buffer.
    response: Bytes,
    until: Instant,
    auth_epoch: u64,
}

impl Leasing {
    pub(in crate::grpc::kv) fn new(cluster: Cluster, markers: Namespace) -> Leasing {
        let (revoking, session, keys) = Default::default();
        Leasing { cluster, markers, revoking, session, keys }
    }

    fn keys(&self) -> MutexGuard<'_, HashMap<Bytes, Option<Owned>>> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Answers a linearizable read of one key, which it acquires if possible. `None` leaves the read to the cluster.
    /// That includes every read with credentials, which only the cluster can check.
    pub(in crate::grpc::kv) async fn read(
        self: &Arc<Self>,
        metadata: &HeaderMap,
        request: &RangeRequest,
    ) -> Option<RangeResponse> {
        let RangeRequest { ref key, limit, keys_only, count_only, .. } = *request;
        let plain = RangeRequest { key: key.clone(), limit, keys_only, count_only, ..Default::default() };
        let leasable = (1..=KEY_BYTES_MAX).contains(&key.len()) && !self.markers.contains(key);
        if *request != plain || !leasable || !credentials(metadata).is_empty() {
            return None;
        }

        if let Some(attempted) = self.start(key) {
            let _ = attempted.await;
        }

        let keys = self.keys();
        let owned = keys.get(key)?.as_ref()?;
        if Instant::now() >= owned.until || owned.auth_epoch != self.cluster.watermark.auth_epoch() {
            return None;
        }

        let mut response = RangeResponse::decode(owned.response.clone()).ok()?;
        if count_only {
            response.kvs.clear();
        } else if keys_only {
            response.kvs.iter_mut().for_each(|pair| pair.value.clear());
        }
        Some(response)
    }

    /// Starts the task of a key that has none. The channel closes after the attempt to acquire the key.
    fn start(self: &Arc<Self>, key: &[u8]) -> Option<oneshot::Receiver<()>> {
        let mut keys = self.keys();
        // `try_write` fails while a writer is revoking markers.
        if keys.contains_key(key) || keys.len() >= KEYS_MAX || self.revoking.try_write().is_err() {
            return None;
        }

        let (leasing, key) = (Arc::clone(self), Bytes::copy_from_slice(key));
        keys.insert(key.clone(), None);

        let (attempt, attempted) = oneshot::channel();
        tokio::task::spawn_local(async move {
            match timeout(SESSION_TIME, leasing.session()).await {
                Ok(Ok(session)) => leasing.own(&key, session, attempt).await,
                _ => drop(attempt),
            }
            sleep(ACQUIRE_BACKOFF).await;
            leasing.keys().remove(&key);
        });
        Some(attempted)
    }

    /// Returns the current session, or grants the lease of a new one.
    async fn session(&self) -> Result<Session, Status> {
        let mut current = self.session.lock().await;
        let now = Instant::now();
        if let Some(session) = current.filter(|session| now < session.end) {
            return Ok(session);
        }

        let grant = pb::LeaseGrantRequest { ttl: LEASE_SECONDS, id: 0 };
        let granted: pb::LeaseGrantResponse =
            self.cluster.upstream.unary("/etcdserverpb.Lease/LeaseGrant", &HeaderMap::new(), &grant).await?;
        Ok(*current.insert(Session { lease: granted.id, end: now + SESSION_TIME }))
    }

    /// Acquires a key, serves it until it is revoked or the session ends, and releases it.
    async fn own(&self, key: &Bytes, session: Session, attempt: oneshot::Sender<()>) {
        let marker = self.markers.key(key);
        let acquired = timeout_at(session.end, self.acquire(key, session)).await;
        drop(attempt);

        // Serve the key until its marker changes. The value is dropped before the marker is deleted.
        let mut is_settled = match acquired {
            Ok(Ok(None)) => return,
            Ok(Err(status)) if status == status::LEASE_NOT_FOUND => {
                self.session.lock().await.take_if(|current| current.lease == session.lease);
                return;
            }
            Ok(Ok(Some(revision))) => {
                let revoked = async {
                    while changed(&self.cluster, &HeaderMap::new(), &marker, revision).await.is_err() {
                        sleep(RETRY_PAUSE).await;
                    }
                };
                let _ = timeout_at(session.end, revoked).await;
                self.keys().insert(key.clone(), None);
                true
            }
            // The marker may exist although the call failed.
            _ => false,
        };

        // Delete the marker, unless another owner has replaced it.
        let delete =
            Request::RequestDeleteRange(pb::DeleteRangeRequest { key: marker.clone(), ..Default::default() });
        let release = txn(vec![attached_to(marker, session.lease)], vec![delete], vec![]);
        let released = async {
            while let Err(status) = self.cluster.call(TXN, &HeaderMap::new(), release.clone()).await {
                is_settled = false;
                if status.code != Code::Unavailable {
                    break;
                }
                sleep(RETRY_PAUSE).await;
            }
        };
        let _ = timeout(SESSION_TIME, released).await;

        // A failed release may still be applied. It must not find a new marker on the same lease.
        if !is_settled {
            sleep_until(session.end).await;
        }
    }

    /// Creates the marker and stores the value. Returns the marker's revision, or `None` if the key has an owner or
    /// a lease: an expiring lease deletes its keys without asking their owners.
    async fn acquire(&self, key: &Bytes, session: Session) -> Result<Option<i64>, Status> {
        let (marker, auth_epoch) = (self.markers.key(key), self.cluster.watermark.auth_epoch());
        let free = vec![created_at(marker.clone(), 0), attached_to(key.clone(), 0)];
        let put =
            Request::RequestPut(pb::PutRequest { key: marker, lease: session.lease, ..Default::default() });
        let get = Request::RequestRange(RangeRequest { key: key.clone(), ..Default::default() });
        let (mut result, revision) =
            self.cluster.call(TXN, &HeaderMap::new(), txn(free, vec![put, get], vec![])).await?;

        let Some(Response::ResponseRange(range)) = result.responses.pop().and_then(|op| op.response) else {
            return Ok(None);
        };
        if range.encoded_len() > RESPONSE_BYTES_MAX {
            return Err(Status::new(Code::ResourceExhausted, "the value is too large to keep"));
        }

        let response = RangeResponse { header: result.header, ..range }.encode_to_vec().into();
        self.keys().insert(key.clone(), Some(Owned { response, until: session.end, auth_epoch }));
        Ok(Some(revision))
    }
}
