//! Requests that go through the core's inbox: proposals, linearizable reads, maintenance, and input from peers.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use tokio::sync::oneshot;
use trilith_engine::{Root, StoreError};
use trilith_proto::etcdserverpb::AlarmType;
use trilith_proto::raftpb;
use trilith_rpc::activity::{self, Phase};
use trilith_rpc::response::Body;
use trilith_rpc::runtime::timeout;
use trilith_rpc::status::{self, Code, Status};
use trilith_rpc::{blocking, scope};
use trilith_state::apply::Outcome;
use trilith_state::apply::command::{self, Command};
use trilith_state::apply::prefetch::{self, Prefetch};
use trilith_state::auth::Identity;
use trilith_telemetry::metrics::Stopwatch;

use super::Handle;
use crate::config::MemorySizes;
use crate::core::inbox::{ConfProposal, QueueFull};
use crate::core::leases::Witness;
use crate::core::peers::PeerEvent;
use crate::core::proposals::Proposal;
use crate::core::reads::{Need, ReadRequest};
use crate::core::shared::{Shared, lock};
use crate::core::transfers::Transfer;
use crate::core::write_limits::LimitId;
use crate::core::{alarm, latency, relay};
use crate::maintenance::install::ReceivedSnapshot;
use crate::maintenance::pressure::{needs_space, releases_tombstones};
use crate::responses::CoreResponse;

/// As in etcd, proposals are rejected while more committed entries than this wait to be applied.
const MAX_UNAPPLIED_ENTRIES: u64 = 5000;
/// A larger entry waits for its turn before it enters the log.
const SMALL_WRITE_BYTES_MAX: usize = 4 << 10;
/// The longest wait of a leader for its followers' reports. Probes and tools give a status only a few seconds.
const CATCH_UP_WAIT_MAX: Duration = Duration::from_secs(1);

/// The rejection of a request that exceeds the quota. It completes once the NOSPACE alarm is raised.
pub type OverQuota = Pin<Box<dyn Future<Output = Status> + Send>>;

/// Limits the writes of this member's clients until it is dropped.
#[derive(Debug)]
pub struct WriteLimit(Arc<Shared>, LimitId);

impl Drop for WriteLimit {
    fn drop(&mut self) {
        let frees_writes = lock(&self.0.write_limits).remove(self.1);
        if frees_writes {
            // Wakes the core. One that has stopped has no writes.
            let _ = self.0.inbox.push(|_| ());
        }
    }
}

/// A proposal that has passed the checks.
enum Submitted {
    /// The proposal is in the core's inbox.
    Queued(oneshot::Receiver<Result<CoreResponse, Status>>),
    /// The future waits for its turn or loads its pages, passes it to the core, and yields the response.
    Delayed(Pin<Box<dyn Future<Output = Result<CoreResponse, Status>> + Send>>),
}

fn encoded(response: CoreResponse) -> Outcome {
    match response {
        CoreResponse::Encoded { response, .. } => Ok(response),
        CoreResponse::Deferred(deferred, root) => deferred.into_body(root)?.into_whole(),
    }
}

impl Handle {
    /// Admits only this many more writes to the log while the result lives. Large writes count separately, each
    /// as several. The others wait, for about two seconds at most.
    pub fn limit_writes(&self, writes: usize) -> WriteLimit {
        WriteLimit(Arc::clone(&self.shared), lock(&self.shared.write_limits).add(writes))
    }

    /// Whether a client of this member waits for a write that raft has accepted, which a change of leader could fail.
    pub async fn has_writes_in_flight(&self) -> Result<bool, Status> {
        self.shared.inbox.call(|input, responder| input.in_flight_queries.push(responder)).await
    }

    /// Proposes a command and waits until this member has applied it. Returns the encoded response with its header.
    ///
    /// Pages that the command needs are loaded first. Once in the log, it would delay all later entries. For the
    /// same reason, only a few large commands are in flight at a time, and connections take turns.
    ///
    /// Dropping the future cancels the request, unless it is already in the log.
    pub fn propose(&self, command: &Command) -> impl Future<Output = Outcome> + Send + use<> {
        let response = self.propose_for_response(command);
        async move { encoded(response.await?) }
    }

    /// Like [`Handle::propose`], for a put, a delete or a transaction. Its response may be of any size.
    pub fn propose_large(
        &self,
        command: &Command,
    ) -> impl Future<Output = Result<Body, Status>> + Send + use<> {
        let (response, runtime) = (self.propose_for_response(command), self.runtime());
        let memory = Arc::clone(self.pools().budget());
        async move {
            match response.await? {
                CoreResponse::Deferred(deferred, root) => {
                    let measure = move || Ok(deferred.into_body_within(root, Some(&memory))?);
                    Box::pin(blocking::read(runtime, measure)).await
                }
                small => encoded(small).map(Body::from),
            }
        }
    }

    fn propose_for_response(
        &self,
        command: &Command,
    ) -> impl Future<Output = Result<CoreResponse, Status>> + Send + use<> {
        let (kind, mut stopwatch) = (command.kind(), Stopwatch::start());
        let is_compaction = matches!(command, Command::Compaction(_));
        activity::enter_phase_at(Phase::Quorum, stopwatch);
        let (submitted, metrics) = (self.submit(command, stopwatch), Arc::clone(&self.shared.metrics));
        async move {
            let result = match submitted {
                // The core drops a responder only when it stops.
                Ok(Submitted::Queued(response)) => response.await.unwrap_or(Err(status::STOPPED)),
                Ok(Submitted::Delayed(response)) => response.await,
                Err(rejection) => Err(rejection),
            };
            metrics.observe_proposal(kind, &result, stopwatch.lap());
            latency::end_proposal(&result, is_compaction, stopwatch);
            result
        }
    }

    /// Checks and encodes a command, and queues it unless it must first wait for space, its turn or its pages.
    fn submit(&self, command: &Command, stopwatch: Stopwatch) -> Result<Submitted, Status> {
        let is_urgent = matches!(command, Command::Compaction(_) | Command::Alarm(_));
        if self.shared.status.unapplied_entries() > MAX_UNAPPLIED_ENTRIES && !is_urgent {
            return Err(status::TOO_MANY_REQUESTS);
        }
        let awaits_space = self.awaits_space() && needs_space(command);
        self.check_space(command)?;

        let identity = match command {
            // A client that logs in has no identity yet.
            Command::Authenticate(_) => Identity::default(),
            _ => self.identity()?,
        };
        let id = self.shared.next_request_id();
        let data = command::encode(id, identity, command);
        if data.len() > self.max_request_bytes() {
            return Err(status::REQUEST_TOO_LARGE);
        }

        scope::note_write();
        activity::note_proposal(id, &data);
        let bytes = data.len();
        let is_large = bytes > SMALL_WRITE_BYTES_MAX;
        let turn = is_large.then(|| self.shared.large_writes.try_reserve(bytes)).flatten();
        let must_wait = is_large && turn.is_none();

        let (responder, response) = oneshot::channel();
        let mut proposal =
            Proposal { id, data, started: self.now(), stopwatch, turn, responder: responder.into() };
        let mut is_cold = !must_wait && self.is_cold(command);
        if !awaits_space && !must_wait && !is_cold {
            relay::propose(&self.shared, proposal)?;
            return Ok(Submitted::Queued(response));
        }

        let (handle, command) = (self.clone(), command.clone());
        Ok(Submitted::Delayed(Box::pin(async move {
            let shared = &handle.shared;
            let limit = handle.request_timeout();
            if must_wait {
                activity::enter_phase(Phase::Queue);
                let turn = timeout(shared.runtime, limit, shared.large_writes.reserve(bytes)).await;
                proposal.turn = Some(turn.ok_or(status::TOO_MANY_REQUESTS)?);
                is_cold = handle.is_cold(&command);
            }

            if is_cold {
                activity::enter_phase(Phase::DiskRead);
                let loaded = timeout(shared.runtime, limit, handle.load_pages(&command)).await;
                loaded.ok_or(if shared.is_damaged() {
                    status::TIMEOUT
                } else {
                    status::TOO_MANY_REQUESTS
                })??;
            }
            // Other writes may have filled the disk since the first check.
            if handle.awaits_space() && needs_space(&command) {
                handle.wait_for_space().await?;
            }
            handle.check_space(&command)?;

            // A write that times out in the log has an unknown outcome, so it gets the whole time there.
            proposal.started = handle.now();
            activity::enter_phase(Phase::Quorum);
            relay::propose(shared, proposal)?;
            response.await.unwrap_or(Err(status::STOPPED))
        })))
    }

    /// Refuses a command that adds data on a full disk.
    fn check_space(&self, command: &Command) -> Result<(), Status> {
        if self.is_disk_full() && needs_space(command) && !releases_tombstones(command, self.root().view()) {
            return Err(status::NO_SPACE);
        }
        Ok(())
    }

    /// Waits until the store has freed space, or has found that it cannot.
    async fn wait_for_space(&self) -> Result<(), Status> {
        activity::enter_phase(Phase::Queue);
        let mut awaits_space = self.shared.awaits_space.subscribe();
        let decided = async { drop(awaits_space.wait_for(|awaits| !awaits).await) };
        timeout(self.shared.runtime, self.request_timeout(), decided).await.ok_or(status::NO_SPACE)
    }

    /// Whether a command needs pages that are not cached.
    fn is_cold(&self, command: &Command) -> bool {
        let root = self.root();
        root.view().may_be_cold() && !prefetch_of(&root, command).misses().is_empty()
    }

    /// Loads the pages of a command in its turn. Until then it keeps none of its misses, which may be hundreds.
    async fn try_load_pages(&self, command: &Command) -> Result<(), StoreError> {
        let _turn = self.shared.page_turns.take(prefetch::misses_max(command)).await;
        let prefetch = prefetch_of(&self.root(), command);
        prefetch.load(self.runtime(), self.reader()).await
    }

    /// Loads the pages of a command, and waits for the repair of damaged ones.
    async fn load_pages(&self, command: &Command) -> Result<(), Status> {
        let since = self.now();
        while let Err(damage) = self.try_load_pages(command).await {
            let repaired = self.wait_for_repair(since, damage.into()).await;
            repaired.map_err(|error| if error.code == Code::Internal { status::CORRUPT } else { error })?;
        }
        Ok(())
    }

    /// Proposes a conf change under a new request id, and waits until it is applied or rejected.
    pub async fn propose_conf_change(&self, mut change: raftpb::ConfChange) -> Outcome {
        let (id, started, inbox) = (self.shared.next_request_id(), self.now(), &self.shared.inbox);
        change.id = Some(id);
        scope::note_write();
        activity::enter_phase(Phase::Quorum);
        let response = inbox.call(|input, responder| {
            input.conf_changes.push(ConfProposal { id, change, started, responder: responder.into() })
        });
        encoded(response.await??)
    }

    /// Returns a rejection if `cost` more bytes would exceed the quota. Handlers call this before any other check.
    pub fn over_quota(&self, cost: u64) -> Option<OverQuota> {
        if self.has_room(cost) {
            return None;
        }

        let member = self.status();
        let alarm =
            (!member.no_space).then(|| self.propose(&alarm::activate(member.member_id, AlarmType::Nospace)));
        Some(Box::pin(async move {
            if let Some(alarm) = alarm {
                // As in etcd, the request is rejected even if the alarm fails.
                let _ = alarm.await;
            }
            status::NO_SPACE
        }))
    }

    /// Waits for a linearizable read point: a root taken afterwards has every write acknowledged before this call.
    pub async fn read_point(&self) -> Result<(), Status> {
        trilith_failpoint::plant!("bugSkipReadIndex", Ok(()));
        if self.shared.reads_are_local() {
            return Ok(());
        }
        let phase = activity::enter_phase(Phase::Quorum);
        let reached = self.read_point_with(Need::AllEntries).await;
        activity::enter_phase(phase);
        reached
    }

    /// For health checks: like [`Handle::read_point`], but always goes through the core, and so proves that it is
    /// responsive. It does not wait for a long entry that is being applied.
    pub async fn read_point_of_core(&self) -> Result<(), Status> {
        self.read_point_with(Need::Progress).await
    }

    /// Whether [`Handle::catch_up_with_followers`] has anything to wait for.
    pub fn may_trail_followers(&self) -> bool {
        self.shared.may_trail_followers.load(Ordering::Acquire)
    }

    /// On the leader: waits for the writes that a follower may have acknowledged under the fast quorum.
    ///
    /// etcd's leader learns of each commit first, and clients rely on that. So every call that answers from this
    /// member's state without a read index begins here, except for serializable reads. Such calls need no quorum, so
    /// the wait is short and never fails.
    ///
    /// Returns a revision that includes those writes, and none that is submitted after the first poll.
    pub async fn catch_up_with_followers(&self) -> i64 {
        if !self.may_trail_followers() {
            return self.root().view().revision();
        }

        let (responder, mut applied) = oneshot::channel();
        // A core that has stopped drops the responder.
        let _ = self.shared.inbox.push(|input| input.announced_queries.push(responder));
        // If the announced entries are slow, a read index shows sooner that no follower has them yet.
        let limit = (self.shared.limits.election_timeout / 2).min(CATCH_UP_WAIT_MAX);
        let mut read_point = pin!(timeout(self.runtime(), limit, self.read_point_of_core()));

        poll_fn(|cx| {
            // Read first: unless the core has responded afterwards, this root ends within the announced entries.
            let has_read_point = read_point.as_mut().poll(cx).is_ready();
            let current = self.root().view().revision();
            match Pin::new(&mut applied).poll(cx) {
                Poll::Ready(revision) => Poll::Ready(revision.unwrap_or(current)),
                Poll::Pending if has_read_point => Poll::Ready(applied.try_recv().unwrap_or(current)),
                Poll::Pending => Poll::Pending,
            }
        })
        .await
    }

    /// Like [`Handle::read_point`], but waits only for the entries that revoke this lease.
    pub(super) async fn read_point_of_lease(
        &self,
        lease: i64,
        witness: Option<Witness>,
    ) -> Result<(), Status> {
        trilith_failpoint::plant!("bugSkipReadIndex", Ok(()));
        if self.shared.reads_are_local() {
            return Ok(());
        }
        self.read_point_with(Need::Revocations(lease, witness)).await
    }

    async fn read_point_with(&self, need: Need) -> Result<(), Status> {
        scope::note_read();
        let (responder, response) = oneshot::channel();
        relay::read(&self.shared, ReadRequest { started: self.now(), need, responder })?;
        response.await.unwrap_or(Err(status::STOPPED))
    }

    /// Waits for a linearizable read point on behalf of a request that etcd sends through the log although it only
    /// reads. The request is counted like a proposal, and fails like one when no leader is known.
    pub async fn read_point_for(&self, command: &Command) -> Result<(), Status> {
        let (mut stopwatch, leader) = (Stopwatch::start(), self.status().leader);
        let result = self.read_point().await.map_err(|error| match leader {
            0 if error == status::TIMEOUT => status::DEADLINE_EXCEEDED,
            _ => error,
        });
        self.metrics().observe_proposal(command.kind(), &result, stopwatch.lap());
        result
    }

    /// Transfers leadership to another member, and waits until that member leads.
    pub async fn transfer_leader(&self, to: u64) -> Result<(), Status> {
        let (started, inbox) = (self.now(), &self.shared.inbox);
        inbox.call(|input, responder| input.transfers.push(Transfer { to, started, responder })).await?
    }

    /// Passes an event from the transport to the core. A stopped core ignores it.
    ///
    /// # Errors
    /// Too many events of this kind are queued.
    pub fn peer_event(&self, event: PeerEvent) -> Result<(), QueueFull> {
        self.shared.inbox.push_peer_event(event)
    }

    /// Announces the transfer of a snapshot, so that the member makes room for it.
    pub fn expect_snapshot(&self) {
        self.shared.expects_snapshot.store(true, Ordering::Relaxed);
    }

    /// Reports that the snapshot at `index` did not fit. The disk counts as full until the member has that entry.
    pub fn snapshot_did_not_fit(&self, index: u64) {
        self.shared.unfit_snapshot.store(index, Ordering::Relaxed);
    }

    /// Passes on a MsgSnap whose database the transport has stored. Waits until a durable store is built from it, or
    /// until it turns out not to be needed.
    pub async fn install_snapshot(&self, message: raftpb::Message) -> Result<(), Status> {
        let inbox = &self.shared.inbox;
        inbox.call(|input, responder| input.snapshots.push(ReceivedSnapshot { message, responder })).await?
    }

    /// Adapts the member to a changed memory limit. A stopped core ignores it.
    ///
    /// The cache shrinks on the caller's thread: the core may queue behind the very clients that need the memory.
    pub fn resize(&self, sizes: MemorySizes) {
        let _ = self.shared.inbox.push(|input| input.memory_sizes = Some(sizes));
        self.shared.reader.shrink_cache(sizes.memory_budget);
    }

    /// Shrinks the store's file as far as possible, and erases removed data from it. Other requests continue.
    pub async fn defragment(&self) -> Result<(), Status> {
        self.fail_at("defragOpenFileError").await?;
        blocking::failpoint(self.runtime(), "defragBeforeCopy").await;
        self.fail_at("defragdbFail").await?;
        self.shared.inbox.call(|input, responder| input.defragments.push(responder)).await?
    }

    /// Defragments the store if at least `bytes` of its file are free, and logs the result.
    pub async fn defragment_if_it_frees(&self, bytes: u64) {
        let before = self.status();
        let free = before.db_size.saturating_sub(before.db_size_in_use);
        if free < bytes {
            log::info!("free-bytes" = free, "bootstrap-defrag-threshold-bytes" = bytes; "Skipping defragmentation");
            return;
        }

        match self.defragment().await {
            Ok(()) => log::info!(
                "size-bytes-before" = before.db_size, "size-bytes-after" = self.status().db_size;
                "finished defragmenting"
            ),
            Err(error) => log::warn!(error = error.message.as_ref(); "failed to defragment"),
        }
    }

    /// Evaluates a failpoint whose argument is an error message.
    async fn fail_at(&self, point: &'static str) -> Result<(), Status> {
        match blocking::failpoint(self.runtime(), point).await {
            Some(message) => Err(Status { code: Code::Unknown, message: message.into() }),
            None => Ok(()),
        }
    }
}

/// Finds the pages that a command of this member's client needs, and that are not cached.
fn prefetch_of(root: &Root, command: &Command) -> Prefetch {
    let mut prefetch = Prefetch::with_responses();
    prefetch.add(root.view(), command);
    prefetch
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::core::{Core, MemberStatus};

    #[test]
    fn z2_requests_are_refused_while_too_many_entries_wait_to_be_applied() {
        let disk = Arc::new(trilith_disk::sim::SimDisk::new());
        let config = Config::new("data".into(), disk, &trilith_rpc::runtime::Inline);
        let (_core, handle) = Core::open(config).unwrap();
        let put = Command::Put(trilith_proto::etcdserverpb::PutRequest::default());
        for (commit, refused) in [(5001, None), (5002, Some(status::TOO_MANY_REQUESTS))] {
            handle.shared.publish_status(
                &MemberStatus { commit, applied: 1, ..MemberStatus::default() },
                false,
                false,
            );
            assert_eq!(handle.submit(&put, Stopwatch::start()).err(), refused);
        }
    }
}
