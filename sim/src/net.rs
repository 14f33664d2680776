//! The network between members: who can reach whom, and what happens to each message.
//!
//! Each fault has a number, and lasts until it is removed. Several can be active at the same time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::random::Random;

/// The probabilities of network faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NetFaults {
    /// How many of a thousand messages are lost.
    pub lost: u64,
    /// How many of a thousand messages arrive twice.
    pub twice: u64,
    /// How many of a thousand messages are late.
    pub late: u64,
    /// The greatest delay of a late message.
    pub late_by: Duration,
    /// How many of a hundred snapshots are cut off by a broken connection.
    pub cut_snapshots: u64,
    /// How many of a hundred snapshots arrive with changed bytes.
    pub corrupted_snapshots: u64,
}

impl NetFaults {
    /// A network without faults.
    pub const NONE: NetFaults = NetFaults {
        lost: 0,
        twice: 0,
        late: 0,
        late_by: Duration::ZERO,
        cut_snapshots: 0,
        corrupted_snapshots: 0,
    };
}

/// The outcome of a snapshot transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transfer {
    /// The snapshot arrives.
    Whole,
    /// The connection breaks. The sender notices.
    Cut,
    /// Some bytes change on the way.
    Corrupted,
}

/// The simulated network. It identifies members by their numbers.
#[derive(Debug)]
pub struct Net {
    random: Random,
    /// For each fault, the pairs of sender and receiver that it disconnects.
    cuts: BTreeMap<usize, BTreeSet<(u64, u64)>>,
    active_faults: BTreeMap<usize, NetFaults>,
    /// For each pair, the arrival of the last message that was not late. The next message arrives after it.
    last: BTreeMap<(u64, u64), Duration>,
}

impl Net {
    /// Creates a network that connects all members.
    pub fn new(random: Random) -> Net {
        Net { random, cuts: BTreeMap::new(), active_faults: BTreeMap::new(), last: BTreeMap::new() }
    }

    /// Blocks messages from the first to the second member of each pair.
    pub fn cut(&mut self, fault: usize, pairs: impl IntoIterator<Item = (u64, u64)>) {
        self.cuts.entry(fault).or_default().extend(pairs);
    }

    /// Changes the probabilities of network faults.
    pub fn change(&mut self, fault: usize, faults: NetFaults) {
        self.active_faults.insert(fault, faults);
    }

    /// Ends a fault.
    pub fn heal(&mut self, fault: usize) {
        self.cuts.remove(&fault);
        self.active_faults.remove(&fault);
    }

    /// Ends all faults.
    pub fn heal_all(&mut self) {
        self.cuts.clear();
        self.active_faults.clear();
    }

    /// Whether messages from one member can reach another.
    pub fn reaches(&self, from: u64, to: u64) -> bool {
        !self.cuts.values().any(|pairs| pairs.contains(&(from, to)))
    }

    /// The worst of all active faults.
    fn faults(&self) -> NetFaults {
        self.active_faults.values().fold(NetFaults::NONE, |all, one| NetFaults {
            lost: all.lost.max(one.lost),
            twice: all.twice.max(one.twice),
            late: all.late.max(one.late),
            late_by: all.late_by.max(one.late_by),
            cut_snapshots: all.cut_snapshots.max(one.cut_snapshots),
            corrupted_snapshots: all.corrupted_snapshots.max(one.corrupted_snapshots),
        })
    }

    /// A random latency between two machines.
    pub fn latency(&mut self) -> Duration {
        Duration::from_micros(60 + self.random.below(240))
    }

    /// The arrival times of a message sent now: none, one or two.
    pub fn carry(&mut self, now: Duration, from: u64, to: u64) -> [Option<Duration>; 2] {
        let faults = self.faults();
        if !self.reaches(from, to) || self.random.below(1000) < faults.lost {
            return [None, None];
        }
        let due = now + self.latency();
        let first = if self.random.below(1000) < faults.late {
            due + self.random.time(Duration::from_millis(1), faults.late_by)
        } else {
            let last = self.last.entry((from, to)).or_default();
            *last = due.max(*last + Duration::from_nanos(1));
            *last
        };
        let twice = self.random.below(1000) < faults.twice;
        let again =
            twice.then(|| due + self.random.time(Duration::from_millis(1), Duration::from_millis(500)));
        [Some(first), again]
    }

    /// How long the transfer of a snapshot takes, and its outcome.
    pub fn transfer(&mut self, bytes: usize) -> (Duration, Transfer) {
        let faults = self.faults();
        let time = Duration::from_millis(1) + Duration::from_nanos(bytes as u64 * 20);
        let outcome = match self.random.below(100) {
            n if n < faults.cut_snapshots => Transfer::Cut,
            n if n < faults.cut_snapshots + faults.corrupted_snapshots => Transfer::Corrupted,
            _ => Transfer::Whole,
        };
        (time, outcome)
    }
}
