//! Detects lagging followers on the leader, and logs them.
//!
//! Lag is measured in time, not in entries: a follower lags if it lacks what was committed [`MAX_LAG`] ago. So the
//! same rule works for ten writes per second and for a hundred thousand.

use std::collections::VecDeque;
use std::time::Duration;

use trilith_raft::Node;

const MAX_LAG: Duration = Duration::from_secs(3);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The leader's record of which followers lag.
#[derive(Debug, Default)]
pub(super) struct FollowerLag {
    /// Samples of the commit index, oldest first. Once there are enough, the first is `MAX_LAG` old.
    commits: VecDeque<(Duration, u64)>,
    lagging: Vec<u64>,
}

/// A change in the state of the follower with this id.
#[derive(Debug, PartialEq, Eq)]
enum Change {
    /// The second number is how many entries it lacks.
    FellBehind(u64, u64),
    CaughtUp(u64),
}

impl FollowerLag {
    /// Compares each member's last replicated entry with the commit index. Returns the members that have fallen behind
    /// or caught up since the last call. Members without contact are left out: their connections have log lines.
    fn update(&mut self, now: Duration, commit: u64, progress: &[(u64, u64)]) -> Vec<Change> {
        if self.commits.back().is_none_or(|(at, _)| now >= *at + SAMPLE_INTERVAL) {
            self.commits.push_back((now, commit));
        }
        while self.commits.get(1).is_some_and(|(at, _)| now >= *at + MAX_LAG) {
            self.commits.pop_front();
        }

        self.lagging.retain(|id| progress.iter().any(|(other, _)| other == id));
        let (oldest, expected) = self.commits.front().copied().unwrap_or_default();
        let recent = self.commits.back().map_or(0, |(_, commit)| *commit);
        let mut changes = Vec::new();
        for &(id, matched) in progress {
            match self.lagging.iter().position(|other| *other == id) {
                None if matched > 0 && matched < expected && now >= oldest + MAX_LAG => {
                    self.lagging.push(id);
                    changes.push(Change::FellBehind(id, commit - matched));
                }
                Some(at) if matched >= recent => {
                    self.lagging.swap_remove(at);
                    changes.push(Change::CaughtUp(id));
                }
                _ => {}
            }
        }
        changes
    }

    /// Logs followers that have fallen behind or caught up. Call it several times per second.
    pub(super) fn report(&mut self, now: Duration, node: &Node) {
        let status = node.status();
        if !status.is_leader {
            *self = FollowerLag::default();
            return;
        }

        for change in self.update(now, status.commit, &node.progress()) {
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
    fn lag_is_measured_in_time() {
        let mut followers = FollowerLag::default();
        let mut update = |ms, commit, matched| {
            followers.update(Duration::from_millis(ms), commit, &[(1, commit), (2, matched)])
        };
        // At 100 entries per second, the follower is always two seconds behind.
        for ms in (0..10_000).step_by(100) {
            assert_eq!(update(ms, ms / 10, (ms / 10).saturating_sub(200)), [], "{ms}");
        }
        // It stalls at the commit index of second 8.
        assert_eq!(update(10_900, 1090, 800), []);
        assert_eq!(update(12_000, 1200, 800), [Change::FellBehind(2, 400)]);
        assert_eq!(update(12_100, 1210, 800), [], "reported once");
        assert_eq!(update(12_200, 1220, 1100), []);
        assert_eq!(update(12_300, 1230, 1229), [Change::CaughtUp(2)]);
        // Its progress is unknown.
        assert_eq!(update(20_000, 1230, 0), []);
        // An idle follower that has all entries does not lag.
        assert_eq!(update(60_000, 1230, 1230), []);
    }
}
