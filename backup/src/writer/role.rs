//! Decides whether this member writes the backup.
//!
//! The leader does. Another member substitutes for it if the archive stays behind, and stops when it sees pieces that
//! it has not written. Two writers only waste work, so the members need no agreement.

use std::time::Duration;

/// A member substitutes after this time without progress, plus a share of `MAX_STAGGER_MILLIS` that its id selects.
const MIN_PATIENCE: Duration = Duration::from_secs(5);
const MAX_STAGGER_MILLIS: u64 = 10_000;
/// The time between looks at an archive that makes no progress.
const STALLED_LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The time between looks of a member that does not lead, while it has newer entries.
const BUSY_LOOK_INTERVAL: Duration = Duration::from_secs(5);
/// The time between all other looks. They notice a newer chain, or deleted segments.
const LOOK_INTERVAL: Duration = Duration::from_secs(60);
/// The time between a writer's checks of the newest base.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Role {
    patience: Duration,
    is_leader: bool,
    is_substitute: bool,
    /// Since when the looks have found the archive behind and unchanged.
    stalled_since: Option<Duration>,
}

impl Role {
    pub(super) fn new(member_id: u64) -> Role {
        let patience = MIN_PATIENCE + Duration::from_millis(member_id % MAX_STAGGER_MILLIS);
        Role { patience, is_leader: false, is_substitute: false, stalled_since: None }
    }

    pub(super) fn writes(&self) -> bool {
        self.is_leader || self.is_substitute
    }

    /// Returns whether the member has just become the leader.
    pub(super) fn observe_leadership(&mut self, is_leader: bool) -> bool {
        if is_leader {
            self.stand_by();
        }
        !std::mem::replace(&mut self.is_leader, is_leader) && is_leader
    }

    /// Records a look that found no new pieces of another writer.
    pub(super) fn observe_no_progress(&mut self, now: Duration, is_behind: bool) {
        self.stalled_since = (is_behind && !self.writes()).then(|| self.stalled_since.unwrap_or(now));
        if self.stalled_since.take_if(|since| now >= *since + self.patience).is_some() {
            log::info!("no other member writes the backup; this member takes over");
            self.is_substitute = true;
        }
    }

    /// Leaves the backup to the others, because one of them writes or this member cannot reach the target.
    pub(super) fn stand_by(&mut self) {
        (self.is_substitute, self.stalled_since) = (false, None);
    }

    pub(super) fn check_interval(&self) -> Duration {
        if self.writes() { CHECK_INTERVAL } else { LOOK_INTERVAL }
    }

    pub(super) fn look_interval(&self, is_behind: bool) -> Duration {
        match self.stalled_since {
            Some(_) => STALLED_LOOK_INTERVAL,
            None if is_behind && !self.is_leader => BUSY_LOOK_INTERVAL,
            None => LOOK_INTERVAL,
        }
    }
}
