//! The simulated world: members, the network between them, and one queue of events in the order of time.
//!
//! Everything that happens is an event of the queue, and all randomness comes from streams of the seed, so a seed
//! determines its run. A member's core takes a step when there is input for it or its deadline has come, as with the
//! real driver. Its background jobs take time. Its process can be killed in the middle of a step or of a job.

mod agreement;
pub(crate) mod archive;
mod manual;
pub(crate) mod play;
mod repair;
mod startup;
mod startup_repair;
mod transport;

use std::collections::{BTreeMap, BinaryHeap};
use std::time::Duration;

use trilith_member::config::Config;
use trilith_member::core::{LeaseCall, PeerEvent, Witness};
use trilith_member::error::Fatal;
use trilith_member::maintenance::{InstallResult, JobKind, JobResult, RepairCall};
use trilith_rpc::response::Response;
use trilith_rpc::status::Status;
use trilith_state::apply::members;

use crate::checker::Checker;
use crate::member::{Member, Process, poll, small_config};
use crate::net::Net;
use crate::random::Random;
use crate::script::{Crash, CrashPoint};
use crate::trace::Trace;
use crate::world::transport::{Installation, LATENCY, Packet};

/// The longest duration of a background job.
pub(crate) const MAX_JOB_TIME: Duration = Duration::from_secs(2);
/// Once a disk has recorded more operations than this, the older ones are made final: a crash no longer undoes them.
const MAX_UNSETTLED_OPS: usize = 1000;

/// An event of the queue. Members are identified by their numbers.
#[derive(Debug)]
pub(crate) enum Event {
    /// A background job of a member is done: member, start, kind of job.
    Job(u64, u64, JobKind),
    Arrive(Box<Packet>),
    /// The sender of a snapshot checks for an answer.
    Await(Box<Installation>),
    /// The transport reports something to a process: member, start, event.
    Notify(u64, u64, Box<PeerEvent>),
    /// A follower's lease request arrives at the leader: follower, leader (0 if unknown), request, witness.
    LeaseCall(u64, u64, LeaseCall, Option<Witness>),
    /// A lease request could not be delivered. The follower is told.
    DropLeaseCall(u64, LeaseCall),
    /// A repair request arrives: sender, its start, receiver, request.
    RepairCall(u64, u64, u64, RepairCall),
    Start(u64),
    /// The repair of a member that cannot start continues: member, start.
    StartupRepair(u64, u64),
    /// There may be new input for a member.
    Wake(u64),
    /// The writers of the continuous backup take a step.
    StepBackups,
    /// An event of the script's player.
    Play(play::PlayEvent),
}

#[derive(Debug)]
struct Scheduled {
    at: Duration,
    order: u64,
    event: Event,
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Scheduled) -> bool {
        self.order == other.order
    }
}

impl Eq for Scheduled {}

impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Scheduled) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Scheduled {
    /// Reversed, since the heap returns its greatest element first, and the earliest event is wanted.
    fn cmp(&self, other: &Scheduled) -> std::cmp::Ordering {
        (other.at, other.order).cmp(&(self.at, self.order))
    }
}

/// The number of a call, and its answer.
pub(crate) type Answered = (usize, Result<Response, Status>);

/// A simulated cluster with its clients and its checker.
#[derive(Debug)]
pub struct World {
    /// The source of all randomness.
    pub seed: u64,
    /// The true time since the start.
    pub now: Duration,
    /// The members by their numbers, which count from 1.
    pub members: BTreeMap<u64, Member>,
    /// The network between the members.
    pub net: Net,
    /// Members that a test has isolated.
    pub isolated: Vec<u64>,
    /// Set by a test: all repair requests fail, as they do at etcd members.
    pub drops_repair_calls: bool,
    /// How much longer those calls take than other messages.
    pub repair_call_delay: Duration,
    /// Whether snapshots travel as images, or as bbolt files.
    pub sends_images: bool,
    /// Set by a test: the checker ignores this member, which has diverged.
    pub unchecked: Option<u64>,
    /// Redirected addresses: the number in an address, and the member that listens there (0 for none).
    pub misrouted: BTreeMap<u64, u64>,
    /// The continuous backup.
    pub archive: archive::Archive,
    /// Checks every step and every answer.
    pub checker: Checker,
    /// The record of the run.
    pub trace: Trace,
    /// How many snapshots were installed.
    pub snapshots_installed: u64,
    /// How many snapshots were reported to their senders as installed or not needed.
    pub snapshots_acknowledged: u64,
    /// How many snapshots arrived with changed bytes.
    pub snapshots_corrupted: u64,
    /// How many times a leader read entries back from its log.
    pub log_reads: u64,
    /// How many messages arrived at the wrong member.
    pub messages_misdelivered: u64,
    /// Random numbers for everything outside the network and the player.
    pub random: Random,
    /// Whether some members start without the fast quorum.
    pub(crate) mixes_fast_quorum: bool,
    queue: BinaryHeap<Scheduled>,
    order: u64,
    /// Members that are to end in the middle of a step or job: when, how, and how long they stay down.
    pub(crate) pending_crashes: BTreeMap<u64, (CrashPoint, Crash, Duration)>,
    /// Members that are repairing their files in order to start.
    pub(crate) startup_repairs: BTreeMap<u64, startup_repair::RunningRepair>,
    /// The member whose damage such a repair removes completely.
    damaged_at_rest: Option<u64>,
    comparisons: BTreeMap<u64, agreement::Comparisons>,
    pub(crate) play: play::Play,
}

impl World {
    /// Creates a world without members.
    pub fn empty(seed: u64, verbose: bool) -> World {
        World {
            seed,
            now: Duration::ZERO,
            members: BTreeMap::new(),
            net: Net::new(Random::new(seed, 2)),
            isolated: Vec::new(),
            drops_repair_calls: false,
            repair_call_delay: Duration::ZERO,
            sends_images: seed.is_multiple_of(2),
            unchecked: None,
            misrouted: BTreeMap::new(),
            archive: archive::Archive::default(),
            checker: Checker::default(),
            trace: Trace::new(verbose),
            snapshots_installed: 0,
            snapshots_acknowledged: 0,
            snapshots_corrupted: 0,
            log_reads: 0,
            messages_misdelivered: 0,
            random: Random::new(seed, 3),
            mixes_fast_quorum: false,
            queue: BinaryHeap::new(),
            order: 0,
            pending_crashes: BTreeMap::new(),
            startup_repairs: BTreeMap::new(),
            damaged_at_rest: None,
            comparisons: BTreeMap::new(),
            play: play::Play::default(),
        }
    }

    /// Creates and starts a cluster of `count` small members. Without a script, faults occur only if a test injects
    /// them.
    pub fn new(count: u64, seed: u64) -> World {
        let mut world = World::empty(seed, false);
        for number in 1..=count {
            world.add(number, small_config(number, count, seed));
        }
        world
    }

    /// Adds a member with an empty disk, and starts it.
    pub fn add(&mut self, number: u64, config: Config) {
        self.members.insert(number, Member::new(number, config, self.now, 0));
        self.start(number);
    }

    pub(crate) fn schedule(&mut self, at: Duration, event: Event) {
        let order = self.next_order();
        self.schedule_as(order, at, event);
    }

    /// Schedules an event with an order that was reserved earlier. This keeps the queue short, which makes it fast.
    pub(crate) fn schedule_as(&mut self, order: u64, at: Duration, event: Event) {
        self.queue.push(Scheduled { at: at.max(self.now), order, event });
    }

    /// Reserves a sequence number. It breaks ties between events at the same time.
    pub(crate) fn next_order(&mut self) -> u64 {
        self.order += 1;
        self.order
    }

    /// Handles all events up to a time.
    pub fn run_until(&mut self, end: Duration) {
        loop {
            // The next step of a member changes too often to keep it in the queue.
            let wakes = self.members.iter().filter_map(|(number, member)| {
                member.process.as_ref().and_then(|process| Some((process.wake?, *number)))
            });
            let due = self.queue.peek().map(|due| (due.at, due.order));
            let first = wakes.min().filter(|(wake, _)| due.is_none_or(|due| *wake < due));
            if let Some(((at, _), number)) = first.filter(|((at, _), _)| *at <= end) {
                self.now = at;
                self.step(number);
            } else if first.is_none()
                && due.is_some_and(|(at, _)| at <= end)
                && let Some(due) = self.queue.pop()
            {
                self.now = due.at;
                self.dispatch(due.event);
            } else {
                break;
            }
        }
        self.now = self.now.max(end);
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            Event::Job(number, start, kind) => self.finish_job(number, start, kind),
            Event::Arrive(packet) => self.arrive(*packet),
            Event::Await(installation) => self.await_installation(installation),
            Event::Notify(number, start, event) => {
                if self.process(number, start).is_some() {
                    self.notify(number, *event);
                }
            }
            Event::LeaseCall(number, leader, request, witness) => {
                self.deliver_lease_call(number, leader, request, witness)
            }
            Event::DropLeaseCall(number, request) => {
                drop(request);
                self.wake(number);
            }
            Event::RepairCall(from, start, to, call) => self.deliver_repair_call(from, start, to, call),
            Event::Start(number) => {
                if self.members.get(&number).is_some_and(|member| member.process.is_none() && !member.lost) {
                    self.start(number);
                }
            }
            Event::StartupRepair(number, start) => self.continue_startup_repair(number, start),
            Event::Wake(number) => self.wake(number),
            Event::StepBackups => self.step_backups(),
            Event::Play(event) => self.play(event),
        }
    }

    /// Whether messages from one member can reach another.
    pub(crate) fn reaches(&self, from: u64, to: u64) -> bool {
        !self.isolated.contains(&from) && !self.isolated.contains(&to) && self.net.reaches(from, to)
    }

    pub(crate) fn connects(&self, one: u64, other: u64) -> bool {
        self.reaches(one, other) && self.reaches(other, one)
    }

    pub(crate) fn process(&self, number: u64, start: u64) -> Option<&Process> {
        self.members.get(&number).filter(|member| member.starts == start)?.process.as_deref()
    }

    /// Starts a member on what its disk holds. Panics if it fails to start without an injected cause.
    pub fn start(&mut self, number: u64) {
        let now = self.now;
        let wall_ms = self.wall_clock(number);
        self.startup_repairs.remove(&number);
        let Some(member) = self.members.get_mut(&number) else { return };
        member.apply_disk_faults();
        if let Err(error) = member.start(now, wall_ms) {
            let (id, damaged, full) = (member.id, member.damaged, member.disk_faults.full);
            // The answer to its removal may have been lost.
            let removed = self.members.values().any(|other| other.membership.removed.contains(&id));
            let Some(member) = self.members.get_mut(&number) else { return };
            member.retired |= removed;
            member.repairing_since = None;
            let is_expected = damaged || member.retired || full;
            assert!(is_expected, "member {number} failed to start: {error}");
            let retry_at = now + Duration::from_secs(1);
            self.trace.event(now, &[1, number], format_args!("m{number} cannot start: {error}"));
            // The operator replaces a damaged member, and a removed one never starts again.
            if !member.damaged && !member.retired {
                self.schedule(retry_at, Event::Start(number));
            }
            return self.begin_startup_repair(number, &error);
        }
        // The choice is made at each start, so a follower's setting also changes within a term.
        if self.mixes_fast_quorum && self.random.one_in(4) {
            self.disable_fast_quorum(number);
        }
        self.start_backup(number);
        self.checker.forget(number);
        let applied = self.members[&number].process.as_ref().map_or(0, |p| p.handle.root().applied().0);
        self.trace.event(now, &[2, number, applied], format_args!("m{number} starts at entry {applied}"));
        self.wake(number);
    }

    /// The wall clock in milliseconds. It may have been set back while the member was down.
    fn wall_clock(&mut self, number: u64) -> u64 {
        let true_time = self.now.as_millis() as u64;
        if !self.play.is_active() {
            return true_time;
        }
        match self.random.below(8) {
            0 => self.random.below(true_time + 1),
            // The clock of this machine stood still while it was off.
            1 => self.members.get(&number).map_or(0, |member| member.wall_ms),
            _ => true_time,
        }
    }

    /// Schedules a step of the member as soon as possible.
    pub(crate) fn wake(&mut self, number: u64) {
        self.wake_by(number, self.now);
    }

    fn wake_by(&mut self, number: u64, at: Duration) {
        let order = self.next_order();
        let Some(process) = self.members.get_mut(&number).and_then(|member| member.process.as_mut()) else {
            return;
        };
        let at = at.max(process.busy_until).max(self.now);
        if process.wake.is_none_or(|(due, _)| at < due) {
            process.wake = Some((at, order));
        }
    }

    /// Pauses a process.
    pub fn pause(&mut self, number: u64, time: Duration) {
        let until = self.now + time;
        if let Some(process) = self.members.get_mut(&number).and_then(|member| member.process.as_mut()) {
            process.busy_until = process.busy_until.max(until);
            process.wake = None;
        }
        self.wake_by(number, until);
    }

    /// Has a member take a step, as the real driver does, and passes on its output.
    fn step(&mut self, number: u64) {
        let now = self.now;
        let Some(member) = self.members.get_mut(&number) else { return };
        let Some(mut process) = member.process.take() else { return };
        process.wake = None;
        // A test that drives the world may want to crash the disk at any of its operations.
        if self.play.is_active() && member.disk.op_count() > MAX_UNSETTLED_OPS {
            member.disk.settle();
        }
        member.disk.set_now(now);
        self.archive.set_now(now);
        let ops_before = member.disk.op_count();
        // A runtime may poll its tasks in any order.
        let mut answers = if self.random.one_in(2) { process.answers() } else { Vec::new() };
        let time = member.clock.at(now) - process.started_at;
        let stepped = process.core.step_in_real_time(time).and_then(|()| {
            if process.core.run_slice()? {
                process.core.record_slice_time(Duration::from_micros(100));
            }
            process.begin_jobs()
        });
        if self.crash_if_pending(number, CrashPoint::InStep, ops_before) {
            return;
        }
        let begun = match stepped {
            Ok(begun) => begun,
            Err(error) => return self.fatal(number, &error),
        };
        answers.append(&mut process.answers());
        for (follower, _) in
            process.lease_calls.extract_if(.., |(_, pending)| poll(pending.as_mut()).is_some())
        {
            self.schedule(now + LATENCY, Event::Wake(follower));
        }
        self.poll_repairs(number, &mut process);
        let outgoing = process.core.take_outgoing();
        self.after_step(number, process, &begun, answers);
        if let Some(outgoing) = outgoing {
            self.send(number, outgoing);
        }
        self.check_founding(number);
        self.compare_with_peers(number);
    }

    /// Puts the process back, has the checker check it, and schedules its next step.
    fn after_step(
        &mut self,
        number: u64,
        mut process: Box<Process>,
        jobs: &[JobKind],
        answers: Vec<Answered>,
    ) {
        let now = self.now;
        let Some(member) = self.members.get_mut(&number) else { return };
        let damaged = member.damaged;
        if self.unchecked != Some(number) && !member.decides_start {
            self.checker.observe(now, number, &process.core, &process.handle, damaged);
        }
        self.play.counts.steps_ahead_of_log += u64::from(process.core.is_ahead_of_log());
        let facts = process.handle.status();
        let state = [number, facts.applied, facts.commit, facts.term, facts.leader];
        self.trace.number(&state);
        if process.core.is_removed() {
            self.trace.event(now, &[3, number], format_args!("m{number} was removed and exits"));
            let id = facts.member_id;
            let applied_removal = members::is_removed(process.handle.root().view(), id).unwrap_or(damaged);
            let stopped = process.stop(member.clock.at(now));
            let is_expected = damaged || member.disk_faults.full || member.disk_faults.lost_sync;
            let is_known = |member: &Member| member.membership.removed.contains(&id);
            assert!(
                applied_removal || self.members.values().any(is_known),
                "member {number} exited as removed, but no member has applied its removal"
            );
            assert!(
                stopped.is_ok() || is_expected,
                "member {number} failed to shut down cleanly: {stopped:?}"
            );
            return self.disconnect(number);
        }
        process.busy_until = now + Duration::from_micros(20 + self.random.below(60));
        let deadline = member.clock.when(process.core.deadline() + process.started_at);
        let busy = member.disk.busy_until();
        let start = member.starts;
        member.process = Some(process);
        self.wake_by(number, busy.map_or(deadline, |busy| deadline.min(busy)));
        for kind in jobs {
            let is_slow = self.random.one_in(10) && !self.play.is_healed;
            let max = if is_slow { MAX_JOB_TIME } else { Duration::from_millis(20) };
            let time = self.random.time(Duration::from_micros(200), max);
            // Tests that drive the world do not wait for jobs.
            let time = if self.play.is_active() { time } else { Duration::ZERO };
            self.schedule(now + time, Event::Job(number, start, *kind));
        }
        for answered in answers {
            self.answered(number, answered);
        }
        self.poll_watchers(number);
    }

    /// Handles a fatal error of a member. Panics unless an injected fault explains it. The member is started again.
    fn fatal(&mut self, number: u64, error: &Fatal) {
        if self.stop_quarantined(number, error) {
            return;
        }
        let member = &self.members[&number];
        let is_beyond_repair = member.damaged && member.repairing_since.is_none();
        let is_expected = is_beyond_repair || member.disk_faults.lost_sync;
        assert!(is_expected, "member {number} exited without an injected fault: {error}");
        let ops = member.disk.op_count();
        self.trace.event(self.now, &[4, number], format_args!("m{number} exits: {error}"));
        self.terminate(number, Crash::Killed, ops);
        if !is_beyond_repair {
            self.schedule(self.now + Duration::from_secs(1), Event::Start(number));
        }
    }

    /// Ends a member that was to end in the middle of this step or job, after a random operation of its disk. Returns
    /// whether it did. `ops_before` is the number of operations before the step or job.
    fn crash_if_pending(&mut self, number: u64, point: CrashPoint, ops_before: usize) -> bool {
        if self.pending_crashes.get(&number).is_none_or(|(pending_crashes, ..)| *pending_crashes != point) {
            return false;
        }
        let ops_after = self.members[&number].disk.op_count();
        // Without a write there is no middle.
        if ops_after == ops_before {
            return false;
        }
        let Some((_, end, downtime)) = self.pending_crashes.remove(&number) else { return false };
        let cut = ops_before + self.random.below((ops_after - ops_before) as u64 + 1) as usize;
        self.terminate(number, end, cut);
        self.schedule(self.now + downtime, Event::Start(number));
        true
    }

    /// Ends a process. Its disk loses all operations after the first `ops`.
    fn terminate(&mut self, number: u64, end: Crash, ops: usize) {
        self.startup_repairs.remove(&number);
        let Some(member) = self.members.get_mut(&number) else { return };
        let was_ahead = member.process.take().is_some_and(|process| process.core.is_ahead_of_log());
        self.play.counts.power_cuts_ahead_of_log += u64::from(was_ahead && matches!(end, Crash::Power(_)));
        member.disk = match end {
            Crash::Killed => member.disk.killed(ops),
            Crash::Power(survivors) => member.disk.crash(ops, survivors),
        };
        member.disk_faults.lost_sync = false;
        member.waits_empty = false;
        self.trace.event(self.now, &[5, number, ops as u64], format_args!("m{number} is down: {end:?}"));
        if matches!(end, Crash::Killed) {
            self.close_streams(number);
        }
        self.disconnect(number);
    }

    /// Ends a member without a shutdown. It stays down.
    pub fn crash(&mut self, number: u64, end: impl Into<Crash>) {
        let end = end.into();
        let ops = self.members[&number].disk.op_count();
        self.terminate(number, end, ops);
    }

    /// Whether a member is running.
    pub fn is_up(&self, number: u64) -> bool {
        self.members.get(&number).is_some_and(|member| member.process.is_some())
    }

    fn finish_job(&mut self, number: u64, start: u64, kind: JobKind) {
        let Some(member) = self.members.get_mut(&number).filter(|member| member.starts == start) else {
            return;
        };
        if member.disk_faults.sync_time == Duration::MAX {
            self.schedule(self.now + Duration::from_millis(100), Event::Job(number, start, kind));
            return;
        }
        let ops_before = member.disk.op_count();
        let Some(job) = member.process.as_mut().and_then(|process| process.jobs[kind as usize].take()) else {
            return;
        };
        let result = job.run();
        if kind == JobKind::Checkpoint {
            member.check_log_covers_checkpoint();
        }
        let Some(process) = member.process.as_mut() else { return };
        self.log_reads += u64::from(kind == JobKind::LogRead);
        if let JobResult::Install(phase) = &result {
            self.snapshots_installed += u64::from(matches!(phase, InstallResult::Built(Ok(()))));
            self.trace.event(self.now, &[6, number], format_args!("m{number} installs a snapshot: {phase}"));
        }
        let finished = process.core.finish_job(result);
        if self.crash_if_pending(number, CrashPoint::InJob, ops_before) {
            return;
        }
        match finished {
            Ok(()) => self.wake(number),
            Err(error) => self.fatal(number, &error),
        }
    }
}
