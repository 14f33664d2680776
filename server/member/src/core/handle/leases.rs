//! Lease calls that bypass the log: renewals, and queries of the remaining TTL.
//!
//! Only the leader can serve them. Other members forward them, and retry until the request times out.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use trilith_engine::View;
use trilith_proto::etcdserverpb::{LeaseCheckpoint, LeaseCheckpointRequest};
use trilith_rpc::blocking;
use trilith_rpc::lasting::LeaseOwner;
use trilith_rpc::status::{self, Code, Status};
use trilith_state::apply::command::Command;
use trilith_state::lease::Renewal;

use super::Handle;
use crate::core::leases::{LeaseCall, LeaseTtl, Witness};
use crate::responses::respond;

impl Handle {
    /// A positive id for a lease whose client did not choose one.
    pub fn new_lease_id(&self) -> i64 {
        loop {
            let id = (self.shared.next_request_id() & (u64::MAX >> 1)) as i64;
            if id != 0 {
                return id;
            }
        }
    }

    /// The granted and the remaining TTL of a lease, in seconds.
    pub fn lease_ttl(&self, lease: i64) -> Option<(i64, i64)> {
        // The core's time stands still between steps, but even right after a grant the first second has begun.
        self.shared.lessor().ttl(lease, self.now() + Duration::from_nanos(1))
    }

    pub(crate) fn has_room_for_lease(&self) -> bool {
        self.shared.charge_leases()
    }

    pub(crate) fn set_lease_owner(&self, lease: i64, owner: LeaseOwner) {
        self.shared.lessor().set_owner(lease, owner);
    }

    /// The number of leases.
    pub fn lease_count(&self) -> usize {
        self.shared.lessor().count()
    }

    /// The core's time when this member applied the grant of a lease; zero for a lease from the store.
    pub fn lease_granted_at(&self, lease: i64) -> Option<Duration> {
        self.shared.lessor().granted_at(lease)
    }

    /// The ids of all leases, in order of expiry.
    pub fn leases(&self) -> Vec<i64> {
        self.shared.lessor().ids()
    }

    fn is_primary(&self) -> bool {
        self.shared.lessor().is_primary()
    }

    /// Renews a lease on the leader. Returns its TTL, or 0 if it does not exist. Fails with NOT_PRIMARY on other
    /// members.
    pub async fn keep_alive_local(&self, lease: i64) -> Result<i64, Status> {
        self.keep_alive_witnessed(lease, None).await
    }

    /// This member as the witness of renewals that have begun before this call. None without the fast quorum.
    pub fn witness(&self) -> Option<Witness> {
        // A step publishes its term before its votes are sent.
        let status = self.status();
        let witness = Witness { member: status.member_id, term: status.term };
        self.shared.fast_quorum.load(Ordering::Relaxed).then_some(witness)
    }

    /// Like [`Handle::keep_alive_local`], for a renewal that a follower has forwarded with its [`Handle::witness`].
    pub async fn keep_alive_witnessed(&self, lease: i64, witness: Option<Witness>) -> Result<i64, Status> {
        if !self.is_primary() {
            return Err(status::NOT_PRIMARY);
        }

        // The TTL counts from the core's last step, which is long ago after a pause. A local read would cause none.
        if self.shared.reads_are_local() {
            self.query_node(|_| ()).await?;
        }
        // Confirm leadership: a paused leader may have been replaced, and its successor would not honour the renewal.
        match self.read_point_of_lease(lease, witness).await {
            Err(error) if error == status::LEADER_CHANGED => return Err(status::NOT_PRIMARY),
            result => result?,
        }

        blocking::failpoint(self.runtime(), "beforeCheckpointInLeaseRenew").await;
        if self.shared.lessor().is_checkpointed(lease, self.now()) {
            // Clear the checkpoint first, or a new leader would restore the shorter TTL.
            let checkpoints = vec![LeaseCheckpoint { id: lease, remaining_ttl: 0 }];
            self.propose(&Command::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints })).await?;
        }

        for last_try in [false, true] {
            let renewal = self.shared.lessor().renew(lease, self.now())?;
            match renewal {
                Renewal::Renewed(ttl) => {
                    self.metrics().leases_renewed.inc();
                    return Ok(ttl);
                }
                // The sender is dropped only when this member stops leading.
                Renewal::Expired(revoked) => {
                    return revoked.await.map(|()| 0).map_err(|_| status::NOT_PRIMARY);
                }
                Renewal::Missing if last_try => break,
                // Its grant may be committed and not applied here yet.
                Renewal::Missing => self.read_point().await?,
            }
        }
        Ok(0)
    }

    /// The remaining TTL of a lease on the leader, or None if it does not exist. Fails with NOT_PRIMARY on other
    /// members.
    pub async fn time_to_live_local(&self, id: i64, keys: bool) -> Result<Option<LeaseTtl>, Status> {
        if !self.is_primary() {
            return Err(status::NOT_PRIMARY);
        }

        self.read_point().await?;
        let Some((granted_ttl, ttl)) = self.lease_ttl(id) else { return Ok(None) };
        // Only the primary knows the remaining TTL, and this member may have lost that role while it waited.
        if !self.is_primary() {
            return Err(status::LEADER_CHANGED);
        }

        let keys = match keys {
            true => {
                let root = self.root();
                blocking::read(self.runtime(), move || keys_for_peer(root.view().scanning(), id)).await?
            }
            false => Vec::new(),
        };
        Ok(Some(LeaseTtl { header: None, id, ttl, granted_ttl, keys }))
    }

    /// Like [`Handle::keep_alive_local`], but forwards the call to the leader if necessary.
    pub async fn keep_alive(&self, lease: i64) -> Result<i64, Status> {
        self.call_leader(|| self.keep_alive_local(lease), |answer| LeaseCall::Renew { id: lease, answer })
            .await
    }

    /// Like [`Handle::time_to_live_local`], but forwards the call to the leader if necessary.
    pub async fn time_to_live(&self, id: i64, keys: bool) -> Result<Option<LeaseTtl>, Status> {
        let local = async || {
            if self.is_primary() {
                blocking::failpoint(self.runtime(), "beforeLookupWhenLeaseTimeToLive").await;
            }
            self.time_to_live_local(id, keys).await
        };
        self.call_leader(local, |answer| LeaseCall::TimeToLive { id, keys, answer }).await
    }

    /// Serves a call locally if this member leads, and forwards it otherwise. Retries until the request times out.
    async fn call_leader<T, F: Future<Output = Result<T, Status>>>(
        &self,
        local: impl Fn() -> F,
        forwarded: impl Fn(oneshot::Sender<Result<T, Status>>) -> LeaseCall,
    ) -> Result<T, Status> {
        let started = self.now();
        let mut deadline = None;
        loop {
            match local().await {
                Err(error) if error == status::NOT_PRIMARY => {}
                response => return response,
            }

            let (responder, response) = oneshot::channel();
            self.shared.inbox.push(|input| input.lease_calls.push(forwarded(responder)))?;
            if let Ok(result) = response.await {
                return result;
            }

            // A call that arrives during a pause sees the time before it. Later pauses do not extend its timeout.
            let deadline =
                *deadline.get_or_insert(started.max(self.shared.resumed_at()) + self.request_timeout());
            if self.now() >= deadline {
                let leaderless = self.status().leader == 0;
                return Err(if leaderless { status::NO_LEADER } else { status::TIMEOUT });
            }
        }
    }
}

/// The keys of a lease, for an etcd follower. They are sent in one piece, so they must fit into memory.
fn keys_for_peer(view: View<'_>, lease: i64) -> Result<Vec<Bytes>, Status> {
    const TOO_MANY: Status = Status::new(
        Code::ResourceExhausted,
        "the keys of this lease do not fit into the leader's memory; send the request to the leader",
    );
    let bytes_max = 2 * view.scratch_bytes();
    let keys_max = bytes_max / size_of::<Bytes>();
    let keys = view.lease_keys_from(lease, b"", keys_max, bytes_max)?;
    let fits = keys.len() < keys_max && keys.iter().map(Bytes::len).sum::<usize>() < bytes_max;
    if fits { Ok(keys) } else { Err(TOO_MANY) }
}

impl LeaseCall {
    /// Serves a forwarded call directly from the leader's handle, for a driver that has all members in one
    /// process.
    pub async fn answer_from(self, leader: Handle) {
        self.answer_witnessed(leader, None).await;
    }

    /// Like [`LeaseCall::answer_from`], with the follower's [`Handle::witness`].
    pub async fn answer_witnessed(self, leader: Handle, witness: Option<Witness>) {
        match self {
            LeaseCall::Renew { id, answer } => {
                respond_if_primary(answer, leader.keep_alive_witnessed(id, witness).await)
            }
            LeaseCall::TimeToLive { id, keys, answer } => {
                respond_if_primary(answer, leader.time_to_live_local(id, keys).await)
            }
        }
    }
}

/// Drops the responder if the call reached a member that no longer leads. The caller then retries.
fn respond_if_primary<T>(responder: oneshot::Sender<Result<T, Status>>, result: Result<T, Status>) {
    if !matches!(&result, Err(error) if *error == status::NOT_PRIMARY) {
        respond(responder, result);
    }
}
