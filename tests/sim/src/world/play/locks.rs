//! Locks and elections: no two clients may hold the same one.
//!
//! Each client has a lease, which it keeps alive for a while. It holds a lock until it releases the lock or its lease
//! ends. Until then, no other client may be told that it holds the lock.

use std::collections::BTreeMap;

use bytes::Bytes;
use trilith_member::core::Handle;
use trilith_member::service;
use trilith_proto::{v3electionpb as election, v3lockpb as lock};
use trilith_rpc::response::Response;

use crate::member::{PendingCall, decode};
use crate::world::World;

/// A lock or an election.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Lock {
    pub(super) name: u64,
    pub(super) is_election: bool,
}

/// The request of a client.
#[derive(Debug, Clone)]
pub(super) enum LockStep {
    Acquire,
    /// Releases the key, which was created at this revision.
    Release(Bytes, i64),
}

/// The lease of each current holder.
#[derive(Debug, Default)]
pub(super) struct Holders(BTreeMap<Lock, i64>);

impl Lock {
    pub(super) fn of(number: u64) -> Lock {
        Lock { name: number / 2, is_election: !number.is_multiple_of(2) }
    }

    /// The name sorts before the keys of all other requests.
    fn name(self) -> Bytes {
        format!("{}{}", if self.is_election { "election" } else { "a-lock" }, self.name).into()
    }
}

/// Serves a request about a lock or an election.
pub(super) fn serve(handle: Handle, lock: Lock, lease: i64, step: LockStep) -> PendingCall {
    let name = lock.name();
    match (step, lock.is_election) {
        (LockStep::Acquire, false) => {
            Box::pin(async move { service::lock::lock(&handle, lock::LockRequest { name, lease }).await })
        }
        (LockStep::Acquire, true) => Box::pin(async move {
            let value = Bytes::from_static(b"candidate");
            service::election::campaign(&handle, election::CampaignRequest { name, lease, value }).await
        }),
        (LockStep::Release(key, _), false) => {
            Box::pin(async move { service::lock::unlock(&handle, lock::UnlockRequest { key }).await })
        }
        (LockStep::Release(key, rev), true) => Box::pin(async move {
            let leader = Some(election::LeaderKey { name, key, rev, lease });
            service::election::resign(&handle, election::ResignRequest { leader }).await
        }),
    }
}

impl World {
    /// Records that a client holds a lock or leads an election. Panics if another client still does.
    ///
    /// Returns the holder's key and the revision that created it, unless the lease has ended.
    pub(super) fn lock_acquired(&mut self, lock: Lock, lease: i64, reply: &Response) -> Option<(Bytes, i64)> {
        let (key, revision) = if lock.is_election {
            let leader = decode::<election::CampaignResponse>(reply).leader.unwrap_or_default();
            (leader.key, leader.rev)
        } else {
            (decode::<lock::LockResponse>(reply).key, 0)
        };

        // The response was delayed, and the lease has ended since.
        if self.checker.leases.has_ended(lease) {
            return None;
        }

        self.play.counts.locks_acquired += 1;
        let previous = self.play.holders.0.insert(lock, lease);
        let was_free =
            previous.is_none_or(|previous| previous == lease || self.checker.leases.has_ended(previous));
        assert!(was_free, "{lock:?} was granted to lease {lease} while lease {previous:?} holds it");
        Some((key, revision))
    }

    /// Records that a client is about to release a lock, or to resign from an election.
    pub(super) fn lock_released(&mut self, lock: Lock, lease: i64) {
        if self.play.holders.0.get(&lock) == Some(&lease) {
            self.play.holders.0.remove(&lock);
        }
    }
}
