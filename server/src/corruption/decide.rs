//! Decides from hashes which members are corrupt: pure functions without clock, network or store.
//!
//! Two hashes are comparable only if they cover the same entries: the same revision and the same compact revision.
//! Hashes that are not comparable never make a member suspect. There is one exception: if no key is left at a
//! revision, the hash that a compaction to that revision stores covers other entries than a hash that was computed
//! before the compaction.

use std::collections::BTreeMap;
use std::fmt;

/// A hash over a member's keys and values at a revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct KvHash {
    pub(super) hash: u32,
    /// The compact revision: the hash does not cover what compactions up to it have removed.
    pub(super) compacted: i64,
    /// The member's newest revision when it answered.
    pub(super) newest: i64,
}

/// The state of the member that makes the comparison, at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LocalState {
    /// The hash at its newest revision.
    pub(super) kv_hash: KvHash,
    /// Its compact revision. That of the hash is lower if a compaction has stored the hash.
    pub(super) compacted: i64,
    /// Whether it has no keys.
    pub(super) empty: bool,
}

/// The hash of another member; None if it did not answer or does not have the revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PeerHash {
    pub(super) member: u64,
    pub(super) kv_hash: Option<KvHash>,
}

/// A comparison of all members.
#[derive(Debug, Clone, Copy)]
pub(super) struct Round<'a> {
    /// The leader's id.
    pub(super) own: u64,
    /// The leader's state before it asked the others for the hash at its revision.
    pub(super) before: LocalState,
    /// The leader's state afterwards. It includes everything that the others can have applied when they answered.
    pub(super) after: LocalState,
    pub(super) peers: &'a [PeerHash],
}

/// Why a member counts as corrupt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    /// The leader has computed two different hashes at the same revision.
    Changed,
    /// The member has revisions that the leader does not have.
    Newer,
    /// The member has compacted revisions that the leader has not.
    CompactedMore,
    /// The member's hash differs.
    Differs,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Reason::Changed => "the leader's data has changed without a new revision",
            Reason::Newer => "a follower has a revision that the leader does not have",
            Reason::CompactedMore => "a follower has compacted a revision that the leader has not compacted",
            Reason::Differs => "hashes at the same revision differ",
        })
    }
}

/// Returns the members whose data differs from that of a member that starts.
pub(super) fn at_start(own: &LocalState, peers: &[PeerHash]) -> Vec<u64> {
    // Without keys, the others' hashes may be those of a compaction that this member has not applied yet.
    if own.empty { Vec::new() } else { differing(&own.kv_hash, peers) }
}

fn differing(own: &KvHash, peers: &[PeerHash]) -> Vec<u64> {
    let differs = |remote: KvHash| own.compacted == remote.compacted && own.hash != remote.hash;
    peers.iter().filter(|peer| peer.kv_hash.is_some_and(differs)).map(|peer| peer.member).collect()
}

/// Returns the corrupt members, with reasons. If hashes differ, the minority is corrupt. Without a majority, the
/// leader's hash counts as correct.
pub(super) fn at_revision(round: &Round<'_>) -> Vec<(u64, Reason)> {
    let Round { own, before, after, peers } = *round;
    let comparable = !(before.empty && after.compacted == before.kv_hash.newest);
    let same_state =
        before.kv_hash.newest == after.kv_hash.newest && before.kv_hash.compacted == after.kv_hash.compacted;
    if comparable && same_state && before.kv_hash.hash != after.kv_hash.hash {
        return vec![(own, Reason::Changed)];
    }

    let differing = match groups(own, &before.kv_hash, peers).majority(peers.len() + 1) {
        _ if !comparable => Vec::new(),
        Some(majority) => majority.others,
        None => differing(&before.kv_hash, peers),
    };

    let mut found = Vec::new();
    if differing.contains(&own) {
        found.push((own, Reason::Differs));
    }
    for PeerHash { member, kv_hash } in peers {
        let Some(remote) = kv_hash else { continue };
        if remote.newest > after.kv_hash.newest {
            found.push((*member, Reason::Newer));
        } else if remote.compacted > after.compacted {
            found.push((*member, Reason::CompactedMore));
        } else if differing.contains(member) {
            found.push((*member, Reason::Differs));
        }
    }
    found
}

/// The result of a comparison at the revision of a compaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Outcome {
    /// The corrupt members. It is 0 if hashes differ but there is no majority.
    pub(super) corrupt: Vec<u64>,
    /// Whether older compactions need no comparison.
    pub(super) complete: bool,
}

/// Compares the hashes that members have stored at a compaction. The minority is corrupt.
pub(super) fn at_compaction(own: u64, kv_hash: &KvHash, peers: &[PeerHash]) -> Outcome {
    let groups = groups(own, kv_hash, peers);
    if groups.0.len() == 1 {
        let compared = groups.0.values().map(Vec::len).sum::<usize>();
        return Outcome { corrupt: Vec::new(), complete: compared == peers.len() + 1 };
    }
    let corrupt = groups.majority(peers.len() + 1).map_or_else(|| vec![0], |majority| majority.others);
    Outcome { corrupt, complete: true }
}

/// The members with comparable hashes, grouped by hash.
struct Groups(BTreeMap<u32, Vec<u64>>);

/// More than half of all members have the same hash.
struct Majority {
    /// The members with other hashes.
    others: Vec<u64>,
}

fn groups(own: u64, kv_hash: &KvHash, peers: &[PeerHash]) -> Groups {
    let mut groups = BTreeMap::from([(kv_hash.hash, vec![own])]);
    for PeerHash { member, kv_hash: remote } in peers {
        if let Some(remote) = remote.filter(|remote| remote.compacted == kv_hash.compacted) {
            groups.entry(remote.hash).or_default().push(*member);
        }
    }
    Groups(groups)
}

impl Groups {
    fn majority(&self, members: usize) -> Option<Majority> {
        let (majority_hash, _) = self.0.iter().find(|(_, group)| group.len() > members / 2)?;
        let others = self.0.iter().filter(|(hash, _)| *hash != majority_hash);
        let mut others: Vec<u64> = others.flat_map(|(_, group)| group).copied().collect();
        others.sort_unstable();
        Some(Majority { others })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: u64 = 1;

    fn kv_hash(hash: u32) -> KvHash {
        KvHash { hash, compacted: 5, newest: 10 }
    }

    fn state(hash: u32) -> LocalState {
        LocalState { kv_hash: kv_hash(hash), compacted: 5, empty: false }
    }

    fn reports(member: u64, hash: u32) -> PeerHash {
        PeerHash { member, kv_hash: Some(kv_hash(hash)) }
    }

    fn silent(member: u64) -> PeerHash {
        PeerHash { member, kv_hash: None }
    }

    fn with(member: u64, change: impl FnOnce(&mut KvHash)) -> PeerHash {
        let mut remote = kv_hash(7);
        change(&mut remote);
        PeerHash { member, kv_hash: Some(remote) }
    }

    fn round(peers: &[PeerHash]) -> Vec<(u64, Reason)> {
        at_revision(&Round { own: LEADER, before: state(7), after: state(7), peers })
    }

    #[test]
    fn the_startup_check_uses_only_comparable_hashes() {
        let own = state(7);
        assert!(at_start(&own, &[reports(2, 7), silent(3)]).is_empty());
        assert_eq!(at_start(&own, &[reports(2, 8), reports(3, 9)]), [2, 3]);
        let compacted = with(2, |remote| *remote = KvHash { hash: 8, compacted: 4, ..*remote });
        assert!(at_start(&own, &[compacted]).is_empty());
        assert!(at_start(&LocalState { empty: true, ..own }, &[reports(2, 8)]).is_empty());
    }

    #[test]
    fn a_round_blames_the_minority() {
        assert!(round(&[reports(2, 7), reports(3, 7)]).is_empty());
        assert!(round(&[silent(2), silent(3)]).is_empty());
        assert_eq!(round(&[reports(2, 7), reports(3, 8)]), [(3, Reason::Differs)]);
        assert_eq!(round(&[reports(2, 8), reports(3, 8)]), [(LEADER, Reason::Differs)]);
        // Two of five agree, which is no majority: the leader's hash counts as correct.
        let peers = [reports(2, 8), reports(3, 8), reports(4, 9), silent(5)];
        assert_eq!(round(&peers), [(2, Reason::Differs), (3, Reason::Differs), (4, Reason::Differs)]);
        assert_eq!(round(&[reports(2, 8), silent(3)]), [(2, Reason::Differs)]);
    }

    #[test]
    fn a_round_detects_impossible_states() {
        assert_eq!(round(&[with(2, |remote| remote.newest = 11)]), [(2, Reason::Newer)]);
        assert!(round(&[with(2, |remote| remote.newest = 9)]).is_empty());
        assert_eq!(round(&[with(2, |remote| remote.compacted = 6)]), [(2, Reason::CompactedMore)]);
        assert!(round(&[with(2, |remote| *remote = KvHash { hash: 8, compacted: 4, ..*remote })]).is_empty());
        let changed = Round { own: LEADER, before: state(7), after: state(8), peers: &[reports(2, 7)] };
        assert_eq!(at_revision(&changed), [(LEADER, Reason::Changed)]);
        let mut after = state(8);
        after.kv_hash.newest += 1;
        assert!(at_revision(&Round { after, ..changed }).is_empty());
        // The hash that a compaction has stored has the compact revision before it, not the leader's current one.
        let mut kept = state(7);
        kept.compacted = 10;
        let peers = [with(2, |remote| *remote = KvHash { hash: 9, compacted: 10, ..*remote })];
        assert!(at_revision(&Round { own: LEADER, before: kept, after: kept, peers: &peers }).is_empty());
    }

    #[test]
    fn without_keys_a_hash_that_a_compaction_kept_is_not_compared() {
        let before = LocalState { empty: true, ..state(7) };
        let peers = [reports(2, 8), reports(3, 8)];
        let found = |after| at_revision(&Round { own: LEADER, before, after, peers: &peers });
        assert!(found(LocalState { compacted: 10, ..before }).is_empty());
        assert!(found(LocalState { compacted: 10, ..state(9) }).is_empty());
        assert_eq!(found(before), [(LEADER, Reason::Differs)]);
    }

    #[test]
    fn a_compaction_check_blames_members_only_with_a_majority() {
        let own = kv_hash(7);
        let check = |peers: &[PeerHash]| {
            let Outcome { corrupt, complete } = at_compaction(LEADER, &own, peers);
            (corrupt, complete)
        };
        assert_eq!(check(&[reports(2, 7), reports(3, 7)]), (vec![], true));
        assert_eq!(check(&[reports(2, 7), silent(3)]), (vec![], false));
        let other = with(3, |remote| remote.compacted = 4);
        assert_eq!(check(&[reports(2, 7), other]), (vec![], false));
        assert_eq!(check(&[reports(2, 7), reports(3, 8)]), (vec![3], true));
        assert_eq!(check(&[reports(2, 8), reports(3, 8)]), (vec![LEADER], true));
        assert_eq!(check(&[reports(2, 8), silent(3)]), (vec![0], true));
        assert_eq!(check(&[reports(2, 8), reports(3, 9)]), (vec![0], true));
        assert_eq!(check(&[reports(2, 8)]), (vec![0], true));
        assert_eq!(check(&[reports(2, 7), reports(3, 7), reports(4, 9), reports(5, 8)]), (vec![4, 5], true));
    }
}
