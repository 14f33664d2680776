//! Injects faults, and ends them.

use std::time::Duration;

use trilith_disk::Disk;
use trilith_disk::sim::{SimDisk, Survivors};
use trilith_proto::raftpb;

use super::PlayEvent;
use crate::random::Random;
use crate::script::{Action, Crash, CrashPoint, Damage, Fault, Links, Misrouted};
use crate::world::{Event, MAX_JOB_TIME, World};

/// How long a sync of a healthy disk takes.
const SYNC_TIME: Duration = Duration::from_micros(150);

fn at_position(numbers: &[u64], nth: u64) -> u64 {
    numbers[nth as usize % numbers.len()]
}

impl World {
    /// How long a member's syncs take between faults. In half of the runs, every third member has a slow disk
    /// throughout. It is often ahead of its log, so all other faults meet that state.
    pub(super) fn usual_sync_time(&self, number: u64) -> Duration {
        let mut random = Random::new(self.seed, 17);
        if random.one_in(2) && number.is_multiple_of(3) && !self.play.is_healed {
            random.time(Duration::from_millis(40), Duration::from_millis(250))
        } else {
            SYNC_TIME
        }
    }

    /// Injects a fault. It selects among the members `numbers` by position.
    pub(super) fn inject(&mut self, fault_number: usize, fault: Fault, numbers: Vec<u64>) {
        self.give_wrong_hints(&numbers);
        let at = |nth: u64| at_position(&numbers, nth);
        let both = |one: u64, other: u64| [(one, other), (other, one)];
        let duration = match fault {
            Fault::Crash { nth, when, end, downtime } => return self.crash_at(at(nth), when, end, downtime),
            Fault::Blackout { survivors, downtime } => return self.black_out(survivors, downtime),
            Fault::KilledVoters { time } => {
                self.play.kill_voters_until = self.now + time;
                return;
            }
            Fault::Pause { nth, time } => {
                self.stall(Links::To(nth), &numbers, time);
                return self.pause(at(nth), time);
            }
            Fault::Stall { links, time } => {
                self.play.counts.stalls += 1;
                return self.stall(links, &numbers, time);
            }
            Fault::LostSync { nth, after } => return self.lose_sync(at(nth), after),
            Fault::ClockJump { nth, by } => return self.jump_clock(at(nth), by),
            Fault::Damage { nth, how } => return self.damage(at(nth), how),
            Fault::Cut { nth, time } => {
                let one = at(nth);
                self.net.cut(fault_number, numbers.iter().flat_map(|other| both(one, *other)));
                time
            }
            Fault::OneWay { from, to, time } => {
                self.net.cut(fault_number, [(at(from), at(to))]);
                time
            }
            Fault::Between { one, other, time } => {
                self.net.cut(fault_number, both(at(one), at(other)));
                time
            }
            Fault::Split { group, time } => {
                let inside = |number: u64| group >> (number % 5) & 1 == 1;
                let pairs = numbers.iter().flat_map(|one| numbers.iter().map(move |other| (*one, *other)));
                self.net.cut(fault_number, pairs.filter(|(one, other)| inside(*one) != inside(*other)));
                time
            }
            Fault::NetFaults { faults, time } => {
                self.net.set_faults(fault_number, faults);
                time
            }
            Fault::Misrouted { one, other, how, time } => {
                self.misroute(at(one), at(other), how);
                time
            }
            Fault::SlowDisk { nth, sync_time, time } => {
                // Either all disks or only one.
                let slow = if fault_number.is_multiple_of(3) { numbers } else { vec![at(nth)] };
                for number in &slow {
                    self.disk_faults(*number, |disk_faults| disk_faults.sync_time = sync_time);
                    // A power failure exposes a member that reported data as durable too early.
                    if fault_number.is_multiple_of(2) {
                        self.schedule(self.now + time / 2, Event::Play(PlayEvent::CutPower(*number)));
                    }
                }
                self.play.faulty_disks.insert(fault_number, slow);
                time
            }
            Fault::FullDisk { nth, time } => {
                let number = at(nth);
                self.disk_faults(number, |disk_faults| disk_faults.full = true);
                self.play.faulty_disks.insert(fault_number, vec![number]);
                time
            }
        };
        self.schedule(self.now + duration, Event::Play(PlayEvent::Heal(fault_number)));
    }

    /// With every fourth fault, about half of the members take their leader for dead.
    fn give_wrong_hints(&mut self, numbers: &[u64]) {
        if !self.random.one_in(4) {
            return;
        }
        for number in numbers {
            if self.random.one_in(2) {
                self.refuse_dial_to_leader(*number);
            }
        }
    }

    fn crash_at(&mut self, number: u64, when: CrashPoint, end: Crash, downtime: Duration) {
        if when != CrashPoint::Now {
            self.pending_crashes.insert(number, (when, end, downtime));
        } else if self.is_up(number) {
            self.crash(number, end);
            self.schedule(self.now + downtime, Event::Start(number));
        }
    }

    fn jump_clock(&mut self, number: u64, by: Duration) {
        if let Some(member) = self.members.get_mut(&number) {
            member.clock.jump(self.now, by);
            self.checker.leases.clock_jumped(by);
        }
        self.wake(number);
    }

    fn stall(&mut self, links: Links, numbers: &[u64], time: Duration) {
        let at = |nth: u64| at_position(numbers, nth);
        for (from, to) in numbers.iter().flat_map(|from| numbers.iter().map(move |to| (*from, *to))) {
            let is_stalled = match links {
                Links::One { from: sender, to: receiver } => (from, to) == (at(sender), at(receiver)),
                Links::From(nth) => from == at(nth),
                Links::To(nth) => to == at(nth),
                Links::Around(nth) => from == at(nth) || to == at(nth),
            };
            if is_stalled {
                self.net.stall(from, to, self.now + time);
            }
        }
    }

    fn lose_sync(&mut self, number: u64, after: usize) {
        let Some(member) = self.members.get_mut(&number).filter(|member| member.process.is_some()) else {
            return;
        };
        member.disk_faults.lost_sync = true;
        member.disk.lose_sync(after);
        // Disks that fail often disappear briefly soon after.
        if after.is_multiple_of(2) {
            self.schedule(self.now + Duration::from_millis(400), Event::Play(PlayEvent::CutPower(number)));
        }
    }

    fn black_out(&mut self, survivors: [Survivors; 8], downtime: Duration) {
        let numbers: Vec<u64> = self.members.keys().copied().collect();
        for (number, survivors) in numbers.into_iter().zip(survivors.into_iter().cycle()) {
            if self.is_up(number) {
                self.crash(number, Crash::Power(survivors));
            }
            self.schedule(self.now + downtime + Duration::from_millis(number), Event::Start(number));
        }
    }

    fn disk_faults(&mut self, number: u64, change: impl FnOnce(&mut crate::member::DiskFaults)) {
        if let Some(member) = self.members.get_mut(&number) {
            change(&mut member.disk_faults);
            member.apply_disk_faults();
            self.wake(number);
        }
    }

    pub(super) fn heal(&mut self, fault: usize) {
        self.net.heal(fault);
        if matches!(self.play.steps[fault].action, Action::Fault(Fault::Misrouted { .. })) {
            self.heal_addresses();
        }
        let numbers = self.play.faulty_disks.remove(&fault).unwrap_or_default();
        let is_full_disk = matches!(self.play.steps[fault].action, Action::Fault(Fault::FullDisk { .. }));
        for number in numbers {
            let sync_time = self.usual_sync_time(number);
            self.disk_faults(number, |disk_faults| match is_full_disk {
                true => disk_faults.full = false,
                false => disk_faults.sync_time = sync_time,
            });
        }
    }

    fn misroute(&mut self, one: u64, other: u64, how: Misrouted) {
        self.misrouted.extend(match how {
            Misrouted::Swapped => vec![(one, other), (other, one)],
            Misrouted::Wrong => vec![(one, other)],
            Misrouted::Stale => vec![(one, 0)],
        });
    }

    /// Restores the addresses of all existing members. Other members keep using the addresses of removed ones.
    fn heal_addresses(&mut self) {
        let members = &self.members;
        self.misrouted.retain(|number, _| !members.contains_key(number));
    }

    /// Ends all faults, and starts all members that are down.
    pub(crate) fn heal_all(&mut self) {
        self.trace.event(self.now, &[22], format_args!("all faults are healed"));
        self.net.heal_all();
        self.heal_addresses();
        // Pauses and stalls last until their end, and jobs that began earlier may still be slow.
        let resume_at =
            self.members.values().filter_map(|member| Some(member.process.as_ref()?.busy_until)).max();
        let resume_at = resume_at.unwrap_or_default().max(self.net.stalls_end());
        self.checker.leases.faults_ended(resume_at.max(self.now + MAX_JOB_TIME));
        self.play.is_healed = true;
        self.pending_crashes.clear();
        self.play.kill_voters_until = Duration::ZERO;
        self.play.faulty_disks.clear();
        let numbers: Vec<u64> = self.members.keys().copied().collect();
        for number in numbers {
            self.disk_faults(number, |disk_faults| {
                (disk_faults.full, disk_faults.sync_time) = (false, SYNC_TIME)
            });
            if let Some(member) = self.members.get(&number) {
                // A sync that was still to fail.
                member.disk.cancel_lost_sync();
            }
            self.schedule(self.now, Event::Start(number));
        }
    }

    /// Damages a member's files, if the cluster can lose this member. No other member is damaged until it has
    /// healed or is replaced.
    fn damage(&mut self, number: u64, how: Damage) {
        let is_intact = |member: &crate::member::Member| !member.damaged && !member.retired;
        if !self.members.values().all(is_intact) || !self.may_lose(number) {
            return;
        }
        let Some(member) = self.members.get_mut(&number) else { return };
        let store = member.config.snap_dir().join("db");
        // Otherwise a crash could undo the damage.
        member.disk.settle();
        let flip = |path: &std::path::Path, at: u64, bit: u32| {
            let file = member.disk.open(path, trilith_disk::Open::ReadOnly);
            let len = file.and_then(|file| file.len()).unwrap_or(0);
            len > 0 && member.disk.corrupt(path, at * len / 1_000_000, 1 << bit).is_ok()
        };
        let is_damaged = match how {
            Damage::FlipsInStore { count, is_cold } => {
                if is_cold {
                    self.crash(number, Crash::Killed);
                    self.start(number);
                }
                let mut offsets: Vec<u64> = (0..count).map(|_| self.random.draw()).collect();
                // Small leaves share a page, where a single flip rarely hits them. So most pages get many.
                let pages: Vec<u64> =
                    offsets.iter().skip(count.div_ceil(4) as usize).map(|at| at / 4096 * 4096).collect();
                offsets.extend(pages.iter().flat_map(|page| (0..4096).step_by(64).map(move |at| page + at)));
                return self.flip_in_store(number, &offsets);
            }
            Damage::FlipInLog { at, bit } => {
                // Damage at the end of the newest segment cannot be told from a torn write: see format-wal.md.
                let log = member.config.data_dir.join("member").join("wal");
                let mut segments = member.disk.list(&log).unwrap_or_default();
                segments.retain(|path| path.extension().is_some_and(|end| end == "wal"));
                segments.pop();
                segments.first().is_some_and(|path| flip(path, at, bit))
            }
            Damage::Misdirected => member.disk.misdirect_next_write(&store, 8192).is_ok(),
            Damage::AtRest { in_log, in_store } => {
                self.damage_at_rest(number, in_log, in_store);
                return self.start(number);
            }
            Damage::Wiped => {
                member.lost = true;
                true
            }
        };
        member.damaged = is_damaged;
        if how == Damage::Wiped {
            self.crash(number, Crash::Killed);
            if let Some(member) = self.members.get_mut(&number) {
                member.disk = SimDisk::new();
            }
        }
    }

    /// Kills a member that has just voted, while that fault is active.
    pub(crate) fn kill_after_vote(&mut self, from: u64, message: &raftpb::Message) {
        let votes = message.r#type() == raftpb::MessageType::MsgVoteResp && !message.reject();
        if votes && self.now < self.play.kill_voters_until {
            self.schedule(self.now + Duration::from_micros(10), Event::Play(PlayEvent::Kill(from)));
        }
    }

    pub(super) fn cut_power(&mut self, number: u64) {
        if self.is_up(number) && !self.play.is_healed {
            self.crash(number, Crash::Power(Survivors::None));
            self.schedule(self.now + Duration::from_millis(500), Event::Start(number));
        }
    }

    /// Delays votes while that fault is active, so that a term may have two candidates.
    pub(crate) fn vote_delay(&mut self, kind: raftpb::MessageType) -> Duration {
        let votes = matches!(kind, raftpb::MessageType::MsgVote | raftpb::MessageType::MsgVoteResp);
        if votes && self.now < self.play.kill_voters_until && self.play.random.one_in(2) {
            self.play.random.time(Duration::from_millis(50), Duration::from_millis(1600))
        } else {
            Duration::ZERO
        }
    }

    pub(super) fn kill_voter(&mut self, number: u64) {
        if self.is_up(number) {
            self.crash(number, Crash::Killed);
            let downtime = self.play.random.time(Duration::from_micros(100), Duration::from_millis(50));
            self.schedule(self.now + downtime, Event::Start(number));
        }
    }
}
