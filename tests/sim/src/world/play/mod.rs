//! Plays a script: client requests, faults, and an operator who repairs the cluster.

mod backups;
mod calls;
mod faults;
mod locks;
mod operator;
mod requests;
mod triggers;
mod watchers;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use trilith_rpc::response::Response;
use trilith_rpc::status::Status;

pub(super) use self::calls::Connected;
use crate::random::Random;
use crate::script::{Action, Step};
use crate::world::{Event, World};

/// How often the checker compares all members.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// An event of the player.
#[derive(Debug)]
pub(crate) enum PlayEvent {
    /// Plays the step with this number.
    Step(usize),
    /// Plays a step that has waited for a message: step, sender, receiver.
    Triggered(usize, u64, u64),
    /// Ends the fault of the step with this number.
    Heal(usize),
    /// A call arrives at its member.
    Deliver(usize),
    /// The answer of a call arrives at its client.
    Respond(usize, Box<Result<Response, Status>>),
    /// A call reaches its client's timeout.
    Timeout(usize),
    /// A client renews a lease, or gives it up.
    MaintainLease(i64),
    /// A watcher reconnects.
    Watch(usize),
    /// A backup is read and restored.
    RestoreBackup(Box<backups::Backup>),
    /// Kills a member that has voted.
    Kill(u64),
    CutPower(u64),
    Sample,
    Operate,
}

/// The state of the clients, the faults and the operator.
#[derive(Debug, Default)]
pub(crate) struct Play {
    is_active: bool,
    /// All faults have ended.
    pub(crate) is_healed: bool,
    pub(crate) random: Random,
    steps: Vec<Step>,
    /// The steps that are still to be played: their reserved order, and their number.
    remaining: VecDeque<(u64, usize)>,
    /// The numbers of the steps that wait for a message.
    waiting: Vec<usize>,
    calls: calls::Calls,
    watchers: watchers::Watchers,
    holders: locks::Holders,
    operator: operator::Operator,
    /// Members that vote before this time are killed.
    kill_voters_until: Duration,
    /// For each active disk fault, the members that it affects.
    faulty_disks: BTreeMap<usize, Vec<u64>>,
    /// Coverage counters.
    pub(crate) counts: Counts,
}

/// Counts events of a run. They show whether the simulator exercises what it should.
#[derive(Debug, Default, Clone, Copy)]
#[allow(missing_docs, reason = "the field names are self-explanatory")]
pub struct Counts {
    pub watch_events: u64,
    pub watchers_resumed: u64,
    pub backups_restored: u64,
    pub points_in_time_restored: u64,
    pub backup_gaps: u64,
    pub members_joined: u64,
    pub members_removed: u64,
    pub learners_promoted: u64,
    pub leases_granted: u64,
    pub locks_acquired: u64,
    pub pages_repaired: u64,
    pub stores_repaired: u64,
    pub faults_injected: u64,
    pub stalls: u64,
    /// Reports that a peer is down: true ones, and those about a leader that may be running.
    pub refused_dials: u64,
    pub wrong_hints: u64,
    /// Repairs at startup.
    pub rescues_with_entries: u64,
    pub rescues_with_store: u64,
    /// Steps after which a member had applied entries that its own log was still writing.
    pub steps_ahead_of_log: u64,
    pub power_cuts_ahead_of_log: u64,
}

impl Play {
    pub(crate) fn is_active(&self) -> bool {
        self.is_active
    }
}

impl World {
    /// Starts a script, with only those steps for which `plays` returns true. The cluster has `count` members.
    pub(crate) fn begin(&mut self, steps: Vec<Step>, plays: impl Fn(usize) -> bool, count: u64) {
        self.play.is_active = true;
        self.play.random = Random::new(self.seed, 6);
        for number in (0..steps.len()).filter(|number| plays(*number)) {
            let order = self.next_order();
            self.play.remaining.push_back((order, number));
        }
        self.play.remaining.make_contiguous().sort_by_key(|(_, number)| steps[*number].at);
        self.play.steps = steps;
        self.schedule_next_step();
        self.play.operator.begin(count);
        self.schedule(SAMPLE_INTERVAL, Event::Play(PlayEvent::Sample));
        self.schedule(SAMPLE_INTERVAL, Event::Play(PlayEvent::Operate));
    }

    /// Schedules the next step.
    fn schedule_next_step(&mut self) {
        if let Some((order, number)) = self.play.remaining.pop_front() {
            self.schedule_as(order, self.play.steps[number].at, Event::Play(PlayEvent::Step(number)));
        }
    }

    pub(crate) fn play(&mut self, event: PlayEvent) {
        match event {
            PlayEvent::Step(number) => {
                self.schedule_next_step();
                match self.play.steps[number].trigger {
                    Some(_) => self.play.waiting.push(number),
                    None => self.play_step(number, self.members.keys().copied().collect()),
                }
            }
            PlayEvent::Triggered(number, from, to) => self.play_triggered(number, from, to),
            PlayEvent::Heal(number) => self.heal(number),
            PlayEvent::Deliver(call) => self.deliver_call(call),
            PlayEvent::Respond(call, answer) => self.receive(call, *answer),
            PlayEvent::Timeout(call) => self.time_out(call),
            PlayEvent::MaintainLease(lease) => self.maintain_lease(lease),
            PlayEvent::Watch(watcher) => self.watch(watcher),
            PlayEvent::RestoreBackup(backup) => self.restore_backup(*backup),
            PlayEvent::Kill(number) => self.kill_voter(number),
            PlayEvent::CutPower(number) => self.cut_power(number),
            PlayEvent::Sample => {
                self.sample();
                self.check_repairs();
                self.schedule(self.now + SAMPLE_INTERVAL, Event::Play(PlayEvent::Sample));
            }
            PlayEvent::Operate => self.operate(),
        }
    }

    /// Plays a step now. A fault selects among `members` by position.
    fn play_step(&mut self, number: usize, members: Vec<u64>) {
        match self.play.steps[number].action.clone() {
            Action::Op(op) => {
                self.trace.event(self.now, &[20, number as u64], format_args!("[{number}] {op:?}"));
                self.perform(op, 2);
            }
            Action::Fault(fault) => {
                let numbers = [21, number as u64];
                self.trace.event(self.now, &numbers, format_args!("[{number}] {fault:?} among {members:?}"));
                self.play.counts.faults_injected += 1;
                self.inject(number, fault, members);
            }
        }
    }

    /// Has the checker compare all members that are up.
    pub(crate) fn sample(&mut self) {
        for member in self.members.values() {
            if let Some(process) = &member.process {
                self.checker.sample(member.number, &process.handle, member.damaged, &mut self.trace);
            }
        }
    }

    /// Selects one of the existing members.
    pub(crate) fn nth(&self, nth: u64) -> u64 {
        let at = nth as usize % self.members.len();
        *self.members.keys().nth(at).expect("there are members")
    }

    /// Breaks all connections to a member whose process has ended.
    pub(crate) fn disconnect(&mut self, number: u64) {
        self.break_calls(number);
        self.break_watchers(number);
    }
}
