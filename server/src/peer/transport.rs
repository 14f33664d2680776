//! The transport's public interface. It starts and stops the transport, changes its peers, and routes messages.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use trilith_engine::Root;
use trilith_member::agreement;
use trilith_member::core::{Handle, LeaseCall};
use trilith_member::decision::Answer;
use trilith_member::incarnation::Incarnation;
use trilith_member::maintenance::RepairCall;
use trilith_membership::poll;
use trilith_proto::leasepb::LeaseInternalResponse;
use trilith_proto::raftpb::{Message, MessageType};
use trilith_proto::trilithpb::Report;
use trilith_state::apply::members::Member;

use super::lease_calls::Forwarder;
use super::link::Link;
use super::progress::{self, PeerHealth};
use super::registry::{Registry, ReportSource};
use super::report;
use super::resign::resign;
use super::versions::Versions;
use super::{
    Listener, Options, PeerError, Remote, Sink, digest, fetch, handover, lease_batch, port, repair, snapshot,
};

/// A handle to the peer transport. It is cheap to clone, usable from any thread, and never blocks.
#[derive(Clone)]
pub struct Transport(Arc<Registry>);

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let members = self.0.members();
        let mut peers: Vec<_> = members.peers.keys().map(|id| format!("{id:x}")).collect();
        peers.sort();
        f.debug_struct("Transport").field("peers", &peers).finish_non_exhaustive()
    }
}

impl Transport {
    /// Starts the transport on the current runtime, and serves the port until [`Transport::stop`]. Removes partial
    /// snapshot files that cannot be resumed.
    pub fn start(options: Options, listener: Listener, sink: impl Sink) -> Transport {
        Transport::start_with_incarnation(options, listener, sink, None)
    }

    /// Like [`Transport::start`]. With an incarnation, the transport refuses peers that name another one.
    pub(crate) fn start_with_incarnation(
        options: Options,
        listener: Listener,
        sink: impl Sink,
        incarnation: Option<Arc<Incarnation>>,
    ) -> Transport {
        let link = Arc::new(Link::new(options, Arc::new(sink), incarnation));
        let registry = Arc::new(Registry::new(link));
        let port = tokio::spawn(port::serve(listener, registry.clone()));
        registry.members().port = Some(port.abort_handle());
        let transport = Transport(registry);

        let link = transport.0.link.clone();
        transport.spawn(async move { link.receiver.expire_partial_files().await });
        transport
    }

    /// Replaces the set of peers, ignoring this member's own entry. Remaining peers keep their streams; new URLs apply
    /// from the next dial. Requests from `removed` members are refused.
    pub fn set_members(&self, members: Vec<Remote>, removed: impl IntoIterator<Item = u64>) {
        let registry = &self.0;
        registry.link.set_removed(removed.into_iter().collect());
        let mut known = registry.members();
        if known.stopped {
            return;
        }

        let ids: HashSet<u64> = members.iter().map(|member| member.id).collect();
        for removed in known.peers.values().filter(|running| !ids.contains(&running.peer.id)) {
            // The doctor takes a connection to an unlisted member for a sign that the member list is outdated.
            removed.peer.metrics.active.set(0);
        }
        known.peers.retain(|id, _| ids.contains(id));
        known.remotes.retain(|id, _| !registry.link.is_removed(*id));

        for member in members.into_iter().filter(|member| member.id != registry.link.options.member_id) {
            match known.peers.get(&member.id) {
                Some(running) => running.peer.set_urls(member.urls),
                None => {
                    // A remote keeps its pipeline, which may hold a joining member's first proposal.
                    let remote = known.remotes.remove(&member.id);
                    let mut running = remote.unwrap_or_else(|| registry.run(member.clone()));
                    running.peer.set_urls(member.urls);
                    registry.add_streams(&mut running);
                    known.peers.insert(running.peer.id, running);
                }
            }
        }
        assert!(!known.peers.keys().any(|id| known.remotes.contains_key(id)), "a member has one pipeline");
    }

    /// Adds members that are not in the local membership yet, so that a joining member can send to them.
    pub fn add_remotes(&self, remotes: Vec<Remote>) {
        let mut members = self.0.members();
        for remote in remotes {
            self.0.add_remote(&mut members, remote);
        }
    }

    /// Sends each message to the member in its `to`. If a queue is full, the message is dropped and the peer is
    /// reported unreachable. A MsgSnap is reported as undelivered: use [`Transport::send_snapshot`].
    pub fn send(&self, messages: Vec<Message>) {
        let mut full = HashSet::new();
        for message in messages {
            let to = message.to();
            if message.r#type() == MessageType::MsgSnap {
                self.undelivered(to);
                continue;
            }
            if message.r#type() == MessageType::MsgAppResp {
                self.0.dial_leader(to);
            }
            let Some(peer) = self.0.peer_or_remote(to) else {
                log::debug!(to = format!("{to:x}").as_str(); "dropped a message for an unknown member");
                continue;
            };
            if !peer.send(message) {
                full.insert(to);
            }
        }

        for id in full {
            self.0.link.unreachable(id);
        }
    }

    /// Sends a MsgSnap with the root's database. The core gets the outcome as `PeerEvent::SnapshotSent`.
    pub fn send_snapshot(&self, message: Message, root: Root) {
        let to = message.to();
        let (peer, permit) = (self.0.peer_or_remote(to), self.0.link.sending.clone().try_acquire_owned());
        let (Some(peer), Ok(permit)) = (peer, permit) else { return self.undelivered(to) };
        let link = self.0.link.clone();
        let sending = async move {
            snapshot::send(link, peer, message, root).await;
            drop(permit);
        };
        self.spawn(sending);
    }

    /// Sends a repair request. The core gets the outcome as `PeerEvent::RepairResponse`.
    pub fn send_repair(&self, call: RepairCall) {
        self.spawn(repair::running::send(self.0.link.clone(), self.0.peer_or_remote(call.to), call));
    }

    /// Forwards lease calls to the leader of `member`. A call that fails is dropped, which makes its caller retry.
    pub(crate) fn forward_lease_calls(&self, member: &Handle, calls: Vec<LeaseCall>) {
        let forwarder = || Forwarder { registry: self.0.clone(), member: member.clone() };
        let mut renewals = Vec::new();
        for call in calls {
            match call {
                LeaseCall::Renew { id, answer } => renewals.push((id, answer)),
                call @ LeaseCall::TimeToLive { .. } => self.spawn(forwarder().send_single(call)),
            }
        }

        let batches = renewals.len().div_ceil(lease_batch::LEASES_MAX);
        self.0.link.leases.push(renewals);
        (0..batches).for_each(|_| self.spawn(forwarder().send_batch()));
    }

    /// Adapts a time limit to the election timeout.
    pub(crate) fn timeout(&self, default: Duration) -> Duration {
        self.0.link.timeout(default)
    }

    fn undelivered(&self, to: u64) {
        let link = self.0.link.clone();
        self.spawn(async move { snapshot::report(&link, to, false).await });
    }

    /// Spawns a task on the transport's thread. It is aborted when the transport stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut members = self.0.members();
        if !members.stopped {
            while members.tasks.try_join_next().is_some() {}
            members.tasks.spawn_on(task, &self.0.runtime);
        }
    }

    /// How long a peer has been active without a failure; `None` if it is inactive.
    pub fn active_since(&self, id: u64) -> Option<Duration> {
        Some(self.0.peer(id)?.active_since()?.elapsed())
    }

    /// Whether the peer has reported a full disk in the last probe.
    pub(crate) fn has_full_disk(&self, id: u64) -> bool {
        self.0.link.policy().report_of(id).has_full_disk
    }

    /// Whether a full or hanging disk has ended its progress. The id may be this member's.
    pub(crate) fn is_halted(&self, id: u64) -> bool {
        self.0.link.policy().is_halted(id)
    }

    /// Sets whether a full or hanging disk has ended this member's progress.
    pub(crate) fn set_halted(&self, is_halted: bool) {
        self.0.link.policy().is_halted = is_halted;
    }

    /// Whether the peer has reported that the cluster might not write under its leadership.
    pub(crate) fn is_blocked(&self, id: u64) -> bool {
        self.0.link.policy().report_of(id).is_blocked
    }

    /// Sets this member's side of [`Transport::is_blocked`].
    pub(crate) fn set_blocked(&self, is_blocked: bool) {
        self.0.link.policy().is_blocked = is_blocked;
    }

    /// Whether the peer has reported a damaged store in the last probe.
    pub(crate) fn is_damaged(&self, id: u64) -> bool {
        self.0.link.policy().report_of(id).is_damaged
    }

    /// [`Transport::active_since`] as a function that the member can hold. Its reference is weak: a cycle would keep
    /// the store open and locked after a shutdown, for as long as the kernel blocks any thread of the process.
    pub(crate) fn peer_uptime(&self) -> impl Fn(u64) -> Option<Duration> + Send + Sync + use<> {
        let registry = Arc::downgrade(&self.0);
        move |id| Transport(registry.upgrade()?).active_since(id)
    }

    /// Whether a peer has both streams open, so that its messages bypass the pipeline.
    pub fn has_streams(&self, id: u64) -> bool {
        self.0.peer(id).is_some_and(|peer| peer.has_streams())
    }

    /// Stops all tasks. No message is sent or received afterwards.
    pub async fn stop(&self) {
        let ended = {
            let mut members = self.0.members();
            members.stopped = true;
            (
                std::mem::take(&mut members.peers),
                std::mem::take(&mut members.remotes),
                members.port.take(),
                std::mem::take(&mut members.tasks),
            )
        };

        let (peers, remotes, port, mut tasks) = ended;
        drop((peers, remotes));
        tasks.shutdown().await;
        if let Some(port) = port {
            port.abort();
            while !port.is_finished() {
                tokio::task::yield_now().await;
            }
        }
    }

    /// The requests with which this member compares its keys with others'. `limit` applies per URL.
    pub fn digests(&self, limit: Duration) -> impl agreement::Peers + use<> {
        digest::Client { link: self.0.link.clone(), limit }
    }

    /// Fetches the member list of a peer. None if no URL responds for this cluster. `limit` applies per URL.
    pub(crate) async fn members_of(&self, peer: &Member, limit: Duration) -> Option<Vec<Member>> {
        let options = &self.0.link.options;
        let (cluster_id, members) =
            fetch::fetch_members(&options.dialer, &peer.peer_urls, limit).await.ok()?;
        (cluster_id == options.cluster_id).then_some(members)
    }

    /// Asks what is at these peer URLs.
    pub(crate) async fn poll(&self, urls: &[String], limit: Duration) -> Answer {
        poll::ask(&self.0.link.options.dialer, urls, limit).await
    }

    /// Sets what this member tells peers that ask for its health or its report.
    pub(crate) fn set_stall(&self, symptom: Option<&'static str>) {
        self.0.stall.send_replace(symptom);
    }

    /// Offers this member as a leader, and hands over to members with a higher priority, until `stopped` completes.
    pub(crate) async fn follow_priorities(self, core: Handle, priority: u32, stopped: impl Future) {
        self.0.link.policy().priority = priority;
        tokio::select! {
            () = handover::run(&self.0, &core) => {}
            _ = stopped => {}
        }
        let mut policy = self.0.link.policy();
        policy.priority = 0;
        policy.is_stopping = true;
    }

    /// Lets a leader that shuts down prefer a successor with a priority.
    pub(crate) async fn resign(&self, core: &Handle) {
        resign(&self.0, core).await;
    }

    /// Counts a `move-leader` as a handover, and tells the new leader. If that fails, its next probe tells it.
    pub(crate) async fn record_move(&self, core: &Handle, leader: u64) {
        // Just after its start, this member may not know how many handovers there have been.
        let _ = handover::exchange(&self.0, core, leader, &handover::Task::None).await;
        self.0.link.policy().begin_cooldown(core.now());
        let _ = handover::exchange(&self.0, core, leader, &handover::Task::None).await;
    }

    /// Asks whether a peer can serve clients. Does not need the transport's thread.
    pub(crate) async fn health_of(&self, peer: &Member) -> PeerHealth {
        progress::fetch(&self.0.link, &peer.peer_urls).await
    }

    /// Lets peers fetch this member's report. Only the first call has an effect.
    pub(crate) fn serve_reports(&self, source: ReportSource) {
        self.0.report_source.get_or_init(|| source);
    }

    /// The report that peers would get from this member. None before [`Transport::serve_reports`].
    pub(crate) async fn own_report(&self) -> Option<Report> {
        report::own(&self.0).await
    }

    /// Fetches the report of the member at these peer URLs.
    pub(crate) async fn report_of(&self, urls: &[String], limit: Duration) -> Result<Report, PeerError> {
        report::fetch(&self.0.link, urls, limit).await
    }

    /// Fetches the versions of the member at a URL.
    pub async fn fetch_version(&self, url: &str, limit: Duration) -> Result<Versions, PeerError> {
        fetch::fetch_version(&self.0.link.options.dialer, url, limit).await
    }

    /// Renews a lease on the leader and returns its TTL in seconds. An unknown lease is `Refused` with 404.
    pub async fn lease_keep_alive(
        &self,
        leader_urls: &[String],
        id: i64,
        timeout: Duration,
    ) -> Result<i64, PeerError> {
        fetch::lease_keep_alive(&self.0.link, leader_urls, id, timeout).await
    }

    /// Asks the leader for the remaining TTL of a lease. An unknown lease is `Refused` with 404.
    pub async fn lease_time_to_live(
        &self,
        leader_urls: &[String],
        id: i64,
        keys: bool,
        timeout: Duration,
    ) -> Result<LeaseInternalResponse, PeerError> {
        fetch::lease_time_to_live(&self.0.link, leader_urls, id, keys, timeout).await
    }

    /// Promotes a learner on the leader, with the caller's `token`. Returns the new member list.
    pub async fn promote(
        &self,
        leader_urls: &[String],
        id: u64,
        token: Option<&str>,
        timeout: Duration,
    ) -> Result<Vec<Member>, PeerError> {
        fetch::promote(&self.0.link, leader_urls, id, token, timeout).await
    }
}
