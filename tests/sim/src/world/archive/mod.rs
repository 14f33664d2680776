//! The continuous backup: each process runs the server's writer against one target that has faults of its own.
//!
//! The backup has its own stream of random numbers. `check` restores from the archive.

mod check;
mod target;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use trilith_backup::writer::{Clock, Job, Policy, STEP_INTERVAL, Writer};
use trilith_backup::{Identities, Recipients};
use trilith_member::core::WallClock;

use self::target::Fault;
pub use self::target::SimTarget;
use crate::random::Random;
use crate::world::{Event, MAX_JOB_TIME, World};

/// On average, one in this many steps of the writers begins or ends an outage, and one checks a restore.
const STEPS_PER_OUTAGE: u64 = 120;
const STEPS_PER_RESTORE: u64 = 200;

/// The true time.
#[derive(Debug, Default)]
struct SimClock(AtomicU64);

impl WallClock for SimClock {
    fn micros(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Clock for SimClock {
    fn pause(&self, _: Duration) {}
}

/// The backup of a world.
#[derive(Debug, Default)]
pub struct Archive {
    /// The target of all members.
    pub target: SimTarget,
    /// Members that cannot reach it.
    pub cut_off: Vec<u64>,
    /// The recipients of the members that start from now on.
    pub recipients: Option<Recipients>,
    /// The keys with which restores decrypt.
    pub identities: Identities,
    /// None if the world has no backup.
    policy: Option<Policy>,
    clock: Arc<SimClock>,
    random: Random,
}

impl Archive {
    pub(super) fn set_now(&self, now: Duration) {
        self.clock.0.store(now.as_micros() as u64, Ordering::Relaxed);
    }

    /// Runs a member's jobs that are due, and begins new ones.
    fn step(
        &mut self,
        now: Duration,
        number: u64,
        backup: &mut (Writer, Vec<(Duration, Job)>),
        has_faults: bool,
    ) {
        let (writer, jobs) = backup;
        for (_, job) in jobs.extract_if(.., |(due, _)| *due <= now) {
            self.target.state().fault = match has_faults && self.random.one_in(8) {
                _ if self.cut_off.contains(&number) => Fault::Outage,
                true => *self.random.pick(&[Fault::Outage, Fault::Broken, Fault::Late]),
                false => Fault::None,
            };
            writer.finish(now, job());
            self.target.state().fault = Fault::None;
        }
        for job in writer.step(now) {
            let is_slow = has_faults && self.random.one_in(4);
            jobs.push((if is_slow { now + self.random.time(STEP_INTERVAL, MAX_JOB_TIME) } else { now }, job));
        }
    }
}

impl World {
    /// Gives a backup to all members that start from now on.
    pub fn enable_backup(&mut self, policy: Policy) {
        (self.archive.policy, self.archive.random) = (Some(policy), Random::new(self.seed, 20));
        self.schedule(self.now, Event::StepBackups);
    }

    pub(crate) fn enable_random_backup(&mut self) {
        let mut random = Random::new(self.seed, 21);
        self.enable_backup(Policy {
            base_interval: Duration::from_secs(*random.pick(&[8, 20, 3600, 3600])),
            max_age: Duration::from_secs(*random.pick(&[0, 0, 20])),
            max_bases: *random.pick(&[0, 0, 1, 3]),
        });
    }

    pub(super) fn start_backup(&mut self, number: u64) {
        let archive = &self.archive;
        if let Some(policy) = archive.policy
            && let Some(member) = self.members.get_mut(&number)
            && let Some(process) = &mut member.process
        {
            archive.set_now(self.now);
            let (target, clock) = (Arc::new(archive.target.clone()), archive.clock.clone());
            let recipients = archive.recipients.clone();
            let writer = Writer::new(&mut process.core, &member.config, target, policy, recipients, clock);
            process.backup = Some((writer, Vec::new()));
        }
    }

    pub(super) fn step_backups(&mut self) {
        let (now, has_faults) = (self.now, self.play.is_active() && !self.play.is_healed);
        self.archive.set_now(now);
        if has_faults {
            self.disturb_target();
        }
        for (number, member) in &mut self.members {
            let running = member.process.as_mut().filter(|process| process.busy_until <= now + STEP_INTERVAL);
            if let Some(backup) = running.and_then(|process| process.backup.as_mut()) {
                let gaps = &member.config.metrics.backup().gaps;
                let before = gaps.get();
                self.archive.step(now, *number, backup, has_faults);
                self.play.counts.backup_gaps += gaps.get() - before;
            }
        }
        if has_faults && self.archive.random.one_in(STEPS_PER_RESTORE) {
            self.check_random_restore();
        }
        self.schedule(now + STEP_INTERVAL, Event::StepBackups);
    }

    /// Begins or ends an outage for some or all members, and lets late puts arrive.
    fn disturb_target(&mut self) {
        let Archive { target, cut_off, random, .. } = &mut self.archive;
        if random.one_in(STEPS_PER_OUTAGE) {
            let (begins, for_all) = (cut_off.is_empty(), random.one_in(2));
            *cut_off =
                self.members.keys().copied().filter(|_| begins && (for_all || random.one_in(2))).collect();
            self.trace.event(
                self.now,
                &[40],
                format_args!("the backup's target is unreachable for {cut_off:?}"),
            );
        }
        let state = &mut *target.state();
        state.objects.extend(state.late.extract_if(.., |_| random.one_in(30)));
    }
}
