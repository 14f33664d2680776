//! Decides whether this member writes the backup, and when it polls the archive.
//!
//! The leader writes. Another member substitutes for it if the archive stays behind, and stops when it sees pieces
//! that it has not written. Two writers only waste work, so the members need no agreement.
//!
//! Listings cost money. So a member that does not write polls when it would have to take over, and rarely otherwise.

use std::time::Duration;

use super::position::Position;

/// A member substitutes after this time without progress, plus a share of `MAX_STAGGER` that its rank selects.
/// With `MIN_WAIT_AFTER_PROGRESS`, that stays below the documented 25 seconds.
const MIN_TAKEOVER_DELAY: Duration = Duration::from_secs(19);
const MAX_STAGGER: Duration = Duration::from_secs(2);
/// The shortest time between a poll that finds progress and a takeover. A writer stores several segments in it.
const MIN_WAIT_AFTER_PROGRESS: Duration = Duration::from_secs(3);
/// The time between polls of a member that knows no chain.
const NO_CHAIN_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time between polls of a substitute, and of other members while the writer catches up or stores a first base.
const BUSY_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The time between all other polls of a writer. They notice a second writer, or deleted segments.
const WRITER_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// At this interval, a poll of any member also lists the chains and bases.
pub(super) const SEARCH_INTERVAL: Duration = Duration::from_secs(600);
/// The time between checks of the newest base.
const WRITER_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Role {
    takeover_delay: Duration,
    is_leader: bool,
    is_substitute: bool,
    /// A poll that finds no progress from this time on makes the member a substitute.
    takeover_at: Option<Duration>,
    observed_at: Duration,
    /// The archive was far behind at its last progress.
    is_catching_up: bool,
}

impl Role {
    pub(super) fn new() -> Role {
        Role {
            takeover_delay: MIN_TAKEOVER_DELAY,
            is_leader: false,
            is_substitute: false,
            takeover_at: None,
            observed_at: Duration::ZERO,
            is_catching_up: false,
        }
    }

    pub(super) fn writes(&self) -> bool {
        self.is_leader || self.is_substitute
    }

    pub(super) fn is_substitute(&self) -> bool {
        self.is_substitute
    }

    /// Returns whether the member has just become the leader.
    pub(super) fn observe_leadership(&mut self, is_leader: bool) -> bool {
        if is_leader {
            self.stand_by();
        }
        !std::mem::replace(&mut self.is_leader, is_leader) && is_leader
    }

    /// Records how many of the cluster's members have a lower id. It keeps them from taking over at the same time.
    pub(super) fn observe_rank(&mut self, rank: usize, members: usize) {
        self.takeover_delay = MIN_TAKEOVER_DELAY
            + MAX_STAGGER * rank as u32 / members.saturating_sub(1).max(rank).max(1) as u32;
    }

    /// Records whether the member has entries that the archive lacked at the last poll.
    pub(super) fn observe_backlog(&mut self, now: Duration, is_behind: bool) {
        self.takeover_at =
            (is_behind && !self.writes()).then(|| self.takeover_at.unwrap_or(now + self.takeover_delay));
    }

    /// Records a poll that found new pieces of another writer. `lag` is the age of the oldest entry that they lack.
    pub(super) fn observe_progress(&mut self, now: Duration, lag: Duration) {
        // The other writer may have stopped right after that entry appeared, but not before the previous poll.
        let longest_stall = lag.min(now - std::mem::replace(&mut self.observed_at, now));
        self.takeover_at =
            Some(now + self.takeover_delay.saturating_sub(longest_stall).max(MIN_WAIT_AFTER_PROGRESS));
        (self.is_substitute, self.is_catching_up) = (false, lag >= BUSY_POLL_INTERVAL);
    }

    /// Records a poll in which no other member had uploaded anything.
    pub(super) fn observe_no_progress(&mut self, now: Duration) {
        self.observed_at = now;
        if self.takeover_at.take_if(|at| now >= *at).is_some() {
            log::info!("no other member writes the backup; this member takes over");
            self.is_substitute = true;
        }
    }

    /// Leaves the backup to the others, because this member leads, lags or cannot reach the target.
    pub(super) fn stand_by(&mut self) {
        (self.is_substitute, self.takeover_at) = (false, None);
    }

    pub(super) fn check_interval(&self) -> Duration {
        if self.writes() { WRITER_CHECK_INTERVAL } else { CHECK_INTERVAL }
    }

    /// When the poll after the one at `polled_at` is due.
    pub(super) fn next_poll(
        &self,
        polled_at: Duration,
        position: Option<Position>,
        is_behind: bool,
    ) -> Duration {
        let interval = match position {
            _ if self.is_substitute && is_behind => BUSY_POLL_INTERVAL,
            _ if self.writes() => WRITER_POLL_INTERVAL,
            None => NO_CHAIN_POLL_INTERVAL,
            Some(position) if position.lacks_base() || self.is_catching_up => BUSY_POLL_INTERVAL,
            Some(_) => SEARCH_INTERVAL,
        };
        (polled_at + interval).min(self.takeover_at.unwrap_or(Duration::MAX))
    }
}
