//! Client calls: sent, served, answered, given up, and repeated at another member.
//!
//! The checker treats each attempt as a separate request. If a client gets no answer in time, or its connection
//! breaks, it does not know whether the request was executed.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use trilith_member::core::Handle;
use trilith_member::service;
use trilith_member::service::cluster::Peers;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::alarm_request::AlarmAction;
use trilith_rpc::response::{Body, Response};
use trilith_rpc::status::{self, Code, Status};

use super::PlayEvent;
use super::locks::{self, Lock, LockStep};
use crate::checker::{Answer, Outcome, Request, without_headers};
use crate::member::{PendingCall, decode, peer_urls};
use crate::script::Op;
use crate::world::{Answered, Event, World};

/// The member is down, so the request was not executed.
const CONNECTION_REFUSED: Status = Status::new(Code::Unavailable, "sim: connection refused");
/// The connection broke. The request may have been executed.
const CONNECTION_LOST: Status = Status::new(Code::Unavailable, "sim: connection lost");

/// The request of a call.
#[derive(Debug, Clone)]
pub(super) enum CallKind {
    Keys(usize, Request),
    Compact {
        revision: i64,
        physical: bool,
    },
    Defragment,
    MoveLeader(u64),
    Grant {
        id: i64,
        ttl: i64,
    },
    Renew(i64),
    Revoke(i64),
    TimeToLive(i64),
    Add {
        number: u64,
        is_learner: bool,
    },
    Remove(u64),
    Promote(u64),
    /// Disarms the CORRUPT alarm of a member.
    Disarm(u64),
    /// A request about a lock or an election, with the lease that it uses.
    Lock(Lock, i64, LockStep),
}

#[derive(Debug)]
struct Call {
    kind: CallKind,
    /// The action to repeat if the call fails, and how many more times.
    retry: Option<(Op, u32)>,
    member: u64,
    /// When the call began, and the sum of all clock jumps before that.
    started_at: (Duration, Duration),
    delivered: bool,
}

/// All calls of a run.
#[derive(Debug, Default)]
pub(super) struct Calls {
    all: Vec<Call>,
    open: BTreeSet<usize>,
    /// The last lease id that a client chose.
    leases: i64,
    lease_clients: std::collections::BTreeMap<i64, LeaseClient>,
}

/// A client that keeps a lease alive.
#[derive(Debug, Clone)]
struct LeaseClient {
    ttl: i64,
    renewals: u32,
    revoked: bool,
    /// The lock or election that the lease is for.
    lock: Option<Lock>,
    /// What the client holds with the lease: its key, and the revision that created the key.
    lock_key: Option<(Bytes, i64)>,
}

impl Calls {
    /// Notes what a client holds with a lease, if the client still exists.
    fn record_lock(&mut self, lease: i64, key: Bytes, revision: i64) {
        if let Some(client) = self.lease_clients.get_mut(&lease) {
            client.lock_key = Some((key, revision));
        }
    }

    pub(super) fn is_open(&self, call: usize) -> bool {
        self.open.contains(&call)
    }
}

/// Tells the cluster service which members are connected.
#[derive(Debug)]
pub(crate) struct Connected(pub(crate) Vec<u64>);

impl Peers for Connected {
    fn active_since(&self, id: u64) -> Option<Duration> {
        self.0.contains(&id).then_some(Duration::from_secs(60))
    }

    fn promote(&self, _: Vec<String>, _: u64, _: Option<String>) -> service::cluster::Promoting {
        Box::pin(async { None })
    }
}

impl World {
    /// Performs a client's action. If it fails, it is repeated at most `retries` times.
    pub(super) fn perform(&mut self, op: Op, retries: u32) {
        let any = self.play.random.draw();
        self.perform_at(self.nth(any), op, retries);
    }

    fn perform_at(&mut self, member: u64, op: Op, retries: u32) {
        let kind = match op {
            Op::GetEverywhere { key } => {
                for member in self.members.keys().copied().collect::<Vec<_>>() {
                    self.perform_at(member, Op::Get { key, serializable: false }, 0);
                }
                return;
            }
            Op::Watch { from, to, back } => return self.new_watcher(from, to, back),
            Op::Unwatch { nth } => return self.break_watcher(nth),
            Op::Snapshot { after } => return self.begin_backup(member, after),
            Op::Remove { nth } => return self.request_removal(nth),
            Op::Compact { back, physical } => CallKind::Compact {
                revision: (self.checker.requests.seen_revision() - back).max(1),
                physical,
            },
            Op::Defragment => CallKind::Defragment,
            Op::MoveLeader { to } => CallKind::MoveLeader(self.members[&self.nth(to)].id),
            Op::Lease { ttl, renewals, revoked, lock } => {
                self.play.calls.leases += 1;
                let id = self.play.calls.leases;
                self.play.calls.lease_clients.insert(
                    id,
                    LeaseClient { ttl, renewals, revoked, lock: lock.map(Lock::of), lock_key: None },
                );
                self.checker.leases.requested(id, ttl);
                CallKind::Grant { id, ttl }
            }
            _ => {
                let leases = self.checker.leases.alive();
                let lease = leases.last().copied().unwrap_or_default();
                let Some(request) = super::requests::request(&self.checker, &op, lease) else { return };
                let number = self.checker.requests.register(request.clone());
                CallKind::Keys(number, request)
            }
        };
        self.call(member, kind, Some((op, retries)));
    }

    /// Sends a call to a member.
    pub(super) fn call(&mut self, member: u64, kind: CallKind, retry: Option<(Op, u32)>) -> usize {
        let number = self.play.calls.all.len();
        let started_at = (self.now, self.checker.leases.jumps());
        self.play.calls.all.push(Call { kind, retry, member, started_at, delivered: false });
        self.play.calls.open.insert(number);
        let random = &mut self.play.random;
        // The client's timeout is independent of the server's.
        let timeout = random.time(Duration::from_millis(300), Duration::from_secs(12));
        let latency = Duration::from_micros(50 + random.below(400));
        self.schedule(self.now + latency, Event::Play(PlayEvent::Deliver(number)));
        self.schedule(self.now + timeout, Event::Play(PlayEvent::Timeout(number)));
        number
    }

    /// Delivers a call, if its member is up.
    pub(super) fn deliver_call(&mut self, number: usize) {
        let Some(call) =
            self.play.calls.all.get_mut(number).filter(|_| self.play.calls.open.contains(&number))
        else {
            return;
        };
        let connected = self.members.values().filter(|member| member.process.is_some());
        let connected = Connected(connected.map(|member| member.id).collect());
        let Some(process) = self.members.get_mut(&call.member).and_then(|member| member.process.as_mut())
        else {
            return self.send_response(number, Err(CONNECTION_REFUSED));
        };
        call.delivered = true;
        process.calls.push((number, serve(&process.handle, &call.kind, connected)));
        let member = call.member;
        self.wake(member);
    }

    fn send_response(&mut self, number: usize, answer: Result<Response, Status>) {
        let latency = Duration::from_micros(50 + self.play.random.below(400));
        self.schedule(self.now + latency, Event::Play(PlayEvent::Respond(number, Box::new(answer))));
    }

    /// Sends the answer of a member to the client. It may get lost.
    pub(crate) fn answered(&mut self, _: u64, (number, answer): Answered) {
        let is_lost = !self.play.is_healed && self.play.random.one_in(200);
        self.send_response(number, if is_lost { Err(CONNECTION_LOST) } else { answer });
    }

    /// Breaks the connections of all calls that a member was serving.
    pub(super) fn break_calls(&mut self, member: u64) {
        let calls = &self.play.calls;
        let broken = |number: &&usize| calls.all[**number].member == member && calls.all[**number].delivered;
        let broken: Vec<usize> = calls.open.iter().filter(broken).copied().collect();
        for number in broken {
            self.send_response(number, Err(CONNECTION_LOST));
        }
    }

    /// Ends a call at the client's timeout, and closes its connection.
    pub(super) fn time_out(&mut self, number: usize) {
        if !self.play.calls.is_open(number) {
            return;
        }
        let member = self.play.calls.all[number].member;
        if let Some(process) = self.members.get_mut(&member).and_then(|member| member.process.as_mut()) {
            process.calls.retain(|(call, _)| *call != number);
        }
        self.receive(number, Err(CONNECTION_LOST));
    }

    /// Delivers an answer to the client.
    pub(super) fn receive(&mut self, number: usize, answer: Result<Response, Status>) {
        if !self.play.calls.open.remove(&number) {
            return;
        }
        let call = &mut self.play.calls.all[number];
        let (started_at, retry, member) = (call.started_at, call.retry.take(), call.member);
        let kind = std::mem::replace(&mut call.kind, CallKind::Defragment);
        self.trace.number(&[30, number as u64, u64::from(answer.is_ok())]);
        if let CallKind::Grant { id, .. } | CallKind::Renew(id) = &kind {
            self.checker.leases.touched(*id, self.now);
        }
        match answer {
            Ok(reply) => self.succeeded(member, kind, started_at, &reply),
            Err(status) => {
                // Calls about locks and elections fail in many ways, and none of them proves anything.
                let is_lock_call = matches!(kind, CallKind::Lock(..));
                let outcome = if is_lock_call { Outcome::Unknown } else { self.outcome(member, &status) };
                if self.trace.verbose() {
                    self.trace.event(self.now, &[], format_args!("call {number} to m{member}: {status}"));
                }
                self.failed(kind, outcome, retry);
            }
        }
    }

    /// Derives from an error whether the request was executed.
    fn outcome(&self, member: u64, error: &Status) -> Outcome {
        use status::*;
        const INDETERMINATE: [Status; 9] = [
            CONNECTION_LOST,
            TIMEOUT,
            TIMEOUT_LEADER_FAIL,
            TIMEOUT_CONNECTION_LOST,
            TIMEOUT_LEADER_TRANSFER,
            STOPPED,
            LEADER_CHANGED,
            NO_LEADER,
            NO_SPACE,
        ];
        const REFUSED: [Status; 19] = [
            CONNECTION_REFUSED,
            // The request never reached the log.
            DEADLINE_EXCEEDED,
            COMPACTED,
            FUTURE_REV,
            LEASE_NOT_FOUND,
            LEASE_EXIST,
            PROPOSAL_DROPPED,
            TOO_MANY_REQUESTS,
            NOT_SUPPORTED_FOR_LEARNER,
            CORRUPT,
            NOT_LEADER,
            BAD_LEADER_TRANSFEREE,
            UNHEALTHY,
            MEMBER_NOT_ENOUGH_STARTED,
            MEMBER_NOT_FOUND,
            MEMBER_NOT_LEARNER,
            LEARNER_NOT_READY,
            TOO_MANY_LEARNERS,
            MEMBER_EXIST,
        ];
        if REFUSED.contains(error) {
            return Outcome::Refused;
        }
        let damaged = self.members.get(&member).is_none_or(|member| member.damaged);
        assert!(
            INDETERMINATE.contains(error) || damaged,
            "member {member} returned an unexpected error: {error:?}"
        );
        Outcome::Unknown
    }

    fn failed(&mut self, kind: CallKind, outcome: Outcome, retry: Option<(Op, u32)>) {
        match kind {
            CallKind::Keys(request, _) => self.checker.requests.fail(request, outcome),
            // The client does not use a lease if it does not know whether it was granted.
            CallKind::Grant { id, .. } => return self.checker.leases.abandoned(id),
            CallKind::Renew(id) => {
                let retry_at = self.now + Duration::from_millis(100);
                return self.schedule(retry_at, Event::Play(PlayEvent::MaintainLease(id)));
            }
            _ => {}
        }
        if let Some((op, remaining)) = retry.filter(|(_, remaining)| *remaining > 0) {
            self.perform(op, remaining - 1);
        }
    }

    fn succeeded(&mut self, member: u64, kind: CallKind, started_at: (Duration, Duration), reply: &Response) {
        match kind {
            CallKind::Keys(number, request) => {
                let (answer, header) = split_header(&request, reply);
                self.checker.requests.answer(&self.checker.history, number, header.revision, &answer);
            }
            CallKind::Grant { id, .. } => {
                let granted: pb::LeaseGrantResponse = decode(reply);
                self.play.counts.leases_granted += 1;
                self.checker.leases.promised(id, started_at, granted.ttl);
                self.schedule_renewal(id);
                let lock = self.play.calls.lease_clients.get(&id).and_then(|client| client.lock);
                if let Some(lock) = lock {
                    self.call(member, CallKind::Lock(lock, id, LockStep::Acquire), None);
                }
            }
            CallKind::Renew(id) => {
                let renewed: pb::LeaseKeepAliveResponse = decode(reply);
                if renewed.ttl > 0 {
                    self.checker.leases.promised(id, started_at, renewed.ttl);
                    self.schedule_renewal(id);
                } else {
                    assert!(self.checker.leases.has_ended(id), "lease {id} exists, but was not renewed");
                }
            }
            CallKind::TimeToLive(id) => {
                let remaining: pb::LeaseTimeToLiveResponse = decode(reply);
                assert!(
                    remaining.ttl >= 0 || self.checker.leases.has_ended(id),
                    "lease {id} exists, but was not found"
                );
            }
            CallKind::Compact { .. }
            | CallKind::Defragment
            | CallKind::MoveLeader(_)
            | CallKind::Revoke(_)
            | CallKind::Add { .. }
            | CallKind::Remove(_)
            | CallKind::Promote(_)
            | CallKind::Disarm(_)
            | CallKind::Lock(_, _, LockStep::Release(..)) => {}
            CallKind::Lock(lock, lease, LockStep::Acquire) => {
                if let Some((key, revision)) = self.lock_acquired(lock, lease, reply) {
                    self.play.calls.record_lock(lease, key, revision);
                }
            }
        }
    }

    fn schedule_renewal(&mut self, id: i64) {
        let Some(client) = self.play.calls.lease_clients.get(&id) else { return };
        let pause = Duration::from_secs(client.ttl as u64) / 3;
        self.schedule(self.now + pause, Event::Play(PlayEvent::MaintainLease(id)));
    }

    /// Renews a lease, revokes it, or lets it expire.
    pub(super) fn maintain_lease(&mut self, id: i64) {
        let random = self.play.random.draw();
        let member = self.nth(random);
        let Some(client) = self.play.calls.lease_clients.get_mut(&id) else { return };
        if client.renewals > 0 {
            client.renewals -= 1;
            self.call(member, CallKind::Renew(id), None);
            if random.is_multiple_of(5) {
                self.call(member, CallKind::TimeToLive(id), None);
            }
        } else if let (Some(lock), Some((key, revision))) = (client.lock, client.lock_key.take()) {
            self.play.calls.lease_clients.remove(&id);
            self.lock_released(lock, id);
            self.call(member, CallKind::Lock(lock, id, LockStep::Release(key, revision)), None);
        } else if client.revoked {
            self.checker.leases.abandoned(id);
            self.play.calls.lease_clients.remove(&id);
            self.call(member, CallKind::Revoke(id), None);
        }
    }

    /// Stops all renewals of leases.
    pub(crate) fn stop_lease_renewals(&mut self) {
        self.play.calls.lease_clients.clear();
    }

    /// Sends a put to each member.
    pub(crate) fn put_on_each_member(&mut self) {
        for member in self.members.keys().copied().collect::<Vec<_>>() {
            let op = Op::Put { key: 0, size: 1, leased: false, prev_kv: true };
            let request = super::requests::request(&self.checker, &op, 0).expect("a put is a request");
            let number = self.checker.requests.register(request.clone());
            self.call(member, CallKind::Keys(number, request), None);
        }
    }

    /// The number of calls without an answer.
    pub(crate) fn open_calls(&self) -> usize {
        self.play.calls.open.len()
    }
}

fn serve(handle: &Handle, kind: &CallKind, connected: Connected) -> PendingCall {
    let handle = handle.clone();
    match kind.clone() {
        CallKind::Keys(_, Request::Put(put)) => Box::pin(service::kv::put(&handle, put)),
        CallKind::Keys(_, Request::Delete(delete)) => {
            let deleted = service::kv::delete_range(&handle, delete);
            Box::pin(async move { deleted.await.and_then(Body::into_whole) })
        }
        CallKind::Keys(_, Request::Range(range)) => {
            Box::pin(async move { service::kv::range(&handle, range).await.and_then(Body::into_whole) })
        }
        CallKind::Keys(_, Request::Txn(txn)) => {
            Box::pin(async move { service::kv::txn(&handle, txn).await.and_then(Body::into_whole) })
        }
        CallKind::Compact { revision, physical } => {
            Box::pin(service::kv::compact(&handle, pb::CompactionRequest { revision, physical }))
        }
        CallKind::Defragment => {
            Box::pin(async move { service::maintenance::defragment(&handle, pb::DefragmentRequest {}).await })
        }
        CallKind::MoveLeader(target_id) => Box::pin(async move {
            service::maintenance::move_leader(&handle, pb::MoveLeaderRequest { target_id }).await
        }),
        CallKind::Grant { id, ttl } => {
            Box::pin(async move { service::lease::grant(&handle, pb::LeaseGrantRequest { id, ttl }).await })
        }
        CallKind::Renew(id) => {
            Box::pin(
                async move { service::lease::keep_alive(&handle, pb::LeaseKeepAliveRequest { id }).await },
            )
        }
        CallKind::Revoke(id) => {
            Box::pin(async move { service::lease::revoke(&handle, pb::LeaseRevokeRequest { id }).await })
        }
        CallKind::TimeToLive(id) => Box::pin(async move {
            service::lease::time_to_live(&handle, pb::LeaseTimeToLiveRequest { id, keys: true })
                .await?
                .into_whole()
        }),
        CallKind::Add { number, is_learner } => Box::pin(async move {
            let request = pb::MemberAddRequest { peer_ur_ls: peer_urls(number), is_learner };
            service::cluster::member_add(&handle, &connected, request).await
        }),
        CallKind::Remove(id) => Box::pin(async move {
            service::cluster::member_remove(&handle, &connected, pb::MemberRemoveRequest { id }).await
        }),
        CallKind::Promote(id) => Box::pin(async move {
            service::cluster::promote_here(&handle, id).await.map(|_| Response::of(&pb::EmptyResponse {}))
        }),
        CallKind::Lock(lock, lease, step) => locks::serve(handle, lock, lease, step),
        CallKind::Disarm(member_id) => Box::pin(async move {
            let (action, alarm) = (AlarmAction::Deactivate as i32, pb::AlarmType::Corrupt as i32);
            service::maintenance::alarm(&handle, pb::AlarmRequest { action, member_id, alarm }).await
        }),
    }
}

/// Splits an answer into its content and its header.
fn split_header(request: &Request, reply: &Response) -> (Answer, pb::ResponseHeader) {
    let (answer, header) = match request {
        Request::Put(_) => {
            let mut put: pb::PutResponse = decode(reply);
            let header = put.header.take();
            (Answer::Put(put), header)
        }
        Request::Range(_) => {
            let mut range: pb::RangeResponse = decode(reply);
            let header = range.header.take();
            (Answer::Range(range), header)
        }
        Request::Delete(_) => {
            let mut delete: pb::DeleteRangeResponse = decode(reply);
            let header = delete.header.take();
            (Answer::Delete(delete), header)
        }
        Request::Txn(_) => {
            let mut txn: pb::TxnResponse = decode(reply);
            let header = txn.header.take();
            (Answer::Txn(without_headers(txn)), header)
        }
    };
    (answer, header.expect("these answers have a header"))
}
