//! The network between members: which members are connected, and what happens to each message.
//!
//! Each fault has a number, and lasts until it is removed. Several can be active at the same time. A stall
//! is the exception: it has a fixed end, since the messages that it holds back are scheduled when they are sent.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::random::Random;

/// A stalled link resumes at most this long after the requested time.
const MAX_RESUME_DELAY: Duration = Duration::from_millis(200);
/// The longest time between two messages that a stall has held back.
const MAX_BACKLOG_SPACING: Duration = Duration::from_millis(1);

/// The probabilities of network faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NetFaults {
    /// How many of a thousand messages are lost.
    pub loss_per_mille: u64,
    /// How many of a thousand messages arrive twice.
    pub duplicate_per_mille: u64,
    /// How many of a thousand messages are late.
    pub delay_per_mille: u64,
    /// The greatest delay of a late message.
    pub max_delay: Duration,
    /// How many of a hundred snapshots are cut off by a broken connection.
    pub cut_snapshot_percent: u64,
    /// How many of a hundred snapshots arrive with changed bytes.
    pub corrupted_snapshot_percent: u64,
}

impl NetFaults {
    /// A network without faults.
    pub const NONE: NetFaults = NetFaults {
        loss_per_mille: 0,
        duplicate_per_mille: 0,
        delay_per_mille: 0,
        max_delay: Duration::ZERO,
        cut_snapshot_percent: 0,
        corrupted_snapshot_percent: 0,
    };
}

/// The outcome of a snapshot transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transfer {
    /// The snapshot arrives.
    Intact,
    /// The connection breaks. The sender notices.
    Cut,
    /// Some bytes change on the way.
    Corrupted,
}

/// A link that holds back its messages.
#[derive(Debug, Clone, Copy)]
struct Stall {
    until: Duration,
    /// The time between two messages of the backlog.
    spacing: Duration,
}

/// The simulated network. It identifies members by their numbers.
#[derive(Debug)]
pub struct Net {
    /// A further delay of raft's messages and of lease requests. The responses to those requests take no time.
    pub distance: Duration,
    random: Random,
    /// For each fault, the pairs of sender and receiver that it disconnects.
    cuts: BTreeMap<usize, BTreeSet<(u64, u64)>>,
    active_faults: BTreeMap<usize, NetFaults>,
    /// For each pair, its latest stall.
    stalls: BTreeMap<(u64, u64), Stall>,
    /// For each pair, the arrival of the last message that was not late. The next message arrives after it.
    last_arrival: BTreeMap<(u64, u64), Duration>,
}

impl Net {
    /// Creates a network that connects all members.
    pub fn new(random: Random) -> Net {
        Net {
            distance: Duration::ZERO,
            random,
            cuts: BTreeMap::new(),
            active_faults: BTreeMap::new(),
            stalls: BTreeMap::new(),
            last_arrival: BTreeMap::new(),
        }
    }

    /// Blocks messages from the first to the second member of each pair.
    pub fn cut(&mut self, fault: usize, pairs: impl IntoIterator<Item = (u64, u64)>) {
        self.cuts.entry(fault).or_default().extend(pairs);
    }

    /// Holds back the messages that one member sends to another from now on. Shortly after `until` they arrive, in
    /// order. Links that stall together resume one by one, and each at its own rate.
    pub fn stall(&mut self, from: u64, to: u64, until: Duration) {
        let until = until + self.random.time(Duration::from_micros(100), MAX_RESUME_DELAY);
        let until = self.stalls.get(&(from, to)).map_or(until, |earlier| earlier.until.max(until));
        let spacing = self.random.time(Duration::from_micros(1), MAX_BACKLOG_SPACING);
        self.stalls.insert((from, to), Stall { until, spacing });
    }

    /// The earliest time from `now` on at which a link carries data.
    pub fn resumes_at(&self, now: Duration, from: u64, to: u64) -> Duration {
        self.stalls.get(&(from, to)).map_or(now, |stall| stall.until.max(now))
    }

    /// When the last stall ends.
    pub fn stalls_end(&self) -> Duration {
        self.stalls.values().map(|stall| stall.until).max().unwrap_or_default()
    }

    /// Changes the probabilities of network faults.
    pub fn set_faults(&mut self, fault: usize, faults: NetFaults) {
        self.active_faults.insert(fault, faults);
    }

    /// Ends a fault.
    pub fn heal(&mut self, fault: usize) {
        self.cuts.remove(&fault);
        self.active_faults.remove(&fault);
    }

    /// Ends all faults, except for stalls.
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
            loss_per_mille: all.loss_per_mille.max(one.loss_per_mille),
            duplicate_per_mille: all.duplicate_per_mille.max(one.duplicate_per_mille),
            delay_per_mille: all.delay_per_mille.max(one.delay_per_mille),
            max_delay: all.max_delay.max(one.max_delay),
            cut_snapshot_percent: all.cut_snapshot_percent.max(one.cut_snapshot_percent),
            corrupted_snapshot_percent: all.corrupted_snapshot_percent.max(one.corrupted_snapshot_percent),
        })
    }

    /// A random latency between two machines.
    pub fn latency(&mut self) -> Duration {
        self.distance + Duration::from_micros(60 + self.random.below(240))
    }

    /// The arrival times of a message sent now: none, one or two.
    pub fn arrival_times(&mut self, now: Duration, from: u64, to: u64) -> [Option<Duration>; 2] {
        let faults = self.faults();
        if !self.reaches(from, to) || self.random.below(1000) < faults.loss_per_mille {
            return [None, None];
        }
        let due = self.resumes_at(now, from, to) + self.latency();
        let stall = self.stalls.get(&(from, to)).filter(|stall| now < stall.until);
        let spacing = stall.map_or(Duration::from_nanos(1), |stall| stall.spacing);
        let first = if self.random.below(1000) < faults.delay_per_mille {
            due + self.random.time(Duration::from_millis(1), faults.max_delay)
        } else {
            let last_arrival = self.last_arrival.entry((from, to)).or_default();
            *last_arrival = due.max(*last_arrival + spacing);
            *last_arrival
        };
        let is_duplicated = self.random.below(1000) < faults.duplicate_per_mille;
        let duplicate = is_duplicated
            .then(|| due + self.random.time(Duration::from_millis(1), Duration::from_millis(500)));
        [Some(first), duplicate]
    }

    /// How long the transfer of a snapshot takes, and its outcome.
    pub fn transfer(&mut self, bytes: usize) -> (Duration, Transfer) {
        let faults = self.faults();
        let time = Duration::from_millis(1) + Duration::from_nanos(bytes as u64 * 20);
        let outcome = match self.random.below(100) {
            n if n < faults.cut_snapshot_percent => Transfer::Cut,
            n if n < faults.cut_snapshot_percent + faults.corrupted_snapshot_percent => Transfer::Corrupted,
            _ => Transfer::Intact,
        };
        (time, outcome)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_link_delivers_everything_in_order_and_the_other_direction_flows() {
        let (mut net, ms) = (Net::new(Random::new(1, 2)), Duration::from_millis);
        net.stall(1, 2, ms(1000));
        let mut arrival =
            |at, from, to| net.arrival_times(ms(at), from, to)[0].expect("a stall loses nothing");
        assert!(arrival(0, 2, 1) < ms(1));

        let arrivals: Vec<_> = (0..20).map(|n| arrival(100 * n, 1, 2)).collect();
        assert!(arrivals.is_sorted_by(|earlier, later| earlier < later), "{arrivals:?}");
        assert!(arrivals[0] > ms(1000) && arrivals[19] < ms(1901), "{arrivals:?}");
    }
}
