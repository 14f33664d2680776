//! What identifies a cluster's history, and the one rule that tells two histories apart.
//!
//! A cluster that is restored or founded again has the old one's ids, indexes and terms. Two things differ:
//!
//! - Its *origin*, the data that it began with. The same restore gives the same origin on every host.
//! - The directories of its *founders*, the members that began with a log of their own. Each directory has the random
//!   id of its log's label. This separates two foundings, or two restores of one snapshot.
//!
//! Members learn both from each other. Each value has one source and never changes, so it needs no consensus. A single
//! agreed id would need a new kind of log entry, and an id derived from the snapshot could not tell two restores of it
//! apart.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// Bounds a header. A cluster has one founder for each of its first members.
const FOUNDERS_MAX: usize = 64;

/// The data with which a history began.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Origin {
    Empty,
    /// The revision and a hash of the content.
    Restored(i64, u32),
}

/// What a member knows about the beginning of its history. A joining member starts with nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    /// None if the history began under etcd or an older release.
    pub(crate) origin: Option<Origin>,
    /// The directory ids by member id. A member whose data comes from etcd or an older release counts as a founder.
    pub(crate) founders: BTreeMap<u64, u64>,
}

impl Identity {
    pub(crate) fn is_restored(&self) -> bool {
        matches!(self.origin, Some(Origin::Restored(..)))
    }

    /// Adds what a member of the same history knows. Returns whether any of it was new.
    pub(super) fn merge(&mut self, other: &Identity) -> bool {
        let disagrees = self.founders.keys().any(|member| self.disagrees_on(other, *member));
        assert!(!disagrees, "a member learns only from a peer that it has accepted");

        let before = (self.origin, self.founders.len());
        self.origin = self.origin.or(other.origin);
        for (member, directory) in &other.founders {
            if self.founders.len() < FOUNDERS_MAX {
                self.founders.entry(*member).or_insert(*directory);
            }
        }
        before != (self.origin, self.founders.len())
    }

    /// Whether both know this founder, but with different directories.
    pub(super) fn disagrees_on(&self, other: &Identity, member: u64) -> bool {
        self.founders.get(&member).zip(other.founders.get(&member)).is_some_and(|(own, other)| own != other)
    }
}

/// What a member tells its peers about its history.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Greeting {
    pub(crate) identity: Identity,
    pub(crate) member: u64,
    /// It has applied an entry of a leader.
    pub(crate) has_run: bool,
    /// Its members, and whether each has ever started. None if its store is unreadable.
    pub(crate) started: Option<BTreeMap<u64, bool>>,
    pub(crate) revision: i64,
}

impl fmt::Display for Greeting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.identity.origin {
            Some(Origin::Empty) => write!(f, "founded empty")?,
            Some(Origin::Restored(revision, hash)) => {
                write!(f, "restored at revision {revision} with hash {hash:08x}")?
            }
            None => write!(f, "of unknown origin")?,
        }
        write!(f, ", now at revision {}", self.revision)
    }
}

/// The evidence that two members have different histories.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Conflict {
    #[error("they began with different restores or foundings")]
    Origin,
    #[error("one knows member {0:x} from before its data directory was emptied or restored")]
    Founder(u64),
}

impl Greeting {
    /// Checks that both members can have one history. The rule is symmetric, so both sides decide alike.
    pub(super) fn compare(&self, other: &Greeting) -> Result<(), Conflict> {
        let (own, theirs) = (&self.identity, &other.identity);
        let origins_differ = own.origin.zip(theirs.origin).is_some_and(|(own, theirs)| own != theirs);
        if origins_differ || self.ran_outside_of(other) || other.ran_outside_of(self) {
            return Err(Conflict::Origin);
        }

        match own.founders.keys().find(|member| own.disagrees_on(theirs, **member)) {
            Some(member) => Err(Conflict::Founder(*member)),
            None => Ok(()),
        }
    }

    /// Whether this member has run under etcd or an older release, but not in the cluster that the other began.
    fn ran_outside_of(&self, other: &Greeting) -> bool {
        let (Some(own), Some(theirs)) = (&self.started, &other.started) else { return false };
        let is_known = theirs.get(&self.member) == Some(&true);
        let other_is_late = !other.has_run && own.get(&other.member) == Some(&false);
        self.identity.origin.is_none()
            && other.identity.origin.is_some()
            && self.has_run
            && !is_known
            && !other_is_late
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EMPTY: Option<Origin> = Some(Origin::Empty);
    const RESTORED: Option<Origin> = Some(Origin::Restored(5, 77));

    fn greeting(origin: Option<Origin>, founders: &[(u64, u64)], has_run: bool) -> Greeting {
        let identity = Identity { origin, founders: founders.iter().copied().collect() };
        let (member, started) = (founders.last().map_or(9, |last| last.0), Some(BTreeMap::new()));
        Greeting { identity, member, has_run, started, revision: 5 }
    }

    #[test]
    fn both_sides_tell_histories_apart() {
        let restored = greeting(RESTORED, &[(1, 10)], false);
        for (other, expected) in [
            (greeting(RESTORED, &[(2, 20)], false), Ok(())),
            (greeting(RESTORED, &[(2, 20), (3, 30)], true), Ok(())),
            (greeting(None, &[], false), Ok(())),
            (greeting(RESTORED, &[(1, 11), (2, 20)], true), Err(Conflict::Founder(1))),
            (greeting(Some(Origin::Restored(6, 77)), &[(2, 20)], false), Err(Conflict::Origin)),
            (greeting(EMPTY, &[(2, 20)], false), Err(Conflict::Origin)),
            (greeting(None, &[(2, 20)], true), Err(Conflict::Origin)),
        ] {
            assert_eq!(
                (restored.compare(&other), other.compare(&restored)),
                (expected, expected),
                "{other:?}"
            );
        }
    }

    #[test]
    fn data_from_etcd_accepts_only_a_founder_that_it_awaits() {
        for origin in [EMPTY, RESTORED] {
            let (founder, mut converted) =
                (greeting(origin, &[(1, 10)], false), greeting(None, &[(2, 20)], true));
            converted.started = Some([(1, true), (2, true)].into());
            assert_eq!(converted.compare(&founder), Err(Conflict::Origin));
            converted.started = Some([(1, false), (2, true)].into());
            assert_eq!(converted.compare(&founder), Ok(()));
        }
    }

    #[test]
    fn a_member_that_comes_from_etcd_learns_its_history() {
        let (mut peer, mut converted) =
            (greeting(RESTORED, &[(1, 10)], true), greeting(None, &[(2, 20)], true));
        assert_eq!(converted.compare(&peer), Err(Conflict::Origin));
        peer.started = Some([(1, true), (2, true)].into());
        assert_eq!(converted.compare(&peer), Ok(()));
        assert!(converted.identity.merge(&peer.identity));
        assert!(!converted.identity.merge(&peer.identity));
        assert_eq!(converted.identity, greeting(RESTORED, &[(1, 10), (2, 20)], true).identity);
    }
}
