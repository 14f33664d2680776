//! Decides when a member sends its clients to the others: while it is stalled, and a quorum of the others is not.
//!
//! A stall is known by its symptoms, whatever causes them. The monitor has its own thread, since the core's may be
//! blocked. It counts ticks instead of reading a clock, so a pause of the whole process is no stall.
//!
//! To tell idle from stuck, a member that applies nothing makes one linearizable read a second. A running long entry
//! counts as progress, even if its reads hang. etcd members can prove a linearizable read, but show no full disk.

mod poll;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Interval, MissedTickBehavior, interval, timeout};
use trilith_member::core::Handle;
use trilith_net::grpc::server::{Diversion, Stop};
use trilith_process::runtime::spawn_thread;
use trilith_state::apply::members::{self, Member};

use self::poll::{Poll, QuorumHealth, Voter};
use crate::peer::Transport;
use crate::peer::progress::PeerHealth;

/// It grows with a long election timeout, and so do all the times below.
const TICK: Duration = Duration::from_millis(250);
/// A full disk is certain, but the member may free some space at once.
const FULL_DISK_TICKS: u32 = 4;
/// The other symptoms must outlast an election or a slow sync.
const STALL_TICKS: u32 = 20;
/// The interval between two reads of a member that applies nothing.
const READ_TICKS: u32 = 4;
/// The interval between two polls of the peers during a stall.
const POLL_TICKS: u32 = 2;
/// How long the clients of a stalled leader wait for its successor.
const HAND_OVER_TICKS: u32 = 4;
/// How long a change among the peers must last. They may be holding an election, or recover just before this member.
const SETTLE_TICKS: u64 = 12;

/// Starts the monitor's thread, which ends at `stop`.
pub(super) fn spawn(core: Handle, peers: Transport, diversion: Diversion, stop: &Stop) -> io::Result<()> {
    let stopped = stop.wait_owned();
    let run = move || async move {
        let monitor = Monitor {
            core,
            peers,
            diversion,
            voters: RefCell::default(),
            ticks: Cell::new(0),
            reads: Cell::new(0),
            is_stuck: Cell::new(false),
            is_backlogged: Cell::new(false),
            stall: Cell::new(None),
        };
        tokio::select! {
            () = monitor.try_reads() => {}
            () = monitor.detect_stalls() => {}
            () = monitor.divert_clients() => {}
            () = stopped => {}
        }
    };
    spawn_thread("stall-monitor".to_owned(), run).map(drop)
}

/// Measures how long some work has stood at the same position.
#[derive(Default)]
struct Standstill {
    position: Option<u64>,
    ticks: u32,
}

impl Standstill {
    /// Returns the ticks without progress. The position is None while there is no work.
    fn tick(&mut self, position: Option<u64>) -> u32 {
        let stands = std::mem::replace(&mut self.position, position) == position && position.is_some();
        self.ticks = if stands { self.ticks.saturating_add(1) } else { 0 };
        self.ticks
    }
}

#[derive(Default)]
struct Voters {
    others: Vec<Member>,
    /// The majority of all voters, including this member if it is one.
    quorum: usize,
}

struct Monitor {
    core: Handle,
    peers: Transport,
    diversion: Diversion,
    voters: RefCell<Voters>,
    ticks: Cell<u64>,
    /// The number of the monitor's linearizable reads that have succeeded.
    reads: Cell<u64>,
    /// See [`Poll::is_stuck`].
    is_stuck: Cell<bool>,
    /// See [`Poll::is_backlogged`].
    is_backlogged: Cell<bool>,
    /// The latest symptom, from the beginning of a stall until the member has caught up.
    stall: Cell<Option<&'static str>>,
}

impl Monitor {
    fn every(&self, ticks: u32) -> Interval {
        let mut timer = interval(self.core.peer_timeout(TICK) * ticks);
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        timer
    }

    /// Tells an idle member from a stuck one: only the idle one completes a linearizable read. So does a member that
    /// is applying a long entry.
    async fn try_reads(&self) {
        let (mut timer, mut applied) = (self.every(READ_TICKS), 0);
        loop {
            timer.tick().await;
            let status = self.core.status();
            let has_applied = std::mem::replace(&mut applied, status.applied) != status.applied;
            if has_applied {
                self.reload_voters(status.member_id);
            }

            let is_in_doubt = !has_applied || self.stall.get().is_some();
            if is_in_doubt && self.should_progress() && self.core.read_point_of_core().await.is_ok() {
                self.reads.set(self.reads.get() + 1);
            }
        }
    }

    /// Keeps the old list if the store is damaged.
    fn reload_voters(&self, own_id: u64) {
        if let Ok(mut others) = members::list(self.core.root().view()) {
            others.retain(|member| !member.is_learner);
            let quorum = others.len() / 2 + 1;
            others.retain(|member| member.id != own_id);
            self.voters.replace(Voters { others, quorum });
        }
    }

    /// Whether the cluster could go on without this member. One that knows no leader keeps its clients, as in etcd.
    fn should_progress(&self) -> bool {
        let has_work = self.core.is_ready() || self.is_leader();
        has_work && self.core.status().leader != 0 && !self.voters.borrow().others.is_empty()
    }

    fn is_leader(&self) -> bool {
        let status = self.core.status();
        status.leader == status.member_id
    }

    fn is_halted(&self) -> bool {
        self.peers.is_halted(self.core.status().member_id)
    }

    async fn detect_stalls(&self) {
        let (mut timer, mut standstills) = (self.every(1), <[Standstill; 4]>::default());
        let mut reads_at_symptom = 0;
        // The applied index and the number of reads at which the member last stood still.
        let mut stuck_at = None;
        let mut backlog = Standstill::default();
        loop {
            timer.tick().await;
            self.ticks.set(self.ticks.get() + 1);

            let (status, [log, store]) = (self.core.status(), self.core.disk_waits());
            // Each of the three only grows. A new term gives its leader the full time.
            let progress = status.applied.wrapping_add(status.term).wrapping_add(self.reads.get());
            let symptoms = [
                (self.core.is_disk_full().then_some(0), FULL_DISK_TICKS, "the disk is full"),
                (log, STALL_TICKS, "a write to the log does not finish"),
                (store, STALL_TICKS, "a write to the database file does not finish"),
                (
                    self.should_progress().then_some(progress),
                    STALL_TICKS,
                    "committed entries are not applied",
                ),
            ];
            let mut found = None;
            for (standstill, (position, ticks_max, symptom)) in standstills.iter_mut().zip(symptoms) {
                if standstill.tick(position) >= ticks_max {
                    found = found.or(Some(symptom));
                }
            }

            let [_, log_hangs, store_hangs, applies_nothing] =
                standstills.each_ref().map(|standstill| standstill.ticks >= STALL_TICKS);
            self.is_stuck.set(applies_nothing);

            // A backlog is no stall: on healthy disks, the other members are inside the same entry.
            let is_in_long_entry = self.core.is_in_long_entry();
            let has_backlog = is_in_long_entry && self.core.is_at_entry_bound();
            self.is_backlogged.set(backlog.tick(has_backlog.then_some(status.applied)) >= STALL_TICKS);

            // A member that starts has no clients to send away, but it already votes, and may lead.
            if found.is_some() && self.core.is_ready() {
                self.stall.set(found);
                reads_at_symptom = self.reads.get();
            } else if self.reads.get() > reads_at_symptom && !self.core.is_disk_full() && !is_in_long_entry {
                self.stall.set(None);
                self.divert(None);
            }
            self.peers.set_stall(self.stall.get());

            // An election starts the count again, but only progress shows that the member has recovered.
            let position = Some((status.applied, self.reads.get()));
            if applies_nothing {
                stuck_at = position;
            }
            self.peers
                .set_halted(log_hangs || store_hangs || (self.core.is_disk_full() && stuck_at == position));
        }
    }

    async fn divert_clients(&self) {
        let mut timer = self.every(POLL_TICKS);
        // The tick of the last poll of this stall that agreed with the state of the diversion.
        let mut confirmed_at = None;
        loop {
            timer.tick().await;
            let is_blocked = self.poll_with(&BTreeMap::new()).is_blocked();
            self.peers.set_blocked(is_blocked);
            if self.stall.get().is_none() {
                confirmed_at = None;
                if self.is_leader() && (is_blocked || self.is_backlogged.get()) {
                    self.hand_over(&self.poll_peers().await).await;
                }
                continue;
            }

            // The election comes first: etcd's client cancels a watch that resumes at a member without a leader.
            let poll = self.poll_peers().await;
            self.hand_over(&poll).await;

            // A halted member does not learn of new voters, so the silent ones may have been replaced.
            let health = poll.health();
            let stays_away = matches!(health, QuorumHealth::Unknown | QuorumHealth::Starting)
                && poll.has_serving_voter()
                && self.is_halted();
            let others_serve = health == QuorumHealth::Serving || stays_away;
            let now = self.ticks.get();
            let agrees = others_serve == self.diversion.reason().is_some();
            // Once the cluster is full everywhere, the operator needs every member at once.
            if agrees
                || health == QuorumHealth::Stalled
                || confirmed_at.is_none_or(|at| now >= at + SETTLE_TICKS)
            {
                confirmed_at = Some(now);
                self.divert(self.stall.get().filter(|_| others_serve));
            }
        }
    }

    /// Combines the responses with what this member knows now. It may have recovered or reconnected since it asked.
    fn poll_with(&self, responses: &BTreeMap<u64, PeerHealth>) -> Poll {
        let voters = self.voters.borrow();
        let progress = self.core.progress();
        let voter = |&Member { id, .. }| Voter {
            id,
            is_connected: self.peers.active_since(id).is_some(),
            is_halted: self.peers.is_halted(id),
            is_blocked: self.peers.is_blocked(id),
            matched: progress.iter().find(|(peer, _)| *peer == id).map_or(0, |(_, matched)| *matched),
            health: responses.get(&id).cloned().unwrap_or(PeerHealth::Unknown),
        };
        Poll {
            own_id: self.core.status().member_id,
            is_stalled: self.stall.get().is_some(),
            is_stuck: self.is_stuck.get(),
            is_halted: self.is_halted(),
            is_backlogged: self.is_backlogged.get(),
            quorum: voters.quorum.max(1),
            others: voters.others.iter().map(voter).collect(),
        }
    }

    /// Asks the other voters, until it is clear whether they form a quorum that serves, and which of them can lead.
    async fn poll_peers(&self) -> Poll {
        let mut requests = JoinSet::new();
        for peer in self.voters.borrow().others.iter().cloned() {
            let peers = self.peers.clone();
            requests.spawn_local(async move { (peer.id, peers.health_of(&peer).await) });
        }

        let mut responses = BTreeMap::new();
        while let Some(Ok((id, health))) = requests.join_next().await {
            responses.insert(id, health);
            let poll = self.poll_with(&responses);
            let is_decided = match poll.health() {
                QuorumHealth::Serving => !self.is_leader() || poll.proven_successor().is_some(),
                // A sound leader can still be part of its successor's quorum.
                QuorumHealth::Stalled => poll.is_stalled,
                QuorumHealth::Starting | QuorumHealth::Unknown => false,
            };
            if is_decided {
                break;
            }
        }

        self.poll_with(&responses)
    }

    fn divert(&self, reason: Option<&'static str>) {
        match (self.diversion.reason(), reason) {
            (None, Some(reason)) => {
                log::warn!(reason; "this member cannot make progress: sending its clients to the other members");
            }
            (Some(_), None) => {
                log::info!(stalled = self.stall.get().is_some(); "this member takes clients again")
            }
            _ => {}
        }
        self.diversion.set(reason);
    }

    /// A stalled or blocked leader would also stall the clients of the others, and expire no leases.
    async fn hand_over(&self, poll: &Poll) {
        let Some(successor) = poll.successor().filter(|_| self.is_leader()) else { return };
        log::warn!("transferee-member-id":% = format!("{successor:x}");
        "transferring leadership: this member, or a voter that it needs, cannot make progress");

        // After a failure, the next poll tries again.
        let _ = timeout(self.core.peer_timeout(TICK) * HAND_OVER_TICKS, self.core.transfer_leader(successor))
            .await;
        // A peer responds only once it knows the new leader.
        self.poll_peers().await;
    }
}
