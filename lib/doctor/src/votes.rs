//! Counts the voters that are up.

use crate::cluster::Cluster;

/// The voters of the member list.
#[derive(Clone, Copy)]
pub(crate) struct Votes {
    up: usize,
    all: usize,
}

impl Votes {
    /// None without a member list.
    pub(crate) fn of(cluster: &Cluster<'_>) -> Option<Votes> {
        let all = cluster.list.iter().filter(|member| !member.is_learner).count();
        let missing = cluster.missing().filter(|silent| !silent.listed.is_learner).count();
        (all > 0).then(|| Votes { up: all - missing, all })
    }

    fn quorum(self) -> usize {
        self.all / 2 + 1
    }

    /// The votes if this many further voters did not count.
    pub(crate) fn without(self, voters: usize) -> Votes {
        Votes { up: self.up.saturating_sub(voters), ..self }
    }

    pub(crate) fn are_too_few(self) -> bool {
        self.up < self.quorum()
    }

    pub(crate) fn describe(self) -> String {
        let margin = if self.up == self.quorum() { ", so no further one may fail" } else { "" };
        format!("{} of {} voters are up; a quorum is {}{margin}", self.up, self.all, self.quorum())
    }
}

/// Whether the quorum may need every sound voter, because another one is not known to be sound or connected.
pub(crate) fn has_no_margin(cluster: &Cluster<'_>) -> bool {
    let voters = cluster.members.iter().filter(|member| !member.status.is_learner);
    let sound = voters.filter(|voter| voter.refusal().is_none() && !voter.is_stalled()).count();
    let lacks_voters = Votes::of(cluster).is_none_or(|votes| sound < votes.all && sound <= votes.quorum());
    // The member that fails a write need not be the one at fault.
    let fails_writes = cluster.members.iter().any(|member| member.write_failure().is_some());
    lacks_voters || fails_writes || !cluster.broken_links().is_empty()
}
