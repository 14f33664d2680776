//! Followers that fall behind, as the leader sees them.
//!
//! A follower is measured in time, not in entries: it is behind when it lacks what the leader had committed
//! [`BEHIND`] ago. So the same rule holds for ten writes a second and for a hundred thousand.

use std::collections::VecDeque;
use std::time::Duration;

use super::Core;

/// How far a follower is behind when the log says so.
const BEHIND: Duration = Duration::from_secs(3);
/// How often the commit index is written down.
const INTERVAL: Duration = Duration::from_secs(1);

/// What the leader knows of the others' delay.
#[derive(Debug, Default)]
pub(crate) struct Followers {
    /// Commit indexes and their times, oldest first: the first one is `BEHIND` old, once there are enough.
    commits: VecDeque<(Duration, u64)>,
    behind: Vec<u64>,
}

/// What has changed for a follower, by its id.
#[derive(Debug, PartialEq, Eq)]
enum Change {
    /// With the number of entries that it lacks.
    FellBehind(u64, u64),
    CaughtUp(u64),
}

impl Followers {
    /// Compares each member's last replicated entry with the commit index. Returns the members that have fallen behind
    /// or caught up since the last call. Members without contact are left out: their connections have log lines.
    fn look(&mut self, now: Duration, commit: u64, progress: &[(u64, u64)]) -> Vec<Change> {
        if self.commits.back().is_none_or(|(at, _)| now >= *at + INTERVAL) {
            self.commits.push_back((now, commit));
        }
        while self.commits.get(1).is_some_and(|(at, _)| now >= *at + BEHIND) {
            self.commits.pop_front();
        }
        self.behind.retain(|id| progress.iter().any(|(other, _)| other == id));
        let (oldest, due) = self.commits.front().copied().unwrap_or_default();
        let recent = self.commits.back().map_or(0, |(_, commit)| *commit);
        let mut changes = Vec::new();
        for &(id, matched) in progress {
            match self.behind.iter().position(|other| *other == id) {
                None if matched > 0 && matched < due && now >= oldest + BEHIND => {
                    self.behind.push(id);
                    changes.push(Change::FellBehind(id, commit - matched));
                }
                Some(at) if matched >= recent => {
                    self.behind.swap_remove(at);
                    changes.push(Change::CaughtUp(id));
                }
                _ => {}
            }
        }
        changes
    }
}

impl Core {
    /// Logs followers that have fallen behind or caught up. To be called several times a second.
    pub(super) fn watch_followers(&mut self) {
        if !self.leads() {
            self.observations.followers = Followers::default();
            return;
        }
        let (commit, progress) = (self.node.status().commit, self.node.progress());
        for change in self.observations.followers.look(self.now, commit, &progress) {
            match change {
                Change::FellBehind(id, entries) => log::warn!(
                    "peer-id":% = format!("{id:x}"), "missing-entries" = entries;
                    "follower has fallen more than 3 seconds behind the leader: check its disk and its network"
                ),
                Change::CaughtUp(id) => {
                    log::info!("peer-id":% = format!("{id:x}"); "follower has caught up with the leader");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_is_behind_by_time() {
        let mut followers = Followers::default();
        let mut look = |ms, commit, matched| {
            followers.look(Duration::from_millis(ms), commit, &[(1, commit), (2, matched)])
        };
        // 100 entries a second; it is always two seconds behind.
        for ms in (0..10_000).step_by(100) {
            assert_eq!(look(ms, ms / 10, (ms / 10).saturating_sub(200)), [], "{ms}");
        }
        // Now it stands still at what was committed at 8.0 s.
        assert_eq!(look(10_900, 1090, 800), []);
        assert_eq!(look(12_000, 1200, 800), [Change::FellBehind(2, 400)]);
        assert_eq!(look(12_100, 1210, 800), [], "said once");
        assert_eq!(look(12_200, 1220, 1100), []);
        assert_eq!(look(12_300, 1230, 1229), [Change::CaughtUp(2)]);
        // Nothing is known of it.
        assert_eq!(look(20_000, 1230, 0), []);
        // A member without anything to catch up with is not behind, however long it is quiet.
        assert_eq!(look(60_000, 1230, 1230), []);
    }
}
