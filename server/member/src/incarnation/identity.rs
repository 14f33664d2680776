//! What identifies an incarnation of a cluster, and the proofs that two members belong to different ones.
//!
//! A cluster that is restored or founded again has the old one's ids, indexes and terms. Two things differ:
//!
//! - Its *origin*, the data that it began with. The same restore gives the same origin on every host.
//! - The directories of its *founders*, the members that began with a log of their own. Each directory has a random
//!   id. This separates two foundings, or two restores of one snapshot.
//!
//! A directory counts only once it has *run*, which means that its log has an entry of a leader. Until then it has
//! acknowledged nothing, and the operator may replace it.
//!
//! A leader that runs etcd accepts any founder, also into an older incarnation. So a founding counts only once it is
//! *confirmed*: the founder has caught up, and has found no earlier start of itself. This is the same for empty and
//! restored founders.
//!
//! Data that etcd has written or sent is *converted*. It may have any origin, so its member only *assumes* one. So
//! does a new member that has its origin from a converted or unconfirmed peer. An assumption is no proof of a
//! conflict, unless the member has joined a founder itself, and the origin has been confirmed since.
//!
//! Members learn these facts from each other. Each has one source and never changes, so it needs no consensus. A
//! single agreed id would need a new kind of log entry, and an id derived from the snapshot could not tell two
//! restores of it apart.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

/// Bounds each collection of an identity, and so the header that carries it.
const IDS_MAX: usize = 64;

/// The data with which an incarnation began.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Origin {
    Empty,
    /// The revision and a hash of the content.
    Restored(i64, u32),
}

/// What a member knows about its directory and its incarnation. Release 0.2 has only the first two fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Identity {
    /// None if the incarnation began under etcd, or this member has not learned it yet.
    pub(crate) origin: Option<Origin>,
    /// The confirmed founders, each with the id of its directory.
    pub(crate) founders: BTreeMap<u64, u64>,
    /// The members that have run on a directory without a known founding: one from etcd, or one that a leader filled.
    pub(crate) converted: BTreeSet<u64>,
    /// The id of this member's directory.
    pub(crate) directory: Option<u64>,
    /// This member was founded or restored in this directory.
    pub(crate) is_founder: bool,
    /// This member began as a founder, but an etcd leader has then sent it its own earlier start.
    pub(crate) is_refilled: bool,
    /// This member began empty, and has its origin from a founder that was not confirmed yet.
    pub(crate) has_joined_founder: bool,
    /// The directories of peers that knew a start of this member before this directory had run.
    pub(crate) predecessors: BTreeSet<u64>,
}

impl Identity {
    /// Adds what an accepted peer knows. A peer that has not run may still be replaced, so it teaches nothing.
    pub(super) fn learn_from(&mut self, own: &Greeting, peer: &Greeting) {
        if !peer.has_run {
            return;
        }

        // A member that knows its origin cannot verify that converted data shares it.
        if own.origin_beside(peer).is_none() {
            let only_assumes = own.is_converted() && self.origin.is_none();
            let is_new = !own.is_converted() && !self.is_founder && !self.is_confirmed();
            if peer.identity.is_confirmed() && (only_assumes || !peer.is_converted()) {
                self.origin = peer.identity.origin.or(self.origin);
            } else if peer.identity.origin.is_some() && is_new {
                // A new member can know no more about its data than the peer from which it may get it.
                self.origin = peer.identity.origin;
                self.converted.insert(own.member);
                self.has_joined_founder = peer.identity.is_founder;
            }
            for &member in &peer.identity.converted {
                insert_bounded(&mut self.converted, member);
            }
        }

        // Founders confirm an origin, so they must not pass to a member with another one.
        if self.origin != peer.identity.origin {
            return;
        }
        for (&member, &directory) in &peer.identity.founders {
            if self.founders.len() < IDS_MAX {
                self.founders.entry(member).or_insert(directory);
            }
        }
    }

    /// Records an accepted peer on converted data or on a refilled directory, once this member's own list confirms its
    /// start in this cluster. A later founding under that id is then a conflict.
    pub(super) fn confirm_converted(&mut self, own: &Greeting, peer: &Greeting) {
        // Release 0.2 sends no directory, and does not say whether it is a founder.
        let has_joined = peer.has_run && peer.identity.directory.is_some() && !peer.identity.is_founder;
        let is_unrecorded = has_joined && !self.founders.contains_key(&peer.member);
        if (peer.is_converted() || is_unrecorded) && own.has_run && own.lists_as_started(peer.member) {
            insert_bounded(&mut self.converted, peer.member);
        }
    }

    /// Adapts the identity of a member that has run to a restart. Returns whether that withdraws its founding.
    pub(super) fn restart(&mut self, member: u64) -> bool {
        // It has stopped before it could confirm its founding. An etcd leader may have been refilling it.
        let is_unconfirmed = self.is_founder && self.founders.get(&member) != self.directory.as_ref();
        self.is_founder &= !is_unconfirmed;
        is_unconfirmed
    }

    /// Whether this member knows a confirmed founding of its incarnation.
    fn is_confirmed(&self) -> bool {
        !self.founders.is_empty()
    }

    /// Turns an origin that nothing has confirmed into an assumption, since a snapshot from etcd may have any. Entries
    /// only add to the store, so they leave the origin as it is. Returns whether the identity has changed.
    pub(super) fn expect_snapshot(&mut self, member: u64) -> bool {
        let is_unconfirmed = self.origin.is_some() && !self.is_confirmed();
        self.is_founder &= !is_unconfirmed;
        is_unconfirmed && self.converted.insert(member)
    }

    /// Whether this member began empty, but knows no founder that has confirmed the same of the cluster.
    pub(super) fn is_presumed_empty(&self) -> bool {
        self.origin == Some(Origin::Empty) && !self.is_confirmed()
    }

    /// Keeps the proof of [`Greeting::has_lost_its_start`], which ends when this directory runs.
    pub(super) fn add_predecessor(&mut self, peer: &Greeting) {
        if let Some(directory) = peer.identity.directory {
            insert_bounded(&mut self.predecessors, directory);
        }
    }

    /// The id of this member's directory, if it is the first that the member has had in its incarnation.
    pub(super) fn founding_directory(&self) -> Option<u64> {
        self.directory.filter(|_| self.is_founder)
    }
}

fn insert_bounded(ids: &mut BTreeSet<u64>, id: u64) {
    if ids.len() < IDS_MAX {
        ids.insert(id);
    }
}

/// What a member tells its peers about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Greeting {
    pub(crate) identity: Identity,
    pub(crate) member: u64,
    /// Its log has an entry of a leader.
    pub(crate) has_run: bool,
    /// Its members, and whether each has started. None if its store is unreadable.
    pub(crate) started: Option<BTreeMap<u64, bool>>,
    pub(crate) revision: i64,
    /// The term and the index of its last entry. None from release 0.2, and from a damaged member.
    pub(crate) log_end: Option<(u64, u64)>,
    /// It has restarted, and its member list is older than the one that it had before.
    #[serde(default)]
    pub(crate) is_replaying: bool,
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

/// The proof that two members belong to different incarnations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Conflict {
    /// Their data has differed from the beginning.
    #[error("they began with different restores or foundings")]
    Origin,
    /// This member has acknowledged entries, and has then begun again without them.
    #[error("one knows member {0:x} from before its data directory was emptied or restored")]
    Founder(u64),
    /// This member has started in a cluster of unknown origin, and the other's log has no such start. The conflict
    /// ends by itself if that log was merely behind.
    #[error("member {0:x} has started under etcd or an older release, but not in the other's cluster")]
    UnknownStart(u64),
}

impl Greeting {
    /// Encodes the greeting as one line of ASCII.
    pub fn encode(&self) -> String {
        serde_json::to_string(self).expect("numbers always encode")
    }

    /// Returns None unless the bytes are a greeting.
    pub fn decode(bytes: &[u8]) -> Option<Greeting> {
        serde_json::from_slice(bytes).ok()
    }

    /// The revision with which the member's incarnation began, if that was a restore.
    pub fn restored_revision(&self) -> Option<i64> {
        match self.identity.origin? {
            Origin::Restored(revision, _) => Some(revision),
            Origin::Empty => None,
        }
    }

    pub(crate) fn is_restored(&self) -> bool {
        self.restored_revision().is_some()
    }

    fn is_converted(&self) -> bool {
        self.identity.converted.contains(&self.member)
    }

    /// This member's origin, unless it is only assumed and the peer does not share it.
    fn origin_beside(&self, peer: &Greeting) -> Option<Origin> {
        // Until a founder has run, the operator can still repeat its restore from the right snapshot.
        let is_late_founder = peer.identity.is_founder && !peer.has_run;
        let holds_restore =
            self.identity.has_joined_founder && self.is_restored() && self.identity.is_confirmed();
        let counts = !self.is_converted() || (is_late_founder && holds_restore);
        self.identity.origin.filter(|origin| counts || peer.identity.origin == Some(*origin))
    }

    /// Looks for a conflict. The rule is symmetric.
    pub(super) fn compare(&self, other: &Greeting) -> Result<(), Conflict> {
        let origins = self.origin_beside(other).zip(other.origin_beside(self));
        if origins.is_some_and(|(own, theirs)| own != theirs) {
            return Err(Conflict::Origin);
        }

        for (founder, witness) in [(self, other), (other, self)] {
            if founder.has_begun_again(witness) {
                return Err(Conflict::Founder(founder.member));
            }
        }
        for (member, directory) in &self.identity.founders {
            if other.identity.founders.get(member).is_some_and(|theirs| theirs != directory) {
                return Err(Conflict::Founder(*member));
            }
        }
        for (converted, witness) in [(self, other), (other, self)] {
            if converted.has_started_elsewhere(witness) {
                return Err(Conflict::UnknownStart(converted.member));
            }
        }
        Ok(())
    }

    pub(super) fn lists(&self, member: u64) -> bool {
        self.started.as_ref().is_some_and(|list| list.contains_key(&member))
    }

    fn lists_as_started(&self, member: u64) -> bool {
        self.started.as_ref().is_some_and(|list| list.get(&member) == Some(&true))
    }

    /// Whether this member brings data from etcd, with a start that the witness's cluster does not have. Such data has
    /// no origin to compare, and its longer log would win an election and undo a restore.
    fn has_started_elsewhere(&self, witness: &Greeting) -> bool {
        let is_unverified = self.origin_beside(witness).is_none();
        let is_known =
            witness.lists_as_started(self.member) || witness.identity.founders.contains_key(&self.member);

        // A late founder knows no start at all until it has caught up.
        let has_started = witness.lists_as_started(witness.member) || self.lists_as_started(witness.member);
        // A restore gives out ids again that the old cluster has removed. Its member must not hear of that removal.
        let is_reissued = witness.is_restored() && witness.identity.is_founder && !self.lists(witness.member);
        // Converted data does not adopt the origin of a refilled founder, so the lack of it means little. But
        // a restore must be defended even if its first start was interrupted.
        let known = &witness.identity;
        let holds_restore = witness.is_restored() && !witness.is_converted() && !known.is_refilled;
        let knows_origin =
            known.origin.is_some() && (holds_restore || known.is_founder || known.is_confirmed());
        let can_testify = is_reissued || (knows_origin && witness.has_run && has_started);
        is_unverified && self.lists_as_started(self.member) && can_testify && !is_known
    }

    /// Whether this member runs on a founding directory, although the witness knows that it has run on another one.
    pub(super) fn has_begun_again(&self, witness: &Greeting) -> bool {
        let Some(directory) = self.identity.founding_directory() else { return false };
        let known = &witness.identity;
        known.founders.get(&self.member).is_some_and(|earlier| *earlier != directory)
            || known.converted.contains(&self.member)
            || known.directory.is_some_and(|theirs| self.identity.predecessors.contains(&theirs))
    }

    /// Whether this member holds nothing but a founding, and the witness knows that it has run before.
    pub(super) fn has_founded_prematurely(&self, witness: &Greeting) -> bool {
        let is_blank = !self.has_run && self.identity.origin == Some(Origin::Empty);
        is_blank && (self.has_begun_again(witness) || self.has_lost_its_start(witness))
    }

    /// Whether the witness lists this founder as started, although its directory has never run.
    ///
    /// This greeting must be the newer one, so only the founder itself can apply the rule.
    pub(super) fn has_lost_its_start(&self, witness: &Greeting) -> bool {
        let is_listed = witness.lists_as_started(self.member);
        // A witness that knows the founder's directory has better evidence.
        let knows_directory = witness.identity.founders.contains_key(&self.member);
        self.identity.is_founder && !self.has_run && is_listed && !knows_directory
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESTORED: Option<Origin> = Some(Origin::Restored(5, 77));

    fn founder(member: u64, directory: u64, has_run: bool) -> Greeting {
        let identity = Identity {
            origin: RESTORED,
            founders: has_run.then_some((member, directory)).into_iter().collect(),
            directory: Some(directory),
            is_founder: true,
            ..Identity::default()
        };
        Greeting { identity, member, has_run, ..Greeting::default() }
    }

    fn converted(member: u64) -> Greeting {
        let identity = Identity { converted: [member].into(), directory: Some(99), ..Identity::default() };
        Greeting { identity, member, has_run: true, ..Greeting::default() }
    }

    fn after_meeting(mut own: Greeting, peer: &Greeting) -> Greeting {
        own.identity.learn_from(&own.clone(), peer);
        own
    }

    fn compare(one: &Greeting, other: &Greeting) -> Result<(), Conflict> {
        assert_eq!(one.compare(other), other.compare(one));
        one.compare(other)
    }

    #[test]
    fn different_origins_conflict() {
        for origin in [Origin::Empty, Origin::Restored(6, 77), Origin::Restored(5, 78)] {
            let mut other = founder(2, 20, false);
            other.identity.origin = Some(origin);
            assert_eq!(compare(&founder(1, 10, false), &other), Err(Conflict::Origin));
        }
    }

    #[test]
    fn a_founder_may_begin_again_only_until_it_has_run() {
        let again = founder(1, 11, false);
        for (earlier, expected) in [
            (founder(1, 10, false), Ok(())),
            (founder(1, 10, true), Err(Conflict::Founder(1))),
            (converted(1), Err(Conflict::Founder(1))),
        ] {
            assert_eq!(compare(&again, &after_meeting(converted(2), &earlier)), expected, "{earlier:?}");
        }
    }

    #[test]
    fn the_witnesses_of_two_foundings_conflict() {
        let first = after_meeting(founder(2, 20, true), &founder(1, 10, true));
        let second = after_meeting(founder(3, 30, true), &founder(1, 11, true));
        assert_eq!(compare(&first, &second), Err(Conflict::Founder(1)));
    }

    #[test]
    fn a_founder_that_returns_from_etcd_without_its_identity_learns_it_again() {
        let peer = after_meeting(founder(2, 20, true), &founder(1, 10, true));
        assert_eq!(compare(&converted(1), &peer), Ok(()));

        let returned = after_meeting(converted(1), &peer);
        assert_eq!(returned.identity.origin, RESTORED);
        assert_eq!(compare(&returned, &after_meeting(peer, &returned)), Ok(()));
    }

    #[test]
    fn a_founder_remembers_a_peer_that_knew_its_earlier_start() {
        let mut restored = founder(1, 10, false);
        let awaiting = Greeting { started: Some([(1, false)].into()), ..converted(2) };
        let old = Greeting { started: Some([(1, true)].into()), ..converted(2) };
        assert!(!restored.has_lost_its_start(&awaiting));
        assert!(restored.has_lost_its_start(&old));

        restored.identity.add_predecessor(&old);
        restored.has_run = true;
        assert_eq!(compare(&restored, &old), Err(Conflict::Founder(1)));
    }

    #[test]
    fn converted_data_is_refused_until_its_start_is_known() {
        let listing = |first, second| Some([(1, first), (2, second)].into());
        let old = Greeting { started: listing(true, true), ..converted(2) };
        let restored = |started| Greeting { started, ..founder(1, 10, true) };
        assert_eq!(compare(&old, &restored(listing(true, false))), Err(Conflict::UnknownStart(2)));
        assert_eq!(compare(&old, &restored(listing(false, false))), Err(Conflict::UnknownStart(2)));
        assert_eq!(compare(&old, &restored(listing(true, true))), Ok(()));

        let awaiting = Greeting { started: listing(false, true), ..converted(2) };
        assert_eq!(compare(&awaiting, &restored(listing(false, false))), Ok(()));
        let joined = Greeting { identity: Identity::default(), started: listing(true, false), ..old };
        assert_eq!(compare(&joined, &restored(listing(true, false))), Ok(()));
    }

    #[test]
    fn a_restored_founder_refuses_converted_data_that_has_removed_its_id() {
        let old = Greeting { started: Some([(2, true), (4, true)].into()), ..converted(2) };
        let restored = Greeting { started: Some([(1, false), (2, false)].into()), ..founder(1, 10, false) };
        assert_eq!(compare(&old, &restored), Err(Conflict::UnknownStart(2)));
    }

    #[test]
    fn a_joined_member_without_an_origin_is_unverified() {
        let restored = Greeting { started: Some([(1, true)].into()), ..founder(1, 10, true) };
        let started = Some([(1, true), (2, true)].into());
        let joined = Greeting { identity: Identity::default(), started, ..converted(2) };
        assert_eq!(compare(&joined, &restored), Err(Conflict::UnknownStart(2)));
    }

    #[test]
    fn a_founder_remembers_a_migrated_peer_that_has_started_beside_it() {
        for (has_started, expected) in [(true, Err(Conflict::Founder(2))), (false, Ok(()))] {
            let own = Greeting { started: Some([(2, has_started)].into()), ..founder(1, 10, true) };
            let mut later = own.clone();
            later.identity.confirm_converted(&own, &converted(2));
            assert_eq!(compare(&later, &founder(2, 21, true)), expected);
        }
    }

    #[test]
    fn a_founder_remembers_a_peer_that_has_joined_in_place_of_its_restore() {
        let identity = Identity { origin: RESTORED, directory: Some(20), ..Identity::default() };
        let joined = Greeting { identity, ..converted(2) };
        let own = Greeting { started: Some([(2, true)].into()), ..founder(1, 10, true) };

        let mut later = own.clone();
        later.identity.confirm_converted(&own, &joined);
        assert_eq!(compare(&later, &joined), Ok(()));
        assert_eq!(compare(&later, &founder(2, 21, true)), Err(Conflict::Founder(2)));
    }

    #[test]
    fn an_empty_origin_that_converted_data_has_learned_does_not_disprove_a_restore() {
        let mut missed = founder(1, 10, true);
        missed.identity.origin = Some(Origin::Empty);
        let listing = |has_started| Some([(2, has_started), (3, true)].into());
        let migrated = Greeting { started: listing(true), ..after_meeting(converted(2), &missed) };

        let later_restore = Greeting { started: listing(false), ..founder(3, 30, true) };
        assert_eq!(compare(&migrated, &later_restore), Err(Conflict::UnknownStart(2)));

        let own_restore = Greeting { started: listing(true), ..founder(3, 30, true) };
        assert_eq!(compare(&migrated, &own_restore), Ok(()));
        assert_eq!(after_meeting(migrated, &own_restore).identity.origin, RESTORED);
    }

    #[test]
    fn only_a_confirmed_founding_outlasts_a_restart() {
        let witness = after_meeting(founder(2, 20, true), &founder(1, 10, true));
        let refused = Err(Conflict::Founder(1));
        for (origin, is_confirmed, expected) in [
            (None, true, refused),
            (None, false, Ok(())),
            (RESTORED, true, refused),
            (RESTORED, false, Ok(())),
        ] {
            let mut again = Greeting { has_run: true, ..founder(1, 11, is_confirmed) };
            again.identity.origin = origin;
            again.identity.restart(1);
            assert_eq!(compare(&again, &witness), expected);
        }
    }

    #[test]
    fn a_late_founder_still_belongs_to_its_restore_after_a_snapshot() {
        let started = Some([(1, true), (2, true)].into());
        let mut late = Greeting { has_run: true, started, ..founder(2, 20, false) };
        assert!(late.identity.expect_snapshot(2));

        let mut lagging = Greeting { started: Some([(1, true), (2, false)].into()), ..founder(1, 10, true) };
        assert_eq!(compare(&late, &lagging), Ok(()));
        lagging.identity.origin = Some(Origin::Restored(6, 78));
        assert_eq!(compare(&late, &lagging), Err(Conflict::UnknownStart(2)));
    }

    #[test]
    fn a_new_member_is_accepted_by_a_founder_that_has_missed_its_start() {
        let started = Some([(1, true), (3, false)].into());
        let confirmed = Greeting { started, ..founder(1, 10, true) };
        let mut refilled = confirmed.clone();
        refilled.identity.is_founder = false;
        refilled.identity.founders.clear();
        refilled.identity.origin = Some(Origin::Empty);

        for witness in [confirmed, refilled] {
            let migrated = after_meeting(converted(2), &witness);
            let joined = after_meeting(Greeting { member: 3, ..Greeting::default() }, &migrated);
            let joined = Greeting { has_run: true, started: Some([(1, true), (3, true)].into()), ..joined };
            assert_eq!(compare(&joined, &witness), Ok(()));
        }
    }

    #[test]
    fn a_restore_is_defended_after_an_interrupted_start_but_not_after_a_refill() {
        let started = Some([(1, true), (2, false)].into());
        let mut interrupted = Greeting { has_run: true, started, ..founder(1, 10, false) };
        assert!(interrupted.identity.restart(1));
        let missed = Greeting { started: Some([(1, true), (2, true)].into()), ..converted(2) };
        assert_eq!(compare(&missed, &interrupted), Err(Conflict::UnknownStart(2)));

        interrupted.identity.is_refilled = true;
        assert_eq!(compare(&missed, &interrupted), Ok(()));
    }

    #[test]
    fn only_a_member_that_has_joined_a_founder_refuses_a_late_one_for_its_assumed_origin() {
        let migrated = after_meeting(converted(4), &after_meeting(converted(2), &founder(1, 10, true)));
        assert_eq!(migrated.identity.origin, RESTORED);

        // The first founder may be the one with the wrong snapshot.
        let mut late = founder(3, 30, false);
        late.identity.origin = Some(Origin::Restored(6, 78));
        assert_eq!(compare(&migrated, &late), Ok(()));

        let unconfirmed = Greeting { has_run: true, ..founder(1, 10, false) };
        let joined = after_meeting(Greeting { member: 2, ..Greeting::default() }, &unconfirmed);
        assert_eq!(compare(&joined, &late), Ok(()));
        assert_eq!(compare(&after_meeting(joined, &founder(1, 10, true)), &late), Err(Conflict::Origin));
    }

    #[test]
    fn a_wrongly_restored_host_never_separates_the_others() {
        const MEETINGS: u32 = 5;
        let pairs = [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)];
        for (origin, is_confirmed) in [(Origin::Empty, false), (Origin::Restored(6, 78), true)] {
            let mut members = [founder(1, 10, true), converted(2), founder(3, 30, is_confirmed)];
            members[0].identity.origin = Some(origin);
            members[2].identity.is_founder = is_confirmed;
            members[2].has_run = true;

            for order in 0..pairs.len().pow(MEETINGS) {
                let mut members = members.clone();
                for meeting in 0..MEETINGS {
                    let (own, peer) = pairs[order / pairs.len().pow(meeting) % pairs.len()];
                    if compare(&members[own], &members[peer]).is_ok() {
                        members[own] = after_meeting(members[own].clone(), &members[peer]);
                    }
                }

                let successor = after_meeting(Greeting { member: 4, ..Greeting::default() }, &members[1]);
                assert_eq!(compare(&members[0], &members[1]), Ok(()), "order {order}");
                assert_eq!(compare(&members[0], &successor), Ok(()), "order {order}");
            }
        }
    }

    #[test]
    fn a_greeting_of_release_0_2_keeps_its_meaning() {
        let old = br#"{"identity":{"origin":{"restored":[5,77]},"founders":{"1":10,"2":20}},
            "member":2,"has_run":true,"started":{"1":true,"2":true},"revision":9}"#;
        let old = Greeting::decode(old).unwrap();
        assert_eq!(compare(&founder(1, 10, true), &old), Ok(()));
        assert_eq!(compare(&founder(1, 11, false), &old), Err(Conflict::Founder(1)));
    }
}
