//! What the core shares with every other task: the inbox, the published facts, the lessor, the hub.
//!
//! Nothing here waits for the core: the inbox and the lessor stand behind locks that are held for a few
//! instructions. Waking the core costs one flag when it is awake already.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, oneshot, watch};
use trilith_engine::{Reader, Root};
use trilith_proto::etcdserverpb::ResponseHeader;
use trilith_proto::raftpb;
use trilith_wal::Stats;

use super::install::Received;
use super::lease_call::LeaseAsked;
use crate::apply::Answer;
use crate::apply::auth::{RightsCache, Switch};
use crate::apply::command::{self, Command};
use crate::apply::quota::Quota;
use crate::auth::{Caller, Identity, Logins};
use crate::config::Config;
use crate::lease::{Lessor, Renewal};
use crate::metrics::{Metrics, Stopwatch};
use crate::reply::Reply;
use crate::runtime::Runtime;
use crate::status::{self, Status};
use crate::upkeep::pressure::takes_space;
use crate::watch::Hub;

/// Z2: committed entries that may wait to be applied.
const APPLY_GAP_MAX: u64 = 5000;

/// The published facts of the member, readable at any time without a lock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Facts {
    /// Id of the cluster.
    pub cluster_id: u64,
    /// Id of this member.
    pub member_id: u64,
    /// Id of the leader; 0 when none is known.
    pub leader: u64,
    /// Live raft term.
    pub term: u64,
    /// Index of the last committed entry.
    pub commit: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Term of the last applied entry: what response headers carry.
    pub applied_term: u64,
    /// Length of the store's file up to its last page, with what the next checkpoint will add, in bytes.
    pub db_size: u64,
    /// The same without free pages.
    pub db_size_in_use: u64,
    /// This member has raised NOSPACE.
    pub no_space: bool,
    /// This member has no vote.
    pub is_learner: bool,
}

#[derive(Debug, Default)]
struct FactCells {
    leader: AtomicU64,
    term: AtomicU64,
    commit: AtomicU64,
    applied: AtomicU64,
    applied_term: AtomicU64,
    db_size: AtomicU64,
    db_size_in_use: AtomicU64,
    no_space: AtomicBool,
    is_learner: AtomicBool,
}

/// A proposal on its way to the core.
#[derive(Debug)]
pub(crate) struct Proposal {
    pub(crate) id: u64,
    pub(crate) data: Bytes,
    pub(super) started: Duration,
    /// Runs since its caller came.
    pub(super) watch: Stopwatch,
    pub(crate) answer: oneshot::Sender<Answer>,
}

/// Somebody who waits for a read point.
#[derive(Debug)]
pub(crate) struct Reading {
    pub(super) started: Duration,
    pub(crate) answer: oneshot::Sender<Result<(), Status>>,
}

/// A change of the group on its way to the core, which gives it its id.
#[derive(Debug)]
pub(crate) struct ConfProposal {
    pub(crate) id: u64,
    pub(crate) change: raftpb::ConfChange,
    pub(super) started: Duration,
    pub(crate) answer: oneshot::Sender<Answer>,
}

/// Somebody wants another member to lead.
#[derive(Debug)]
pub(crate) struct Transfer {
    pub(crate) to: u64,
    pub(super) started: Duration,
    pub(crate) answer: oneshot::Sender<Result<(), Status>>,
}

/// What came in since the core last looked.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    pub(super) proposals: Vec<Proposal>,
    pub(super) conf_changes: Vec<ConfProposal>,
    pub(super) reads: Vec<Reading>,
    /// Those who want the store's file made shorter.
    pub(super) defragments: Vec<oneshot::Sender<()>>,
    pub(super) transfers: Vec<Transfer>,
    pub(crate) peers: Vec<PeerEvent>,
    pub(crate) snapshots: Vec<Received>,
    /// For the leader.
    pub(super) leases: Vec<LeaseAsked>,
    /// How many of `peers` carry proposals: they have a limit of their own.
    peer_proposals: usize,
    /// The core was woken for what is here.
    woken: bool,
    closed: bool,
}

/// What the transport tells the core.
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "nearly all are messages")]
pub enum PeerEvent {
    /// A peer's message. A MsgSnap comes another way: [`Handle::install_snapshot`].
    Message(raftpb::Message),
    /// Something for this member was dropped on the way.
    Unreachable(u64),
    /// A snapshot was sent, or could not be.
    SnapshotSent {
        /// The member that it was for.
        to: u64,
        /// Whether that member has it.
        delivered: bool,
    },
    /// The lowest server version of all members, `X.Y.Z`; None when one of them could not be asked.
    Versions {
        /// Of this one, too.
        lowest: Option<String>,
    },
    /// All members run the version that the downgrade under way is to.
    Downgraded,
    /// Another member of this cluster reports that this one was removed from it.
    ToldRemoved,
}

/// How long something has come through to another member without a failure; None when the last thing did not.
type Contact = Box<dyn Fn(u64) -> Option<Duration> + Send + Sync>;

/// What the transport says of the connections, once there is one.
#[derive(Default)]
struct Contacts(OnceLock<Contact>);

impl fmt::Debug for Contacts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Contacts").finish_non_exhaustive()
    }
}

/// The queue of what peers say is full: this was dropped, and its sender says it again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the queue of peers' messages is full")]
pub struct Overflow;

/// S6: how many of peers' messages with proposals, and how many others, wait at most.
const PEER_EVENTS_MAX: usize = 4096;

#[derive(Debug)]
pub(crate) struct Shared {
    cluster_id: u64,
    member_id: u64,
    max_request_bytes: usize,
    max_txn_ops: usize,
    slow_apply: Duration,
    strict_reconfig_check: bool,
    /// When the core began, in milliseconds since 1970.
    unix_ms: u64,
    quota: Quota,
    request_timeout: Duration,
    runtime: &'static dyn Runtime,
    inbox: Mutex<Inbox>,
    wake: Notify,
    facts: FactCells,
    /// How far the members are, as this one knows when it leads.
    progress: Mutex<Vec<(u64, u64)>>,
    contacts: Contacts,
    /// This member is the only voter, leads, and has applied the first entry of its term.
    reads_are_local: AtomicBool,
    /// The disk has no room for more.
    disk_full: AtomicBool,
    now_nanos: AtomicU64,
    last_request_id: AtomicU64,
    reader: Reader,
    lessor: Mutex<Lessor>,
    /// The auth revision; 0 with auth off.
    auth_revision: AtomicU64,
    pub(super) logins: Logins,
    pub(crate) metrics: Arc<Metrics>,
    /// Proposals that wait, and what the log says of itself, as of a moment ago.
    figures: Mutex<(usize, Stats)>,
    /// Of callers whose reads were held against them.
    pub(super) rights: Mutex<RightsCache>,
    hub: Arc<Hub>,
    ready: watch::Sender<bool>,
    /// No leader has been known for three election timeouts.
    leader_is_lost: watch::Sender<bool>,
}

impl Shared {
    pub(crate) fn new(
        config: &Config,
        member_id: u64,
        cluster_id: u64,
        reader: Reader,
        lessor: Lessor,
    ) -> Shared {
        Shared {
            cluster_id,
            member_id,
            max_request_bytes: config.max_request_bytes,
            max_txn_ops: config.max_txn_ops,
            slow_apply: config.slow_apply,
            strict_reconfig_check: config.strict_reconfig_check,
            unix_ms: config.unix_ms,
            quota: config.quota,
            request_timeout: config.request_timeout(),
            runtime: config.runtime,
            inbox: Mutex::default(),
            wake: Notify::new(),
            facts: FactCells::default(),
            progress: Mutex::default(),
            contacts: Contacts::default(),
            reads_are_local: AtomicBool::new(false),
            disk_full: AtomicBool::new(false),
            now_nanos: AtomicU64::new(0),
            last_request_id: AtomicU64::new(first_request_id(member_id, config.unix_ms ^ config.seed)),
            hub: Hub::new(reader.clone(), config.runtime),
            reader,
            lessor: Mutex::new(lessor),
            auth_revision: AtomicU64::new(0),
            logins: Logins::new(config.auth.clone(), config.runtime),
            metrics: Arc::clone(&config.metrics),
            figures: Mutex::default(),
            rights: Mutex::default(),
            ready: watch::Sender::new(false),
            leader_is_lost: watch::Sender::new(false),
        }
    }

    fn inbox(&self) -> MutexGuard<'_, Inbox> {
        self.inbox.lock().expect("no holder of this lock panics")
    }

    /// Puts something in and wakes the core if the inbox was empty.
    fn put(&self, put: impl FnOnce(&mut Inbox)) -> Result<(), Status> {
        let mut inbox = self.inbox();
        if inbox.closed {
            return Err(status::STOPPED);
        }
        put(&mut inbox);
        let woken = std::mem::replace(&mut inbox.woken, true);
        drop(inbox);
        if !woken {
            self.wake.notify_one();
        }
        Ok(())
    }

    /// Swaps the inbox for the one given, whose queues are empty.
    pub(crate) fn take(&self, empty: &mut Inbox) {
        let mut inbox = self.inbox();
        (empty.woken, empty.closed, empty.peer_proposals) = (false, inbox.closed, 0);
        std::mem::swap(&mut *inbox, empty);
    }

    /// From now on nothing comes in.
    pub(super) fn close(&self) {
        self.inbox().closed = true;
        self.reads_are_local.store(false, Ordering::Release);
    }

    /// Whether another member has been in contact for so long, as far as the transport says.
    pub(super) fn in_contact_for(&self, id: u64, time: Duration) -> bool {
        self.contacts.0.get().is_none_or(|contact| contact(id).is_some_and(|since| since > time))
    }

    pub(super) fn set_now(&self, now: Duration) {
        self.now_nanos.store(now.as_nanos() as u64, Ordering::Relaxed);
    }

    /// The core's time as of its last step.
    pub(crate) fn now(&self) -> Duration {
        Duration::from_nanos(self.now_nanos.load(Ordering::Relaxed))
    }

    pub(crate) fn unix_seconds(&self) -> u64 {
        (self.unix_ms + self.now().as_millis() as u64) / 1000
    }

    /// I2.
    pub(super) fn next_request_id(&self) -> u64 {
        self.last_request_id.fetch_add(1, Ordering::Relaxed).wrapping_add(1)
    }

    pub(crate) fn lessor(&self) -> MutexGuard<'_, Lessor> {
        self.lessor.lock().expect("no holder of this lock panics")
    }

    pub(super) fn lessor_cell(&self) -> &Mutex<Lessor> {
        &self.lessor
    }

    pub(super) fn hub(&self) -> &Hub {
        &self.hub
    }

    pub(super) fn header(&self, revision: i64, raft_term: u64) -> ResponseHeader {
        ResponseHeader { cluster_id: self.cluster_id, member_id: self.member_id, revision, raft_term }
    }

    /// With `leader_is_lost`, streams that require a leader end. The end of a loss is published before the new leader,
    /// and readers look at the leader first: a stream accepted under a leader never ends for an earlier loss.
    pub(super) fn publish_facts(&self, facts: &Facts, reads_are_local: bool, leader_is_lost: bool) {
        self.leader_is_lost
            .send_if_modified(|lost| std::mem::replace(lost, leader_is_lost) != leader_is_lost);
        let cells = &self.facts;
        cells.leader.store(facts.leader, Ordering::Release);
        for (cell, value) in [
            (&cells.term, facts.term),
            (&cells.commit, facts.commit),
            (&cells.applied, facts.applied),
            (&cells.applied_term, facts.applied_term),
            (&cells.db_size, facts.db_size),
            (&cells.db_size_in_use, facts.db_size_in_use),
        ] {
            cell.store(value, Ordering::Relaxed);
        }
        cells.no_space.store(facts.no_space, Ordering::Relaxed);
        cells.is_learner.store(facts.is_learner, Ordering::Relaxed);
        self.reads_are_local.store(reads_are_local, Ordering::Release);
    }

    /// Before the state that it belongs to is published: nobody may read that without being asked who he is.
    pub(super) fn set_auth(&self, switch: Switch) {
        let revision = if switch.enabled { switch.revision } else { 0 };
        self.auth_revision.store(revision, Ordering::Release);
    }

    pub(super) fn auth_revision(&self) -> u64 {
        self.auth_revision.load(Ordering::Acquire)
    }

    pub(crate) fn set_disk_full(&self, full: bool) {
        self.disk_full.store(full, Ordering::Release);
    }

    pub(super) fn set_progress(&self, progress: Vec<(u64, u64)>) {
        *self.progress.lock().expect("no holder of this lock panics") = progress;
    }

    pub(super) fn set_figures(&self, pending: usize, log: Stats) {
        *self.figures.lock().expect("no holder of this lock panics") = (pending, log);
    }

    pub(super) fn set_ready(&self) {
        self.ready.send_replace(true);
    }

    /// Whether requests have been served since the start.
    pub(super) fn is_ready(&self) -> bool {
        *self.ready.borrow()
    }

    fn is_learner(&self) -> bool {
        self.facts.is_learner.load(Ordering::Relaxed)
    }

    fn facts(&self) -> Facts {
        let cells = &self.facts;
        let get = |cell: &AtomicU64| cell.load(Ordering::Relaxed);
        Facts {
            cluster_id: self.cluster_id,
            member_id: self.member_id,
            leader: cells.leader.load(Ordering::Acquire),
            term: get(&cells.term),
            commit: get(&cells.commit),
            applied: get(&cells.applied),
            applied_term: get(&cells.applied_term),
            db_size: get(&cells.db_size),
            db_size_in_use: get(&cells.db_size_in_use),
            no_space: cells.no_space.load(Ordering::Relaxed),
            is_learner: self.is_learner(),
        }
    }
}

/// I2, but for the time: 16 bits of the member, 48 bits to count on from a place that no other start has. etcd takes the
/// clock for that; one that was set back, or stands while the machine is off, gives ids a second time, and then an entry
/// from before the start answers a request that was never carried out.
fn first_request_id(member_id: u64, start: u64) -> u64 {
    const COUNT_BITS: u32 = 48;
    // The finalizer of SplitMix64.
    let mixed = (start ^ (start >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    // The highest of the 48 bits is room.
    (member_id << COUNT_BITS) | (mixed ^ (mixed >> 31)) >> (u64::BITS - COUNT_BITS + 1)
}

/// What the services need of the core, and whom they need it for. Clones share it; Send + Sync.
///
/// Every request that is made with a handle is made for its caller: for nobody, unless `called_by` says who it is.
#[derive(Debug, Clone)]
pub struct Handle {
    pub(crate) shared: Arc<Shared>,
    pub(super) caller: Caller,
}

impl Handle {
    pub(crate) fn new(shared: Arc<Shared>) -> Handle {
        Handle { shared, caller: Caller::default() }
    }

    /// Waits until the inbox has something for the core. Only the task that steps the core may call this.
    pub async fn woken(&self) {
        self.shared.wake.notified().await;
    }

    /// The runtime that the embedding has supplied.
    pub(crate) fn runtime(&self) -> &'static dyn Runtime {
        self.shared.runtime
    }

    /// Proposes a request and waits until it has been applied here. The answer is the encoded response of the
    /// request's kind (PutResponse for put, ...), header included.
    ///
    /// Dropping the future gives up waiting, and drops the request unless it is in the log already.
    pub fn propose(&self, command: &Command) -> impl Future<Output = Answer> + Send + use<> {
        let (kind, mut watch) = (command.kind(), Stopwatch::start());
        let (submitted, metrics) = (self.submit(command, watch), Arc::clone(&self.shared.metrics));
        async move {
            let answer = match submitted {
                // The core answers or drops everybody who waits; it drops them when it ends.
                Ok(answered) => answered.await.unwrap_or(Err(status::STOPPED)),
                Err(refused) => Err(refused),
            };
            metrics.requested(kind, &answer, watch.lap());
            answer
        }
    }

    fn submit(&self, command: &Command, watch: Stopwatch) -> Result<oneshot::Receiver<Answer>, Status> {
        let facts = &self.shared.facts;
        let (commit, applied) = (facts.commit.load(Ordering::Relaxed), facts.applied.load(Ordering::Relaxed));
        if commit > applied.saturating_add(APPLY_GAP_MAX) {
            return Err(status::TOO_MANY_REQUESTS);
        }
        if self.is_disk_full() && takes_space(command) {
            return Err(status::NO_SPACE);
        }
        let identity = match command {
            // Whoever logs in is nobody yet.
            Command::Authenticate(_) => Identity::default(),
            _ => self.identity()?,
        };
        let id = self.shared.next_request_id();
        let data = command::encode(id, identity, command);
        if data.len() > self.shared.max_request_bytes {
            return Err(status::REQUEST_TOO_LARGE);
        }
        let (answer, answered) = oneshot::channel();
        let started = self.shared.now();
        self.shared.put(|inbox| inbox.proposals.push(Proposal { id, data, started, watch, answer }))?;
        Ok(answered)
    }

    /// Waits for a linearizable read point; a root taken afterwards is fresh enough.
    ///
    /// A leader without other voters need not ask: no write can have been acknowledged anywhere that is not in
    /// its published root, since it acknowledges after publishing, and nobody can be elected without its vote.
    pub async fn read_point(&self) -> Result<(), Status> {
        if self.shared.reads_are_local.load(Ordering::Acquire) || trilith_failpoint::bug("bugSkipReadIndex") {
            return Ok(());
        }
        self.read_point_of_core().await
    }

    /// The same, always answered by the core. It shows that the core does its work.
    pub async fn read_point_of_core(&self) -> Result<(), Status> {
        let (answer, answered) = oneshot::channel();
        let started = self.shared.now();
        self.shared.put(|inbox| inbox.reads.push(Reading { started, answer }))?;
        answered.await.unwrap_or(Err(status::STOPPED))
    }

    /// Proposes a change of the group, which gets its id here, and waits until it has been applied: the answer is an
    /// error when the change was not carried out.
    pub async fn propose_conf_change(&self, mut change: raftpb::ConfChange) -> Answer {
        let id = self.shared.next_request_id();
        change.id = Some(id);
        let (answer, answered) = oneshot::channel();
        let started = self.shared.now();
        self.shared.put(|inbox| inbox.conf_changes.push(ConfProposal { id, change, started, answer }))?;
        answered.await.unwrap_or(Err(status::STOPPED))
    }

    /// Whether changes of the members are refused that put the quorum at risk.
    pub fn strict_reconfig_check(&self) -> bool {
        self.shared.strict_reconfig_check
    }

    /// Whether this member has no vote.
    pub fn is_learner(&self) -> bool {
        self.shared.is_learner()
    }

    /// Seconds since 1970, by the core's clock.
    pub fn unix_seconds(&self) -> u64 {
        self.shared.unix_seconds()
    }

    /// Makes another member lead, and waits until it does (X12).
    pub async fn transfer_leader(&self, to: u64) -> Result<(), Status> {
        let (answer, answered) = oneshot::channel();
        let started = self.shared.now();
        self.shared.put(|inbox| inbox.transfers.push(Transfer { to, started, answer }))?;
        answered.await.unwrap_or(Err(status::STOPPED))
    }

    /// Index of the last entry that each member of the group is known to have, by id: empty unless this member leads.
    pub fn progress(&self) -> Vec<(u64, u64)> {
        self.shared.progress.lock().expect("no holder of this lock panics").clone()
    }

    /// Whom the core asks how the connections to the others are; once.
    pub fn set_contact(&self, contact: impl Fn(u64) -> Option<Duration> + Send + Sync + 'static) {
        // It is the same transport.
        let _ = self.shared.contacts.0.set(Box::new(contact));
    }

    /// Hands the core what the transport has. What comes after the core's end is forgotten.
    ///
    /// # Errors
    /// `Overflow` when too much of the kind waits already.
    pub fn peer_event(&self, event: PeerEvent) -> Result<(), Overflow> {
        let is_proposal = |event: &PeerEvent| match event {
            PeerEvent::Message(message) => message.r#type() == raftpb::MessageType::MsgProp,
            _ => false,
        };
        let proposes = is_proposal(&event);
        let mut overflow = false;
        // The only error is that of a core that has ended.
        let _ = self.shared.put(|inbox| {
            let waiting =
                if proposes { inbox.peer_proposals } else { inbox.peers.len() - inbox.peer_proposals };
            overflow = waiting >= PEER_EVENTS_MAX;
            if !overflow {
                inbox.peer_proposals += usize::from(proposes);
                inbox.peers.push(event);
            }
        });
        if overflow { Err(Overflow) } else { Ok(()) }
    }

    /// Takes a MsgSnap whose database is stored beside the store, and waits until a store is made of it, whole and
    /// durable, or until it turns out that none is needed.
    pub async fn install_snapshot(&self, message: raftpb::Message) -> Result<(), Status> {
        let (answer, answered) = oneshot::channel();
        self.shared.put(|inbox| inbox.snapshots.push(Received { message, answer }))?;
        answered.await.unwrap_or(Err(status::STOPPED))
    }

    pub(crate) fn ask_to_defragment(&self, answer: oneshot::Sender<()>) -> Result<(), Status> {
        self.shared.put(|inbox| inbox.defragments.push(answer))
    }

    /// Waits until the member has published itself to the cluster: requests may be served from then on.
    /// False when the core ended before that.
    pub async fn ready(&self) -> bool {
        self.shared.ready.subscribe().wait_for(|ready| *ready).await.is_ok_and(|ready| *ready)
    }

    /// Waits until no leader has been known for three election timeouts, or the core has ended (G5).
    pub async fn leader_lost(&self) {
        // An error would mean that the core's part is gone, which this handle keeps.
        let _ = self.shared.leader_is_lost.subscribe().wait_for(|lost| *lost).await;
    }

    /// The newest published root.
    pub fn root(&self) -> Root {
        self.shared.reader.root()
    }

    /// Where roots come from.
    pub fn reader(&self) -> Reader {
        self.shared.reader.clone()
    }

    /// Whether requests are served: see [`Handle::ready`].
    pub fn is_ready(&self) -> bool {
        self.shared.is_ready()
    }

    /// Where watchers are.
    pub fn hub(&self) -> Arc<Hub> {
        Arc::clone(&self.shared.hub)
    }

    /// Whether the disk has no room for more: what would take space is refused.
    pub fn is_disk_full(&self) -> bool {
        self.shared.disk_full.load(Ordering::Acquire)
    }

    /// What the member counts.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.shared.metrics
    }

    /// Proposals that wait to be applied, and what the log says of itself, as of a moment ago.
    pub fn figures(&self) -> (usize, Stats) {
        self.shared.figures.lock().expect("no holder of this lock panics").clone()
    }

    /// See [`Facts`].
    pub fn facts(&self) -> Facts {
        self.shared.facts()
    }

    /// A response header: H1, H2.
    pub fn header(&self, revision: i64, raft_term: u64) -> ResponseHeader {
        self.shared.header(revision, raft_term)
    }

    /// --quota-backend-bytes.
    pub fn quota(&self) -> Quota {
        self.shared.quota
    }

    /// Whether the quota has room for something of that cost (X4).
    pub fn has_room(&self, cost: u64) -> bool {
        self.shared.quota.has_room(self.shared.facts.db_size.load(Ordering::Relaxed), cost)
    }

    /// --max-txn-ops.
    pub fn max_txn_ops(&self) -> usize {
        self.shared.max_txn_ops
    }

    /// --warning-apply-duration.
    pub fn slow_apply(&self) -> Duration {
        self.shared.slow_apply
    }

    /// --max-request-bytes.
    pub fn max_request_bytes(&self) -> usize {
        self.shared.max_request_bytes
    }

    /// L3: an id for a lease whose client leaves the choice to us: positive, from the request ids.
    pub fn new_lease_id(&self) -> i64 {
        loop {
            let id = (self.shared.next_request_id() & (u64::MAX >> 1)) as i64;
            if id != 0 {
                return id;
            }
        }
    }

    pub(super) fn renew(&self, lease: i64) -> Result<Renewal, Status> {
        self.shared.lessor().renew(lease, self.shared.now())
    }

    pub(super) fn is_checkpointed(&self, lease: i64) -> bool {
        self.shared.lessor().is_checkpointed(lease, self.shared.now())
    }

    /// Whether this member leads and has its lessor running.
    pub(crate) fn is_primary(&self) -> bool {
        self.shared.lessor().is_primary()
    }

    /// The core's time as of its last step.
    pub fn now(&self) -> Duration {
        self.shared.now()
    }

    /// Z3.
    pub fn request_timeout(&self) -> Duration {
        self.shared.request_timeout
    }

    pub(super) fn ask_leader(&self, asked: LeaseAsked) -> Result<(), Status> {
        self.shared.put(|inbox| inbox.leases.push(asked))
    }

    /// (granted TTL, remaining TTL) of a lease, in seconds.
    pub fn lease_ttl(&self, lease: i64) -> Option<(i64, i64)> {
        // The core's time stands still between its steps, but some time has always passed: right after a grant, the
        // first second has begun.
        self.shared.lessor().ttl(lease, self.shared.now() + Duration::from_nanos(1))
    }

    /// All lease ids, by remaining time ascending.
    pub fn leases(&self) -> Vec<i64> {
        self.shared.lessor().ids()
    }

    /// Encodes a message as an answer.
    pub fn reply<M: prost::Message>(&self, message: &M) -> Answer {
        Ok(Reply::of(message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn z2_requests_are_refused_while_too_many_entries_wait_to_be_applied() {
        let disk = std::sync::Arc::new(trilith_disk::sim::SimDisk::new());
        let config = Config { map: false, ..Config::new("data".into(), disk, &crate::runtime::Inline) };
        let (_core, handle) = crate::core::Core::open(config).unwrap();
        let put = Command::Put(trilith_proto::etcdserverpb::PutRequest::default());
        for (commit, refused) in [(5001, None), (5002, Some(status::TOO_MANY_REQUESTS))] {
            handle.shared.publish_facts(&Facts { commit, applied: 1, ..Facts::default() }, false, false);
            assert_eq!(handle.submit(&put, Stopwatch::start()).err(), refused);
        }
    }

    #[test]
    fn i2_request_ids_are_those_of_one_member_and_one_start() {
        let ids = [0, 1, 1 << 47, u64::MAX].map(|start| first_request_id(0x8e9e_05c5_2164_694d, start));
        for (i, id) in ids.iter().enumerate() {
            assert_eq!(id >> 47, 0x694d << 1, "{id:x} has room to count");
            assert!(ids[..i].iter().all(|other| id.abs_diff(*other) > 1 << 32), "{ids:x?}");
        }
    }
}
