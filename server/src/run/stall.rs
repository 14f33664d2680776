//! Decides when a member sends its clients to the others: while it is stalled, and a quorum of the others is not.
//!
//! A stall is known by its symptoms, whatever causes them. The monitor has its own thread, since the core's may be
//! blocked. It counts ticks instead of reading a clock, so a pause of the whole process is no stall.
//!
//! To tell idle from stuck, a member that applies nothing makes one linearizable read a second. A running long entry
//! counts as progress, even if its own I/O hangs. etcd members can prove a linearizable read, but show no full disk.

use std::cell::{Cell, RefCell};
use std::io;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Interval, MissedTickBehavior, interval, timeout};
use trilith_member::core::Handle;
use trilith_net::grpc::server::{Diversion, Stop};
use trilith_process::runtime::spawn_thread;
use trilith_state::apply::members::{self, Member};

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
        let (voters, ticks, reads, stall) = Default::default();
        let monitor = Monitor { core, peers, diversion, voters, ticks, reads, stall };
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

/// The responses of the other voters.
struct PeerPoll {
    /// That of the best quorum among them.
    health: PeerHealth,
    /// The electable ones come first, since the quorum of another successor may need this member.
    serving: Vec<u64>,
    /// A voter that can take over, although no quorum is known to serve.
    successor: Option<u64>,
}

struct Monitor {
    core: Handle,
    peers: Transport,
    diversion: Diversion,
    voters: RefCell<Voters>,
    ticks: Cell<u64>,
    /// The number of the monitor's linearizable reads that have succeeded.
    reads: Cell<u64>,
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
        self.core.status().leader != 0 && !self.voters.borrow().others.is_empty()
    }

    fn is_halted(&self) -> bool {
        self.peers.is_halted(self.core.status().member_id)
    }

    async fn detect_stalls(&self) {
        let (mut timer, mut standstills) = (self.every(1), <[Standstill; 4]>::default());
        let mut reads_at_symptom = 0;
        // The applied index and the number of reads at which the member last stood still.
        let mut stuck_at = None;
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

            if found.is_some() {
                self.stall.set(found);
                reads_at_symptom = self.reads.get();
            } else if self.reads.get() > reads_at_symptom && !self.core.is_disk_full() {
                self.stall.set(None);
                self.divert(None);
            }
            self.peers.set_stalled(self.stall.get().is_some());

            let [_, log_hangs, store_hangs, applies_nothing] =
                standstills.each_ref().map(|standstill| standstill.ticks >= STALL_TICKS);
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
            if self.stall.get().is_none() {
                confirmed_at = None;
                continue;
            }

            let PeerPoll { health, serving, successor } = self.poll_peers().await;
            if let Some(successor) = successor {
                self.hand_over(successor).await;
            }

            // A halted member does not learn of new voters, so the silent ones may have been replaced.
            let stays_away = matches!(health, PeerHealth::Unknown | PeerHealth::Starting)
                && !serving.is_empty()
                && self.is_halted();
            let others_serve = health == PeerHealth::Serving || stays_away;
            let now = self.ticks.get();
            let agrees = others_serve == self.diversion.reason().is_some();
            // Once the cluster is full everywhere, the operator needs every member at once.
            if agrees
                || health == PeerHealth::Stalled
                || confirmed_at.is_none_or(|at| now >= at + SETTLE_TICKS)
            {
                confirmed_at = Some(now);
                // The election comes first: etcd's client cancels a watch that resumes at a member without a leader.
                if let Some(successor) = serving.first().filter(|_| health == PeerHealth::Serving) {
                    self.hand_over(*successor).await;
                }
                self.divert(self.stall.get().filter(|_| others_serve));
            }
        }
    }

    /// Asks the other voters, until it is clear whether they form a quorum that serves.
    async fn poll_peers(&self) -> PeerPoll {
        let quorum = self.voters.borrow().quorum.max(1);
        let mut polls = JoinSet::new();
        for peer in self.voters.borrow().others.iter() {
            let (peers, peer) = (self.peers.clone(), peer.clone());
            polls.spawn_local(async move { (peer.id, peers.health_of(&peer).await) });
        }

        let mut serving = Vec::new();
        let mut starting = Vec::new();
        let mut silent = Vec::new();
        let mut electable = None;
        let mut maybe_electable = None;
        let mut not_stalled = polls.len();
        while serving.len() < quorum && not_stalled >= quorum {
            match polls.join_next().await {
                Some(Ok((id, PeerHealth::Serving))) => serving.push(id),
                Some(Ok((id, PeerHealth::Electable))) => {
                    serving.insert(0, id);
                    electable = Some(id);
                }
                Some(Ok((id, PeerHealth::MaybeElectable))) => {
                    serving.push(id);
                    maybe_electable = Some(id);
                }
                Some(Ok((id, PeerHealth::Starting))) => starting.push(id),
                Some(Ok((_, PeerHealth::Stalled))) => not_stalled -= 1,
                Some(Ok((id, PeerHealth::Unknown))) => silent.push(id),
                Some(Err(_)) => {}
                None => break,
            }
        }

        let health = if not_stalled < quorum {
            PeerHealth::Stalled
        } else if serving.len() >= quorum {
            PeerHealth::Serving
        } else if serving.len() + starting.len() >= quorum {
            PeerHealth::Starting
        } else {
            PeerHealth::Unknown
        };
        let successor = match health {
            PeerHealth::Starting => serving.first().or(starting.first()).copied(),
            // A silent voter may only be cut off from this member.
            PeerHealth::Unknown if electable.is_some() || !self.is_halted() => electable,
            // A halted leader may block all writes, so it also tries a successor that has not confirmed a quorum.
            PeerHealth::Unknown if serving.is_empty() => {
                self.successor_by_streams([silent, starting].concat(), quorum)
            }
            PeerHealth::Unknown => maybe_electable,
            _ => None,
        };
        PeerPoll { health, serving, successor }
    }

    /// The connected voter with the longest log, if those form a quorum. Raft's streams can outlast the ability to
    /// open a connection, for example when a certificate expires.
    fn successor_by_streams(&self, mut voters: Vec<u64>, quorum: usize) -> Option<u64> {
        voters.retain(|id| self.peers.active_since(*id).is_some());
        if voters.len() < quorum {
            return None;
        }

        let candidates = self.core.progress().into_iter().filter(|(id, _)| voters.contains(id));
        candidates.max_by_key(|(_, matched)| *matched).map(|(id, _)| id)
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

    /// A stalled leader would also stall the clients of the others, and expire no leases.
    async fn hand_over(&self, successor: u64) {
        let status = self.core.status();
        if status.leader != status.member_id || self.stall.get().is_none() {
            return;
        }

        // After a failure, the next poll tries again.
        let _ = timeout(self.core.peer_timeout(TICK) * HAND_OVER_TICKS, self.core.transfer_leader(successor))
            .await;
        // A peer responds only once it knows the new leader.
        self.poll_peers().await;
    }
}
