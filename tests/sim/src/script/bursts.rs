//! Bursts: faults and requests that cluster around a retry or an election.
//!
//! Independent faults rarely overlap within the few hundred milliseconds in which a request is repeated or a leader
//! is replaced. So a burst waits for a message of a chosen type, and aims its faults at the sender and the receiver.
//! One fault delays their exchange for about as long as a member waits before it retries. Another takes one of them
//! away for about as long as an election takes. Meanwhile clients read and write, so that a wrong state shows.

use std::time::Duration;

use trilith_proto::raftpb::MessageType::{self, *};

use super::{Action, Crash, CrashPoint, Fault, KEYS, Links, Op, Step, Trigger, ms, survivors};
use crate::random::Random;

/// The positions of the two members in the faults of a burst.
const SENDER: u64 = 0;
const RECEIVER: u64 = 1;

/// The messages that begin a burst. Requests are listed more often, since they alone are retried by a timer.
const REQUESTS: [MessageType; 8] =
    [MsgReadIndex, MsgReadIndex, MsgReadIndex, MsgReadIndex, MsgProp, MsgApp, MsgHeartbeat, MsgHeartbeatResp];
/// The messages of a change of leader and its aftermath. They continue a burst.
const ELECTION: [MessageType; 6] = [MsgPreVote, MsgPreVoteResp, MsgVote, MsgVoteResp, MsgTimeoutNow, MsgSnap];

/// How long the clients of a burst are active, in milliseconds.
const CLIENTS_ACTIVE_MS: u64 = 5000;
const REQUESTS_PER_BURST: usize = 30;

/// Generates the bursts of a seed. Half of the runs have none, and reach the states that take a calm cluster.
pub(super) fn generate(seed: u64, end: Duration) -> Vec<Step> {
    let (mut random, mut steps) = (Random::new(seed, 80), Vec::new());
    let mut at = if random.one_in(2) { Duration::from_secs(3) } else { end };
    while at < end {
        let mut add = |message, actions: Vec<(Duration, Action)>| {
            let step = |(delay, action)| Step { at, action, trigger: Some(Trigger { message, delay }) };
            steps.extend(actions.into_iter().map(step));
        };
        // The clients begin as soon as there is a leader.
        add(MsgHeartbeat, (0..REQUESTS_PER_BURST).map(|_| request(&mut random)).collect());
        add(*random.pick(&REQUESTS), faults(&mut random));
        if random.one_in(3) {
            add(*random.pick(&ELECTION), faults(&mut random));
        }
        at += ms(4000 + random.below(4000));
    }
    steps
}

/// The faults that follow one message, and a read that they may mislead. Each has its delay.
fn faults(random: &mut Random) -> Vec<(Duration, Action)> {
    // Usually the response is late: the receiver has acted, and the sender cannot know.
    let (from, to) = if random.one_in(4) { (SENDER, RECEIVER) } else { (RECEIVER, SENDER) };
    let late = Fault::Stall { links: Links::One { from, to }, time: ms(300 + random.below(900)) };
    let mut actions = vec![(Duration::ZERO, Action::Fault(late))];

    let nth = if random.one_in(4) { SENDER } else { RECEIVER };
    let (delay, time) = (random.time(Duration::from_micros(200), ms(500)), ms(1500 + random.below(3500)));
    actions.push((delay, Action::Fault(outage(random, nth, time))));
    // A member is most out of date just before it returns.
    let read = Op::GetEverywhere { key: random.below(KEYS) };
    actions.push((delay + time - random.time(ms(1), ms(300)), Action::Op(read)));

    while random.one_in(3) {
        let (nth, time) = (random.below(64), random.time(ms(10), ms(3000)));
        actions.push((ms(random.below(2500)), Action::Fault(outage(random, nth, time))));
    }
    actions
}

/// A fault that keeps a member from its peers.
fn outage(random: &mut Random, nth: u64, time: Duration) -> Fault {
    match random.below(10) {
        0..4 => Fault::Pause { nth, time },
        4 => Fault::Stall { links: Links::Around(nth), time },
        5 => Fault::Stall { links: Links::From(nth), time },
        6 => Fault::Stall { links: Links::To(nth), time },
        7 => Fault::Stall { links: Links::One { from: nth, to: random.below(64) }, time },
        8 => Fault::Cut { nth, time },
        _ => {
            let end = if random.one_in(2) { Crash::Killed } else { Crash::Power(survivors(random)) };
            Fault::Crash { nth, when: CrashPoint::Now, end, downtime: random.time(ms(1), time) }
        }
    }
}

/// A client's request, with its delay.
fn request(random: &mut Random) -> (Duration, Action) {
    let key = random.below(KEYS);
    let op = match random.below(60) {
        0 => Op::MoveLeader { to: random.below(64) },
        1..3 => Op::Lease { ttl: 2, renewals: 6, revoked: false, lock: None },
        3..36 => Op::Put { key, size: 0, leased: false, prev_kv: false },
        _ => Op::Get { key, serializable: false },
    };
    (ms(random.below(CLIENTS_ACTIVE_MS)), Action::Op(op))
}
