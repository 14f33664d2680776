//! One member: its disk and its clock persist, its process comes and goes.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use trilith_backup::writer::{self, Writer};
use trilith_disk::Disk;
use trilith_disk::sim::{SimDisk, Survivors};
use trilith_member::config::{Config, Peer};
use trilith_member::core::{Core, Handle, Membership, PeerEvent};
use trilith_member::error::{Fatal, StartError};
use trilith_member::incarnation::Incarnation;
use trilith_member::maintenance::{Job, JobKind};
use trilith_rpc::response::Response;
use trilith_rpc::runtime::Inline;
use trilith_rpc::status::Status;

use crate::clock::Clock;
use crate::random::Random;

/// The real time when the simulation began, in milliseconds since 1970.
const EPOCH_MS: u64 = 1_700_000_000_000;

/// A client's call that a member is serving.
pub(crate) type PendingCall = Pin<Box<dyn Future<Output = Result<Response, Status>>>>;

/// A follower's lease request that the leader is serving.
pub(crate) type PendingLeaseCall = Pin<Box<dyn Future<Output = ()>>>;

/// A repair request that a peer is serving, with the number and the start of its sender.
pub(crate) struct PendingRepairCall {
    pub(crate) from: u64,
    pub(crate) start: u64,
    pub(crate) response: Pin<Box<dyn Future<Output = PeerEvent>>>,
}

/// The disk faults that currently affect a member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskFaults {
    /// How long a sync of the log takes; `MAX` if it hangs.
    pub sync_time: Duration,
    /// The disk is full.
    pub full: bool,
    /// A sync will fail, or has failed. The process must end.
    pub lost_sync: bool,
}

/// A member of the simulated cluster.
#[derive(Debug)]
pub struct Member {
    /// Identifies the member in names and URLs, counted from 1.
    pub number: u64,
    /// Its id in the cluster; 0 before its first start.
    pub id: u64,
    /// The configuration of each start.
    pub config: Config,
    /// Its disk.
    pub disk: SimDisk,
    /// The membership that it last gave to its transport.
    pub membership: Membership,
    /// Its monotonic clock.
    pub clock: Clock,
    /// None while it is down.
    pub process: Option<Box<Process>>,
    /// How many times it was started.
    pub starts: u64,
    /// The current disk faults.
    pub disk_faults: DiskFaults,
    /// Its files were damaged. It may refuse to work from now on, and the operator will replace it.
    pub damaged: bool,
    /// Set if it must repair the damage without the operator: when it was last seen damaged.
    pub(crate) repairing_since: Option<Duration>,
    /// It was removed from the cluster.
    pub retired: bool,
    /// Its disk is lost. It never starts again.
    pub lost: bool,
    /// What the wall clock showed at its last start.
    pub(crate) wall_ms: u64,
    /// It starts through `World::boot`, and compares incarnations with its peers.
    pub(crate) decides_start: bool,
    /// It has no data, and tells its peers so while it waits for its cluster.
    pub(crate) waits_empty: bool,
}

/// The running process of a member.
pub struct Process {
    /// The member's state machine.
    pub core: Core,
    /// The interface for request handlers.
    pub handle: Handle,
    pub(crate) incarnation: Option<Arc<Incarnation>>,
    /// What the member's clock showed when the process started.
    pub(crate) started_at: Duration,
    pub(crate) calls: Vec<(usize, PendingCall)>,
    /// Lease requests that this leader is serving, each with the number of the follower that sent it.
    pub(crate) lease_calls: Vec<(u64, PendingLeaseCall)>,
    pub(crate) repair_calls: Vec<PendingRepairCall>,
    /// The repaired pages and stores that the run has counted.
    pub(crate) repaired: (u64, u64),
    pub(crate) jobs: [Option<Job>; JobKind::ALL.len()],
    /// The backup's writer, and its jobs with the times at which they run.
    pub(crate) backup: Option<(Writer, Vec<(Duration, writer::Job)>)>,
    /// When the next step is due, and its order among events at the same time.
    pub(crate) wake: Option<(Duration, u64)>,
    /// The process is busy or paused until this time.
    pub(crate) busy_until: Duration,
}

impl std::fmt::Debug for Process {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Process").field("facts", &self.handle.status()).finish_non_exhaustive()
    }
}

/// The peer URLs of a member.
pub fn peer_urls(number: u64) -> Vec<String> {
    vec![format!("http://m{number}:2380")]
}

/// A member of a new cluster of `count` with very small limits: it truncates its log early, and keeps little of it in
/// memory.
pub fn small_config(number: u64, count: u64, seed: u64) -> Config {
    let peer = |number| Peer { name: format!("m{number}"), peer_urls: peer_urls(number) };
    Config {
        name: format!("m{number}"),
        client_urls: vec![format!("http://m{number}:2379")],
        initial_cluster: (1..=count).map(peer).collect(),
        wal_segment_bytes: 32 << 10,
        checkpoint_log_bytes: 8 << 10,
        scrub_interval: Duration::from_secs(1),
        max_wals: 1,
        snapshot_count: 60,
        catchup_entries: 30,
        raft_tail_bytes: 2 << 10,
        lease_checkpoints: true,
        seed: seed ^ number << 32,
        ..Config::new("data".into(), Arc::new(SimDisk::new()) as Arc<dyn Disk>, &Inline)
    }
}

/// Random sizes and intervals. No guarantee may depend on them.
pub fn random_config(number: u64, count: u64, seed: u64) -> Config {
    // The same for all members, except for what each member may choose for itself.
    let (mut random, mut own) = (Random::new(seed, 1), Random::new(seed ^ number << 32, 1));
    let pick = |random: &mut Random, from: &[u64]| *random.pick(from);
    let wal_segment_bytes = pick(&mut random, &[64 << 10, 256 << 10, 1 << 20]);
    let checkpoint_log_bytes = pick(&mut random, &[8 << 10, 32 << 10, 128 << 10]);
    let snapshot_count = pick(&mut random, &[60, 200, 1000]);
    Config {
        wal_segment_bytes,
        checkpoint_log_bytes,
        checkpoint_interval: Duration::from_secs(pick(&mut random, &[2, 10, 30])),
        max_wals: random.below(4) as usize + 1,
        snapshot_count,
        catchup_entries: snapshot_count / 2,
        raft_tail_bytes: pick(&mut random, &[2 << 10, 64 << 10]) as usize,
        lease_checkpoints: random.one_in(2),
        pre_vote: !random.one_in(8),
        max_learners: 2,
        // Members choose differently which entries are long. At 512 bytes, every delete is.
        long_entry_bytes: pick(&mut own, &[512, 3 << 10, 4 << 20]) as usize,
        spill_bytes: pick(&mut own, &[0, 16 << 10, 1 << 20]) as usize,
        ..small_config(number, count, seed)
    }
}

impl Member {
    pub(crate) fn new(number: u64, config: Config, now: Duration, drift_ppm: i64) -> Member {
        Member {
            number,
            id: 0,
            config,
            disk: SimDisk::new(),
            membership: Membership::default(),
            clock: Clock::new(now, drift_ppm),
            process: None,
            starts: 0,
            disk_faults: DiskFaults::default(),
            damaged: false,
            repairing_since: None,
            retired: false,
            lost: false,
            wall_ms: 0,
            decides_start: false,
            waits_empty: false,
        }
    }

    /// Starts the process on what its disk holds. `wall_ms` is the time of the wall clock, in milliseconds since the
    /// simulation began.
    pub(crate) fn start(&mut self, now: Duration, wall_ms: u64) -> Result<(), Fatal> {
        self.starts += 1;
        self.wall_ms = wall_ms;
        self.disk.set_now(now);
        let config = Config {
            disk: Arc::new(self.disk.clone()) as Arc<dyn Disk>,
            seed: self.config.seed.wrapping_add(self.starts),
            unix_ms: EPOCH_MS + wall_ms,
            ..self.config.clone()
        };
        let (core, handle) = Core::open(config.clone())?;
        let incarnation = self.decides_start.then(|| Incarnation::open(&config, &handle, false));
        self.id = handle.status().member_id;
        self.process = Some(Box::new(Process {
            core,
            handle,
            incarnation,
            started_at: self.clock.at(now),
            calls: Vec::new(),
            lease_calls: Vec::new(),
            repair_calls: Vec::new(),
            repaired: (self.config.metrics.repaired_pages.get(), self.config.metrics.repaired_stores.get()),
            jobs: Default::default(),
            backup: None,
            wake: None,
            busy_until: now,
        }));
        Ok(())
    }

    /// Checks that the durable checkpoint is not ahead of the durable log: a copy of the member must start after a
    /// power failure that loses all unsynced writes. Only a busy or full disk can have a log that lags.
    pub(crate) fn check_log_covers_checkpoint(&self) {
        if self.damaged || (self.disk.busy_until().is_none() && !self.disk_faults.full) {
            return;
        }
        let disk = Arc::new(self.disk.crash(self.disk.op_count(), Survivors::None));
        match Core::open(Config { disk, ..self.config.clone() }) {
            Ok(_) | Err(Fatal::Start(StartError::Removed)) => {}
            Err(error) => {
                panic!("member {} has a checkpoint that its durable log does not cover: {error}", self.number)
            }
        }
    }

    /// Applies the current faults to the disk.
    pub(crate) fn apply_disk_faults(&self) {
        self.disk.set_sync_time(self.disk_faults.sync_time);
        self.disk.set_limit(self.disk_faults.full.then(|| self.disk.used()));
    }

    /// Its published state; None while it is down.
    pub fn facts(&self) -> Option<trilith_member::core::MemberStatus> {
        self.process.as_ref().map(|process| process.handle.status())
    }
}

impl Process {
    /// Begins the jobs that are due, and returns their kinds.
    pub(crate) fn begin_jobs(&mut self) -> Result<Vec<JobKind>, Fatal> {
        let mut begun = Vec::new();
        for (kind, slot) in JobKind::ALL.into_iter().zip(&mut self.jobs) {
            if slot.is_none()
                && let Some(job) = self.core.begin_job(kind)?
            {
                *slot = Some(job);
                begun.push(kind);
            }
        }
        Ok(begun)
    }

    /// Shuts down cleanly: afterwards the store's file contains everything that was applied. `clock` is the time of
    /// the member's clock.
    pub(crate) fn stop(mut self: Box<Process>, clock: Duration) -> Result<(), Fatal> {
        let core = &mut self.core;
        core.close(clock - self.started_at)?;
        if let Some(job) = self.jobs[JobKind::Checkpoint as usize].take() {
            core.finish_job(job.run())?;
        }
        if let Some(job) = core.begin_last_checkpoint() {
            core.finish_job(job.run())?;
        }
        Ok(())
    }

    /// Removes and returns the calls that have been answered.
    pub(crate) fn answers(&mut self) -> Vec<(usize, Result<Response, Status>)> {
        let mut answered = Vec::new();
        self.calls.retain_mut(|(call, pending)| match poll(pending.as_mut()) {
            Some(answer) => {
                answered.push((*call, answer));
                false
            }
            None => true,
        });
        answered
    }
}

/// Decodes the response to a call.
pub(crate) fn decode<M: prost::Message + Default>(reply: &Response) -> M {
    M::decode(reply.message()).expect("the response has the expected type")
}

/// Polls a future without a waker: the simulator polls again after every step.
pub(crate) fn poll<F: Future + ?Sized>(future: Pin<&mut F>) -> Option<F::Output> {
    match future.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}
