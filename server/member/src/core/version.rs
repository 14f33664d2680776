//! Maintains the cluster version: that of the oldest member, or the target of a downgrade.
//!
//! The primary checks it after its election and then periodically, until it equals this server's version or the
//! downgrade's target. If there are peers, the driver asks them for their versions.
//!
//! A downgrade ends when all members run its target. Since that includes this member, only a downgrade from a newer
//! version can end here. The primary checks for that every --downgrade-check-time.

use std::time::Duration;

use trilith_engine::{StoreError, View};
use trilith_proto::membershippb::{ClusterVersionSetRequest, DowngradeInfoSetRequest};
use trilith_state::apply::command::Command;
use trilith_state::apply::{downgrade, members};

use super::timer::Timer;

type Version = (u32, u32, u32);

const CHECK_INTERVAL: Duration = Duration::from_secs(4);
/// The highest cluster version that this server supports. It covers log entries and the store's content.
const OWN_VERSION: Version = (3, 7, 0);
/// The version of a new cluster while some of its members are unreachable.
const INITIAL_VERSION: Version = (3, 0, 0);

/// Methods that return a command are for the primary only. It must propose the command, and report its end to
/// [`ClusterVersion::proposal_finished`].
#[derive(Debug, Default)]
pub(super) struct ClusterVersion {
    /// The version in the store.
    current: Option<Version>,
    /// The target of the downgrade in progress.
    target: Option<Version>,
    version_check: Timer,
    downgrade_check: Timer,
    /// Zero disables the check.
    downgrade_check_interval: Duration,
    is_checking_downgrade: bool,
    is_proposing: bool,
}

impl ClusterVersion {
    pub(super) fn load(
        view: View<'_>,
        downgrade_check_interval: Duration,
    ) -> Result<ClusterVersion, StoreError> {
        let current = members::cluster_version(view)?.as_deref().and_then(members::parse_version);
        let downgrade = downgrade::get(view)?;
        let target = members::parse_version(&downgrade.target_version).filter(|_| downgrade.enabled);
        Ok(ClusterVersion { current, target, downgrade_check_interval, ..ClusterVersion::default() })
    }

    /// Reads the version and the downgrade again after the store has changed.
    pub(super) fn reload(&mut self, now: Duration, view: View<'_>) -> Result<(), StoreError> {
        let stored = ClusterVersion::load(view, self.downgrade_check_interval)?;
        if stored.target != self.target {
            // An overdue check must not override the administrator's request at once.
            self.schedule_check(now + CHECK_INTERVAL);
        }
        (self.current, self.target) = (stored.current, stored.target);
        Ok(())
    }

    pub(super) fn is_known(&self) -> bool {
        self.current.is_some()
    }

    /// Whether the cluster has members of etcd 3.4 or older.
    pub(super) fn has_old_members(&self) -> bool {
        self.current.is_some_and(|current| current > INITIAL_VERSION && current < (3, 5, 0))
    }

    /// Whether a peer may run etcd 3.4. In a new cluster, that is open until the leader has reached all members.
    pub(super) fn may_have_old_members(&self) -> bool {
        self.current < Some((3, 5, 0))
    }

    pub(super) fn schedule_check(&mut self, at: Duration) {
        self.version_check.due_at = at;
    }

    pub(super) fn proposal_finished(&mut self) {
        assert!(self.is_proposing, "only a proposal in flight finishes");
        self.is_proposing = false;
    }

    /// Runs the checks that are due. With peers, it only calls `ask_peers`; their responses complete the checks.
    pub(super) fn check(
        &mut self,
        now: Duration,
        has_peers: bool,
        ask_peers: impl FnOnce(),
    ) -> Option<Command> {
        if self.is_proposing {
            return None;
        }

        let version_is_due = self.may_change() && self.version_check.fire(now, CHECK_INTERVAL);
        let downgrade_is_due = self.target == Some(OWN_VERSION)
            && !self.downgrade_check_interval.is_zero()
            && self.downgrade_check.fire(now, self.downgrade_check_interval);
        self.is_checking_downgrade |= downgrade_is_due;

        if has_peers {
            if version_is_due || downgrade_is_due {
                ask_peers();
            }
            return None;
        }
        let update = if version_is_due { self.update(Some(OWN_VERSION)) } else { None };
        update.or_else(|| self.end_downgrade())
    }

    /// Handles the lowest server version of all members, which is None if one was unreachable.
    pub(super) fn update(&mut self, lowest: Option<Version>) -> Option<Command> {
        if self.is_proposing {
            return None;
        }
        let (major, minor, patch) =
            self.decide(lowest.map(|(major, minor, _)| (major, minor, 0).min(OWN_VERSION)))?;
        self.is_proposing = true;

        let ver = format!("{major}.{minor}.{patch}");
        log::info!("cluster-version" = ver.as_str(); "updating cluster version using v3 API");
        Some(Command::ClusterVersionSet(ClusterVersionSetRequest { ver }))
    }

    /// Handles the report that all members run this server's version.
    pub(super) fn end_downgrade(&mut self) -> Option<Command> {
        if self.target != Some(OWN_VERSION) || self.is_proposing || !self.is_checking_downgrade {
            return None;
        }
        (self.is_checking_downgrade, self.is_proposing) = (false, true);
        log::info!("the cluster has been downgraded");
        Some(Command::DowngradeInfoSet(DowngradeInfoSetRequest { enabled: false, ver: String::new() }))
    }

    fn may_change(&self) -> bool {
        match self.target {
            Some(target) => self.current.is_none_or(|current| is_previous_minor(target, current)),
            None => self.current < Some(OWN_VERSION),
        }
    }

    /// The version that the cluster should change to, if any.
    fn decide(&self, lowest: Option<Version>) -> Option<Version> {
        let Some(current) = self.current else { return Some(lowest.unwrap_or(INITIAL_VERSION)) };
        let lowest = lowest?;
        if let Some(target) = self.target {
            return is_previous_minor(target, current).then_some(target);
        }
        (current.0 == lowest.0 && current < lowest).then_some(lowest)
    }
}

fn is_previous_minor(target: Version, current: Version) -> bool {
    current.0 == target.0 && target.1.checked_add(1) == Some(current.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_cluster_counts_as_one_without_old_members() {
        for (current, old) in [
            (None, false),
            (Some(INITIAL_VERSION), false),
            (Some((3, 4, 0)), true),
            (Some((3, 5, 0)), false),
            (Some(OWN_VERSION), false),
        ] {
            let version = ClusterVersion { current, ..ClusterVersion::default() };
            assert_eq!(version.has_old_members(), old, "{current:?}");
        }
    }

    #[test]
    fn x16_the_oldest_member_decides_and_a_downgrade_lowers_by_one() {
        let decide = |current, lowest, target: Option<Version>| {
            let version = ClusterVersion { current, target, ..ClusterVersion::default() };
            let decided = version.decide(lowest);
            assert!(decided.is_none() || version.may_change(), "every possible change is checked for");
            decided
        };
        let v = |minor| Some((3, minor, 0));
        assert_eq!(decide(None, v(7), None), v(7));
        assert_eq!(decide(None, None, None), v(0));
        assert_eq!(decide(v(0), None, None), None);
        assert_eq!(decide(v(0), v(6), None), v(6));
        assert_eq!(decide(v(7), v(7), None), None);
        assert_eq!(decide(v(7), v(6), None), None);
        assert_eq!(decide(v(7), v(7), v(6)), v(6));
        assert_eq!(decide(v(7), None, v(6)), None);
        assert_eq!(decide(v(6), v(7), v(6)), None);
        assert_eq!(decide(v(7), v(7), v(5)), None);
    }
}
