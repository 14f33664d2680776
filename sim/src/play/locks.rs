//! Locks and elections: no two clients may hold the same one.
//!
//! Each client has a lease, which it keeps alive for a while. It holds a lock until it releases the lock or its lease
//! ends. Until then, no other client may be told that it holds the lock.

use std::collections::BTreeMap;

use bytes::Bytes;
use trilith_member::core::Handle;
use trilith_member::reply::Reply;
use trilith_member::service;
use trilith_proto::{v3electionpb as election, v3lockpb as lock};

use super::calls::{Want, decode};
use crate::member::Answering;
use crate::world::World;

/// A lock or an election.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Contest {
    pub(super) name: u64,
    pub(super) is_election: bool,
}

/// The request of a client.
#[derive(Debug, Clone)]
pub(super) enum Move {
    Enter,
    /// Releases the key, which was created at this revision.
    Leave(Bytes, i64),
}

/// The lease of each current holder.
#[derive(Debug, Default)]
pub(super) struct Holders(BTreeMap<Contest, i64>);

impl Contest {
    pub(super) fn of(number: u64) -> Contest {
        Contest { name: number / 2, is_election: !number.is_multiple_of(2) }
    }

    /// The name sorts before the keys of all other requests.
    fn name(self) -> Bytes {
        format!("{}{}", if self.is_election { "election" } else { "a-lock" }, self.name).into()
    }
}

/// Serves a request about a lock or an election.
pub(super) fn serve(handle: Handle, contest: Contest, lease: i64, step: Move) -> Answering {
    let name = contest.name();
    match (step, contest.is_election) {
        (Move::Enter, false) => {
            Box::pin(async move { service::lock::lock(&handle, lock::LockRequest { name, lease }).await })
        }
        (Move::Enter, true) => Box::pin(async move {
            let value = Bytes::from_static(b"candidate");
            service::election::campaign(&handle, election::CampaignRequest { name, lease, value }).await
        }),
        (Move::Leave(key, _), false) => {
            Box::pin(async move { service::lock::unlock(&handle, lock::UnlockRequest { key }).await })
        }
        (Move::Leave(key, rev), true) => Box::pin(async move {
            let leader = Some(election::LeaderKey { name, key, rev, lease });
            service::election::resign(&handle, election::ResignRequest { leader }).await
        }),
    }
}

impl World {
    /// Handles the news that a client holds a lock or leads an election. Panics if another client still does.
    pub(super) fn holds(&mut self, contest: Contest, lease: i64, reply: &Reply) {
        let (key, revision) = if contest.is_election {
            let leader = decode::<election::CampaignResponse>(reply).leader.unwrap_or_default();
            (leader.key, leader.rev)
        } else {
            (decode::<lock::LockResponse>(reply).key, 0)
        };
        // The answer was delayed, and the lease has ended since.
        if self.judge.leases.has_ended(lease) {
            return;
        }
        self.play.counts.held += 1;
        let before = self.play.holders.0.insert(contest, lease);
        let is_over = before.is_none_or(|before| before == lease || self.judge.leases.has_ended(before));
        assert!(is_over, "{contest:?} is given to lease {lease}, and lease {before:?} holds it");
        self.play.calls.remember(lease, key, revision);
    }

    /// Releases a lock, or resigns from an election.
    pub(super) fn leave(&mut self, member: u64, contest: Contest, lease: i64, (key, revision): (Bytes, i64)) {
        if self.play.holders.0.get(&contest) == Some(&lease) {
            self.play.holders.0.remove(&contest);
        }
        self.call(member, Want::Contend(contest, lease, Move::Leave(key, revision)), None);
    }
}
