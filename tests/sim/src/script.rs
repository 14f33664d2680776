//! The script of a run: client requests and faults, each with its time, drawn from the seed alone.
//!
//! A step refers to members and data only indirectly; the player looks them up when it plays the step. So a script
//! remains valid if some of its steps are removed, and a failing run can be reduced.

mod bursts;

use std::time::Duration;

use trilith_disk::sim::Survivors;
use trilith_proto::raftpb::MessageType;

use crate::net::NetFaults;
use crate::random::Random;

/// An action of a client or an operator. Keys are identified by number, members by their position among those that
/// currently exist.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the fields are those of etcd's requests")]
pub enum Op {
    Put {
        key: u64,
        size: usize,
        leased: bool,
        prev_kv: bool,
    },
    Get {
        key: u64,
        serializable: bool,
    },
    /// A linearizable read at each member.
    GetEverywhere {
        key: u64,
    },
    /// Reads at `back` revisions before the newest.
    Range {
        from: u64,
        to: u64,
        back: i64,
        limit: i64,
        count_only: bool,
        serializable: bool,
    },
    Delete {
        from: u64,
        to: Option<u64>,
        prev_kv: bool,
    },
    /// A transaction that is generated from its own seed.
    Txn {
        seed: u64,
    },
    Compact {
        back: i64,
        physical: bool,
    },
    Defragment,
    /// A backup: takes a root, reads it after a while, and restores it.
    Snapshot {
        after: Duration,
    },
    Watch {
        from: u64,
        to: Option<u64>,
        back: i64,
    },
    /// Breaks the connection of a watcher.
    Unwatch {
        nth: u64,
    },
    /// Keeps a lease alive for a while, then revokes it or lets it expire. `lock` uses it for a lock (even numbers)
    /// or an election (odd numbers).
    Lease {
        ttl: i64,
        renewals: u32,
        revoked: bool,
        lock: Option<u64>,
    },
    MoveLeader {
        to: u64,
    },
    /// Has a member removed. The operator adds another one.
    Remove {
        nth: u64,
    },
}

/// A fault and its duration.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the fields select members by position and give durations")]
pub enum Fault {
    /// Ends a process, or cuts the power of its machine.
    Crash {
        nth: u64,
        when: CrashPoint,
        end: Crash,
        downtime: Duration,
    },
    /// Cuts the power of all machines at once.
    Blackout {
        survivors: [Survivors; 8],
        downtime: Duration,
    },
    /// Kills each member right after it has voted, and starts it again.
    KilledVoters {
        time: Duration,
    },
    /// Stops a process. When it continues, it reads its connections in any order.
    Pause {
        nth: u64,
        time: Duration,
    },
    /// Links hold back all messages, and then deliver them in order. The senders notice nothing.
    Stall {
        links: Links,
        time: Duration,
    },
    /// Isolates a member.
    Cut {
        nth: u64,
        time: Duration,
    },
    /// Blocks messages in one direction only.
    OneWay {
        from: u64,
        to: u64,
        time: Duration,
    },
    /// Separates two members from each other.
    Between {
        one: u64,
        other: u64,
        time: Duration,
    },
    /// Splits the cluster into two groups: members whose bit is set, and the others.
    Split {
        group: u64,
        time: Duration,
    },
    NetFaults {
        faults: NetFaults,
        time: Duration,
    },
    /// The address that the others know for a member is wrong.
    Misrouted {
        one: u64,
        other: u64,
        how: Misrouted,
        time: Duration,
    },
    /// Syncs of the log are slow or, with `MAX`, hang.
    SlowDisk {
        nth: u64,
        sync_time: Duration,
        time: Duration,
    },
    FullDisk {
        nth: u64,
        time: Duration,
    },
    /// A sync fails, and the data it was to make durable is lost.
    LostSync {
        nth: u64,
        after: usize,
    },
    ClockJump {
        nth: u64,
        by: Duration,
    },
    /// Damages a member's files. The player damages only one member at a time.
    Damage {
        nth: u64,
        how: Damage,
    },
}

/// A set of links. A link carries the messages of one member to another, in that direction only.
#[derive(Debug, Clone, Copy)]
#[allow(missing_docs, reason = "the fields select members by position")]
pub enum Links {
    One { from: u64, to: u64 },
    From(u64),
    To(u64),
    Around(u64),
}

/// When a process or a machine ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CrashPoint {
    /// Immediately.
    Now,
    /// In the middle of its next step. Its output is lost.
    InStep,
    /// In the middle of its next background job that writes.
    InJob,
}

/// What remains of a member's disk when it ends without a shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Crash {
    /// The process was killed: all its writes remain, but no more of them are durable than before.
    Killed,
    /// The power failed. Only these of the unsynced writes remain.
    Power(Survivors),
}

impl From<Survivors> for Crash {
    fn from(survivors: Survivors) -> Crash {
        Crash::Power(survivors)
    }
}

/// Where the address of a member leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Misrouted {
    /// To the other member, whose address leads here.
    Swapped,
    /// To the other member, which is also reachable at its own address.
    Wrong,
    /// To no member: it has moved.
    Stale,
}

/// How a member's disk is damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "see Fault::Damage")]
pub enum Damage {
    /// Cuts the power, and flips this many bits in each of the two newest segments and in the store.
    AtRest {
        in_log: u64,
        in_store: u64,
    },
    /// Flips bits in the store's file. With `is_cold`, the member has just restarted and has no cached copies.
    FlipsInStore {
        count: u64,
        is_cold: bool,
    },
    /// Flips a bit in the log's older segments. `at` is the position in millionths of the file.
    FlipInLog {
        at: u64,
        bit: u32,
    },
    Misdirected,
    Wiped,
}

/// The kinds of steps.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "see the types")]
pub enum Action {
    Op(Op),
    Fault(Fault),
}

/// A step of a script.
#[derive(Debug, Clone)]
pub struct Step {
    /// The time since the start of the run.
    pub at: Duration,
    /// The action or fault.
    pub action: Action,
    /// The message that the step waits for, from `at` on.
    pub trigger: Option<Trigger>,
}

impl Step {
    fn new(at: Duration, action: Action) -> Step {
        Step { at, action, trigger: None }
    }
}

/// Ties a step to the next message of a type. In the step's fault, position 0 is the sender of that message, and
/// position 1 its receiver.
#[derive(Debug, Clone, Copy)]
pub struct Trigger {
    /// The type of the message.
    pub message: MessageType,
    /// The time from sending the message to playing the step.
    pub delay: Duration,
}

/// The number of different keys.
pub const KEYS: u64 = 12;
/// The number of fault kinds. Each run uses a random subset, so that every combination gets a chance.
const FAULT_KINDS: u64 = 14;

/// Generates the script of a seed, with a length of `seconds`.
pub fn generate(seed: u64, seconds: u64) -> Vec<Step> {
    let mut random = Random::new(seed, 4);
    let end = Duration::from_secs(seconds);
    let mut steps = Vec::new();
    // The number of requests per second.
    let rate = *random.pick(&[5, 20, 60]);
    let mut at = Duration::from_secs(2);
    while at < end {
        steps.push(Step::new(at, Action::Op(op(&mut random))));
        at += Duration::from_micros(random.below(2_000_000 / rate));
    }
    let kinds: Vec<u64> = (0..FAULT_KINDS).filter(|_| random.one_in(2)).collect();
    let pause = *random.pick(&[500, 2000, 6000]);
    let mut at = Duration::from_secs(3);
    while at < end && !kinds.is_empty() {
        let kind = *random.pick(&kinds);
        steps.push(Step::new(at, Action::Fault(fault(&mut random, kind))));
        at += Duration::from_millis(random.below(2 * pause));
    }
    steps.extend(damage_at_rest(seed, end));
    // Misrouting has its own random stream, so that it does not affect the other steps of a seed.
    let mut random = Random::new(seed, 8);
    let mut at = Duration::from_secs(3);
    while random.one_in(3) && at < end {
        at += random.time(ms(1), ms(10_000));
        let (one, other, time) = (random.below(64), random.below(64), random.time(ms(500), ms(10_000)));
        let how = *random.pick(&[Misrouted::Swapped, Misrouted::Wrong, Misrouted::Stale]);
        steps.push(Step::new(at, Action::Fault(Fault::Misrouted { one, other, how, time })));
    }
    // So has damage that a running member repairs.
    let mut random = Random::new(seed, 70);
    // Most of a small file is free, and the player skips damage while the cluster cannot afford it.
    for _ in 0..random.below(2) * seconds / 5 {
        let how = Damage::FlipsInStore { count: 32 << random.below(4), is_cold: !random.one_in(4) };
        let action = Action::Fault(Fault::Damage { nth: random.below(64), how });
        steps.push(Step::new(ms(random.below(1000 * seconds + 1)), action));
    }
    steps.sort_by_key(|step| step.at);
    // Bursts come last, so that they do not affect the numbers of the other steps.
    steps.extend(bursts::generate(seed, end));
    steps
}

fn op(random: &mut Random) -> Op {
    let key = random.below(KEYS);
    let to = random.below(KEYS) + 1;
    match random.below(1000) {
        0..330 => Op::Put {
            key,
            size: if random.one_in(20) { 1500 } else { random.below(300) as usize },
            leased: random.one_in(5),
            prev_kv: random.one_in(4),
        },
        330..520 => Op::Get { key, serializable: random.one_in(4) },
        520..610 => Op::Range {
            from: key,
            to,
            back: if random.one_in(2) { 0 } else { random.below(60) as i64 },
            limit: random.below(6) as i64,
            count_only: random.one_in(5),
            serializable: random.one_in(4),
        },
        610..690 => Op::Delete { from: key, to: random.one_in(4).then_some(to), prev_kv: random.one_in(2) },
        690..860 => Op::Txn { seed: random.draw() },
        860..885 => Op::Compact { back: random.below(60) as i64, physical: random.one_in(3) },
        885..890 => Op::Defragment,
        890..897 => Op::Snapshot { after: random.time(ms(1), ms(8000)) },
        897..920 => {
            Op::Watch { from: key, to: random.one_in(2).then_some(to), back: random.below(40) as i64 }
        }
        920..950 => Op::Unwatch { nth: random.below(64) },
        950..985 => Op::Lease {
            ttl: random.below(6) as i64 + 2,
            renewals: random.below(8) as u32,
            revoked: random.one_in(3),
            lock: random.one_in(2).then(|| random.below(4)),
        },
        985..997 => Op::MoveLeader { to: random.below(64) },
        _ => Op::Remove { nth: random.below(64) },
    }
}

/// In every third run, members often restart with damaged files.
fn damage_at_rest(seed: u64, end: Duration) -> Vec<Step> {
    let (mut random, mut steps) = (Random::new(seed, 60), Vec::new());
    let mut at = if random.one_in(3) { Duration::from_secs(4) } else { end };
    while at < end {
        let in_store = if random.one_in(3) { random.below(500) } else { 0 };
        let how = Damage::AtRest { in_log: (1 << random.below(10)) / 2, in_store };
        steps.push(Step::new(at, Action::Fault(Fault::Damage { nth: random.below(64), how })));
        at += random.time(ms(1), ms(5000));
    }
    steps
}

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn survivors(random: &mut Random) -> Survivors {
    match random.below(4) {
        0 => Survivors::None,
        1 => Survivors::All,
        _ => Survivors::Random(random.draw()),
    }
}

fn fault(random: &mut Random, kind: u64) -> Fault {
    let (nth, other) = (random.below(64), random.below(64));
    let time = random.time(ms(50), ms(8000));
    let downtime = random.time(ms(1), ms(6000));
    match kind {
        0 | 1 => {
            let when =
                *random.pick(&[CrashPoint::Now, CrashPoint::InStep, CrashPoint::InStep, CrashPoint::InJob]);
            let end = if random.one_in(3) { Crash::Killed } else { Crash::Power(survivors(random)) };
            Fault::Crash { nth, when, end, downtime }
        }
        2 => Fault::Blackout { survivors: [(); 8].map(|()| survivors(random)), downtime },
        3 => Fault::KilledVoters { time: 4 * time },
        4 => Fault::Pause { nth, time },
        5 => Fault::Cut { nth, time },
        6 => Fault::OneWay { from: nth, to: other, time },
        7 => Fault::Between { one: nth, other, time },
        8 => Fault::Split { group: random.below(32), time },
        9 => {
            let faults = NetFaults {
                loss_per_mille: random.below(200),
                duplicate_per_mille: random.below(200),
                delay_per_mille: random.below(300),
                max_delay: random.time(ms(10), ms(3000)),
                cut_snapshot_percent: random.below(60),
                corrupted_snapshot_percent: random.below(30),
            };
            Fault::NetFaults { faults, time: 2 * time }
        }
        10 => {
            let hangs = random.one_in(4);
            let sync_time = if hangs { Duration::MAX } else { random.time(ms(1), ms(300)) };
            Fault::SlowDisk { nth, sync_time, time }
        }
        11 => match random.below(4) {
            0 | 1 => Fault::LostSync { nth, after: random.below(4) as usize },
            _ => Fault::FullDisk { nth, time },
        },
        12 => Fault::ClockJump { nth, by: random.time(ms(1), ms(4000)) },
        _ => {
            let (at, bit) = (random.below(1_000_000), random.below(8) as u32);
            let how = match random.below(4) {
                0 => Damage::FlipsInStore { count: 1, is_cold: bit < 4 },
                1 => Damage::FlipInLog { at, bit },
                2 => Damage::Misdirected,
                _ => Damage::Wiped,
            };
            Fault::Damage { nth, how }
        }
    }
}
